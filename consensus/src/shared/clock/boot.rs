//! Compares the wall clock at boot with the time at which the node last ran, the only evidence that a lone node has.
//!
//! **Invariant.** The time with which a node starts is at most [`DOWNTIME_MS_MAX`] ahead of the true time, unless its
//! previous boot was ahead too, there was none, or the operator trusts the clock.

use super::hlc::BOUND_AHEAD_MS;
use kvorum_api::Stamp;

/// A node cannot tell a long stop from a clock that is ahead, so it believes only stops up to this length.
pub const DOWNTIME_MS_MAX: u64 = 5 * 60_000;

/// What the previous boot says about the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootClock {
    /// There was no previous boot.
    First,
    /// It fits a short stop, or the operator has set `node.trust_clock_at_boot`.
    Plausible,
    /// It is before the time at which the node last ran.
    Behind,
    /// It is long after the node last ran.
    Ahead {
        /// A time that the previous boot had certainly reached, in Unix milliseconds.
        last_ms: u64,
    },
}

impl BootClock {
    /// `bound` is the HLC bound that the previous boot persisted.
    #[must_use]
    pub fn of(wall_ms: u64, bound: Stamp, offset_max_ms: u64) -> BootClock {
        let last_ms = bound.ms().saturating_sub(BOUND_AHEAD_MS);
        if bound == Stamp::default() {
            BootClock::First
        } else if wall_ms > bound.ms() + DOWNTIME_MS_MAX {
            BootClock::Ahead { last_ms }
        } else if wall_ms + 2 * offset_max_ms < last_ms {
            BootClock::Behind
        } else {
            BootClock::Plausible
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_short_stop_is_plausible() {
        let at = |wall_ms| BootClock::of(wall_ms, Stamp::from_ms(10_000_000), 500);
        assert_eq!(at(10_000_000 - BOUND_AHEAD_MS), BootClock::Plausible, "a crash and an instant restart");
        assert_eq!(at(10_060_000), BootClock::Plausible);
        assert_eq!(at(17_200_000), BootClock::Ahead { last_ms: 10_000_000 - BOUND_AHEAD_MS });
        assert_eq!(at(9_990_000), BootClock::Behind);
        assert_eq!(BootClock::of(17_200_000, Stamp::default(), 500), BootClock::First);
    }
}
