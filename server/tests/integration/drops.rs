//! Dropping, undropping, purging and protecting keyspaces, against real nodes.

use crate::{
    backup::{connect, fill},
    cluster::{
        Cluster, FAST_ELECTIONS, WAIT_TIMEOUT,
        program::{kvctl, kvctl_at, kvctl_json},
        wait_until,
    },
    in_doubt::InDoubt,
};
use futures::StreamExt as _;
use kvorum_client::{Client, Options};
use serde_json::{Value, json};
use std::{fs, time::Duration};
use tokio::time::timeout;

async fn run(cluster: &Cluster, line: &str) -> crate::cluster::program::Run {
    kvctl(cluster, &line.split(' ').collect::<Vec<_>>()).await
}

async fn dropped(cluster: &Cluster) -> Vec<Value> {
    kvctl_json(cluster, &["keyspace", "list", "--dropped"]).await["dropped"].as_array().unwrap().clone()
}

/// The keyspace of each replica on the first node, without the metadata and `default`.
async fn replicas(cluster: &Cluster) -> Vec<String> {
    let status = cluster.nodes[0].status().await;
    status.replicas.into_iter().filter(|replica| replica.shard > 1).map(|replica| replica.keyspace).collect()
}

async fn until_purged(cluster: &Cluster) {
    wait_until("the purge", || async { replicas(cluster).await.is_empty().then_some(()) }).await;
    assert_eq!(dropped(cluster).await, [] as [Value; 0]);
}

#[tokio::test]
async fn undrop_brings_back_the_data_and_its_transactions_also_after_a_restart() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    let client = Client::new(cluster.endpoints(), Options { timeout: WAIT_TIMEOUT, ..Options::default() }).unwrap();
    for (name, flags) in [("orders", "--shard-by hash:2"), ("carts", "--mode ap --changes")] {
        run(&cluster, &format!("keyspace create {name} {flags}")).await.ok();
        let keyspace = client.keyspace(name);
        keyspace.put("k", "kept").await.unwrap();
        let mut watch = keyspace.watch("k").await.unwrap();
        let said = kvctl(&cluster, &["keyspace", "drop", name, "--yes"]).await.ok();
        assert!(said.err.contains(&format!("kvctl keyspace undrop {name}")) && said.err.contains("24h"), "{said:?}");
        timeout(WAIT_TIMEOUT, async { while let Some(Ok(_)) = watch.next().await {} }).await.expect("the watch ends");
        run(&cluster, &format!("-k {name} get k")).await.refused(&["unknown keyspace", "undrop"]);
        assert!(!run(&cluster, "keyspace list").await.ok().out.contains(name));
    }
    assert!(replicas(&cluster).await.contains(&"orders (dropped)".to_owned()));
    for id in 1..=3 {
        cluster.node(id).kill();
        cluster.node(id).start();
    }
    for id in 1..=3 {
        cluster.node(id).ready().await;
    }
    assert_eq!(dropped(&cluster).await.len(), 2);
    for name in ["orders", "carts"] {
        run(&cluster, &format!("keyspace undrop {name} --timeout 30s")).await.ok();
        assert_eq!(run(&cluster, &format!("-k {name} get k --timeout 30s")).await.ok().out, "kept\n");
    }
    client.transaction().put("default", "a", "1").put("orders", "a", "1").put("orders", "b", "1").await.unwrap();
    assert_eq!(run(&cluster, "keyspace undrop orders").await.code, 3);
}

#[tokio::test]
async fn reused_name_needs_a_fresh_one_and_purge_spares_the_live_keyspace() {
    let cluster = Cluster::start(1).await;
    for value in ["first", "second", "third"] {
        run(&cluster, "keyspace create orders").await.ok();
        run(&cluster, &format!("-k orders put k {value}")).await.ok();
        if value != "third" {
            run(&cluster, "keyspace drop orders --yes").await.ok();
        }
    }
    let first = dropped(&cluster).await[0].clone();
    assert_eq!(first["name_reused"], true);
    run(&cluster, "keyspace undrop orders").await.refused(&["--as NEW"]);
    run(&cluster, "keyspace undrop orders --as default").await.refused(&["--as NEW"]);
    run(&cluster, "keyspace undrop orders --as Old").await.refused(&["not a valid name"]);
    run(&cluster, "keyspace undrop orders --as old").await.ok();
    assert_eq!(run(&cluster, "-k old get k").await.ok().out, "second\n");
    assert_eq!(run(&cluster, "-k orders get k").await.ok().out, "third\n");

    // A client with a cached map would go on routing by the newer keyspace, even once that is purged.
    run(&cluster, "keyspace drop orders --yes --now").await.ok();
    assert_eq!(run(&cluster, "keyspace drop orders --yes --now").await.code, 3, "the earlier one stays");
    run(&cluster, &format!("keyspace undrop orders --id {}", first["id"])).await.refused(&["--as NEW"]);
    run(&cluster, "keyspace create orders").await.ok();
    let purged = kvctl_json(&cluster, &["keyspace", "purge", "orders", "--yes"]).await;
    assert_eq!(purged["purged"], json!([first["id"]]));
    assert_eq!(run(&cluster, "keyspace purge orders --yes").await.code, 3);
    run(&cluster, "keyspace drop orders --yes --now").await.ok();
    run(&cluster, "keyspace drop old --yes").await.ok();
    run(&cluster, "keyspace drop old --yes --now").await.ok();
    until_purged(&cluster).await;
}

#[tokio::test]
async fn protected_keyspace_refuses_every_drop() {
    let cluster = Cluster::start(1).await;
    run(&cluster, "keyspace create orders --protect").await.ok();
    run(&cluster, "keyspace alter orders --changes new").await.ok();
    assert_eq!(kvctl_json(&cluster, &["keyspace", "describe", "orders"]).await["protected"], true);
    run(&cluster, "keyspace drop orders --yes --now --force").await.refused(&["protected", "--protect=false"]);
    let client = Client::new(cluster.endpoints(), Options::default()).unwrap();
    assert!(client.admin().drop_keyspace("orders").await.unwrap_err().to_string().contains("protected"));
    run(&cluster, "keyspace alter orders --protect=false").await.ok();
    run(&cluster, "keyspace drop orders --yes").await.ok();
}

#[tokio::test]
async fn dropped_keyspace_is_purged_when_its_time_is_up() {
    let mut cluster = Cluster::start(1).await;
    cluster.node(1).kill();
    cluster.node(1).shell_prefix = "export KV__STORAGE__DROP_RETENTION=2s".to_owned();
    cluster.node(1).start();
    cluster.node(1).ready().await;
    run(&cluster, "keyspace create orders").await.ok();
    assert_eq!(kvctl_json(&cluster, &["keyspace", "drop", "orders", "--yes"]).await["undrop_within_ms"], 2_000);
    until_purged(&cluster).await;
}

#[tokio::test]
async fn dropped_keyspace_is_purged_when_that_frees_a_full_disk() {
    let root = tempfile::tempdir().unwrap();
    let set_free = |id: u64, bytes: u64| {
        fs::write(root.path().join("next"), bytes.to_string()).unwrap();
        fs::rename(root.path().join("next"), root.path().join(id.to_string())).unwrap();
    };
    (1..=3).for_each(|id| set_free(id, 1 << 40));
    let free_from = |id: u64| format!("{FAST_ELECTIONS}[fault]\ndisk_free_from = \"{}/{id}\"\n", root.path().display());
    let cluster = Cluster::start_with(3, free_from).await;
    run(&cluster, "keyspace create orders").await.ok();
    fill(&connect(&cluster), "orders", 0..1_000, 4_000).await;
    for line in ["keyspace create tiny", "keyspace drop tiny --yes", "keyspace drop orders --yes"] {
        run(&cluster, line).await.ok();
    }
    assert_eq!(dropped(&cluster).await.len(), 2);
    (2..=3).for_each(|id| set_free(id, 1));
    wait_until("the purge", || async { (replicas(&cluster).await.len() == 1).then_some(()) }).await;
    assert!(timeout(Duration::from_secs(5), until_purged(&cluster)).await.is_err(), "purging tiny frees nothing");
    (2..=3).for_each(|id| set_free(id, 1 << 40));
    run(&cluster, "keyspace undrop tiny --timeout 30s").await.ok();
}

#[tokio::test]
async fn dropped_keyspace_does_not_keep_a_node_in_the_cluster() {
    let cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    run(&cluster, "put k kept --timeout 30s").await.ok();
    run(&cluster, "keyspace drop default --yes").await.ok();
    run(&cluster, "node drain 3 --wait=60s").await.ok();
    run(&cluster, "keyspace undrop default").await.ok();
    assert_eq!(run(&cluster, "get k --timeout 30s").await.ok().out, "kept\n");
}

#[tokio::test]
async fn silent_shard_needs_force_which_frees_the_keys_that_wait_for_it() {
    let InDoubt { mut cluster, client, primary } = InDoubt::start().await;
    let live: Vec<String> = cluster.nodes.iter().filter(|node| node.id != primary).map(|node| node.address()).collect();
    let run = async |line: &str| kvctl_at(&live, &line.split(' ').collect::<Vec<_>>()).await;
    let (silent, waiting) = tokio::join!(run("keyspace drop scratch --yes --now"), run("keyspace drop data --yes"));
    silent.refused(&["does not answer", "--force"]);
    waiting.refused(&["waits for another keyspace", "--force"]);
    // The refused drop has ended its freeze.
    client.transaction().put("default", "a", "1").put("data", "a", "1").await.unwrap();

    let forced = run("keyspace drop scratch --yes --force").await.ok();
    assert!(forced.err.contains("may be half applied"), "{forced:?}");
    assert_eq!(client.keyspace("data").get("locked").await.unwrap().entry.unwrap().value, "old");
    cluster.node(primary).start();
    run("keyspace undrop scratch").await.refused(&["was forced", "--i-accept-data-loss"]);
    run("keyspace undrop scratch --i-accept-data-loss").await.ok();
    client.transaction().put("data", "locked", "new").put("scratch", "k", "new").await.unwrap();
}
