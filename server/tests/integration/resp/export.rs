//! Export and import of collections, and the service and library calls under them.

use super::{Redis, start};
use crate::cluster::{
    Cluster,
    calls::refusal,
    program::{Run, kvctl, program},
};
use kvorum_api::{ReadAt, collection::Kind, proto};
use kvorum_client::{
    Client, Options,
    collections::{CollectionError, Element, Part},
};
use serde_json::{Value, json};
use std::{
    fs,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// The year 2100.
const LATER_MS: u64 = 4_102_444_800_000;

/// The lines of a collection, with `size` elements in each.
pub(super) fn lines(key: &str, kind: &str, elements: &[Value], size: usize) -> Vec<Value> {
    let total = elements.len();
    let line =
        |(part, elements)| json!({ "key": key, "type": kind, "part": part, "total": total, "elements": elements });
    (1..).zip(elements.chunks(size)).map(line).collect()
}

/// The numbers below `count` as text of 100 bytes, so that 6,000 fill a request.
fn numbers(count: usize) -> Vec<Value> {
    (0..count).map(|number| json!(format!("{number:0100}"))).collect()
}

pub(super) fn write_file(cluster: &Cluster, name: &str, lines: &[Value]) -> String {
    let path = cluster.root().join(name);
    fs::write(&path, lines.iter().map(|line| format!("{line}\n")).collect::<String>()).unwrap();
    path.display().to_string()
}

/// The elements of a key in the output of an export.
pub(super) fn elements_of(export: &Run, key: &str) -> Vec<Value> {
    let mut elements = Vec::new();
    for line in export.out.lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        if line["key"] == key {
            elements.extend(line["elements"].as_array().unwrap().iter().cloned());
        }
    }
    elements
}

#[tokio::test]
async fn export_and_import_carry_every_element() {
    let cluster = start(1).await;
    let ranking: Vec<Value> = (0..15_000).map(|rank| json!([format!("player{rank}"), f64::from(rank) / 4.0])).collect();
    let fields: Vec<Value> = numbers(7_000).into_iter().map(|field| json!([field, { "base64": "/wA=" }])).collect();
    let scores = [json!(["low", "-inf"]), json!([{ "base64": "gA==" }, 0.5]), json!(["high", "inf"])];
    let mut file = lines("queue", "list", &numbers(8_000), 777);
    for line in &mut file {
        line["expires_ms"] = json!(LATER_MS);
    }
    file.extend(lines("ranking", "zset", &ranking, 5_000));
    file.extend(lines("fields", "hash", &fields, 1_000));
    file.extend(lines("scores", "zset", &scores, 2));
    file.push(json!({ "key": "gone", "type": "set", "part": 1, "total": 1, "elements": ["a"], "expires_ms": 1 }));
    for number in 0..300 {
        // The last row of a key wins, whatever its type.
        file.push(json!({ "key": format!("tags{number}"), "value": "old" }));
        file.extend(lines(&format!("tags{number}"), "set", &[json!(""), json!("b")], 2));
    }
    file.extend(lines("plain", "list", &[json!("old")], 1));
    file.push(json!({ "key": "plain", "value": "new" }));
    let path = write_file(&cluster, "first.jsonl", &file);
    let summary =
        kvctl(&cluster, &["-k", "sharded", "import", &path, "--allow-duplicates", "-o", "json"]).await.ok().json();
    assert_eq!((&summary["rows"], &summary["imported"], &summary["expired"]), (&json!(607), &json!(606), &json!(1)));

    let copy = cluster.root().join("copy.jsonl.gz").display().to_string();
    assert_eq!(kvctl(&cluster, &["-k", "sharded", "export", &copy, "-o", "json"]).await.ok().json()["rows"], 305);
    kvctl(&cluster, &["import", &copy]).await.ok();
    let export = kvctl(&cluster, &["export"]).await.ok();
    assert!(elements_of(&export, "queue") == numbers(8_000));
    assert!(elements_of(&export, "ranking") == ranking);
    assert_eq!(elements_of(&export, "scores"), scores);
    let mut exported_fields = elements_of(&export, "fields");
    exported_fields.sort_by_cached_key(Value::to_string);
    assert!(exported_fields == fields);
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    redis.expect("PEXPIRETIME queue", &format!(":{LATER_MS}"));
    redis.expect("ZRANK ranking player14999", ":14999");
    redis.expect("SCARD tags299", ":2");
    redis.expect("GET plain", "$3 new");

    redis.expect("SET queue mine", "+OK");
    redis.expect("DEL tags7 ranking", ":2");
    let summary = kvctl(&cluster, &["import", &copy, "--if-absent", "-o", "json"]).await.ok().json();
    assert_eq!((&summary["imported"], &summary["existed"]), (&json!(2), &json!(303)));
    redis.expect("GET queue", "$4 mine");
    redis.expect("ZCARD ranking", ":15000");
}

#[tokio::test]
async fn bad_collections_are_named_and_leave_nothing_behind() {
    let cluster = start(1).await;
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    redis.expect("SET cut mine", "+OK");
    let mut file = lines("cut", "list", &numbers(3), 1);
    file.pop();
    file.extend(lines("good", "set", &numbers(2), 1));
    // Only the last part shows that a member is repeated.
    file.extend(lines("repeats", "set", &[numbers(7_000), numbers(1)].concat(), 1_000));
    file.extend(lines("huge", "list", &[json!("x".repeat((1 << 20) + 1))], 1));
    let path = write_file(&cluster, "bad.jsonl", &file);
    let run = kvctl(&cluster, &["import", &path]).await;
    assert_eq!(run.code, 1, "{run:?}");
    for text in ["line 1: the list cut has 2 of 3", "would have 7000", "value_bytes_max", "1 imported, 3 rejected"] {
        assert!(run.err.contains(text), "{text}: {run:?}");
    }
    redis.expect("GET cut", "$4 mine");
    redis.expect("EXISTS repeats huge", ":0");
    redis.expect("SCARD good", ":2");

    let path = write_file(&cluster, "good.jsonl", &lines("good", "set", &numbers(2), 2));
    let run = kvctl(&cluster, &["-k", "ap", "import", &path]).await;
    assert!(run.code == 1 && run.err.contains("good is a set, which an ap keyspace"), "{run:?}");
}

#[tokio::test]
async fn import_completes_a_collection_after_it_and_the_leader_are_killed() {
    let mut cluster = start(3).await;
    let queue = numbers(40_000);
    let path = write_file(&cluster, "queue.jsonl", &lines("queue", "list", &queue, 1_000));
    let leader = cluster.leader().await;
    let mut redis = Redis::connect(cluster.node(leader % 3 + 1), 0);
    let endpoints = cluster.endpoints().join(",");
    let spawn = |flags: &[&str]| {
        let mut command = Command::new(program());
        command.env_clear().args(["-e", &endpoints, "import", &path, "--if-absent"]).args(flags);
        command.stderr(Stdio::null()).spawn().unwrap()
    };
    let mut import = spawn(&[]);
    redis.wait_for("EXISTS queue", ":1");
    import.kill().unwrap();
    import.wait().unwrap();

    let length = redis.call("LLEN queue");
    let mut import = spawn(&["--resume", "--timeout", "60s"]);
    redis.wait_until("LLEN queue", |reply| reply != length || reply == ":40000");
    cluster.node(leader).kill();
    assert!(import.wait().unwrap().success());
    assert!(elements_of(&kvctl(&cluster, &["export"]).await.ok(), "queue") == queue);
}

#[tokio::test]
async fn if_absent_does_not_take_the_first_parts_of_a_collection_for_the_whole() {
    let cluster = start(1).await;
    let queue = numbers(15_000);
    let whole = write_file(&cluster, "whole.jsonl", &lines("queue", "list", &queue, 1_000));
    let weights = queue.iter().scan(0, |sum, element| {
        *sum += element.as_str().unwrap().len() + 80;
        Some(*sum)
    });
    let first_part = weights.take_while(|weight| *weight <= 1 << 20).count();
    for (length, code) in [(first_part, 1), (first_part - 1, 0)] {
        let shorter = write_file(&cluster, "shorter.jsonl", &lines("queue", "list", &queue[..length], 1_000));
        kvctl(&cluster, &["import", &shorter]).await.ok();
        let run = kvctl(&cluster, &["import", &whole, "--if-absent"]).await;
        assert_eq!((run.code, run.err.contains("interrupted import")), (code, code == 1), "{run:?}");
    }
}

#[tokio::test]
async fn collection_that_keeps_changing_is_exported_in_one_state() {
    let cluster = start(1).await;
    let mut ring = numbers(8_000);
    let path = write_file(&cluster, "ring.jsonl", &lines("ring", "list", &ring, 1_000));
    kvctl(&cluster, &["import", &path]).await.ok();
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    let is_done = Arc::new(AtomicBool::new(false));
    let stop = is_done.clone();
    let rotate = tokio::task::spawn_blocking(move || {
        // Bounded, so that a failed assertion ends the test.
        for _ in (0..20_000).take_while(|_| !stop.load(Ordering::Relaxed)) {
            redis.call("LMOVE ring ring LEFT RIGHT");
        }
    });
    // At a weaker level the export has no snapshot of its own.
    for arguments in [&["export"][..], &["export", "--level", "local"]] {
        let exported = elements_of(&kvctl(&cluster, arguments).await.ok(), "ring");
        let first = ring.iter().position(|element| *element == exported[0]).unwrap();
        ring.rotate_left(first);
        assert!(exported == ring, "{arguments:?}");
    }
    is_done.store(true, Ordering::Relaxed);
    rotate.await.unwrap();
}

#[tokio::test]
async fn parts_are_pinned_to_a_version_and_written_once() {
    let cluster = start(1).await;
    let client = Client::connect(cluster.endpoints(), Options::default()).await.unwrap();
    let keyspace = client.keyspace("default").with_timeout(crate::cluster::WAIT_TIMEOUT);
    let elements = |count: usize| vec![Element { name: "element".into(), ..Element::default() }; count];
    let part = |count| Part::new("list", Kind::List, elements(count));
    let first = keyspace.write_collections([part(3_000)]).await.unwrap();
    let mut present = keyspace.read_collection("list", None).await.unwrap().unwrap();
    let snapshot = client.create_snapshot(["default"]).await.unwrap();
    let mut past = keyspace.read_collection("list", Some(ReadAt::from(&snapshot))).await.unwrap().unwrap();
    assert_eq!((past.kind(), past.total(), past.version()), (Kind::List, 3_000, first));

    let after = proto::Version { stamp: first.stamp.0, node: first.actor.node.0, start: first.actor.start.0 };
    let next = proto::CollectionPart {
        key: "list".into(),
        r#type: "list".into(),
        elements: elements(2),
        after: Some(after),
        total: Some(3_002),
        ..Default::default()
    };
    let id =
        proto::RequestId { client: vec![7; 16].into(), sequence: 1, first_sent: after.stamp, lowest_unanswered: 1 };
    let mut service = proto::collections_client::CollectionsClient::new(cluster.nodes[0].channel());
    let mut write = async |parts: Vec<proto::CollectionPart>| {
        let request = proto::WriteCollectionsRequest {
            keyspace: "default".into(),
            parts,
            request_id: Some(id.clone()),
            stamp: 0,
        };
        service.write_collections(request).await.map(tonic::Response::into_inner)
    };
    let nan = vec![Element { score: f64::NAN, ..Element::default() }];
    let malformed = [
        vec![],
        vec![next.clone(), next.clone()],
        vec![proto::CollectionPart { elements: Vec::new(), ..next.clone() }],
        vec![proto::CollectionPart { elements: nan, ..next.clone() }],
        vec![proto::CollectionPart { r#type: "graph".into(), ..next.clone() }],
        vec![proto::CollectionPart { total: Some(3_003), ..next.clone() }],
        vec![proto::CollectionPart { if_absent: true, ..next.clone() }],
    ];
    for parts in malformed {
        assert_eq!(refusal(write(parts).await).reason, "MALFORMED");
    }
    let written = write(vec![next.clone()]).await.unwrap();
    let repeated = write(vec![next]).await.unwrap();
    assert!(written.version.is_some() && repeated.repeated_request && repeated.version == written.version);
    let stale = keyspace.write_collections([part(1).after(first)]).await;
    assert!(matches!(stale, Err(CollectionError::ConditionFailed { part: 0 })), "{stale:?}");
    Redis::connect(&cluster.nodes[0], 0).expect("LLEN list", ":3002");

    present.next().await.unwrap().unwrap();
    assert!(matches!(present.next().await, Err(CollectionError::Changed)));
    let mut count = 0;
    while let Some(elements) = past.next().await.unwrap() {
        count += elements.len();
    }
    assert_eq!(count, 3_000);
    assert!(keyspace.read_collection("absent", None).await.unwrap().is_none());
}
