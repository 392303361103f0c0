//! Collections over HTTP.

use super::*;
use crate::{
    cluster::Cluster,
    resp::{
        Redis,
        readers::{PATIENT, fill},
    },
};
use serde_json::json;

#[tokio::test]
async fn collections_have_their_type() {
    let cluster = Cluster::start_with(1, |_| PATIENT.to_owned()).await;
    fill(&cluster.nodes[0]);
    let curl = Curl::of(&cluster.nodes[0]);
    for path in [format!("{KEYS}/a-item"), format!("{KEYS}/a-item?at=now")] {
        assert_eq!(curl.get(&path).header("kvorum-collection"), "type=hash, count=1, summary=?0");
    }
    let versions = curl.get("/v1/keyspaces/default/versions?key=a-item").json();
    assert_eq!(versions["versions"][0]["entry"]["collection"]["type"], "hash");
    assert_eq!(curl.get(&format!("{KEYS}?keys_only=true")).json()["entries"][4]["key"], "e-wide");
    // The entry that only shows whether there is a next page is a list.
    assert!(curl.get(&format!("{KEYS}?start=c&limit=1")).json()["continuation"].is_string());
    curl.send("POST", &format!("{KEYS}/a-item?increment=1")).fails(409, "WRONG_TYPE");

    let list = curl.get(&format!("{KEYS}/d-list"));
    assert_eq!(list.header("kvorum-collection"), "type=list, count=2, summary=?0");
    assert_eq!(list.json(), json!(["x", "y"]));
    let page = curl.get(&format!("{KEYS}?end=e")).json();
    let small = json!({ "type": "list", "count": 2, "summary": false });
    assert!(page["entries"][3]["collection"] == small && page["entries"][3]["value"] == r#"["x","y"]"#, "{page}");

    let watch = "/v1/keyspaces/default/watch?key=d-list&initial=true";
    assert_eq!(curl.watch(watch).next().unwrap().data["collection"], small);

    let get = json!({ "operations": [{ "op": "get", "key": "d-list" }] });
    assert_eq!(curl.json("POST", "/v1/transactions", &get).json()["results"][0]["collection"], small);
    let delete = json!({ "operations": [{ "op": "del", "key": "d-list", "prev": true }] });
    let previous = curl.json("POST", "/v1/transactions", delete).json()["results"][0]["previous"].take();
    assert!(previous["collection"] == small && previous["value"] == r#"["x","y"]"#, "{previous}");
}

#[tokio::test]
async fn summary_is_a_value_only_with_the_parameter() {
    let cluster = Cluster::start_with(1, |_| PATIENT.to_owned()).await;
    fill(&cluster.nodes[0]);
    let curl = Curl::of(&cluster.nodes[0]);
    for path in [format!("{KEYS}/e-wide"), format!("{KEYS}/e-wide?at=now")] {
        let problem = curl.get(&path).fails(409, "WRONG_TYPE");
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.contains("e-wide") && detail.contains("collections=true"), "{detail}");
    }
    let head = curl.with(&["--head"]).get(&format!("{KEYS}/e-wide")).is(200);
    assert_eq!(head.header("kvorum-collection"), "type=hash, count=1500, summary=?1");
    assert_eq!(curl.get(&format!("{KEYS}/e-wide?collections=true")).json()["$collection"], "hash");

    let get = json!({ "operations": [{ "op": "get", "key": "e-wide" }] });
    let versions = "/v1/keyspaces/default/versions?key=e-wide";
    let watch = "/v1/keyspaces/default/watch?key=e-wide&initial=true";
    curl.get(&format!("{KEYS}?prefix=e")).fails(409, "WRONG_TYPE");
    curl.get(versions).fails(409, "WRONG_TYPE");
    curl.json("POST", "/v1/transactions", &get).fails(409, "WRONG_TYPE");
    let change = curl.watch(watch).next().unwrap().data;
    assert!(change["collection"]["summary"] == true && change["value"].is_null(), "{change}");

    let page = curl.get(&format!("{KEYS}?prefix=e&collections=true")).json();
    let versions = curl.get(&format!("{versions}&collections=true")).json();
    let read = curl.json("POST", "/v1/transactions?collections=true", &get).json();
    let change = curl.watch(&format!("{watch}&collections=true")).next().unwrap();
    for entry in [&page["entries"][0], &versions["versions"][0]["entry"], &read["results"][0], &change.data] {
        assert!(entry["collection"]["summary"] == true && entry["value"].is_string(), "{entry}");
    }
}

#[tokio::test]
async fn stream_is_a_summary_with_its_own_type() {
    let cluster = Cluster::start_with(1, |_| PATIENT.to_owned()).await;
    Redis::connect(&cluster.nodes[0], 0).wait_for("XADD events MAXLEN 1 * a b", "$");
    let curl = Curl::of(&cluster.nodes[0]);
    let problem = curl.get(&format!("{KEYS}/events?collections=true")).fails(409, "WRONG_TYPE");
    assert!(problem["detail"].as_str().unwrap().contains("streams=true"), "{problem}");
    let stream = curl.get(&format!("{KEYS}/events?streams=true"));
    assert_eq!(stream.header("kvorum-collection"), "type=stream, count=1, summary=?1");

    let watch = "/v1/keyspaces/default/watch?key=events&initial=true";
    let change = curl.watch(watch).next().unwrap().data;
    assert_eq!(change["collection"], json!({ "type": "stream", "count": 1, "summary": true }));
    assert!(change["value"].is_null(), "{change}");
    assert!(curl.watch(&format!("{watch}&streams=true")).next().unwrap().data["value"].is_string());
}
