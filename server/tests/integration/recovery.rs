//! Unsafe recovery with the real `kvctl`: two of three nodes are permanently lost, and the survivor takes over.

use crate::cluster;
use crate::cluster::{
    Cluster,
    program::{kvctl, kvctl_at, kvctl_json},
    wait_until, wait_until_settled,
};
use serde_json::Value;

/// Fast elections and short delays before a node counts as lost.
const FAST_RECOVERY: &str = "[raft]\nheartbeat = \"100ms\"\nelection_min = \"400ms\"\nelection_max = \"800ms\"\n\
                     [balance]\nreplace_after = \"2s\"\nrecover_after = \"3s\"\nmoves_per_node = 8\n";

const KEYS: usize = 20;

async fn put_all(cluster: &Cluster, keyspace: &str) {
    for number in 0..KEYS {
        kvctl(cluster, &["-k", keyspace, "put", &format!("k{number}"), &format!("v{number}")]).await.ok();
    }
}

/// Waits until a linearizable read returns each key.
async fn wait_for_all_keys(endpoints: &[String], keyspace: &str) {
    for number in 0..KEYS {
        let key = format!("k{number}");
        let expected = format!("v{number}\n");
        wait_until("a key that was acknowledged", || async {
            let got = kvctl_at(endpoints, &["-k", keyspace, "get", &key]).await;
            (got.code == 0 && got.out == expected).then_some(())
        })
        .await;
    }
}

fn outcomes_by_shard(plan: &Value) -> Vec<(u64, String)> {
    let shards = plan["shards"].as_array().unwrap().iter();
    shards.map(|shard| (shard["shard"].as_u64().unwrap(), shard["fate"].as_str().unwrap().to_owned())).collect()
}

async fn assert_recovery_is_reported(survivor: &[String]) {
    wait_until_settled("doctor to ask for new nodes", || async {
        let report = kvctl_at(survivor, &["doctor"]).await.out;
        report.contains("3 replicas need as many nodes: add 2 nodes").then_some(())
    })
    .await;
    let events = kvctl_at(survivor, &["cluster", "events", "--category", "recovery"]).await.ok();
    assert!(events.out.contains("recovered without nodes 2, 3"), "{events:?}");
}

#[tokio::test]
async fn survivor_is_recovered_keeps_its_data_and_is_re_replicated() {
    let mut cluster = Cluster::start_with(3, |_| FAST_RECOVERY.to_owned()).await;
    cluster.leader().await;
    kvctl(&cluster, &["keyspace", "create", "orders", "--shard-by", "hash:4", "--leaders=spread", "--replicas", "3"])
        .await
        .ok();
    put_all(&cluster, "default").await;
    put_all(&cluster, "orders").await;
    let session = cluster.root().join("session");
    let session = session.to_str().unwrap().to_owned();
    kvctl(&cluster, &["-k", "orders", "put", "seen", "before", "--session", &session]).await.ok();
    let plan = ["recover", "plan", "--lost", "2,3"];
    let while_alive = kvctl(&cluster, &plan).await.ok();
    assert!(while_alive.err.contains("stop it permanently first"), "{while_alive:?}");

    cluster.node(2).kill();
    cluster.node(3).kill();
    let survivor = vec![cluster.nodes[0].address()];
    let planned = wait_until_settled("a plan without blockers", || async {
        let planned = kvctl_at(&survivor, &[&plan[..], &["-o", "json"]].concat()).await.ok().json();
        (planned["in_the_way"] == serde_json::json!([])).then_some(planned)
    })
    .await;
    let outcomes = outcomes_by_shard(&planned);
    assert_eq!(outcomes.len(), 6, "the metadata, one shard of default, four of orders: {planned}");
    assert!(outcomes.iter().all(|(_, outcome)| outcome == "lost"), "{planned}");
    let shown = kvctl_at(&survivor, &plan).await.ok();
    assert!(shown.out.contains("majority lost, 2 of 3") && shown.out.contains("(metadata)"), "{shown:?}");
    assert!(shown.out.contains("chosen") && shown.out.contains("--i-accept-data-loss"), "{shown:?}");
    assert!(kvctl_at(&survivor, &["recover", "report"]).await.ok().out.contains("nothing was ever recovered"));

    kvctl_at(&survivor, &["recover", "execute", "--lost", "2,3"])
        .await
        .refused(&["missing permanently", "--i-accept-data-loss"]);
    let unknown = kvctl_at(&survivor, &["recover", "execute", "--lost", "2,9", "--i-accept-data-loss"]).await;
    assert!(unknown.code == 3 && unknown.err.contains("no node 9"), "{unknown:?}");
    kvctl_at(&survivor, &["recover", "execute", "--lost", "2", "--i-accept-data-loss"]).await.refused(&["node 3"]);
    let done = kvctl_at(&survivor, &["recover", "execute", "--lost", "2,3", "--i-accept-data-loss"]).await.ok();
    assert!(done.out.contains("without nodes 2, 3") && done.out.contains("on node 1"), "{done:?}");

    wait_for_all_keys(&survivor, "default").await;
    wait_for_all_keys(&survivor, "orders").await;
    kvctl_at(&survivor, &["-k", "orders", "put", "after", "recovery"]).await.ok();
    let old = kvctl_at(&survivor, &["-k", "orders", "get", "seen", "--level", "session", "--session", &session]).await;
    old.refused(&["recovered from a minority of replicas", "begin a new session"]);
    let report = kvctl_at(&survivor, &["recover", "report", "-o", "json"]).await.ok().json();
    let recovery = &report["recoveries"][0];
    assert_eq!(recovery["lost"], serde_json::json!([2, 3]), "{report}");
    assert!(recovery["shards"].as_array().unwrap().iter().all(|shard| shard["from_node"] == 1), "{report}");

    assert_recovery_is_reported(&survivor).await;

    // A node that was declared lost is rejected when it returns, and exits.
    cluster.node(2).start();
    assert_eq!(cluster.node(2).exit().await.code(), Some(1));
    assert!(cluster.node(2).exit_message().contains("was forgotten"), "{}", cluster.node(2).exit_message());

    // The survivor restarts without needing the lost nodes.
    cluster.node(1).kill();
    cluster.node(1).start();
    cluster.node(1).ready().await;
    wait_for_all_keys(&survivor, "orders").await;

    cluster.join().await;
    cluster.join().await;
    wait_until_settled("three replicas of every shard", || async {
        let shards = kvctl_json(&cluster, &["shard", "list"]).await;
        let is_fully_replicated = |shard: &Value| shard["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3);
        let open = kvctl_json(&cluster, &["operator", "list"]).await;
        let is_idle = open["operators"].as_array().unwrap().is_empty();
        (is_idle && shards["shards"].as_array().unwrap().iter().all(is_fully_replicated)).then_some(())
    })
    .await;
    cluster.node(1).kill();
    let newcomers: Vec<String> = cluster.nodes[3..].iter().map(cluster::Kvd::address).collect();
    wait_for_all_keys(&newcomers, "orders").await;
    wait_until("a write without the survivor", || async {
        let put = kvctl_at(&newcomers, &["-k", "orders", "put", "at", "last"]).await;
        (put.code == 0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn recovery_lists_the_transaction_that_it_tears() {
    let settings = |_: u64| FAST_RECOVERY.replace("replace_after = \"2s\"", "enabled = false");
    let mut cluster = Cluster::start_with(3, settings).await;
    let client = kvorum_client::Client::new(cluster.endpoints(), kvorum_client::Options::default()).unwrap();
    kvctl(&cluster, &["keyspace", "create", "right", "--replicas", "1"]).await.ok();
    let kept = client.keyspace("right").put("money", "100").await.unwrap().receipt;
    // Node 4 has the shard that keeps its majority, and node 3 the only remaining replica of `default`, which lags.
    let mut joiner = cluster.prepare_joiner();
    joiner.configure(&format!("{}{}", cluster::small_config(), settings(4)));
    joiner.start();
    joiner.ready().await;
    cluster.nodes.push(joiner);
    let shard = kept.shard.to_string();
    let from = kept.node.to_string();
    wait_until("the metadata leader to have heard from node 4", || async {
        let moved = kvctl(&cluster, &["shard", "move", &shard, "--from", &from, "--to", "4", "--wait=60s"]).await;
        (!moved.err.contains("node 4 does not answer")).then(|| moved.ok())
    })
    .await;
    let transfer = |key: &'static str| {
        let both = client.transaction().put("default", key, "70").put("right", key, "130");
        both.timeout(cluster::WAIT_TIMEOUT)
    };
    transfer("whole").await.unwrap();
    wait_until("node 3 to apply the first transfer", || async {
        let status = cluster.nodes[2].status().await;
        (cluster::first_data_replica(&status)?.change_next_seq > 1).then_some(())
    })
    .await;
    cluster.node(3).kill();
    transfer("torn").await.unwrap();
    cluster.node(1).kill();
    cluster.node(2).kill();
    cluster.node(3).start();

    let survivors = [cluster.node(3).address(), cluster.node(4).address()];
    let planned = wait_until_settled("the nodes to be silent for long enough", || async {
        let run = kvctl_at(&survivors, &["recover", "plan", "--lost", "1,2", "-o", "json"]).await;
        Some(run)
            .filter(|run| run.code == 0)
            .map(|run| run.json())
            .filter(|it| it["in_the_way"] == serde_json::json!([]))
    })
    .await;
    let torn = planned["torn_transactions"].as_array().unwrap();
    assert_eq!(torn.len(), 1, "{planned}");
    assert_eq!(torn[0]["keys"], serde_json::json!([{ "keyspace": "right", "key": "torn" }]));
    assert_eq!(torn[0]["shards"], serde_json::json!([1]));
    let done = kvctl_at(&survivors, &["recover", "execute", "--lost", "1,2", "--i-accept-data-loss"]).await.ok();
    assert!(done.out.contains("may be half applied") && done.out.contains("right: torn"), "{done:?}");
    assert_eq!(kvctl_at(&survivors, &["get", "torn", "--timeout", "30s"]).await.code, 3);
    let report = kvctl_at(&survivors, &["recover", "report", "-o", "json"]).await.ok().json();
    assert_eq!(report["recoveries"][0]["torn_transactions"], planned["torn_transactions"]);
    assert_eq!(report["recoveries"][0]["torn_transactions_incomplete"], serde_json::json!([]));
}
