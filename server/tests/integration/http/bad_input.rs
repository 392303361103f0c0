//! Malformed, oversized and unfinished requests, clients that do not read, and pages of other origins.

use super::*;
use crate::cluster::{Cluster, wait_until};
use std::{fs, path::Path};

const MIB: usize = 1 << 20;

fn put_head(headers: &str) -> Vec<u8> {
    format!("PUT {KEYS}/raw HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n\r\n").into_bytes()
}

/// Writes a file, and returns curl's word for its content.
fn file(directory: &Path, content: impl AsRef<[u8]>) -> String {
    fs::write(directory.join("body"), content).unwrap();
    format!("@{}", directory.join("body").display())
}

#[tokio::test]
async fn bad_requests_get_clear_errors_and_disturb_no_other_client() {
    let extra =
        "[limits]\nrequest_bytes_in_flight_max = \"40MiB\"\n[http]\nhosts = [\"kv.test\"]\nidle_timeout = \"9s\"";
    let cluster = Cluster::start_with(1, |_| extra.to_owned()).await;
    let node = &cluster.nodes[0];
    let curl = Curl::of(&cluster.nodes[0]);
    let unfinished = connect(node, &[&put_head("Content-Length: 10")[..], b"half"].concat());
    let idle = connect(node, b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n");
    malformed_http(node);
    malformed_parameters(&curl);
    malformed_json(&curl, cluster.root());
    other_origins(&curl);
    bodies_are_bounded(node, &curl, cluster.root()).await;
    last_reply(unfinished).fails(408, "BODY_TIMEOUT");
    last_reply(idle).is(200);
    curl.get(&format!("{KEYS}/raw")).fails(404, "KEY_NOT_FOUND");
}

fn malformed_http(node: &Kvd) {
    let send = |bytes: &[u8]| last_reply(connect(node, bytes));
    send(b"*1\r\n$4\r\nPING\r\n").is(400);
    send(b"GET /v1/status HTTP/1.1\r\nConnection: close\r\n\r\n").refuses("Host");
    send(&put_head(&format!("Padding: {}", "x".repeat(MIB)))).is(431);
    for lengths in ["-1", "99999999999999999999999", "1\r\nContent-Length: 2"] {
        send(&put_head(&format!("Content-Length: {lengths}"))).is(400);
    }
    send(&put_head("Content-Length: 999999999999")).fails(413, "OVER_LIMIT");
    let chunked = |body: &[u8]| send(&[&put_head("Transfer-Encoding: chunked")[..], body].concat());
    chunked(b"zz\r\n").refuses("body");
    chunked(&[b"ffffffff\r\n", &vec![0; 17 * MIB][..]].concat()).fails(413, "OVER_LIMIT");
    drop(connect(node, &[&put_head("Content-Length: 10")[..], b"cut"].concat()));
}

fn malformed_parameters(curl: &Curl) {
    let key = format!("{KEYS}/k");
    for (query, field) in [
        ("tll=1s", "query"),
        ("ttl=30", "ttl"),
        ("ttl=0s", "ttl"),
        ("ttl=1s&ttl=2s", "ttl"),
        ("ttl=%FF", "ttl"),
        ("ttl=%F", "query"),
        ("ack=all", "ack"),
        ("level=local", "query"),
        ("lease=0000000000000000", "lease"),
    ] {
        curl.put(&format!("{key}?{query}"), "v").refuses(field);
    }
    for (name, value) in [
        ("If-Match", "\"1\""),
        ("If-None-Match", "\"1-1-1\""),
        ("Kvorum-Session", "AAAA"),
        ("Kvorum-Session", "zAAAA"),
        ("Content-Range", "bytes 0-0/9"),
    ] {
        curl.header(name, value).put(&key, "v").refuses(name);
    }
    curl.with(&["-H", "If-Match;"]).put(&key, "v").refuses("If-Match");
    curl.header("If-Match", "*").send("POST", &format!("{key}?increment=1")).refuses("If-Match");
    curl.header("Content-Encoding", "gzip").put(&key, "v").fails(415, "UNSUPPORTED_MEDIA_TYPE");
    curl.with(&["-d", "v"]).send("DELETE", &key).refuses("body");
    curl.put(&format!("{KEYS}/100%"), "v").refuses("path");
    curl.put(&format!("{KEYS}/"), "v").fails(400, "KEY_EMPTY");
    curl.put(&format!("{KEYS}/{}", "%FF".repeat(4_097)), "v").fails(400, "OVER_LIMIT");
    curl.get(&format!("{KEYS}?limit=99999999999999999999")).refuses("limit");
    curl.get(&format!("{KEYS}?timeout=200000000000d")).is(200);
    curl.get(&format!("{key}?level=quorum")).fails(400, "LEVEL_NOT_OFFERED");
    curl.get(&key).fails(404, "KEY_NOT_FOUND");
    curl.get("/v2").fails(404, "UNKNOWN_ROUTE");
    assert_eq!(curl.send("PUT", "/v1/keyspaces").is(405).header("allow"), "GET, POST");
}

fn malformed_json(curl: &Curl, directory: &Path) {
    let transact = |body: &str| curl.json("POST", "/v1/transactions", file(directory, body));
    transact(&"[".repeat(10_000)).refuses("body");
    transact(&format!("[{}0]", "0,".repeat(MIB))).fails(400, "OVER_LIMIT");
    for (operation, field) in [
        (r#"{"op":"put","key":"k"}"#, "operations[0].value"),
        (r#"{"op":"put","key":"k","value":"v","if_absnet":true}"#, "operations[0]"),
        (r#"{"op":"put","key":"k","value":"v","if_verison":null}"#, "operations[0]"),
        (r#"{"op":"put","key":"k","value":"v","if_version":null}"#, "operations[0].if_version"),
        (r#"{"op":"put","key":"k","value":"v","if_absent":null}"#, "operations[0].if_absent"),
        (r#"{"op":"del","key":"k","if_value":null}"#, "operations[0].if_value"),
        (r#"{"op":"put","key":"k","value":null}"#, "operations[0].value"),
        (r#"{"op":"put","key":"k","value":{"b64":1}}"#, "operations[0].value"),
        (r#"{"op":"incr","key":"k","ttl":30}"#, "operations[0].ttl"),
        (r#"{"op":"put","key":"k","value":"v","value":"w"}"#, "body"),
        (r#"{"\u0024serde_json::private::RawValue" :"{\"value\":{}}"}"#, "body"),
        (r#"{"op":"get","key":{"b64":"?"}}"#, "operations[0].key"),
        (r#"{"op":"incr","key":"k","by":1e99}"#, "operations[0].by"),
    ] {
        transact(&format!(r#"{{"operations":[{operation}]}}"#)).refuses(field);
    }
    curl.json("POST", "/v1/keyspaces", r#"{"name":"x","spec":{"shards":-1}}"#).refuses("spec.shards");
    for spec in [r#""hash:0""#, r#""hash:x""#, r#""hash:4","shards":5"#] {
        curl.json("POST", "/v1/keyspaces", format!(r#"{{"name":"x","spec":{{"shard_by":{spec}}}}}"#)).is(400);
    }
    curl.json("PATCH", "/v1/keyspaces/default", r#"{"name":"other"}"#).refuses("name");
    curl.json("POST", "/v1/auth/changes", r#"{"enable":true,"disable":true}"#).refuses("disable");
    let grant = r#"{"grant":{"role":"r","grants":[{"action":"read","keyspace":null}]}}"#;
    curl.json("POST", "/v1/auth/changes", grant).refuses("grant.grants[0].keyspace");
    let grant = r#"{"grant":{"role":"r","grants":[{"action":"read","keyspace":"default","prefix":null}]}}"#;
    curl.json("POST", "/v1/auth/changes", grant).refuses("grant.grants[0].prefix");
    for header in ["If-Match", "If-None-Match"] {
        // With a semicolon, curl sends the header without a value.
        curl.with(&["-H", &format!("{header};")]).put(&format!("{KEYS}/k"), "v").refuses(header);
    }
    curl.get("/v1/operators?all=yes").refuses("all");
}

/// Only the headers name other sites: every request goes to the test's node.
fn other_origins(curl: &Curl) {
    let increment = |curl: &Curl| curl.send("POST", &format!("{KEYS}/visits?increment=1"));
    for origin in ["https://site.test", "null", "http://127.0.0.1", &format!("{}0", curl.origin)] {
        increment(&curl.header("Origin", origin)).fails(403, "CROSS_ORIGIN");
    }
    for site in ["cross-site", "same-site"] {
        curl.header("Sec-Fetch-Site", site).get(KEYS).fails(403, "CROSS_ORIGIN");
    }
    let preflight = curl.header("Origin", "https://site.test").send("OPTIONS", KEYS).is(403);
    assert!(!preflight.head.contains("access-control"));
    for host in ["site.test", "localhost.site.test", "127.0.0.1.site.test:80"] {
        increment(&curl.header("Host", host).header("Origin", &format!("http://{host}"))).fails(403, "UNKNOWN_HOST");
    }
    for form in ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data"] {
        increment(&curl.header("Content-Type", form)).fails(415, "UNSUPPORTED_MEDIA_TYPE");
    }
    increment(&curl.header("Origin", &curl.origin).header("Sec-Fetch-Site", "same-origin")).is(200);
    for host in ["localhost:1", "[::1]:1", "KV.test"] {
        increment(&curl.header("Host", host)).is(200);
    }
    assert_eq!(curl.get(&format!("{KEYS}/visits")).text(), "4");
}

async fn bodies_are_bounded(node: &Kvd, curl: &Curl, directory: &Path) {
    let large = format!("{KEYS}/large");
    let small = format!("{KEYS}/small");
    let value = file(directory, vec![7; 15 * MIB]);
    assert_eq!(curl.put(&large, &value).fails(413, "OVER_LIMIT")["limit"], "value_bytes_max");
    curl.json("PATCH", "/v1/keyspaces/default", format!(r#"{{"spec":{{"value_bytes_max":{}}}}}"#, 16 * MIB)).is(200);
    let has_status = async |status: u16, send: &dyn Fn() -> Reply| {
        wait_until("the status", || async { (send().status == status).then_some(()) }).await;
    };
    has_status(204, &|| curl.put(&large, &value)).await;

    let upload = [put_head(&format!("Content-Length: {}", 16 * MIB)), vec![0; 16 * MIB - 1]].concat();
    let uploads = [connect(node, &upload), connect(node, &upload)];
    has_status(429, &|| curl.put(&large, &value)).await;
    curl.put(&small, "v").is(204);
    drop(uploads);
    has_status(204, &|| curl.put(&large, &value)).await;

    let download = format!("GET {large} HTTP/1.1\r\nHost: localhost\r\n\r\n").repeat(100);
    let unread = [(); 2].map(|()| connect(node, download.as_bytes()));
    unread.iter().for_each(|stream| assert_eq!(stream.peek(&mut [0]).unwrap(), 1));
    assert_eq!(curl.get(&large).fails(429, "OVERLOADED")["retry"], "later");
    assert_eq!(curl.get(&small).text(), "v");
    drop(unread);
    has_status(200, &|| curl.get(&large)).await;
}
