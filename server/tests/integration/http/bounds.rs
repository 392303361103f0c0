//! The routes of bounded keyspaces, and what a bound does to writes.

use super::*;
use crate::cluster::Cluster;
use serde_json::json;

#[tokio::test]
async fn bound_is_set_described_and_removed() {
    const BOUND: &str = "/v1/keyspaces/default/bound";
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    curl.json("POST", BOUND, r#"{"max_bytes": 1000}"#).fails(400, "INVALID");
    curl.json("POST", BOUND, r#"{"default_ttl_ms": 18446744073709551615}"#).fails(400, "INVALID");
    curl.json("POST", BOUND, r#"{"max_bytes": "64MiB"}"#).is(400);
    curl.json("POST", BOUND, r#"{"eviction": "allkeys-lru"}"#).fails(400, "INVALID");
    curl.json("POST", BOUND, r#"{"max_bytes": 65536, "eviction": "random"}"#).fails(400, "INVALID");
    curl.get_confirmed("/v1/keyspaces/nowhere/bound").await.is(404);
    let settings = json!({ "max_bytes": 65_536, "default_ttl_ms": 3_600_000, "eviction": "volatile-ttl" });
    assert_eq!(curl.json("POST", &format!("{BOUND}?timeout=30s"), &settings).json(), settings);
    assert_eq!(curl.get("/v1/keyspaces").json()["keyspaces"][0]["bound"], settings);

    for key in ["a", "b", "c"] {
        curl.put(&format!("{KEYS}/{key}"), &"v".repeat(30_000)).is(204);
    }
    curl.get(&format!("{KEYS}/a")).is(404);
    let rows = curl.get(&format!("{KEYS}?keys_only=true")).json();
    assert!(rows["entries"][0]["expires_ms"].is_u64(), "{rows}");
    curl.put(&format!("{KEYS}/large"), &"v".repeat(70_000)).fails(507, "OUT_OF_MEMORY");
    let description = curl.get(BOUND).json();
    assert_eq!(description["evictions"], 1);
    assert_eq!(description["misses"], 1);
    assert!((60_000..=65_536).contains(&description["used_bytes"].as_u64().unwrap()), "{description}");

    curl.json("POST", &format!("{BOUND}?timeout=30s"), r#"{"max_bytes": 0, "default_ttl_ms": 0}"#).is(200);
    curl.put(&format!("{KEYS}/large"), &"v".repeat(70_000)).is(204);
    assert_eq!(curl.get("/v1/keyspaces").json()["keyspaces"][0]["bound"], Value::Null);
}

#[tokio::test]
async fn fields_are_updated_and_an_increment_keeps_its_bounds() {
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    let key = format!("{KEYS}/kettle");
    let sale = r#"{"if": {"stock": {">=": 1}}, "add": {"stock": -1}, "set": {"price": 1.10}}"#;
    let patch = format!(r#"{{"update": {sale}}}"#);
    curl.put(&key, r#"{"stock":2}"#).is(204);
    assert_eq!(curl.json("PATCH", &key, &patch).json()["entry"]["value"], r#"{"stock":1,"price":1.10}"#);
    let transaction = format!(r#"{{"operations": [{{"op": "update", "key": "kettle", "update": {sale}}}]}}"#);
    let results = curl.json("POST", "/v1/transactions", &transaction).json();
    assert_eq!(results["results"][0]["value"], r#"{"stock":0,"price":1.10}"#);
    curl.json("PATCH", &key, &patch).fails(412, "CONDITION_FAILED");
    curl.json("PATCH", &key, json!({ "update": { "add": { "$": 1 } } })).fails(409, "WRONG_TYPE");
    curl.json("PATCH", &key, json!({ "update": { "inc": { "stock": 1 } } })).is(400);
    let increment = format!("{KEYS}/seats?increment=2&max=3");
    assert_eq!(curl.json("POST", &increment, "").json()["number"], 2);
    curl.json("POST", &increment, "").fails(412, "CONDITION_FAILED");
}

#[tokio::test]
async fn expiry_is_changed_without_the_value() {
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    curl.json("POST", "/v1/keyspaces", json!({ "name": "carts", "spec": { "mode": "ap" } })).json();
    let expires = |keys: &str| curl.get(keys).json()["entries"][0]["expires_ms"].is_u64();
    for keys in [KEYS, "/v1/keyspaces/carts/keys"] {
        let key = format!("{keys}/k");
        curl.json("PATCH", &key, json!({ "ttl": "1h" })).fails(404, "KEY_NOT_FOUND");
        curl.put(&key, "v").is(204);
        curl.json("PATCH", &key, json!({ "ttl": "1h", "persist": true })).is(400);
        curl.json("PATCH", &key, json!({ "ttl": null })).is(400);
        curl.json("PATCH", &key, json!({ "ttl": "1h" })).is(204);
        assert!(expires(keys));
        curl.json("PATCH", &key, json!({ "persist": true })).is(204);
        assert!(!expires(keys));
    }
    curl.json("POST", "/v1/transactions", json!({ "operations": [{ "op": "touch", "key": "k" }] })).is(400);
    curl.json("POST", "/v1/transactions", json!({ "operations": [{ "op": "touch", "key": "k", "ttl": "1h" }] }))
        .is(200);
    assert!(expires(KEYS));
}
