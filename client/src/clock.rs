//! The client's hybrid logical clock, derived only from server stamps.
//!
//! ```text
//!   stamp sent = highest stamp received + monotonic time elapsed since it came
//! ```
//!
//! **Invariant.** The local wall clock is never sent. Stamps never fall below one received from a server, unless
//! another server rejects them as too far ahead; then the clock is reset and restarts from the next handshake.
//!
//! Drift needs no correction: it accumulates only until the next higher stamp arrives.

use kvorum_api::Stamp;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Bits of a stamp below the milliseconds.
const COUNTER_BITS: u32 = 16;

/// The highest stamp received, and when it arrived.
#[derive(Debug, Default)]
pub(crate) struct ClientClock {
    highest: Mutex<Option<(Stamp, Instant)>>,
}

impl ClientClock {
    /// Records a server stamp received at `now`. Stamp 0 means "none" and is ignored.
    pub(crate) fn observe(&self, stamp: Stamp, now: Instant) {
        let mut highest = self.highest.lock();
        if stamp.0 > 0 && highest.is_none_or(|(known, _)| stamp > known) {
            *highest = Some((stamp, now));
        }
    }

    /// As [`ClientClock::observe`], but reads the time only for a higher stamp. Most have come with their frame.
    pub(crate) fn observe_now(&self, stamp: Stamp) {
        let is_higher = self.highest.lock().is_none_or(|(known, _)| stamp > known);
        if is_higher {
            self.observe(stamp, Instant::now());
        }
    }

    /// Clears the clock after a server rejected its stamp as too far ahead.
    pub(crate) fn reset(&self) {
        *self.highest.lock() = None;
    }

    /// The stamp of a request sent at `now`; stamp 0 before the first handshake.
    pub(crate) fn at(&self, now: Instant) -> Stamp {
        let Some((stamp, since)) = *self.highest.lock() else { return Stamp(0) };
        let elapsed_ms = u64::try_from(now.saturating_duration_since(since).as_millis()).unwrap_or(u64::MAX);
        Stamp(stamp.0.saturating_add(elapsed_ms.saturating_mul(1 << COUNTER_BITS)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// The first stamp comes from the handshake.
    #[test]
    fn stamp_is_zero_before_first_server_stamp() {
        assert_eq!(ClientClock::default().at(Instant::now()), Stamp(0));
    }

    #[test]
    fn stamp_is_highest_received_plus_elapsed_time() {
        let clock = ClientClock::default();
        let start = Instant::now();
        clock.observe(Stamp::from_ms(1_000), start);
        clock.observe(Stamp::from_ms(900), start + Duration::from_millis(5));
        clock.observe(Stamp(0), start + Duration::from_millis(5));
        assert_eq!(clock.at(start + Duration::from_millis(30)), Stamp::from_ms(1_030));
        clock.observe(Stamp::from_ms(1_010), start + Duration::from_millis(40));
        assert_eq!(clock.at(start + Duration::from_millis(41)), Stamp::from_ms(1_011));
        clock.reset();
        assert_eq!(clock.at(start), Stamp(0));
        clock.observe(Stamp::from_ms(1_010), start);
        // The local wall clock has no influence, however far it is from the servers' time.
        assert_eq!(clock.at(start), Stamp::from_ms(1_010));
    }
}
