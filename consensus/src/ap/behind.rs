//! Behind: writes that are answered from memory, and what a life that did not end in order may have lost of them.
//!
//! ```text
//!   a life      "begun", durable ─▶ writes: in memory ─▶ answered ─▶ durable within the interval ─▶ "rested", durable
//!   the next    finds no "rested" ─▶ tells every other replica that it began anew ─▶ each compares all it has
//!                                 ─▶ until then: coordinates nothing, and counts for nobody
//! ```
//!
//! Whoever has confirmed a write and lost it would be believed to have it, and be handed over the dots of what it
//! lacks. So a hand-over is for the life that was compared with, and another one takes none until it was (rule W1).
//!
//! **Invariant.** What a quorum has in memory is known to every later quorum, unless as many of its nodes as make one
//! miss lose their power within the interval.
//!
//! **Deliberately absent.** All of this where writes are durable before they are answered.

use super::replica::ApReplica;
use crate::{message::MessageKind, transport::Lane};
use bytes::{BufMut, Bytes};
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::{
    StorageError,
    merging::{ApRecord, DurableMarks},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// How long an answer is waited for.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// Whoever was told and has not compared everything after so long is told again: it may have begun anew itself.
const RENOTIFY_INTERVAL: Duration = Duration::from_secs(10);

/// How long the last records of a life that ends in order may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// What a copy knows of its own losses.
#[derive(Debug, Default)]
pub(super) struct UncleanRestart {
    /// Whether it may lack what its former life has confirmed.
    needs_repair: AtomicBool,
    /// Whether it answers for nothing any more, because its life ends.
    is_shut_down: AtomicBool,
    /// Who was told, and when.
    notified: Mutex<BTreeMap<ReplicaId, Instant>>,
    /// Who has compared everything since this life began.
    repaired_by: Mutex<BTreeSet<ReplicaId>>,
    /// Whether the former life may have lost something.
    was_unclean: AtomicBool,
    /// Whose node is lost for good, and who is being replaced.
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
    /// Whether writes are answered before they are durable.
    pub(super) fn is_async_durable(&self) -> bool {
        !self.config().ap.interval.is_zero()
    }

    /// Whether this copy has all that it was ever believed to have.
    pub(super) fn is_quorum_eligible(&self) -> bool {
        !self.unclean_restart.needs_repair.load(Ordering::Acquire)
    }

    /// Whether it takes nothing any more.
    pub(super) fn is_shut_down(&self) -> bool {
        self.unclean_restart.is_shut_down.load(Ordering::Acquire)
    }

    fn boot(&self) -> u64 {
        self.shared.actor.start.0
    }

    /// Notes that this life answers from memory, and whether the last one that did may have lost something.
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

    /// The life ends in order: takes nothing any more, and notes that everything is durable, unless something may be
    /// missing.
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
            // No write is on its way to the own log after this.
            let _no_writes = self.rounds.acquire_many(super::replica::INFLIGHT_ROUNDS_MAX as u32).await;
            self.log_durably(DurableMarks { last_clean_shutdown: self.boot(), ..DurableMarks::default() }).await
        };
        if !matches!(timeout(SHUTDOWN_TIMEOUT, persist_marker).await, Ok(Ok(()))) {
            tracing::warn!(shard = %self.shard_id(), "this life's end is not known durable: the next one asks for all");
        }
    }

    async fn log_durably(&self, marks: DurableMarks) -> Result<(), StorageError> {
        let record = ApRecord { marks, ..ApRecord::default() };
        let bytes = record.encode();
        self.persist_record(record, bytes).await?;
        self.log.sync().await
    }

    /// Tells every other replica that lives that this copy has begun anew, until each has compared everything with it.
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
        let mut request = crate::cp::codec::begin(8);
        request.put_u64(self.boot());
        if let Err(error) =
            self.send(MessageKind::UncleanRestart, Lane::Control, peer, request.freeze(), RPC_TIMEOUT).await
        {
            tracing::debug!(shard = %self.shard_id(), node = %peer.1, %error, "does not know yet what was lost here");
            self.unclean_restart.notified.lock().remove(&peer.0);
        }
    }

    /// Another copy may lack what it has confirmed: everything is compared with it.
    pub(super) async fn handle_unclean_restart(&self, from: ReplicaId, payload: Bytes) -> Result<Bytes, String> {
        let mut reader =
            crate::cp::codec::Reader::open(payload, "a life that begins").map_err(|error| error.to_string())?;
        let boot = reader.u64().map_err(|error| error.to_string())?;
        reader.end().map_err(|error| error.to_string())?;
        if self.unclean_boot_of(from) != boot {
            let shard = self.shard.clone();
            let requested = self.shared.env.blocking.run(move || shard.request_full_repair(from)).await;
            requested.map_err(|error| error.to_string())?;
            // Afterwards: whoever speaks to this life knows that it is doubted. What was taken until now and is not
            // merged yet may have been sent to the former one: the comparing waits for it.
            self.record_unclean_boot(from, boot, self.log.last());
        }
        Ok(Bytes::new())
    }

    /// Whether dots may be taken that another one hands over, by the life that it has compared with.
    pub(super) fn check_vector_handover(&self, from: ReplicaId, boot: u64) -> Result<(), String> {
        let is_trusted = self.is_quorum_eligible()
            && !(self.unclean_restart.was_unclean() && self.unclean_restart.abandoned() == Some(from));
        if is_trusted || boot == self.boot() {
            return Ok(());
        }
        Err(format!("replica {} has begun anew, and may lack what life {boot} of it had: compare everything", self.id))
    }

    /// Another one has compared everything with this life.
    pub(super) fn record_full_repair(&self, from: ReplicaId, boot: u64) {
        if boot != self.boot() {
            return;
        }
        self.unclean_restart.repaired_by.lock().insert(from);
        self.update_eligibility();
    }

    /// A replica is given up, or is not any more: then it is waited for again.
    pub(super) fn set_abandoned(&self, replica: Option<ReplicaId>) {
        if replica.is_none() {
            // First: it may hand over nothing before it has compared.
            self.update_eligibility_ignoring(None);
        }
        *self.unclean_restart.abandoned.lock() = replica;
        self.update_eligibility();
    }

    fn update_eligibility(&self) {
        self.update_eligibility_ignoring(self.unclean_restart.abandoned());
    }

    /// Whoever may have lost something counts once all have compared with it. Who is still to come has nothing of its
    /// own, and who is gone, or given up, is asked no more.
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
            tracing::info!(%shard, %replica, needs_repair, "lost something, or has all again");
        }
    }
}
