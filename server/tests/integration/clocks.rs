//! One node boots with a clock that is hours wrong: no data is lost.

use crate::cluster::{
    Cluster,
    program::{kvctl, kvctl_at},
    wait_until,
};
use std::time::Duration;
use tokio::time::sleep;

const KEYS: usize = 12;

fn reboot_with_offset(cluster: &mut Cluster, id: u64, offset: &str) {
    let configuration = cluster.configuration(&format!("[fault]\nclock_offset = \"{offset}\"\n"));
    let node = cluster.node(id);
    node.kill();
    node.configure(&configuration);
    node.start();
}

async fn is_suspect(cluster: &Cluster, id: u64) -> bool {
    let status = cluster.nodes[id as usize - 1].status().await;
    status.degraded.iter().any(|why| why.starts_with("clock_suspect"))
}

#[tokio::test]
async fn node_that_boots_ahead_erases_no_key_with_a_time_to_live() {
    let mut cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "logins", "--mode", "ap", "--shard-by", "hash:6"]).await.ok();
    for number in 0..KEYS {
        let key = format!("user{number}");
        kvctl(&cluster, &["-k", "logins", "put", &key, "token", "--ttl", "1h", "--ack", "all"]).await.ok();
    }
    reboot_with_offset(&mut cluster, 1, "2h");
    wait_until("a suspect clock", || async { is_suspect(&cluster, 1).await.then_some(()) }).await;
    // Long enough for a round of collection that fails at the start to be repeated.
    sleep(Duration::from_secs(13)).await;
    reboot_with_offset(&mut cluster, 1, "0ms");
    let rows = wait_until("a scan of all replicas", || async {
        let run = kvctl(&cluster, &["-k", "logins", "-o", "raw", "scan", "--keys-only", "--level", "all"]).await;
        (run.code == 0).then(|| run.out.lines().count())
    })
    .await;
    assert_eq!(rows, KEYS);
}

#[tokio::test]
async fn slow_clock_is_not_trusted_when_another_node_stops() {
    let mut cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "logins", "--mode", "ap"]).await.ok();
    reboot_with_offset(&mut cluster, 3, "-2h");
    wait_until("a suspect clock", || async { is_suspect(&cluster, 3).await.then_some(()) }).await;
    cluster.node(2).kill();
    wait_until("the last sample of node 2 to age", || async {
        let offset_ms = cluster.nodes[0].status().await.clock_offset_ms?;
        (offset_ms > 3_600_000).then_some(())
    })
    .await;
    assert!(is_suspect(&cluster, 3).await && !is_suspect(&cluster, 1).await);

    let report = kvctl(&cluster, &["doctor"]).await.out;
    let clock_lines: Vec<&str> = report.lines().filter(|line| line.contains("clock_skew")).collect();
    for node in ["node 1", "node 3"] {
        assert!(clock_lines.iter().any(|line| line.contains(node)), "{report}");
    }
    kvctl(&cluster, &["-k", "logins", "put", "alice", "token", "--ttl", "1h"]).await.ok();
    let healthy = [cluster.nodes[0].address()];
    let read = kvctl_at(&healthy, &["-k", "logins", "-o", "raw", "get", "alice", "--level", "quorum"]).await.ok();
    assert_eq!(read.out.trim(), "token");
}
