//! The time since a replica last applied a write, and a commit of a transaction across shards.
//!
//! **Invariant.** The timer restarts before the rows become visible, so a reader that has pinned them finds it
//! restarted. Opening the replica and installing a Raft snapshot restart it too, because both may bring commits that
//! this replica did not see being applied.

use crate::replicator::CommitAge;
use kvorum_storage::{
    CpShard,
    cp_shard::{LogPayload, LoggedEntry},
};
use parking_lot::Mutex;
use tokio::time::Instant;

/// One replica's timer. It outlives the replica's Raft instances.
#[derive(Debug, Default)]
pub struct CommitTimer {
    pub(crate) any_write: Timer,
    pub(crate) across_shards: Timer,
}

impl CommitTimer {
    pub(crate) fn restart_for(&self, shard: &CpShard, entries: &[LoggedEntry]) {
        if entries.iter().any(LoggedEntry::may_write) || may_remove_rows(shard, entries) {
            self.any_write.restart(true);
        }
        if entries.iter().any(LoggedEntry::has_cross_shard_commit) {
            self.across_shards.restart(true);
        }
    }

    pub(crate) fn restart_for_install(&self) {
        self.any_write.restart(false);
        self.across_shards.restart(false);
    }
}

/// Whether the entries may expire or evict a row. An entry that only ends a hold must not count as a write. Otherwise
/// the end of one query's snapshot would make the next query take a snapshot too.
fn may_remove_rows(shard: &CpShard, entries: &[LoggedEntry]) -> bool {
    let state = shard.state();
    entries.iter().any(|entry| {
        let LogPayload::Commands(proposal) = &entry.payload else { return false };
        let is_any_due = state.next_expiry_ms.is_some_and(|expires_ms| expires_ms <= proposal.time_ms);
        is_any_due || state.has_cleanup()
    })
}

/// When the timer last started, and whether an applied entry started it, as opposed to an open or a snapshot install.
#[derive(Debug)]
pub(crate) struct Timer(Mutex<(Instant, bool)>);

impl Default for Timer {
    fn default() -> Self {
        Timer(Mutex::new((Instant::now(), false)))
    }
}

impl Timer {
    fn restart(&self, is_seen: bool) {
        *self.0.lock() = (Instant::now(), is_seen);
    }

    pub(crate) fn age(&self) -> CommitAge {
        let (started, is_seen) = *self.0.lock();
        CommitAge { age: started.elapsed(), is_seen }
    }
}
