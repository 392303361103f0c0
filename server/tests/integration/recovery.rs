//! Rule G9, as an operator lives through it: two of three nodes are gone for good, and the third goes on.

use crate::cluster;
use crate::cluster::{
    Cluster,
    program::{at, kvctl, told},
    until,
};
use serde_json::Value;

/// Quick elections, and nodes that are given up as soon as they may be.
const QUICK: &str = "[raft]\nheartbeat = \"100ms\"\nelection_min = \"400ms\"\nelection_max = \"800ms\"\n\
                     [balance]\nreplace_after = \"2s\"\nrecover_after = \"3s\"\nmoves_per_node = 8\n";

const KEYS: usize = 20;

async fn put_all(cluster: &Cluster, keyspace: &str) {
    for number in 0..KEYS {
        kvctl(cluster, &["-k", keyspace, "put", &format!("k{number}"), &format!("v{number}")]).await.ok();
    }
}

/// Every key of a keyspace is there, linearizable.
async fn has_all(endpoints: &[String], keyspace: &str) {
    for number in 0..KEYS {
        let key = format!("k{number}");
        let expected = format!("v{number}\n");
        until("a key that was acknowledged", || async {
            let got = at(endpoints, &["-k", keyspace, "get", &key]).await;
            (got.code == 0 && got.out == expected).then_some(())
        })
        .await;
    }
}

fn by_shard(told: &Value) -> Vec<(u64, String)> {
    let shards = told["shards"].as_array().unwrap().iter();
    shards.map(|shard| (shard["shard"].as_u64().unwrap(), shard["fate"].as_str().unwrap().to_owned())).collect()
}

#[tokio::test]
async fn one_node_of_three_is_recovered_serves_all_it_had_and_is_made_whole_by_new_ones() {
    let mut cluster = Cluster::start_with(3, |_| QUICK.to_owned()).await;
    cluster.leader().await;
    kvctl(&cluster, &["keyspace", "create", "orders", "--shard-by", "hash:4", "--replicas", "3"]).await.ok();
    put_all(&cluster, "default").await;
    put_all(&cluster, "orders").await;
    let session = cluster.root().join("session");
    let session = session.to_str().unwrap().to_owned();
    kvctl(&cluster, &["-k", "orders", "put", "seen", "before", "--session", &session]).await.ok();
    let plan = ["recover", "plan", "--lost", "2,3"];
    let living = kvctl(&cluster, &plan).await.ok();
    assert!(living.err.contains("stop it for good first"), "{living:?}");

    cluster.node(2).kill();
    cluster.node(3).kill();
    let survivor = vec![cluster.nodes[0].address()];
    let planned = until("a plan with nothing in the way", || async {
        let planned = at(&survivor, &[&plan[..], &["-o", "json"]].concat()).await.ok().json();
        (planned["in_the_way"] == serde_json::json!([])).then_some(planned)
    })
    .await;
    let fates = by_shard(&planned);
    assert_eq!(fates.len(), 6, "the metadata, one shard of default, four of orders: {planned}");
    assert!(fates.iter().all(|(_, fate)| fate == "lost"), "{planned}");
    let shown = at(&survivor, &plan).await.ok();
    assert!(shown.out.contains("majority lost, 2 of 3") && shown.out.contains("(metadata)"), "{shown:?}");
    assert!(shown.out.contains("chosen") && shown.out.contains("--i-accept-data-loss"), "{shown:?}");
    assert!(at(&survivor, &["recover", "report"]).await.ok().out.contains("nothing was ever recovered"));

    at(&survivor, &["recover", "execute", "--lost", "2,3"])
        .await
        .refused(&["missing for ever", "--i-accept-data-loss"]);
    let unknown = at(&survivor, &["recover", "execute", "--lost", "2,9", "--i-accept-data-loss"]).await;
    assert!(unknown.code == 3 && unknown.err.contains("no node 9"), "{unknown:?}");
    at(&survivor, &["recover", "execute", "--lost", "2", "--i-accept-data-loss"]).await.refused(&["node 3"]);
    let done = at(&survivor, &["recover", "execute", "--lost", "2,3", "--i-accept-data-loss"]).await.ok();
    assert!(done.out.contains("without nodes 2, 3") && done.out.contains("on node 1"), "{done:?}");

    has_all(&survivor, "default").await;
    has_all(&survivor, "orders").await;
    at(&survivor, &["-k", "orders", "put", "after", "recovery"]).await.ok();
    let old = at(&survivor, &["-k", "orders", "get", "seen", "--level", "session", "--session", &session]).await;
    old.refused(&["recovered from what a minority had", "begin a new session"]);
    let report = at(&survivor, &["recover", "report", "-o", "json"]).await.ok().json();
    let recovery = &report["recoveries"][0];
    assert_eq!(recovery["lost"], serde_json::json!([2, 3]), "{report}");
    assert!(recovery["shards"].as_array().unwrap().iter().all(|shard| shard["from_node"] == 1), "{report}");

    // Whoever was given up and comes back is told so, and ends.
    cluster.node(2).start();
    assert_eq!(cluster.node(2).exit().await.code(), Some(1));
    assert!(cluster.node(2).last_words().contains("was forgotten"), "{}", cluster.node(2).last_words());

    // A survivor that is restarted asks nobody who is gone.
    cluster.node(1).kill();
    cluster.node(1).start();
    cluster.node(1).ready().await;
    has_all(&survivor, "orders").await;

    cluster.join().await;
    cluster.join().await;
    until("three replicas of every shard", || async {
        let shards = told(&cluster, &["shard", "list"]).await;
        let is_whole = |shard: &Value| shard["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3);
        let open = told(&cluster, &["operator", "list"]).await;
        let is_idle = open["operators"].as_array().unwrap().is_empty();
        (is_idle && shards["shards"].as_array().unwrap().iter().all(is_whole)).then_some(())
    })
    .await;
    cluster.node(1).kill();
    let newcomers: Vec<String> = cluster.nodes[3..].iter().map(cluster::Kvd::address).collect();
    has_all(&newcomers, "orders").await;
    until("a write without the survivor", || async {
        let put = at(&newcomers, &["-k", "orders", "put", "at", "last"]).await;
        (put.code == 0).then_some(())
    })
    .await;
}
