//! Persists the node's hard state in the journal.
//!
//! **Invariant.** Writes are serialized, so an older state never overwrites a newer one. The HLC ceiling is raised, and
//! a peer's boot counts as persisted, only after the sync.

use crate::{hlc::Hlc, identity::BootHistory, note::NodeHardState, peers::Peers, recovery::FencedNodes};
use kvorum_api::{Stamp, StartCount};
use kvorum_storage::{
    Journal, StorageError,
    journal::{BatchNumber, Completion, MetaRecord, NODE_GROUP},
};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
use tokio::sync::{Mutex, Notify, oneshot, watch};

/// Writes one node's hard state.
pub struct HardStateWriter {
    journal: Arc<dyn Journal>,
    at_start: NodeHardState,
    /// The boots of this directory, including the current one.
    boot_history: BootHistory,
    writer: Mutex<()>,
    /// Serial of the newest map that caused, or is about to cause, a replica to be destroyed here.
    erased_serial: AtomicU64,
    /// The same, as far as it is durable.
    durable_erased_serial: AtomicU64,
    /// The nodes that this node has fenced off, or is about to.
    fenced_nodes: parking_lot::Mutex<FencedNodes>,
    /// The revision of [`Peers::lives`] up to which the state is durable.
    revision: watch::Sender<u64>,
    wake: Arc<Notify>,
}

impl HardStateWriter {
    /// Reads the hard state of earlier boots and adds the current boot. The journal must have just been opened: its
    /// last synced batch is then the last recovered one plus this start's empty header.
    ///
    /// # Errors
    /// The stored state is in a format this build cannot read.
    pub fn read(journal: Arc<dyn Journal>, start: StartCount, boot_nonce: u64) -> Result<Self, StorageError> {
        let at_start = journal
            .group(NODE_GROUP)
            .node_state
            .map(|hard_state| NodeHardState::decode(&hard_state))
            .transpose()?
            .unwrap_or_default();
        let recovered_batch = BatchNumber(journal.status().last_synced.0.saturating_sub(1));
        let boot_history = at_start.boots.clone().begin(start, boot_nonce, recovered_batch);
        let revision = watch::Sender::new(0);
        let (erased, fenced_nodes) = (at_start.erased_serial, parking_lot::Mutex::new(at_start.fenced.clone()));
        Ok(HardStateWriter {
            journal,
            fenced_nodes,
            at_start,
            boot_history,
            writer: Mutex::new(()),
            erased_serial: AtomicU64::new(erased),
            durable_erased_serial: AtomicU64::new(erased),
            revision,
            wake: Arc::default(),
        })
    }

    /// The hard state as read at startup.
    pub fn at_start(&self) -> &NodeHardState {
        &self.at_start
    }

    /// The boots of this directory, including the current one.
    pub fn boot_history(&self) -> &BootHistory {
        &self.boot_history
    }

    /// Persists the current boot. No peer may learn of it before that.
    ///
    /// # Errors
    /// A journal error.
    pub async fn persist_boot(&self, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        self.write(self.at_start.bound, peers).await
    }

    /// Notified when a write should not wait for the next tick.
    pub fn wake(&self) -> Arc<Notify> {
        Arc::clone(&self.wake)
    }

    /// Writes and syncs the state if the HLC needs a new bound or a peer has a new boot. The peers' last synced batches
    /// are included; the HLC needs a write every second, which is often enough for fencing.
    ///
    /// # Errors
    /// A journal error.
    pub async fn persist_if_due(&self, hlc: &Hlc, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        let bound = hlc.wanted_bound();
        if bound.is_none() && peers.boots().1 <= *self.revision.borrow() {
            return Ok(());
        }
        // The state always includes a bound; reuse the current one if no new one is due.
        let bound = bound.unwrap_or_else(|| hlc.ceiling());
        self.write(bound, peers).await?;
        hlc.extend(bound);
        Ok(())
    }

    /// Serial of the newest map that caused a replica to be destroyed here.
    pub fn erased_serial(&self) -> u64 {
        self.erased_serial.load(Ordering::Acquire)
    }

    /// Persists that the map with this serial is about to destroy a replica. From then on no older map can assign
    /// replicas here, even if the newer one is lost.
    ///
    /// # Errors
    /// A journal error.
    pub async fn persist_erased_serial(&self, serial: u64, hlc: &Hlc, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        if self.durable_erased_serial.load(Ordering::Acquire) >= serial {
            return Ok(());
        }
        self.erased_serial.fetch_max(serial, Ordering::AcqRel);
        self.write(hlc.ceiling(), peers).await?;
        self.durable_erased_serial.fetch_max(serial, Ordering::AcqRel);
        Ok(())
    }

    /// The nodes that this node has fenced off.
    pub fn fenced_nodes(&self) -> FencedNodes {
        self.fenced_nodes.lock().clone()
    }

    /// Persists a new set of fenced nodes. It takes effect even if the write fails, which is safe because it only
    /// restricts the node.
    ///
    /// # Errors
    /// A journal error.
    pub async fn persist_fenced_nodes(
        &self,
        fenced_nodes: FencedNodes,
        hlc: &Hlc,
        peers: &Peers,
    ) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        *self.fenced_nodes.lock() = fenced_nodes;
        self.write(hlc.ceiling(), peers).await
    }

    /// The final write of this boot. Stops the HLC and saves the peers' boot ids.
    ///
    /// # Errors
    /// A journal error.
    pub async fn persist_final(&self, hlc: &Hlc, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        self.write(hlc.close(), peers).await
    }

    /// Waits until the peer boot ids up to `revision` are durable.
    pub async fn wait_persisted(&self, revision: u64) {
        let mut durable = self.revision.subscribe();
        if *durable.borrow() >= revision {
            return;
        }
        self.wake.notify_one();
        if durable.wait_for(|durable| *durable >= revision).await.is_err() {
            // The writer was dropped with the node; never report the state as durable.
            std::future::pending::<()>().await;
        }
    }

    async fn write(&self, bound: Stamp, peers: &Peers) -> Result<(), StorageError> {
        let (peer_boots, revision) = peers.boots();
        let erased_serial = self.erased_serial();
        let (own_boots, fenced_nodes) = (self.boot_history.clone(), self.fenced_nodes());
        let hard_state =
            NodeHardState { bound, peers: peer_boots, boots: own_boots, erased_serial, fenced: fenced_nodes };
        let (done, receiver) = oneshot::channel();
        let done = Completion::Signal(Box::new(move |outcome| {
            // The receiver is gone if the task was stopped.
            let _ = done.send(outcome);
        }));
        self.journal.append_meta(NODE_GROUP, MetaRecord::NodeState(hard_state.encode()), done)?;
        receiver.await.unwrap_or(Err(StorageError::Stopped))?;
        self.revision.send_if_modified(|durable| {
            let grows = revision > *durable;
            *durable = (*durable).max(revision);
            grows
        });
        Ok(())
    }
}
