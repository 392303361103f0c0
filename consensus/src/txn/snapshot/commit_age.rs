//! Decides whether a query that read each shard at its own moment may have seen part of a transaction.
//!
//! A shard that was read without a transaction had no intent of it at its linearizable barrier, so the transaction
//! committed after the query began. A shard that was read with it therefore applied a commit during the query.
//!
//! **Invariant.** Only durations are compared, so the nodes' wall clocks do not matter.

use kvorum_storage::planted;
use std::time::Duration;

/// Monotonic clocks may differ in rate by one part in this many.
const DRIFT_PARTS: u32 = 10;

/// Whether a query must be repeated at a snapshot. `query_time` covers all its rounds and retries. `commit_ages` has
/// each shard's [`commit_age`](crate::Replicator::commit_age), read after its rows were pinned behind a linearizable
/// barrier; `None` if its node did not report one.
#[must_use]
pub fn must_repeat_at_snapshot(query_time: Duration, commit_ages: &[Option<Duration>]) -> bool {
    let window = query_time.saturating_add(query_time / DRIFT_PARTS);
    let may_be_torn = commit_ages.len() > 1 && commit_ages.iter().any(|age| age.is_none_or(|age| age <= window));
    may_be_torn && !planted!("commit-age-ignored")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_commit_during_a_query_of_several_shards_repeats_it() {
        let age = |ms| Some(Duration::from_millis(ms));
        let repeats = |ages: &[Option<Duration>]| must_repeat_at_snapshot(Duration::from_millis(100), ages);
        assert!(!repeats(&[age(111), age(5_000)]));
        assert!(repeats(&[age(110), age(5_000)]));
        assert!(repeats(&[None, age(5_000)]));
        assert!(!repeats(&[age(0)]));
    }
}
