//! Adding, draining, replacing and removing nodes, and moving replicas, with the real `kvctl`.

use crate::cluster::{
    Cluster, http,
    program::{Run, kvctl, kvctl_json},
    small_config, wait_until, wait_until_settled,
};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Fast elections and the shortest allowed replacement delay.
const FAST_BALANCER: &str = "[raft]\nheartbeat = \"100ms\"\nelection_min = \"400ms\"\nelection_max = \"800ms\"\n\
                     [balance]\nreplace_after = \"2s\"\nmoves_per_node = 4\n";

/// Fast elections, with the balancer disabled.
const NO_BALANCER: &str = "[raft]\nheartbeat = \"100ms\"\nelection_min = \"400ms\"\nelection_max = \"800ms\"\n\
                     [balance]\nenabled = false\n";

/// Keys written before any move.
const KEYS: usize = 40;

/// A cluster with a populated keyspace `orders` of `shards` shards.
async fn cluster_with_data(nodes: u64, shards: u32, configuration: &'static str) -> Cluster {
    let cluster = Cluster::start_with(nodes, |_| configuration.to_owned()).await;
    cluster.leader().await;
    let shard_by = format!("hash:{shards}");
    kvctl(&cluster, &["keyspace", "create", "orders", "--shard-by", &shard_by, "--leaders=spread", "--replicas", "3"])
        .await
        .ok();
    for number in 0..KEYS {
        kvctl(&cluster, &["-k", "orders", "put", &format!("k{number}"), &format!("v{number}")]).await.ok();
    }
    cluster
}

/// Asserts that every key is readable and that a write succeeds.
async fn check_data(cluster: &Cluster) {
    for number in 0..KEYS {
        let got = kvctl(cluster, &["-k", "orders", "get", &format!("k{number}")]).await.ok();
        assert_eq!(got.out, format!("v{number}\n"));
    }
    kvctl(cluster, &["-k", "orders", "put", "last", "word"]).await.ok();
}

/// Waits until no operator has been open or created for longer than a balancer round.
async fn wait_for_idle_balancer(cluster: &Cluster) {
    let idle_since = std::cell::Cell::new(None);
    wait_until("the balancer to be idle", || async {
        let listed = kvctl(cluster, &["operator", "list", "-o", "json"]).await;
        let listed: Value = serde_json::from_str(&listed.out).ok()?;
        let created = kvctl_json(cluster, &["operator", "list", "--all"]).await["operators"].as_array()?.len();
        let is_idle = listed["operators"].as_array()?.is_empty();
        let (since, seen) = idle_since
            .get()
            .filter(|(_, seen)| is_idle && *seen == created)
            .unwrap_or((tokio::time::Instant::now(), created));
        idle_since.set(Some((since, seen)));
        (is_idle && since.elapsed().as_secs() >= 3).then_some(())
    })
    .await;
}

async fn nodes(cluster: &Cluster) -> BTreeMap<u64, Value> {
    let listed = kvctl_json(cluster, &["node", "list"]).await;
    let nodes = listed["nodes"].as_array().unwrap().iter();
    nodes.map(|node| (node["id"].as_u64().unwrap(), node.clone())).collect()
}

async fn shards(cluster: &Cluster) -> Vec<Value> {
    kvctl_json(cluster, &["shard", "list", "-k", "orders"]).await["shards"].as_array().unwrap().clone()
}

fn holders(shard: &Value) -> Vec<u64> {
    shard["nodes"].as_array().unwrap().iter().map(|node| node.as_u64().unwrap()).collect()
}

/// Node states, replica placement and the operator count, which a dry run must not change.
async fn topology(cluster: &Cluster) -> Value {
    let nodes: Vec<Value> = nodes(cluster).await.values().map(|node| node["state"].clone()).collect();
    let shards: Vec<Value> = shards(cluster).await.iter().map(|shard| shard["replicas"].clone()).collect();
    let operators = kvctl_json(cluster, &["operator", "list", "--all"]).await["operators"].as_array().unwrap().len();
    json!([nodes, shards, operators])
}

/// Asserts exit code 3 and a message that contains all of `parts`.
#[track_caller]
fn assert_not_found(run: &Run, parts: &[&str]) {
    assert_eq!(run.code, 3, "{run:?}");
    assert!(parts.iter().all(|part| run.err.contains(part)), "{run:?}");
}

/// A fourth node joins and receives replicas. Node 2 is drained, stopped and removed; when it restarts, it is rejected
/// and exits.
#[tokio::test]
async fn node_joins_and_another_is_drained_and_removed() {
    let mut cluster = cluster_with_data(3, 8, FAST_BALANCER).await;
    let instructions = kvctl_json(&cluster, &["node", "add"]).await;
    assert!(
        instructions["command"].as_str().unwrap().contains(&format!("127.0.0.1:{}", cluster.nodes[0].ports.peer)),
        "{instructions}"
    );
    assert_eq!(cluster.join().await, 4);
    wait_until_settled("its share", || async {
        let held = nodes(&cluster).await[&4]["replicas"].as_u64()?;
        (held >= 6).then_some(())
    })
    .await;
    wait_for_idle_balancer(&cluster).await;
    let held: Vec<u64> = nodes(&cluster).await.values().map(|node| node["replicas"].as_u64().unwrap()).collect();
    assert!(
        held.iter().max().unwrap() - held.iter().min().unwrap() <= 2,
        "{held:?}, and the metadata on three of them"
    );
    check_data(&cluster).await;
    let listed = kvctl_json(&cluster, &["operator", "list", "--all", "--state", "done"]).await;
    let created = listed["operators"].as_array().unwrap();
    assert!(
        created.iter().any(|created| created["origin"] == "balance" && created["cause"].as_str().is_some()),
        "{listed}"
    );

    let before = topology(&cluster).await;
    let dry_run = kvctl_json(&cluster, &["node", "drain", "2", "--dry-run"]).await;
    let of_data = dry_run["moves"].as_array().unwrap().iter().filter(|moved| moved["shard"] != 0);
    assert_eq!(of_data.count() as u64, held[1], "{dry_run}");
    assert!(dry_run["moves"].as_array().unwrap().iter().all(|moved| moved["can_lose_meanwhile"] == 1), "{dry_run}");
    assert_eq!(topology(&cluster).await, before);

    let drained = kvctl(&cluster, &["node", "drain", "2", "--wait"]).await.ok();
    assert!(drained.out.contains("node 2 is empty"), "{drained:?}");
    let seen = nodes(&cluster).await[&2].clone();
    assert_eq!(
        (&seen["state"], &seen["replicas"], &seen["metadata_voter"]),
        (&json!("draining"), &json!(0), &json!(false))
    );
    assert!(kvctl(&cluster, &["node", "list"]).await.ok().out.contains("draining, empty"));
    check_data(&cluster).await;
    kvctl(&cluster, &["node", "forget", "2"]).await.refused(&["node 2 is alive", "drain it", "stop it"]);

    assert!(cluster.node(2).stop().await.success());
    wait_until_settled("node 2 to be forgotten", || async {
        let forgotten = kvctl(&cluster, &["node", "forget", "2"]).await;
        (forgotten.code == 0).then_some(())
    })
    .await;
    assert!(!nodes(&cluster).await.contains_key(&2));
    assert_not_found(&kvctl(&cluster, &["node", "drain", "2"]).await, &["node 2", "forgotten", "1, 3, 4"]);

    cluster.node(2).start();
    assert_eq!(cluster.node(2).exit().await.code(), Some(1));
    let message = cluster.node(2).exit_message();
    for part in ["node 2 was forgotten", "empty data directory", "--join"] {
        assert!(message.contains(part), "{message}");
    }
    check_data(&cluster).await;
    // With an empty directory it can join again, under a new id.
    std::fs::remove_dir_all(cluster.node(2).data()).unwrap();
    let again = cluster.prepare_joiner();
    cluster.node(2).flags = again.flags.clone();
    cluster.node(2).configure(small_config());
    cluster.node(2).start();
    cluster.node(2).ready().await;
    assert_eq!(cluster.node(2).status().await.node, 5);
}

/// A dead node's replicas are rebuilt elsewhere automatically, after which it can be removed.
#[tokio::test]
async fn dead_node_is_replaced_and_rejected_when_it_returns() {
    let mut cluster = cluster_with_data(4, 4, FAST_BALANCER).await;
    kvctl(&cluster, &["keyspace", "create", "carts", "--mode", "ap", "--shard-by", "hash:4"]).await.ok();
    let dead = holders(&shards(&cluster).await[0])[0];
    cluster.node(dead).kill();
    wait_until("a shard to be reported as under-replicated", || async {
        let status = kvctl(&cluster, &["cluster", "status"]).await;
        (status.code == 0 && status.err.contains("has 2 of 3 replicas")).then_some(())
    })
    .await;
    wait_until_settled("full replication", || async {
        let shards = shards(&cluster).await;
        let is_full = |shard: &Value| {
            let nodes = holders(shard);
            nodes.len() == 3 && !nodes.contains(&dead)
        };
        let status = kvctl(&cluster, &["cluster", "status", "-o", "json"]).await.json();
        let short = status["nodes"].as_array()?.iter().all(|node| node["short"].as_array().is_none_or(Vec::is_empty));
        (shards.iter().all(is_full) && short).then_some(())
    })
    .await;
    wait_for_idle_balancer(&cluster).await;
    check_data(&cluster).await;
    let repaired = kvctl_json(&cluster, &["operator", "list", "--all", "--state", "done"]).await;
    let causes = repaired["operators"].as_array().unwrap().iter().filter(|created| created["origin"] == "repair");
    assert!(
        causes.clone().count() > 0
            && causes.clone().all(|created| created["cause"].as_str().unwrap().contains("answered"))
    );

    let name = dead.to_string();
    assert_ne!(nodes(&cluster).await[&dead]["replicas"], 0, "a drain would call the node empty");
    let report = kvctl(&cluster, &["doctor"]).await.out;
    let finding = format!("[departed_replica]: node {dead} was replaced");
    assert!(report.lines().any(|line| line.contains(&finding) && line.contains("keyspace carts")), "{report}");
    let forgotten = kvctl(&cluster, &["node", "forget", &name, "--wait=60s"]).await.ok();
    assert!(forgotten.err.contains("keyspace carts: forgetting it gives up the AP writes"), "{forgotten:?}");
    cluster.node(dead).start();
    assert_eq!(cluster.node(dead).exit().await.code(), Some(1));
    assert!(
        cluster.node(dead).exit_message().contains("was forgotten by its cluster"),
        "{}",
        cluster.node(dead).exit_message()
    );
    check_data(&cluster).await;

    let other = cluster.nodes.iter().find(|node| node.id != dead).unwrap();
    let (_, metrics) = http(other.ports.admin, "/metrics").unwrap();
    for metric in [
        "kv_consensus_operators_open",
        "kv_consensus_operators_ended_total",
        "kv_consensus_move_bytes_total",
        "kv_consensus_shards_under_replicated 0",
    ] {
        assert!(metrics.contains(metric), "{metric} is not among:\n{metrics}");
    }
}

/// A move to a paused node is listed with what it waits for, blocks other operators on the shard, and is rolled back
/// when cancelled.
#[tokio::test]
async fn blocked_move_is_explained_and_cancelled() {
    let mut cluster = cluster_with_data(3, 1, NO_BALANCER).await;
    assert_eq!(cluster.join().await, 4);
    wait_until_settled("node 4 to be seen alive", || async {
        let seen = nodes(&cluster).await;
        (seen.get(&4)?["liveness"] == "alive").then_some(())
    })
    .await;
    let shard = shards(&cluster).await[0].clone();
    let id = shard["id"].to_string();
    let before = holders(&shard);
    let leader = shard["leader"].as_u64().unwrap();
    let from = before.iter().find(|node| **node != leader).unwrap().to_string();
    let name = format!("orders/{id}");
    let move_args = ["shard", "move", name.as_str(), "--from", from.as_str(), "--to", "4"];

    let kept = topology(&cluster).await;
    let dry_run = kvctl_json(&cluster, &[&move_args[..], &["--dry-run"]].concat()).await;
    assert_eq!(dry_run["moves"][0]["can_lose_now"], 1, "{dry_run}");
    assert_eq!(dry_run["moves"][0]["to"], 4);
    assert_eq!(topology(&cluster).await, kept);

    cluster.node(4).signal(Signal::STOP);
    let created = kvctl_json(&cluster, &move_args).await;
    let operator = created["id"].to_string();
    let waiting = wait_until("a reason", || async {
        let shown = kvctl_json(&cluster, &["operator", "show", &operator]).await;
        shown["waits_for"].is_string().then_some(shown)
    })
    .await;
    assert_eq!((&waiting["state"], &waiting["origin"]), (&json!("running"), &json!("user")), "{waiting}");
    let listed = kvctl(&cluster, &["operator", "list", "--shard", &id]).await.ok();
    assert!(listed.out.contains(&format!("move {from} -> 4")), "{listed:?}");
    let described = kvctl_json(&cluster, &["shard", "describe", &id]).await;
    let replica_entry = described["replicas"].as_array().unwrap().iter().find(|replica| replica["node"] == 4).unwrap();
    assert_eq!((&replica_entry["standing"], described["operators"].as_array().unwrap().len()), (&json!("joining"), 1));
    let busy = kvctl(&cluster, &["shard", "transfer-leader", &id]).await;
    busy.refused(&[&format!("operator {operator}"), "cancel it"]);
    let late = kvctl(&cluster, &[&move_args[..], &["--wait=1s"]].concat()).await;
    late.refused(&[&format!("operator {operator}")]);

    kvctl(&cluster, &["operator", "cancel", &operator, "--dry-run"]).await.ok();
    kvctl(&cluster, &["operator", "cancel", &operator]).await.ok();
    wait_until_settled("the operator to be cancelled", || async {
        let shown = kvctl_json(&cluster, &["operator", "show", &operator]).await;
        (shown["state"] == "cancelled").then_some(())
    })
    .await;
    cluster.node(4).signal(Signal::CONT);
    assert_eq!(holders(&shards(&cluster).await[0]), before);
    kvctl(&cluster, &["operator", "cancel", &operator]).await.refused(&["has ended"]);
    check_data(&cluster).await;

    // Once the node resumes, the move completes and `--wait` reports it.
    let done = wait_until("a move", || async {
        let run = kvctl(&cluster, &[&move_args[..], &["--wait=60s", "-o", "json"]].concat()).await;
        (run.code == 0).then(|| run.json())
    })
    .await;
    assert_eq!(done["state"], "done", "{done}");
    assert!(holders(&shards(&cluster).await[0]).contains(&4));
    check_data(&cluster).await;
}

/// Each error names the blocker and the remedy, both with and without `--dry-run`.
#[tokio::test]
async fn impossible_operations_are_rejected_with_a_remedy() {
    let mut cluster = cluster_with_data(3, 2, NO_BALANCER).await;
    let list = shards(&cluster).await;
    let shard = list[0]["id"].to_string();
    for dry in [&["--dry-run"][..], &[]] {
        let run = async |arguments: &[&str]| kvctl(&cluster, &[arguments, dry].concat()).await;
        let kept = topology(&cluster).await;
        run(&["node", "drain", "3"]).await.refused(&["orders", "3 replicas", "add a node first"]);
        run(&["node", "forget", "3"]).await.refused(&["node 3 is alive", "kvctl node drain 3"]);
        assert_not_found(&run(&["node", "drain", "9"]).await, &["node 9", "1, 2, 3"]);
        assert_not_found(&run(&["node", "recommission", "9"]).await, &["node 9"]);
        run(&["shard", "move", &shard, "--from", "1", "--to", "2"])
            .await
            .refused(&["node 2 holds a replica", "already"]);
        run(&["shard", "move", &shard, "--from", "9", "--to", "2"]).await.refused(&[
            "node 9 holds no replica",
            "nodes ",
            " do",
        ]);
        assert_not_found(&run(&["shard", "move", &shard, "--from", "1", "--to", "9"]).await, &["node 9", "1, 2, 3"]);
        assert_not_found(&run(&["shard", "move", "999", "--from", "1", "--to", "2"]).await, &["shard 999", "nearest"]);
        assert_not_found(
            &run(&["shard", "move", "orders/1", "--from", "1", "--to", "2"]).await,
            &["no shard 1 of orders"],
        );
        run(&["shard", "transfer-leader", &shard, "--to", "9"]).await.refused(&[
            "node 9 holds no replica",
            "nodes ",
            " do",
        ]);
        assert_not_found(&run(&["operator", "cancel", "77"]).await, &["operator 77"]);
        assert_eq!(topology(&cluster).await, kept);
    }
    assert_not_found(&kvctl(&cluster, &["operator", "show", "77"]).await, &["operator 77", "there are no operators"]);
    assert_not_found(&kvctl(&cluster, &["operator", "list", "--shard", "999"]).await, &["shard 999"]);
    let member = format!("127.0.0.1:{}", cluster.nodes[1].ports.peer);
    kvctl(&cluster, &["node", "add", &member]).await.refused(&["node 2 is a member", "kvctl node forget 2"]);

    // A joining node that advertises a member's address.
    let mut duplicate = cluster.prepare_joiner();
    duplicate.configure(&format!("advertise_peer = \"{member}\"\n{}", small_config()));
    duplicate.start();
    assert_eq!(duplicate.exit().await.code(), Some(1));
    let message = duplicate.exit_message();
    assert!(message.contains(&format!("{member} is the address of node 2, which is a member")), "{message}");

    // A dead node cannot take over leadership or receive replicas.
    cluster.node(3).kill();
    wait_until_settled("node 3 to be detected as lost", || async {
        (nodes(&cluster).await[&3]["liveness"] == "lost").then_some(())
    })
    .await;
    let leader = ["shard", "transfer-leader", shard.as_str(), "--to", "3"];
    wait_until_settled("the metadata leader to see node 3 as lost", || async {
        let run = kvctl(&cluster, &[&leader[..], &["--dry-run"]].concat()).await;
        (run.code == 2 && run.err.contains("node 3 does not answer")).then_some(())
    })
    .await;
    kvctl(&cluster, &["node", "forget", "3"]).await.refused(&["orders", "add a node first"]);
}

/// A move must not reduce the number of zones that a shard spans.
#[tokio::test]
async fn move_that_reduces_zone_spread_is_rejected() {
    let mut cluster = Cluster::start_with(1, |_| NO_BALANCER.to_owned()).await;
    for zone in ["b", "c", "b", "c"] {
        let mut node = cluster.prepare_joiner();
        node.configure(&format!("zone = \"{zone}\"\n{}", small_config()));
        node.start();
        node.ready().await;
        cluster.nodes.push(node);
    }
    wait_until_settled("all nodes to be seen alive", || async {
        nodes(&cluster).await.values().all(|node| node["liveness"] == "alive").then_some(())
    })
    .await;
    kvctl(&cluster, &["keyspace", "create", "orders", "--replicas", "3"]).await.ok();
    let shard = shards(&cluster).await[0].clone();
    let id = shard["id"].to_string();
    let held = holders(&shard);
    let zones: BTreeMap<u64, String> =
        nodes(&cluster).await.into_iter().map(|(id, node)| (id, node["zone"].as_str().unwrap().to_owned())).collect();
    let held_in: BTreeMap<&str, u64> = held.iter().map(|node| (zones[node].as_str(), *node)).collect();
    assert_eq!(held_in.len(), 3, "three zones, three replicas: {zones:?}, {held:?}");
    let free_in =
        |zone: &str| zones.keys().find(|node| zones[*node] == zone && !held.contains(node)).unwrap().to_string();
    let from = held_in["b"].to_string();
    let crowded = free_in("c");
    let better = free_in("b");
    let crowding = kvctl(&cluster, &["shard", "move", &id, "--from", &from, "--to", &crowded]).await;
    crowding.refused(&["zone \"c\"", &format!("take node {better}")]);
    kvctl(&cluster, &["shard", "move", &id, "--from", &from, "--to", &better, "--wait"]).await.ok();
}

#[tokio::test]
async fn leader_transfer_runs_as_an_operator_with_or_without_waiting() {
    let cluster = cluster_with_data(3, 1, NO_BALANCER).await;
    let shard = shards(&cluster).await[0].clone();
    let id = shard["id"].to_string();
    let leader = shard["leader"].as_u64().unwrap();
    let dry_run = kvctl_json(&cluster, &["shard", "transfer-leader", &id, "--dry-run"]).await;
    assert_eq!((&dry_run["moves"][0]["task"], &dry_run["bytes"]), (&json!("lead"), &json!(0)), "{dry_run}");
    let moved = kvctl_json(&cluster, &["shard", "transfer-leader", &id]).await;
    assert_ne!(moved["leader"].as_u64(), Some(leader), "the default target is another node: {moved}");
    let back =
        kvctl_json(&cluster, &["shard", "transfer-leader", &format!("orders/{id}"), "--to", &leader.to_string()]).await;
    assert_eq!(back["leader"].as_u64(), Some(leader), "{back}");
    let ended = kvctl_json(&cluster, &["operator", "show", &back["operator"].to_string()]).await;
    assert_eq!((&ended["state"], &ended["task"]), (&json!("done"), &json!("lead")), "{ended}");
    let submitted = kvctl_json(&cluster, &["shard", "transfer-leader", &id, "--no-wait"]).await;
    assert_eq!(submitted["task"], "lead", "{submitted}");
    check_data(&cluster).await;
}
