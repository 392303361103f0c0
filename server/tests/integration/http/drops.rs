//! Drops over HTTP: a mistaken one can be undone, and no URL of a key makes one.

use super::*;
use crate::cluster::Cluster;

#[tokio::test]
async fn url_of_a_key_drops_nothing_and_a_drop_can_be_undone() {
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    let lease = curl.json("POST", "/v1/keyspaces/default/leases", r#"{"ttl": "1h"}"#).json();
    let lease = lease["id"].as_str().unwrap();
    curl.put(&format!("{KEYS}/report?lease={lease}"), "kept").is(204);
    // Clients make these of deletes and increments of keys such as `../../default` and `../drop#`.
    curl.send("DELETE", "/v1/keyspaces/default").fails(405, "UNKNOWN_ROUTE");
    curl.send("DELETE", &format!("/v1/keyspaces/default/leases/{lease}")).fails(404, "UNKNOWN_ROUTE");
    curl.send("POST", "/v1/keyspaces/default/drop").refuses("body");
    curl.send("POST", &format!("/v1/keyspaces/default/leases/{lease}/revoke")).refuses("body");
    curl.json("PATCH", "/v1/keyspaces/default", r#"{"add": "element"}"#).refuses("body");
    assert_eq!(curl.get(&format!("{KEYS}/report")).text(), "kept");

    curl.put(&format!("{KEYS}/report"), "kept").is(204);
    curl.json("POST", "/v1/keyspaces/default/drop", "{}").is(200);
    curl.get_confirmed(&format!("{KEYS}/report")).await.is(404);
    assert_eq!(curl.get("/v1/drops").json()["dropped"][0]["name"], "default");
    curl.json("POST", "/v1/keyspaces/default/undrop", "{}").is(200);
    assert_eq!(curl.get(&format!("{KEYS}/report")).text(), "kept");

    curl.json("POST", "/v1/keyspaces/default/protect", "{}").is(400);
    curl.json("POST", "/v1/keyspaces/default/protect", r#"{"protect": true, "spec": {"changes": "new"}}"#).is(400);
    curl.json("POST", "/v1/keyspaces/default/protect", r#"{"protect": true}"#).is(200);
    curl.json("POST", "/v1/keyspaces/default/drop", "{}").is(400);
    curl.json("POST", "/v1/keyspaces/default/protect", r#"{"protect": false}"#).is(200);
    assert_eq!(curl.json("POST", "/v1/keyspaces/default/drop", r#"{"now": true}"#).json()["undrop_within_ms"], 0);
    curl.json("POST", "/v1/keyspaces/default/undrop", "{}").is(404);
}
