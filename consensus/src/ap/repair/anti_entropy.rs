//! Anti-entropy and hint replay: brings each peer of an AP replica up to date, one round at a time.
//!
//! A round with one peer:
//! - replays the current entries of the keys that have hints;
//! - if no hints are pending, hands over the dots coordinated here, to add to the peer's version vector;
//! - runs a full repair (range digests over the whole shard) if hints overflowed, the peer has restarted uncleanly, or
//!   it has long been missing a third node's writes;
//! - once the peer covers the local version vector, does nothing more until the next write.
//!
//! **Invariant.** Dots are handed over only after their writes have arrived: this node's dots when no hints up to that
//! point are pending, and all dots after a full repair.

use super::{hinted_handoff::AckWatermark, lag::PeerLag};
use crate::{
    ap::{
        codec::{RangeDigest, ReplicateResponse, decode_indexes, encode_range_digests, encode_versions},
        error::ApError,
        replica_core::{Peer, ReplicaCore},
    },
    net::{message::MessageKind, transport::Lane},
    replicator::{PeerRepairStatus, RepairStatus},
};
use bytes::Bytes;
use kvorum_api::{PlacementRange, ReplicaId, VersionVector};
use kvorum_storage::{
    EntryDigest, StorageError,
    ap_shard::{ApRecord, ApShardState, ApWrite, DurableMarks, PeerHints},
    planted,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

const RPC_TIMEOUT: Duration = Duration::from_secs(30);

/// Limit on the hinted keys replayed per batch.
const REPLAY_KEYS_MAX: usize = 512;

/// Limit on entry bytes per message; a larger entry is sent alone.
const REPLAY_BYTES_MAX: usize = 512 << 10;

/// Start a full repair when a peer has been missing a third node's writes for this long: by then that node has replayed
/// its hints or is down.
const FULL_REPAIR_AFTER: Duration = Duration::from_secs(10);
const FULL_REPAIR_DOUBLINGS_MAX: u32 = 6;

/// Replaces `FULL_REPAIR_AFTER` for an expedited repair, where the two replicas are known to differ and to have stopped
/// changing.
const EXPEDITED_REPAIR_AFTER: Duration = Duration::from_secs(1);

/// Backoff after a failed round; doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_DOUBLINGS_MAX: u32 = 6;

/// Rows per range digest in a full repair, and digests per message.
const RANGE_ROWS: usize = 128;
const RANGES_PER_MESSAGE: usize = 64;

/// A damaged replica lists all its readable keys to a peer at most this often.
const READABLE_ROWS_INTERVAL: Duration = Duration::from_secs(60);

/// Repair state for one peer.
#[derive(Clone, Debug, Default)]
struct PeerRepair {
    /// The local applied index when the peer last covered the whole local version vector.
    in_sync_at: Option<u64>,
    /// When the peer was first seen lagging, and the local version vector at that time.
    lagging_since: Option<(Instant, VersionVector)>,
    /// Full repairs since the peer was last in sync. Each one doubles the wait for the next.
    full_repairs: u32,
    /// Whether the first full repair need not wait for other replicas to replay their hints.
    is_expedited: bool,
    /// Whether a round with this peer is running.
    is_running: bool,
    /// Consecutive failed rounds, the last error, and the earliest retry.
    failed: Option<(u32, String, Instant)>,
    /// A full repair starts only once this record is applied, because earlier records were not sent to the peer.
    start_after_index: u64,
    /// Bytes of rows compared by the running full repair.
    compared_bytes: Option<u64>,
    /// Bytes of repair messages during this boot.
    sent_bytes: u64,
    /// The boot in which the peer last announced an unclean restart.
    unclean_boot: u64,
    /// The boot that the last completed full repair was addressed to.
    repaired_boot: u64,
    /// When the peer was last offered the readable rows of this replica, while other rows were unreadable.
    readable_sent_at: Option<Instant>,
    lag: PeerLag,
}

/// How a peer's version vector compares with the local one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyncState {
    /// The peer covers everything.
    InSync,
    /// The peer lacks writes that other replicas should have hints for.
    Lagging,
    /// The peer has lacked them for too long and needs a full repair.
    Stuck,
}

impl PeerRepair {
    /// Whether the peer needs a full repair. After an unclean restart the flag in `hints` is not enough, because a
    /// repair for an earlier boot of the peer may finish late and clear the flag.
    fn needs_full_repair(&self, hints: &PeerHints) -> bool {
        hints.needs_full_repair || self.repaired_boot != self.unclean_boot
    }

    /// Whether a round is needed and may start now.
    fn is_due(&self, hints: &PeerHints, applied: u64, now: Instant) -> bool {
        let is_out_of_sync = self.needs_full_repair(hints) || hints.keys > 0 || self.in_sync_at != Some(applied);
        is_out_of_sync && !self.is_running && self.failed.as_ref().is_none_or(|(_, _, next)| *next <= now)
    }

    /// Compares the peer's version vector with the local state, and tracks how long the peer has lagged.
    fn classify(&mut self, local: &ApShardState, theirs: &VersionVector, now: Instant) -> SyncState {
        self.lag.confirm(theirs);
        if theirs.covers(&local.vector) {
            self.in_sync_at = Some(local.merged);
            self.lagging_since = None;
            self.full_repairs = 0;
            self.is_expedited = false;
            return SyncState::InSync;
        }
        match &self.lagging_since {
            Some((since, missing)) if !theirs.covers(missing) => {
                let grace_period = if self.is_expedited {
                    EXPEDITED_REPAIR_AFTER
                } else {
                    FULL_REPAIR_AFTER * 2_u32.pow(self.full_repairs.min(FULL_REPAIR_DOUBLINGS_MAX))
                };
                if now.duration_since(*since) >= grace_period { SyncState::Stuck } else { SyncState::Lagging }
            }
            // The peer caught up with the earlier vector, so restart the timer.
            Some(_) | None => {
                self.lagging_since = Some((now, VersionVector::clone(&local.vector)));
                SyncState::Lagging
            }
        }
    }

    fn finish_round(&mut self, outcome: Result<(), ApError>, now: Instant) {
        self.is_running = false;
        self.compared_bytes = None;
        let failures = self.failed.as_ref().map_or(0, |(failures, _, _)| *failures);
        self.failed = outcome.err().map(|why| {
            let pause = BACKOFF_MIN * 2_u32.pow(failures.min(BACKOFF_DOUBLINGS_MAX));
            (failures + 1, why.to_string(), now + pause)
        });
    }
}

/// Brings the peers of one replica up to date.
pub(crate) struct Repairer {
    core: Arc<ReplicaCore>,
    /// Only [`Repairer::update_peers`] adds and removes entries.
    peers: Mutex<BTreeMap<ReplicaId, PeerRepair>>,
}

impl Repairer {
    pub(crate) fn new(core: Arc<ReplicaCore>) -> Self {
        let peers = core.others().into_iter().map(|(replica, _)| (replica, PeerRepair::default())).collect();
        Repairer { core, peers: Mutex::new(peers) }
    }

    /// Runs `work` on a peer's repair state. Returns `None` if the peer was removed, which can happen during a round
    /// with it.
    fn with_peer<T>(&self, replica: ReplicaId, work: impl FnOnce(&mut PeerRepair) -> T) -> Option<T> {
        self.peers.lock().get_mut(&replica).map(work)
    }

    /// Sets the peers. Each new one gets a full repair, which starts once everything logged so far is applied. Returns
    /// the peers that were removed.
    pub(crate) fn update_peers(&self, others: &BTreeSet<ReplicaId>) -> Vec<ReplicaId> {
        // The watermarks are locked while the log's end is read, so that every later record is tracked for the new
        // peer.
        let mut ack_watermarks = self.core.hints.watermarks.lock();
        let mut peer_repairs = self.peers.lock();
        let last = self.core.log.last();
        for added in others.iter().filter(|replica| !ack_watermarks.contains_key(replica)).copied().collect::<Vec<_>>()
        {
            self.core.shard.add_peers(&[(added, PeerHints { acked_index: last, keys: 0, needs_full_repair: true })]);
            ack_watermarks.insert(added, AckWatermark::from(last));
            peer_repairs.insert(added, PeerRepair { start_after_index: last, ..PeerRepair::default() });
        }
        let removed: Vec<ReplicaId> =
            ack_watermarks.keys().filter(|replica| !others.contains(replica)).copied().collect();
        for replica in &removed {
            ack_watermarks.remove(replica);
            peer_repairs.remove(replica);
        }
        removed
    }

    /// The error of the last round, for each peer where it failed.
    pub(crate) fn errors(&self) -> Vec<String> {
        let repairs = self.peers.lock();
        let failed = repairs.iter().filter_map(|(replica, repair)| Some((replica, repair.failed.as_ref()?)));
        failed
            .map(|(replica, (_, why, _))| format!("shard {}, replica {replica}: {why}", self.core.shard_id()))
            .collect()
    }

    /// The repair status towards each peer.
    pub(crate) fn status(&self) -> RepairStatus {
        let state = self.core.shard.state();
        let others = self.core.others();
        let repairs = self.peers.lock();
        let others = others.into_iter().map(|(replica, node)| {
            let hints = state.hints.get(&replica).copied().unwrap_or_default();
            let repair = repairs.get(&replica).cloned().unwrap_or_default();
            let has_no_hints = hints.keys == 0 && !repair.needs_full_repair(&hints);
            PeerRepairStatus {
                replica,
                node,
                is_in_sync: has_no_hints && repair.in_sync_at == Some(state.merged),
                hinted_keys: hints.keys,
                // After an unclean restart every peer must run a full repair, even if it has not been notified yet.
                needs_full_repair: repair.needs_full_repair(&hints) || !self.core.is_quorum_eligible(),
                compared_bytes: repair.compared_bytes,
                sent_bytes: repair.sent_bytes,
                failure: repair.failed.map(|(_, why, _)| why),
            }
        });
        RepairStatus { lost_updates: state.lost_updates, peers: others.collect() }
    }

    /// The age of the oldest write here that the peer is not known to have.
    pub(crate) fn lag_of(&self, replica: ReplicaId) -> Duration {
        self.peers.lock().get(&replica).map_or(Duration::ZERO, |repair| repair.lag.age(Instant::now()))
    }

    /// The boot in which `replica` last announced an unclean restart; 0 if it never did.
    fn unclean_boot_of(&self, replica: ReplicaId) -> u64 {
        self.peers.lock().get(&replica).map_or(0, |repair| repair.unclean_boot)
    }

    /// Schedules a full repair of a peer that may have lost acknowledged writes in the boot before `boot`.
    pub(crate) async fn handle_unclean_restart(&self, from: ReplicaId, boot: u64) -> Result<(), StorageError> {
        if self.unclean_boot_of(from) != boot {
            self.core.blocking(move |shard| shard.request_full_repair(from)).await?;
            // Record the boot only now, so that any round addressed to it sees the repair request. Records logged but
            // not yet applied may have gone to the previous boot, so the repair waits for them.
            let last = self.core.log.last();
            self.with_peer(from, |repair| {
                repair.unclean_boot = boot;
                // Earlier rounds may have failed only because they did not name this boot.
                repair.failed = None;
                repair.start_after_index = repair.start_after_index.max(last);
            });
        }
        Ok(())
    }

    /// Compares vectors with the peer in the next round, even if the peer counted as in sync or is in backoff. Also
    /// shortens the wait for the first full repair. Later ones keep the usual timer, so that a repair that does not
    /// help is not repeated in a tight loop.
    pub(crate) fn expedite(&self, replica: ReplicaId) {
        let mut repairs = self.peers.lock();
        let Some(repair) = repairs.get_mut(&replica) else { return };
        repair.in_sync_at = None;
        repair.is_expedited = repair.full_repairs == 0;
        if let Some((_, _, next)) = &mut repair.failed {
            *next = Instant::now();
        }
    }

    /// Starts a round with every live peer that may be out of sync. Each runs in its own task, so that a long full
    /// repair does not delay the others.
    pub(crate) fn start_rounds(self: &Arc<Self>) {
        let state = self.core.shard.state();
        let now = Instant::now();
        for peer in self.core.others() {
            let is_live = !self.core.node.liveness.is_lost(peer.1);
            let hints = state.hints.get(&peer.0).copied().unwrap_or_default();
            let mut repairs = self.peers.lock();
            let Some(repair) = repairs.get_mut(&peer.0) else { continue };
            if repair.in_sync_at < Some(state.merged) {
                repair.lag.sample(&state.vector, now);
            }
            if is_live && repair.is_due(&hints, state.merged, now) {
                repair.is_running = true;
                let me = self.clone();
                self.core.node.tasks.spawn(async move {
                    let outcome = me.repair_peer(peer).await;
                    me.with_peer(peer.0, |repair| repair.finish_round(outcome, Instant::now()));
                });
            }
        }
    }

    async fn repair_peer(&self, peer: Peer) -> Result<(), ApError> {
        let replica = peer.0;
        // The peer's boot is read before the hints, so that a handover never names a boot whose full repair is still to
        // be requested.
        let Some(repair) = self.with_peer(replica, |repair| repair.clone()) else { return Ok(()) };
        let boot = repair.unclean_boot;
        // The state is read before the replay, so that the replayed hints cover every write in it.
        let mut local = self.core.shard.state();
        let hints = local.hints.get(&replica).copied().unwrap_or_default();
        let replaced = self.core.shard.take_overwritten(peer.1);
        if !replaced.is_empty() {
            // The peer's vector is fetched before anything is sent. If the peer lacks a write now, it had not seen that
            // write when it overwrote it, which proves a lost update.
            let theirs = self.core.fetch_vector(peer, &local.vector).await?;
            self.core.lost_updates.record(
                &self.core.shard,
                replaced.iter().filter(|lost| !theirs.has(lost.dot)).map(|lost| lost.version),
            );
        }
        if hints.keys > 0 {
            self.replay_hints(peer).await?;
        }
        if repair.needs_full_repair(&hints) {
            return if local.merged < repair.start_after_index { Ok(()) } else { self.full_repair(peer, boot).await };
        }
        let mut theirs = self.core.fetch_vector(peer, &local.vector).await?;
        // Hand over only dots from the local log. Dots received through a full repair have no hints here.
        let own = if planted!("all-handed-over") { &local.vector } else { &local.logged };
        // A departed replica is not notified when the peer loses acknowledged writes in a power failure, so under
        // interval durability its hints may be incomplete.
        let are_hints_complete = !(self.core.is_departed() && self.core.is_async_durable());
        if !theirs.covers(own) && are_hints_complete && self.core.hints.has_delivered_up_to(replica, local.merged) {
            self.send_record(peer, ApRecord { covered: VersionVector::clone(own), boot, ..ApRecord::default() })
                .await?;
            theirs.join(own);
        }
        if let Some(trimmed) = self.core.shard.overflow_bound(replica) {
            Arc::make_mut(&mut local.vector).join(&trimmed);
        }
        let sync_state = self.with_peer(replica, |repair| repair.classify(&local, &theirs, Instant::now()));
        if sync_state == Some(SyncState::Stuck) {
            let shard = self.core.shard_id();
            let node = peer.1;
            let is_expedited = self.with_peer(replica, |repair| std::mem::take(&mut repair.is_expedited)) == Some(true);
            let cause = if is_expedited { "gossiped digests stay different" } else { "the peer has long been behind" };
            tracing::info!(%shard, %node, local = %local.vector, there = %theirs, "starting a full repair: {cause}");
            self.full_repair(peer, boot).await?;
            self.with_peer(replica, |repair| {
                repair.lagging_since = None;
                repair.full_repairs += 1;
            });
        }
        Ok(())
    }

    async fn send_record(&self, peer: Peer, record: ApRecord) -> Result<(), ApError> {
        let bytes = record.encode();
        self.core.node.rate_limiter.take(bytes.len()).await;
        let stored = self.send_counted(MessageKind::Replicate, peer, bytes).await?;
        let ReplicateResponse { superseded, .. } = ReplicateResponse::decode(stored)?;
        let unseen = superseded.into_iter().filter(|newer| newer.is_concurrent);
        self.core.lost_updates.record(
            &self.core.shard,
            unseen.filter_map(|newer| Some(record.writes.get(newer.position as usize)?.entry.version)),
        );
        Ok(())
    }

    /// Sends a repair RPC on the bulk lane and counts its bytes.
    async fn send_counted(&self, kind: MessageKind, peer: Peer, payload: Bytes) -> Result<Bytes, ApError> {
        let request_bytes = payload.len();
        let response = self.core.send(kind, Lane::Bulk, peer, payload, RPC_TIMEOUT).await?;
        self.with_peer(peer.0, |repair| repair.sent_bytes += (request_bytes + response.len()) as u64);
        Ok(response)
    }

    /// Hinted handoff: sends the current entry of every key that has a hint for the peer. An unreadable row keeps its
    /// hint and fails the round, but only after the readable rows are sent, because this replica may hold their only
    /// copy.
    async fn replay_hints(&self, peer: Peer) -> Result<(), ApError> {
        let replica = peer.0;
        let mut after: Option<Bytes> = None;
        let mut damage = None;
        loop {
            let from = after.clone();
            let mut hinted =
                self.core.blocking(move |shard| shard.pending_hints(replica, from.as_deref(), REPLAY_KEYS_MAX)).await?;
            let Some((last, _)) = hinted.last() else { return damage.map_or(Ok(()), Err) };
            after = Some(last.clone());
            let keys = hinted.iter().map(|(key, _)| key.clone()).collect();
            match self.send_entries(peer, keys).await {
                Ok(()) => {}
                Err(error @ ApError::Storage(StorageError::Damaged(_))) => {
                    damage = Some(error);
                    let readable = self.core.background(move |shard| {
                        hinted.retain(|(key, _)| shard.entry(key).is_ok());
                        hinted
                    });
                    hinted = readable.await;
                    let keys = hinted.iter().map(|(key, _)| key.clone()).collect();
                    self.send_entries(peer, keys).await?;
                }
                Err(error) => return Err(error),
            }
            self.core.blocking(move |shard| shard.ack_hints(replica, &hinted)).await?;
        }
    }

    /// Sends the current entries of `keys`, split into messages.
    async fn send_entries(&self, peer: Peer, keys: Vec<Bytes>) -> Result<(), ApError> {
        let mut keys = keys.into_iter().peekable();
        while keys.peek().is_some() {
            let mut writes = Vec::new();
            let mut bytes = 0;
            while let Some(key) = keys.next_if(|_| bytes < REPLAY_BYTES_MAX) {
                let entry = self.core.get_entry(key.clone()).await?;
                if let Some(entry) = entry {
                    bytes += key.len() + entry.value.as_ref().map_or(0, Bytes::len);
                    writes.push(ApWrite { key, entry });
                }
            }
            self.send_record(peer, ApRecord { writes, ..ApRecord::default() }).await?;
        }
        Ok(())
    }

    /// Compares all rows by range digests, sends those the peer lacks, and hands over the version vector as of the
    /// start.
    async fn full_repair(&self, peer: Peer, boot: u64) -> Result<(), ApError> {
        // A node runs one full repair at a time. Otherwise all its shards would start one at once after an outage.
        let Ok(_permit) = self.core.node.full_repair_permits.acquire().await else { return Ok(()) };
        let replica = peer.0;
        let full_repair = self.core.blocking(move |shard| shard.begin_full_repair(replica)).await;
        let covered = self.core.shard.vector();
        let departed_in = self.core.is_departed().then(|| self.core.config().settings.epoch);
        self.send_differing_rows(peer).await?;
        // The peer now has everything below the GC watermark, so it can adopt the watermark.
        let DurableMarks { gc_watermark, crdt_watermark, .. } = self.core.shard.marks();
        let marks = DurableMarks { gc_fence: gc_watermark, gc_watermark, crdt_watermark, ..DurableMarks::default() };
        let epoch = departed_in.unwrap_or(0);
        let handover = ApRecord { covered: VersionVector::clone(&covered), marks, epoch, boot, ..ApRecord::default() };
        self.send_record(peer, handover).await?;
        self.with_peer(replica, |repair| repair.repaired_boot = boot);
        Ok(self.core.blocking(move |shard| shard.finish_full_repair(full_repair)).await?)
    }

    /// Sends every row that the peer lacks. Unreadable rows fail the repair, but only after the readable ones are sent:
    /// this replica may hold their only copy, and the damaged range is not restored before the peers have them.
    async fn send_differing_rows(&self, peer: Peer) -> Result<(), ApError> {
        let compared = self.compare_rows(peer).await;
        let sent_at = self.with_peer(peer.0, |repair| repair.readable_sent_at).flatten();
        let is_due = sent_at.is_none_or(|sent_at| sent_at.elapsed() >= READABLE_ROWS_INTERVAL);
        if is_due && matches!(compared, Err(ApError::Storage(StorageError::Damaged(_)))) {
            let mut next = Some(self.core.shard.spec().range.start.clone());
            while let Some(start) = next {
                let page = self.core.background(move |shard| shard.readable_versions(start, REPLAY_KEYS_MAX)).await?;
                self.offer_rows(peer, &page.versions).await?;
                next = page.next;
            }
            self.with_peer(peer.0, |repair| repair.readable_sent_at = Some(Instant::now()));
        }
        compared
    }

    async fn compare_rows(&self, peer: Peer) -> Result<(), ApError> {
        let mut next = Some(self.core.shard.spec().range.start.clone());
        let mut compared = 0;
        while let Some(start) = next.take() {
            self.with_peer(peer.0, |repair| repair.compared_bytes = Some(compared));
            let (ranges, bytes, after) = self.next_range_digests(start).await?;
            next = after;
            let differing = self.send_counted(MessageKind::Digest, peer, encode_range_digests(&ranges)).await?;
            let differing = decode_indexes(differing, ranges.len())?;
            for index in differing {
                self.repair_range(peer, &ranges[index].range).await?;
            }
            compared += bytes;
        }
        Ok(())
    }

    /// The next range digests from `start`, the bytes they cover, and where the following range begins.
    async fn next_range_digests(
        &self,
        mut start: Bytes,
    ) -> Result<(Vec<RangeDigest>, u64, Option<Bytes>), StorageError> {
        let ranges = self.core.background(move |shard| {
            let mut ranges = Vec::new();
            let mut bytes = 0;
            while ranges.len() < RANGES_PER_MESSAGE {
                let range_digest = shard.next_range_digest(&start, RANGE_ROWS)?;
                bytes += range_digest.bytes as u64;
                let end = range_digest.end.clone();
                let range = PlacementRange {
                    start: range_digest.start,
                    end: end.clone().or_else(|| shard.spec().range.end.clone()),
                };
                ranges.push(RangeDigest { range, rows: range_digest.rows, digest: range_digest.digest });
                match end {
                    Some(end) => start = end,
                    None => return Ok((ranges, bytes, None)),
                }
            }
            Ok((ranges, bytes, Some(start)))
        });
        ranges.await
    }

    async fn repair_range(&self, peer: Peer, range: &PlacementRange) -> Result<(), ApError> {
        let range = range.clone();
        // No row limit: the range has grown only by the rows written since its digest.
        let versions = self.core.background(move |shard| shard.versions(&range, usize::MAX)).await?;
        self.offer_rows(peer, &versions).await
    }

    /// Sends those of these rows that the peer lacks.
    async fn offer_rows(&self, peer: Peer, versions: &[(Bytes, EntryDigest)]) -> Result<(), ApError> {
        let lacking = self.send_counted(MessageKind::Versions, peer, encode_versions(versions)).await?;
        let lacking = decode_indexes(lacking, versions.len())?;
        if lacking.is_empty() {
            return Ok(());
        }
        self.send_entries(peer, lacking.into_iter().map(|index| versions[index].0.clone()).collect()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, NodeId, StartCount};

    fn vector(last: u64) -> VersionVector {
        let mut vector = VersionVector::new();
        vector.add_run(Actor { node: NodeId(1), start: StartCount(1) }, 1, last);
        vector
    }

    fn local(applied: u64) -> ApShardState {
        ApShardState { merged: applied, vector: Arc::new(vector(applied)), ..ApShardState::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn peer_that_stays_behind_gets_full_repair() {
        let mut repair = PeerRepair::default();
        let mut now = Instant::now();
        assert_eq!(repair.classify(&local(5), &vector(4), now), SyncState::Lagging);
        now += FULL_REPAIR_AFTER - Duration::from_millis(1);
        assert_eq!(repair.classify(&local(9), &vector(4), now), SyncState::Lagging);
        now += Duration::from_millis(1);
        assert_eq!(repair.classify(&local(9), &vector(4), now), SyncState::Stuck);
        assert_eq!(
            repair.classify(&local(9), &vector(5), now),
            SyncState::Lagging,
            "the peer caught up with the earlier vector"
        );
        now += FULL_REPAIR_AFTER - Duration::from_millis(1);
        assert_eq!(repair.classify(&local(9), &vector(8), now), SyncState::Lagging);
        repair.full_repairs = 1;
        now += FULL_REPAIR_AFTER;
        assert_eq!(
            repair.classify(&local(9), &vector(8), now),
            SyncState::Lagging,
            "a full repair without effect doubles the wait"
        );
        now += FULL_REPAIR_AFTER;
        assert_eq!(repair.classify(&local(9), &vector(8), now), SyncState::Stuck);
    }

    #[tokio::test(start_paused = true)]
    async fn peer_in_sync_needs_no_round_until_next_write() {
        let mut repair = PeerRepair::default();
        let now = Instant::now();
        assert!(repair.is_due(&PeerHints::default(), 0, now));
        assert_eq!(repair.classify(&local(5), &vector(7), now), SyncState::InSync);
        assert!(!repair.is_due(&PeerHints::default(), 5, now));
        assert!(repair.is_due(&PeerHints::default(), 6, now));
        assert!(repair.is_due(&PeerHints { keys: 1, ..PeerHints::default() }, 5, now));
        assert!(repair.is_due(&PeerHints { needs_full_repair: true, ..PeerHints::default() }, 5, now));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_round_is_retried_with_exponential_backoff() {
        let mut repair = PeerRepair::default();
        let now = Instant::now();
        let pauses = [1, 2, 4, 8].map(|times| {
            repair.finish_round(Err(ApError::ShuttingDown), now);
            let is_due = |after: Duration| repair.is_due(&PeerHints::default(), 1, now + after);
            !is_due(BACKOFF_MIN * times - Duration::from_millis(1)) && is_due(BACKOFF_MIN * times)
        });
        assert_eq!(pauses, [true; 4]);
        repair.finish_round(Ok(()), now);
        assert!(repair.is_due(&PeerHints::default(), 1, now));
    }
}
