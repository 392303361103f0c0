//! `--leaders`, its default, and pinned leaders, with the balancer on.

use super::{client_of, run, shards_of};
use crate::{
    backup::destination,
    cluster::{Cluster, FAST_ELECTIONS, calls, wait_until},
};
use kvorum_client::{
    Client,
    admin::{KeyspaceSpec, LeaderMode},
};
use serde_json::json;
use std::{collections::BTreeSet, fs};

/// Waits until one node leads all shards of the keyspace, as it should, and returns it.
async fn wait_for_one_leader(cluster: &Cluster, keyspace: &str, avoided: u64) -> u64 {
    let admin = client_of(cluster).admin();
    wait_until("one node to lead every shard", || async {
        let shards = admin.keyspaces(&[keyspace]).await.ok()?.pop()?.shards;
        let node = shards[0].leader_wish;
        let leads_all =
            shards.iter().all(|it| it.state == "ready" && it.leader_wish == node && it.leader == Some(node));
        (leads_all && node != avoided).then_some(node)
    })
    .await
}

#[tokio::test]
async fn leaders_stay_together_through_a_pin_and_a_kill() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    run(&cluster, "keyspace create orders --shard-by hash:4 --leaders together").await.ok();
    run(&cluster, "keyspace create carts --shard-by hash:3 --leaders spread").await.ok();
    let home = wait_for_one_leader(&cluster, "orders", 0).await;
    let orders = client_of(&cluster).keyspace("orders");
    for number in 0..16 {
        orders.put(format!("k{number}"), "v").await.unwrap();
    }

    let shard = shards_of(&cluster, "orders").await[0].id;
    let other = home % 3 + 1;
    run(&cluster, &format!("shard transfer-leader {shard} --to {other}")).await.ok();
    // The rounds that gather these leaders would also take that one back.
    run(&cluster, "keyspace alter carts --leaders auto").await.ok();
    wait_for_one_leader(&cluster, "carts", home).await;
    assert_eq!(shards_of(&cluster, "orders").await[0].leader_wish, other);
    let described = run(&cluster, "keyspace describe orders").await.ok().out;
    assert!(described.contains("leaders together"), "{described}");
    assert!(described.contains(&format!("pinned leaders: shard {shard} ")), "{described}");
    assert_eq!(run(&cluster, &format!("shard describe {shard} -o json")).await.ok().json()["leader_pinned"], true);
    assert!(run(&cluster, "keyspace describe carts").await.ok().out.contains("leaders auto (now together)"));

    let unpinned = run(&cluster, &format!("shard unpin-leader orders/{shard} -o json")).await.ok().json();
    assert_eq!(unpinned, json!({ "shard": shard, "was_pinned": true }));
    run(&cluster, "shard unpin-leader 999").await.code_is(3);
    assert_eq!(wait_for_one_leader(&cluster, "orders", 0).await, home);

    cluster.node(home).kill();
    wait_for_one_leader(&cluster, "orders", home).await;
    for number in 0..16 {
        assert!(orders.get(format!("k{number}")).await.unwrap().entry.is_some());
        orders.put(format!("k{number}"), "w").await.unwrap();
    }
}

/// The keyspaces whose name begins with `spread` must have that setting, and the others `auto`.
async fn check_settings(cluster: &Cluster, count: usize) {
    let placements = client_of(cluster).admin().placements().await.unwrap();
    assert_eq!(placements.len(), count, "{placements:?}");
    for (name, placement) in placements {
        let expected = if name.starts_with("spread") { LeaderMode::Spread } else { LeaderMode::Auto };
        assert_eq!(placement.leaders, expected, "{name}");
    }
}

#[tokio::test]
async fn auto_is_the_default_and_copies_of_a_keyspace_keep_its_setting() {
    let cluster = Cluster::start(1).await;
    for line in [
        "auto",
        "auto-protected --protect",
        "spread --leaders spread",
        "spread-protected --leaders spread --protect",
        "spread-placed --leaders spread --split manual",
        "spread-ap --mode ap --shards 1",
    ] {
        run(&cluster, &format!("keyspace create {line}")).await.ok();
    }
    let admin = client_of(&cluster).admin();
    admin.create_keyspace_from("auto-library", KeyspaceSpec::default().into()).await.unwrap();
    let placement = admin.placement("spread").await.unwrap().to_options();
    assert_eq!(placement.leaders, None);
    Box::pin(admin.create_keyspace_from("spread-library", placement.leaders(LeaderMode::Spread).into())).await.unwrap();
    let plain = calls::keyspace_change("auto-grpc", calls::hash(1));
    cluster.nodes[0].keyspaces().create(plain).await.unwrap();

    let place = destination(&cluster);
    for name in ["auto", "spread"] {
        run(&cluster, &format!("backup create {place}-{name} -k {name}")).await.ok();
        run(&cluster, &format!("backup restore {place}-{name} -k {name} --as {name}-restored")).await.ok();
    }
    let file = cluster.root().join("cluster.yaml");
    let apply = format!("apply -f {}", file.display());
    fs::write(&file, "keyspaces: {auto: {}, spread: {}}").unwrap();
    assert_eq!(run(&cluster, &apply).await.ok().out, "no changes\n");
    check_settings(&cluster, 12).await;

    let other = Cluster::start(1).await;
    fs::write(&file, run(&cluster, "dump").await.ok().out).unwrap();
    run(&other, &apply).await.ok();
    check_settings(&other, 12).await;
}

/// Waits until at most three nodes, without `avoided`, are the preferred leaders of `orders` and take its writes. Any
/// three of five nodes hold every shard. Returns one of them.
async fn wait_for_few_leaders(client: &Client, avoided: u64) -> u64 {
    wait_until("few nodes to lead every shard", || async {
        let shards = client.admin().keyspaces(&["orders"]).await.ok()?.pop()?.shards;
        let nodes: BTreeSet<u64> = shards.iter().map(|shard| shard.leader_wish).collect();
        if nodes.len() > 3 || nodes.contains(&avoided) {
            return None;
        }
        let probes = (0..64).map(|number| (format!("probe{number}"), "v"));
        for reply in client.keyspace("orders").put_many(probes).await {
            if !nodes.contains(&reply.ok()?.receipt.node.0) {
                return None;
            }
        }
        nodes.first().copied()
    })
    .await
}

#[tokio::test]
async fn default_leaders_on_five_nodes_stay_few_through_a_kill_and_a_drain() {
    let mut cluster = Cluster::start_with(5, |_| FAST_ELECTIONS.to_owned()).await;
    let client = client_of(&cluster);
    run(&cluster, "keyspace create orders --shard-by hash:8 --replicas 3").await.ok();
    let count_to = async |expected: i64| {
        let mut transaction = client.transaction();
        for number in 0..16 {
            transaction = transaction.increment("orders", format!("k{number}"), 1);
        }
        assert!(transaction.await.unwrap().results.iter().all(|result| result.number == Some(expected)));
    };
    let killed = wait_for_few_leaders(&client, 0).await;
    count_to(1).await;

    cluster.node(killed).kill();
    let drained = wait_for_few_leaders(&client, killed).await;
    count_to(2).await;

    cluster.node(killed).start();
    cluster.node(killed).ready().await;
    let drain = format!("node drain {drained}");
    wait_until("the drain to begin", || async { (run(&cluster, &drain).await.code == 0).then_some(()) }).await;
    wait_for_few_leaders(&client, drained).await;
    count_to(3).await;
}
