//! Collections as the Rust library, plain gRPC, `kvctl` and SQL see them.

use super::Redis;
use crate::{
    cluster::{Cluster, Kvd, calls, wait_until},
    flight,
    query::Fixture,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use kvorum_api::proto::{self, watch_client::WatchClient};
use kvorum_client::{
    Client, ClientError, CollectionKind, Condition, Entry, Options, ReadAt, Transport,
    cache::{CacheOptions, Strategy},
    txn::TxnError,
    watch::{Event, Image},
};
use serde_json::{Value, json};
use std::{fmt::Debug, fs, time::Duration};

/// A busy machine must not turn into an error reply.
pub const PATIENT: &str = "[limits]\nrequest_timeout_default = \"30s\"\n";

const WIDE_FIELDS: u64 = 1_500;
const ITEM: &str = r#"{"price":"1.50"}"#;

/// Writes two small hashes, a document, a small list and a large hash into `default`, in the order of their keys.
pub fn fill(node: &Kvd) {
    let mut redis = Redis::connect(node, 0);
    // Each command can be repeated, should the shard not have a leader yet.
    redis.wait_for("HSET a-item price 1.50", ":");
    redis.wait_for("HSET b-item price 10 zip 00501", ":");
    redis.wait_for(r#"SET c-document {"price":4}"#, "+OK");
    redis.expect("RPUSH d-list x y", ":2");
    write_large_hash(&mut redis, "e-wide");
}

fn write_large_hash(redis: &mut Redis, key: &str) {
    let fields: Vec<String> = (1..WIDE_FIELDS).map(|field| format!("field-{field} {field:020}")).collect();
    redis.wait_for(&format!("HSET {key} price 1000 {}", fields.join(" ")), ":");
}

fn connect(cluster: &Cluster, transport: Transport) -> Client {
    let options = Options { timeout: Duration::from_secs(30), transport, ..Options::default() };
    Client::new(cluster.endpoints(), options).unwrap()
}

async fn collect(scan: kvorum_client::Scan) -> Result<Vec<Entry>, ClientError> {
    scan.await?.into_stream().try_collect().await
}

#[track_caller]
fn assert_item(entry: Option<&Entry>) {
    let entry = entry.unwrap();
    let collection = entry.collection().unwrap();
    assert_eq!(entry.value, ITEM);
    assert_eq!((collection.kind, collection.count, collection.is_summary), (CollectionKind::Hash, 1, false));
}

async fn check_reads(client: &Client) {
    let keyspace = client.keyspace("default");
    let mut replies = keyspace.get_many(["c-document", "a-item"]).await;
    let item = replies.remove(1).unwrap();
    assert_item(item.entry.as_ref());
    assert_eq!(item.values(), [ITEM]);
    assert_eq!(replies.remove(0).unwrap().entry.unwrap().collection(), None);
    assert_item(keyspace.get("a-item").at(ReadAt::NewSnapshot).await.unwrap().entry.as_ref());
    assert_item(keyspace.history("a-item").await.unwrap().versions[0].entry.as_ref());
    for scan in [keyspace.scan(), keyspace.scan().at(ReadAt::NewSnapshot)] {
        assert_item(collect(scan.prefix("a")).await.unwrap().first());
    }
    let filtered =
        async { keyspace.scan().prefix("a").filter("price < 2").await?.into_stream().try_collect::<Vec<_>>().await };
    assert_item(Box::pin(filtered).await.unwrap().first());
    let keys = collect(keyspace.scan().keys_only()).await.unwrap();
    assert!(keys.len() == 5 && keys.iter().all(|entry| entry.values.is_empty()), "{keys:?}");
    let read = client.transaction().get("default", "a-item");
    let past = client.transaction().get("default", "a-item").at(ReadAt::NewSnapshot);
    for transaction in [read, past] {
        assert_item(transaction.await.unwrap().results[0].entry.as_ref());
    }
    assert_item(first_image(client, "a-item").await.entry());
}

async fn check_writes(client: &Client, redis: &mut Redis) {
    let keyspace = client.keyspace("default");
    let error = keyspace.compare_and_set("a-item", ITEM, "text").await.unwrap_err();
    let result = &error.not_applied().unwrap().answer.results[0];
    assert_item(result.previous.as_ref());
    let error = keyspace.increment("a-item", 1).await.unwrap_err();
    assert!(error.to_string().contains("holds a hash"), "{error}");
    let checked = client.transaction().check("default", "a-item", Condition::Absent).await;
    let Err(TxnError::NotCommitted(failed)) = checked else { panic!("{checked:?}") };
    assert_item(failed.current.as_ref());

    redis.wait_for("SADD f-set x", ":");
    let committed = client.transaction().get("default", "f-set").delete("default", "f-set").await.unwrap();
    assert_eq!(committed.results[0].entry.as_ref().unwrap().value, r#"["x"]"#);
    redis.wait_for("SADD f-set x", ":");
    let written = keyspace.delete("f-set").return_previous().await.unwrap();
    assert_eq!(written.results[0].previous.as_ref().unwrap().value, r#"["x"]"#);
}

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, ClientError>) {
    let error = result.unwrap_err();
    let failure = error.failure().unwrap();
    assert_eq!(failure.reason, "WRONG_TYPE", "{error}");
    assert!(failure.message.contains("e-wide") && failure.message.contains("with_collections()"), "{error}");
}

async fn check_reads_of_a_summary_fail(client: &Client) {
    let keyspace = client.keyspace("default");
    let mut replies = keyspace.get_many(["a-item", "e-wide"]).await;
    assert_refused(replies.remove(1));
    assert_item(replies.remove(0).unwrap().entry.as_ref());
    assert_refused(keyspace.get("e-wide").at(ReadAt::NewSnapshot).await);
    assert_refused(keyspace.history("e-wide").await);
    assert_refused(collect(keyspace.scan()).await);
    assert_refused(collect(keyspace.scan().at(ReadAt::NewSnapshot)).await);
    let filtered = async { keyspace.scan().filter("_key > 'e'").await?.into_stream().try_collect::<Vec<_>>().await };
    assert_refused(Box::pin(filtered).await);
    let read = client.transaction().get("default", "e-wide");
    let past = client.transaction().get("default", "e-wide").at(ReadAt::NewSnapshot);
    for transaction in [read, past] {
        let Err(TxnError::Client(error)) = transaction.await else { panic!("a transaction read a summary") };
        assert_refused::<()>(Err(error));
    }
}

async fn check_changes_omit_a_summary(client: &Client, redis: &mut Redis) {
    let mut strict = client.keyspace("default").watch("e-wide").initial().await.unwrap();
    let error = strict.next().await.unwrap().unwrap_err();
    assert!(error.to_string().contains("summary that was not requested"), "{error}");
    assert_eq!(first_image(client, "e-wide").await, Image::NotKept);
    let checked = client.transaction().check("default", "e-wide", Condition::Absent).await;
    let Err(TxnError::NotCommitted(failed)) = checked else { panic!("{checked:?}") };
    assert!(failed.value_forgotten && failed.current.as_ref().unwrap().value.is_empty(), "{failed:?}");

    write_large_hash(redis, "f-wide");
    let committed = client.transaction().get("default", "f-wide").delete("default", "f-wide").await.unwrap();
    assert!(committed.results[0].value_forgotten, "{committed:?}");
    write_large_hash(redis, "f-wide");
    let written = client.keyspace("default").delete("f-wide").return_previous().await.unwrap();
    assert!(written.previous().is_none() && written.results[0].previous_forgotten, "{written:?}");
}

async fn check_reads_of_a_summary_succeed(client: &Client) {
    let keyspace = client.keyspace("default");
    let entry = keyspace.get("e-wide").await.unwrap().entry.unwrap();
    let large = entry.collection().unwrap();
    assert_eq!((large.count, large.is_summary), (WIDE_FIELDS, true));
    assert_eq!(collect(keyspace.scan()).await.unwrap()[4].collection(), Some(large));
    assert_eq!(keyspace.history("e-wide").await.unwrap().versions[0].entry.as_ref().unwrap().collection(), Some(large));
    assert_eq!(first_image(client, "e-wide").await.entry().unwrap().collection(), Some(large));
}

/// The first event of a watch over plain gRPC.
pub async fn first_event(node: &Kvd, key: &'static str) -> proto::WatchEvent {
    let keyspace = "default".to_owned();
    let request = proto::WatchRequest { keyspace, key: key.into(), initial: true, ..Default::default() };
    let mut replies = WatchClient::new(node.channel()).watch(request).await.unwrap().into_inner();
    loop {
        if let Some(event) = replies.message().await.unwrap().unwrap().events.pop() {
            return event;
        }
    }
}

/// Two of the nodes forward the get.
async fn check_plain_grpc(node: &Kvd) {
    assert_eq!(node.kv().get(calls::get("a-item")).await.unwrap().into_inner().entry.unwrap().value, ITEM);
    let event = first_event(node, "a-item").await;
    assert!(event.has_value && event.entry.as_ref().unwrap().value == ITEM, "{event:?}");

    assert_eq!(calls::refusal(node.kv().get(calls::get("e-wide")).await).reason, "WRONG_TYPE");
    let event = first_event(node, "e-wide").await;
    assert!(!event.has_value && event.entry.as_ref().unwrap().value.is_empty(), "{event:?}");
    let mut request = tonic::Request::new(calls::get("e-wide"));
    request.metadata_mut().insert("kv-collections", "1".parse().unwrap());
    let entry = node.kv().get(request).await.unwrap().into_inner().entry.unwrap();
    assert_eq!(entry.descriptor().unwrap().count, WIDE_FIELDS);
}

async fn first_image(client: &Client, key: &str) -> Image {
    let mut events = client.keyspace("default").watch(key).allow_missing_values().initial().await.unwrap();
    loop {
        if let Event::Change(change) = events.next().await.unwrap().unwrap() {
            return change.entry;
        }
    }
}

#[tokio::test]
async fn collections_have_their_type_and_summaries_come_only_on_request() {
    let cluster = super::start(3).await;
    fill(&cluster.nodes[0]);
    let mut redis = Redis::connect(&cluster.nodes[1], 0);
    for transport in [Transport::Stream, Transport::Unary] {
        let client = connect(&cluster, transport);
        Box::pin(check_reads(&client)).await;
        Box::pin(check_writes(&client, &mut redis)).await;
        Box::pin(check_reads_of_a_summary_fail(&client)).await;
        Box::pin(check_changes_omit_a_summary(&client, &mut redis)).await;
        Box::pin(check_reads_of_a_summary_succeed(&client.with_collections())).await;
    }
    for node in &cluster.nodes {
        check_plain_grpc(node).await;
    }

    // A cached string that becomes a collection is neither served on nor replaced by JSON.
    let keyspace = connect(&cluster, Transport::Stream).keyspace("default");
    let cache = keyspace.near_cache(CacheOptions::new(Strategy::ReadThrough, Duration::from_secs(5))).await.unwrap();
    assert!(cache.get("c-document").await.unwrap().value.is_some());
    redis.wait_for("RENAME d-list c-document", "+OK");
    let is_refused = async || cache.get("c-document").await.is_err_and(|it| it.to_string().contains("holds a list"));
    wait_until("the invalidation", async || is_refused().await.then_some(())).await;
}

async fn get_in_transaction(client: &Client, key: &'static str) -> Result<Option<Bytes>, TxnError> {
    Box::pin(client.transact(|txn| async move { txn.get("default", key).await })).await
}

#[tokio::test]
async fn collection_is_not_handed_out_as_bare_bytes() {
    let cluster = Cluster::start_with(1, |_| PATIENT.to_owned()).await;
    let node = &cluster.nodes[0];
    fill(node);
    let client = connect(&cluster, Transport::Stream);
    let entry = client.keyspace("default").get("a-item").await.unwrap().entry.unwrap();
    assert!(entry.whole_value().is_err());
    let got = get_in_transaction(&client, "a-item").await.unwrap_err();
    let scanned =
        Box::pin(client.transact(|txn| async move { txn.scan("default", "a".."b").await })).await.unwrap_err();
    for error in [got, scanned] {
        assert!(error.to_string().contains("holds a hash") && error.to_string().contains("entry()"), "{error}");
    }

    let client = client.with_collections();
    assert_eq!(get_in_transaction(&client, "a-item").await.unwrap().unwrap(), ITEM);
    let error = get_in_transaction(&client, "e-wide").await.unwrap_err();
    assert!(error.to_string().contains("too large to read as a value"), "{error}");

    let command = json!({ "keyspace": "default", "prefix": "a", "raw": true });
    let tickets = flight::tickets(node.channel(), &command).await.unwrap();
    let status = flight::sum(node.channel(), &tickets).await.unwrap_err();
    assert!(status.message().contains("a-item") && status.message().contains("collections=True"), "{status}");
}

#[tokio::test]
async fn kvctl_shows_the_type_and_no_summary_as_a_value() {
    let fixture = Fixture::start(1, PATIENT).await;
    fill(&fixture.cluster.nodes[0]);
    let small = fixture.run("get|a-item").await.ok();
    assert!(small.out.trim() == ITEM && small.err.contains("hash of 1 element"), "{small:?}");
    for line in ["get|e-wide", "get|e-wide|-o|raw", "scan|--prefix|e|-o|raw"] {
        let run = fixture.run(line).await;
        assert!(run.code == 5 && run.out.is_empty() && run.err.contains("hash of 1500 elements"), "{run:?}");
    }
    let table = fixture.run("scan").await.ok().out;
    assert!(table.contains("d-list\t(list) [\"x\",\"y\"]\ne-wide\t(hash of 1500 elements, too large"), "{table}");

    let file = fixture.cluster.root().join("get.jsonl");
    fs::write(&file, r#"{"op":"get","key":"e-wide"}"#).unwrap();
    let txn = format!("txn|{}", file.display());
    let expected = json!({ "type": "hash", "count": WIDE_FIELDS, "summary": true });
    for (line, pointer) in [
        ("get|e-wide", ""),
        ("scan|--prefix|e", ""),
        ("watch|e-wide|--initial|--count|1", ""),
        ("history|e-wide", "/versions/0"),
        (txn.as_str(), "/results/0"),
    ] {
        let out = fixture.run(&format!("{line}|-o|json")).await.ok().out;
        let document: Value = serde_json::from_str(out.lines().next().unwrap()).unwrap();
        let entry = document.pointer(pointer).unwrap();
        assert!(entry["collection"] == expected && entry["value"].is_null() && entry["values"].is_null(), "{out}");
    }

    fixture.run("del|--start|a|--end|f").await.ok();
    assert_eq!(fixture.run("scan").await.ok().out, "");
}

/// Checks one query with the large hash and without it, and returns the source that answered it.
async fn check_sum(client: &Client, filter: &str, at: Option<ReadAt>, expected: f64) -> String {
    let query = |statement: &str| {
        let query = client.keyspace("default").query(statement.to_owned());
        if let Some(at) = at.clone() { query.at(at) } else { query }
    };
    let strict = format!("SELECT sum(price) {filter}");
    let refusal = query(&strict).await.unwrap_err().to_string();
    assert!(refusal.contains("too large a collection") && refusal.contains("e-wide"), "{refusal}");
    let lenient = match filter {
        "" => "SELECT sum(try_cast(price AS double))".to_owned(),
        _ => format!("{strict} AND _key <> 'e-wide'"),
    };
    let answer = query(&lenient).await.unwrap();
    assert_eq!(answer.rows[0][0].as_f64(), Some(expected), "{answer:?}");
    assert!(answer.warnings.is_empty(), "{answer:?}");
    answer.shards[0].source.clone()
}

#[tokio::test]
async fn queries_see_the_fields_of_small_hashes_and_fail_at_large_ones() {
    let fixture = Fixture::start(1, PATIENT).await;
    let client = &fixture.client;
    fill(&fixture.cluster.nodes[0]);
    assert_eq!(check_sum(client, "", None, 15.5).await, "scan");
    let rows = fixture.run("query|SELECT * WHERE _key < 'c' ORDER BY price DESC|--as|csv").await.ok();
    assert_eq!(rows.out.lines().skip(1).collect::<Vec<_>>(), ["b-item,,10.0,00501", "a-item,,1.5,"], "{rows:?}");
    let list = client.keyspace("default").query("SELECT len(_value) WHERE _key = 'd-list'").await.unwrap();
    assert_eq!(list.rows[0][0].as_i64(), Some(2));

    fixture.run("keyspace|alter|default|--columnar").await.ok();
    fixture.mirrors_are("default", 1, "ready").await;
    let before = client.create_snapshot(["default"]).await.unwrap().id;
    let mut redis = Redis::connect(&fixture.cluster.nodes[0], 0);
    redis.expect("HSET b-item price 20", ":0");
    redis.expect("HSET e-wide price 2000", ":0");
    assert_eq!(check_sum(client, "", None, 25.5).await, "mirror");
    check_sum(client, "", Some(before.into()), 15.5).await;

    fixture.run("index|create|default|price:f64").await.ok();
    let is_from_index = async || check_sum(client, "WHERE price IN (1.5, 2000)", None, 1.5).await == "index";
    wait_until("an answer from the index", async || is_from_index().await.then_some(())).await;
}
