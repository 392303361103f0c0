//! What a start of a leaderless replica finds, and takes up again.
//!
//! ```text
//!   log      … │ settled with 3 │ ……… │ merged │ ……… last
//!                └── owed to replica 3 ────────────────┘      what was coordinated here and may not have arrived
//!                                              └─ merged again
//! ```
//!
//! **Invariant.** Everything that was coordinated here and is not known to have arrived is owed before anything new is
//! taken.
//!
//! **Deliberately absent.** What was answered from memory and is gone: `behind`.

use crate::groups::NodeContext;
use bytes::Bytes;
use kvorum_api::{GroupId, NodeId, ReplicaId, Version};
use kvorum_storage::{
    Journal, StorageError,
    journal::{Completion, MetaRecord},
    merging::{ApRecord, ApShard, PeerHints},
    planted,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Bytes of the log read at once.
const READ_BYTES: usize = 4 << 20;

/// Merges what the log has beyond the rows, and notes what is owed to whom. Gives the last record of the log.
///
/// # Errors
/// The journal's or the engine's, or a log that begins too late.
pub(super) async fn recover(
    shared: &NodeContext,
    shard: Arc<ApShard>,
    others: Vec<ReplicaId>,
    initial_members: BTreeSet<ReplicaId>,
) -> Result<u64, StorageError> {
    let (journal, me) = (shared.env.journal.clone(), shared.me());
    let recover = move || {
        sync_peers(&shard, &others, &initial_members)?;
        replay_log(&*journal, &shard, &others, me)
    };
    shared.env.blocking.run(recover).await
}

/// Whoever is not known yet is owed everything that the log still has; and whoever has come since the shard was
/// founded, all that the rows have. Who is none any more is owed nothing.
fn sync_peers(
    shard: &ApShard,
    others: &[ReplicaId],
    initial_members: &BTreeSet<ReplicaId>,
) -> Result<(), StorageError> {
    let (has_rows, known) = (shard.merged() > 0, shard.state().hints);
    let hints_for = |replica: &ReplicaId| PeerHints {
        needs_full_repair: has_rows && !initial_members.contains(replica),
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
        // A crash in between finds the number as it was, and owes once more.
        for replica in others {
            let missed_writes = match planted!("bug-debt-forgotten") {
                true => Vec::new(),
                false => missed_writes(&ap_records, acked(replica), me),
            };
            shard.add_hints(*replica, &missed_writes, acked(replica).max(end))?;
        }
        next = end + 1;
    }
    if state.merged > last {
        // Answered from memory, and the rows were flushed before the log was: it goes on behind them. What it lacks may
        // be owed to anybody.
        let mark =
            MetaRecord::Purged { index: state.merged, log_id: Bytes::copy_from_slice(&state.merged.to_be_bytes()) };
        journal.append_meta(group, mark, Completion::None)?;
        for replica in others.iter().filter(|replica| acked(replica) < state.merged) {
            shard.request_full_repair(*replica)?;
        }
    }
    Ok(last.max(state.merged))
}

/// The newest version of each key that was coordinated here beyond a record.
fn missed_writes(ap_records: &[(u64, ApRecord)], acked: u64, me: NodeId) -> Vec<(Bytes, Version)> {
    let own = ap_records
        .iter()
        .filter(|(index, ap_record)| *index > acked && ap_record.first.is_some_and(|dot| dot.actor.node == me));
    let mut newest: BTreeMap<&Bytes, Version> = BTreeMap::new();
    for write in own.flat_map(|(_, ap_record)| &ap_record.writes) {
        let version = newest.entry(&write.key).or_default();
        *version = (*version).max(write.entry.version);
    }
    newest.into_iter().map(|(key, version)| (key.clone(), version)).collect()
}
