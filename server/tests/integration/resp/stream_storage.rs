//! Streams beside their commands: splits, backups, exports, other protocols and a full shard.

use super::{
    Redis,
    backups::{configuration, formats, open, read_page, restore},
    bounded,
    export::{elements_of, lines, write_file},
    start,
};
use crate::{
    backup::destination,
    cluster::{
        Cluster, calls,
        program::{kvctl, kvctl_json},
    },
    splits::split_at,
};
use kvorum_api::proto;
use kvorum_client::{CollectionKind, consumer::ConsumerSpec};
use serde_json::{Value, json};
use std::ops::Range;

/// Adds entries to the stream `events`, and delivers them to two consumers of the group `mail`.
pub(super) fn add_and_deliver(redis: &mut Redis, ids: Range<u64>) {
    redis.call("XGROUP CREATE events mail 0 MKSTREAM");
    let additions: Vec<String> = ids.clone().map(|id| format!("XADD events {id}-0 job {id:0600}")).collect();
    for chunk in additions.chunks(200) {
        let reply = redis.exec(chunk);
        assert!(reply.starts_with('*') && !reply.contains("ERR"), "{reply}");
    }
    redis.expect("XREADGROUP GROUP mail ada COUNT 30 STREAMS events >", "*1");
    redis.expect("XREADGROUP GROUP mail bob STREAMS events >", "*1");
    redis.expect(&format!("XACK events mail {}-0", ids.start), ":1");
    redis.expect(&format!("XDEL events {}-0", ids.start + 1), ":1");
}

/// The ids, entries, groups, consumers and pending entries of the streams.
fn state(redis: &mut Redis) -> [String; 3] {
    ["events", "emptied", "unused"].map(|key| {
        let reply = redis.call(&format!("XINFO STREAM {key} FULL COUNT 0"));
        let (_, rest) = reply.split_once("last-generated-id").expect(&reply);
        rest.to_owned()
    })
}

#[tokio::test]
async fn streams_survive_splits_backups_and_exports() {
    let cluster = Cluster::start_with(1, |_| configuration()).await;
    kvctl(&cluster, &["keyspace", "create", "jobs", "--split", "manual"]).await.ok();
    let mut redis = open(&cluster, 0);
    redis.expect("XADD emptied MAXLEN 0 7-7 a b", "$3 7-7");
    redis.expect("XGROUP CREATE unused mail $ MKSTREAM", "+OK");
    add_and_deliver(&mut redis, 1..1_500);
    let (page, _) = read_page(&cluster, "jobs", bytes::Bytes::new()).await;
    assert!(proto::backup_page::Kind::try_from(page.kind & !16).is_err(), "the page has a flag");
    let place = destination(&cluster);
    let create = ["backup", "create", &place, "-k", "jobs", "--incremental"];
    let full = kvctl_json(&cluster, &create).await;
    assert!(formats(&cluster, &full).contains(&3));
    let first = state(&mut redis);

    split_at(&cluster, "jobs", "events").await;
    assert!(state(&mut redis) == first);
    add_and_deliver(&mut redis, 1_500..1_800);
    redis.expect("XTRIM events MINID 100", ":98");
    assert_eq!(kvctl_json(&cluster, &create).await["parent"], full["id"]);
    let second = state(&mut redis);
    assert!(state(&mut restore(&cluster, 1, &["--backup", full["id"].as_str().unwrap()]).await) == first);
    let restored = restore(&cluster, 2, &[]).await;

    let file = cluster.root().join("jobs.jsonl").display().to_string();
    kvctl(&cluster, &["-k", "jobs", "export", &file]).await.ok();
    kvctl(&cluster, &["keyspace", "create", "third"]).await.ok();
    kvctl(&cluster, &["-k", "third", "import", &file]).await.ok();
    for mut copy in [restored, open(&cluster, 3)] {
        assert!(state(&mut copy) == second);
        copy.expect("XADD emptied 7-* a b", "$3 7-8");
        copy.expect("XGROUP DELCONSUMER events mail ada", ":58");
    }
}

/// Exports are kept for years, so these must not change.
fn golden_records() -> Vec<Value> {
    vec![
        json!({ "header": { "last_id": "5-0", "max_deleted_id": "0-0", "entries_added": 1 } }),
        json!({ "entry": { "id": "5-0", "fields": ["photo", { "base64": "/w==" }] } }),
        json!({ "group": { "name": "mail", "last_delivered_id": "5-0", "entries_read": 1 } }),
        json!({ "consumer": { "group": "mail", "name": "ada", "seen_ms": 9, "active_ms": null } }),
        json!({ "pending": { "group": "mail", "id": "5-0", "consumer": "ada", "delivered_ms": 8, "deliveries": 2 } }),
    ]
}

#[tokio::test]
async fn bad_streams_in_an_import_are_named_and_leave_nothing_behind() {
    let cluster = start(1).await;
    let good = golden_records();
    let pick = |indexes: &[usize]| indexes.iter().map(|index| good[*index].clone()).collect::<Vec<_>>();
    let entry = |id: &str, fields: Value| vec![good[0].clone(), json!({ "entry": { "id": id, "fields": fields } })];
    let cases = [
        (pick(&[1]), "one header"),
        (pick(&[0, 1, 1]), "must rise"),
        (pick(&[0, 2, 2]), "missing or repeated"),
        (pick(&[0, 2, 4]), "consumer does not exist"),
        (entry("6-0", json!(["a", "b"])), "exceed the last_id"),
        (entry("soon", json!(["a", "b"])), "a stream id is"),
        (entry("5-0", json!(["a"])), "without a value"),
        (entry("5-0", json!(["a", "x".repeat((1 << 20) + 1)])), "value_bytes_max"),
    ];
    for (number, (records, cause)) in cases.into_iter().enumerate() {
        let file = [lines("good", "stream", &good, 2), lines("bad", "stream", &records, 9)].concat();
        let run = kvctl(&cluster, &["import", &write_file(&cluster, &format!("{number}.jsonl"), &file)]).await;
        assert!(run.code == 1 && run.err.contains(cause), "{cause}: {run:?}");
    }
    let export = kvctl(&cluster, &["export"]).await.ok();
    assert_eq!(elements_of(&export, "good"), good);
    assert!(elements_of(&export, "bad").is_empty());
}

#[tokio::test]
async fn no_reader_takes_the_summary_of_a_stream_for_its_data() {
    let cluster = start(1).await;
    let node = &cluster.nodes[0];
    Redis::connect(node, 0).wait_for("XADD events MAXLEN 1 * a b", "$");
    assert_eq!(calls::refusal(node.kv().get(calls::get("events")).await).reason, "WRONG_TYPE");
    let event = super::readers::first_event(node, "events").await;
    assert!(!event.has_value, "{event:?}");

    let client = bounded::connect(&cluster).with_collections();
    let error = client.keyspace("default").get("events").await.unwrap_err();
    assert!(error.to_string().contains("with_streams()"), "{error}");
    let keyspace = client.with_streams().keyspace("default");
    let entry = keyspace.get("events").await.unwrap().entry.unwrap();
    assert!(entry.collection().unwrap().kind == CollectionKind::Stream && entry.whole_value().is_err());
    assert!(keyspace.read_collection("events", None).await.is_err());
    let run = kvctl(&cluster, &["get", "events"]).await;
    assert!(run.code == 5 && run.out.is_empty() && run.err.contains("stream of 1 entry"), "{run:?}");
    let shown = kvctl_json(&cluster, &["get", "events"]).await;
    assert_eq!(shown["collection"], json!({ "type": "stream", "count": 1, "summary": true }));
}

#[tokio::test]
async fn consumers_and_queries_pass_over_a_stream() {
    let cluster = start(1).await;
    let client = bounded::connect(&cluster);
    let mut redis = Redis::connect(&cluster.nodes[0], 0);
    redis.wait_for("XADD events MAXLEN 1 * count 5", "$");
    redis.wait_for("HSET item count 7", ":");
    let answer = client.keyspace("default").query(r#"SELECT sum("count")"#).await.unwrap();
    assert_eq!(answer.rows[0][0].as_f64(), Some(7.0), "{answer:?}");

    bounded::run(&cluster, "keyspace alter default --changes new").await.ok();
    client.admin().create_consumer(ConsumerSpec::new("mailer", "default")).await.unwrap();
    redis.expect("XADD events MAXLEN 1 * count 6", "$");
    let mailer = client.consumer("mailer");
    let event = loop {
        let batch = mailer.next_batch().await.unwrap();
        mailer.ack(&batch.token).await.unwrap();
        if let Some(event) = batch.events.into_iter().find(|event| event.key == "events") {
            break event;
        }
    };
    let summary = event.new.unwrap().collection.unwrap();
    assert!(summary.is_stream() && summary.is_summary && summary.count == 1, "{summary:?}");
}

#[tokio::test]
async fn group_drains_a_full_shard_within_a_margin() {
    let cluster = bounded::start(1).await;
    bounded::run(&cluster, "keyspace create cache --max-bytes 64KiB").await.ok();
    let mut redis = Redis::connect(&cluster.nodes[0], 1);
    let addition = format!("XADD jobs * job {}", "x".repeat(1_000));
    let stored = (0..100).take_while(|_| redis.call(&addition).starts_with('$')).count();
    redis.expect(&addition, "-OOM");
    redis.expect("XGROUP CREATE jobs mail 0", "+OK");
    redis.expect("XREADGROUP GROUP mail ada STREAMS jobs >", "*1");
    redis.expect("XPENDING jobs mail", &format!("*4 :{stored} "));
    let consumers: Vec<String> = (0..300).map(|at| format!("XGROUP CREATECONSUMER jobs mail {at:01000}")).collect();
    let reply = redis.exec(&consumers);
    assert!(reply.contains("OOM"), "{reply:.300}");
    redis.expect("XTRIM jobs MAXLEN 0", &format!(":{stored}"));
    redis.expect(&addition, "$");
}
