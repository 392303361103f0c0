//! The routes of consumers, and how a full backlog shows in them, in the findings and in the metrics.

use super::*;
use crate::cluster::{
    Cluster, http,
    program::{kvctl, kvctl_json},
    wait_until,
};
use serde_json::json;

const CONSUMERS: &str = "/v1/consumers?timeout=30s";

#[tokio::test]
async fn worker_fetches_and_a_full_backlog_is_loud() {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 1);
    let configuration = cluster.configuration("").replace("[storage]\n", "[storage]\nchange_bytes_max = \"16KiB\"\n");
    let node = cluster.node(1);
    node.configure(&configuration);
    node.start();
    node.ready().await;
    kvctl(&cluster, &["keyspace", "alter", "default", "--changes", "new"]).await.ok();
    kvctl(&cluster, &["keyspace", "create", "strict", "--changes", "new"]).await.ok();
    let curl = Curl::of(&cluster.nodes[0]);
    worker_fetches_and_acknowledges(&curl);
    full_backlogs_are_reported(&cluster, &curl).await;
    reset_and_drop_end_both(&curl).await;
}

fn call(curl: &Curl, path: &str, body: Value) -> Reply {
    curl.json("POST", &format!("/v1/consumers/{path}?timeout=30s"), body)
}

fn worker_fetches_and_acknowledges(curl: &Curl) {
    curl.put(&format!("{KEYS}/a%22b"), "<i>").is(204);
    let created = curl.json("POST", CONSUMERS, json!({ "name": "mailer", "keyspace": "default", "from": "initial" }));
    assert_eq!(created.json()["spec"]["on_full"], "refuse");
    call(curl, "mailer/fetch", json!({ "wait": "2m" })).refuses("wait");
    call(curl, "mailer/fetch", json!({ "limit": 1 })).is(400);
    call(curl, "nobody/fetch", json!({})).fails(404, "NOT_FOUND");
    curl.send("DELETE", "/v1/consumers/mailer").fails(405, "UNKNOWN_ROUTE");

    let batch = call(curl, "mailer/fetch", json!({ "wait": "20s" })).json();
    let event = &batch["events"][0];
    assert_eq!(json!([event["key"], event["value"], event["initial"]]), json!(["a\"b", "<i>", true]));
    let extension = json!({ "token": batch["token"], "lease_ms": 60_000 });
    assert_eq!(call(curl, "mailer/extend", extension).json(), json!({ "accepted": true }));
    let refused = call(curl, "mailer/alter", json!({ "dead_letter": "strict" })).fails(400, "INVALID");
    assert!(refused["detail"].as_str().unwrap().contains("only a sink"), "{refused}");
    assert_eq!(call(curl, "mailer/ack", json!({ "token": batch["token"] })).json(), json!({ "accepted": true }));
    assert_eq!(call(curl, "mailer/pause", json!({})).json()["state"], "paused");
    curl.send("DELETE", &format!("{KEYS}/a%22b")).is(204);
    assert_eq!(call(curl, "mailer/fetch", json!({})).json(), json!({ "token": null, "events": [] }));
    assert_eq!(curl.get("/v1/consumers/mailer").json()["lag_changes"], 1);
    call(curl, "mailer/resume", json!({})).is(200);
    let batch = call(curl, "mailer/fetch", json!({ "wait": "20s" })).json();
    assert_eq!(batch["events"][0]["kind"], "remove");
}

async fn full_backlogs_are_reported(cluster: &Cluster, curl: &Curl) {
    curl.json("POST", CONSUMERS, json!({ "name": "ledger", "keyspace": "strict" })).is(200);
    assert_eq!(call(curl, "mailer/alter", json!({ "on_full": "lose" })).json()["spec"]["on_full"], "lose");
    let value = "v".repeat(8_000);
    let refused = wait_until("a lost consumer and a refused write", || async {
        curl.put(&format!("{KEYS}/large"), &value).is(204);
        let reply = curl.put("/v1/keyspaces/strict/keys/large", &value);
        let is_lost = curl.get("/v1/consumers/mailer").json()["state"] == "lost";
        (is_lost && reply.status != 204).then_some(reply)
    })
    .await;
    assert_eq!(refused.fails(429, "BACKLOG_FULL")["retry"], "later");
    let put = |keyspace: &str| json!({ "op": "put", "keyspace": keyspace, "key": "both", "value": "v" });
    let transaction = json!({ "operations": [put("default"), put("strict")] });
    curl.json("POST", "/v1/transactions", transaction).fails(429, "BACKLOG_FULL");
    curl.get(&format!("{KEYS}/both")).is(404);
    let lost = call(curl, "mailer/fetch", json!({})).fails(410, "CONSUMER_LOST");
    assert!(lost["detail"].as_str().unwrap().contains("kvctl consumer reset mailer"), "{lost}");

    let served = curl.get("/v1/findings").json();
    let printed = kvctl(cluster, &["doctor", "-o", "json"]).await.json();
    for document in [served, printed] {
        let findings = document["findings"].as_array().unwrap().iter();
        let errors: Vec<_> = findings.filter(|it| it["check"] == "consumer" && it["severity"] == "error").collect();
        let [ledger, mailer] = errors[..] else { panic!("{document}") };
        assert!(ledger["message"].as_str().unwrap().contains("writes are refused"), "{ledger}");
        assert_eq!(mailer["fix"], "`kvctl consumer reset mailer --from initial`");
    }
    let page = http(cluster.nodes[0].ports.admin, "/metrics").unwrap().1;
    let lag = &kvctl_json(cluster, &["consumer", "describe", "ledger"]).await["lag_changes"];
    for line in [
        "kv_consumer_shards{consumer=\"mailer\",state=\"lost\"} 1\n".to_owned(),
        "kv_consumer_shards{consumer=\"ledger\",state=\"full\"} 1\n".to_owned(),
        format!("kv_consumer_lag_changes{{consumer=\"ledger\"}} {lag}\n"),
    ] {
        assert!(page.contains(&line), "{line}{page}");
    }
}

async fn reset_and_drop_end_both(curl: &Curl) {
    call(curl, "mailer/reset", json!({ "from": "initial" })).is(200);
    let batch = call(curl, "mailer/fetch", json!({ "wait": "20s" })).json();
    assert_eq!(batch["events"][0]["key"], "large");
    call(curl, "ledger/drop", json!({})).is(200);
    wait_until("a write", || async { (curl.put("/v1/keyspaces/strict/keys/k", "v").status == 204).then_some(()) })
        .await;
    assert_eq!(curl.get("/v1/consumers?keyspace=strict").json(), json!({ "consumers": [] }));
}
