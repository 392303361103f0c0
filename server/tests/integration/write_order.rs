//! `--write-order` against real nodes.

use crate::{
    backup::{connect, destination},
    clocks::{reboot_with_offset, wait_until_degraded},
    cluster::{
        Cluster,
        program::{kvctl, kvctl_at, kvctl_json},
        wait_until,
    },
};
use kvorum_client::admin::{KeyspaceOptions, WriteOrder};
use serde_json::Value;
use std::fs;

async fn order_of(cluster: &Cluster, keyspace: &str) -> Value {
    kvctl_json(cluster, &["keyspace", "describe", keyspace]).await["options"]["write_order"].take()
}

#[tokio::test]
async fn write_order_is_set_shown_dumped_and_restored() {
    let cluster = Cluster::start(1).await;
    let create = async |flags: &[&str]| kvctl(&cluster, &[&["keyspace", "create", "carts"], flags].concat()).await;
    create(&["--write-order", "clock"]).await.refused(&["merges by lww"]);
    create(&["--mode", "ap", "--merge", "set", "--write-order", "clock"]).await.refused(&["merges by lww"]);
    create(&["--mode", "ap", "--write-order", "fast"]).await.refused(&["quorum or clock"]);
    create(&["--mode", "ap", "--write-order", "clock"]).await.ok();
    let altered = kvctl(&cluster, &["keyspace", "alter", "carts", "--row-cache", "off"]).await.ok();
    assert!(altered.out.contains("write order clock"), "{altered:?}");
    assert_eq!(order_of(&cluster, "carts").await, "clock");
    assert_eq!(order_of(&cluster, "default").await, Value::Null);

    let file = cluster.root().join("cluster.yaml");
    fs::write(&file, kvctl(&cluster, &["dump"]).await.ok().out).unwrap();
    let options = KeyspaceOptions::default().write_order(WriteOrder::Quorum);
    connect(&cluster).admin().alter_keyspace("carts", options.into()).await.unwrap();
    assert_eq!(order_of(&cluster, "carts").await, "quorum");
    kvctl(&cluster, &["apply", "-f", file.to_str().unwrap()]).await.ok();
    assert_eq!(order_of(&cluster, "carts").await, "clock");

    let place = destination(&cluster);
    kvctl(&cluster, &["-k", "carts", "backup", "create", &place]).await.ok();
    kvctl(&cluster, &["-k", "carts", "backup", "restore", &place, "--as", "copy"]).await.ok();
    assert_eq!(order_of(&cluster, "copy").await, "clock");
}

/// Two nodes of five are a quorum of their shard, but too few to confirm a clock.
#[tokio::test]
async fn node_that_doubts_its_time_refuses_deletes_in_clock_order() {
    let mut cluster = Cluster::start(5).await;
    kvctl(&cluster, &["keyspace", "create", "carts", "--mode", "ap", "--write-order", "clock"]).await.ok();
    kvctl(&cluster, &["-k", "carts", "put", "k", "v", "--ack", "all"]).await.ok();
    let keyspace = connect(&cluster).admin().keyspaces(&["carts"]).await.unwrap().remove(0);
    let pair = [0, 1].map(|index| keyspace.shards[0].replicas[index].node);
    for id in 1..=5 {
        cluster.node(id).kill();
    }
    for id in pair {
        reboot_with_offset(&mut cluster, id, "10m");
        wait_until_degraded(&cluster, id, "clock_unconfirmed").await;
    }
    let endpoints = pair.map(|id| cluster.node(id).address());
    // Until the two have met, the delete is refused for lack of replicas.
    wait_until("a refusal for the clock", || async {
        let refused = kvctl_at(&endpoints, &["-k", "carts", "del", "k", "--timeout", "2s"]).await;
        refused.err.contains("clock_suspect").then_some(())
    })
    .await;
    for endpoint in endpoints {
        kvctl_at(&[endpoint], &["-k", "carts", "get", "k", "--level", "one"]).await.ok();
    }
}
