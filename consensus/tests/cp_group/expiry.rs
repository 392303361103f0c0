//! Tests of TTL expiry by logged time.

use super::fixture::GroupCluster;
use crate::support::{context, put};
use kvorum_api::ReadLevel;
use kvorum_consensus::Replicator;
use kvorum_storage::cp_shard::ScanRange;
use std::time::Duration;
use tokio::time::Instant;

/// On an idle shard whose leader crashed, the key expires on every node within a second of its TTL.
#[tokio::test(start_paused = true)]
async fn key_expires_on_idle_shard_after_leader_crash() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let written = Instant::now();
    cluster.group(leader).write(put("k", "v", Some(10_000)), context(5_000)).await.unwrap();
    cluster.converged().await;
    cluster.crash(leader).await;
    cluster.leader().await;
    tokio::time::sleep_until(written + Duration::from_millis(9_900)).await;
    for node in cluster.running.keys() {
        let found = cluster.get(*node, "k", ReadLevel::Local).await.unwrap();
        assert!(found.entry.is_some(), "a time to live is a minimum");
    }
    tokio::time::sleep_until(written + Duration::from_millis(11_000)).await;
    for node in cluster.running.keys() {
        let found = cluster.get(*node, "k", ReadLevel::Local).await.unwrap();
        assert!(found.entry.is_none(), "gone on node {node}");
    }
}

/// A linearizable read advances the logged time even if no background task has.
#[tokio::test(start_paused = true)]
async fn first_read_after_idle_period_misses_expired_keys() {
    let mut cluster = GroupCluster::new();
    cluster.has_background_tasks = false;
    cluster.start_all().await;
    cluster.bootstrap().await;
    let leader = cluster.leader().await;
    cluster.group(leader).write(put("k", "v", Some(2_000)), context(5_000)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    let local = cluster.get(leader, "k", ReadLevel::Local).await.unwrap();
    assert!(local.entry.is_some(), "the expiry is not logged yet");
    let found = cluster.get(leader, "k", ReadLevel::Linearizable).await.unwrap();
    assert!(found.entry.is_none());
}

#[tokio::test(start_paused = true)]
async fn linearizable_read_logs_the_time_only_if_it_meets_a_due_row() {
    const LEVEL: ReadLevel = ReadLevel::Linearizable;
    let mut cluster = GroupCluster::new();
    cluster.has_background_tasks = false;
    cluster.start_all().await;
    cluster.bootstrap().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    let follower = cluster.group(leader % 3 + 1);
    group.write(put("lasting", "v", None), context(5_000)).await.unwrap();
    for read in ["get", "get_many", "scan", "barrier", "follower's barrier"] {
        let written = group.write(put("due", "v", Some(100)), context(5_000)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
        let other = cluster.get(leader, "lasting", LEVEL).await.unwrap();
        assert_eq!(other.receipt.position, written.receipt.position, "a row without expiry costs no entry");
        assert!(cluster.get(leader, "due", ReadLevel::Local).await.unwrap().entry.is_some());
        match read {
            "get" => assert!(cluster.get(leader, "due", LEVEL).await.unwrap().entry.is_none()),
            "get_many" => drop(group.get_many(vec!["lasting".into(), "due".into()], LEVEL, context(5_000)).await),
            "scan" => drop(group.scan(ScanRange::default(), LEVEL, context(5_000)).await.unwrap()),
            "barrier" => drop(group.read_barrier(LEVEL, context(5_000)).await.unwrap()),
            _ => drop(follower.read_barrier(LEVEL, context(5_000)).await.unwrap()),
        }
        assert!(cluster.get(leader, "due", ReadLevel::Local).await.unwrap().entry.is_none(), "{read}");
    }
}
