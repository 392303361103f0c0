//! Tests of CP replicas that follow the fence of the map.

use super::context;
use crate::support::{SHARD, Setup, TestCluster, wait_until};
use kvorum_api::{ReadLevel, Refused, WriteError};
use kvorum_consensus::{Replicator as _, metadata::ClusterVersion};
use kvorum_storage::{
    cp_shard::{FEATURE_VERSION, ScanRange},
    fence::{Fence, FenceLevel},
};

async fn cluster_with_row() -> TestCluster {
    let cluster = TestCluster::bootstrapped(Setup::Shards(1)).await;
    cluster.change(|map| map.feature_version = ClusterVersion(FEATURE_VERSION)).await;
    cluster.change(|map| map.keyspaces.values_mut().for_each(|row| row.has_leases = true)).await;
    cluster.put_anywhere(SHARD, "k", "v").await;
    cluster
}

async fn set_fence(cluster: &TestCluster, epoch: u64, level: FenceLevel) {
    let fence = Fence::new(epoch, level);
    cluster.change(|map| map.keyspaces.values_mut().for_each(|row| row.options.convert.fence = fence)).await;
    wait_until("the fence is applied", || (1..=3).all(|id| cluster.status(id, SHARD).state.fence() >= fence)).await;
}

#[tokio::test(start_paused = true)]
async fn closed_replicas_answer_nothing_until_a_later_epoch() {
    let cluster = cluster_with_row().await;
    set_fence(&cluster, 2, FenceLevel::Closed).await;
    // As an older map would have it.
    set_fence(&cluster, 1, FenceLevel::Open).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    assert!(cluster.put(leader, SHARD, "k", "lost").await.is_err_and(|error| error.is_paused()));
    assert!(cluster.get(leader, SHARD, "k", ReadLevel::Linearizable).await.unwrap_err().is_paused());
    for id in 1..=3 {
        let replica = cluster.replica(id, SHARD);
        assert!(replica.scan(ScanRange::default(), ReadLevel::Local, context()).await.is_err_and(|it| it.is_paused()));
        assert!(replica.read_barrier(ReadLevel::Linearizable, context()).await.unwrap_err().is_paused());
        assert!(replica.check_feed().unwrap_err().is_paused());
        assert!(replica.subscribe().await.is_ok(), "the copier still reads it");
    }
    cluster.wait_hibernated(SHARD).await;
    for id in 1..=3 {
        assert!(cluster.get(id, SHARD, "k", ReadLevel::Local).await.unwrap_err().is_paused());
    }

    set_fence(&cluster, 3, FenceLevel::Open).await;
    for id in 1..=3 {
        assert_eq!(cluster.get(id, SHARD, "k", ReadLevel::Local).await.unwrap().as_deref(), Some("v"));
    }
    cluster.put_anywhere(SHARD, "k", "new").await;
}

#[tokio::test(start_paused = true)]
async fn hibernated_shard_becomes_read_only() {
    let cluster = cluster_with_row().await;
    cluster.wait_hibernated(SHARD).await;
    set_fence(&cluster, 1, FenceLevel::ReadOnly).await;
    let leader = cluster.wait_for_leader(SHARD).await;
    assert_eq!(cluster.put(leader, SHARD, "k", "lost").await.err(), Some(WriteError::from(Refused::ReadOnly)));
    assert_eq!(cluster.get(leader, SHARD, "k", ReadLevel::Linearizable).await.unwrap().as_deref(), Some("v"));
}
