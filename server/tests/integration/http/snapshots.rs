//! Snapshots, reads at a moment and history.

use super::*;
use crate::cluster::Cluster;
use serde_json::json;

const SHOP: &str = "/v1/keyspaces/shop";

#[tokio::test]
async fn reads_at_a_moment_and_all_pages_of_a_scan_are_of_one_snapshot() {
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    history_is_part_of_a_keyspace(&curl);
    let write_all = |value: &str| {
        let puts: Value = (0..6).map(|key| json!({ "op": "put", "key": key.to_string(), "value": value })).collect();
        curl.json("POST", "/v1/transactions?timeout=50s", json!({ "keyspace": "shop", "operations": puts })).is(200);
    };
    write_all("old");
    let snapshot = curl.json("POST", "/v1/snapshots", json!({ "keyspaces": ["shop"], "keep": "5m" })).json();
    let id = snapshot["id"].as_str().unwrap();
    let page = |parameters: &str| curl.get(&format!("{SHOP}/keys?limit=3&{parameters}"));
    let first = page("at=now").json();
    write_all("new");

    let continuation = format!("continuation={}", first["continuation"].as_str().unwrap());
    for at in ["", "&at=now"] {
        let second = page(&format!("{continuation}{at}")).json();
        assert!(second["entries"].as_array().unwrap().iter().all(|entry| entry["value"] == "old"), "{second}");
        assert_eq!((&second["scope"], &second["continuation"]), (&first["scope"], &Value::Null));
    }
    assert_eq!(first["scope"]["across_shards"], true);
    page(&format!("{continuation}&at={id}")).refuses("at");
    let by_default = page("").json();
    curl.put(&format!("{SHOP}/keys/5"), "newer").is(204);
    let second = page(&format!("continuation={}", by_default["continuation"].as_str().unwrap())).json();
    assert_eq!((&second["entries"][2]["value"], &second["scope"]), (&json!("new"), &by_default["scope"]));
    let plain = page("per_shard=true").json();
    assert_eq!(plain["scope"], json!({ "across_shards": false }));
    page(&format!("at=now&continuation={}", plain["continuation"].as_str().unwrap())).refuses("at");

    let key = |at: &str| curl.get(&format!("{SHOP}/keys/0?at={at}"));
    let old = key(id);
    assert!(old.header("kvorum-receipt").contains(&format!("across_shards, snapshot={id}")), "{}", old.head);
    curl.header("If-Match", old.header("etag")).put(&format!("{SHOP}/keys/0"), "x").fails(412, "CONDITION_FAILED");
    assert_eq!(old.text(), "old");
    assert_eq!(key(&snapshot["time"].as_str().unwrap().replace('Z', "+00:00")).text(), "old");
    key("yesterday").refuses("at");
    key("now&level=local").fails(400, "LEVEL_NOT_OFFERED");
    let early = key("-30m").fails(410, "HISTORY_UNAVAILABLE");
    assert_ne!(key(early["oldest"].as_str().unwrap()).status, 410);
    curl.put(&format!("{SHOP}/keys/0?at={id}"), "x").refuses("query");

    let transact = |operation: Value| {
        curl.json(
            "POST",
            &format!("/v1/transactions?at={id}"),
            json!({ "keyspace": "shop", "operations": [operation] }),
        )
    };
    let read = transact(json!({ "op": "get", "key": "5" })).json();
    assert_eq!((&read["results"][0]["value"], &read["scope"]["snapshot"]), (&json!("old"), &snapshot["id"]));
    transact(json!({ "op": "del", "key": "5" })).refuses("operations");

    let newest = curl.get(&format!("{SHOP}/versions?key=0&limit=1")).json();
    let older = curl.get(&format!("{SHOP}/versions?key=0&continuation={}", newest["continuation"].as_str().unwrap()));
    assert_eq!(newest["versions"][0]["entry"]["value"], "new");
    assert_eq!(older.json()["versions"][0]["entry"]["value"], "old");
    assert!(curl.get(&format!("{SHOP}/history")).json()["bytes"].as_u64().unwrap() > 0);

    let path = format!("/v1/snapshots/{id}");
    curl.json("POST", &format!("{path}/renew"), json!({ "keep": "2h" })).fails(400, "OVER_LIMIT");
    let renewed = curl.json("POST", &format!("{path}/renew"), json!({ "keep": "1h" })).json();
    assert_eq!(curl.get("/v1/snapshots?keyspace=shop").json()["snapshots"], json!([renewed]));
    assert_eq!(curl.json("POST", &format!("{path}/release"), "{}").json()["existed"], true);
    key(id).fails(410, "SNAPSHOT_NOT_FOUND");
}

/// Creates the keyspace, with an hour of history.
fn history_is_part_of_a_keyspace(curl: &Curl) {
    let create = |spec: Value| {
        let body = json!({ "name": "shop", "spec": spec, "history": { "keep_ms": 60_000 } });
        curl.json("POST", "/v1/keyspaces?timeout=50s", body)
    };
    create(json!({ "mode": "ap" })).fails(400, "INVALID");
    assert_eq!(create(json!({ "shard_by": "hash:3" })).json()["history"]["keep_ms"], 60_000);
    curl.json("PATCH", SHOP, json!({ "history": { "keep": "1h" } })).refuses("history");
    curl.json("PATCH", SHOP, json!({ "history": { "bytes_max": 1 } })).fails(400, "INVALID");
    assert_eq!(curl.json("PATCH", SHOP, json!({ "history": { "keep_ms": 3_600_000 } })).json()["name"], "shop");
    assert_eq!(curl.get(SHOP).json()["keyspaces"][0]["history"], json!({ "keep_ms": 3_600_000, "bytes_max": 0 }));
}
