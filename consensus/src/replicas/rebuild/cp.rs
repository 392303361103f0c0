//! Rebuilds a CP replica from the snapshot of any other member.
//!
//! The replica is suspended first, and asks for a snapshot at its applied position or later. If no member has one, it
//! takes an older one and replays its own log from there: the others may need its vote to get any further. Reads fail
//! until it is back at its position. Its own rows stay until the whole snapshot is staged and verified.

use super::{
    RebuildError, other_members,
    wire::{ChunkReply, FetchRequest},
};
use crate::{
    cp::{
        install_offline, log_start,
        storage::{NodeStorage, ReplicaStore, apply_fence::FenceToken},
    },
    replicas::CpReplica,
    shared::config::ReplicaRow,
};
use kvorum_api::LogPosition;
use kvorum_storage::{StorageError, cp_shard::StagedSnapshot};
use std::iter::repeat;

/// Replaces the replica's rows if `has_holes`, finishes an interrupted install, and restarts its Raft instance.
pub(super) async fn rebuild(replica: &CpReplica, has_holes: bool) -> Result<(), RebuildError> {
    let context = &replica.context;
    let mut sources = Vec::new();
    if has_holes && !replica.shard.state().is_installing {
        sources = other_members(context, &replica.assignment().config)?;
        sources.retain(|row| context.liveness.is_alive(row.node));
        if sources.is_empty() {
            return Err(RebuildError::NoSource);
        }
        // An install reads the shard's state, and could not be undone if that failed.
        let shard = replica.shard.clone();
        context.env.blocking.run(move || shard.snapshot().map(drop)).await.map_err(RebuildError::State)?;
    }
    if let Some(group) = replica.group() {
        group.transfer_leadership(context.timing.election_max).await;
    }
    let Some(token) = replica.suspend().await else { return Ok(()) };
    let rebuilt = replace_rows(replica, &sources, &token).await;
    if context.env.journal.group(replica.group_id()).installing.is_none() {
        replica.resume();
    }
    rebuilt
}

/// Tries the sources in turn.
async fn replace_rows(replica: &CpReplica, sources: &[ReplicaRow], token: &FenceToken) -> Result<(), RebuildError> {
    let env = &replica.context.env;
    let storage = NodeStorage::of(env);
    let shard = replica.shard.clone();
    let health = replica.context.health.clone();
    let store = env.blocking.run(move || ReplicaStore::open(storage, shard, health, usize::MAX)).await?;
    if let Some(record) = env.journal.group(store.group).installing {
        return Ok(store.install(StagedSnapshot::decode(&record)?, token).await?);
    }
    replica.shard.keep_reads_monotonic();
    let mut result = Ok(());
    let mut positions = vec![replica.shard.state().applied.position];
    // An older snapshot may lack the fence, and a conversion relies on this replica to serve no more reads.
    if !replica.shard.fence().is_closed() {
        positions.push(log_start(&store));
    }
    for (applied_min, source) in positions.into_iter().flat_map(|position| repeat(position).zip(sources)) {
        let stage = store.next_stage();
        match fetch(replica, source, applied_min, stage).await {
            Ok((staged, term)) => return Ok(install_offline(&store, staged, term, token).await?),
            // This node's disk, not the source's.
            Err(error @ RebuildError::Storage(StorageError::DiskFull(_))) => result = Err(error),
            Err(error) => result = Err(RebuildError::Source(source.node, Box::new(error))),
        }
        let engine = env.engine.clone();
        env.blocking.run(move || engine.discard_stage(stage)).await?;
    }
    result
}

/// Stages the source's snapshot, and returns it with the source's term.
async fn fetch(
    replica: &CpReplica,
    source: &ReplicaRow,
    applied_min: Option<LogPosition>,
    stage: u64,
) -> Result<(StagedSnapshot, u64), RebuildError> {
    let context = &replica.context;
    let blocking = context.env.blocking.background();
    let session = context.hlc.now().0;
    let shard = replica.shard.clone();
    let mut receiver = blocking.run(move || shard.receive_snapshot(stage)).await?;
    let mut number = 0;
    let mut term = 0;
    loop {
        let request = FetchRequest::Chunk { session, number, applied_min };
        let reply = ChunkReply::decode(request.send(context, replica.shard_id(), replica.id(), source).await?)?;
        term = term.max(reply.term);
        let Some(chunk) = reply.chunk else { break };
        if let Some(why) = context.health.causes().disk_full
            && !context.disk_reserve.take(chunk.len() as u64)
        {
            return Err(StorageError::DiskFull(why).into());
        }
        receiver = blocking.run(move || receiver.put_chunk(&chunk).map(|()| receiver)).await?;
        number += 1;
    }
    let staged = blocking.run(move || receiver.finish()).await?;
    let is_usable = match staged.range {
        // After a split, rows belong to the children.
        Some(_) => replica.shard.sealed().is_none() && !replica.assignment().lineage.is_rowless,
        // It is sealed, or else from before the shard had a range.
        None => staged.applied.position.is_some() && staged.applied.position >= replica.shard.state().applied.position,
    };
    if !is_usable {
        return Err(RebuildError::Behind);
    }
    Ok((staged, term))
}
