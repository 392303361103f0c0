//! Tests of a replica whose version vector has overflowed, and whose coordinator dies before it hands over its dots.

use super::fixture::{ApCluster, session_after};
use crate::support::{context, text_of, wait_until};
use kvorum_api::{NodeId, ReadLevel, WriteAck};
use kvorum_consensus::{Lane, Replicator as _};
use kvorum_storage::{ap_shard::RUNS_MAX, cp_shard::ScanRange};
use std::time::Duration;
use tokio::time::sleep;

/// Node 1 is down. It wrote the key `w` at quorum with node 3, whose vector had no room for the dot.
async fn start_with_trimmed_write() -> ApCluster {
    let mut cluster = super::write_order::start().await;
    cluster.network.cut(&[3]);
    wait_until("the loss is seen", || cluster.nodes[&1].liveness().is_lost(NodeId(3))).await;
    // Hints are replayed in key order, which leaves a gap after every dot.
    for number in 0..1_100 {
        cluster
            .put(1, &format!("{}-{number:04}", number % 2), "v", WriteAck::Quorum)
            .await
            .expect("two replicas are up");
    }
    cluster.network.heal();
    cluster.network.cut_pair(2, 3);
    cluster.network.delay_lane(1, 3, Lane::Bulk, Duration::from_secs(2));
    wait_until("the vector is full", || cluster.replica(3).shard().vector().is_full(RUNS_MAX)).await;
    cluster.network.cut_pair(1, 2);
    cluster.put(1, "w", "v", WriteAck::Quorum).await.expect("node 3 acknowledges");
    cluster.crash(1).await;
    sleep(Duration::from_secs(3)).await;
    cluster.network.heal();
    assert!(!cluster.replica(3).shard().vector().has(cluster.entries(3)[&b"w"[..]].dot().expect("it has a dot")));
    assert!(!has_write(&cluster, 2));
    cluster
}

fn has_write(cluster: &ApCluster, id: u64) -> bool {
    cluster.replica(id).shard().entry(b"w").expect("in-memory read").is_some()
}

async fn assert_no_barrier_passes_before_repair(cluster: &ApCluster) {
    for _ in 0..600 {
        if cluster.replica(2).read_barrier(ReadLevel::Quorum, context(1_000)).await.is_ok() {
            assert!(has_write(cluster, 2), "a quorum query would miss an acknowledged write");
            return cluster.wait_converged().await;
        }
        sleep(Duration::from_millis(100)).await;
    }
    panic!("no barrier passes");
}

#[tokio::test(start_paused = true)]
async fn trimmed_write_reaches_the_other_survivor_before_its_quorum_query() {
    assert_no_barrier_passes_before_repair(&start_with_trimmed_write().await).await;
}

#[tokio::test(start_paused = true)]
async fn overflow_outlives_a_restart() {
    let mut cluster = start_with_trimmed_write().await;
    // A shutdown flushes, so no replay of the log finds the overflow again.
    cluster.stop(3).await;
    cluster.start(3).await;
    assert_no_barrier_passes_before_repair(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn session_that_scanned_a_trimmed_write_does_not_go_back() {
    let cluster = start_with_trimmed_write().await;
    let rows = cluster.replica(3).scan(ScanRange::default(), ReadLevel::Session, context(1_000)).await.unwrap();
    if let Ok(found) = cluster.read(2, "w", ReadLevel::Session, session_after(rows.receipt())).await {
        assert_eq!(text_of(found).as_deref(), Some("v"));
    }
    cluster.wait_converged().await;
    let found = cluster.read(2, "w", ReadLevel::Session, session_after(rows.receipt())).await.unwrap();
    assert_eq!(text_of(found).as_deref(), Some("v"));
}

#[tokio::test(start_paused = true)]
async fn point_read_keeps_the_gaps_of_a_vector_out_of_the_token() {
    let cluster = start_with_trimmed_write().await;
    assert!(cluster.replica(3).shard().vector().is_full(RUNS_MAX));
    let receipt = cluster.read(3, "w", ReadLevel::One, context(1_000)).await.unwrap().receipt;
    assert!(receipt.seen.has(cluster.entries(3)[&b"w"[..]].dot().unwrap()));
    assert!(receipt.seen.encoded_bytes() < 100, "{}", receipt.seen);
}
