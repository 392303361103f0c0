//! The session token of a response covers that of its request.

use super::*;
use crate::cluster::{Cluster, program::kvctl};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use kvorum_api::SessionToken;
use serde_json::json;

fn shards_in(token: &str) -> usize {
    SessionToken::decode(&URL_SAFE_NO_PAD.decode(token).unwrap()).unwrap().shard_ids().count()
}

#[tokio::test]
async fn every_response_continues_the_session_of_its_request() {
    const TRANSACT: &str = "/v1/transactions?timeout=30s";
    let cluster = Cluster::start(1).await;
    let curl = Curl::of(&cluster.nodes[0]);
    let mut tokens = Vec::new();
    for name in ["one", "two"] {
        kvctl(&cluster, &["keyspace", "create", name, "--shard-by", "range", "--split-at", "m", "--leaders=spread"])
            .await
            .ok();
        let written = curl.put(&format!("/v1/keyspaces/{name}/keys/a?timeout=30s"), "1").is(204);
        tokens.push(written.header("kvorum-session").to_owned());
    }
    let session = curl.header("Kvorum-Session", &tokens[0]);
    let transact = |line: Value| session.json("POST", TRANSACT, json!({ "keyspace": "one", "operations": [line] }));
    // Each uses only the other shard.
    for reply in [
        transact(json!({ "op": "put", "key": "z", "value": "1" })).is(200),
        transact(json!({ "op": "get", "key": "z" })).is(200),
        transact(json!({ "op": "check", "key": "z", "if_absent": true })).is(409),
        session.get("/v1/keyspaces/one/keys/y").is(404),
        session.get("/v1/keyspaces/one/keys?prefix=z").is(200),
        session.send("POST", "/v1/keyspaces/one/keys/z?increment=1&ttl=1h").is(200),
        session.json("POST", "/v1/keyspaces/one/query", json!({ "sql": "SELECT _key WHERE _key = 'z'" })).is(200),
    ] {
        assert_eq!(shards_in(reply.header("kvorum-session")), 2, "{}", reply.head);
    }

    let both = curl.header("Kvorum-Session", &tokens.join(", "));
    let operations = ["one", "two"].map(|name| json!({ "op": "put", "keyspace": name, "key": "z", "value": "2" }));
    let committed = both.json("POST", TRANSACT, json!({ "operations": operations })).json();
    assert_eq!(["one", "two"].map(|name| shards_in(committed["sessions"][name].as_str().unwrap())), [2, 2]);
    both.get("/v1/keyspaces/one/keys/a").refuses("Kvorum-Session");
    let twice = curl.header("Kvorum-Session", &format!("{0},{0}", tokens[0]));
    twice.json("POST", TRANSACT, json!({ "operations": operations })).refuses("Kvorum-Session");
}
