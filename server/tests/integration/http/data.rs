//! The data and admin routes, through every node of one cluster.

use super::*;
use crate::cluster::{Cluster, program::kvctl};
use serde_json::json;

#[tokio::test]
async fn node_that_does_not_know_the_time_dates_no_idempotency_key() {
    let mut cluster = Cluster::start(3).await;
    crate::clocks::reboot_alone(&mut cluster, "2h", "").await;
    let curl = Curl::of(&cluster.nodes[2]).header("Idempotency-Key", "k");
    curl.put(&format!("{KEYS}/once"), "v").fails(503, "CLOCK_SUSPECT");
}

#[tokio::test]
async fn every_node_serves_every_route() {
    let mut cluster = Cluster::start(3).await;
    let nodes = [0, 1, 2].map(|index| Curl::of(&cluster.nodes[index]));
    values_and_preconditions(&nodes);
    any_bytes_are_a_key(&nodes[1]);
    assert_eq!(kvctl(&cluster, &["get", "odd/a/../b", "-o", "raw"]).await.ok().out, "1");
    scans(&nodes);
    transactions(&nodes);
    leases(&nodes);
    administration_and_queries(&nodes).await;
    ap_keyspaces(&nodes);
    range_deletes(&nodes);
    watches(&nodes);

    // An idempotency key outlives the node that took it, and the leader that applied it.
    let leader = cluster.leader().await as usize - 1;
    let path = format!("{KEYS}/once?increment=5&timeout=30s");
    let [first, second, third] = [0, 1, 2].map(|step| nodes[(leader + step) % 3].header("Idempotency-Key", "k1"));
    assert_eq!(first.send("POST", &path).json()["number"], 5);
    let watch = "/v1/keyspaces/default/watch?key=once";
    let mut events = first.open(watch);
    let id = events.next().unwrap().id;
    assert!(cluster.nodes[leader].stop().await.success());
    assert_eq!(events.next().unwrap().data["reason"], "DRAINING");
    let repeated = second.send("POST", &path);
    assert_eq!(repeated.header("kvorum-repeated"), "true");
    assert_eq!(repeated.json()["number"], 5);
    assert_eq!(third.send("POST", &path.replace("=5", "=2")).json()["number"], 7, "another request is another write");

    cluster.nodes[(leader + 1) % 3].kill();
    let failed = third.put(&format!("{KEYS}/lost?timeout=300ms"), "x");
    let effect = &serde_json::from_slice::<Value>(&failed.body).unwrap()["effect"];
    assert!([(503, "none"), (504, "unknown")].contains(&(failed.status, effect.as_str().unwrap())), "{failed:?}");

    // An EventSource would give up at an error status.
    let mut events = third.header("Last-Event-ID", &id).open(watch);
    let stalled = events.next().unwrap();
    assert!(stalled.name == "stalled" && stalled.id == id, "{stalled:?}");
    cluster.nodes[leader].start();
    assert_eq!(events.find(|event| event.name != "stalled").unwrap().name, "ready");
    assert_eq!(events.find(|event| event.name != "stalled").unwrap().data["value"], "7");
}

fn values_and_preconditions([one, two, three]: &[Curl; 3]) {
    let path = format!("{KEYS}/page");
    let page = "<script>alert(1)</script>";
    one.get(&path).fails(404, "KEY_NOT_FOUND");
    let create = one.header("If-None-Match", "*").header("Content-Type", "text/html");
    let written = create.put(&format!("{path}?ttl=1h"), page).is(204);
    let tag = written.header("etag");
    assert!(written.header("kvorum-receipt").starts_with("mode=cp, ack=majority, durable_replicas="), "{written:?}");
    assert_eq!(create.put(&path, "again").is(412).header("etag"), tag);
    for node in [one, two, three] {
        let read = node.header("Accept", "text/html").get(&path);
        let headers = ["etag", "content-type", "x-content-type-options"].map(|name| read.header(name));
        assert_eq!(headers, [tag, "application/octet-stream", "nosniff"]);
        assert!(read.header("content-security-policy").starts_with("sandbox"));
        assert!(read.header("kvorum-receipt").contains("level=linearizable"));
        assert!(read.header("kvorum-expires-ms").parse::<u64>().is_ok());
        assert_eq!(read.text(), page);
    }
    let in_session = three.header("Kvorum-Session", written.header("kvorum-session"));
    assert_eq!(in_session.get(&format!("{path}?level=session")).text(), page);
    assert!(two.get(&format!("{path}?level=bounded:5s")).header("kvorum-receipt").contains("level=bounded:5000ms"));
    assert_eq!(two.with(&["--head"]).get(&path).is(200).header("content-length"), page.len().to_string());
    two.header("If-None-Match", &format!("\"x\", W/{tag}")).get(&path).is(304);

    let swap = two.header("If-Match", tag);
    let swapped = swap.put(&path, "").is(204);
    swap.put(&path, "stale").fails(412, "CONDITION_FAILED");
    swap.get(&path).fails(412, "CONDITION_FAILED");
    swap.send("DELETE", &path).fails(412, "CONDITION_FAILED");
    assert_eq!(three.get(&path).text(), "");
    one.send("POST", &format!("{path}?increment=1")).fails(409, "NOT_A_NUMBER");
    three.header("If-Match", swapped.header("etag")).send("DELETE", &path).is(204);
    one.header("If-Match", "*").put(&path, "x").fails(412, "CONDITION_FAILED");
    one.send("DELETE", &path).is(204);
}

fn any_bytes_are_a_key(node: &Curl) {
    let keys = ["a%2F..%2Fb", "a//b/", ".", "100%25", "%252F", "a+b%20c%3F%23", "%C2%9B%1B", "%FF%00"];
    for (index, key) in keys.iter().enumerate() {
        node.put(&format!("{KEYS}/odd/{key}"), &(index + 1).to_string()).is(204);
    }
    assert_eq!(node.get(&format!("{KEYS}/odd/a/../b")).text(), "1");
    assert_eq!(node.get(&format!("{KEYS}/b2RkL_8A?encoding=base64url")).text(), "8");
    let text = node.get(&format!("{KEYS}?prefix=odd/")).text();
    assert!(!text.trim_end().contains(char::is_control), "{text:?}");
    let expected = json!([
        "odd/%2F", "odd/.", "odd/100%", "odd/a+b c?#", "odd/a/../b", "odd/a//b/", "odd/\u{9b}\u{1b}",
        { "b64": "b2RkL/8A" },
    ]);
    assert_eq!(keys_of(&serde_json::from_str(&text).unwrap()), expected.as_array().unwrap()[..]);
    assert_eq!(keys_of(&node.get(&format!("{KEYS}?prefix=odd/%FF")).json()).len(), 1);
}

fn keys_of(page: &Value) -> Vec<Value> {
    page["entries"].as_array().unwrap().iter().map(|entry| entry["key"].clone()).collect()
}

fn create(node: &Curl, name: &str, spec: Value) -> String {
    node.json("POST", "/v1/keyspaces", json!({ "name": name, "spec": spec })).is(200);
    format!("/v1/keyspaces/{name}")
}

fn transact(node: &Curl, keyspace: &str, operations: Value) -> Reply {
    node.json("POST", "/v1/transactions?timeout=30s", json!({ "keyspace": keyspace, "operations": operations }))
}

fn scans(nodes: &[Curl; 3]) {
    let ranged = create(&nodes[0], "ranged", json!({ "split_at": ["k2"], "replicas": 1 }));
    let hashed = create(&nodes[0], "hashed", json!({ "shard_by": "hash", "shards": 3 }));
    let put =
        |n: u32| json!({ "op": "put", "key": format!("k{n}"), "value": json!({ "n": n, "odd": n % 2 }).to_string() });
    let all = |path: String| {
        let mut keys = Vec::new();
        let mut continuation = String::new();
        for node in nodes.iter().cycle() {
            let page = node.get(&format!("{path}&limit=2{continuation}")).json();
            assert_eq!(keys_of(&page).len(), 2, "{page}");
            keys.extend(keys_of(&page).iter().map(|key| key.as_str().unwrap().to_owned()));
            let Some(next) = page["continuation"].as_str() else { break };
            continuation = format!("&continuation={next}");
            node.get(&format!("{KEYS}?limit=2{continuation}")).refuses("continuation");
        }
        keys
    };
    for name in ["ranged", "hashed"] {
        transact(&nodes[1], name, (0..6).map(put).collect()).is(200);
    }
    assert_eq!(all(format!("{ranged}/keys?start=k1&end=k5")), ["k1", "k2", "k3", "k4"]);
    assert_eq!(all(format!("{ranged}/keys?reverse=true&keys_only=true")), ["k5", "k4", "k3", "k2", "k1", "k0"]);
    let mut keys = all(format!("{hashed}/keys?prefix=k&full_scan=true"));
    keys.sort();
    assert_eq!(keys, ["k0", "k1", "k2", "k3", "k4", "k5"]);
}

fn transactions([one, two, three]: &[Curl; 3]) {
    let operations = json!([
        { "op": "incr", "key": "stock", "by": 5 },
        { "op": "put", "keyspace": "ranged", "key": "order", "value": { "b64": "/w==" }, "if_absent": true },
        { "op": "get", "keyspace": "ranged", "key": { "utf8": "order" } },
    ]);
    let [first, again] =
        [one, two].map(|node| transact(&node.header("Idempotency-Key", "t1"), "default", operations.clone()).json());
    assert_eq!((&first["results"][0]["number"], &first["results"][2]["value"]), (&json!(5), &json!({ "b64": "/w==" })));
    assert_eq!((&again["repeated"], &again["results"]), (&json!(true), &first["results"]));
    let failed = transact(three, "default", operations).fails(409, "CONDITION_FAILED");
    assert_eq!((&failed["index"], &failed["current"]["version"]), (&json!(1), &first["version"]));
    assert_eq!(one.get(&format!("{KEYS}/stock")).text(), "5");

    let scanned = transact(one, "ranged", json!([{ "op": "scan", "prefix": "order" }])).json();
    assert_eq!(keys_of(&scanned["results"][0]), ["order"]);
    let commit = json!([scanned["results"][0]["check"], { "op": "del", "key": "order", "prev": true }]);
    assert_eq!(transact(two, "ranged", commit.clone()).json()["results"][1]["previous"]["key"], "order");
    transact(two, "ranged", commit).fails(409, "CONDITION_FAILED");
}

fn leases([one, two, three]: &[Curl; 3]) {
    let leases = "/v1/keyspaces/default/leases";
    let key = format!("{KEYS}/owned");
    let lease = one.json("POST", leases, json!({ "ttl": "1h" })).json();
    let id = lease["id"].as_str().unwrap();
    let written = two.put(&format!("{key}?lease={id}"), "up").is(204);
    assert_eq!(three.get(&key).header("etag"), written.header("etag"));
    assert_eq!(three.send("POST", &format!("{leases}/{id}/keep-alive")).json()["ttl_ms"], 3_600_000);
    assert_eq!(two.get(leases).json()["leases"][0]["id"], id);
    one.json("POST", &format!("{leases}/{id}/revoke"), "{}").is(200);
    two.get(&key).fails(404, "KEY_NOT_FOUND");
    two.put(&format!("{key}?lease={id}"), "up").fails(404, "LEASE_NOT_FOUND");
}

async fn administration_and_queries([one, two, _]: &[Curl; 3]) {
    let query = |sql: &str| two.json("POST", "/v1/keyspaces/hashed/query", json!({ "sql": sql }));
    let result = query("select odd, sum(n) as total from hashed group by odd order by odd").json();
    assert_eq!((&result["columns"], &result["rows"]), (&json!(["odd", "total"]), &json!([[0, 6], [1, 9]])));
    assert_eq!(query("select * where n = 3").json()["rows"][0][0], "k3");
    let body = json!({ "sql": "select * where n = $n", "parameters": { "n": 3 }, "star_fields": true });
    let own = two.json("POST", "/v1/keyspaces/hashed/query", body).json();
    assert!(own["columns"].as_array().unwrap().contains(&json!("odd")) && own["warnings"] == json!([]), "{own}");
    let body = json!({ "sql": "select ? + 1 as day, 0.1 + 0.2 as sum", "parameters": [{ "date": "2024-01-31" }] });
    let typed = two.json("POST", "/v1/keyspaces/hashed/query", body).json();
    assert_eq!((&typed["rows"], &typed["column_types"][0]), (&json!([["2024-02-01", 0.3]]), &json!("date")));
    two.json("POST", "/v1/keyspaces/hashed/query", json!({ "sql": "select ?", "parameters": 1 }))
        .fails(400, "MALFORMED");
    assert_eq!(query("describe hashed").json()["rows"], json!([["_key", "text"], ["_value", "json"]]));
    let body = json!({ "sql": "describe hashed", "star_fields": true });
    let described = two.json("POST", "/v1/keyspaces/hashed/query", body).json();
    assert_eq!(described["columns"], json!(["column_name", "column_type"]));
    assert!(described["rows"].as_array().unwrap().contains(&json!(["odd", "i64"])), "{described}");
    query("select from where").fails(400, "QUERY_INVALID");

    assert_eq!(one.get("/v1/nodes").json()["nodes"].as_array().unwrap().len(), 3);
    assert_eq!(two.get("/v1/status").json()["node"], 2);
    assert_eq!(one.get("/v1/keyspaces/ranged").json()["keyspaces"][0]["shards"][1]["start"], "k2");
    one.json("POST", "/v1/keyspaces", json!({ "name": "hashed" })).fails(409, "EXISTS");
    one.json("PATCH", "/v1/keyspaces/hashed", json!({ "options": { "row_cache": "off" } })).is(200);
    assert_eq!(one.get("/v1/keyspace-options").json()["keyspaces"]["hashed"]["row_cache"], "off");
    let by_clock = json!({ "name": "clocked", "spec": { "mode": "ap" }, "options": { "write_order": "clock" } });
    one.json("POST", "/v1/keyspaces", by_clock).is(200);
    assert_eq!(one.get("/v1/keyspace-options").json()["keyspaces"]["clocked"]["write_order"], "clock");
    one.json("PATCH", "/v1/keyspaces/clocked", json!({ "options": { "write_order": "fast" } })).is(400);
    one.json("POST", "/v1/keyspaces/hashed/drop", "{}").is(200);
    one.get_confirmed("/v1/keyspaces/hashed/keys/k1").await.fails(404, "UNKNOWN_KEYSPACE");
}

fn ap_keyspaces([one, two, three]: &[Curl; 3]) {
    let [plain, counter, set, siblings] = ["lww", "counter", "set", "siblings"]
        .map(|merge| create(one, merge, json!({ "mode": "ap", "merge": merge, "shards": 1 })) + "/keys/k");
    // The other nodes may still be opening their replicas.
    for path in [&plain, &counter, &set, &siblings] {
        let is_open = |node: &Curl| node.get(&format!("{path}?level=all")).status == 404;
        assert!([one, two, three].into_iter().all(|node| (0..500).any(|_| is_open(node))));
    }
    assert!(two.put(&format!("{plain}?ack=all"), "v").is(204).header("kvorum-receipt").starts_with("mode=ap, ack=all"));
    assert_eq!(three.get(&format!("{plain}?level=one")).text(), "v");
    one.header("Idempotency-Key", "k").put(&plain, "v").refuses("Idempotency-Key");
    one.header("If-Match", "*").put(&plain, "v").refuses("condition");

    for node in [one, two] {
        node.send("POST", &format!("{counter}?increment=2")).is(200);
    }
    one.send("POST", &format!("{counter}?increment=2&ttl=1h")).refuses("ttl");
    let sum = three.get(&format!("{counter}?level=quorum"));
    assert_eq!(sum.header("etag"), "");
    assert_eq!(sum.text(), "4");

    for change in [json!({ "add": "red" }), json!({ "add": "blue" }), json!({ "remove": "red" })] {
        two.json("PATCH", &set, change).is(204);
    }
    assert_eq!(three.get(&format!("{set}?level=quorum")).json(), json!({ "values": ["blue"] }));

    one.put(&siblings, "blind").refuses("Kvorum-Context");
    let empty = one.get(&siblings).is(404);
    for (node, value) in [(one, "a"), (two, "b")] {
        node.header("Kvorum-Context", empty.header("kvorum-context")).put(&siblings, value).is(204);
    }
    let both = three.get(&format!("{siblings}?level=quorum"));
    three.header("Kvorum-Context", both.header("kvorum-context")).put(&siblings, "ab").is(204);
    assert_eq!(both.json()["values"].as_array().unwrap().len(), 2);
    assert_eq!(one.get(&format!("{siblings}?level=quorum")).json(), json!({ "values": ["ab"] }));

    for path in [&plain, &counter, &set, &siblings] {
        let keyspace = path.trim_end_matches("/keys/k");
        let read = |node: &Curl| node.json("POST", &format!("{keyspace}/get"), json!({ "keys": ["none", "k"] })).json();
        let found = read(two);
        assert!(found["found"] == 1 && found["entries"][0].is_null() && found["entries"][1]["key"] == "k", "{found}");
        let deleted = three.json("POST", &format!("{keyspace}/delete"), json!({ "prefix": "k" }));
        assert_eq!(deleted.json(), json!({ "deleted": 1, "more": false }), "{path}");
        assert_eq!(read(one), json!({ "entries": [null, null], "found": 0 }), "{path}");
    }
}

fn range_deletes([one, two, three]: &[Curl; 3]) {
    let keyspace = create(one, "swept", json!({}));
    let put = |n: u32| json!({ "op": "put", "key": format!("old/{n:04}"), "value": "v" });
    for first in (0..1_100).step_by(100) {
        transact(one, "swept", (first..first + 100).map(put).collect()).is(200);
    }
    one.put(&format!("{keyspace}/keys/older"), "stays").is(204);
    let delete = |range: Value| two.json("POST", &format!("{keyspace}/delete"), range);
    for range in [json!({}), json!({ "prefix": "" }), json!({ "start": "b", "end": "a" })] {
        delete(range).refuses("range");
    }
    assert_eq!(delete(json!({ "prefix": "old/" })).json(), json!({ "deleted": 1_000, "more": true }));
    assert_eq!(delete(json!({ "prefix": "old/" })).json(), json!({ "deleted": 100, "more": false }));
    let read = |keys: Value| three.json("POST", &format!("{keyspace}/get"), json!({ "keys": keys }));
    assert_eq!(read(json!(["old/1099", "older"])).json()["entries"][1]["value"], "stays");
    assert_eq!(three.get(&format!("{keyspace}/keys")).json()["entries"].as_array().unwrap().len(), 1);
    read(json!([])).refuses("keys");
    read(json!(vec!["k"; 1_001])).refuses("keys");
}

fn watches([one, two, three]: &[Curl; 3]) {
    let path = "/v1/keyspaces/default/watch?prefix=w/&initial=true&prev=true";
    one.put(&format!("{KEYS}/w/0"), "old").is(204);
    let mut events = two.watch(path);
    assert_eq!(events.next().unwrap().data["initial"], true);
    assert_eq!(events.next().unwrap().name, "snapshot_done");
    let put = |n: u32| json!({ "op": "put", "key": format!("w/{n}"), "value": "line\n\ndata: 1" });
    transact(one, "default", (0..3).map(put).collect()).is(200);
    let first = events.next().unwrap();
    let shown = ["kind", "key", "value", "previous"].map(|name| first.data[name].as_str().unwrap());
    assert_eq!(shown, ["modify", "w/0", "line\n\ndata: 1", "old"]);
    drop(events);

    one.send("DELETE", &format!("{KEYS}/w/0")).is(204);
    let resumed = three.header("Last-Event-ID", &first.id).watch(path).filter(|event| event.name.is_empty());
    let keys: Vec<Value> = resumed.take(3).map(|event| event.data["key"].clone()).collect();
    assert_eq!(keys, ["w/1", "w/2", "w/0"]);
    one.header("Last-Event-ID", "damaged").get(path).refuses("from");
    assert_eq!(one.watch("/v1/keyspaces/default/watch?key=none&timeout=1ms").count(), 0);
}
