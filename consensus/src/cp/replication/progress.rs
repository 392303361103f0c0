//! Replication progress that openraft's metrics lack: which followers take no entries or take them slowly, and an
//! earlier commit index.

use crate::{cp::types::LogId, net::transport::Lane};
use parking_lot::Mutex;
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Progress {
    /// The replicas to which the last transfer of entries or a snapshot failed.
    failing: Mutex<BTreeMap<u64, Failure>>,
    /// For each replica, the last entry that it did not take at the first attempt, until it has taken a later one.
    slow: Mutex<BTreeMap<u64, LogId>>,
    commits: Mutex<CommitSamples>,
}

struct Failure {
    term: u64,
    lane: Lane,
}

#[derive(Default)]
struct CommitSamples {
    previous: u64,
    latest: u64,
}

impl Progress {
    /// Records that entries or a snapshot for `replica` timed out or were refused.
    pub(crate) fn record_failure(&self, replica: u64, term: u64, lane: Lane) {
        let mut failing = self.failing.lock();
        if failing.get(&replica).is_none_or(|last| last.term <= term) {
            failing.insert(replica, Failure { term, lane });
        }
    }

    /// Records that `replica` answered on the lane for entries, or took a chunk of a snapshot.
    pub(crate) fn clear_failure(&self, replica: u64) {
        self.failing.lock().remove(&replica);
    }

    pub(crate) fn is_failing(&self, replica: u64, term: u64) -> bool {
        self.failing.lock().get(&replica).is_some_and(|last| last.term == term)
    }

    /// Records that an append up to `last` failed.
    pub(crate) fn record_slow(&self, replica: u64, last: LogId) {
        let mut slow = self.slow.lock();
        let known = slow.entry(replica).or_insert(last);
        *known = last.max(*known);
    }

    /// Records that an append from `first` on succeeded. The replica stops counting as slow only if all these entries
    /// are new to it, because a retry is quick even on a slow disk.
    pub(crate) fn record_append(&self, replica: u64, first: LogId) {
        let mut slow = self.slow.lock();
        if slow.get(&replica).is_some_and(|last| *last < first) {
            slow.remove(&replica);
        }
    }

    pub(crate) fn is_slow(&self, replica: u64) -> bool {
        self.slow.lock().contains_key(&replica)
    }

    /// The lane of the last transfer to `replica`, if that failed. A snapshot that failed before `term` does not
    /// count, because a later leader may have sent one.
    pub(crate) fn failed_lane(&self, replica: u64, term: u64) -> Option<Lane> {
        let is_current = |last: &&Failure| last.lane != Lane::Bulk || last.term >= term;
        self.failing.lock().get(&replica).filter(is_current).map(|last| last.lane)
    }

    /// Records the current commit index for `earlier_commit`. Call this once per heartbeat interval.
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
