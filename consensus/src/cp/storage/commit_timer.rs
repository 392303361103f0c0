//! The time since a replica last applied a commit of a transaction across shards.
//!
//! **Invariant.** It restarts before the rows become visible, so a reader that has pinned them finds it restarted.
//! Whatever may bring commits unseen restarts it too: opening the replica, and installing a Raft snapshot.

use crate::replicator::CommitAge;
use parking_lot::Mutex;
use tokio::time::Instant;

/// One replica's timer. It outlives the replica's Raft instances.
#[derive(Debug)]
pub struct CommitTimer {
    /// When it last started, and whether for a commit.
    started: Mutex<(Instant, bool)>,
}

impl Default for CommitTimer {
    fn default() -> Self {
        CommitTimer { started: Mutex::new((Instant::now(), false)) }
    }
}

impl CommitTimer {
    pub(crate) fn restart_for_commit(&self) {
        *self.started.lock() = (Instant::now(), true);
    }

    pub(crate) fn restart_for_install(&self) {
        *self.started.lock() = (Instant::now(), false);
    }

    pub(crate) fn age(&self) -> CommitAge {
        let (started, is_seen) = *self.started.lock();
        CommitAge { age: started.elapsed(), is_seen }
    }
}
