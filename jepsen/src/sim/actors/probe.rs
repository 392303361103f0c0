//! Requests that the checks send straight to one replica, on keys that no workload uses.

use super::cp_client::WorkloadContext;
use crate::{
    sim::scenario::{Scenario, conversions::is_converted},
    workload::feed::CONSUMED,
};
use bytes::Bytes;
use kvorum_api::{Mode, NodeId, ShardId, Sharding, WriteAck};
use kvorum_consensus::{
    RequestContext,
    metadata::{ClusterMap, METADATA_SHARD, MetadataCommand, ShardStage},
};
use kvorum_storage::{Condition, Operation, WriteCommand};
use std::time::Duration;
use tokio::time::sleep;

/// Long enough for a commit behind several slow syncs.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// A key of the shard that no workload uses.
pub fn unused_key(map: &ClusterMap, shard: ShardId) -> Option<Bytes> {
    let row = map.shards.get(&shard)?;
    let sharding = map.keyspaces.get(&row.keyspace)?.sharding;
    let prefix = match sharding {
        Sharding::Range => String::from_utf8_lossy(&row.range.start).into_owned(),
        Sharding::Hash | Sharding::Partitioned(_) => String::new(),
    };
    for number in 0..1_000 {
        let name = Bytes::from(format!("{prefix}!race{number}"));
        let key = sharding.placement_key(&name);
        if row.range.contains(&key) {
            return Some(key);
        }
    }
    None
}

/// A delete of the shard's unused key.
pub fn delete(map: &ClusterMap, shard: ShardId) -> Option<WriteCommand> {
    let key = unused_key(map, shard)?;
    let delete = Operation::Delete { key, condition: Condition::Always, return_previous: false };
    Some(WriteCommand { request: None, principal: None, operations: vec![delete] })
}

/// The CP shards that serve, except those that a consumer's backlog or a conversion may close to writes.
pub fn writable_shards(map: &ClusterMap, scenario: &Scenario) -> Vec<ShardId> {
    let may_be_full = scenario.consumers.is_some_and(|consumers| consumers.refuses_writes());
    let mut shards = Vec::new();
    for row in map.shards.values().filter(|row| row.stage == ShardStage::Ready) {
        let Some(keyspace) = map.keyspaces.get(&row.keyspace).filter(|it| !is_converted(it)) else { continue };
        if keyspace.mode == Mode::Cp && !(may_be_full && keyspace.name == CONSUMED) {
            shards.push(row.shard);
        }
    }
    shards
}

/// Writes to a shard through one node until that is acknowledged. The write is a delete, which a full disk takes too.
/// Returns its term in a CP keyspace, and otherwise 0.
pub async fn commit(ctx: &WorkloadContext, id: NodeId, shard: ShardId) -> u64 {
    loop {
        ctx.network.wait_unpaused(id).await;
        if let Some(term) = try_commit(ctx, id, shard).await {
            return term;
        }
        sleep(WRITE_INTERVAL).await;
    }
}

async fn try_commit(ctx: &WorkloadContext, id: NodeId, shard: ShardId) -> Option<u64> {
    let (node, boot) = ctx.network.node(id)?;
    if shard == METADATA_SHARD {
        // A change of the map that affects no shard.
        let keyspace = *node.map().keyspaces.keys().next()?;
        let command = MetadataCommand::RecordBackup(vec![(keyspace, ctx.began.elapsed().as_millis() as u64)]);
        let reply = boot.run(node.change_metadata(command, WRITE_TIMEOUT)).await?;
        ctx.trace.event(format_args!("the probe of the metadata on node {id} gets {reply:?}"));
        return reply.ok().map(|_| 0);
    }
    let replica = node.replicator(shard)?;
    let command = delete(&node.map(), shard)?;
    let context = RequestContext { timeout: WRITE_TIMEOUT, ack: WriteAck::Quorum, ..RequestContext::default() };
    match boot.run(replica.write(command, context)).await? {
        Ok(written) => Some(written.receipt.position.term),
        Err(error) => {
            ctx.trace.event(format_args!("the probe of shard {shard} on node {id} fails: {error}"));
            None
        }
    }
}

/// Writes to a shard through one node until dropped.
pub async fn keep_writing(ctx: WorkloadContext, id: NodeId, shard: ShardId) {
    loop {
        commit(&ctx, id, shard).await;
        sleep(WRITE_INTERVAL).await;
    }
}
