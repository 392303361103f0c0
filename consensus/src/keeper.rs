//! # NoteKeeper: keeps the node's note durable
//!
//! **Invariant.** One writer at a time, so that a newer note is never overwritten by an older one; the clock is
//! extended, and a life counts as noted, only after the sync.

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

/// Keeps one node's note.
pub struct HardStateWriter {
    journal: Arc<dyn Journal>,
    at_start: NodeHardState,
    /// Of this directory, up to the one under way.
    boot_history: BootHistory,
    writer: Mutex<()>,
    /// The serial of the newest map by which something was, or is about to be, erased here.
    erased_serial: AtomicU64,
    /// The one that is noted durably.
    durable_erased_serial: AtomicU64,
    /// What the node has promised, or is about to.
    fenced_nodes: parking_lot::Mutex<FencedNodes>,
    /// Up to which revision of [`Peers::lives`] the note is durable.
    revision: watch::Sender<u64>,
    wake: Arc<Notify>,
}

impl HardStateWriter {
    /// Reads the note of earlier lives, and adds one. The journal was just opened: what it shows as synced is what it
    /// found, and the one bare header of this start.
    ///
    /// # Errors
    /// A note that this build cannot read.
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

    /// What earlier lives noted.
    pub fn at_start(&self) -> &NodeHardState {
        &self.at_start
    }

    /// The lives of this directory, up to the one under way.
    pub fn boot_history(&self) -> &BootHistory {
        &self.boot_history
    }

    /// Makes the life under way durable: before that no peer may remember it.
    ///
    /// # Errors
    /// The journal's.
    pub async fn persist_boot(&self, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        self.write(self.at_start.bound, peers).await
    }

    /// Notified when there is something that should not wait.
    pub fn wake(&self) -> Arc<Notify> {
        Arc::clone(&self.wake)
    }

    /// Writes a note if the clock wants a further bound or a life is new, and waits until it is durable. What peers
    /// have synced rides along: the clock wants a bound every second, far more often than rule J7 asks for.
    ///
    /// # Errors
    /// The journal's.
    pub async fn persist_if_due(&self, hlc: &Hlc, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        let bound = hlc.wanted_bound();
        if bound.is_none() && peers.boots().1 <= *self.revision.borrow() {
            return Ok(());
        }
        // A note always carries a bound: the one in force, if it needs no further one.
        let bound = bound.unwrap_or_else(|| hlc.ceiling());
        self.write(bound, peers).await?;
        hlc.extend(bound);
        Ok(())
    }

    /// The serial of the newest map by which something was erased here.
    pub fn erased_serial(&self) -> u64 {
        self.erased_serial.load(Ordering::Acquire)
    }

    /// Notes durably that something is about to be erased by the map of that serial: no older copy of it places
    /// anything here any more, whatever becomes of the newer one.
    ///
    /// # Errors
    /// The journal's.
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

    /// What the node has promised.
    pub fn fenced_nodes(&self) -> FencedNodes {
        self.fenced_nodes.lock().clone()
    }

    /// Notes durably what the node promises from now on. One that is not known durable is in force all the same: it
    /// keeps the node from more, not from less.
    ///
    /// # Errors
    /// The journal's.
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

    /// The last note of this life: the clock ends here, and what was seen of the peers is kept.
    ///
    /// # Errors
    /// The journal's.
    pub async fn persist_final(&self, hlc: &Hlc, peers: &Peers) -> Result<(), StorageError> {
        let _one_at_a_time = self.writer.lock().await;
        self.write(hlc.close(), peers).await
    }

    /// Waits until every life up to `revision` is noted durably.
    pub async fn wait_persisted(&self, revision: u64) {
        let mut durable = self.revision.subscribe();
        if *durable.borrow() >= revision {
            return;
        }
        self.wake.notify_one();
        if durable.wait_for(|durable| *durable >= revision).await.is_err() {
            // The keeper is gone, and with it the node: nobody is to be told that anything is durable.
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
            // Nobody listens any more when the chore was stopped meanwhile.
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
