//! Tests of AP replicas that are replaced while their node is cut off, and goes on acknowledging writes.

#![expect(clippy::unwrap_used, reason = "the helpers of a test are a test")]

use super::{ap_membership::carts, commands::run_command};
use crate::support::{Setup, TestCluster, context, wait_until};
use bytes::Bytes;
use kvorum_api::{NodeId, ReadLevel, ShardId, Stamp, WriteAck};
use kvorum_consensus::{
    Replicator as _, RequestContext,
    metadata::{ClusterMap, KeyspaceSpec, MetadataCommand, NodeState, OperatorSpec, OperatorState, Origin},
    net::peers::MessageKind,
};
use kvorum_storage::{ColumnFamily, Condition, Operation, WriteCommand, keys::data_key};
use std::time::Duration;
use tokio::time::sleep;

const GC_GRACE: Duration = Duration::from_secs(5);

/// Longer than a node takes to count as lost.
const SILENCE: Duration = Duration::from_secs(6);

const MEMBERS: [u64; 3] = [1, 2, 4];

/// Node 3 is cut off and replaced by node 4. It takes `early` and `late` meanwhile, and the members delete `deleted`.
/// Only node 1 has acknowledged `unsynced` too, and then lost its power.
async fn replace_node_3(spec: KeyspaceSpec) -> (TestCluster, ShardId) {
    let configure = |cluster: &mut TestCluster| cluster.timing.gc_grace = GC_GRACE;
    let mut cluster = Box::pin(TestCluster::bootstrapped_with(Setup::Metadata(3), configure)).await;
    let create = MetadataCommand::CreateKeyspace { name: "carts".to_owned(), spec };
    let made = run_command(&cluster.nodes[&1], create).await.unwrap();
    cluster.wait_for_revision(made.revision).await;
    let shard = cluster.nodes[&1].map().shards_of(made.keyspace.unwrap())[0].shard;
    assert_eq!(cluster.add_node(7).await, 4);
    sleep(SILENCE).await;
    cluster.put_with_retry(1, shard, "deleted", WriteAck::All).await;

    cluster.network.cut_pair(3, 2);
    assert!(cluster.put_through(3, shard, "unsynced", WriteAck::Quorum).await);
    cluster.crash(1).await;
    cluster.network.cut(&[3]);
    cluster.start(1).await;
    assert!(cluster.put_through(3, shard, "early", WriteAck::One).await);
    sleep(SILENCE).await;
    let replace = OperatorSpec::Move { from: NodeId(3), to: NodeId(4) };
    let operator = cluster.start_operator(shard, replace, Origin::Repair).await;
    wait_until("it is replaced", || cluster.state_of(operator) == OperatorState::Done).await;
    assert!(cluster.put_through(3, shard, "late", WriteAck::One).await);

    sleep(SILENCE).await;
    let key = Bytes::from_static(b"deleted");
    let delete = Operation::Delete { key, condition: Condition::Always, return_previous: false };
    let command = WriteCommand { request: None, principal: None, operations: vec![delete] };
    let member = cluster.ap_replica(1, shard).unwrap();
    member.write(command, RequestContext { ack: WriteAck::All, ..context(5_000) }).await.unwrap();
    sleep(3 * GC_GRACE).await;
    (cluster, shard)
}

fn has_row(cluster: &TestCluster, id: u64, shard: ShardId, key: &str) -> bool {
    cluster.ap_replica(id, shard).unwrap().shard().entry(key.as_bytes()).unwrap().is_some()
}

async fn wait_until_collected(cluster: &TestCluster, shard: ShardId) {
    let is_collected = || MEMBERS.iter().all(|id| !has_row(cluster, *id, shard, "deleted"));
    wait_until("the tombstone is collected", is_collected).await;
}

async fn assert_handed_over(cluster: &TestCluster, shard: ShardId) {
    wait_until("node 3 has erased it", || cluster.nodes[&3].replicas().held_ap_replicas().is_empty()).await;
    cluster.wait_destroyed(3, shard).await;
    for key in ["unsynced", "early", "late"] {
        wait_until("all members have it", || MEMBERS.iter().all(|id| has_row(cluster, *id, shard, key))).await;
    }
    assert!(!cluster.has(1, shard, "deleted", ReadLevel::All).await);
    wait_until_collected(cluster, shard).await;
}

#[tokio::test(start_paused = true)]
async fn replaced_replica_hands_over_its_writes_when_it_returns() {
    let (cluster, shard) = replace_node_3(carts(3)).await;
    cluster.network.heal();
    assert_handed_over(&cluster, shard).await;
}

#[tokio::test(start_paused = true)]
async fn departed_replica_serves_nothing_and_resumes_its_hand_over_after_a_crash() {
    for interval_ms in [None, Some(200)] {
        let (mut cluster, shard) = replace_node_3(KeyspaceSpec { interval_ms, ..carts(3) }).await;
        let old_map = ClusterMap::clone(&cluster.nodes[&3].map());
        let departed = cluster.ap_replica(3, shard).unwrap();
        cluster.network.lose_requests(MessageKind::Replicate, u32::MAX);
        cluster.network.heal();
        wait_until("it has the map", || departed.is_departed()).await;
        assert!(cluster.nodes[&3].replicator(shard).is_none());
        assert!(departed.get(Bytes::from_static(b"late"), ReadLevel::Session, context(1_000)).await.is_err());
        drop(departed);
        sleep(SILENCE).await;

        cluster.crash(3).await;
        cluster.network.cut(&[3]);
        cluster.saved_maps.insert(3, old_map);
        cluster.start(3).await;
        sleep(SILENCE).await;
        assert!(!cluster.put_through(3, shard, "refused", WriteAck::One).await);
        cluster.network.lose_requests(MessageKind::Replicate, 0);
        cluster.network.heal();
        assert_handed_over(&cluster, shard).await;
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_departed_replica_hands_over_its_readable_writes() {
    let (cluster, shard) = replace_node_3(carts(3)).await;
    let keyspace = cluster.nodes[&1].map().shards[&shard].keyspace;
    let start = data_key(keyspace, b"d");
    let end = data_key(keyspace, b"d~");
    cluster.machines[&3].engine.damage(ColumnFamily::Data, &start, &end);
    cluster.network.heal();
    assert_handed_over(&cluster, shard).await;
}

/// The lost member can only be replaced on node 3, which must first be rid of its departed replica.
#[tokio::test(start_paused = true)]
async fn hand_over_does_not_wait_for_a_lost_member() {
    let (mut cluster, shard) = replace_node_3(carts(3)).await;
    cluster.crash(4).await;
    cluster.network.heal();
    wait_until("it is released", || cluster.nodes[&1].map().shards[&shard].departed.is_empty()).await;
    assert!(has_row(&cluster, 1, shard, "late") && has_row(&cluster, 2, shard, "late"));
}

#[tokio::test(start_paused = true)]
async fn departed_replica_holds_the_watermark_until_its_node_is_forgotten() {
    let (cluster, shard) = replace_node_3(carts(3)).await;
    assert_eq!(cluster.ap_replica(1, shard).unwrap().shard().marks().gc_watermark, Stamp(0));
    let forget = MetadataCommand::SetNodeState { node: NodeId(3), state: NodeState::Forgetting };
    run_command(&cluster.nodes[&1], forget).await.unwrap();
    wait_until_collected(&cluster, shard).await;
}
