//! Conversions over HTTP, what a client holds across one, read-only keyspaces, and requests by zone.

use super::{Curl, KEYS};
use crate::{
    backup::{connect, fill},
    cluster::{Cluster, program::kvctl, wait_until},
    conversion::convert_now,
    splits::admin::start_in_zones,
};
use serde_json::json;

#[tokio::test]
async fn conversion_is_planned_begun_cancelled_and_followed() {
    const CONVERSION: &str = "/v1/keyspaces/default/conversion";
    let cluster = Cluster::start_with(1, |_| "[limits]\nrequest_timeout_default = \"30s\"\n".to_owned()).await;
    fill(&connect(&cluster), "default", 0..200, 20_000).await;
    let curl = Curl::of(&cluster.nodes[0]);
    let spec = json!({ "mode": "ap" });
    let plan = wait_until("a dry run to pass", || async {
        let reply = curl.json("POST", CONVERSION, json!({ "spec": spec, "dry_run": true }));
        if reply.status == 200 { Some(reply.json()) } else { None }
    })
    .await;
    assert_eq!(plan["changes"][0], "mode: cp becomes ap");
    let refusal = |body: serde_json::Value| curl.json("POST", CONVERSION, body).fails(400, "INVALID");
    assert_eq!(refusal(json!({ "spec": { "mode": "ap", "interval_ms": 10 } }))["field"], "durability");
    assert_eq!(refusal(json!({ "spec": spec, "source": 99 }))["field"], "source");
    assert_eq!(curl.get(CONVERSION).json()["stage"], "none");

    let slow = curl.json("POST", CONVERSION, json!({ "spec": spec, "rate": 1024 })).json();
    let cancel = || curl.json("POST", &format!("{CONVERSION}/cancel"), json!({ "id": slow["id"] }));
    assert_eq!(cancel().json()["stage"], "cancelled");
    let second = curl.json("POST", CONVERSION, json!({ "spec": spec, "rate": 1024 })).json();
    // A late repeat leaves the second conversion running.
    assert_eq!(cancel().json()["id"], slow["id"]);
    let faster = json!({ "spec": spec, "rate": 1 << 30, "pause_ms_max": 10_000 });
    assert_eq!(curl.json("POST", CONVERSION, faster).json()["id"], second["id"]);
    let status = format!("{CONVERSION}?id={}", second["id"]);
    wait_until("the conversion", || async { (curl.get(&status).json()["stage"] == "done").then_some(()) }).await;
}

#[tokio::test]
async fn idempotency_key_outlasts_conversions_and_cursors_and_watchers_are_told() {
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    let once = curl.header("Idempotency-Key", "k");
    let increment = format!("{KEYS}/n?increment=5");
    assert_eq!(once.send("POST", &increment).json()["number"], 5);
    let written = curl.put(&format!("{KEYS}/a"), "v").is(204);
    let session = curl.header("Kvorum-Session", written.header("kvorum-session"));
    let second_page = || {
        let first = curl.get(&format!("{KEYS}?limit=1")).json();
        format!("{KEYS}?continuation={}", first["continuation"].as_str().unwrap())
    };
    let old_page = second_page();
    let mut events = curl.watch("/v1/keyspaces/default/watch?key=a");

    convert_now(&cluster, "default --shard-by hash:2").await;
    assert_eq!(once.send("POST", &increment).json()["number"], 5);
    curl.get(&old_page).refuses("continuation");
    assert_eq!(curl.get(&second_page()).json()["entries"].as_array().unwrap().len(), 1);
    let in_session = format!("{KEYS}/a?level=session");
    let read = session.get(&in_session).is(200);
    assert_ne!(read.header("kvorum-session"), written.header("kvorum-session"));
    assert_eq!(read.text(), "v");
    assert!(events.any(|event| event.name == "failure"));

    convert_now(&cluster, "default --mode ap").await;
    assert_eq!(once.send("POST", &increment).json()["number"], 5);
    once.put(&format!("{KEYS}/n"), "new").fails(400, "REQUEST_ID_EXPIRED");
    assert_eq!(session.get(&in_session).text(), "v");
    session.put(&format!("{KEYS}/a"), "w").is(204);
    kvctl(&cluster, &["keyspace", "alter", "default", "--read-only"]).await.ok();
    curl.put(&format!("{KEYS}/n"), "new").fails(409, "READ_ONLY");
    assert_eq!(curl.get(&format!("{KEYS}/n")).text(), "5");
}

#[tokio::test]
async fn local_quorum_is_served_and_forwarded_only_within_its_zone() {
    const CARTS: &str = "/v1/keyspaces/carts";
    let mut cluster = start_in_zones(&["eu", "eu", "us"], "[limits]\nrequest_timeout_default = \"30s\"\n").await;
    let create = "keyspace create carts --mode ap --shard-by hash:1 --replicas eu=1,us=1 --write-ack local_quorum";
    kvctl(&cluster, &create.split(' ').collect::<Vec<_>>()).await.ok();
    let [first, second, us] = [0, 1, 2].map(|index| Curl::of(&cluster.nodes[index]));
    let key = format!("{CARTS}/keys/k");
    let read = format!("{key}?level=local_quorum");
    for curl in [&first, &second, &us] {
        wait_until("the replica of the zone", || async { (curl.get(&read).status == 404).then_some(()) }).await;
    }
    us.get(&format!("{read}&zone=eu")).fails(503, "STOPPED");
    us.put(&format!("{key}?zone=eu"), "1").fails(503, "STOPPED");
    us.get(&format!("{read}&zone=moon")).refuses("zone");
    us.get(&format!("{KEYS}/k?level=local_quorum")).fails(400, "LEVEL_NOT_OFFERED");

    assert!(us.get("/v1/zone-lag").json()["lag_ms"].is_object());

    // One of the two has no replica.
    cluster.node(3).kill();
    for (curl, value) in [(&first, "1"), (&second, "2")] {
        curl.put(&format!("{key}?zone=eu"), value).is(204);
        let found = curl.get(&read);
        assert!(found.header("kvorum-receipt").contains("level=local_quorum"), "{found:?}");
        assert_eq!(found.text(), value);
        let page = curl.get(&format!("{CARTS}/keys?level=local_quorum")).json();
        assert_eq!(page["receipts"][0]["level"], "local_quorum");
        let query = json!({ "sql": "SELECT count(*)" });
        let answer = curl.json("POST", &format!("{CARTS}/query?level=local_quorum"), query).json();
        assert_eq!(answer["receipts"][0]["level"], "local_quorum");
    }
}
