//! The time since a replica last applied a commit of a transaction across shards.
//!
//! **Invariant.** It restarts before the rows become visible, so a reader that has pinned them finds it restarted.
//! Whatever may bring commits unseen restarts it too: opening the replica, and installing a Raft snapshot.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// One replica's timer. It outlives the replica's Raft instances.
#[derive(Debug)]
pub struct CommitTimer {
    started: Mutex<Instant>,
}

impl Default for CommitTimer {
    fn default() -> Self {
        CommitTimer { started: Mutex::new(Instant::now()) }
    }
}

impl CommitTimer {
    pub(crate) fn restart(&self) {
        *self.started.lock() = Instant::now();
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started.lock().elapsed()
    }
}
