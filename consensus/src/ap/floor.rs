//! Floor: what every replica has is settled, and what was deleted below it is forgotten.
//!
//! ```text
//!   first replica: take nothing at or below F any more; what do you cover? ─▶ all of them: this, together N
//!                  does everybody cover N?  no: the next round  ─ yes ─▶ the floor is F ─▶ each sweeps its rows
//! ```
//!
//! Only a shard in which something waits to be forgotten has rounds, and only while all of its replicas answer and none
//! comes or goes: one that is away may hold what was deleted since.
//!
//! **Former lives.** A node is another actor after each start, and vectors have a number for each. What all the lives
//! before its present one have written is below the floor in the end, and covered by everybody: then vectors need no
//! numbers of them any more.
//!
//! **Invariant.** The floor passes a stamp only after every replica covers everything at or below it, and none takes
//! anything new there (rules F1 and F3). A life has ended for a vector only if its replica has all that the life wrote
//! (rule D3).
//!
//! **Deliberately absent.** What goes, and what keeps it from coming back: `storage/src/merging/floor.rs`.

use super::{
    message::{GcFenceRequest, GcFenceResponse, ReplyHeader},
    replica::ApReplica,
};
use crate::{durable::poison_if_fatal, message::MessageKind, metadata::ReplicaState, transport::Lane};
use bytes::Bytes;
use kvorum_api::{NodeId, ReplicaId, Stamp, StartCount, VersionVector};
use kvorum_storage::{
    merging::{ApRecord, DurableMarks, NEVER},
    planted,
};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long one answer is waited for.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// Between two rounds that came to nothing: somebody was away, or had not everything yet.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// So many former lives of nodes are kept in vectors before somebody does something about them. Where writes are
/// answered from memory, none: a session may have seen what a life then lost.
const STALE_ACTORS_MAX: usize = 8;

/// Rows looked at in one step of a sweep, and between two steps: a sweep is never in a hurry.
const SWEEP_ROWS: usize = 2_048;
const SWEEP_STEP_DELAY: Duration = Duration::from_millis(20);

/// A round that has begun.
#[derive(Clone, Debug)]
struct GcRound {
    epoch: u64,
    stamp: Stamp,
    /// What all of them covered when they promised, together.
    required: VersionVector,
    /// Whose former lives have written nothing above the stamp.
    retired: VersionVector,
}

/// What this copy is doing about the floor.
#[derive(Default)]
pub(super) struct GcState {
    /// Held while a round or a sweep is under way.
    run_lock: tokio::sync::Mutex<()>,
    round: Mutex<Option<GcRound>>,
    /// When the next round may be.
    next: Mutex<Option<Instant>>,
    /// When the next round for the sake of former lives may be: young ones are not over yet.
    next_retirement: Mutex<Option<Instant>>,
}

impl ApReplica {
    /// One round of the chore, in the background: sweeps if the floor has passed something, or tries to raise it if
    /// something waits for that and this copy is the first.
    pub(crate) fn advance_gc_watermark(&self) {
        let Some(me) = self.me.upgrade().filter(|me| me.is_gc_due()) else { return };
        self.shared.tasks.spawn(async move {
            let Ok(_one_at_a_time) = me.gc.run_lock.try_lock() else { return };
            let outcome = if me.shard.gc_due() <= me.shard.marks().gc_watermark {
                me.sweep().await
            } else {
                me.raise_watermark().await
            };
            let pause = match outcome {
                Ok(()) => Duration::ZERO,
                Err(why) => {
                    tracing::debug!(shard = %me.shard_id(), why, "the floor stays where it is");
                    RETRY_DELAY
                }
            };
            *me.gc.next.lock() = Some(Instant::now() + pause);
        });
    }

    /// What holds the floor back, if something does and this copy would raise it.
    fn is_gc_due(&self) -> bool {
        let (due, watermark, now) = (self.shard.gc_due(), self.shard.marks().gc_watermark, Instant::now());
        let is_time = |next: &Mutex<Option<Instant>>| next.lock().is_none_or(|next| next <= now);
        let is_first =
            || self.is_quorum_eligible() && self.config().replicas.iter().map(|row| row.replica).min() == Some(self.id);
        let stale_actors_max = if self.is_async_durable() { 0 } else { STALE_ACTORS_MAX };
        let has_stale_actors =
            || is_time(&self.gc.next_retirement) && self.shard.vector().stale_actor_count() > stale_actors_max;
        let may_rise = || (due <= self.next_watermark() || has_stale_actors()) && is_first();
        is_time(&self.gc.next) && (due <= watermark || may_rise())
    }

    /// How high the floor may be now: everybody's clock has passed it long ago.
    fn next_watermark(&self) -> Stamp {
        let trail_ms = self.shared.timing.gc_grace.as_millis() as u64;
        Stamp::from_ms(self.shared.hlc.physical_ms().saturating_sub(trail_ms))
    }

    async fn raise_watermark(&self) -> Result<(), String> {
        let config = self.config();
        if let Some(row) = config.replicas.iter().find(|row| row.state != ReplicaState::Member) {
            return Err(format!("replica {} comes or goes", row.replica));
        }
        let epoch = config.settings.epoch;
        let current = self.gc.round.lock().clone().filter(|round| round.epoch == epoch);
        let round = match current {
            Some(round) => round,
            None => self.begin_gc_round(epoch, self.next_watermark()).await?,
        };
        // Asked again, of everybody and in the same epoch: who comes later is given what is there, and nothing older.
        let peers = self.others();
        for peer in peers.iter().copied() {
            let GcFenceResponse { covers, .. } = self.request_gc_fence(peer, epoch, round.stamp).await?;
            if !covers.covers(&round.required) && !planted!("bug-floor-not-agreed") {
                return Err(format!("replica {} on node {} has not everything yet", peer.0, peer.1));
            }
        }
        if !self.shard.vector().covers(&round.required) {
            return Err("this replica has not everything yet".to_owned());
        }
        *self.gc.round.lock() = None;
        *self.gc.next_retirement.lock() = Some(Instant::now() + self.shared.timing.gc_grace);
        // Whoever comes now has nothing yet, and would take nothing below a floor.
        if self.config().settings.epoch != epoch {
            return Err("the replicas change".to_owned());
        }
        self.announce_watermark(round, peers).await
    }

    /// Has everybody promise, and takes in what they cover afterwards.
    async fn begin_gc_round(&self, epoch: u64, stamp: Stamp) -> Result<GcRound, String> {
        let mut round = GcRound { epoch, stamp, required: VersionVector::new(), retired: VersionVector::new() };
        let mut add_response = |node: NodeId, GcFenceResponse { covers, boot }: GcFenceResponse| {
            round.required.join(&covers);
            round.retired.retire_actors_before(node, boot);
        };
        add_response(self.shared.me(), self.set_gc_fence(stamp).await?);
        for peer in self.others() {
            add_response(peer.1, self.request_gc_fence(peer, epoch, stamp).await?);
        }
        *self.gc.round.lock() = Some(round.clone());
        Ok(round)
    }

    /// Has one promise, once more if need be. Gives what it covers.
    async fn request_gc_fence(
        &self,
        peer: (ReplicaId, NodeId),
        epoch: u64,
        stamp: Stamp,
    ) -> Result<GcFenceResponse, String> {
        let request = GcFenceRequest { epoch, stamp }.encode();
        let response = self.send(MessageKind::GcFence, Lane::Control, peer, request, RPC_TIMEOUT).await;
        let response = response.map_err(|error| format!("node {} must answer first: {error}", peer.1))?;
        GcFenceResponse::decode(response).map_err(|error| error.to_string())
    }

    /// The floor is raised, here and everywhere. Whoever does not hear it now hears of the next one.
    async fn announce_watermark(
        &self,
        GcRound { stamp: watermark, retired, .. }: GcRound,
        peers: Vec<(ReplicaId, NodeId)>,
    ) -> Result<(), String> {
        let marks = DurableMarks { gc_fence: watermark, gc_watermark: watermark, ..DurableMarks::default() };
        let record = ApRecord { marks, covered: retired, ..ApRecord::default() };
        let bytes = record.encode();
        self.persist_record(record, bytes.clone()).await.map_err(|error| error.to_string())?;
        for peer in peers {
            if let Err(error) = self.send(MessageKind::Replicate, Lane::Control, peer, bytes.clone(), RPC_TIMEOUT).await
            {
                tracing::debug!(shard = %self.shard_id(), node = %peer.1, %error, "has not heard of the floor");
            }
        }
        Ok(())
    }

    pub(super) async fn handle_gc_fence(&self, payload: Bytes) -> Result<Bytes, String> {
        let GcFenceRequest { epoch, stamp } = GcFenceRequest::decode(payload).map_err(|error| error.to_string())?;
        let ReplyHeader { epoch: known, .. } = self.reply_header(epoch).await;
        if known != epoch || self.replica_state() != ReplicaState::Member || !self.is_quorum_eligible() {
            return Err(format!("replica {} is in epoch {known}, and this is about {epoch}", self.id));
        }
        Ok(self.set_gc_fence(stamp).await?.encode())
    }

    /// Takes nothing at or below the stamp any more from who coordinates.
    async fn set_gc_fence(&self, stamp: Stamp) -> Result<GcFenceResponse, String> {
        self.persist_marks(DurableMarks { gc_fence: stamp, ..DurableMarks::default() }).await?;
        let covers = self.shard.vector();
        if !self.shard.is_exact() {
            return Err(format!("replica {} has more than its vector covers, {covers}: it has too many gaps", self.id));
        }
        let is_below = self.boot_stamp <= stamp;
        Ok(GcFenceResponse { covers, boot: if is_below { self.shared.actor.start } else { StartCount(0) } })
    }

    /// Looks at every row once, and forgets what the floor has passed.
    async fn sweep(&self) -> Result<(), String> {
        let (mut next, mut removed, mut due) = (Some(self.shard.spec().range.start.clone()), 0, NEVER);
        let watermark = self.shard.marks().gc_watermark;
        let shard = self.shard.clone();
        self.shared.env.blocking.run(move || shard.begin_sweep()).await;
        while let Some(start) = next.take() {
            let shard = self.shard.clone();
            let progress = self.shared.env.blocking.run(move || shard.sweep(&start, SWEEP_ROWS)).await;
            let progress = progress.map_err(|error| {
                poison_if_fatal(&self.shared.health, &error);
                error.to_string()
            })?;
            (removed, due, next) = (removed + progress.removed, due.min(progress.gc_due), progress.next);
            if next.is_some() {
                sleep(SWEEP_STEP_DELAY).await;
            }
        }
        let shard = self.shard.clone();
        self.shared.env.blocking.run(move || shard.end_sweep(due)).await;
        tracing::debug!(shard = %self.shard_id(), %watermark, removed, "forgot what was deleted or expired below the floor");
        Ok(())
    }
}
