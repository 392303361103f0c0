//! The time since a replica last applied a write, and a commit of a transaction across shards.
//!
//! **Invariant.** It restarts before the rows become visible, so a reader that has pinned them finds it restarted.
//! Whatever may bring commits unseen restarts it too: opening the replica, and installing a Raft snapshot.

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

/// Whether the entries may expire or evict a row. One that only ends a hold must not count, or the snapshot of one
/// query would cause that of the next.
fn may_remove_rows(shard: &CpShard, entries: &[LoggedEntry]) -> bool {
    let state = shard.state();
    entries.iter().any(|entry| {
        let LogPayload::Commands(proposal) = &entry.payload else { return false };
        let is_any_due = state.next_expiry_ms.is_some_and(|expires_ms| expires_ms <= proposal.time_ms);
        is_any_due || state.has_cleanup()
    })
}

/// When it last started, and whether for an entry that was seen.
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
