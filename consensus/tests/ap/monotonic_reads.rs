//! Tests that what a quorum scan or query has shown is found by the reads after it.

use super::fixture::{ApCluster, session_after, with_ack};
use crate::support::{context, put, text_of};
use kvorum_api::{ReadLevel, WriteAck};
use kvorum_consensus::{Replicator as _, net::peers::MessageKind};
use kvorum_storage::cp_shard::ScanRange;
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn session_token_of_a_quorum_scan_covers_every_page() {
    let cluster = ApCluster::start_lww().await;
    let commands = (0..600).map(|number| put(&format!("k{number:03}"), "old", None)).collect();
    assert!(cluster.replica(1).write_many(commands, with_ack(WriteAck::All)).await.iter().all(Result::is_ok));
    let mut scan = cluster.replica(2).scan(ScanRange::default(), ReadLevel::Quorum, context(5_000)).await.unwrap();
    cluster.network.cut_pair(1, 3);
    cluster.put(1, "k599", "new", WriteAck::Quorum).await.unwrap();
    cluster.network.cut(&[3]);
    let mut last = None;
    while let Some(row) = scan.next(usize::MAX, usize::MAX).await.unwrap().pop() {
        last = row.entry.value;
    }
    assert_eq!(last.unwrap(), "new");
    cluster.network.heal();
    let found = cluster.read(3, "k599", ReadLevel::Session, session_after(scan.receipt())).await.unwrap();
    assert_eq!(text_of(found).as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn local_rows_are_confirmed_only_once_enough_replicas_have_them() {
    let cluster = ApCluster::start_lww().await;
    let replica = cluster.replica(1);
    let is_confirmed = |level| replica.confirm_local_reads(level, context(5_000));
    cluster.network.lose_requests(MessageKind::Replicate, u32::MAX);
    cluster.put(1, "k", "v", WriteAck::One).await.unwrap();
    assert!(is_confirmed(ReadLevel::One).await);
    assert!(!is_confirmed(ReadLevel::Quorum).await);
    // Node 2 repairs its own copy.
    cluster.network.cut_pair(2, 3);
    cluster.get(2, "k", ReadLevel::Quorum).await.unwrap();
    assert!(is_confirmed(ReadLevel::Quorum).await);
    assert!(!is_confirmed(ReadLevel::All).await);
}

#[tokio::test(start_paused = true)]
async fn quorum_read_does_not_wait_for_the_repair_of_a_stalled_disk() {
    let cluster = ApCluster::start_lww().await;
    cluster.machines[&2].journal.stall(true);
    cluster.network.delay(1, 3, Duration::from_millis(10));
    cluster.put(1, "k", "v", WriteAck::Quorum).await.unwrap();
    let began = tokio::time::Instant::now();
    assert_eq!(cluster.get(1, "k", ReadLevel::Quorum).await.unwrap().as_deref(), Some("v"));
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
}
