//! Partition keys, which are `--keep-together` with hash sharding, against a real node.

use crate::{
    backup::{connect, destination},
    conversion::convert_now,
    query::Fixture,
    splits::{run, split_at},
};
use kvorum_client::{Scan, admin::KeyspaceSpec};
use serde_json::json;
use std::fs;

const USERS: u32 = 12;
const EVENTS: u32 = 50;

/// The key of a user's event. It has both a delimiter and a hash tag.
fn key(user: u32, event: u32) -> String {
    format!("{{u{user}}}/{event:02}")
}

fn keys(user: u32, events: impl IntoIterator<Item = u32>) -> Vec<String> {
    events.into_iter().map(|event| key(user, event)).collect()
}

async fn create_filled(fixture: &Fixture, name: &str, flags: &str) {
    fixture.create(name, flags).await;
    let mut lines = String::new();
    for user in 0..USERS {
        for event in 0..EVENTS {
            lines += &json!({ "key": key(user, event), "value": json!({ "n": event }).to_string() }).to_string();
            lines.push('\n');
        }
    }
    let file = fixture.cluster.root().join("events.jsonl");
    fs::write(&file, lines).unwrap();
    fixture.run(&format!("-k|{name}|import|{}", file.display())).await.ok();
}

/// The keys of a scan, and the number of shards that it asked.
async fn scanned(scan: Scan) -> (Vec<String>, usize) {
    let mut stream = scan.await.unwrap();
    let mut keys = Vec::new();
    while let Some(entry) = stream.next().await.unwrap() {
        keys.push(String::from_utf8(entry.key.to_vec()).unwrap());
    }
    (keys, stream.receipts().len())
}

/// Uses a new client, which has no routes from before a conversion or a split.
async fn check_partitions(fixture: &Fixture, name: &str) {
    let events = connect(&fixture.cluster).keyspace(name);
    let id = kvorum_client::KeyspaceId(fixture.client.admin().keyspaces(&[name]).await.unwrap()[0].id);
    for user in 0..USERS {
        let scan = || events.scan().prefix(format!("{{u{user}}}/"));
        assert_eq!(scanned(scan()).await, (keys(user, 0..EVENTS), 1), "{name}");
        assert_eq!(scanned(scan().reverse().limit(3)).await, (keys(user, [49, 48, 47]), 1), "{name}");
        assert_eq!(
            scanned(scan().reverse().after(key(user, 2)).after_keyspace(id)).await,
            (keys(user, [1, 0]), 1),
            "{name}"
        );
        assert!(events.get(key(user, 7)).await.unwrap().entry.is_some(), "{name}");
    }
    let range = events.scan().start(key(3, 10)).end(key(3, 13));
    assert_eq!(scanned(range).await, (keys(3, 10..13), 1), "{name}");

    let refused = events.scan().prefix("{u1").await.unwrap_err();
    assert!(refused.to_string().contains("within one partition"), "{refused}");
    // These are the users 1, 10 and 11.
    assert_eq!(scanned(events.scan().prefix("{u1").full_scan()).await.0.len(), 3 * EVENTS as usize, "{name}");

    for (clauses, expected) in [
        ("LIKE '{u3}/%' ORDER BY _key", [0, 1, 2]),
        ("LIKE '{u3}/%' ORDER BY _key DESC", [49, 48, 47]),
        ("BETWEEN '{u3}/1' AND '{u3}/3' ORDER BY _key DESC", [29, 28, 27]),
    ] {
        let sql = format!("SELECT n WHERE _key {clauses} LIMIT 3");
        let answer = events.query(sql).schema("n:i64").await.unwrap();
        let numbers: Vec<i64> = answer.rows.iter().map(|row| row[0].as_i64().unwrap()).collect();
        assert_eq!(numbers, expected, "{name}");
        assert_eq!((answer.shards.len(), answer.shards[0].rows), (1, 3), "{name}: {answer:?}");
    }
}

#[tokio::test]
async fn partition_is_read_in_key_order_from_one_shard() {
    let fixture = Fixture::start(1, "").await;
    create_filled(&fixture, "strict", "--shard-by hash:2 --keep-together /").await;
    create_filled(&fixture, "tagged", "--mode ap --shard-by hash:4 --keep-together {}").await;
    split_at(&fixture.cluster, "strict", key(3, 25)).await;
    for name in ["strict", "tagged"] {
        check_partitions(&fixture, name).await;
    }

    let client = connect(&fixture.cluster);
    let first = client.transaction().scan_first("strict", key(3, 10)..key(3, 20), 2).await.unwrap();
    let found: Vec<_> = first.results[0].entries.iter().map(|entry| entry.key.clone()).collect();
    assert_eq!(found, keys(3, [10, 11]));

    let listed = fixture.run("keyspace|list").await.ok();
    assert!(listed.out.contains("hash (/)") && listed.out.contains("hash ({})"), "{listed:?}");
    for (line, reason) in [
        ("keyspace alter strict --keep-together off", "keyspace convert"),
        ("keyspace create bad --keep-together {}", "--shard-by hash:N"),
        ("keyspace create bad --shard-by hash:2 --keep-together 0123456789abcdefg", "at most 16 bytes"),
    ] {
        run(&fixture.cluster, line).await.refused(&[reason]);
    }
}

#[tokio::test]
async fn conversion_changes_the_partition_key_and_a_restore_keeps_it() {
    let fixture = Fixture::start(1, "").await;
    let cluster = &fixture.cluster;
    let spec_of = async |name: &str| -> KeyspaceSpec {
        fixture.client.admin().keyspaces(&[name]).await.unwrap().remove(0).spec.unwrap()
    };
    create_filled(&fixture, "events", "--shard-by hash:2").await;
    convert_now(cluster, "events --keep-together /").await;
    check_partitions(&fixture, "events").await;

    let place = destination(cluster);
    run(cluster, &format!("backup create {place} -k events")).await.ok();
    run(cluster, &format!("backup restore {place} --as copy --mode ap")).await.ok();
    check_partitions(&fixture, "copy").await;

    convert_now(cluster, "copy --shard-by hash:3").await;
    assert_eq!(spec_of("copy").await.keep_together.unwrap(), "/");
    convert_now(cluster, "events --keep-together off").await;
    assert_eq!(spec_of("events").await.keep_together, None);
    assert_eq!(scanned(connect(cluster).keyspace("events").scan()).await.0.len(), (USERS * EVENTS) as usize);
}
