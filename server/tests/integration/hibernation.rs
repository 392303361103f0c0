//! A shard that was loaded in bulk and then hibernated takes its next write without sending snapshots.

use crate::cluster::{Cluster, Kvd, WAIT_TIMEOUT, first_data_replica, http, wait_until};
use kvorum_client::{Client, Options};

/// Together they are enough log for a purge.
const ROWS: usize = 80;
const ROW_BYTES: usize = 512 << 10;

async fn wait_hibernated(cluster: &Cluster) {
    for node in &cluster.nodes {
        wait_until("the shard to hibernate", || async {
            (first_data_replica(&node.status().await)?.role == "closed").then_some(())
        })
        .await;
    }
}

fn has_sent_a_snapshot(node: &Kvd) -> bool {
    let (_, metrics) = http(node.ports.admin, "/metrics").unwrap();
    metrics.lines().any(|line| line.starts_with("kv_consensus_snapshots_sent_total") && !line.ends_with(" 0"))
}

#[tokio::test]
async fn first_write_after_a_load_and_idleness_sends_no_snapshot() {
    let mut cluster = Cluster::start(3).await;
    for node in &mut cluster.nodes {
        node.kill();
        node.hibernate_after = "2s";
        node.start();
    }
    let client = Client::new(cluster.endpoints(), Options::default()).unwrap();
    let keyspace = client.keyspace("default").with_timeout(WAIT_TIMEOUT);
    for row in 0..ROWS {
        keyspace.put(format!("row{row}"), vec![b'v'; ROW_BYTES]).await.unwrap();
    }
    // The log is purged only while the shard is awake, after the flush that hibernation asks for.
    wait_hibernated(&cluster).await;
    keyspace.get("row0").await.unwrap();
    wait_hibernated(&cluster).await;
    for node in &cluster.nodes {
        assert!(first_data_replica(&node.status().await).unwrap().purged_index > 0, "node {}", node.id);
    }

    keyspace.put("after", "idle").await.unwrap();
    wait_hibernated(&cluster).await;
    assert!(!cluster.nodes.iter().any(has_sent_a_snapshot));
}
