//! Replication progress that openraft's metrics lack: which followers take no entries, and an earlier commit index.

use parking_lot::Mutex;
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Progress {
    /// The replicas to which the last transfer of entries or a snapshot failed, with its term.
    failing: Mutex<BTreeMap<u64, u64>>,
    commits: Mutex<CommitSamples>,
}

#[derive(Default)]
struct CommitSamples {
    previous: u64,
    latest: u64,
}

impl Progress {
    /// Records that entries or a snapshot for `replica` timed out or were refused.
    pub(crate) fn record_failure(&self, replica: u64, term: u64) {
        let mut failing = self.failing.lock();
        let failed_in = failing.entry(replica).or_default();
        *failed_in = term.max(*failed_in);
    }

    /// Records that `replica` answered on the lane for entries, or took a chunk of a snapshot.
    pub(crate) fn clear_failure(&self, replica: u64) {
        self.failing.lock().remove(&replica);
    }

    pub(crate) fn is_failing(&self, replica: u64, term: u64) -> bool {
        self.failing.lock().get(&replica) == Some(&term)
    }

    /// Whether the last transfer to `replica` failed, in any term.
    pub(crate) fn has_failed(&self, replica: u64) -> bool {
        self.failing.lock().contains_key(&replica)
    }

    /// Call it once per heartbeat interval.
    pub(crate) fn sample_commit(&self, index: u64) {
        let mut commits = self.commits.lock();
        commits.previous = commits.latest;
        commits.latest = index;
    }

    /// The commit index of between one and two heartbeat intervals ago.
    pub(crate) fn earlier_commit(&self) -> u64 {
        self.commits.lock().previous
    }
}
