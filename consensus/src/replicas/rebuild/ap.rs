//! Restores the unreadable ranges of an AP replica from the other members that answer.
//!
//! A write that this replica has acknowledged may be on any one member, so all live ones are asked. Their rows are used
//! only if their vectors together cover this replica's. So a member that is lost for good holds up no rebuild.
//!
//! They may have collected tombstones that this replica had, so it needs their GC watermark against late writes. But a
//! replica ignores every write to an absent key below its watermark, also outside the hole.
//!
//! **Invariant.** A replica adopts the watermark only once it has merged all writes below it: a joining one with its
//! full repair, and one that has yet to replay its log after that.

use super::{
    RebuildError, other_members,
    wire::{FetchRequest, RowsReply},
};
use crate::{
    replicas::ReplicaRegistry,
    shared::{config::ShardConfig, context::NodeContext, durability::wait_durable},
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{GroupId, MergeRule, PlacementRange, ReplicaId, Version, VersionVector};
use kvorum_storage::{
    ApShard, ColumnFamily, Entry, Journal, StorageError,
    ap_shard::{ApRecord, ApShardSpec, ApWrite, DurableMarks},
    engine::{KeyRange, integrity::ColumnRange},
    journal::{Completion, LogRecord},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Bytes of the log read at once.
const READ_BYTES: usize = 4 << 20;

/// What other members have in a range.
#[derive(Clone)]
struct PeerRows {
    range: PlacementRange,
    /// Without marks.
    copies: Vec<ApRecord>,
    /// The highest of their watermarks.
    marks: DurableMarks,
    /// Those that answered.
    sources: Vec<ReplicaId>,
    /// Those that still have every write that they acknowledged.
    intact: Vec<ReplicaId>,
    /// Whether a later version of a row loses nothing that another member could still supply. A later CRDT state need
    /// not include an earlier write, which a member that did not answer may have acknowledged.
    may_supersede: bool,
}

impl PeerRows {
    /// Whether restoring these rows leaves `key` as it is, or at `version` or later.
    fn spares(&self, key: &Bytes, version: Version) -> bool {
        let mut writes = self.copies.iter().flat_map(|copy| &copy.writes);
        let is_superseded = writes.any(|write| write.key == key && write.entry.version >= version);
        !self.range.contains(key) || is_superseded && self.may_supersede
    }
}

/// Restores the first rows of a hole.
pub(super) async fn restore(
    registry: &ReplicaRegistry,
    config: &ShardConfig,
    hole: &ColumnRange,
) -> Result<(), RebuildError> {
    let context = &registry.context;
    if let Some(replica) = registry.held_ap_replica(config.shard) {
        let _paused = replica.pause_merges().await;
        return restore_in(context, &replica.config(), replica.shard().clone(), hole, None).await;
    }
    // The replay of its log has met the damage. The lock keeps it from being opened or erased meanwhile.
    let _revision = registry.revision.lock().await;
    let owner = registry.recorded_owner(config.shard.into(), &config.initial_members);
    if registry.held_ap_replica(config.shard).is_some() || owner != config.owner_on(context.me()) {
        return Err(RebuildError::UnknownReplica);
    }
    let range = config.settings.range.clone();
    let spec = ApShardSpec { shard: config.shard, keyspace: config.keyspace, range, node: context.me() };
    let engine = context.env.engine.clone();
    let shard = context.env.blocking.run(move || ApShard::open(engine, spec)).await.map_err(RebuildError::State)?;
    let last = context.env.journal.group(config.shard.into()).entries.map(|(_, last)| last);
    let last_to_replay = last.filter(|last| *last > shard.merged());
    restore_in(context, config, shard, hole, last_to_replay).await
}

/// `last_to_replay` is the end of the log, if the replica is not open and its rows are behind that.
async fn restore_in(
    context: &NodeContext,
    config: &ShardConfig,
    shard: Arc<ApShard>,
    (column, hole): &ColumnRange,
    last_to_replay: Option<u64>,
) -> Result<(), RebuildError> {
    let blocking = context.env.blocking.background();
    if *column != ColumnFamily::Data {
        return Ok(blocking.run(move || shard.reset_local_records()).await?);
    }
    // Before the fetch, whose rows then include every write that has no hint any more.
    let stuck = {
        let shard = shard.clone();
        blocking.run(move || unreadable_hints(&shard)).await
    };
    let mut rows = fetch(context, config, hole).await?;
    let mut trusted = rows.intact.iter().filter_map(|replica| stuck.get(replica));
    if let Some(hints) = trusted.find(|hints| hints.iter().all(|(key, version)| rows.spares(key, *version))) {
        if !hints.is_empty() {
            tracing::warn!(shard = %config.shard, rows = hints.len(), "unreadable rows may have unsent changes");
        }
        // Peers learn the dots of replaced writes only once all hints are sent, which these never are.
        rows.copies.push(ApRecord { covered: VersionVector::clone(&shard.state().logged), ..ApRecord::default() });
    }
    let is_member = config.replicas.iter().any(|row| row.node == context.me() && row.is_member());
    let watermarks = ApRecord { marks: rows.marks, ..ApRecord::default() };
    if let Some(last) = last_to_replay {
        let check = {
            let journal = context.env.journal.clone();
            let shard = shard.clone();
            let rows = rows.clone();
            move || check_replay(&*journal, &shard, &rows, last)
        };
        let logged = blocking.run(check).await?;
        let is_behind =
            logged.gc_watermark < rows.marks.gc_watermark || logged.crdt_watermark < rows.marks.crdt_watermark;
        if is_member && is_behind {
            let group = GroupId::from(config.shard);
            let record = LogRecord { index: last + 1, term: 0, payload: watermarks.encode() };
            context.env.journal.append(group, vec![record], Completion::None)?;
            wait_durable(&*context.env.journal, group, last + 1).await?;
        }
    } else if is_member {
        rows.copies.push(watermarks);
    }
    Ok(blocking.run(move || shard.restore_rows(&rows.range, &rows.sources, rows.copies)).await?)
}

/// The hints of each peer that has got every write coordinated here, except those to rows that cannot be read. May
/// block on disk I/O.
fn unreadable_hints(shard: &ApShard) -> BTreeMap<ReplicaId, Vec<(Bytes, Version)>> {
    let state = shard.state();
    let mut found = BTreeMap::new();
    for (replica, peer) in &state.hints {
        if peer.acked_index < state.merged || peer.needs_full_repair {
            continue;
        }
        if let Ok(hints) = shard.pending_hints(*replica, None, usize::MAX)
            && hints.len() as u64 == peer.keys
            && hints.iter().all(|(key, _)| matches!(shard.entry(key), Err(StorageError::Damaged(_))))
        {
            found.insert(*replica, hints);
        }
    }
    found
}

/// Fetches the first rows of a hole.
async fn fetch(context: &NodeContext, config: &ShardConfig, hole: &KeyRange) -> Result<PeerRows, RebuildError> {
    let mut live = other_members(context, config)?;
    let members = live.len();
    live.retain(|row| context.liveness.is_alive(row.node));
    let me = config.owner_on(context.me()).ok_or(RebuildError::UnknownReplica)?;
    // The end of the keyspace lacks its prefix.
    let placement = |key: &[u8]| key.strip_prefix(&config.keyspace.0.to_be_bytes()).map(Bytes::copy_from_slice);
    let mut range = PlacementRange {
        start: placement(&hole.start).unwrap_or_default(),
        end: hole.end.as_deref().and_then(placement),
    };
    let request = FetchRequest::Rows { start: range.start.clone(), end: range.end.clone() };
    let mut copies = Vec::new();
    let mut marks = DurableMarks::default();
    let mut intact = Vec::new();
    let mut sources = Vec::new();
    let mut failure = RebuildError::NoSource;
    let replies = join_all(live.iter().map(|source| request.send(context, config.shard, me, source))).await;
    for (source, reply) in live.iter().zip(replies) {
        let RowsReply { record, end, needs_repair } = match reply {
            Ok(reply) => RowsReply::decode(reply)?,
            Err(error) => {
                failure = RebuildError::Source(source.node, Box::new(error.into()));
                continue;
            }
        };
        sources.push(source.replica);
        if !needs_repair {
            intact.push(source.replica);
        }
        range = range.intersection(&PlacementRange { start: Bytes::new(), end });
        let mut copy = ApRecord::decode(record)?;
        marks.join(std::mem::take(&mut copy.marks));
        copies.push(copy);
    }
    if sources.is_empty() {
        return Err(failure);
    }
    // A replica accepts no new write below the watermark that it adopts.
    marks.gc_fence = marks.gc_watermark;
    let may_supersede = config.ap.rule == MergeRule::Lww || sources.len() == members;
    Ok(PeerRows { range, copies, marks, sources, intact, may_supersede })
}

/// Checks that a replay of the log up to `last` brings back no key that the peers have collected: the tombstone that
/// beat a late write may have been in the hole. Returns the marks after that replay. May block on disk I/O.
fn check_replay(
    journal: &dyn Journal,
    shard: &ApShard,
    rows: &PeerRows,
    last: u64,
) -> Result<DurableMarks, RebuildError> {
    let restored: BTreeSet<&Bytes> = rows.copies.iter().flat_map(|copy| &copy.writes).map(|write| &write.key).collect();
    let mut replayed: BTreeMap<Bytes, Entry> = BTreeMap::new();
    let mut marks = shard.marks();
    let mut next = shard.merged() + 1;
    let end = last + 1;
    while next < end {
        let records = journal.entries(shard.spec().shard.into(), next..end, READ_BYTES)?;
        next = records.last().map_or(end, |record| record.index + 1);
        for record in records {
            let record = ApRecord::decode(record.payload)?;
            for ApWrite { key, entry } in record.writes {
                let stamp = entry.version.stamp;
                if stamp > rows.marks.gc_watermark || !rows.range.contains(&key) || restored.contains(&key) {
                    continue;
                }
                if let Some(earlier) = replayed.remove(&key) {
                    replayed.insert(key, earlier.merge(entry));
                } else if stamp > marks.gc_watermark {
                    replayed.insert(key, entry);
                }
            }
            marks.join(record.marks);
        }
    }
    if replayed.values().any(|entry| !entry.is_collectable(&rows.marks)) {
        return Err(RebuildError::LostTombstone);
    }
    Ok(marks)
}
