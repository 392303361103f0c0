//! The hybrid logical clock (HLC).
//!
//! ```text
//!   now()      = max(physical clock, last + 1), never above the ceiling
//!   observe(s) : last = max(last, s), unless s is too far ahead of the physical clock
//!
//!   ──────────────┬─────────────┬──────────────┬───────────▶ stamps
//!             physical        last          ceiling = the bound that is durable
//! ```
//!
//! The **ceiling** is an upper bound persisted ahead of time. The next boot starts above it, so it never repeats a
//! stamp, regardless of its physical clock. A background task persists a new bound and calls [`Hlc::extend`] long
//! before the old one is reached. If that stalls, the clock advances in counter steps and stops at the ceiling. A
//! stopped clock is harmless: such a stall costs the node its leadership, a failed disk poisons it, and CP versions
//! increase on their own.
//!
//! **Invariant.** Below the ceiling, every stamp is greater than all stamps issued or adopted before, except those that
//! a wrong clock put into the future ([`Hlc::rewind_if_ahead`]). No stamp exceeds the ceiling.

use crate::shared::env::Clock;
use kvorum_api::Stamp;
use std::sync::atomic::{AtomicU64, Ordering};

/// How far ahead of the clock the bound is persisted, in milliseconds. After a crash a node waits until its clock has
/// nearly reached the bound, so this also limits that pause.
pub const BOUND_AHEAD_MS: u64 = 2_000;

/// The bound is extended as soon as less than this is left below it, milliseconds.
pub const BOUND_LEFT_MS_MIN: u64 = 1_000;

/// A node's hybrid logical clock.
#[derive(Debug)]
pub struct Hlc {
    clock: Clock,
    offset_max_ms: u64,
    last: AtomicU64,
    ceiling: AtomicU64,
}

impl Hlc {
    /// Starts above `bound` and has no ceiling. For callers that persist no bound.
    pub fn new(clock: Clock, bound: Stamp, offset_max_ms: u64) -> Self {
        Hlc { clock, offset_max_ms, last: AtomicU64::new(bound.0), ceiling: AtomicU64::new(u64::MAX) }
    }

    /// Starts at `bound` and does not advance until [`Hlc::extend`] raises the ceiling.
    pub fn bounded(clock: Clock, bound: Stamp, offset_max_ms: u64) -> Self {
        Hlc { clock, offset_max_ms, last: AtomicU64::new(bound.0), ceiling: AtomicU64::new(bound.0) }
    }

    /// The next stamp.
    pub fn now(&self) -> Stamp {
        let physical = Stamp::from_ms(self.physical_ms()).0;
        let ceiling = self.ceiling.load(Ordering::Acquire);
        let step = |last: u64| {
            let next = last.saturating_add(1).max(physical);
            // A physical clock that jumped past the ceiling is followed once the bound has been extended.
            if next <= ceiling { next } else { last.saturating_add(1).min(ceiling).max(last) }
        };
        let issued = self.last.try_update(Ordering::AcqRel, Ordering::Acquire, |last| Some(step(last)));
        Stamp(step(issued.unwrap_or_else(|last| last)))
    }

    /// The highest stamp issued or adopted.
    pub fn highest(&self) -> Stamp {
        Stamp(self.last.load(Ordering::Acquire))
    }

    /// The stamp that messages carry, so that receivers order later events after them. Capped at the allowed skew,
    /// because a node whose previous boot had a wrong clock starts far ahead and peers would refuse its stamps.
    pub fn advertised(&self) -> Stamp {
        self.highest().min(Stamp::from_ms(self.physical_ms() + self.offset_max_ms))
    }

    /// Advances the clock and returns the capped stamp, for responses to clients.
    pub fn now_advertised(&self) -> Stamp {
        self.now();
        self.advertised()
    }

    /// Advances past a received stamp. One too far ahead of the physical clock is refused, unless the clock has
    /// already passed it.
    ///
    /// # Errors
    /// How far it is ahead, in milliseconds.
    pub fn observe(&self, stamp: Stamp) -> Result<(), u64> {
        if stamp <= self.highest() {
            return Ok(());
        }
        let ahead_ms = stamp.ms().saturating_sub(self.physical_ms());
        if ahead_ms > self.offset_max_ms {
            return Err(ahead_ms);
        }
        let adopted = stamp.0.min(self.ceiling.load(Ordering::Acquire));
        self.last.fetch_max(adopted, Ordering::AcqRel);
        Ok(())
    }

    /// The physical clock, Unix milliseconds.
    pub fn physical_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// The next bound to persist, if one is due. Call [`Hlc::extend`] once it is durable.
    pub fn wanted_bound(&self) -> Option<Stamp> {
        let now_ms = self.physical_ms().max(self.highest().ms());
        let left_ms = Stamp(self.ceiling.load(Ordering::Acquire)).ms().saturating_sub(now_ms);
        (left_ms < BOUND_LEFT_MS_MIN).then(|| Stamp::from_ms(now_ms + BOUND_AHEAD_MS))
    }

    /// Raises the ceiling to `bound`, which must be durable.
    pub fn extend(&self, bound: Stamp) {
        self.ceiling.fetch_max(bound.0, Ordering::AcqRel);
    }

    /// Returns to the physical clock if a wrong one, in this boot or an earlier one, left the stamps or their bound in
    /// the future. Call it only when a majority backs the physical clock. Versions still grow, because every shard
    /// keeps them above its own highest.
    pub fn rewind_if_ahead(&self) {
        let now_ms = self.physical_ms();
        let ahead_ms = self.highest().max(self.ceiling()).ms().saturating_sub(now_ms);
        if ahead_ms <= BOUND_AHEAD_MS + 3 * self.offset_max_ms {
            return;
        }
        tracing::warn!(ahead_ms, "the hybrid logical clock is in the future; setting it back");
        // So little is left below this ceiling that a lower bound is persisted at once.
        self.ceiling.fetch_min(Stamp::from_ms(now_ms + BOUND_LEFT_MS_MIN - 1).0, Ordering::AcqRel);
        self.last.fetch_min(Stamp::from_ms(now_ms).0, Ordering::AcqRel);
    }

    /// The current ceiling.
    pub fn ceiling(&self) -> Stamp {
        Stamp(self.ceiling.load(Ordering::Acquire))
    }

    /// Stops the clock and returns the bound above which the next boot starts.
    pub fn close(&self) -> Stamp {
        // A thread that read the old ceiling may still advance once, so the bound includes that step.
        let last = self.last.load(Ordering::Acquire);
        self.ceiling.store(last, Ordering::Release);
        self.highest().next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn clock(start_ms: u64) -> (Arc<AtomicU64>, Clock) {
        let ms = Arc::new(AtomicU64::new(start_ms));
        let reader = Arc::clone(&ms);
        (ms, Clock::new(move || reader.load(Ordering::SeqCst)))
    }

    #[test]
    fn stamps_grow_even_when_the_clock_goes_back() {
        let (ms, clock) = clock(1_000);
        let hlc = Hlc::new(clock, Stamp::default(), 500);
        let first = hlc.now();
        assert_eq!(first, Stamp::from_ms(1_000));
        ms.store(10, Ordering::SeqCst);
        assert_eq!(hlc.now(), first.next());
        ms.store(2_000, Ordering::SeqCst);
        assert_eq!(hlc.now(), Stamp::from_ms(2_000));
    }

    #[test]
    fn a_stamp_too_far_ahead_is_not_adopted() {
        let (_, clock) = clock(1_000);
        let hlc = Hlc::new(clock, Stamp::default(), 500);
        assert_eq!(hlc.observe(Stamp::from_ms(1_501)), Err(501));
        assert_eq!(hlc.now(), Stamp::from_ms(1_000));
        assert_eq!(hlc.observe(Stamp::from_ms(1_500)), Ok(()));
        assert!(hlc.now() > Stamp::from_ms(1_500), "what follows a received stamp is ordered after it");
    }

    /// The advertised stamp must be accepted by a peer with a correct clock, and by the node itself.
    #[test]
    fn clock_far_ahead_advertises_capped_stamp() {
        let (ms, clock) = clock(1_000);
        let ahead = Hlc::new(clock.clone(), Stamp::from_ms(208_000), 500);
        let other = Hlc::new(clock, Stamp::default(), 500);
        assert!(ahead.now() > Stamp::from_ms(208_000));
        for advertised in [ahead.advertised(), ahead.now_advertised()] {
            assert_eq!(advertised, Stamp::from_ms(1_500));
            assert_eq!((other.observe(advertised), ahead.observe(advertised)), (Ok(()), Ok(())));
        }
        assert_eq!(ahead.observe(Stamp::from_ms(200_000)), Ok(()), "the clock has already passed it");
        assert!(ahead.observe(Stamp::from_ms(300_000)).is_err());
        ms.store(300_000, Ordering::SeqCst);
        assert_eq!(ahead.now_advertised(), Stamp::from_ms(300_000), "time has caught up");
    }

    #[test]
    fn next_boot_starts_above_previous_bound() {
        let (ms, clock) = clock(50_000);
        let earlier = Hlc::bounded(clock.clone(), Stamp::default(), 500);
        let bound = earlier.wanted_bound().expect("nothing is durable yet");
        earlier.extend(bound);
        let issued = earlier.now();
        ms.store(1, Ordering::SeqCst);
        let later = Hlc::bounded(clock, bound, 500);
        later.extend(later.wanted_bound().expect("the bound is used up"));
        assert!(later.now() > issued);
        assert!(later.now() > bound);
    }

    #[test]
    fn no_stamp_is_above_the_durable_bound() {
        let (ms, clock) = clock(1_000);
        let hlc = Hlc::bounded(clock, Stamp::default(), 500);
        hlc.extend(Stamp::from_ms(1_001));
        assert_eq!(hlc.wanted_bound(), Some(Stamp::from_ms(3_000)));
        let first = hlc.now();
        ms.store(60_000, Ordering::SeqCst);
        assert_eq!(hlc.now(), first.next(), "counter steps while the physical clock is beyond the bound");
        for _ in 0..100_000 {
            assert!(hlc.now() <= Stamp::from_ms(1_001));
        }
        assert_eq!(hlc.now(), Stamp::from_ms(1_001), "the clock stands still at its bound");
        hlc.extend(hlc.wanted_bound().expect("used up"));
        assert_eq!(hlc.now(), Stamp::from_ms(60_000));
    }

    #[test]
    fn the_bound_is_extended_well_before_it_is_reached() {
        let (ms, clock) = clock(1_000);
        let hlc = Hlc::bounded(clock, Stamp::default(), 500);
        hlc.extend(hlc.wanted_bound().expect("nothing is durable yet"));
        assert_eq!(hlc.wanted_bound(), None);
        ms.store(1_000 + BOUND_AHEAD_MS - BOUND_LEFT_MS_MIN + 1, Ordering::SeqCst);
        assert!(hlc.wanted_bound().is_some());
    }

    #[test]
    fn closed_clock_stays_below_returned_bound() {
        let (ms, clock) = clock(1_000);
        let hlc = Hlc::bounded(clock, Stamp::default(), 500);
        hlc.extend(Stamp::from_ms(9_000));
        hlc.now();
        let bound = hlc.close();
        ms.store(5_000, Ordering::SeqCst);
        assert!(hlc.now() <= bound);
    }

    #[test]
    fn only_a_clock_in_the_future_is_rewound() {
        let (_, clock) = clock(1_000);
        let crashed = Hlc::bounded(clock.clone(), Stamp::from_ms(1_000 + BOUND_AHEAD_MS), 500);
        crashed.rewind_if_ahead();
        assert_eq!(crashed.highest(), Stamp::from_ms(1_000 + BOUND_AHEAD_MS));
        let corrected = Hlc::bounded(clock, Stamp::from_ms(7_200_000), 500);
        corrected.rewind_if_ahead();
        assert_eq!(corrected.now().ms(), 1_000);
        assert_eq!(corrected.wanted_bound(), Some(Stamp::from_ms(1_000 + BOUND_AHEAD_MS)));
    }
}
