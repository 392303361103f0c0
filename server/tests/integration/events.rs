//! `kvctl cluster events` against real nodes that fail and restart.

use crate::cluster::{
    Cluster,
    program::{kvctl, kvctl_at},
    wait_until,
};

/// The events that node `id` lists, as `kind: message`, the oldest first.
async fn events(cluster: &Cluster, id: u64, flags: &[&str]) -> Vec<String> {
    let endpoints = [cluster.nodes[id as usize - 1].address()];
    let run = kvctl_at(&endpoints, &[&["cluster", "events", "-o", "json"], flags].concat()).await.ok();
    let line =
        |it: &serde_json::Value| format!("{}: {}", it["kind"].as_str().unwrap(), it["message"].as_str().unwrap());
    run.json()["events"].as_array().unwrap().iter().map(line).collect()
}

async fn wait_for_event(cluster: &Cluster, id: u64, beginning: &str) {
    wait_until(beginning, || async {
        events(cluster, id, &[]).await.iter().any(|event| event.starts_with(beginning)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn events_are_listed_once_and_outlast_restarts() {
    let mut cluster = Cluster::start(3).await;
    kvctl(&cluster, &["keyspace", "create", "orders", "--shard-by", "hash:3"]).await.ok();
    kvctl(&cluster, &["keyspace", "create", "carts"]).await.ok();
    // The first leader that a node sees is no change, so the first transfer may go unnoticed.
    wait_until("a new leader of default/1", || async {
        kvctl(&cluster, &["shard", "transfer-leader", "default/1"]).await;
        // Nodes look once a second, and would miss a leadership that has moved back by then.
        tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
        let elections = events(&cluster, 1, &["-k", "default", "--category", "leader"]).await;
        elections.iter().any(|event| event.ends_with("became the leader of shard default/1")).then_some(())
    })
    .await;
    cluster.node(3).kill();
    wait_for_event(&cluster, 1, "node_down: node 3 is down, as seen from node").await;

    // Node 3 learns of these changes only when it returns.
    wait_until("a change without node 3", || async {
        let altered = kvctl(&cluster, &["keyspace", "alter", "carts", "--read-level", "local"]).await;
        (altered.code == 0).then_some(())
    })
    .await;
    kvctl(&cluster, &["keyspace", "drop", "carts", "--yes"]).await.ok();
    let expected = [
        "keyspace_created: keyspace carts was created",
        "keyspace_altered: keyspace carts was altered: read-level local",
        "keyspace_dropped: keyspace carts was dropped",
    ];
    let filter = ["-k", "carts", "--category", "keyspace"];
    for id in [3, 1, 2] {
        if id != 3 {
            cluster.node(id).kill();
        }
        cluster.node(id).start();
        cluster.node(id).ready().await;
        wait_for_event(&cluster, id, &format!("node_started: node {id} restarted")).await;
        assert_eq!(events(&cluster, id, &filter).await, expected, "on node {id}");
    }

    // Without a majority, and from a node that has restarted since.
    cluster.node(2).kill();
    cluster.node(3).kill();
    assert_eq!(events(&cluster, 1, &filter).await, expected);
    let of_node = events(&cluster, 1, &["--node", "3", "--category", "node"]).await;
    let down = of_node.iter().position(|event| event.starts_with("node_down")).unwrap();
    assert!(of_node[down..].contains(&"node_started: node 3 restarted".to_owned()), "{of_node:?}");
    let last = kvctl(&cluster, &["cluster", "events", "--limit", "1"]).await.ok();
    assert!(last.out.lines().count() == 2 && last.err.contains("only nodes 2, 3 saw"), "{last:?}");
}
