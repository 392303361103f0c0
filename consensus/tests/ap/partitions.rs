//! Tests of AP shards under partitions, crashes and restarts.

use super::fixture::{ApCluster, delete, session_after};
use crate::support::{context, wait_until};
use kvorum_api::{Effect, NodeId, ReadError, ReadLevel, WriteAck, WriteError};
use kvorum_consensus::net::peers::MessageKind;
use std::time::Duration;
use tokio::time::sleep;

async fn wait_lost(cluster: &ApCluster, by: u64, lost: u64) {
    wait_until("the loss is seen", || cluster.nodes[&by].liveness().is_lost(NodeId(lost))).await;
}

/// The minority side refuses quorum writes before writing anything.
#[tokio::test(start_paused = true)]
async fn both_sides_of_a_partition_serve_and_agree_afterwards() {
    let cluster = ApCluster::start_lww().await;
    cluster.put(1, "old", "v", WriteAck::All).await.unwrap();
    cluster.network.cut(&[1]);
    for (by, lost) in [(1, 2), (1, 3), (2, 1)] {
        wait_lost(&cluster, by, lost).await;
    }
    cluster.put(1, "small", "side", WriteAck::One).await.unwrap();
    let refused = cluster.put(1, "small", "refused", WriteAck::Quorum).await.unwrap_err();
    assert!(matches!(refused, WriteError::TooFewReplicas { living: 1, replicas: 3, .. }), "{refused}");
    assert_eq!(refused.effect(), Effect::None);
    assert!(matches!(cluster.get(1, "old", ReadLevel::Quorum).await, Err(ReadError::NoQuorum { .. })));
    assert_eq!(cluster.get(1, "old", ReadLevel::One).await.unwrap().as_deref(), Some("v"));
    cluster.put(2, "large", "side", WriteAck::Quorum).await.unwrap();
    cluster.put(2, "both", "large", WriteAck::Quorum).await.unwrap();
    cluster.put(1, "both", "small", WriteAck::One).await.unwrap();
    cluster.network.heal();
    cluster.wait_converged().await;
    for id in 1..=3 {
        for (key, value) in [("small", "side"), ("large", "side"), ("both", "small")] {
            assert_eq!(cluster.get(id, key, ReadLevel::One).await.unwrap().as_deref(), Some(value), "node {id}, {key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn delete_during_downtime_is_not_undone() {
    let mut cluster = ApCluster::start_lww().await;
    cluster.put(3, "k", "v", WriteAck::All).await.unwrap();
    cluster.crash(3).await;
    cluster.write(1, delete("k"), WriteAck::Quorum).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    cluster.start(3).await;
    assert_eq!(cluster.get(3, "k", ReadLevel::One).await.unwrap().as_deref(), Some("v"), "it has just come back");
    cluster.wait_converged().await;
    for id in 1..=3 {
        assert_eq!(cluster.get(id, "k", ReadLevel::One).await.unwrap(), None, "node {id}");
    }
}

#[tokio::test(start_paused = true)]
async fn hints_survive_coordinator_crash() {
    let mut cluster = ApCluster::start_lww().await;
    cluster.network.cut_pair(1, 3);
    cluster.network.cut_pair(2, 3);
    wait_lost(&cluster, 1, 3).await;
    for number in 0..50 {
        cluster.put(1, &format!("k{number}"), "v", WriteAck::Quorum).await.unwrap();
    }
    cluster.crash(1).await;
    // Node 2 stays down too, so only the coordinator's hints can deliver the writes.
    cluster.crash(2).await;
    cluster.network.heal();
    cluster.start(1).await;
    wait_until("the hints are replayed", || cluster.entries(3).len() == 50).await;
    cluster.start(2).await;
    cluster.wait_converged().await;
}

/// The coordinator crashes after reaching one peer, which then passes the write on through anti-entropy.
#[tokio::test(start_paused = true)]
async fn write_reaches_all_replicas_after_coordinator_crash() {
    let mut cluster = ApCluster::start_lww().await;
    cluster.network.cut_pair(1, 3);
    let written = cluster.put(1, "k", "v", WriteAck::Quorum).await.unwrap();
    cluster.crash(1).await;
    cluster.network.heal();
    wait_until("the other survivor has it", || !cluster.entries(3).is_empty()).await;
    let session = session_after(&written.receipt);
    assert!(cluster.read(3, "k", ReadLevel::Session, session).await.unwrap().entry.is_some());
    cluster.start(1).await;
    cluster.wait_converged().await;
}

/// A failed acknowledgement changes only the response to the client; the write still spreads.
#[tokio::test(start_paused = true)]
async fn unacknowledged_write_has_unknown_effect_and_spreads() {
    let cluster = ApCluster::start_lww().await;
    cluster.network.lose_requests(MessageKind::Replicate, 2);
    let error = cluster.put(1, "k", "v", WriteAck::Quorum).await.unwrap_err();
    assert!(matches!(error, WriteError::NotAcknowledged { durable: 1, replicas: 3, .. }), "{error}");
    assert_eq!(error.effect(), Effect::Unknown);
    cluster.wait_converged().await;
    assert_eq!(cluster.get(3, "k", ReadLevel::One).await.unwrap().as_deref(), Some("v"));
}

#[tokio::test(start_paused = true)]
async fn replicas_in_sync_send_no_repair_messages() {
    let cluster = ApCluster::start_lww().await;
    cluster.put(1, "k", "v", WriteAck::All).await.unwrap();
    cluster.wait_converged().await;
    sleep(Duration::from_secs(5)).await;
    let repair_messages = || {
        let kinds = [MessageKind::Replicate, MessageKind::GetVector, MessageKind::Digest, MessageKind::Versions];
        kinds.map(|kind| cluster.network.departed(kind))
    };
    let before = repair_messages();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(repair_messages(), before);
    assert_eq!(cluster.get(2, "k", ReadLevel::All).await.unwrap().as_deref(), Some("v"));
    let _ = context(1);
}

/// Replayed entries carry their dots, so a replica that received only part of the hints still detects that its peers
/// lack them.
#[tokio::test(start_paused = true)]
async fn partially_replayed_hints_reach_all_replicas() {
    let mut cluster = ApCluster::start_lww().await;
    cluster.network.cut(&[1]);
    for lost in [2, 3] {
        wait_lost(&cluster, 1, lost).await;
    }
    for number in 0..700 {
        cluster.put(1, &format!("k{number:03}"), "v", WriteAck::One).await.unwrap();
    }
    // Node 1 reaches node 2, replays the first batch of hints, and crashes.
    cluster.network.heal();
    cluster.network.cut_pair(1, 3);
    cluster.network.delay(1, 2, Duration::from_millis(100));
    wait_until("a part has arrived", || !cluster.entries(2).is_empty()).await;
    cluster.network.lose_requests(MessageKind::Replicate, u32::MAX);
    cluster.crash(1).await;
    sleep(Duration::from_secs(1)).await;
    cluster.network.lose_requests(MessageKind::Replicate, 0);
    assert!(cluster.entries(3).is_empty());
    let part = cluster.entries(2).len();
    assert!((1..700).contains(&part), "{part}");
    cluster.network.heal();
    cluster.wait_converged().await;
    assert_eq!(cluster.entries(3).len(), part);
    cluster.start(1).await;
    cluster.wait_converged().await;
    assert_eq!(cluster.entries(3).len(), 700);
}
