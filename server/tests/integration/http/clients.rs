//! What HTTP libraries, browsers and proxies send and expect, on one node.

use super::*;
use crate::cluster::{Cluster, wait_until};
use rustix::process::Signal;
use serde_json::json;

const KEY: &str = "/v1/keyspaces/default/key";
const WATCH: &str = "/v1/keyspaces/default/watch";

#[tokio::test]
async fn ordinary_clients_and_proxies_need_no_workarounds() {
    let mut cluster = Cluster::start_with(1, |_| "[limits]\ndrain_timeout = \"60s\"".to_owned()).await;
    let curl = Curl::of(&cluster.nodes[0]);
    // First, so that its watch is the last one of the shard.
    watch_headers_and_replayed_values(&curl);
    let mut quiet = curl.open(&format!("{WATCH}?key=quiet"));
    let first_id = quiet.next().unwrap().id;
    key_in_the_query(&curl);
    null_members_and_json_values(&curl);
    transaction_with_more_values_than_one_document(&curl);
    increments_with_a_time_to_live(&curl);
    lists_in_headers(&curl);
    long_session_token(&curl);
    long_event_id(&curl);

    let later_id = quiet.next_id();
    assert_ne!(later_id, first_id, "the id of a quiet watch follows the writes to other keys");
    curl.put(&format!("{KEYS}/quiet"), "at last").is(204);
    let mut resumed = curl.header("Last-Event-ID", &later_id).watch(&format!("{WATCH}?key=quiet"));
    assert_eq!(resumed.next().unwrap().data["value"], "at last");

    graceful_stop_finishes_a_request(&mut cluster.nodes[0]).await;
}

fn key_in_the_query(curl: &Curl) {
    for (encoded, key) in [(".", "."), ("..", ".."), ("../../default", "../../default"), ("%2Fa//b+%26/", "/a//b &/")] {
        let path = format!("{KEY}?key={encoded}");
        let mut events = curl.watch(&format!("{WATCH}?key={encoded}"));
        curl.put(&path, "1").is(204);
        assert_eq!(events.next().unwrap().data["key"], key);
        assert_eq!(curl.send("POST", &format!("{path}&increment=2")).json()["number"], 3);
        assert_eq!(curl.get(&path).text(), "3");
        curl.send("DELETE", &path).is(204);
        curl.get(&path).fails(404, "KEY_NOT_FOUND");
    }
    curl.send("DELETE", KEY).refuses("key");
    curl.send("DELETE", &format!("{KEY}?key=")).fails(400, "KEY_EMPTY");
}

fn transaction_with_more_values_than_one_document(curl: &Curl) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let send = |operations: Vec<&str>| {
        std::fs::write(&file, format!(r#"{{"operations": [{}]}}"#, operations.join(","))).unwrap();
        curl.json("POST", "/v1/transactions", format!("@{}", file.path().display()))
    };
    let increments = send(vec![r#"{"op": "incr", "key": "many", "by": 2}"#; 9_000]);
    assert_eq!(increments.json()["results"][8_999]["number"], 18_000);
    let refusal = |operations: Vec<&str>| String::from_utf8(send(operations).is(400).body).unwrap();
    assert!(refusal(vec!["{}"; 100_001]).contains("txn_operations_max"));
    let wide = format!(r#"{{"op": "put", "key": "wide", "value": [{}0]}}"#, "0,".repeat(40_000));
    assert!(refusal(vec![&wide]).contains("32768 JSON values"));
}

fn null_members_and_json_values(curl: &Curl) {
    let document = r#"{"z": 1.10, "a": [12345678901234567890123, null]}"#;
    let body = format!(
        r#"{{"keyspace": null, "operations": [
            {{"op": "put", "key": "doc", "value": {document}, "ttl": null}},
            {{"op": "check", "key": "doc", "if_value": {document}}},
            {{"op": "put", "key": "number", "value": 41}},
            {{"op": "incr", "key": "number", "by": null}},
            {{"op": "put", "key": "bytes", "value": {{"b64": "aGk="}}}}]}}"#
    );
    assert_eq!(curl.json("POST", "/v1/transactions", body).json()["results"][3]["number"], 42);
    assert_eq!(curl.get(&format!("{KEYS}/doc")).text(), document);
    assert_eq!(curl.get(&format!("{KEYS}/bytes")).text(), "hi");
    let page = curl.get(&format!("{KEYS}?prefix=doc&keys_only=True&reverse=False")).json();
    assert!(page["entries"][0]["key"] == "doc" && page["entries"][0].get("value").is_none(), "{page}");
    curl.get("/v1/operators?all=True").is(200);
}

fn increments_with_a_time_to_live(curl: &Curl) {
    let expiry = |key: &str| curl.get(&format!("{KEYS}/{key}")).is(200).header("kvorum-expires-ms").to_owned();
    let path = format!("{KEYS}/rate?increment=2&ttl=1h");
    let once = curl.header("Idempotency-Key", "first");
    assert_eq!(once.send("POST", &path).json()["number"], 2);
    let first_expiry = expiry("rate");
    assert_ne!(first_expiry, "");
    assert_eq!(once.send("POST", &path).json()["number"], 2, "a repeat finds the key that it created");
    assert_eq!(curl.send("POST", &path.replace("1h", "2h")).json()["number"], 4);

    let increment = |key: &str| json!({ "op": "incr", "key": key, "ttl": "3h" });
    let mut operations = vec![increment("new"), increment("rate"), increment("new")];
    let transact = |operations: &[Value]| curl.json("POST", "/v1/transactions", json!({ "operations": operations }));
    let results = transact(&operations).json()["results"].take();
    assert_eq!(results, Value::from_iter([1, 5, 2].map(|number| json!({ "status": "applied", "number": number }))));
    assert_eq!(expiry("rate"), first_expiry);
    assert!(expiry("new") > first_expiry);
    operations.push(increment("doc"));
    assert_eq!(transact(&operations).fails(409, "NOT_A_NUMBER")["index"], 3);
}

fn lists_in_headers(curl: &Curl) {
    let path = format!("{KEYS}/listed");
    let old = curl.header("If-None-Match", "*").header("If-None-Match", "*").put(&path, "1").is(204);
    let new = curl.put(&path, "2").is(204);
    curl.header("If-None-Match", old.header("etag")).header("If-None-Match", new.header("etag")).get(&path).is(304);
    let either = curl.header("If-Match", &format!("\"other\", {}, {}", old.header("etag"), new.header("etag")));
    let once = either.header("Idempotency-Key", "listed");
    once.put(&path, "3").is(204);
    assert_eq!(once.put(&path, "3").is(204).header("kvorum-repeated"), "true");
    either.put(&path, "4").fails(412, "CONDITION_FAILED");

    for traced in
        [curl.header("traceparent", &"0".repeat(500)), curl.header("traceparent", "a").header("traceparent", "b")]
    {
        assert_eq!(traced.get(&path).text(), "3");
        traced.get("/v1/status").is(200);
    }
}

fn watch_headers_and_replayed_values(curl: &Curl) {
    let path = format!("{WATCH}?key=price");
    let reply = curl.get(&format!("{path}&timeout=1ms"));
    assert_eq!(reply.header("content-type"), "text/event-stream; charset=utf-8");
    assert_eq!(reply.header("x-accel-buffering"), "no");
    let id = curl.open(&path).next().unwrap().id;
    for price in ["1", "2", "3"] {
        curl.put(&format!("{KEYS}/price"), price).is(204);
    }
    let replayed = curl.header("Last-Event-ID", &id).watch(&path).take(3);
    assert_eq!(replayed.map(|mut event| event.data["value"].take()).collect::<Vec<_>>(), ["1", "2", "3"]);
}

/// By default nginx allows 4 KiB for the head of a response.
fn long_session_token(curl: &Curl) {
    let spec = json!({ "shard_by": "hash:128", "replicas": null });
    let created = curl.json("POST", "/v1/keyspaces?timeout=50s", json!({ "name": "wide", "spec": spec })).json();
    assert_eq!(created["spec"]["shards"], 128);
    curl.put("/v1/keyspaces/wide/keys/a/1?timeout=50s", "v").is(204);
    let page = curl.get("/v1/keyspaces/wide/keys?prefix=a/&timeout=50s");
    assert!(page.head.len() < 4_096, "{}", page.head);
    let in_session = curl.header("Kvorum-Session", page.header("kvorum-session"));
    assert_eq!(page.json()["entries"][0]["key"], "a/1");
    assert!(in_session.get("/v1/keyspaces/wide/keys/a/1?level=session").header("kvorum-receipt").contains("=session"));
}

/// By default nginx allows 8 KiB for a line of a request. A cursor holds the first key of each shard.
fn long_event_id(curl: &Curl) {
    let split_at = ["a", "b", "c"].map(|letter| letter.repeat(3_000));
    let spec = json!({ "split_at": split_at });
    curl.json("POST", "/v1/keyspaces", json!({ "name": "split", "spec": spec })).is(200);
    let browser = curl.header("Accept", "text/event-stream");
    let mut events = browser.open("/v1/keyspaces/split/watch?initial=true");
    let id = events.find(|event| event.name == "snapshot_done").unwrap().id;
    assert!(id.len() < 8_000, "{id}");
    curl.put("/v1/keyspaces/split/keys/k", "v").is(204);
    let mut resumed = browser.open(&format!("/v1/keyspaces/split/watch?from={id}"));
    assert_eq!(resumed.find(|event| event.name.is_empty()).unwrap().data["key"], "k");
}

async fn graceful_stop_finishes_a_request(node: &mut Kvd) {
    let head =
        format!("PUT {KEYS}/last HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n");
    let mut stream = connect(node, head.as_bytes());
    stream.read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()]).unwrap();
    node.signal(Signal::TERM);
    let address = node.http_address();
    wait_until("the port to close", || async { TcpStream::connect(&address).err() }).await;
    stream.write_all(b"v").unwrap();
    assert_eq!(last_reply(stream).is(204).header("connection"), "close");
    assert!(node.exit().await.success());
}
