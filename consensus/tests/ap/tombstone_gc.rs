//! Tests of tombstone garbage collection: tombstones go once all replicas have them, and deleted keys never reappear.

use super::fixture::{ApCluster, delete, session_after};
use crate::support::{put, wait_until};
use kvorum_api::{ReadLevel, WriteAck};
use kvorum_consensus::{net::peers::MessageKind, node::Timing};
use kvorum_storage::ap_shard::NEVER;
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::sleep;

const GC_GRACE: Duration = Duration::from_secs(30);

async fn cluster_with_short_gc_grace() -> ApCluster {
    let mut cluster = ApCluster::empty();
    cluster.timing = Timing { gc_grace: GC_GRACE, ..Timing::default() };
    for id in 1..=3 {
        cluster.start(id).await;
    }
    sleep(Duration::from_secs(1)).await;
    cluster
}

/// Counts the stored rows, including tombstones that repair would skip.
fn rows(cluster: &ApCluster, id: u64) -> usize {
    let replica = cluster.replica(id);
    let entry = |number: usize| {
        replica.shard().entry(format!("k{number}").as_bytes()).expect("the in-memory engine does not fail")
    };
    let is_there = |number: &usize| entry(*number).is_some();
    (0..20).filter(is_there).count()
}

#[tokio::test(start_paused = true)]
async fn tombstones_are_collected_everywhere_and_gc_goes_idle() {
    let cluster = cluster_with_short_gc_grace().await;
    for number in 0..20 {
        cluster.put(1 + number % 3, &format!("k{number}"), "v", WriteAck::Quorum).await.unwrap();
    }
    for number in 0..10 {
        cluster.write(1 + number % 3, delete(&format!("k{number}")), WriteAck::Quorum).await.unwrap();
    }
    cluster.write(2, put("k10", "short", Some(5_000)), WriteAck::Quorum).await.unwrap();
    sleep(GC_GRACE / 2).await;
    assert_eq!([rows(&cluster, 1), rows(&cluster, 2), rows(&cluster, 3)], [20; 3], "it is too early");
    wait_until("the tombstones are collected", || (1..=3).all(|id| rows(&cluster, id) == 9)).await;
    cluster.wait_converged().await;
    assert!((1..=3).all(|id| cluster.replica(id).shard().gc_due() == NEVER));
    let gc_messages = || cluster.network.departed(MessageKind::GcFence);
    let before = gc_messages();
    sleep(Duration::from_secs(120)).await;
    assert_eq!(gc_messages(), before, "nothing is left to collect");
    assert_eq!(cluster.get(2, "k3", ReadLevel::All).await.unwrap(), None);
    assert_eq!(cluster.get(2, "k13", ReadLevel::All).await.unwrap().as_deref(), Some("v"));
}

/// A replica that is down still holds the deleted value, so the tombstone must stay until it returns.
#[tokio::test(start_paused = true)]
async fn down_replica_blocks_gc_and_resurrects_nothing() {
    let mut cluster = cluster_with_short_gc_grace().await;
    cluster.put(3, "k1", "v", WriteAck::All).await.unwrap();
    cluster.crash(3).await;
    cluster.write(1, delete("k1"), WriteAck::Quorum).await.unwrap();
    sleep(10 * GC_GRACE).await;
    assert_eq!([rows(&cluster, 1), rows(&cluster, 2)], [1; 2], "the tombstone is still needed");
    cluster.start(3).await;
    wait_until("the tombstone is collected", || (1..=3).all(|id| rows(&cluster, id) == 0)).await;
    cluster.wait_converged().await;
    assert_eq!(cluster.get(3, "k1", ReadLevel::All).await.unwrap(), None);
}

/// The GC fence is durable, so writes after a restart get stamps above it.
#[tokio::test(start_paused = true)]
async fn gc_watermark_survives_restarts_and_writes_continue() {
    let mut cluster = cluster_with_short_gc_grace().await;
    for round in 0..4 {
        for number in 0..5 {
            cluster.put(1, &format!("k{number}"), "v", WriteAck::Quorum).await.unwrap();
            cluster.write(2, delete(&format!("k{number}")), WriteAck::Quorum).await.unwrap();
        }
        let id = 1 + round % 3;
        cluster.crash(id).await;
        cluster.start(id).await;
        sleep(Duration::from_secs(1)).await;
        wait_until("the tombstones are collected", || (1..=3).all(|id| rows(&cluster, id) == 0)).await;
        cluster.crash(id).await;
        cluster.start(id).await;
        sleep(Duration::from_secs(1)).await;
    }
    cluster.put(1, "k1", "again", WriteAck::All).await.unwrap();
    cluster.wait_converged().await;
    assert_eq!(cluster.get(3, "k1", ReadLevel::One).await.unwrap().as_deref(), Some("again"));
}

/// Each boot is a new actor, but version vectors stay bounded. A session that saw a retired actor's write is still
/// served.
#[tokio::test(start_paused = true)]
async fn old_actors_are_retired_from_version_vectors() {
    let mut cluster = cluster_with_short_gc_grace().await;
    let mut first = None;
    for round in 0..12 {
        let id = 1 + round % 3;
        let written = cluster.put(id, &format!("k{round}"), "v", WriteAck::Quorum).await.unwrap();
        first.get_or_insert(written.receipt);
        cluster.crash(id).await;
        cluster.start(id).await;
        sleep(Duration::from_secs(1)).await;
    }
    let stale_actors = |id| cluster.replica(id).shard().vector().stale_actor_count();
    assert_eq!([stale_actors(1), stale_actors(2), stale_actors(3)], [9; 3], "four boots of each node have written");
    sleep(GC_GRACE).await;
    wait_until("old actors are retired", || (1..=3).all(|id| stale_actors(id) <= 8)).await;
    cluster.wait_converged().await;
    let first = first.expect("twelve were written");
    for id in 1..=3 {
        let found = cluster.read(id, "k0", ReadLevel::Session, session_after(&first)).await.unwrap();
        assert_eq!(found.entry.and_then(|entry| entry.value).as_deref(), Some(&b"v"[..]));
        cluster.put(id, "k0", "v", WriteAck::All).await.unwrap();
    }
    cluster.wait_converged().await;
}

/// Node 1 has the lowest replica id, so it is the one that sets the watermark.
#[tokio::test(start_paused = true)]
async fn node_that_boots_hours_ahead_collects_nothing() {
    let mut cluster = cluster_with_short_gc_grace().await;
    cluster.write(2, put("k1", "v", Some(3_600_000)), WriteAck::All).await.unwrap();
    cluster.crash(1).await;
    cluster.machines[&1].ahead_ms.store(7_200_000, Ordering::SeqCst);
    cluster.start(1).await;
    sleep(4 * GC_GRACE).await;
    assert_eq!([rows(&cluster, 1), rows(&cluster, 2), rows(&cluster, 3)], [1; 3]);
    cluster.put(2, "k2", "no fence from the future is in its way", WriteAck::All).await.unwrap();
}
