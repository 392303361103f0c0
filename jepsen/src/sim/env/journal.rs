//! A write-ahead log with simulated sync latency, on a disk that can lose power at any step.
//!
//! **Invariant.** The boot ends the moment the power fails, so the node's reaction to the resulting errors is never
//! observed.

use super::network::{Boot, Network};
use kvorum_api::{GroupId, NodeId};
use kvorum_storage::{
    Journal, StorageError,
    journal::{BatchNumber, Completion, GroupState, JournalStatus, LogRecord, MemJournal, MetaRecord, Step},
};
use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Notify, time::sleep};

/// The journal of one boot of a node.
pub struct SlowJournal {
    journal: Arc<MemJournal>,
    boot: Boot,
    wake: Notify,
    sync_ms: Arc<AtomicU64>,
}

impl SlowJournal {
    /// Wraps a journal opened in stepped mode.
    pub fn new(journal: Arc<MemJournal>, boot: Boot, sync_ms: Arc<AtomicU64>) -> Self {
        SlowJournal { journal, boot, wake: Notify::new(), sync_ms }
    }

    /// See [`MemJournal::unsynced_term`].
    pub fn unsynced_term(&self, group: GroupId, index: u64) -> Option<u64> {
        self.journal.unsynced_term(group, index)
    }

    /// Writes and syncs queued batches until the boot ends. Waits while the machine is paused.
    pub async fn run(self: Arc<Self>, id: NodeId, network: Arc<Network>) {
        tokio::select! {
            biased;
            () = self.boot.ended() => {}
            () = self.work(id, &network) => {}
        }
    }

    async fn work(&self, id: NodeId, network: &Network) {
        loop {
            network.wait_unpaused(id).await;
            let step = self.journal.step();
            self.check_power();
            match step {
                Step::Written => sleep(Duration::from_millis(self.sync_ms.load(Ordering::SeqCst))).await,
                Step::Synced => {}
                Step::Idle => self.wake.notified().await,
            }
        }
    }

    /// Ends the boot if the power has failed.
    fn check_power(&self) {
        if self.journal.disk().is_out_of_power() {
            self.boot.end();
        }
    }
}

impl Journal for SlowJournal {
    fn append(&self, group: GroupId, entries: Vec<LogRecord>, done: Completion) -> Result<(), StorageError> {
        let appended = self.journal.append(group, entries, done);
        self.check_power();
        self.wake.notify_one();
        appended
    }

    fn append_meta(&self, group: GroupId, mark: MetaRecord, done: Completion) -> Result<(), StorageError> {
        let marked = self.journal.append_meta(group, mark, done);
        self.check_power();
        self.wake.notify_one();
        marked
    }

    fn entries(&self, group: GroupId, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogRecord>, StorageError> {
        self.journal.entries(group, range, bytes_max)
    }

    fn group(&self, group: GroupId) -> GroupState {
        self.journal.group(group)
    }

    fn groups(&self) -> Vec<GroupId> {
        self.journal.groups()
    }

    fn when_durable(
        &self,
        group: GroupId,
        index: u64,
        done: Box<dyn FnOnce(Result<BatchNumber, StorageError>) + Send>,
    ) {
        self.journal.when_durable(group, index, done);
    }

    fn last_synced(&self) -> BatchNumber {
        self.journal.last_synced()
    }

    fn oldest_held_by(&self) -> Option<(GroupId, u64)> {
        self.journal.oldest_held_by()
    }

    fn status(&self) -> JournalStatus {
        self.journal.status()
    }

    fn stop(&self) {
        self.journal.stop();
    }
}
