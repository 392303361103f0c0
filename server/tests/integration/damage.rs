//! A flipped bit in a table file of a real node costs no row.

use crate::{
    backup::connect,
    cluster::{
        Cluster, calls, http,
        program::{kvctl, kvctl_at},
        wait_until,
    },
    rocks_salvage::flip_bit,
};
use kvorum_api::proto;
use std::{
    fs,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

const ROWS: usize = 300;

fn key(row: usize) -> String {
    format!("row{row:03}")
}

/// 1 KB that does not compress.
fn value(row: usize) -> Vec<u8> {
    let mut hasher = DefaultHasher::new();
    let next = |_| {
        row.hash(&mut hasher);
        hasher.finish().to_be_bytes()
    };
    (0..125).flat_map(next).collect()
}

async fn write_rows(cluster: &Cluster, shift: usize) {
    let keyspace = connect(cluster).keyspace("t").with_timeout(Duration::from_secs(60));
    for written in keyspace.put_many((0..ROWS).map(|row| (key(row), value(row + shift)))).await {
        written.unwrap();
    }
}

async fn assert_rows(cluster: &Cluster, shift: usize) {
    let keyspace = connect(cluster).keyspace("t").with_timeout(Duration::from_secs(60));
    for row in 0..ROWS {
        assert_eq!(keyspace.get(key(row)).await.unwrap().values(), [value(row + shift)], "row {row}");
    }
}

/// Fills the keyspace `t`, and restarts node 1 with a flipped bit in every file that has the value of `row`: among the
/// rows, and in the changelog.
async fn damaged_cluster(nodes: u64, flags: &[&str], row: usize) -> Cluster {
    damage(Cluster::start(nodes).await, flags, row).await
}

async fn damage(mut cluster: Cluster, flags: &[&str], row: usize) -> Cluster {
    kvctl(&cluster, &[&["keyspace", "create", "t"], flags].concat()).await.ok();
    write_rows(&cluster, 0).await;
    let sought = &value(row)[100..132];
    // A follower may not have applied the rows yet.
    for _ in 0..10 {
        cluster.node(1).stop().await;
        let mut is_damaged = false;
        for entry in fs::read_dir(cluster.node(1).data().join("engine/db")).unwrap() {
            let path = entry.unwrap().path();
            if let Some(offset) = fs::read(&path).unwrap().windows(sought.len()).position(|bytes| bytes == sought) {
                flip_bit(&path, offset as u64);
                is_damaged = true;
            }
        }
        cluster.node(1).start();
        cluster.node(1).ready().await;
        if is_damaged {
            return cluster;
        }
    }
    panic!("node 1 does not store the row");
}

async fn diagnosis_with(cluster: &Cluster, finding: &str) -> String {
    wait_until(finding, || async { Some(kvctl(cluster, &["doctor"]).await.out).filter(|out| out.contains(finding)) })
        .await
}

/// Waits for the repair, and checks that node 1 alone has every row after a crash.
async fn assert_repaired(cluster: &mut Cluster, level: &str) {
    diagnosis_with(cluster, "node 1 has repaired a damaged table file").await;
    assert_eq!(cluster.node(1).log_count("poisoned"), 0);
    cluster.node(1).kill();
    cluster.node(1).start();
    cluster.node(1).ready().await;
    for node in &mut cluster.nodes[1..] {
        if node.is_running() {
            node.kill();
        }
    }
    let scan = ["-k", "t", "scan", "--level", level, "--limit", "1000", "-o", "json"];
    let rows = kvctl_at(&[cluster.node(1).address()], &scan).await.ok().out;
    assert!((0..ROWS).all(|row| rows.contains(&key(row))), "{rows}");
}

#[tokio::test]
async fn scrub_finds_a_flipped_bit_and_the_node_rebuilds_its_replica() {
    let mut cluster = damaged_cluster(3, &[], 150).await;
    assert!(kvctl(&cluster, &["scrub", "--status"]).await.ok().out.contains("none"));
    let scrub = kvctl(&cluster, &["scrub"]).await;
    // A compaction may have been first.
    let is_found = scrub.code == 4 && scrub.out.contains("node 1: corruption in engine");
    assert!(is_found || cluster.node(1).log_count("engine is replaced") == 1, "{scrub:?}");
    assert_rows(&cluster, 0).await;
    diagnosis_with(&cluster, "node 1 has repaired").await;
    kvctl(&cluster, &["scrub"]).await.ok();
    assert_repaired(&mut cluster, "local").await;
}

#[tokio::test]
async fn scrub_finds_damage_in_the_rows_and_in_the_header_of_an_encrypted_table() {
    let encrypted = |_| "[encryption]\nkey_command = \"printf %064d 1\"\n".to_owned();
    for offset in [100_000, 10] {
        let mut cluster = Cluster::start_with(3, encrypted).await;
        kvctl(&cluster, &["keyspace", "create", "t"]).await.ok();
        write_rows(&cluster, 0).await;
        let scan = ["-k", "t", "scan", "--level", "local", "--limit", "1000", "--keys-only"];
        let first = [cluster.node(1).address()];
        let has_applied = || async { (kvctl_at(&first, &scan).await.out.lines().count() >= ROWS).then_some(()) };
        wait_until("node 1 to apply the rows", has_applied).await;
        cluster.node(1).stop().await;
        cluster.node(1).start();
        cluster.node(1).ready().await;
        for entry in fs::read_dir(cluster.node(1).data().join("engine/db")).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|it| it == "sst") && path.metadata().unwrap().len() > 200_000 {
                flip_bit(&path, offset);
            }
        }
        let scrub = kvctl(&cluster, &["scrub"]).await;
        let is_found = scrub.code == 4 && scrub.out.contains("node 1: corruption in engine");
        assert!(is_found || cluster.node(1).log_count("engine is replaced") == 1, "{scrub:?}");
        assert_rows(&cluster, 0).await;
        assert_repaired(&mut cluster, "local").await;
    }
}

/// The first row shares its block with the cluster map.
#[tokio::test]
async fn write_to_a_damaged_row_succeeds_while_another_node_is_down() {
    for row in [0, ROWS - 1] {
        let mut cluster = damaged_cluster(3, &["--changes", "new"], row).await;
        cluster.node(3).kill();
        write_rows(&cluster, 1).await;
        assert_rows(&cluster, 1).await;
        assert_repaired(&mut cluster, "local").await;
    }
}

#[tokio::test]
async fn ap_replica_restores_the_rows_that_a_read_or_a_write_meets() {
    for shift in [0, 1] {
        let mut cluster = damaged_cluster(3, &["--mode", "ap", "--read-level", "all", "--changes", "new"], 150).await;
        if shift > 0 {
            write_rows(&cluster, shift).await;
        }
        assert_rows(&cluster, shift).await;
        assert_repaired(&mut cluster, "one").await;
    }
}

#[tokio::test]
async fn only_replica_keeps_its_other_rows_until_its_keyspace_is_purged() {
    let mut cluster = damaged_cluster(1, &[], 150).await;
    let refused = kvctl(&cluster, &["-k", "t", "get", &key(150), "--timeout", "2s"]).await;
    assert!(refused.err.contains("corruption in engine"), "{refused:?}");
    assert!(diagnosis_with(&cluster, "it has no other replica").await.contains("node 1: damaged"));
    let (_, metrics) = http(cluster.node(1).ports.admin, "/metrics").unwrap();
    assert!(metrics.contains("kv_storage_damaged_state 1"));
    kvctl(&cluster, &["-k", "t", "-o", "json", "get", &key(10)]).await.ok();
    kvctl(&cluster, &["put", "other", "keyspace"]).await.ok();
    kvctl(&cluster, &["keyspace", "drop", "t", "--now", "--yes"]).await.ok();
    diagnosis_with(&cluster, "node 1 has repaired").await;
    kvctl(&cluster, &["get", "other"]).await.ok();
}

#[tokio::test]
async fn damaged_node_answers_scans_before_its_engine_is_replaced() {
    let slow_copy = "[balance]\nmove_bytes_per_second = \"64KiB\"\n[raft]\nsnapshot_chunk = \"64KiB\"\n";
    let cluster = Cluster::start_with(3, |id| if id == 1 { slow_copy.to_owned() } else { String::new() }).await;
    let cluster = damage(cluster, &["--mode", "ap", "--shard-by", "range", "--read-level", "one"], 150).await;
    kvctl(&cluster, &["scrub"]).await;
    let node = &cluster.nodes[0];
    let is_restored = || async { (node.log_count("rebuilt a damaged replica") > 0).then_some(()) };
    wait_until("the rows to be restored", is_restored).await;
    for reverse in [true, false] {
        let request = proto::ScanRequest { header: calls::header_of("t"), reverse, ..calls::scan() };
        let mut pages = node.kv().scan(request).await.unwrap().into_inner();
        let mut rows = 0;
        while let Some(page) = pages.message().await.unwrap() {
            rows += page.entries.len();
        }
        assert_eq!(rows, ROWS);
    }
}
