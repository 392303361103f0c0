//! Log replay at the start of an AP replica.
//!
//! Records after the applied index are applied again. Records coordinated here that lie beyond a peer's ack watermark
//! become hints for that peer. Writes lost under interval durability are handled by `async_durability`.
//!
//! **Invariant.** Before new writes are accepted, every write coordinated here that a peer has not acknowledged has a
//! hint.

use crate::shared::context::NodeContext;
use bytes::Bytes;
use kvorum_api::{GroupId, NodeId, ReplicaId, Version};
use kvorum_storage::{
    Journal, StorageError,
    ap_shard::{ApRecord, ApShard, PeerHints},
    journal::{Completion, MetaRecord},
    planted,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Bytes of the log read at once.
const READ_BYTES: usize = 4 << 20;

/// Applies the unapplied log records and records hints. Returns the last log index.
///
/// # Errors
/// A journal or engine error, or a log that starts after the applied index.
pub(super) async fn recover(
    shared: &NodeContext,
    shard: Arc<ApShard>,
    others: Vec<ReplicaId>,
    initial_members: BTreeSet<ReplicaId>,
) -> Result<u64, StorageError> {
    let journal = shared.env.journal.clone();
    let me = shared.me();
    let recover = move || {
        sync_peers(&*journal, &shard, &others, &initial_members)?;
        replay_log(&*journal, &shard, &others, me)
    };
    shared.env.blocking.run(recover).await
}

/// Registers unknown peers and drops removed ones. A new peer gets hints for the whole remaining log. It also gets a
/// full repair, unless it is an initial member and no record was purged. The log matters because a node that starts
/// with an old map can meet an initial member that it has already dropped, and whose records it has purged.
fn sync_peers(
    journal: &dyn Journal,
    shard: &ApShard,
    others: &[ReplicaId],
    initial_members: &BTreeSet<ReplicaId>,
) -> Result<(), StorageError> {
    let log = journal.group(shard.spec().shard.into());
    let is_log_whole = log.purged.is_none();
    // After a crash the rows may be only in the log, which is replayed next.
    let has_rows = shard.merged() > 0 || log.entries.is_some();
    let known = shard.state().hints;
    let hints_for = |replica: &ReplicaId| PeerHints {
        needs_full_repair: has_rows && !(is_log_whole && initial_members.contains(replica)),
        ..PeerHints::default()
    };
    shard.add_peers(&others.iter().map(|replica| (*replica, hints_for(replica))).collect::<Vec<_>>());
    known.into_keys().filter(|replica| !others.contains(replica)).try_for_each(|gone| shard.drop_peer(gone))
}

fn replay_log(journal: &dyn Journal, shard: &ApShard, others: &[ReplicaId], me: NodeId) -> Result<u64, StorageError> {
    let group = GroupId::from(shard.spec().shard);
    let state = shard.state();
    let known = journal.group(group);
    let purged = known.purged.map_or(0, |(index, _)| index);
    let last = known.entries.map_or(purged, |(_, last)| last).max(purged);
    let acked = |replica: &ReplicaId| state.hints.get(replica).map_or(0, |hints| hints.acked_index);
    let first_needed = others.iter().map(acked).min().unwrap_or(state.merged).min(state.merged) + 1;
    let mut next = first_needed.max(purged + 1);
    if state.merged < purged {
        let why = format!("the log of shard {} begins after record {purged}, its rows end at {}", group, state.merged);
        return Err(StorageError::Corrupt { file: "journal".into(), offset: 0, why });
    }
    while next <= last {
        let records = journal.entries(group, next..last + 1, READ_BYTES)?;
        let Some(end) = records.last().map(|record| record.index) else { break };
        let ap_records = records.into_iter().map(|record| Ok((record.index, ApRecord::decode(record.payload)?)));
        let ap_records: Vec<(u64, ApRecord)> = ap_records.collect::<Result<_, StorageError>>()?;
        let first_unapplied = ap_records.partition_point(|(index, _)| *index <= state.merged);
        shard.merge(&ap_records[first_unapplied..])?;
        // The ack watermark moves together with the hints, so after a crash they are recorded again.
        for replica in others {
            let missed_writes = match planted!("hints-forgotten") {
                true => Vec::new(),
                false => missed_writes(&ap_records, acked(replica), me),
            };
            shard.add_hints(*replica, &missed_writes, acked(replica).max(end))?;
        }
        next = end + 1;
    }
    if state.merged > last {
        // With interval durability the rows can be flushed ahead of the log. Continue the log after them, and fully
        // repair every peer that may have missed the lost records.
        let mark =
            MetaRecord::Purged { index: state.merged, log_id: Bytes::copy_from_slice(&state.merged.to_be_bytes()) };
        journal.append_meta(group, mark, Completion::None)?;
        for replica in others.iter().filter(|replica| acked(replica) < state.merged) {
            shard.request_full_repair(*replica)?;
        }
    }
    Ok(last.max(state.merged))
}

/// The newest version of each key coordinated here after record `acked`.
fn missed_writes(ap_records: &[(u64, ApRecord)], acked: u64, me: NodeId) -> Vec<(Bytes, Version)> {
    let own = ap_records
        .iter()
        .filter(|(index, ap_record)| *index > acked && ap_record.first.is_some_and(|dot| dot.actor.node == me));
    let mut newest: BTreeMap<&Bytes, Version> = BTreeMap::new();
    for write in own.flat_map(|(_, ap_record)| &ap_record.writes) {
        let version = newest.entry(&write.key).or_default();
        *version = (*version).max(write.entry.last_write());
    }
    newest.into_iter().map(|(key, version)| (key.clone(), version)).collect()
}
