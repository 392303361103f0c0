//! Decides whether a query that read each shard at its own moment may show a state that never existed.
//!
//! A shard that was read without a transaction had no intent of it at its linearizable barrier, so the transaction
//! committed after the query began. A shard that was read with it therefore applied a commit during the query.
//! Likewise, if no shard applied any write during the query, all show what was committed when it began.
//!
//! **Invariant.** Only durations are compared, so the nodes' wall clocks do not matter.

use crate::replicator::CommitAge;
use kvorum_storage::planted;
use std::time::Duration;

/// Monotonic clocks may differ in rate by one part in this many.
const DRIFT_PARTS: u32 = 10;

/// Whether a commit of the kind in question was applied while a query ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Race {
    /// None did.
    None,
    /// A replica cannot tell. It can for a query that begins now.
    Unknown,
    /// One did, or a node does not report it.
    Seen,
}

/// `query_time` covers all rounds and retries of the query. `commit_ages` has each shard's
/// [`commit_age`](crate::Replicator::commit_age) or each one's [`write_age`](crate::Replicator::write_age), read after
/// its rows were pinned behind a linearizable barrier; `None` if its node did not report one.
#[must_use]
pub fn race_during(query_time: Duration, commit_ages: &[Option<CommitAge>]) -> Race {
    if commit_ages.len() < 2 || planted!("commit-age-ignored") {
        return Race::None;
    }
    let window = query_time.saturating_add(query_time / DRIFT_PARTS);
    let race_in = |commit: &Option<CommitAge>| match commit {
        Some(commit) if commit.age > window => Race::None,
        Some(commit) if !commit.is_seen => Race::Unknown,
        Some(_) | None => Race::Seen,
    };
    commit_ages.iter().map(race_in).max().unwrap_or(Race::None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_commit_during_a_query_of_several_shards_is_a_race() {
        let seen = |ms| Some(CommitAge { age: Duration::from_millis(ms), is_seen: true });
        let opened = |ms| Some(CommitAge { age: Duration::from_millis(ms), is_seen: false });
        let race = |ages: &[Option<CommitAge>]| race_during(Duration::from_millis(100), ages);
        assert_eq!(race(&[seen(111), opened(111)]), Race::None);
        assert_eq!(race(&[seen(110), opened(0)]), Race::Seen);
        assert_eq!(race(&[seen(111), opened(110)]), Race::Unknown);
        assert_eq!(race(&[None, seen(5_000)]), Race::Seen);
        assert_eq!(race(&[seen(0)]), Race::None);
    }
}
