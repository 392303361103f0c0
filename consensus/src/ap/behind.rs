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

use super::replica::LeaderlessReplica;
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
const PATIENCE: Duration = Duration::from_secs(5);

/// Whoever was told and has not compared everything after so long is told again: it may have begun anew itself.
const TELL_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// How long the last records of a life that ends in order may take.
const LAST_PATIENCE: Duration = Duration::from_secs(5);

/// What a copy knows of its own losses.
#[derive(Debug, Default)]
pub(super) struct Anew {
    /// Whether it may lack what its former life has confirmed.
    is_doubtful: AtomicBool,
    /// Whether it answers for nothing any more, because its life ends.
    has_rested: AtomicBool,
    /// Who was told, and when.
    told: Mutex<BTreeMap<ReplicaId, Instant>>,
    /// Who has compared everything since this life began.
    compared: Mutex<BTreeSet<ReplicaId>>,
    /// Whether the former life may have lost something.
    has_lost: AtomicBool,
    /// Whose node is lost for good, and who is being replaced.
    given_up: Mutex<Option<ReplicaId>>,
}

impl Anew {
    pub(super) fn given_up(&self) -> Option<ReplicaId> {
        *self.given_up.lock()
    }

    fn has_lost(&self) -> bool {
        self.has_lost.load(Ordering::Acquire)
    }
}

impl LeaderlessReplica {
    /// Whether writes are answered before they are durable.
    pub(super) fn is_behind(&self) -> bool {
        !self.config().merging.interval.is_zero()
    }

    /// Whether this copy has all that it was ever believed to have.
    pub(super) fn is_whole(&self) -> bool {
        !self.anew.is_doubtful.load(Ordering::Acquire)
    }

    /// Whether it takes nothing any more.
    pub(super) fn has_rested(&self) -> bool {
        self.anew.has_rested.load(Ordering::Acquire)
    }

    fn life(&self) -> u64 {
        self.shared.actor.start.0
    }

    /// Notes that this life answers from memory, and whether the last one that did may have lost something.
    pub(super) async fn begin_behind(&self) -> Result<(), StorageError> {
        if !self.is_behind() {
            return Ok(());
        }
        let before = self.shard.marks();
        let has_others = !self.others().is_empty();
        let has_lost = before.last_start != before.last_clean_shutdown && has_others;
        self.anew.has_lost.store(has_lost, Ordering::Release);
        self.anew.is_doubtful.store(has_lost, Ordering::Release);
        self.log_durably(DurableMarks { last_start: self.life(), ..DurableMarks::default() }).await
    }

    /// The life ends in order: takes nothing any more, and notes that everything is durable, unless something may be
    /// missing.
    pub(crate) async fn rest(&self) {
        if !self.is_behind() || self.ended().is_some() {
            return;
        }
        self.anew.has_rested.store(true, Ordering::Release);
        self.queue.close();
        if !self.is_whole() {
            return;
        }
        let rest = async {
            // No write is on its way to the own log after this.
            let _quiet = self.rounds.acquire_many(super::replica::ROUNDS_MAX as u32).await;
            self.log_durably(DurableMarks { last_clean_shutdown: self.life(), ..DurableMarks::default() }).await
        };
        if !matches!(timeout(LAST_PATIENCE, rest).await, Ok(Ok(()))) {
            tracing::warn!(shard = %self.shard_id(), "this life's end is not known durable: the next one asks for all");
        }
    }

    async fn log_durably(&self, marks: DurableMarks) -> Result<(), StorageError> {
        let merge = ApRecord { marks, ..ApRecord::default() };
        let bytes = merge.encode();
        self.keep(merge, bytes).await?;
        self.log.sync().await
    }

    /// Tells every other replica that lives that this copy has begun anew, until each has compared everything with it.
    pub(super) fn tell_of_losses(&self) {
        let given_up = self.anew.given_up();
        let mut others = self.others().into_iter();
        if others.any(|(replica, node)| Some(replica) == given_up && !self.shared.liveness.is_lost(node)) {
            self.give_up(None);
        }
        self.weigh_losses();
        let Some(me) = self.me.upgrade().filter(|me| !me.is_whole() && !me.has_rested()) else { return };
        let (compared, now) = (self.anew.compared.lock().clone(), Instant::now());
        let missing = self.others().into_iter().filter(|(replica, _)| !compared.contains(replica));
        for seat in missing.filter(|(_, node)| !self.shared.liveness.is_lost(*node)) {
            let mut told = self.anew.told.lock();
            if told.get(&seat.0).is_none_or(|at| now.duration_since(*at) >= TELL_AGAIN_AFTER) {
                told.insert(seat.0, now);
                let me = me.clone();
                self.shared.tasks.spawn(async move { me.tell_one(seat).await });
            }
        }
    }

    async fn tell_one(&self, seat: (ReplicaId, NodeId)) {
        let mut said = crate::cp::codec::begin(8);
        said.put_u64(self.life());
        if let Err(error) = self.send(MessageKind::Anew, Lane::Control, seat, said.freeze(), PATIENCE).await {
            tracing::debug!(shard = %self.shard_id(), node = %seat.1, %error, "does not know yet what was lost here");
            self.anew.told.lock().remove(&seat.0);
        }
    }

    /// Another copy may lack what it has confirmed: everything is compared with it.
    pub(super) async fn answer_anew(&self, from: ReplicaId, payload: Bytes) -> Result<Bytes, String> {
        let mut reader =
            crate::cp::codec::Reader::open(payload, "a life that begins").map_err(|error| error.to_string())?;
        let life = reader.u64().map_err(|error| error.to_string())?;
        reader.end().map_err(|error| error.to_string())?;
        if self.life_of(from) != life {
            let shard = self.shard.clone();
            let doubted = self.shared.env.blocking.run(move || shard.request_full_repair(from)).await;
            doubted.map_err(|error| error.to_string())?;
            // Afterwards: whoever speaks to this life knows that it is doubted. What was taken until now and is not
            // merged yet may have been sent to the former one: the comparing waits for it.
            self.note_life(from, life, self.log.last());
        }
        Ok(Bytes::new())
    }

    /// Whether dots may be taken that another one hands over, by the life that it has compared with.
    pub(super) fn check_hand_over(&self, from: ReplicaId, life: u64) -> Result<(), String> {
        let is_believed = self.is_whole() && !(self.anew.has_lost() && self.anew.given_up() == Some(from));
        if is_believed || life == self.life() {
            return Ok(());
        }
        Err(format!("replica {} has begun anew, and may lack what life {life} of it had: compare everything", self.id))
    }

    /// Another one has compared everything with this life.
    pub(super) fn was_compared(&self, from: ReplicaId, life: u64) {
        if life != self.life() {
            return;
        }
        self.anew.compared.lock().insert(from);
        self.weigh_losses();
    }

    /// A replica is given up, or is not any more: then it is waited for again.
    pub(super) fn give_up(&self, replica: Option<ReplicaId>) {
        if replica.is_none() {
            // First: it may hand over nothing before it has compared.
            self.weigh_losses_without(None);
        }
        *self.anew.given_up.lock() = replica;
        self.weigh_losses();
    }

    fn weigh_losses(&self) {
        self.weigh_losses_without(self.anew.given_up());
    }

    /// Whoever may have lost something counts once all have compared with it. Who is still to come has nothing of its
    /// own, and who is gone, or given up, is asked no more.
    fn weigh_losses_without(&self, given_up: Option<ReplicaId>) {
        if !self.anew.has_lost() {
            return;
        }
        let (config, compared) = (self.config(), self.anew.compared.lock());
        let others = config.replicas.iter().filter(|row| row.is_in() && row.replica != self.id);
        let mut missing = others.filter(|row| !compared.contains(&row.replica) && Some(row.replica) != given_up);
        let is_doubtful = missing.next().is_some();
        if self.anew.is_doubtful.swap(is_doubtful, Ordering::AcqRel) != is_doubtful {
            let (shard, replica) = (self.shard_id(), self.id);
            tracing::info!(%shard, %replica, is_doubtful, "lost something, or has all again");
        }
    }
}
