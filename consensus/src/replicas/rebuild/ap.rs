//! Restores the unreadable ranges of an AP replica from all other members.
//!
//! A write that this replica has acknowledged may be on any one of them, so all must answer.

use super::{
    RebuildError, other_members,
    wire::{FetchRequest, RowsReply},
};
use crate::{config::ShardConfig, context::NodeContext, replicas::ReplicaRegistry};
use bytes::Bytes;
use futures::future::try_join_all;
use kvorum_api::PlacementRange;
use kvorum_storage::{
    ApShard, ColumnFamily,
    ap_shard::{ApRecord, ApShardSpec},
    engine::integrity::ColumnRange,
};
use std::sync::Arc;

/// Restores the first rows of a hole.
pub(super) async fn restore(
    registry: &ReplicaRegistry,
    config: &ShardConfig,
    hole: &ColumnRange,
) -> Result<(), RebuildError> {
    let context = &registry.context;
    if let Some(replica) = registry.ap_replica(config.shard) {
        let _paused = replica.pause_merges().await;
        return restore_in(context, &replica.config(), replica.shard().clone(), hole).await;
    }
    // The replay of its log has met the damage. The lock keeps it from being opened or erased meanwhile.
    let _revision = registry.revision.lock().await;
    let owner = registry.recorded_owner(config.shard.into(), &config.initial_members);
    if registry.ap_replica(config.shard).is_some() || owner != config.replica_on(context.me()) {
        return Err(RebuildError::UnknownReplica);
    }
    let range = config.settings.range.clone();
    let spec = ApShardSpec { shard: config.shard, keyspace: config.keyspace, range, node: context.me() };
    let engine = context.env.engine.clone();
    let shard = context.env.blocking.run(move || ApShard::open(engine, spec)).await.map_err(RebuildError::State)?;
    restore_in(context, config, shard, hole).await
}

async fn restore_in(
    context: &NodeContext,
    config: &ShardConfig,
    shard: Arc<ApShard>,
    (column, hole): &ColumnRange,
) -> Result<(), RebuildError> {
    let blocking = context.env.blocking.background();
    if *column != ColumnFamily::Data {
        return Ok(blocking.run(move || shard.reset_local_records()).await?);
    }
    let sources = other_members(context, config)?;
    if let Some(lost) = sources.iter().find(|row| !context.liveness.is_alive(row.node)) {
        return Err(RebuildError::Down(lost.node));
    }
    let me = config.replica_on(context.me()).ok_or(RebuildError::UnknownReplica)?;
    // The end of the keyspace lacks its prefix.
    let placement = |key: &[u8]| key.strip_prefix(&config.keyspace.0.to_be_bytes()).map(Bytes::copy_from_slice);
    let mut range = PlacementRange {
        start: placement(&hole.start).unwrap_or_default(),
        end: hole.end.as_deref().and_then(placement),
    };
    let request = FetchRequest::Rows { start: range.start.clone(), end: range.end.clone() };
    let mut copies = Vec::new();
    for reply in try_join_all(sources.iter().map(|source| request.send(context, config.shard, me, source))).await? {
        let RowsReply { record, end } = RowsReply::decode(reply)?;
        range = range.intersection(&PlacementRange { start: Bytes::new(), end });
        let mut copy = ApRecord::decode(record)?;
        // A replica accepts no new write below the watermark that it adopts.
        copy.marks.gc_fence = copy.marks.gc_watermark;
        copies.push(copy);
    }
    Ok(blocking.run(move || shard.restore_rows(&range, copies)).await?)
}
