//! Tests of log purging in an AP replica.

use super::fixture::ApCluster;
use crate::support::SHARD;
use kvorum_api::{GroupId, WriteAck};
use kvorum_storage::{Engine as _, Journal as _};
use std::time::Duration;
use tokio::time::sleep;

/// A record is purged only once the engine has flushed it and all peers have acknowledged it.
#[tokio::test(start_paused = true)]
async fn log_is_purged_once_flushed_and_acknowledged() {
    let mut cluster = ApCluster::start_lww().await;
    let entries = |cluster: &ApCluster| cluster.journals[&1].group(GroupId::from(SHARD)).entries;
    for number in 0..300 {
        cluster.put(1, &format!("k{}", number % 7), "v", WriteAck::All).await.unwrap();
    }
    sleep(Duration::from_secs(3)).await;
    assert_eq!(entries(&cluster).unwrap().0, 1, "nothing was flushed");
    cluster.engines[&1].flush().unwrap();
    sleep(Duration::from_secs(3)).await;
    let (first, last) =
        entries(&cluster).expect("the last record's acknowledgement is persisted only with the next batch");
    assert!(first > 290 && last >= 300, "{first} to {last}");
    cluster.crash(1).await;
    cluster.start(1).await;
    cluster.wait_converged().await;
    assert_eq!(cluster.entries(1).len(), 7);
}

/// Hints come from the log, so they cannot cover what was purged while the peer was not a member.
#[tokio::test(start_paused = true)]
async fn dropped_peer_that_an_old_map_brings_back_gets_a_full_repair() {
    let mut cluster = ApCluster::start_lww().await;
    let old_map = cluster.map.lock().clone();
    let dropped = cluster.replica(3).id();
    cluster.crash(3).await;
    cluster
        .change(|map| {
            let shard = map.shards.get_mut(&SHARD).unwrap();
            shard.replicas.retain(|row| row.node.0 != 3);
            shard.epoch += 1;
        })
        .await;
    for number in 0..300 {
        cluster.put(1, &format!("k{}", number % 7), "v", WriteAck::All).await.unwrap();
    }
    cluster.engines[&1].flush().unwrap();
    sleep(Duration::from_secs(3)).await;
    assert!(cluster.journals[&1].group(GroupId::from(SHARD)).purged.is_some());
    cluster.crash(1).await;
    cluster.start_from(1, &old_map).await;
    assert!(cluster.replica(1).shard().state().hints[&dropped].needs_full_repair);
}
