//! Drops over HTTP: a mistaken one can be undone, and no URL of a key makes one final.

use super::*;
use crate::cluster::Cluster;

#[tokio::test]
async fn drop_through_the_url_of_a_key_can_be_undone() {
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    curl.put(&format!("{KEYS}/report"), "kept").is(204);
    // What clients make of the keys `../../default?now=true`, `../drop?now=true` and `../../default`.
    curl.send("DELETE", "/v1/keyspaces/default?now=true").is(400);
    curl.send("POST", "/v1/keyspaces/default/drop?now=true").is(400);
    curl.json("DELETE", "/v1/keyspaces/default", r#"{"now": true}"#).is(400);
    curl.send("DELETE", "/v1/keyspaces/default").is(200);
    curl.get_confirmed(&format!("{KEYS}/report")).await.is(404);
    assert_eq!(curl.get("/v1/drops").json()["dropped"][0]["name"], "default");
    curl.json("POST", "/v1/keyspaces/default/undrop", "{}").is(200);
    assert_eq!(curl.get(&format!("{KEYS}/report")).text(), "kept");

    curl.json("POST", "/v1/keyspaces/default/protect", "{}").is(400);
    curl.json("POST", "/v1/keyspaces/default/protect", r#"{"protect": true, "spec": {"changes": "new"}}"#).is(400);
    curl.json("POST", "/v1/keyspaces/default/protect", r#"{"protect": true}"#).is(200);
    curl.send("DELETE", "/v1/keyspaces/default").is(400);
    curl.json("POST", "/v1/keyspaces/default/protect", r#"{"protect": false}"#).is(200);
    assert_eq!(curl.json("POST", "/v1/keyspaces/default/drop", r#"{"now": true}"#).json()["undrop_within_ms"], 0);
    curl.json("POST", "/v1/keyspaces/default/undrop", "{}").is(404);
}
