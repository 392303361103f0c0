//! Tests of AP shards that lose nodes for good: the balancer's repairs, and unsafe recovery.

#![expect(clippy::unwrap_used, reason = "the helpers of a test are a test")]

use super::{ap_membership::carts, commands::run_command};
use crate::support::{TestCluster, wait_until};
use kvorum_api::{AdminError, NodeId, ReadLevel, ShardId, WriteAck};
use kvorum_consensus::{
    metadata::{
        KeyspaceSpec, METADATA_SHARD, MetadataCommand, NodeState, OperatorSpec, OperatorState, Origin, RecoveryId,
        scheduler::BalanceConfig,
    },
    net::{peers::MessageKind, transport::Lane},
    node::SizeLimits,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::sleep;

const REPLACE_AFTER: Duration = Duration::from_secs(30);

/// Longer than a node takes to count as lost, also for a recovery.
const SILENCE: Duration = Duration::from_secs(6);

/// An AP shard with the key `k` on all its replicas, and the nodes of those.
async fn start(nodes: u64, replicas: u32, has_balancer: bool) -> (TestCluster, ShardId, Vec<u64>) {
    start_with(nodes, carts(replicas), has_balancer).await
}

async fn start_with(nodes: u64, spec: KeyspaceSpec, has_balancer: bool) -> (TestCluster, ShardId, Vec<u64>) {
    let balance = BalanceConfig { is_enabled: has_balancer, replace_after: REPLACE_AFTER, ..BalanceConfig::default() };
    let limits = SizeLimits { recover_after: Duration::from_secs(5), balance, ..SizeLimits::default() };
    let (cluster, shard) = TestCluster::with_shard_and(nodes, spec, limits).await;
    sleep(SILENCE).await;
    let holders: Vec<u64> = cluster.ap_holders(shard).into_iter().collect();
    cluster.put_with_retry(holders[0], shard, "k", WriteAck::All).await;
    (cluster, shard, holders)
}

async fn lose(cluster: &mut TestCluster, lost: &[u64]) {
    for id in lost {
        cluster.crash(*id).await;
    }
    sleep(SILENCE).await;
}

async fn recover(cluster: &TestCluster, lost: &[u64], begins_empty: bool) -> Result<RecoveryId, AdminError> {
    let via = cluster.nodes.values().next().unwrap();
    via.recover(&lost.iter().copied().map(NodeId).collect(), begins_empty, Duration::from_secs(20)).await
}

pub(super) async fn set_replicas(cluster: &TestCluster, replicas: u32) {
    let spec = KeyspaceSpec { replicas: Some(replicas), ..KeyspaceSpec::default() };
    run_command(&cluster.nodes[&1], MetadataCommand::AlterKeyspace { name: "orders".to_owned(), spec }).await.unwrap();
}

/// Gives a recovery something to do, whichever node is lost.
async fn create_unreplicated_shards(cluster: &TestCluster) {
    let spec = KeyspaceSpec { shards: Some(10), ..carts(1) };
    run_command(&cluster.nodes[&1], MetadataCommand::CreateKeyspace { name: "single".to_owned(), spec }).await.unwrap();
}

fn nodes_in_map(cluster: &TestCluster, shard: ShardId) -> BTreeSet<u64> {
    cluster.nodes.values().next().unwrap().map().replicas_of(shard).iter().map(|row| row.node.0).collect()
}

/// Writes `missed` to nodes 1, 4 and 5 of five, loses the last two, and lets no full repair finish.
async fn leave_quorum_write_on_node_1(cluster: &mut TestCluster, shard: ShardId) {
    cluster.network.lose_requests(MessageKind::Digest, u32::MAX);
    cluster.network.cut_pair(5, 2);
    cluster.network.cut_pair(5, 3);
    assert!(cluster.put_through(5, shard, "missed", WriteAck::Quorum).await);
    lose(cluster, &[4, 5]).await;
}

#[tokio::test(start_paused = true)]
async fn recovery_rolls_back_the_removal_of_the_only_survivor() {
    let (mut cluster, shard, _) = start(3, 3, false).await;
    set_replicas(&cluster, 1).await;
    cluster.network.lose_requests(MessageKind::GetVector, u32::MAX);
    let operator = cluster.start_operator(shard, OperatorSpec::Remove(NodeId(3)), Origin::Balance).await;
    sleep(SILENCE).await;
    lose(&mut cluster, &[1, 2]).await;
    recover(&cluster, &[1, 2], false).await.unwrap();
    sleep(SILENCE).await;
    assert!(cluster.has(3, shard, "k", ReadLevel::One).await);
    assert!(cluster.put_through(3, shard, "after", WriteAck::Quorum).await);
    assert!(matches!(cluster.state_of(operator), OperatorState::Failed(_)));
}

#[tokio::test(start_paused = true)]
async fn lost_ap_majority_is_recovered_while_every_raft_group_has_its_own() {
    let (mut cluster, shard, holders) = start(5, 3, true).await;
    lose(&mut cluster, &holders[1..]).await;
    let id = recover(&cluster, &holders[1..], false).await.unwrap();
    cluster.put_with_retry(holders[0], shard, "after", WriteAck::Quorum).await;
    let recorded = cluster.nodes[&holders[0]].map().recoveries[&id].shards.clone();
    assert!(matches!(recorded[..], [only] if only.shard == shard && only.lost == 2), "{recorded:?}");
    sleep(REPLACE_AFTER).await;
    for id in cluster.nodes.keys() {
        assert!(cluster.has(*id, shard, "k", ReadLevel::One).await, "node {id}");
    }
}

#[tokio::test(start_paused = true)]
async fn ap_shard_without_a_survivor_begins_empty_only_on_request() {
    let (mut cluster, shard, holders) = start(3, 1, false).await;
    lose(&mut cluster, &holders).await;
    let refused = recover(&cluster, &holders, false).await.unwrap_err();
    assert!(refused.to_string().contains("--begin-empty"), "{refused}");
    recover(&cluster, &holders, true).await.unwrap();
    wait_until("a node holds the shard", || cluster.ap_holders(shard).len() == 1).await;
    let holder = *cluster.ap_holders(shard).first().unwrap();
    cluster.put_with_retry(holder, shard, "after", WriteAck::Quorum).await;
    assert!(!cluster.has(holder, shard, "k", ReadLevel::Quorum).await);
}

#[tokio::test(start_paused = true)]
async fn recovery_of_other_shards_hides_no_quorum_write() {
    let (mut cluster, shard, _) = start(5, 5, false).await;
    create_unreplicated_shards(&cluster).await;
    leave_quorum_write_on_node_1(&mut cluster, shard).await;
    recover(&cluster, &[4, 5], true).await.unwrap();
    sleep(SILENCE).await;
    cluster.network.delay(2, 1, Duration::from_millis(100));
    assert!(cluster.has(2, shard, "missed", ReadLevel::Quorum).await);
    cluster.network.lose_requests(MessageKind::Digest, 0);
    wait_until("both are removed", || nodes_in_map(&cluster, shard).len() == 3).await;
    cluster.put_with_retry(2, shard, "after", WriteAck::All).await;
}

/// After its crash, node 1 waits for a repair by every other replica.
#[tokio::test(start_paused = true)]
async fn survivor_with_interval_durability_waits_for_neither_of_two_lost_replicas() {
    let (mut cluster, shard, _) = start_with(5, KeyspaceSpec { interval_ms: Some(10), ..carts(5) }, false).await;
    create_unreplicated_shards(&cluster).await;
    lose(&mut cluster, &[1, 4, 5]).await;
    cluster.start(1).await;
    sleep(2 * SILENCE).await;
    recover(&cluster, &[4, 5], true).await.unwrap();
    wait_until("both are removed", || nodes_in_map(&cluster, shard).len() == 3).await;
    cluster.put_with_retry(1, shard, "after", WriteAck::All).await;
    assert!(cluster.has(1, shard, "k", ReadLevel::Quorum).await);
}

/// No node could take a replacement, so the balancer has to remove them.
#[tokio::test(start_paused = true)]
async fn quorum_write_survives_the_removal_of_two_lost_replicas() {
    let (mut cluster, shard, _) = start(5, 5, true).await;
    leave_quorum_write_on_node_1(&mut cluster, shard).await;
    set_replicas(&cluster, 3).await;
    sleep(2 * REPLACE_AFTER).await;
    cluster.network.delay(2, 1, Duration::from_millis(100));
    assert!(cluster.has(2, shard, "missed", ReadLevel::Quorum).await);
    cluster.network.lose_requests(MessageKind::Digest, 0);
    wait_until("both are removed", || nodes_in_map(&cluster, shard) == BTreeSet::from([1, 2, 3])).await;
}

#[tokio::test(start_paused = true)]
async fn removal_does_not_wait_for_a_dead_peer_for_ever() {
    for is_forgotten in [false, true] {
        let (mut cluster, shard, _) = start(3, 3, true).await;
        cluster.network.lose_requests(MessageKind::GetVector, u32::MAX);
        set_replicas(&cluster, 1).await;
        sleep(SILENCE).await;
        let (_, leaving) = cluster.nodes[&1].map().operator_of(shard).unwrap().task.removed().unwrap();
        let dead = 1 + leaving.0 % 3;
        lose(&mut cluster, &[dead]).await;
        if is_forgotten {
            let forget = MetadataCommand::SetNodeState { node: NodeId(dead), state: NodeState::Forgetting };
            run_command(&cluster.nodes[&leaving.0], forget).await.unwrap();
        }
        cluster.network.lose_requests(MessageKind::GetVector, 0);
        sleep(2 * REPLACE_AFTER).await;
        let left = Vec::from_iter(nodes_in_map(&cluster, shard));
        assert_eq!(left.len(), 1);
        assert!(cluster.has(left[0], shard, "k", ReadLevel::Quorum).await);
    }
}

/// Handshakes with the node fail until it is gone, and a repair round with it ends only after that.
#[tokio::test(start_paused = true)]
async fn forgotten_node_leaves_no_failed_worker() {
    let (mut cluster, shard, holders) = start(4, 3, true).await;
    let sender = holders[0];
    let dead = holders[2];
    for lane in [Lane::Data, Lane::Bulk] {
        cluster.network.delay_lane(sender, dead, lane, Duration::from_secs(60));
    }
    assert!(cluster.put_through(sender, shard, "hinted", WriteAck::Quorum).await);
    sleep(Duration::from_secs(10)).await;
    cluster.crash(dead).await;
    sleep(Duration::from_secs(3)).await;
    let forget = MetadataCommand::SetNodeState { node: NodeId(dead), state: NodeState::Forgetting };
    run_command(&cluster.nodes[&sender], forget).await.unwrap();
    wait_until("it is forgotten", || !cluster.nodes[&sender].map().nodes.contains_key(&NodeId(dead))).await;
    sleep(Duration::from_secs(60)).await;
    let workers = cluster.nodes.values().flat_map(|node| node.status().workers);
    let failed: Vec<_> = workers.filter(|worker| worker.state == "failed").collect();
    assert!(failed.is_empty(), "{failed:?}");
}

fn is_repaired(cluster: &TestCluster, shard: ShardId) -> bool {
    let map = cluster.nodes.values().next().unwrap().map();
    map.operators.values().any(|row| row.shard == shard && row.origin == Origin::Repair)
}

#[tokio::test(start_paused = true)]
async fn outages_add_up_until_a_node_stays_up() {
    for (uptime, is_replaced) in [(Duration::from_secs(4), true), (2 * REPLACE_AFTER, false)] {
        let (mut cluster, shard, holders) = start(5, 3, true).await;
        for _ in 0..4 {
            cluster.crash(holders[2]).await;
            sleep(REPLACE_AFTER / 2).await;
            cluster.start(holders[2]).await;
            sleep(uptime).await;
        }
        assert_eq!(is_repaired(&cluster, shard), is_replaced);
    }
}

#[tokio::test(start_paused = true)]
async fn new_metadata_leader_continues_the_wait_for_a_lost_node() {
    let (mut cluster, shard, holders) = start(5, 3, true).await;
    cluster.crash(holders[2]).await;
    sleep(REPLACE_AFTER * 2 / 3).await;
    let leader = cluster.wait_for_leader(METADATA_SHARD).await;
    let voters = nodes_in_map(&cluster, METADATA_SHARD);
    let next = voters.into_iter().find(|id| *id != leader && *id != holders[2]).unwrap();
    cluster.start_operator(METADATA_SHARD, OperatorSpec::Lead(NodeId(next)), Origin::User).await;
    sleep(REPLACE_AFTER * 2 / 3).await;
    assert_eq!(cluster.leader_of(METADATA_SHARD), Some(next));
    assert!(is_repaired(&cluster, shard));
}

#[tokio::test(start_paused = true)]
async fn recovery_keeps_a_write_that_only_the_joining_replica_has() {
    let (mut cluster, shard, holders) = start(5, 3, false).await;
    let joining = (1..=5).find(|id| !holders.contains(id)).unwrap();
    cluster.network.lose_requests(MessageKind::Digest, u32::MAX);
    let spec = OperatorSpec::Move { from: NodeId(holders[2]), to: NodeId(joining) };
    cluster.start_operator(shard, spec, Origin::User).await;
    sleep(SILENCE).await;
    cluster.network.cut_pair(holders[0], holders[1]);
    assert!(cluster.put_through(holders[1], shard, "missed", WriteAck::Quorum).await);
    lose(&mut cluster, &holders[1..]).await;
    recover(&cluster, &holders[1..], false).await.unwrap();
    sleep(SILENCE).await;
    assert!(cluster.has(holders[0], shard, "missed", ReadLevel::Quorum).await);
    assert!(cluster.has(joining, shard, "k", ReadLevel::Quorum).await);
}

#[tokio::test(start_paused = true)]
async fn second_recovery_counts_no_replica_that_the_first_has_fenced() {
    let (mut cluster, shard, holders) = start(5, 3, false).await;
    create_unreplicated_shards(&cluster).await;
    cluster.network.lose_requests(MessageKind::EnterJoint, u32::MAX);
    for lost in [holders[2], holders[1]] {
        lose(&mut cluster, &[lost]).await;
        recover(&cluster, &[lost], true).await.unwrap();
        sleep(SILENCE).await;
    }
    cluster.put_with_retry(holders[0], shard, "after", WriteAck::All).await;
}
