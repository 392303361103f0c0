//! Tests of unsafe recovery during and after a split.

use super::{
    Rows, begin_split, check_rows, create_with_rows, is_sealed, letters, move_replica, newest_map, split,
    wait_for_stage, write_all,
};
use crate::support::{Setup, TestCluster, wait_until};
use kvorum_api::{LogPosition, NodeId, ShardId};
use kvorum_consensus::{
    metadata::{ClusterMap, KeyspaceSpec, ShardStage},
    recovery::{NodeReport, ReplicaReport, ShardRecoverability, assess_shards},
};
use std::time::Duration;
use tokio::time::sleep;

pub(super) const RECOVER_AFTER: Duration = Duration::from_secs(5);

async fn cluster_with(spec: KeyspaceSpec) -> (TestCluster, ShardId) {
    let cluster =
        TestCluster::bootstrapped_with(Setup::Metadata(3), |cluster| cluster.limits.recover_after = RECOVER_AFTER)
            .await;
    let shard = create_with_rows(&cluster, spec).await;
    check_rows(&cluster, &letters("old")).await;
    (cluster, shard)
}

/// Recovers from the loss of nodes 2 and 3, which are down. The keyspace must then have `rows`, and take writes.
pub(super) async fn recover_and_check(cluster: &TestCluster, rows: &Rows) {
    sleep(RECOVER_AFTER + Duration::from_secs(1)).await;
    let lost = [NodeId(2), NodeId(3)].into();
    cluster.nodes[&1].recover(&lost, false, Duration::from_secs(20)).await.expect("node 1 survives");
    wait_until("all is settled", || {
        let map = newest_map(cluster);
        map.shards.values().all(|row| matches!(row.stage, ShardStage::Ready | ShardStage::Retired))
    })
    .await;
    check_rows(cluster, rows).await;
    write_all(cluster, &letters("recovered")).await;
    check_rows(cluster, &letters("recovered")).await;
}

#[tokio::test(start_paused = true)]
async fn survivor_continues_an_open_split_by_its_log() {
    for waits_for_seal in [false, true] {
        let (mut cluster, parent) = cluster_with(KeyspaceSpec::default()).await;
        let (_, children) = begin_split(&cluster, parent, "m").await;
        wait_until("the plan", || cluster.nodes[&1].map().shards.contains_key(&children[0])).await;
        if waits_for_seal {
            wait_until("the seal", || is_sealed(&cluster.nodes[&1], parent)).await;
        }
        cluster.network.cut(&[2, 3]);
        cluster.crash(2).await;
        cluster.crash(3).await;
        recover_and_check(&cluster, &letters("old")).await;
        assert_eq!(newest_map(&cluster).was_split(parent), is_sealed(&cluster.nodes[&1], parent));
    }
}

#[tokio::test(start_paused = true)]
async fn survivor_keeps_a_retired_parent_and_its_children() {
    let (mut cluster, parent) = cluster_with(KeyspaceSpec::default()).await;
    split(&cluster, parent, "m").await;
    write_all(&cluster, &letters("new")).await;
    check_rows(&cluster, &letters("new")).await;
    cluster.crash(2).await;
    cluster.crash(3).await;
    recover_and_check(&cluster, &letters("new")).await;
    assert_eq!(newest_map(&cluster).shards[&parent].stage, ShardStage::Retired);
}

/// The survivor knows the splits only from its map.
#[tokio::test(start_paused = true)]
async fn children_without_a_survivor_continue_from_the_rows_of_an_unsealed_parent() {
    let (mut cluster, parent) = cluster_with(KeyspaceSpec::default()).await;
    cluster.stop(1).await;
    let [low, _] = split(&cluster, parent, "m").await;
    split(&cluster, low, "f").await;
    write_all(&cluster, &letters("lost")).await;
    let map = ClusterMap::clone(&newest_map(&cluster));
    cluster.saved_maps.insert(1, map);
    cluster.crash(2).await;
    cluster.crash(3).await;
    cluster.start(1).await;
    recover_and_check(&cluster, &letters("old")).await;
    assert!(is_sealed(&cluster.nodes[&1], parent) && is_sealed(&cluster.nodes[&1], low));
}

/// The shard is on node 4. No survivor has a map with its split.
#[tokio::test(start_paused = true)]
async fn split_that_the_recovered_map_lacks_is_restored_from_the_seal() {
    let (mut cluster, parent) = cluster_with(KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::default() }).await;
    let holder = cluster.add_node(7).await;
    move_replica(&cluster, parent, newest_map(&cluster).replicas_of(parent)[0].node.0, holder).await;
    let before = ClusterMap::clone(&newest_map(&cluster));
    cluster.wait_for_revision(before.revision).await;
    cluster.stop(1).await;
    let children = split(&cluster, parent, "m").await;
    write_all(&cluster, &letters("new")).await;
    for id in [2, 3, holder] {
        cluster.crash(id).await;
    }
    cluster.saved_maps.insert(holder, before);
    cluster.start(1).await;
    cluster.start(holder).await;
    sleep(RECOVER_AFTER + Duration::from_secs(1)).await;
    let lost = [NodeId(2), NodeId(3)].into();
    cluster.nodes[&1].recover(&lost, false, Duration::from_secs(20)).await.expect("node 1 has the metadata");
    wait_for_stage(&cluster, &children, ShardStage::Ready).await;
    check_rows(&cluster, &letters("new")).await;
}

/// Two of five replicas survive. Node 1 has a sealed snapshot and keeps its rows, and node 2 lacks the seal.
#[tokio::test(start_paused = true)]
async fn newer_of_kept_rows_and_an_unsealed_parent_is_chosen() {
    let cluster = TestCluster::bootstrapped(Setup::Metadata(5)).await;
    let parent = create_with_rows(&cluster, KeyspaceSpec { replicas: Some(5), ..KeyspaceSpec::default() }).await;
    let [low, high] = split(&cluster, parent, "m").await;
    let map = newest_map(&cluster);
    let voters: Vec<_> = map.replicas_of(parent).iter().map(|row| row.address()).collect();
    let report = |node, shard, index, written_ms| ReplicaReport {
        shard,
        replica: map.replica_on(shard, NodeId(node)).unwrap(),
        last: Some(LogPosition { term: 0, index }),
        committed: index,
        written_ms,
        voters: if shard == parent { vec![voters.clone()] } else { Vec::new() },
    };
    for (kept_ms, chosen) in [(100, 2), (300, 1)] {
        let keeper = vec![report(1, parent, 50, 400), report(1, low, 0, kept_ms), report(1, high, 0, kept_ms)];
        let reports = [(1, keeper), (2, vec![report(2, parent, 40, 200)])];
        let reports = reports.map(|(node, replicas)| (NodeId(node), NodeReport { replicas, ..NodeReport::default() }));
        let assessments = assess_shards(&map, &reports.into());
        for shard in [parent, low, high] {
            let assessment = assessments.iter().find(|assessment| assessment.shard == shard).unwrap();
            assert_eq!(assessment.recoverability, ShardRecoverability::MajorityLost(NodeId(chosen)), "shard {shard}");
        }
    }
}
