//! Keyspaces on fewer or more nodes: created with a majority, and given another number of replicas.

use crate::cluster::{
    Cluster,
    program::{self, kvctl, kvctl_json},
    wait_until, wait_until_settled,
};

pub(crate) async fn until_replicas(cluster: &Cluster, keyspace: &str, count: usize) {
    wait_until_settled(&format!("{count} replicas of {keyspace}"), || async {
        let described = kvctl_json(cluster, &["keyspace", "describe", keyspace]).await;
        let has_count = |shard: &serde_json::Value| shard["replicas"].as_array().unwrap().len() == count;
        let is_idle = !kvctl(cluster, &["operator", "list"]).await.out.contains("running");
        (described["shards"].as_array().unwrap().iter().all(has_count) && is_idle).then_some(())
    })
    .await;
}

#[tokio::test]
async fn majority_creates_a_keyspace_and_its_lost_member_is_replaced() {
    let mut cluster = Cluster::start(3).await;
    cluster.node(1).kill();
    // At once: the dead node is still considered live, and bootstraps some shards.
    wait_until("the keyspace", || async {
        let created =
            kvctl(&cluster, &["keyspace", "create", "late", "--shard-by", "hash:6", "--leaders=spread"]).await;
        (created.code == 0 || created.err.contains("exists")).then_some(())
    })
    .await;
    for number in 0..24 {
        kvctl(&cluster, &["-k", "late", "put", &format!("k{number}"), "blue", "--timeout", "30s"]).await.ok();
    }
    cluster.join().await;
    wait_until_settled("the new node to be seen alive", || async {
        (kvctl(&cluster, &["node", "forget", "1", "--dry-run"]).await.code == 0).then_some(())
    })
    .await;
    kvctl(&cluster, &["node", "forget", "1", "--wait"]).await.ok();
    until_replicas(&cluster, "late", 3).await;
    cluster.node(2).kill();
    assert_eq!(kvctl(&cluster, &["-k", "late", "scan", "--timeout", "30s"]).await.ok().out.lines().count(), 24);
}

#[tokio::test]
async fn replicas_are_added_and_removed_in_cp_and_ap() {
    let mut cluster = Cluster::start(3).await;
    for mode in ["cp", "ap"] {
        kvctl(&cluster, &["keyspace", "create", mode, "--mode", mode, "--shard-by", "hash:3", "--replicas", "1"])
            .await
            .ok();
        for number in 0..12 {
            kvctl(&cluster, &["-k", mode, "put", &format!("k{number}"), "blue"]).await.ok();
        }
        let advice = format!("kvctl keyspace alter {mode} --replicas 3");
        assert!(kvctl(&cluster, &["cluster", "status"]).await.ok().err.contains(&advice));
        kvctl(&cluster, &["keyspace", "alter", mode, "--replicas", "5"]).await.refused(&["the cluster has 3 nodes"]);
        kvctl(&cluster, &["keyspace", "alter", mode, "--replicas", "3"]).await.ok();
    }
    let rows = async |cluster: &Cluster, mode| {
        kvctl(cluster, &["-k", mode, "scan", "--timeout", "30s"]).await.ok().out.lines().count()
    };
    for mode in ["cp", "ap"] {
        until_replicas(&cluster, mode, 3).await;
    }
    assert!(!kvctl(&cluster, &["cluster", "status"]).await.ok().err.contains("warning"));
    wait_until("workers without errors", || async {
        let workers = kvctl_json(&cluster, &["workers"]).await.to_string();
        (!workers.contains("failed") && !workers.contains("\"last_error\":\"")).then_some(())
    })
    .await;
    cluster.node(1).kill();
    assert_eq!((rows(&cluster, "cp").await, rows(&cluster, "ap").await), (12, 12));
    cluster.node(1).start();
    cluster.node(1).ready().await;
    for mode in ["cp", "ap"] {
        wait_until("the change", || async {
            let altered = program::kvctl(&cluster, &["keyspace", "alter", mode, "--replicas", "1"]).await;
            (altered.code == 0).then_some(())
        })
        .await;
    }
    for mode in ["cp", "ap"] {
        until_replicas(&cluster, mode, 1).await;
        assert_eq!(rows(&cluster, mode).await, 12);
    }
}
