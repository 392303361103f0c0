//! Expiry by logged time (rules T2, T3).

use crate::cp_group::world::{GroupCluster, context, put_with_ttl};
use kvorum_api::ReadLevel;
use kvorum_consensus::Replicator;
use std::time::Duration;
use tokio::time::Instant;

/// Rule T3: in silence, with the leader killed: gone on every node within the TTL and a second of the next leader's
/// first second.
#[tokio::test(start_paused = true)]
async fn key_expires_on_idle_shard_after_leader_crash() {
    let mut cluster = GroupCluster::bootstrapped().await;
    let leader = cluster.leader().await;
    let written = Instant::now();
    cluster.group(leader).write(put_with_ttl("k", "v", Some(10_000)), context(5_000)).await.unwrap();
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

/// Rule T3: the first read of a leader brings logged time up to date, also when no chore has.
#[tokio::test(start_paused = true)]
async fn first_read_after_idle_period_misses_expired_keys() {
    let mut cluster = GroupCluster::new();
    cluster.has_background_tasks = false;
    cluster.start_all().await;
    cluster.bootstrap().await;
    let leader = cluster.leader().await;
    cluster.group(leader).write(put_with_ttl("k", "v", Some(2_000)), context(5_000)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    let local = cluster.get(leader, "k", ReadLevel::Local).await.unwrap();
    assert!(local.entry.is_some(), "nobody has logged that it is due");
    let found = cluster.get(leader, "k", ReadLevel::Linearizable).await.unwrap();
    assert!(found.entry.is_none());
}
