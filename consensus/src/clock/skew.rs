//! Clock-skew detection: compares this node's clock with the lower median of all clocks.
//!
//! The inputs are the peers' offsets from the last 10 s, plus 0 for this node. With -10,000, -9,998 and 0 the lower
//! median is -9,998, so this clock is 9,998 ms ahead. Offsets are only a guard; they never prove how old anything is.
//!
//! **Invariant.** Without samples from a majority there is no result, so an isolated node is never suspect.

use crate::net::handshake::majority;

/// The result of comparing this clock with the peers'.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkewCheck {
    /// Too few nodes have been sampled.
    TooFewSamples,
    /// The offset in milliseconds (positive: ahead), within the limit.
    Trusted(i64),
    /// The offset, beyond the limit.
    Suspect(i64),
}

impl SkewCheck {
    /// How far this clock is ahead, if known.
    #[must_use]
    pub fn ahead_ms(self) -> Option<i64> {
        match self {
            SkewCheck::TooFewSamples => None,
            SkewCheck::Trusted(ahead_ms) | SkewCheck::Suspect(ahead_ms) => Some(ahead_ms),
        }
    }
}

/// Checks this clock against the peers' offsets from it, in a cluster of `nodes` including this one.
#[must_use]
pub fn check_skew(nodes: usize, offsets_ms: &[i64], offset_max_ms: u64) -> SkewCheck {
    let mut clocks: Vec<i64> = offsets_ms.iter().copied().chain([0]).collect();
    if clocks.len() < majority(nodes) {
        return SkewCheck::TooFewSamples;
    }
    clocks.sort_unstable();
    let ahead_ms = clocks[(clocks.len() - 1) / 2].saturating_neg();
    if ahead_ms.unsigned_abs() > offset_max_ms { SkewCheck::Suspect(ahead_ms) } else { SkewCheck::Trusted(ahead_ms) }
}

/// The message shown for a suspect clock.
#[must_use]
pub fn skew_message(ahead_ms: i64, offset_max_ms: u64) -> String {
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    format!(
        "clock is {} ms {direction} the other nodes, the limit max_clock_offset is {offset_max_ms} ms: \
         set this machine's clock",
        ahead_ms.unsigned_abs()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ten_seconds_ahead_of_two_others_is_suspect() {
        assert_eq!(check_skew(3, &[-10_000, -9_998], 500), SkewCheck::Suspect(9_998));
    }

    #[test]
    fn one_bad_clock_does_not_make_the_good_ones_suspect() {
        assert_eq!(check_skew(3, &[2, 10_000], 500), SkewCheck::Trusted(-2));
        assert_eq!(check_skew(3, &[2, -10_000], 500), SkewCheck::Trusted(0));
    }

    #[test]
    fn a_clock_ahead_is_found_by_one_other_when_the_third_is_down() {
        assert_eq!(check_skew(3, &[-10_000], 500), SkewCheck::Suspect(10_000));
        assert_eq!(check_skew(3, &[10_000], 500), SkewCheck::Trusted(0));
    }

    #[test]
    fn fewer_than_a_majority_of_samples_gives_no_result() {
        assert_eq!(check_skew(3, &[], 500), SkewCheck::TooFewSamples);
        assert_eq!(check_skew(5, &[-10_000], 500), SkewCheck::TooFewSamples);
        assert_eq!(check_skew(1, &[], 500), SkewCheck::Trusted(0));
    }

    #[test]
    fn the_limit_itself_is_trusted() {
        assert_eq!(check_skew(3, &[-500, -500], 500), SkewCheck::Trusted(500));
        assert_eq!(check_skew(3, &[-501, -501], 500), SkewCheck::Suspect(501));
    }

    proptest! {
        #[test]
        fn no_offsets_make_it_panic(offsets in proptest::collection::vec(any::<i64>(), 0..9)) {
            let _ = check_skew(5, &offsets, 500);
        }

        #[test]
        fn minority_of_bad_clocks_never_makes_good_one_suspect(bad in any::<i64>(), good in -100_i64..100) {
            prop_assert!(matches!(check_skew(3, &[bad, good], 500), SkewCheck::Trusted(_)));
        }
    }
}
