//! Collections over HTTP, with and without the parameter `collections`.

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
async fn collections_need_the_parameter_and_then_have_their_type() {
    let cluster = Cluster::start_with(1, |_| PATIENT.to_owned()).await;
    fill(&cluster.nodes[0]);
    let curl = Curl::of(&cluster.nodes[0]);
    let versions = "/v1/keyspaces/default/versions?key=a-item";
    for path in [format!("{KEYS}/a-item"), format!("{KEYS}/a-item?at=now"), KEYS.to_owned(), versions.to_owned()] {
        let problem = curl.get(&path).fails(400, "COLLECTION_NOT_ACCEPTED");
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.contains("a-item") && detail.contains("collections=true"), "{detail}");
    }
    assert_eq!(curl.get(&format!("{KEYS}?keys_only=true")).json()["entries"][4]["key"], "e-wide");
    // The entry that only shows whether there is a next page is a list.
    assert!(curl.get(&format!("{KEYS}?start=c&limit=1")).json()["continuation"].is_string());
    curl.send("POST", &format!("{KEYS}/a-item?increment=1")).fails(409, "WRONG_TYPE");

    let list = curl.get(&format!("{KEYS}/d-list?collections=true"));
    assert_eq!(list.header("kvorum-collection"), "type=list, count=2, summary=?0");
    assert_eq!(list.json(), json!(["x", "y"]));
    let page = curl.get(&format!("{KEYS}?collections=true")).json();
    let small = json!({ "type": "list", "count": 2, "summary": false });
    assert!(page["entries"][3]["collection"] == small && page["entries"][3]["value"] == r#"["x","y"]"#, "{page}");
    assert!(page["entries"][4]["collection"]["summary"] == true && page["entries"][4]["value"].is_null(), "{page}");

    let watch = "/v1/keyspaces/default/watch?key=d-list&initial=true";
    let change = curl.watch(watch).next().unwrap().data;
    assert!(change["value_not_kept"] == true && change["value"].is_null(), "{change}");
    assert_eq!(curl.watch(&format!("{watch}&collections=true")).next().unwrap().data["collection"], small);

    let get = json!({ "operations": [{ "op": "get", "key": "d-list" }] });
    curl.json("POST", "/v1/transactions", &get).fails(400, "COLLECTION_NOT_ACCEPTED");
    assert_eq!(curl.json("POST", "/v1/transactions?collections=true", &get).json()["results"][0]["collection"], small);
    let delete = json!({ "operations": [{ "op": "del", "key": "d-list", "prev": true }] });
    let previous = curl.json("POST", "/v1/transactions", delete).json()["results"][0]["previous"].take();
    assert!(previous["value_forgotten"] == true && previous["value"].is_null(), "{previous}");
}

#[tokio::test]
async fn streams_need_their_own_parameter() {
    let cluster = Cluster::start_with(1, |_| PATIENT.to_owned()).await;
    Redis::connect(&cluster.nodes[0], 0).wait_for("XADD events MAXLEN 1 * a b", "$");
    let curl = Curl::of(&cluster.nodes[0]);
    for path in [format!("{KEYS}/events?collections=true"), format!("{KEYS}?collections=true")] {
        let problem = curl.get(&path).fails(400, "COLLECTION_NOT_ACCEPTED");
        assert!(problem["detail"].as_str().unwrap().contains("streams=true"), "{problem}");
    }
    let stream = curl.get(&format!("{KEYS}/events?streams=true"));
    assert_eq!(stream.header("kvorum-collection"), "type=stream, count=1, summary=?1");

    let watch = "/v1/keyspaces/default/watch?key=events&initial=true";
    let change = curl.watch(&format!("{watch}&collections=true")).next().unwrap().data;
    assert!(change["value_not_kept"] == true && change["collection"].is_null(), "{change}");
    let change = curl.watch(&format!("{watch}&streams=true")).next().unwrap().data;
    assert_eq!(change["collection"], json!({ "type": "stream", "count": 1, "summary": true }));
}
