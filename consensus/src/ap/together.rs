//! Together: what brings replicas to the same, a round at a time.
//!
//! ```text
//!   dirty keys for the other one? ──▶ replay what is held now
//!   it lacks dots of this node, and is owed nothing? ──▶ hand them over
//!   it lacks dots of others for long, or was owed more than was noted? ──▶ walk the whole shard
//!   it covers all that was here a round ago ──▶ nothing more, until something is written
//! ```
//!
//! **Invariant.** Dots are handed over only after everything they stand for has arrived: those of this node, because it
//! owes nothing any more of what it had when it looked; all of them, because every row was compared.

use super::{
    message::{Seen, Stored, decode_places, decode_vector, encode_seen, encode_vector, encode_versions},
    replica::LeaderlessReplica,
};
use crate::{
    message::MessageKind,
    replicator::{Apart, Reconciling},
    transport::Lane,
};
use bytes::Bytes;
use kvorum_api::{NodeId, PlacementRange, ReplicaId, VersionVector};
use kvorum_storage::{
    EntryDigest, StorageError,
    merging::{ApRecord, ApShardState, ApWrite, DurableMarks, PeerHints},
    planted,
};
use std::time::Duration;
use tokio::time::Instant;

/// How long one message of a round is waited for.
const PATIENCE: Duration = Duration::from_secs(30);

/// Keys replayed in one message, at most.
const REPLAY_KEYS_MAX: usize = 512;

/// Bytes of entries in one message (one larger entry travels alone).
const REPLAY_BYTES_MAX: usize = 512 << 10;

/// Whoever lacks dots of a third node for longer is walked to: that node would have paid by now, or it is lost.
const WALK_AFTER: Duration = Duration::from_secs(10);
const WALK_DOUBLINGS_MAX: u32 = 6;

/// Between two meetings after one that failed; each further failure doubles it.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_DOUBLINGS_MAX: u32 = 6;

/// Rows of one portion of a walk, and portions compared with one message.
const PORTION_ROWS: usize = 128;
const PORTIONS_MAX: usize = 64;

/// How this replica and another one stand.
#[derive(Clone, Debug, Default)]
pub(super) struct Pair {
    /// The last record merged here when the other one covered everything that was merged here.
    agreed: Option<u64>,
    /// What the other one lacked when that was first seen, and when.
    lacks: Option<(Instant, VersionVector)>,
    /// Walks since they last agreed: each that changed nothing is waited for twice as long.
    walks: u32,
    /// Whether they are meeting.
    is_meeting: bool,
    /// Meetings that failed since the last one that did not, why, and when the next one may be.
    failed: Option<(u32, String, Instant)>,
    /// A walk begins once this record is merged: those before it were not sent to who came later.
    since: u64,
    /// Bytes of rows compared in the walk under way.
    compared_bytes: Option<u64>,
    /// Bytes of messages since this life began.
    sent_bytes: u64,
    /// The life of the other one in which it has said that it may lack what it had.
    anew: u64,
}

/// What a round has found out about a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    /// The other one covers everything.
    Equal,
    /// It lacks what others owe it.
    Behind,
    /// It has lacked that for too long.
    Stuck,
}

impl Pair {
    /// With one that came when the log ended there.
    pub(super) fn since(last: u64) -> Self {
        Pair { since: last, ..Pair::default() }
    }

    /// Whether there is anything to do, and it may be done now.
    fn is_due(&self, debt: &PeerHints, merged: u64, now: Instant) -> bool {
        let is_apart = debt.needs_full_repair || debt.keys > 0 || self.agreed != Some(merged);
        is_apart && !self.is_meeting && self.failed.as_ref().is_none_or(|(_, _, next)| *next <= now)
    }

    /// What follows from what the other one covers.
    fn judge(&mut self, here: &ApShardState, theirs: &VersionVector, now: Instant) -> Found {
        if theirs.covers(&here.vector) {
            (self.agreed, self.lacks, self.walks) = (Some(here.merged), None, 0);
            return Found::Equal;
        }
        match &self.lacks {
            Some((since, lacked)) if !theirs.covers(lacked) => {
                let patience = WALK_AFTER * 2_u32.pow(self.walks.min(WALK_DOUBLINGS_MAX));
                if now.duration_since(*since) >= patience { Found::Stuck } else { Found::Behind }
            }
            // What it lacked then has come: what it lacks now is newer.
            Some(_) | None => {
                self.lacks = Some((now, VersionVector::clone(&here.vector)));
                Found::Behind
            }
        }
    }

    fn met(&mut self, outcome: Result<(), String>, now: Instant) {
        (self.is_meeting, self.compared_bytes) = (false, None);
        let failures = self.failed.as_ref().map_or(0, |(failures, _, _)| *failures);
        self.failed = outcome.err().map(|why| {
            let pause = PAUSE_MIN * 2_u32.pow(failures.min(PAUSE_DOUBLINGS_MAX));
            (failures + 1, why, now + pause)
        });
    }
}

impl LeaderlessReplica {
    /// What went wrong when it last met others, and with whom.
    pub(crate) fn apart_because(&self) -> Vec<String> {
        let pairs = self.pairs.lock();
        let failed = pairs.iter().filter_map(|(replica, pair)| Some((replica, pair.failed.as_ref()?)));
        failed.map(|(replica, (_, why, _))| format!("shard {}, replica {replica}: {why}", self.shard_id())).collect()
    }

    /// How this copy stands with the others.
    pub(super) fn reconciling(&self) -> Reconciling {
        let (state, others) = (self.shard.state(), self.others());
        let pairs = self.pairs.lock();
        let others = others.into_iter().map(|(replica, node)| {
            let debt = state.hints.get(&replica).copied().unwrap_or_default();
            let pair = pairs.get(&replica).cloned().unwrap_or_default();
            let is_paid = debt.keys == 0 && !debt.needs_full_repair;
            Apart {
                replica,
                node,
                is_equal: is_paid && pair.agreed == Some(state.merged),
                owed_keys: debt.keys,
                // Whoever may lack what it has confirmed is compared with by all, whether or not they know it yet.
                is_doubted: debt.needs_full_repair || !self.is_whole(),
                compared_bytes: pair.compared_bytes,
                sent_bytes: pair.sent_bytes,
                failure: pair.failed.map(|(_, why, _)| why),
            }
        });
        Reconciling { lost_updates: state.lost_updates, others: others.collect() }
    }

    /// In which life another one has said that it begins anew; 0 = in none.
    pub(super) fn life_of(&self, replica: ReplicaId) -> u64 {
        self.pairs.lock().get(&replica).map_or(0, |pair| pair.anew)
    }

    /// Another one has said it, when the log ended there.
    pub(super) fn note_life(&self, replica: ReplicaId, life: u64, last: u64) {
        let mut pairs = self.pairs.lock();
        let pair = pairs.entry(replica).or_default();
        (pair.anew, pair.since) = (life, pair.since.max(last));
    }

    /// Has this copy compare everything with every other one, whatever it believes.
    ///
    /// # Errors
    /// The engine's: then some may not be compared.
    pub(crate) async fn doubt_all(&self) -> Result<(), StorageError> {
        let (shard, others) = (self.shard.clone(), self.others());
        let doubt = move || others.into_iter().try_for_each(|(replica, _)| shard.request_full_repair(replica));
        self.shared.env.blocking.run(doubt).await
    }

    /// Begins to meet every other replica that lives and from which it may differ. Each meeting is a task of its own: a
    /// walk takes its time, and holds up nobody else.
    pub(crate) fn come_together(&self) {
        self.tell_of_losses();
        let (Some(me), state, now) = (self.me.upgrade(), self.shard.state(), Instant::now()) else { return };
        let living = self.others().into_iter().filter(|(_, node)| !self.shared.liveness.is_lost(*node));
        for seat in living {
            let debt = state.hints.get(&seat.0).copied().unwrap_or_default();
            let mut pairs = self.pairs.lock();
            let pair = pairs.entry(seat.0).or_default();
            if pair.is_due(&debt, state.merged, now) {
                pair.is_meeting = true;
                let me = me.clone();
                self.shared.tasks.spawn(async move {
                    let outcome = me.meet(seat).await;
                    me.pairs.lock().entry(seat.0).or_default().met(outcome, Instant::now());
                });
            }
        }
    }

    async fn meet(&self, seat: (ReplicaId, NodeId)) -> Result<(), String> {
        let replica = seat.0;
        // Looked at before the debt: what is handed over is for a life that is not doubted any more.
        let life = self.life_of(replica);
        // Looked at first: what is paid below stands for everything up to here.
        let here = self.shard.state();
        let debt = here.hints.get(&replica).copied().unwrap_or_default();
        let replaced = self.shard.take_overwritten(seat.1);
        if !replaced.is_empty() {
            // Before it is told of anything: what it lacks now it had not seen when it wrote.
            let theirs = self.compare(seat, &here.vector).await?;
            self.lose(replaced.iter().filter(|lost| !theirs.has(lost.dot)).map(|lost| lost.version));
        }
        if debt.keys > 0 {
            self.replay(seat).await?;
        }
        if debt.needs_full_repair {
            let since = self.pairs.lock().get(&replica).map_or(0, |pair| pair.since);
            return if here.merged < since { Ok(()) } else { self.walk(seat, life).await };
        }
        let mut theirs = self.compare(seat, &here.vector).await?;
        // What its own log has, and nothing that came back by a walk: nobody noted to whom that is owed.
        let own = if planted!("bug-all-handed-over") { &here.vector } else { &here.logged };
        if !theirs.covers(own) && self.has_paid(replica, here.merged) {
            self.store(seat, ApRecord { covered: VersionVector::clone(own), boot: life, ..ApRecord::default() })
                .await?;
            theirs.join(own);
        }
        let found = self.pairs.lock().entry(replica).or_default().judge(&here, &theirs, Instant::now());
        if found == Found::Stuck {
            let (shard, node) = (self.shard_id(), seat.1);
            tracing::info!(%shard, %node, here = %here.vector, there = %theirs, "walks the shard");
            self.walk(seat, life).await?;
            let mut pairs = self.pairs.lock();
            let pair = pairs.entry(replica).or_default();
            (pair.lacks, pair.walks) = (None, pair.walks + 1);
        }
        Ok(())
    }

    /// Whether everything that was coordinated here up to a record has arrived there.
    fn has_paid(&self, replica: ReplicaId, merged: u64) -> bool {
        let settled = self.settled.lock().get(&replica).map_or(0, |settled| settled.up_to());
        let debt = self.shard.state().hints.get(&replica).copied().unwrap_or_default();
        settled >= merged && debt.keys == 0 && !debt.needs_full_repair
    }

    pub(super) async fn compare(
        &self,
        seat: (ReplicaId, NodeId),
        own: &VersionVector,
    ) -> Result<VersionVector, String> {
        let theirs = self.send(MessageKind::Compare, Lane::Control, seat, encode_vector(own), PATIENCE).await;
        let theirs = decode_vector(theirs.map_err(|error| error.to_string())?).map_err(|error| error.to_string())?;
        self.abroad.learn(self.shared.actor, &theirs);
        Ok(theirs)
    }

    async fn store(&self, seat: (ReplicaId, NodeId), merge: ApRecord) -> Result<(), String> {
        let bytes = merge.encode();
        self.shared.pace.take(bytes.len()).await;
        let stored = self.ask(MessageKind::Store, seat, bytes).await?;
        let Stored { beaten, .. } = Stored::decode(stored).map_err(|error| error.to_string())?;
        let unseen = beaten.into_iter().filter(|newer| newer.is_concurrent);
        self.lose(unseen.filter_map(|newer| Some(merge.writes.get(newer.position as usize)?.entry.version)));
        Ok(())
    }

    /// Says something that is to bring another replica up to date, and counts its bytes.
    async fn ask(&self, kind: MessageKind, seat: (ReplicaId, NodeId), payload: Bytes) -> Result<Bytes, String> {
        let said = payload.len();
        let answer = self.send(kind, Lane::Bulk, seat, payload, PATIENCE).await.map_err(|error| error.to_string())?;
        self.pairs.lock().entry(seat.0).or_default().sent_bytes += (said + answer.len()) as u64;
        Ok(answer)
    }

    /// Sends what is held now under every key that is owed.
    async fn replay(&self, seat: (ReplicaId, NodeId)) -> Result<(), String> {
        let replica = seat.0;
        let mut after: Option<Bytes> = None;
        loop {
            let (shard, from) = (self.shard.clone(), after.clone());
            let owed =
                self.shared.env.blocking.run(move || shard.pending_hints(replica, from.as_deref(), REPLAY_KEYS_MAX));
            let owed = owed.await.map_err(|error| error.to_string())?;
            let Some((last, _)) = owed.last() else { return Ok(()) };
            after = Some(last.clone());
            let keys = owed.iter().map(|(key, _)| key.clone()).collect();
            self.send_held(seat, keys).await?;
            let shard = self.shard.clone();
            let paid = self.shared.env.blocking.run(move || shard.ack_hints(replica, &owed)).await;
            paid.map_err(|error| error.to_string())?;
        }
    }

    /// Sends the entries of these keys as they are now, in as many messages as it takes.
    async fn send_held(&self, seat: (ReplicaId, NodeId), keys: Vec<Bytes>) -> Result<(), String> {
        let mut keys = keys.into_iter().peekable();
        while keys.peek().is_some() {
            let (mut writes, mut bytes) = (Vec::new(), 0);
            while let Some(key) = keys.next_if(|_| bytes < REPLAY_BYTES_MAX) {
                let entry = self.look_up(key.clone()).await.map_err(|error| error.to_string())?;
                if let Some(entry) = entry {
                    bytes += key.len() + entry.value.as_ref().map_or(0, Bytes::len);
                    writes.push(ApWrite { key, entry });
                }
            }
            self.store(seat, ApRecord { writes, ..ApRecord::default() }).await?;
        }
        Ok(())
    }

    /// Compares every row, sends those that the other one lacks, and hands over everything that was covered here when
    /// it began.
    async fn walk(&self, seat: (ReplicaId, NodeId), life: u64) -> Result<(), String> {
        // One at a time on a node: after an outage every shard would begin its own.
        let Ok(_turn) = self.shared.walks.acquire().await else { return Ok(()) };
        let (shard, replica) = (self.shard.clone(), seat.0);
        let walk = self.shared.env.blocking.run(move || shard.begin_full_repair(replica)).await;
        let covered = self.shard.vector();
        let mut next = Some(self.shard.spec().range.start.clone());
        let mut compared = 0;
        while let Some(start) = next.take() {
            self.pairs.lock().entry(replica).or_default().compared_bytes = Some(compared);
            let (portions, bytes, after) = self.portions(start).await.map_err(|error| error.to_string())?;
            next = after;
            let differing = self.ask(MessageKind::Digest, seat, encode_seen(&portions)).await?;
            let differing = decode_places(differing, portions.len()).map_err(|error| error.to_string())?;
            for place in differing {
                self.send_lacking(seat, &portions[place].range).await?;
            }
            compared += bytes;
        }
        // Whoever has all of this has what lies below the floor, too, and forgets with the others.
        let floor = self.shard.marks().gc_watermark;
        let marks = DurableMarks { gc_fence: floor, gc_watermark: floor, ..DurableMarks::default() };
        self.store(
            seat,
            ApRecord { covered: VersionVector::clone(&covered), marks, boot: life, ..ApRecord::default() },
        )
        .await?;
        let shard = self.shard.clone();
        let noted = self.shared.env.blocking.run(move || shard.finish_full_repair(walk)).await;
        noted.map_err(|error| error.to_string())
    }

    /// The next portions of the key space, how many bytes they have, and where those behind them begin.
    async fn portions(&self, mut start: Bytes) -> Result<(Vec<Seen>, u64, Option<Bytes>), StorageError> {
        let shard = self.shard.clone();
        let portions = self.shared.env.blocking.run(move || {
            let (mut portions, mut bytes) = (Vec::new(), 0);
            while portions.len() < PORTIONS_MAX {
                let portion = shard.next_range_digest(&start, PORTION_ROWS)?;
                bytes += portion.bytes as u64;
                let end = portion.end.clone();
                let range = PlacementRange {
                    start: portion.start,
                    end: end.clone().or_else(|| shard.spec().range.end.clone()),
                };
                portions.push(Seen { range, rows: portion.rows, digest: portion.digest });
                match end {
                    Some(end) => start = end,
                    None => return Ok((portions, bytes, None)),
                }
            }
            Ok((portions, bytes, Some(start)))
        });
        portions.await
    }

    async fn send_lacking(&self, seat: (ReplicaId, NodeId), range: &PlacementRange) -> Result<(), String> {
        let (shard, range) = (self.shard.clone(), range.clone());
        // Rows that came since the digest are in it, too: a portion is never much larger than it was.
        let versions = self.shared.env.blocking.run(move || shard.versions(&range, usize::MAX)).await;
        let versions: Vec<(Bytes, EntryDigest)> = versions.map_err(|error| error.to_string())?;
        let lacking = self.ask(MessageKind::Versions, seat, encode_versions(&versions)).await?;
        let lacking = decode_places(lacking, versions.len()).map_err(|error| error.to_string())?;
        if lacking.is_empty() {
            return Ok(());
        }
        self.send_held(seat, lacking.into_iter().map(|place| versions[place].0.clone()).collect()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, StartCount};
    use std::sync::Arc;

    fn vector(last: u64) -> VersionVector {
        let mut vector = VersionVector::new();
        vector.add_run(Actor { node: NodeId(1), start: StartCount(1) }, 1, last);
        vector
    }

    fn here(merged: u64) -> ApShardState {
        ApShardState { merged, vector: Arc::new(vector(merged)), ..ApShardState::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn who_lacks_the_same_for_long_is_walked_to() {
        let (mut pair, mut now) = (Pair::default(), Instant::now());
        assert_eq!(pair.judge(&here(5), &vector(4), now), Found::Behind);
        now += WALK_AFTER - Duration::from_millis(1);
        assert_eq!(pair.judge(&here(9), &vector(4), now), Found::Behind);
        now += Duration::from_millis(1);
        assert_eq!(pair.judge(&here(9), &vector(4), now), Found::Stuck);
        assert_eq!(pair.judge(&here(9), &vector(5), now), Found::Behind, "what it lacked has come");
        now += WALK_AFTER - Duration::from_millis(1);
        assert_eq!(pair.judge(&here(9), &vector(8), now), Found::Behind);
        pair.walks = 1;
        now += WALK_AFTER;
        assert_eq!(pair.judge(&here(9), &vector(8), now), Found::Behind, "a walk has changed nothing: later");
        now += WALK_AFTER;
        assert_eq!(pair.judge(&here(9), &vector(8), now), Found::Stuck);
    }

    #[tokio::test(start_paused = true)]
    async fn who_covers_everything_is_left_alone_until_something_is_written() {
        let (mut pair, now) = (Pair::default(), Instant::now());
        assert!(pair.is_due(&PeerHints::default(), 0, now));
        assert_eq!(pair.judge(&here(5), &vector(7), now), Found::Equal);
        assert!(!pair.is_due(&PeerHints::default(), 5, now));
        assert!(pair.is_due(&PeerHints::default(), 6, now));
        assert!(pair.is_due(&PeerHints { keys: 1, ..PeerHints::default() }, 5, now));
        assert!(pair.is_due(&PeerHints { needs_full_repair: true, ..PeerHints::default() }, 5, now));
    }

    #[tokio::test(start_paused = true)]
    async fn a_meeting_that_fails_is_tried_again_ever_later() {
        let (mut pair, now) = (Pair::default(), Instant::now());
        let pauses = [1, 2, 4, 8].map(|times| {
            pair.met(Err("refused".to_owned()), now);
            let is_due = |after: Duration| pair.is_due(&PeerHints::default(), 1, now + after);
            !is_due(PAUSE_MIN * times - Duration::from_millis(1)) && is_due(PAUSE_MIN * times)
        });
        assert_eq!(pauses, [true; 4]);
        pair.met(Ok(()), now);
        assert!(pair.is_due(&PeerHints::default(), 1, now));
    }
}
