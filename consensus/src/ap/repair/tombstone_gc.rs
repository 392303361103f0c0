//! Tombstone garbage collection: replicas agree on a GC watermark and drop deleted and expired entries below it.
//!
//! The replica with the lowest id runs a round:
//! - Every replica sets a GC fence at stamp F, so that it accepts no new writes at or below F, and returns its version
//!   vector.
//! - Once every replica covers the union of those vectors, F becomes the watermark. Otherwise a later round checks
//!   again.
//! - Each replica then sweeps its rows.
//!
//! Rounds run only if there is something to collect, all replicas respond, and none is joining, leaving or departed: an
//! absent replica may hold entries that were deleted since, or that no other has. The watermark also removes expired
//! entries, so a majority of the nodes must confirm the clock that sets it, and no replica accepts a fence that is
//! ahead of its own clock.
//!
//! **CRDT values.** A write that had not seen a removal carries the removed items, whatever its stamp. So a second pass
//! with the same fence collects the vectors again, which then include all such writes. Once every replica covers those,
//! F becomes the CRDT watermark.
//!
//! **Touches.** A touch that had not seen a shorter expiry prolongs the entry, whatever its stamp. So from feature
//! version 7 an LWW shard has the second pass too, and touched entries wait for it.
//!
//! **Retiring actors.** Each boot of a node is a new actor with its own counter in the version vectors. Once all writes
//! of a node's earlier boots are below the watermark and covered everywhere, those counters are dropped.
//!
//! **Invariant.** The watermark passes a stamp only after every replica covers all writes at or below it and accepts no
//! new ones there. A version vector retires an actor only if its replica has all of that actor's writes.
//!
//! The sweep itself is in `storage/src/ap_shard/tombstone_gc.rs`.

use crate::{
    ap::{
        codec::{GcFenceRequest, GcFenceResponse, ReplyHeader},
        error::ApError,
        replica_core::{INFLIGHT_ROUNDS_MAX, Peer, ReplicaCore},
    },
    metadata::ReplicaState,
    net::{message::MessageKind, transport::Lane},
    shared::durability::poison_if_fatal,
};
use bytes::Bytes;
use kvorum_api::{Feature, MergeRule, NodeId, Stamp, StartCount, VersionVector, feature::FEATURE_VERSION_MIN};
use kvorum_storage::{
    ap_shard::{ApRecord, DurableMarks, NEVER},
    crdt::FIRST_CRDT_WATERMARK,
    planted,
};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};

const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay after a failed round, for example because a replica was down or lagging.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Actors of earlier boots that vectors may hold before a round is started to retire them. With interval durability the
/// limit is 0, because a session may have seen writes that a boot then lost.
const STALE_ACTORS_MAX: usize = 8;

/// Rows per sweep step and the delay between steps: sweeping is low-priority work.
const SWEEP_ROWS: usize = 2_048;
const SWEEP_STEP_DELAY: Duration = Duration::from_millis(20);

/// Which watermark a round raises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    /// The GC watermark.
    First,
    /// The CRDT watermark, after the GC watermark has reached the same stamp.
    Second,
}

/// A round in progress.
#[derive(Clone, Debug)]
struct GcRound {
    pass: Pass,
    epoch: u64,
    stamp: Stamp,
    /// Union of the replicas' version vectors when they set the fence.
    required: VersionVector,
    /// Earlier boots that wrote nothing above `stamp`.
    retired: VersionVector,
}

/// Raises the GC watermark of one replica and sweeps its rows.
pub(crate) struct TombstoneGc {
    core: Arc<ReplicaCore>,
    /// A stamp above everything this node wrote to the shard in earlier boots.
    boot_stamp: Stamp,
    /// Held during a round or a sweep.
    run_lock: tokio::sync::Mutex<()>,
    round: Mutex<Option<GcRound>>,
    /// Whether a replica missed the announcement of the last watermark. Another round then runs, and brings it the next
    /// one.
    is_unannounced: AtomicBool,
    /// Earliest time of the next round.
    next: Mutex<Option<Instant>>,
    /// Earliest time of the next round that only retires actors: recent boots cannot be retired yet.
    next_retirement: Mutex<Option<Instant>>,
}

impl TombstoneGc {
    pub(crate) fn new(core: Arc<ReplicaCore>) -> Self {
        TombstoneGc {
            boot_stamp: core.allocator.highest().max(core.node.hlc.now()),
            core,
            run_lock: tokio::sync::Mutex::default(),
            round: Mutex::default(),
            is_unannounced: AtomicBool::new(false),
            next: Mutex::default(),
            next_retirement: Mutex::default(),
        }
    }

    /// Spawns one GC step: sweeps if the watermark has passed a collectable entry, and otherwise tries to raise it if
    /// this replica has the lowest id.
    pub(crate) fn start_step(self: &Arc<Self>) {
        // Below the minimum version a node of an older release may still run, which could not read a CRDT watermark.
        if self.core.config().settings.feature_version < FEATURE_VERSION_MIN || !self.is_due() {
            return;
        }
        let me = self.clone();
        self.core.node.tasks.spawn(async move {
            let Ok(_one_at_a_time) = me.run_lock.try_lock() else { return };
            let outcome =
                if me.core.shard.gc_due() <= me.watermark() { me.sweep().await } else { me.raise_watermark().await };
            let pause = match outcome {
                Ok(()) => Duration::ZERO,
                Err(why) => {
                    tracing::debug!(shard = %me.core.shard_id(), why = why.to_string(), "GC watermark not advanced");
                    RETRY_DELAY
                }
            };
            *me.next.lock() = Some(Instant::now() + pause);
        });
    }

    /// Whether a sweep or a round is due on this replica.
    fn is_due(&self) -> bool {
        let due = self.core.shard.gc_due();
        let watermark = self.watermark();
        let now = Instant::now();
        let is_time = |next: &Mutex<Option<Instant>>| next.lock().is_none_or(|next| next <= now);
        let is_first = || {
            self.core.is_quorum_eligible()
                && self.core.config().replicas.iter().map(|row| row.replica).min() == Some(self.core.id)
        };
        let stale_actors_max = if self.core.is_async_durable() { 0 } else { STALE_ACTORS_MAX };
        let has_stale_actors =
            || is_time(&self.next_retirement) && self.core.shard.vector().stale_actor_count() > stale_actors_max;
        let may_rise = || (self.needs_round(due) || has_stale_actors()) && is_first();
        is_time(&self.next) && (due <= watermark || self.core.node.health.is_clock_confirmed() && may_rise())
    }

    /// The watermark that applies to all of this shard's entries.
    fn watermark(&self) -> Stamp {
        let marks = self.core.shard.marks();
        if self.has_second_pass() { marks.crdt_watermark } else { marks.gc_watermark }
    }

    fn has_second_pass(&self) -> bool {
        self.has_crdts() || self.has_touches()
    }

    fn has_touches(&self) -> bool {
        let config = self.core.config();
        config.ap.rule == MergeRule::Lww && Feature::Touches.is_in(config.settings.feature_version)
    }

    fn has_crdts(&self) -> bool {
        self.core.config().ap.rule != MergeRule::Lww
    }

    /// Whether a round would let a replica collect something, if this one can at the watermark `due`.
    fn needs_round(&self, due: Stamp) -> bool {
        if self.is_unannounced.load(Ordering::Acquire) {
            return true;
        }
        if self.has_crdts() && !self.core.shard.marks().has_crdt_watermark() {
            // Until the first CRDT watermark causes a sweep, `due` may omit deleted CRDT values. So a round is needed
            // if the shard has any write.
            return self.core.shard.highest() > Stamp(0);
        }
        due <= self.next_watermark()
    }

    /// The highest watermark allowed now: far enough back that every node's clock has passed it.
    fn next_watermark(&self) -> Stamp {
        let trail_ms = self.core.node.timing.gc_grace.as_millis() as u64;
        Stamp::from_ms(self.core.node.hlc.physical_ms().saturating_sub(trail_ms))
    }

    async fn raise_watermark(&self) -> Result<(), ApError> {
        if !self.core.node.health.is_clock_confirmed() {
            return Err(ApError::ClockUnconfirmed);
        }
        let config = self.core.config();
        if let Some(row) = config.replicas.iter().find(|row| row.state != ReplicaState::Member) {
            return Err(ApError::Reconfiguring(row.replica));
        }
        if let Some((replica, _)) = config.ap.departed.first() {
            return Err(ApError::Departed(*replica));
        }
        let epoch = config.settings.epoch;
        let current = self.round.lock().clone().filter(|round| round.epoch == epoch);
        let round = match current {
            Some(round) => round,
            None => self.begin_round(Pass::First, epoch, self.next_watermark()).await?,
        };
        self.finish_round(&round).await?;
        if round.pass == Pass::First && self.has_second_pass() {
            let second = self.begin_round(Pass::Second, epoch, round.stamp).await?;
            self.finish_round(&second).await?;
        }
        Ok(())
    }

    /// Announces the round's watermark if every replica covers what the round requires.
    async fn finish_round(&self, round: &GcRound) -> Result<(), ApError> {
        let epoch = round.epoch;
        // Query every replica again, in the same epoch. A replica that joins later receives only the current rows,
        // nothing older.
        let peers = self.core.others();
        for peer in peers.iter().copied() {
            let GcFenceResponse { covers, .. } = self.request_gc_fence(peer, epoch, round.stamp).await?;
            if !covers.covers(&round.required) && !planted!("gc-watermark-not-agreed") {
                return Err(ApError::PeerBehindFence(peer.0, peer.1));
            }
        }
        if !self.core.shard.vector().covers(&round.required) {
            return Err(ApError::BehindFence);
        }
        *self.round.lock() = None;
        *self.next_retirement.lock() = Some(Instant::now() + self.core.node.timing.gc_grace);
        // The watermark is not announced if the replica set has changed. A replica that has just joined is empty, and
        // would drop the entries below the watermark that are streamed to it.
        if self.core.config().settings.epoch != epoch {
            return Err(ApError::ReplicasChanged);
        }
        self.announce_watermark(round, peers).await
    }

    /// Sets the GC fence on every replica and collects their version vectors.
    async fn begin_round(&self, pass: Pass, epoch: u64, stamp: Stamp) -> Result<GcRound, ApError> {
        let mut round = GcRound { pass, epoch, stamp, required: VersionVector::new(), retired: VersionVector::new() };
        let mut add_response = |node: NodeId, GcFenceResponse { covers, boot }: GcFenceResponse| {
            // A crash can leave a write in transit that is in no vector. The fence stops that write only if its stamp
            // is at or below the fence, which a node that reports boot 0 cannot guarantee. A touch in transit matters
            // in the first pass too: replicas would differ on whether its value is below the watermark.
            if (pass == Pass::Second || self.has_touches()) && boot == StartCount(0) {
                return Err(ApError::StartedAfterFence(node));
            }
            round.required.join(&covers);
            round.retired.retire_actors_before(node, boot);
            Ok(())
        };
        add_response(self.core.node.me(), self.set_gc_fence(stamp).await?)?;
        for peer in self.core.others() {
            add_response(peer.1, self.request_gc_fence(peer, epoch, stamp).await?)?;
        }
        *self.round.lock() = Some(round.clone());
        Ok(round)
    }

    /// Sets the GC fence on one peer (idempotent) and returns its version vector.
    async fn request_gc_fence(&self, peer: Peer, epoch: u64, stamp: Stamp) -> Result<GcFenceResponse, ApError> {
        let request = GcFenceRequest { epoch, stamp }.encode();
        let response = self.core.send(MessageKind::GcFence, Lane::Control, peer, request, RPC_TIMEOUT).await;
        let response = response.map_err(|error| ApError::NoResponse(peer.1, error))?;
        Ok(GcFenceResponse::decode(response)?)
    }

    /// Raises the watermark on all replicas. Fails if one missed it.
    async fn announce_watermark(&self, round: &GcRound, peers: Vec<Peer>) -> Result<(), ApError> {
        let crdt_watermark = match round.pass {
            Pass::Second => round.stamp,
            // The first pass sets a CRDT watermark too, because every replica must write collectable states before a
            // second pass begins. It repeats the last CRDT watermark for a replica that missed it, since the second
            // pass may fail. That is safe, because every replica now covers all that this one had when it set that
            // watermark.
            Pass::First if self.has_crdts() => self.core.shard.marks().crdt_watermark.max(FIRST_CRDT_WATERMARK),
            Pass::First => self.core.shard.marks().crdt_watermark,
        };
        let marks = DurableMarks {
            gc_fence: round.stamp,
            gc_watermark: round.stamp,
            crdt_watermark,
            ..DurableMarks::default()
        };
        let record = ApRecord { marks, covered: round.retired.clone(), ..ApRecord::default() };
        let bytes = record.encode();
        self.core.persist_record(record, bytes.clone()).await?;
        let mut outcome = Ok(());
        for peer in peers {
            let sent = self.core.send(MessageKind::Replicate, Lane::Control, peer, bytes.clone(), RPC_TIMEOUT).await;
            if let Err(error) = sent {
                outcome = Err(ApError::NoResponse(peer.1, error));
            }
        }
        self.is_unannounced.store(outcome.is_err(), Ordering::Release);
        outcome
    }

    pub(crate) async fn handle_gc_fence(&self, payload: Bytes) -> Result<Bytes, ApError> {
        let GcFenceRequest { epoch, stamp } = GcFenceRequest::decode(payload)?;
        let ReplyHeader { epoch: known, .. } = self.core.reply_header(epoch).await;
        if known != epoch || self.core.replica_state() != ReplicaState::Member || !self.core.is_quorum_eligible() {
            return Err(ApError::EpochMismatch { replica: self.core.id, known, requested: epoch });
        }
        let ahead_ms = stamp.ms().saturating_sub(self.core.node.hlc.physical_ms());
        if ahead_ms > self.core.node.timing.clock_offset_max.as_millis() as u64 && !planted!("fast-clock-collects") {
            return Err(ApError::FenceAhead { ahead_ms });
        }
        Ok(self.set_gc_fence(stamp).await?.encode())
    }

    /// Stops accepting newly coordinated writes at or below `stamp`.
    async fn set_gc_fence(&self, stamp: Stamp) -> Result<GcFenceResponse, ApError> {
        self.core.persist_marks(DurableMarks { gc_fence: stamp, ..DurableMarks::default() }).await?;
        if self.has_second_pass() {
            // The second pass needs a vector with every write that is already planned. It does not move the fence, so
            // `persist_marks` has not waited for the write rounds in flight.
            drop(self.core.rounds.acquire_many(INFLIGHT_ROUNDS_MAX).await?);
        }
        let covers = self.core.shard.vector();
        if !self.core.shard.is_exact() {
            return Err(ApError::InexactVector(self.core.id, covers));
        }
        let is_below = self.boot_stamp <= stamp;
        Ok(GcFenceResponse { covers, boot: if is_below { self.core.node.actor.start } else { StartCount(0) } })
    }

    /// Scans all rows once and removes the deleted and expired entries below the watermark.
    async fn sweep(&self) -> Result<(), ApError> {
        let mut next = Some(self.core.shard.spec().range.start.clone());
        let mut removed = 0;
        let mut due = NEVER;
        let watermark = self.watermark();
        self.core.blocking(move |shard| shard.begin_sweep()).await;
        while let Some(start) = next.take() {
            let progress = self.core.blocking(move |shard| shard.sweep(&start, SWEEP_ROWS)).await;
            let progress = progress.inspect_err(|error| poison_if_fatal(&self.core.node.health, error))?;
            removed += progress.removed;
            due = due.min(progress.gc_due);
            next = progress.next;
            if next.is_some() {
                sleep(SWEEP_STEP_DELAY).await;
            }
        }
        self.core.blocking(move |shard| shard.end_sweep(due)).await;
        let shard = self.core.shard_id();
        tracing::debug!(%shard, %watermark, removed, "removed deleted and expired entries below the GC watermark");
        Ok(())
    }
}
