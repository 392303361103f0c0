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

use crate::groups::Shared;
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
pub(super) async fn take_up(
    shared: &Shared,
    shard: Arc<ApShard>,
    others: Vec<ReplicaId>,
    founders: BTreeSet<ReplicaId>,
) -> Result<u64, StorageError> {
    let (journal, me) = (shared.env.journal.clone(), shared.me());
    let take_up = move || {
        meet(&shard, &others, &founders)?;
        take_up_blocking(&*journal, &shard, &others, me)
    };
    shared.env.blocking.run(take_up).await
}

/// Whoever is not known yet is owed everything that the log still has; and whoever has come since the shard was
/// founded, all that the rows have. Who is none any more is owed nothing.
fn meet(shard: &ApShard, others: &[ReplicaId], founders: &BTreeSet<ReplicaId>) -> Result<(), StorageError> {
    let (has_rows, known) = (shard.merged() > 0, shard.state().hints);
    let debt_of = |replica: &ReplicaId| PeerHints {
        needs_full_repair: has_rows && !founders.contains(replica),
        ..PeerHints::default()
    };
    shard.add_peers(&others.iter().map(|replica| (*replica, debt_of(replica))).collect::<Vec<_>>());
    known.into_keys().filter(|replica| !others.contains(replica)).try_for_each(|gone| shard.drop_peer(gone))
}

fn take_up_blocking(
    journal: &dyn Journal,
    shard: &ApShard,
    others: &[ReplicaId],
    me: NodeId,
) -> Result<u64, StorageError> {
    let group = GroupId::from(shard.spec().shard);
    let state = shard.state();
    let known = journal.group(group);
    let purged = known.purged.map_or(0, |(index, _)| index);
    let last = known.entries.map_or(purged, |(_, last)| last).max(purged);
    let settled = |replica: &ReplicaId| state.hints.get(replica).map_or(0, |debt| debt.acked_index);
    let first_needed = others.iter().map(settled).min().unwrap_or(state.merged).min(state.merged) + 1;
    let mut next = first_needed.max(purged + 1);
    if state.merged < purged {
        let why = format!("the log of shard {} begins after record {purged}, its rows end at {}", group, state.merged);
        return Err(StorageError::Corrupt { file: "journal".into(), offset: 0, why });
    }
    while next <= last {
        let records = journal.entries(group, next..last + 1, READ_BYTES)?;
        let Some(end) = records.last().map(|record| record.index) else { break };
        let merges = records.into_iter().map(|record| Ok((record.index, ApRecord::decode(record.payload)?)));
        let merges: Vec<(u64, ApRecord)> = merges.collect::<Result<_, StorageError>>()?;
        let unmerged = merges.partition_point(|(index, _)| *index <= state.merged);
        shard.merge(&merges[unmerged..])?;
        // A crash in between finds the number as it was, and owes once more.
        for replica in others {
            let missed = match planted!("bug-debt-forgotten") {
                true => Vec::new(),
                false => missed(&merges, settled(replica), me),
            };
            shard.add_hints(*replica, &missed, settled(replica).max(end))?;
        }
        next = end + 1;
    }
    if state.merged > last {
        // Answered from memory, and the rows were flushed before the log was: it goes on behind them. What it lacks may
        // be owed to anybody.
        let mark =
            MetaRecord::Purged { index: state.merged, log_id: Bytes::copy_from_slice(&state.merged.to_be_bytes()) };
        journal.append_meta(group, mark, Completion::None)?;
        for replica in others.iter().filter(|replica| settled(replica) < state.merged) {
            shard.request_full_repair(*replica)?;
        }
    }
    Ok(last.max(state.merged))
}

/// The newest version of each key that was coordinated here beyond a record.
fn missed(merges: &[(u64, ApRecord)], settled: u64, me: NodeId) -> Vec<(Bytes, Version)> {
    let own =
        merges.iter().filter(|(index, merge)| *index > settled && merge.first.is_some_and(|dot| dot.actor.node == me));
    let mut newest: BTreeMap<&Bytes, Version> = BTreeMap::new();
    for write in own.flat_map(|(_, merge)| &merge.writes) {
        let version = newest.entry(&write.key).or_default();
        *version = (*version).max(write.entry.version);
    }
    newest.into_iter().map(|(key, version)| (key.clone(), version)).collect()
}
