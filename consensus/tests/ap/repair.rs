//! Tests of local quorums, lost-update counting, forced full repair and quorum scans.

use super::fixture::{ApCluster, delete};
use crate::support::{context, put, wait_until};
use kvorum_api::{NodeId, ReadError, ReadLevel, WriteAck, WriteError};
use kvorum_consensus::{
    Replicator as _,
    net::peers::MessageKind,
    replicator::{RepairStatus, Rows},
};
use kvorum_storage::cp_shard::ScanRange;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::sleep;

async fn cut_off(cluster: &ApCluster, alone: u64) {
    cluster.network.cut(&[alone]);
    let sees_it = || (1..=3).filter(|id| *id != alone).all(|id| cluster.nodes[&id].liveness().is_lost(NodeId(alone)));
    wait_until("the loss is seen", sees_it).await;
    let is_alone = || (1..=3).filter(|id| *id != alone).all(|id| cluster.nodes[&alone].liveness().is_lost(NodeId(id)));
    wait_until("the isolated node sees the others as down", is_alone).await;
}

fn repair_status(cluster: &ApCluster, id: u64) -> RepairStatus {
    cluster.replica(id).status().repair.expect("the shard has no leader")
}

fn lost_updates(cluster: &ApCluster) -> u64 {
    (1..=3).map(|id| repair_status(cluster, id).lost_updates).sum()
}

/// Nodes 1 and 2 are in one zone, 3 is in another.
#[tokio::test(start_paused = true)]
async fn local_quorum_needs_no_replica_in_another_zone() {
    let mut cluster = ApCluster::empty();
    for node in cluster.map.lock().nodes.values_mut() {
        node.zone = if node.node == NodeId(3) { "far" } else { "near" }.to_owned();
    }
    cluster.start_all().await;
    sleep(Duration::from_secs(1)).await;
    cut_off(&cluster, 3).await;
    let written = cluster.put(1, "k", "near", WriteAck::LocalQuorum).await.unwrap();
    assert!(written.receipt.durable_replicas >= 2, "{:?}", written.receipt);
    assert_eq!(written.receipt.ack, Some(WriteAck::LocalQuorum));
    cluster.put(3, "k", "far", WriteAck::LocalQuorum).await.unwrap();
    cluster.network.cut_pair(1, 2);
    wait_until("the neighbour is lost", || cluster.nodes[&1].liveness().is_lost(NodeId(2))).await;
    let refused = cluster.put(1, "k", "alone", WriteAck::LocalQuorum).await.unwrap_err();
    assert!(matches!(refused, WriteError::TooFewReplicas { living: 1, replicas: 2, .. }), "{refused}");
    assert!(refused.to_string().contains("1 of 2 replicas within reach of its zone"), "{refused}");
    cluster.network.heal();
    cluster.wait_converged().await;
}

/// Of two concurrent writes one is lost and counted once, whichever node wrote last.
#[tokio::test(start_paused = true)]
async fn concurrent_overwrite_counts_one_lost_update() {
    for last in [1, 2] {
        let cluster = ApCluster::start_lww().await;
        for id in [1, 2, 3, 1] {
            cluster.put(id, "k", "known", WriteAck::All).await.unwrap();
        }
        cut_off(&cluster, 1).await;
        for id in [3 - last, last] {
            cluster.put(id, "k", &format!("by {id}"), WriteAck::One).await.unwrap();
            sleep(Duration::from_millis(50)).await;
        }
        cluster.put(2, "other", "v", WriteAck::Quorum).await.unwrap();
        assert_eq!(lost_updates(&cluster), 0, "not detected yet");
        cluster.network.heal();
        cluster.wait_converged().await;
        wait_until("it is counted", || lost_updates(&cluster) > 0).await;
        sleep(Duration::from_secs(30)).await;
        assert_eq!(lost_updates(&cluster), 1, "node {last} wrote last");
        assert_eq!(cluster.get(3, "k", ReadLevel::One).await.unwrap(), Some(format!("by {last}")));
    }
}

/// Nothing differs, so no rows are sent.
#[tokio::test(start_paused = true)]
async fn forced_full_repair_compares_all_peers() {
    let cluster = ApCluster::start_lww().await;
    for number in 0..300 {
        cluster.put(1, &format!("k{number:03}"), "v", WriteAck::All).await.unwrap();
    }
    let are_in_sync = || (1..=3).all(|id| repair_status(&cluster, id).peers.iter().all(|other| other.is_in_sync));
    wait_until("all replicas are in sync", are_in_sync).await;
    let digests = cluster.network.departed(MessageKind::Digest);
    let stores = cluster.network.departed(MessageKind::Replicate);
    let shards = cluster.map.lock().shards.keys().copied().collect::<BTreeSet<_>>();
    for id in 1..=3 {
        assert_eq!(cluster.nodes[&id].repair(&shards).await.unwrap().len(), 1);
        assert!(repair_status(&cluster, id).peers.iter().all(|other| other.needs_full_repair && !other.is_in_sync));
    }
    assert!(cluster.nodes[&1].repair(&BTreeSet::new()).await.unwrap().is_empty());
    wait_until("all replicas are in sync again", are_in_sync).await;
    assert!(cluster.network.departed(MessageKind::Digest) >= digests + 6, "every pair compared digests");
    assert_eq!(cluster.network.departed(MessageKind::Replicate), stores + 6, "one vector handover per full repair");
    assert!(
        repair_status(&cluster, 1).peers.iter().all(|other| other.sent_bytes > 0 && other.compared_bytes.is_none())
    );
}

async fn all(mut rows: Box<dyn Rows>) -> Vec<(String, String)> {
    let mut all = Vec::new();
    loop {
        let next = rows.next(1_000, 100).await.expect("a quorum is available");
        if next.is_empty() {
            return all;
        }
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("tests write words");
        all.extend(
            next.iter()
                .map(|row| (text(&row.key), text(row.entry.value.as_ref().expect("a scan returns no tombstones")))),
        );
    }
}

/// Nodes 1 and 3 each miss some writes; a quorum scan still returns all acknowledged ones, in order.
#[tokio::test(start_paused = true)]
async fn quorum_scan_returns_all_quorum_writes() {
    let cluster = ApCluster::start_lww().await;
    let mut expected = Vec::new();
    for number in 0..1_300 {
        cluster.put(1, &format!("k{number:04}"), "old", WriteAck::All).await.unwrap();
    }
    // The partition stays, so only the scan can repair the missed writes.
    cluster.network.cut_pair(1, 3);
    wait_until("nodes 1 and 3 see each other as down", || {
        cluster.nodes[&1].liveness().is_lost(NodeId(3)) && cluster.nodes[&3].liveness().is_lost(NodeId(1))
    })
    .await;
    for number in 0..1_300 {
        let key = format!("k{number:04}");
        let by = if number % 2 == 0 { 1 } else { 3 };
        match number % 100 {
            5 => drop(cluster.write(by, delete(&key), WriteAck::Quorum).await.unwrap()),
            7 => {
                cluster.put(by, &key, "new", WriteAck::Quorum).await.unwrap();
                expected.push((key, "new".to_owned()));
            }
            8 => {
                cluster.write(by, put(&key, "short", Some(1)), WriteAck::Quorum).await.unwrap();
            }
            _ => expected.push((key, "old".to_owned())),
        }
    }
    sleep(Duration::from_millis(5)).await;
    for (id, reverse) in [(1, false), (3, true), (2, false)] {
        let range = ScanRange { reverse, ..ScanRange::default() };
        let rows = cluster.replica(id).scan(range, ReadLevel::Quorum, context(5_000)).await.unwrap();
        assert_eq!(rows.receipt().level, Some(ReadLevel::Quorum));
        let mut found = all(rows).await;
        if reverse {
            found.reverse();
        }
        assert!(found == expected, "node {id}: {} rows of {}", found.len(), expected.len());
    }
    let range = ScanRange { start: "k0100".into(), end: Some("k0110".into()), reverse: true, keys_only: true };
    let mut some = cluster.replica(2).scan(range, ReadLevel::All, context(5_000)).await.unwrap();
    let some = some.next(usize::MAX, usize::MAX).await.unwrap();
    let keys: Vec<&[u8]> = some.iter().map(|row| &row.key[..]).collect();
    assert_eq!(keys, [b"k0109", b"k0107", b"k0106", b"k0104", b"k0103", b"k0102", b"k0101", b"k0100"]);
    assert!(some.iter().all(|row| row.entry.value.as_ref().is_some_and(bytes::Bytes::is_empty)));
    let refused = cluster.replica(1).scan(ScanRange::default(), ReadLevel::All, context(1_000)).await;
    assert!(matches!(refused.err(), Some(ReadError::NoQuorum { .. })), "one is out of reach");
}
