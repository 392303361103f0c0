//! Clock-skew detection: compares this node's clock with its peers'.
//!
//! The inputs are the peers' offsets from the last 10 s, plus 0 for this node. With -10,000, -9,998 and 0, a majority
//! is behind this clock, and their lower median makes it 9,998 ms ahead. Offsets are only a guard; they never prove how
//! old anything is.
//!
//! **Invariant.** Only a majority of the cluster's nodes confirms or refutes a clock. While there is none, the last
//! such verdict stands: two clocks that disagree do not make one of them right.

use crate::net::handshake::majority;

/// The result of comparing this clock with the peers'. Offsets are in milliseconds; positive means ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkewCheck {
    /// Too few nodes have been sampled, and none of them disagrees.
    TooFewSamples,
    /// A majority, including this node, is within the limit. The offset is from the lower median.
    Trusted(i64),
    /// A majority is beyond the limit on the same side. The offset is from the lower median.
    Suspect(i64),
    /// The clocks disagree, and no majority decides. The offset is from the nearest clock beyond the limit.
    Disputed(i64),
}

impl SkewCheck {
    /// How far this clock is ahead, if known.
    #[must_use]
    pub fn ahead_ms(self) -> Option<i64> {
        match self {
            SkewCheck::TooFewSamples => None,
            SkewCheck::Trusted(ahead_ms) | SkewCheck::Suspect(ahead_ms) | SkewCheck::Disputed(ahead_ms) => {
                Some(ahead_ms)
            }
        }
    }
}

/// Checks this clock against the peers' offsets from it, in a cluster of `nodes` including this one.
#[must_use]
pub fn check_skew(nodes: usize, offsets_ms: &[i64], offset_max_ms: u64) -> SkewCheck {
    let needed = majority(nodes);
    let mut clocks: Vec<i64> = offsets_ms.iter().copied().chain([0]).collect();
    clocks.sort_unstable();
    let ahead_ms = clocks[(clocks.len() - 1) / 2].saturating_neg();
    let beyond: Vec<i64> = clocks.iter().copied().filter(|offset| offset.unsigned_abs() > offset_max_ms).collect();
    if clocks.len() < needed && beyond.is_empty() {
        return SkewCheck::TooFewSamples;
    }
    if clocks.len() - beyond.len() >= needed {
        return SkewCheck::Trusted(ahead_ms);
    }
    let earlier = beyond.iter().filter(|offset| **offset < 0).count();
    let later = beyond.len() - earlier;
    if earlier >= needed || later >= needed {
        return SkewCheck::Suspect(ahead_ms);
    }
    let nearest = beyond.into_iter().min_by_key(|offset| offset.unsigned_abs()).unwrap_or(0);
    SkewCheck::Disputed(nearest.saturating_neg())
}

/// The median of peers' times that lie within the limit of each other, if those peers are a majority of `nodes`.
#[must_use]
pub fn agreed_time_ms(nodes: usize, mut times_ms: Vec<u64>, offset_max_ms: u64) -> Option<u64> {
    let needed = majority(nodes);
    times_ms.sort_unstable();
    let agreeing = times_ms.windows(needed).find(|times_ms| times_ms[needed - 1] - times_ms[0] <= offset_max_ms)?;
    Some(agreeing[(needed - 1) / 2])
}

/// What a majority last found of the clock that this process uses, which ignores unconfirmed jumps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClockVerdict {
    /// No majority has judged it since the process started.
    #[default]
    Unknown,
    /// It was right, or was set to the majority's time.
    Confirmed,
    /// It was this many milliseconds ahead.
    Refuted(i64),
}

impl ClockVerdict {
    /// The verdict after `check`. During a jump the check is of the wall clock, which the process does not follow.
    #[must_use]
    pub fn after(self, check: SkewCheck, has_jumped: bool) -> ClockVerdict {
        match check {
            SkewCheck::Trusted(_) if !has_jumped => ClockVerdict::Confirmed,
            SkewCheck::Suspect(ahead_ms) if !has_jumped => ClockVerdict::Refuted(ahead_ms),
            _ => self,
        }
    }

    /// Why the node must not act on its clock, if it must not.
    #[must_use]
    pub fn suspicion(self, check: SkewCheck, has_jumped: bool, offset_max_ms: u64) -> Option<String> {
        match (check, self) {
            (SkewCheck::Suspect(ahead_ms), _) | (_, ClockVerdict::Refuted(ahead_ms)) => Some(format!(
                "clock is {} the other nodes, the limit max_clock_offset is {offset_max_ms} ms: \
                 set this machine's clock",
                describe(ahead_ms)
            )),
            (SkewCheck::Disputed(ahead_ms), _) if has_jumped || self == ClockVerdict::Unknown => Some(format!(
                "clock is {} another node's, the limit max_clock_offset is {offset_max_ms} ms, and no majority \
                 confirms either: check the clocks of both machines",
                describe(ahead_ms)
            )),
            _ => None,
        }
    }
}

fn describe(ahead_ms: i64) -> String {
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    format!("{} ms {direction}", ahead_ms.unsigned_abs())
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
    fn two_clocks_that_disagree_decide_nothing() {
        assert_eq!(check_skew(3, &[-10_000], 500), SkewCheck::Disputed(10_000));
        assert_eq!(check_skew(3, &[10_000], 500), SkewCheck::Disputed(-10_000));
        assert_eq!(check_skew(5, &[-10_000], 500), SkewCheck::Disputed(10_000));
        assert_eq!(check_skew(5, &[10_000, 10_000], 500), SkewCheck::Disputed(-10_000));
    }

    #[test]
    fn last_verdict_of_a_majority_settles_a_dispute() {
        let dispute = SkewCheck::Disputed(-10_000);
        let is_suspect = |verdict: ClockVerdict, check, has_jumped| {
            verdict.after(check, has_jumped).suspicion(check, has_jumped, 500).is_some()
        };
        assert!(!is_suspect(ClockVerdict::Confirmed, dispute, false));
        assert!(is_suspect(ClockVerdict::Confirmed, dispute, true), "this is the clock that moved");
        assert!(is_suspect(ClockVerdict::Unknown, dispute, false));
        assert!(is_suspect(ClockVerdict::Refuted(-10_000), dispute, false));
        assert!(is_suspect(ClockVerdict::Refuted(-10_000), SkewCheck::TooFewSamples, false));
        assert!(!is_suspect(ClockVerdict::Refuted(-10_000), SkewCheck::Trusted(0), false));
        assert!(!is_suspect(ClockVerdict::Unknown, SkewCheck::TooFewSamples, false));
    }

    #[test]
    fn fewer_than_a_majority_of_samples_gives_no_result() {
        assert_eq!(check_skew(3, &[], 500), SkewCheck::TooFewSamples);
        assert_eq!(check_skew(5, &[3], 500), SkewCheck::TooFewSamples);
        assert_eq!(check_skew(1, &[], 500), SkewCheck::Trusted(0));
    }

    #[test]
    fn only_a_majority_that_agrees_tells_the_time() {
        assert_eq!(agreed_time_ms(3, vec![1_200, 1_000], 500), Some(1_000));
        assert_eq!(agreed_time_ms(3, vec![1_000, 9_000], 500), None);
        assert_eq!(agreed_time_ms(3, vec![1_000], 500), None);
        assert_eq!(agreed_time_ms(5, vec![1, 9_000, 9_100, 9_200], 500), Some(9_100));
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
