//! Interval durability: writes are acknowledged before fsync, and a replica is repaired after an unclean shutdown.
//!
//! Each boot persists a start marker, and a clean-shutdown marker when it stops. A boot that finds no shutdown marker
//! may have lost acknowledged writes. It asks every other replica for a full repair, and until these finish it neither
//! coordinates nor counts towards a quorum.
//!
//! Peers assume that it still has what it acknowledged, and would hand it the dots of writes it lost. So a version
//! vector handover names the boot it was repaired against, and an unrepaired replica rejects handovers for any other
//! boot.
//!
//! **Invariant.** A write that a quorum holds in memory is visible to every later quorum, unless enough of its nodes to
//! break the quorum overlap lose power within the interval.
//!
//! None of this applies to keyspaces that fsync before acknowledging.

use super::replica::ApReplica;
use crate::net::{message::MessageKind, transport::Lane};
use bytes::{BufMut, Bytes};
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::{
    StorageError,
    ap_shard::{ApRecord, DurableMarks},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::{Instant, timeout};

const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// A peer that has not completed the full repair by then is notified again, since it may have restarted too.
const RENOTIFY_INTERVAL: Duration = Duration::from_secs(10);

/// Time allowed for persisting the clean-shutdown marker.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// State of the repair that follows an unclean shutdown.
#[derive(Debug, Default)]
pub(super) struct UncleanRestart {
    /// Whether the replica may still lack writes that the previous boot acknowledged.
    needs_repair: AtomicBool,
    /// Whether the replica is shutting down and acknowledges nothing more.
    is_shut_down: AtomicBool,
    /// When each peer was last notified of the restart.
    notified: Mutex<BTreeMap<ReplicaId, Instant>>,
    /// Peers that have completed a full repair of this replica during this boot.
    repaired_by: Mutex<BTreeSet<ReplicaId>>,
    /// Whether the previous boot may have lost writes.
    was_unclean: AtomicBool,
    /// A replica whose node is permanently lost and that is being replaced.
    abandoned: Mutex<Option<ReplicaId>>,
}

impl UncleanRestart {
    pub(super) fn abandoned(&self) -> Option<ReplicaId> {
        *self.abandoned.lock()
    }

    fn was_unclean(&self) -> bool {
        self.was_unclean.load(Ordering::Acquire)
    }
}

impl ApReplica {
    /// Whether writes are acknowledged before they are durable.
    pub(super) fn is_async_durable(&self) -> bool {
        !self.config().ap.interval.is_zero()
    }

    /// Whether this replica still has every write it acknowledged.
    pub(super) fn is_quorum_eligible(&self) -> bool {
        !self.unclean_restart.needs_repair.load(Ordering::Acquire)
    }

    /// Whether the replica has stopped accepting writes.
    pub(super) fn is_shut_down(&self) -> bool {
        self.unclean_restart.is_shut_down.load(Ordering::Acquire)
    }

    fn boot(&self) -> u64 {
        self.shared.actor.start.0
    }

    /// Persists the start marker, and detects whether the previous boot shut down uncleanly.
    pub(super) async fn mark_started(&self) -> Result<(), StorageError> {
        if !self.is_async_durable() {
            return Ok(());
        }
        let before = self.shard.marks();
        let has_others = !self.others().is_empty();
        let was_unclean = before.last_start != before.last_clean_shutdown && has_others;
        self.unclean_restart.was_unclean.store(was_unclean, Ordering::Release);
        self.unclean_restart.needs_repair.store(was_unclean, Ordering::Release);
        self.log_durably(DurableMarks { last_start: self.boot(), ..DurableMarks::default() }).await
    }

    /// Stops accepting writes and persists the clean-shutdown marker, unless the replica still needs repair.
    pub(crate) async fn mark_clean_shutdown(&self) {
        if !self.is_async_durable() || self.stop_reason().is_some() {
            return;
        }
        self.unclean_restart.is_shut_down.store(true, Ordering::Release);
        self.queue.close();
        if !self.is_quorum_eligible() {
            return;
        }
        let persist_marker = async {
            // Wait until no write round is in flight to the local log.
            let _no_writes = self.rounds.acquire_many(super::replica::INFLIGHT_ROUNDS_MAX as u32).await;
            self.log_durably(DurableMarks { last_clean_shutdown: self.boot(), ..DurableMarks::default() }).await
        };
        if !matches!(timeout(SHUTDOWN_TIMEOUT, persist_marker).await, Ok(Ok(()))) {
            tracing::warn!(shard = %self.shard_id(), "could not persist the clean-shutdown marker; the next start will run a full repair");
        }
    }

    async fn log_durably(&self, marks: DurableMarks) -> Result<(), StorageError> {
        let record = ApRecord { marks, ..ApRecord::default() };
        let bytes = record.encode();
        self.persist_record(record, bytes).await?;
        self.log.sync().await
    }

    /// Asks each live peer for a full repair, repeatedly until it has completed one.
    pub(super) fn announce_unclean_restart(&self) {
        let abandoned = self.unclean_restart.abandoned();
        let mut others = self.others().into_iter();
        if others.any(|(replica, node)| Some(replica) == abandoned && !self.shared.liveness.is_lost(node)) {
            self.set_abandoned(None);
        }
        self.update_eligibility();
        let Some(me) = self.me.upgrade().filter(|me| !me.is_quorum_eligible() && !me.is_shut_down()) else { return };
        let (repaired_by, now) = (self.unclean_restart.repaired_by.lock().clone(), Instant::now());
        let missing = self.others().into_iter().filter(|(replica, _)| !repaired_by.contains(replica));
        for peer in missing.filter(|(_, node)| !self.shared.liveness.is_lost(*node)) {
            let mut notified = self.unclean_restart.notified.lock();
            if notified.get(&peer.0).is_none_or(|at| now.duration_since(*at) >= RENOTIFY_INTERVAL) {
                notified.insert(peer.0, now);
                let me = me.clone();
                self.shared.tasks.spawn(async move { me.notify_unclean_restart(peer).await });
            }
        }
    }

    async fn notify_unclean_restart(&self, peer: (ReplicaId, NodeId)) {
        let mut request = crate::codec::begin(8);
        request.put_u64(self.boot());
        if let Err(error) =
            self.send(MessageKind::UncleanRestart, Lane::Control, peer, request.freeze(), RPC_TIMEOUT).await
        {
            tracing::debug!(shard = %self.shard_id(), node = %peer.1, %error, "could not notify peer of the unclean restart");
            self.unclean_restart.notified.lock().remove(&peer.0);
        }
    }

    /// Schedules a full repair of a peer that may have lost acknowledged writes.
    pub(super) async fn handle_unclean_restart(&self, from: ReplicaId, payload: Bytes) -> Result<Bytes, String> {
        let mut reader =
            crate::codec::Reader::open(payload, "an unclean restart notice").map_err(|error| error.to_string())?;
        let boot = reader.u64().map_err(|error| error.to_string())?;
        reader.end().map_err(|error| error.to_string())?;
        if self.unclean_boot_of(from) != boot {
            let shard = self.shard.clone();
            let requested = self.shared.env.blocking.run(move || shard.request_full_repair(from)).await;
            requested.map_err(|error| error.to_string())?;
            // Record the boot only now, so that any round addressed to it sees the repair request. Records logged but
            // not yet applied may have gone to the previous boot, so the repair waits for them.
            self.record_unclean_boot(from, boot, self.log.last());
        }
        Ok(Bytes::new())
    }

    /// Checks that `from` may hand over its dots, given the boot of this replica that it repaired.
    pub(super) fn check_vector_handover(&self, from: ReplicaId, boot: u64) -> Result<(), String> {
        let is_trusted = self.is_quorum_eligible()
            && !(self.unclean_restart.was_unclean() && self.unclean_restart.abandoned() == Some(from));
        if is_trusted || boot == self.boot() {
            return Ok(());
        }
        Err(format!("replica {} restarted uncleanly and may lack what its boot {boot} had: run a full repair", self.id))
    }

    /// Records that `from` completed a full repair, if it was against this boot.
    pub(super) fn record_full_repair(&self, from: ReplicaId, boot: u64) {
        if boot != self.boot() {
            return;
        }
        self.unclean_restart.repaired_by.lock().insert(from);
        self.update_eligibility();
    }

    /// Sets the replica that is not waited for, or clears it so that it is waited for again.
    pub(super) fn set_abandoned(&self, replica: Option<ReplicaId>) {
        if replica.is_none() {
            // Update eligibility first: that replica must not hand over dots before it has run a full repair.
            self.update_eligibility_ignoring(None);
        }
        *self.unclean_restart.abandoned.lock() = replica;
        self.update_eligibility();
    }

    fn update_eligibility(&self) {
        self.update_eligibility_ignoring(self.unclean_restart.abandoned());
    }

    /// After an unclean restart, the replica is eligible once every current peer has repaired it. Joining replicas hold
    /// no writes of their own; removed and abandoned ones are not waited for.
    fn update_eligibility_ignoring(&self, abandoned: Option<ReplicaId>) {
        if !self.unclean_restart.was_unclean() {
            return;
        }
        let (config, repaired_by) = (self.config(), self.unclean_restart.repaired_by.lock());
        let others = config.replicas.iter().filter(|row| row.is_member() && row.replica != self.id);
        let mut missing = others.filter(|row| !repaired_by.contains(&row.replica) && Some(row.replica) != abandoned);
        let needs_repair = missing.next().is_some();
        if self.unclean_restart.needs_repair.swap(needs_repair, Ordering::AcqRel) != needs_repair {
            let (shard, replica) = (self.shard_id(), self.id);
            tracing::info!(%shard, %replica, needs_repair, "quorum eligibility changed after an unclean restart");
        }
    }
}
