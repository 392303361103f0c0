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
    message::{Promise, Promised, Word},
    replica::LeaderlessReplica,
};
use crate::{durable::poison_if_fatal, message::MessageKind, metadata::Standing, transport::Lane};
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
const PATIENCE: Duration = Duration::from_secs(5);

/// Between two rounds that came to nothing: somebody was away, or had not everything yet.
const PAUSE: Duration = Duration::from_secs(10);

/// So many former lives of nodes are kept in vectors before somebody does something about them. Where writes are
/// answered from memory, none: a session may have seen what a life then lost.
const FORMER_LIVES_MAX: usize = 8;

/// Rows looked at in one step of a sweep, and between two steps: a sweep is never in a hurry.
const SWEEP_ROWS: usize = 2_048;
const SWEEP_PACE: Duration = Duration::from_millis(20);

/// A round that has begun.
#[derive(Clone, Debug)]
struct Round {
    epoch: u64,
    stamp: Stamp,
    /// What all of them covered when they promised, together.
    named: VersionVector,
    /// Whose former lives have written nothing above the stamp.
    ended: VersionVector,
}

/// What this copy is doing about the floor.
#[derive(Default)]
pub(super) struct Settling {
    /// Held while a round or a sweep is under way.
    turn: tokio::sync::Mutex<()>,
    round: Mutex<Option<Round>>,
    /// When the next round may be.
    next: Mutex<Option<Instant>>,
    /// When the next round for the sake of former lives may be: young ones are not over yet.
    next_for_lives: Mutex<Option<Instant>>,
}

impl LeaderlessReplica {
    /// One round of the chore, in the background: sweeps if the floor has passed something, or tries to raise it if
    /// something waits for that and this copy is the first.
    pub(crate) fn settle_down(&self) {
        let Some(me) = self.me.upgrade().filter(|me| me.wants_to_settle()) else { return };
        self.shared.tasks.spawn(async move {
            let Ok(_one_at_a_time) = me.settling.turn.try_lock() else { return };
            let outcome = if me.shard.gc_due() <= me.shard.marks().gc_watermark {
                me.sweep().await
            } else {
                me.raise_floor().await
            };
            let pause = match outcome {
                Ok(()) => Duration::ZERO,
                Err(why) => {
                    tracing::debug!(shard = %me.shard_id(), why, "the floor stays where it is");
                    PAUSE
                }
            };
            *me.settling.next.lock() = Some(Instant::now() + pause);
        });
    }

    /// What holds the floor back, if something does and this copy would raise it.
    fn wants_to_settle(&self) -> bool {
        let (due, floor, now) = (self.shard.gc_due(), self.shard.marks().gc_watermark, Instant::now());
        let is_time = |next: &Mutex<Option<Instant>>| next.lock().is_none_or(|next| next <= now);
        let is_first =
            || self.is_whole() && self.config().replicas.iter().map(|row| row.replica).min() == Some(self.id);
        let lives_max = if self.is_behind() { 0 } else { FORMER_LIVES_MAX };
        let has_lived_long =
            || is_time(&self.settling.next_for_lives) && self.shard.vector().stale_actor_count() > lives_max;
        let may_rise = || (due <= self.next_floor() || has_lived_long()) && is_first();
        is_time(&self.settling.next) && (due <= floor || may_rise())
    }

    /// How high the floor may be now: everybody's clock has passed it long ago.
    fn next_floor(&self) -> Stamp {
        let trail_ms = self.shared.timing.floor_trail.as_millis() as u64;
        Stamp::from_ms(self.shared.hlc.physical_ms().saturating_sub(trail_ms))
    }

    async fn raise_floor(&self) -> Result<(), String> {
        let config = self.config();
        if let Some(row) = config.replicas.iter().find(|row| row.standing != Standing::Member) {
            return Err(format!("replica {} comes or goes", row.replica));
        }
        let epoch = config.settings.epoch;
        let begun = self.settling.round.lock().clone().filter(|round| round.epoch == epoch);
        let round = match begun {
            Some(round) => round,
            None => self.begin_round_of(epoch, self.next_floor()).await?,
        };
        // Asked again, of everybody and in the same epoch: who comes later is given what is there, and nothing older.
        let seats = self.others();
        for seat in seats.iter().copied() {
            let Promised { covers, .. } = self.promised(seat, epoch, round.stamp).await?;
            if !covers.covers(&round.named) && !planted!("bug-floor-not-agreed") {
                return Err(format!("replica {} on node {} has not everything yet", seat.0, seat.1));
            }
        }
        if !self.shard.vector().covers(&round.named) {
            return Err("this replica has not everything yet".to_owned());
        }
        *self.settling.round.lock() = None;
        *self.settling.next_for_lives.lock() = Some(Instant::now() + self.shared.timing.floor_trail);
        // Whoever comes now has nothing yet, and would take nothing below a floor.
        if self.config().settings.epoch != epoch {
            return Err("the replicas change".to_owned());
        }
        self.announce(round, seats).await
    }

    /// Has everybody promise, and takes in what they cover afterwards.
    async fn begin_round_of(&self, epoch: u64, stamp: Stamp) -> Result<Round, String> {
        let mut round = Round { epoch, stamp, named: VersionVector::new(), ended: VersionVector::new() };
        let mut hear = |node: NodeId, Promised { covers, life }: Promised| {
            round.named.join(&covers);
            round.ended.retire_actors_before(node, life);
        };
        hear(self.shared.me(), self.promise(stamp).await?);
        for seat in self.others() {
            hear(seat.1, self.promised(seat, epoch, stamp).await?);
        }
        *self.settling.round.lock() = Some(round.clone());
        Ok(round)
    }

    /// Has one promise, once more if need be. Gives what it covers.
    async fn promised(&self, seat: (ReplicaId, NodeId), epoch: u64, stamp: Stamp) -> Result<Promised, String> {
        let asked = Promise { epoch, stamp }.encode();
        let answer = self.send(MessageKind::Promise, Lane::Control, seat, asked, PATIENCE).await;
        let answer = answer.map_err(|error| format!("node {} must answer first: {error}", seat.1))?;
        Promised::decode(answer).map_err(|error| error.to_string())
    }

    /// The floor is raised, here and everywhere. Whoever does not hear it now hears of the next one.
    async fn announce(
        &self,
        Round { stamp: floor, ended, .. }: Round,
        seats: Vec<(ReplicaId, NodeId)>,
    ) -> Result<(), String> {
        let marks = DurableMarks { gc_fence: floor, gc_watermark: floor, ..DurableMarks::default() };
        let merge = ApRecord { marks, covered: ended, ..ApRecord::default() };
        let bytes = merge.encode();
        self.keep(merge, bytes.clone()).await.map_err(|error| error.to_string())?;
        for seat in seats {
            if let Err(error) = self.send(MessageKind::Store, Lane::Control, seat, bytes.clone(), PATIENCE).await {
                tracing::debug!(shard = %self.shard_id(), node = %seat.1, %error, "has not heard of the floor");
            }
        }
        Ok(())
    }

    pub(super) async fn answer_promise(&self, payload: Bytes) -> Result<Bytes, String> {
        let Promise { epoch, stamp } = Promise::decode(payload).map_err(|error| error.to_string())?;
        let Word { epoch: known, .. } = self.word(epoch).await;
        if known != epoch || self.standing() != Standing::Member || !self.is_whole() {
            return Err(format!("replica {} is in epoch {known}, and this is about {epoch}", self.id));
        }
        Ok(self.promise(stamp).await?.encode())
    }

    /// Takes nothing at or below the stamp any more from who coordinates.
    async fn promise(&self, stamp: Stamp) -> Result<Promised, String> {
        self.bind(DurableMarks { gc_fence: stamp, ..DurableMarks::default() }).await?;
        let covers = self.shard.vector();
        if !self.shard.is_exact() {
            return Err(format!("replica {} has more than its vector covers, {covers}: it has too many gaps", self.id));
        }
        let is_below = self.born <= stamp;
        Ok(Promised { covers, life: if is_below { self.shared.actor.start } else { StartCount(0) } })
    }

    /// Looks at every row once, and forgets what the floor has passed.
    async fn sweep(&self) -> Result<(), String> {
        let (mut next, mut gone, mut due) = (Some(self.shard.spec().range.start.clone()), 0, NEVER);
        let floor = self.shard.marks().gc_watermark;
        let shard = self.shard.clone();
        self.shared.env.blocking.run(move || shard.begin_sweep()).await;
        while let Some(start) = next.take() {
            let shard = self.shard.clone();
            let swept = self.shared.env.blocking.run(move || shard.sweep(&start, SWEEP_ROWS)).await;
            let swept = swept.map_err(|error| {
                poison_if_fatal(&self.shared.health, &error);
                error.to_string()
            })?;
            (gone, due, next) = (gone + swept.removed, due.min(swept.gc_due), swept.next);
            if next.is_some() {
                sleep(SWEEP_PACE).await;
            }
        }
        let shard = self.shard.clone();
        self.shared.env.blocking.run(move || shard.end_sweep(due)).await;
        tracing::debug!(shard = %self.shard_id(), %floor, gone, "forgot what was deleted or expired below the floor");
        Ok(())
    }
}
