//! The routes that create, list and drop indexes.

use super::*;
use crate::cluster::Cluster;

#[tokio::test]
async fn index_is_created_listed_and_dropped() {
    const INDEXES: &str = "/v1/keyspaces/default/indexes";
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    curl.json("POST", INDEXES, r#"{"field": "email", "type": "string"}"#).is(400);
    curl.json("POST", INDEXES, r#"{"type": "text"}"#).is(400);
    assert_eq!(curl.json("POST", INDEXES, r#"{"field": "email", "type": "text"}"#).json()["type"], "text");
    curl.json("POST", INDEXES, r#"{"field": "email", "type": "text"}"#).is(409);
    assert_eq!(curl.get(INDEXES).json()["indexes"][0]["field"], "email");
    curl.get_confirmed("/v1/keyspaces/nowhere/indexes").await.is(404);
    curl.json("POST", &format!("{INDEXES}/drop"), r#"{"field": "email"}"#).is(200);
    curl.json("POST", &format!("{INDEXES}/drop"), r#"{"field": "email"}"#).is(404);
}
