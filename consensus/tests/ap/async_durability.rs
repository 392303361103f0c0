//! Tests of interval durability and of repair after an unclean shutdown.

use super::fixture::ApCluster;
use crate::support::wait_until;
use kvorum_api::{NodeId, ReadError, ReadLevel, WriteAck, WriteError};
use kvorum_consensus::net::peers::MessageKind;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Long enough for a test to act within one interval.
const INTERVAL_MS: u32 = 1_000;

async fn async_durable_cluster() -> ApCluster {
    let mut cluster = ApCluster::empty();
    cluster.map.lock().keyspaces.values_mut().for_each(|keyspace| keyspace.interval_ms = INTERVAL_MS);
    cluster.start_all().await;
    sleep(Duration::from_secs(1)).await;
    cluster
}

/// The receipt reports that no replica is durable. Writes block once an unsynced record is older than the interval.
#[tokio::test(start_paused = true)]
async fn write_is_acked_before_fsync_within_the_interval() {
    let cluster = async_durable_cluster().await;
    cluster.stall(&[1, 2, 3], true);
    let began = Instant::now();
    let receipt = cluster.put(1, "k", "v", WriteAck::Quorum).await.unwrap().receipt;
    assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
    assert_eq!((receipt.durable_replicas, receipt.at_risk), (0, Some(Duration::from_millis(INTERVAL_MS.into()))));
    assert_eq!(cluster.get(2, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("v"));
    sleep(Duration::from_millis(u64::from(INTERVAL_MS) + 100)).await;
    let held = cluster.put(1, "k", "later", WriteAck::Quorum).await.unwrap_err();
    assert!(matches!(held, WriteError::DeadlineExceeded { .. } | WriteError::NotAcknowledged { .. }), "{held}");
    cluster.stall(&[1, 2, 3], false);
    cluster.wait_converged().await;
    cluster.put(1, "k", "on", WriteAck::Quorum).await.unwrap();
}

/// Nodes 1 and 2 have a write in memory, and 2 loses it. Without node 1, no quorum read may report it missing.
#[tokio::test(start_paused = true)]
async fn replica_is_excluded_from_quorums_after_unclean_restart_until_repaired() {
    let mut cluster = async_durable_cluster().await;
    cluster.put(1, "old", "v", WriteAck::All).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    cluster.network.cut(&[3]);
    wait_until("3 is lost", || cluster.nodes[&1].liveness().is_lost(NodeId(3))).await;
    cluster.stall(&[2], true);
    cluster.put(1, "k", "v", WriteAck::Quorum).await.unwrap();
    cluster.crash(2).await;
    cluster.machines[&2].journal.stall(false);
    cluster.network.heal();
    cluster.network.cut(&[1]);
    cluster.start(2).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.get(2, "k", ReadLevel::One).await.unwrap(), None, "it is lost here");
    assert_eq!(cluster.get(2, "old", ReadLevel::One).await.unwrap().as_deref(), Some("v"));
    for id in [2, 3] {
        let refused = cluster.get(id, "k", ReadLevel::Quorum).await.unwrap_err();
        assert!(matches!(refused, ReadError::NoQuorum { .. } | ReadError::Stopped { .. }), "node {id}: {refused}");
        let unacknowledged = cluster.put(id, "other", "v", WriteAck::Quorum).await.unwrap_err();
        let cause = if id == 2 { "is being repaired" } else { "awaits repair after a crash" };
        for error in [refused.to_string(), unacknowledged.to_string()] {
            assert!(error.contains(cause), "node {id}: {error}");
        }
    }
    cluster.network.heal();
    cluster.wait_converged().await;
    for id in 1..=3 {
        assert_eq!(cluster.get(id, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("v"), "node {id}");
    }
}

#[tokio::test(start_paused = true)]
async fn replica_counts_at_once_after_clean_shutdown() {
    let mut cluster = async_durable_cluster().await;
    cluster.put(1, "k", "v", WriteAck::All).await.unwrap();
    cluster.stop(2).await;
    cluster.network.cut(&[1]);
    cluster.start(2).await;
    wait_until("nodes 2 and 3 are connected", || !cluster.nodes[&3].liveness().is_lost(NodeId(2))).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.get(2, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("v"));
}

/// Writes that reached no disk are lost, the rest survive, and the shard is usable again.
#[tokio::test(start_paused = true)]
async fn replicas_converge_after_all_lose_power() {
    let mut cluster = async_durable_cluster().await;
    cluster.put(1, "old", "v", WriteAck::All).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    cluster.stall(&[1, 2, 3], true);
    cluster.put(1, "young", "v", WriteAck::Quorum).await.unwrap();
    for id in 1..=3 {
        cluster.crash(id).await;
        cluster.machines[&id].journal.stall(false);
    }
    cluster.start_all().await;
    cluster.wait_converged().await;
    wait_until("all count again", || (1..=3).all(|id| cluster.replica(id).blocked_reason().is_none())).await;
    sleep(Duration::from_secs(15)).await;
    assert_eq!(cluster.get(2, "old", ReadLevel::Quorum).await.unwrap().as_deref(), Some("v"));
    assert_eq!(cluster.get(3, "young", ReadLevel::Quorum).await.unwrap(), None);
    cluster.put(3, "young", "again", WriteAck::All).await.unwrap();
}

/// Node 1 has restarted and knows no boot of node 2. The announcement reaches it during a repair, which ends with a
/// handover that node 2 does not count. The shard is empty, so that handover is not refused either.
#[tokio::test(start_paused = true)]
async fn restart_that_is_announced_during_a_repair_gets_its_own() {
    let mut cluster = async_durable_cluster().await;
    cluster.network.delay_replies(MessageKind::Digest, Duration::from_secs(15));
    cluster.crash(2).await;
    cluster.start(2).await;
    sleep(Duration::from_secs(2)).await;
    cluster.stop(1).await;
    cluster.start(1).await;
    sleep(Duration::from_secs(12)).await;
    assert!(cluster.replica(2).needs_repair());
    cluster.network.heal();
    wait_until("node 2 is repaired", || !cluster.replica(2).needs_repair()).await;
    cluster.put(2, "k", "v", WriteAck::All).await.unwrap();
}
