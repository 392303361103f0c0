//! AP keyspaces on real nodes: acknowledgement and read levels, anti-entropy after downtime, and tombstones.

use crate::cluster::{
    Cluster, FAST_ELECTIONS,
    program::{Run, kvctl, kvctl_at, kvctl_json},
    wait_until,
};
use kvorum_api::{ReadLevel, WriteAck};
use kvorum_client::{Client, Options};
use serde_json::{Value, json};

/// Three nodes with the ap keyspace `carts`.
async fn three_nodes() -> Cluster {
    let cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    cluster.leader().await;
    let created = kvctl(&cluster, &["keyspace", "create", "carts", "--mode", "ap", "--shard-by", "hash:4"]).await.ok();
    assert!(created.out.contains("4 shards, ready"), "{created:?}");
    cluster
}

/// Runs kvctl on `carts` with this node as the only endpoint.
async fn carts_on_node(cluster: &mut Cluster, id: u64, arguments: &[&str]) -> Run {
    let endpoint = [cluster.node(id).address()];
    kvctl_at(&endpoint, &[&["-k", "carts"], arguments].concat()).await
}

async fn carts(cluster: &Cluster, arguments: &[&str]) -> Run {
    kvctl(cluster, &[&["-k", "carts"], arguments].concat()).await
}

/// Waits until this node's own replica has `value` for `key`; `None` means absent.
async fn wait_until_stored(cluster: &mut Cluster, id: u64, key: &str, value: Option<&str>) {
    let endpoint = [cluster.node(id).address()];
    wait_until(&format!("node {id} to hold {value:?} under {key}"), || async {
        let run = kvctl_at(&endpoint, &["-k", "carts", "get", key, "--level", "one", "-o", "json"]).await;
        let response: Value = serde_json::from_str(&run.out).ok()?;
        // Another replica may answer in its place; count only this node's own response.
        let is_local = response["receipt"]["node"] == json!(id);
        let held = response["value"]["utf8"].as_str();
        (is_local && held == value).then_some(())
    })
    .await;
}

#[tokio::test]
async fn write_reaches_as_many_replicas_as_its_ack_level() {
    let cluster = three_nodes().await;
    for (ack, replicas) in [("one", 1), ("quorum", 2), ("all", 3)] {
        let put = kvctl_json(&cluster, &["-k", "carts", "put", ack, "v", "--ack", ack]).await;
        let receipt = &put["receipt"];
        assert_eq!((&receipt["mode"], &receipt["ack"]), (&json!("ap"), &json!(ack)), "{put}");
        assert!(receipt["durable_replicas"].as_u64().unwrap() >= replicas, "{put}");
        assert_eq!((receipt.get("position"), &put["request_id"]), (None, &Value::Null), "{put}");
    }
    let put = kvctl_json(&cluster, &["-k", "carts", "put", "plain", "v"]).await;
    assert_eq!(put["receipt"]["ack"], "quorum", "the keyspace's default: {put}");
    for level in ["one", "quorum", "all", "bounded:5s"] {
        let got = kvctl_json(&cluster, &["-k", "carts", "get", "all", "--level", level]).await;
        assert_eq!(got["value"], json!({ "utf8": "v" }), "{got}");
        assert!(got["receipt"]["level"].as_str().unwrap().starts_with(&level[..3]), "{got}");
    }
    let rows = carts(&cluster, &["scan", "--keys-only", "-o", "raw"]).await.ok().out;
    let mut keys: Vec<&str> = rows.lines().collect();
    keys.sort_unstable();
    assert_eq!(keys, ["all", "one", "plain", "quorum"]);

    let described = kvctl_json(&cluster, &["keyspace", "describe", "carts"]).await;
    assert_eq!((&described["wish"]["mode"], &described["wish"]["write_ack"]), (&json!("ap"), &json!("quorum")));
    let description = kvctl(&cluster, &["keyspace", "describe", "carts"]).await.ok();
    assert!(description.out.contains("status: matches the spec"), "AP shards need no leader: {description:?}");
    let status = kvctl_json(&cluster, &["cluster", "status"]).await;
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!((&node["ready"], &node["degraded"]), (&json!(true), &json!([])), "{node}");
    }
}

#[tokio::test]
async fn unsupported_ap_operations_are_rejected_with_alternatives() {
    let cluster = three_nodes().await;
    carts(&cluster, &["put", "n", "1"]).await.ok();
    carts(&cluster, &["cas", "n", "1", "2"]).await.refused(&["condition", "cp keyspace"]);
    carts(&cluster, &["put", "n", "2", "--if-absent"]).await.refused(&["condition", "cp keyspace"]);
    carts(&cluster, &["put", "n", "2", "--prev"]).await.refused(&["return_previous", "read the key first"]);
    carts(&cluster, &["incr", "n"]).await.refused(&["increment", "cp keyspace"]);
    carts(&cluster, &["get", "n", "--level", "linearizable"]).await.refused(&["linearizable", "quorum or all"]);
    kvctl(&cluster, &["put", "n", "2", "--ack", "one"])
        .await
        .refused(&["cp keyspace", "always acknowledges by a majority"]);
    kvctl(&cluster, &["get", "n", "--level", "quorum"]).await.refused(&["quorum", "linearizable, session"]);
    let create = |more: &'static [&'static str]| {
        let line = [&["keyspace", "create", "other", "--mode", "ap"], more].concat();
        let cluster = &cluster;
        async move { kvctl(cluster, &line).await }
    };
    create(&["--leases"]).await.refused(&["leases", "no leader"]);
    assert_eq!(carts(&cluster, &["get", "n"]).await.ok().out, "1\n", "nothing was done");

    let shards = kvctl_json(&cluster, &["shard", "list", "-k", "carts"]).await;
    let shard = shards["shards"][0]["id"].to_string();
    kvctl(&cluster, &["shard", "transfer-leader", &shard]).await.refused(&["ap keyspace", "none leads"]);
    kvctl(&cluster, &["node", "drain", "2"]).await.refused(&["without node 2", "add a node first"]);
}

/// With two of three nodes down, `one` still works and quorum writes are rejected with no effect. The other replicas
/// catch up automatically.
#[tokio::test]
async fn single_replica_keeps_serving_and_others_catch_up() {
    let mut cluster = three_nodes().await;
    carts(&cluster, &["put", "before", "1", "--ack", "all"]).await.ok();
    cluster.node(2).kill();
    cluster.node(3).kill();
    wait_until("writes to one replica to go on", || async {
        let run = carts(&cluster, &["put", "alone", "1", "--ack", "one"]).await;
        (run.code == 0).then_some(())
    })
    .await;
    for number in 0..20 {
        carts(&cluster, &["put", &format!("alone-{number}"), "2", "--ack", "one"]).await.ok();
    }
    assert_eq!(carts(&cluster, &["get", "before", "--level", "one"]).await.ok().out, "1\n");
    assert_eq!(carts(&cluster, &["get", "alone", "--level", "one"]).await.ok().out, "1\n");
    wait_until("a quorum to be known as out of reach", || async {
        let run = carts(&cluster, &["put", "never", "1", "--ack", "quorum", "--timeout", "2s"]).await;
        // Until the dead nodes are detected as lost, the outcome is unknown.
        assert!([6, 7].contains(&run.code), "{run:?}");
        (run.code == 6).then_some(())
    })
    .await;
    assert_eq!(carts(&cluster, &["get", "before", "--level", "quorum", "--timeout", "2s"]).await.code, 6);

    cluster.node(2).start();
    cluster.node(3).start();
    cluster.node(2).ready().await;
    cluster.node(3).ready().await;
    for id in 1..=3 {
        for key in ["alone", "alone-0", "alone-19"] {
            wait_until_stored(&mut cluster, id, key, Some(if key == "alone" { "1" } else { "2" })).await;
        }
    }
    carts(&cluster, &["put", "after", "1", "--ack", "all"]).await.ok();
}

#[tokio::test]
async fn delete_during_replica_downtime_is_not_resurrected() {
    let mut cluster = three_nodes().await;
    carts(&cluster, &["put", "gone", "1", "--ack", "all"]).await.ok();
    carts(&cluster, &["put", "changed", "1", "--ack", "all"]).await.ok();
    cluster.node(3).kill();
    wait_until("a quorum of two", || async { (carts(&cluster, &["del", "gone"]).await.code == 0).then_some(()) }).await;
    carts(&cluster, &["put", "changed", "2"]).await.ok();
    cluster.node(3).start();
    cluster.node(3).ready().await;
    for id in 1..=3 {
        wait_until_stored(&mut cluster, id, "changed", Some("2")).await;
        wait_until_stored(&mut cluster, id, "gone", None).await;
    }
    // The returning replica must not resurrect the key on the others.
    assert_eq!(carts_on_node(&mut cluster, 3, &["get", "gone", "--level", "all"]).await.code, 3);
    assert_eq!(carts(&cluster, &["get", "gone", "--level", "all"]).await.code, 3);
}

#[tokio::test]
async fn session_reads_its_own_writes_on_every_node() {
    let mut cluster = three_nodes().await;
    let file = cluster.root().join("session").display().to_string();
    for round in 0..10 {
        let writer = 1 + round % 3;
        let value = round.to_string();
        carts_on_node(&mut cluster, writer, &["put", "k", &value, "--ack", "one", "--session", &file]).await.ok();
        let reader = 1 + (round + 1) % 3;
        let read = carts_on_node(&mut cluster, reader, &["get", "k", "--session", &file]).await.ok();
        assert_eq!(read.out, format!("{value}\n"), "written on node {writer}, read on {reader}");
    }
}

/// Gets in one frame share a receipt on the wire; each must still get its own value and version.
#[tokio::test]
async fn batched_gets_return_their_own_values_and_versions() {
    let cluster = three_nodes().await;
    let client = Client::connect(cluster.endpoints(), Options::default()).await.unwrap();
    let carts = client.keyspace("carts").leaderless().with_level(ReadLevel::One);
    let keys: Vec<String> = (0..60).map(|number| format!("cart-{number}")).collect();
    let mut expected = Vec::new();
    for (number, key) in keys.iter().enumerate() {
        let value = key.repeat(3 * number);
        let put = || carts.put(key.clone(), value.clone()).ack(WriteAck::All);
        expected.push(match number % 4 {
            0 => (None, None),
            1 => {
                put().await.unwrap();
                carts.delete(key.clone()).ack(WriteAck::All).await.unwrap();
                (None, None)
            }
            _ => (Some(value.clone().into_bytes()), put().await.unwrap().receipt.version),
        });
    }
    let found = carts.get_many(keys).await.into_iter().map(|reply| {
        let reply = reply.unwrap();
        (reply.entry.map(|entry| entry.value.to_vec()), reply.receipt.version)
    });
    assert_eq!(found.collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn new_keyspace_takes_a_write_at_all_replicas_at_once() {
    let cluster = Cluster::start(3).await;
    let client = kvorum_client::Client::new(cluster.endpoints(), kvorum_client::Options::default()).unwrap();
    for number in 0..10 {
        let name = format!("new-{number}");
        let spec = kvorum_client::admin::KeyspaceSpec {
            mode: "ap".to_owned(),
            write_ack: "all".to_owned(),
            ..Default::default()
        };
        client.admin().create_keyspace_from(&name, spec.into()).await.unwrap();
        client.keyspace(&name).put("k", "v").await.unwrap();
    }
}
