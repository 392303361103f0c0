//! The routes that split a shard and set a keyspace's placement.

use super::*;
use crate::cluster::{Cluster, wait_until};
use serde_json::json;

#[tokio::test]
async fn keyspace_is_placed_and_its_shard_is_split() {
    const PLACEMENT: &str = "/v1/keyspaces/shop?timeout=30s";
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    let create = |placement: Value| {
        curl.json("POST", "/v1/keyspaces?timeout=30s", json!({ "name": "shop", "placement": placement }))
    };
    create(json!({ "split": "always" })).fails(400, "INVALID");
    create(json!({ "regions": [{ "prefix": "eu/", "zones": ["nowhere"] }] })).fails(400, "INVALID");
    let parent = create(json!({ "split": "manual", "keep_together": "/" })).json()["shards"][0]["id"].clone();
    curl.put("/v1/keyspaces/shop/keys/m/1?timeout=30s", "kept").is(204);
    let shards = || curl.get("/v1/keyspaces/shop").json()["keyspaces"][0]["shards"].clone();
    wait_until("the shard", || async { (shards()[0]["state"] == "ready").then_some(()) }).await;

    create(json!({ "leaders": "apart" })).fails(400, "INVALID");
    curl.json("POST", &format!("/v1/shards/{parent}/unpin-leader?timeout=30s"), "{}").is(200);

    let split = format!("/v1/shards/{parent}/split?timeout=30s");
    curl.json("POST", &split, r#"{"at": "m/1"}"#).fails(400, "INVALID");
    let started = curl.json("POST", &split, r#"{"at": "m/"}"#).json();
    assert_eq!(started["operator"]["task"], "split", "{started}");
    wait_until("the children", || async { (shards()[1]["id"] == started["children"][1]["id"]).then_some(()) }).await;
    assert_eq!(curl.get("/v1/keyspaces/shop/keys/m/1?timeout=30s").body, b"kept");

    curl.json("PATCH", PLACEMENT, r#"{"placement": {"split_bytes": 1048576}}"#).fails(400, "INVALID");
    curl.json("PATCH", PLACEMENT, r#"{"placement": {"split": "auto", "split_bytes": 1048576}}"#).is(200);
    let placement = curl.get("/v1/placements?keyspace=shop").json()["keyspaces"][0].clone();
    assert_eq!((&placement["split"], &placement["split_bytes"]), (&json!("auto"), &json!(1 << 20)));
    assert_eq!(placement["leaders"], "auto");
    assert_eq!(placement["inactive_shards"][0]["id"], parent);
    curl.json("POST", "/v1/keyspaces?timeout=30s", json!({ "name": "plain", "spec": {} })).is(200);
    assert_eq!(curl.get("/v1/placements?keyspace=plain").json()["keyspaces"][0]["leaders"], "auto");
    curl.get_confirmed("/v1/placements?keyspace=nowhere").await.is(404);
}
