//! Snapshots and reads in the past through the Rust library, against real nodes.

use crate::cluster::{Cluster, FAST_ELECTIONS, WAIT_TIMEOUT, calls, wait_until};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kvorum_client::{
    Client, ClientError, Entry, Options, ReadAt, ReadLevel,
    admin::KeyspaceSpec,
    snapshot::{HistoryOptions, Snapshot},
    txn::TxnError,
};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);

async fn client_with_keyspace(cluster: &Cluster, name: &str, shards: u32) -> Client {
    let options = Options { timeout: WAIT_TIMEOUT, ..Options::default() };
    let client = Client::connect(cluster.endpoints(), options).await.unwrap();
    let spec = KeyspaceSpec { shard_by: "hash".to_owned(), shards, ..KeyspaceSpec::default() };
    calls::create_spread(&client.admin(), name, spec).await.unwrap();
    wait_until("the keyspace", || async { client.keyspace(name).get("k").await.ok() }).await;
    client
}

async fn put_all(client: &Client, keyspace: &str, keys: &[String], value: Bytes) {
    let keyspace = client.keyspace(keyspace);
    for written in keyspace.put_many(keys.iter().map(|key| (key, value.clone()))).await {
        written.unwrap();
    }
}

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("key-{number:03}")).collect()
}

fn value_of(entry: Option<Entry>) -> Option<Bytes> {
    entry.map(|entry| entry.value)
}

#[tokio::test]
async fn every_kind_of_read_stays_at_its_snapshot_until_it_is_released() {
    let cluster = Cluster::start(1).await;
    let client = client_with_keyspace(&cluster, "bank", 4).await;
    let bank = client.keyspace("bank");
    put_all(&client, "bank", &keys(70), "10".into()).await;
    let keeper = client.create_snapshot(["bank"]).keep_alive().await.unwrap();
    let snapshot = keeper.snapshot().clone();
    put_all(&client, "bank", &keys(80), "1".into()).await;
    bank.delete("key-000").await.unwrap();

    Box::pin(check_reads(&client, &snapshot)).await;
    let present = bank.aggregate("sum(_value)").await.unwrap();
    assert_eq!((present.rows[0][0].as_i64(), present.scope.across_shards), (Some(79), true));
    assert!(!bank.scan().per_shard().await.unwrap().scope().across_shards);
    let fresh = bank.scan().at(ReadAt::NewSnapshot).await.unwrap();
    assert!(fresh.scope().across_shards && fresh.scope().time_ms >= Some(snapshot.time_ms), "{:?}", fresh.scope());

    let write = client.transaction().put("bank", "k", "v").at(&snapshot).await;
    assert!(matches!(write, Err(TxnError::Client(ClientError::Refused(_)))), "{write:?}");
    bank.get("key-000").level(ReadLevel::Local).at(&snapshot).await.unwrap_err();

    let renewed = client.renew_snapshot(&snapshot.id, HOUR).await.unwrap();
    assert!(renewed.expires_ms > snapshot.expires_ms);
    let listed = client.snapshots(&[]).await.unwrap().snapshots;
    assert_eq!(listed.iter().map(|it| &it.id).collect::<Vec<_>>(), [&snapshot.id], "a transient one is not listed");
    assert!(keeper.release().await.unwrap());
    assert!(!client.release_snapshot(&snapshot.id).await.unwrap());
    assert!(bank.get("key-000").at(&snapshot).await.unwrap_err().is_snapshot_not_found());
    assert!(bank.scan().at(&snapshot).await.unwrap_err().is_snapshot_not_found());
    assert!(bank.aggregate("count()").at(&snapshot).await.unwrap_err().is_snapshot_not_found());

    Box::pin(check_history(&client)).await;
}

/// At the snapshot, 70 keys hold 10.
async fn check_reads(client: &Client, snapshot: &Snapshot) {
    let bank = client.keyspace("bank");
    let got = bank.session().get("key-000").at(snapshot).await.unwrap();
    assert_eq!((value_of(got.entry), got.scope.snapshot.as_ref()), (Some("10".into()), Some(&snapshot.id)));
    let many = bank.get_many_at(keys(71), snapshot).await.unwrap();
    let values: Vec<_> = many.into_iter().map(|reply| value_of(reply.entry)).collect();
    assert_eq!(values, [vec![Some(Bytes::from("10")); 70], vec![None]].concat());

    let scanned: Vec<Entry> = bank.scan().at(snapshot).await.unwrap().into_stream().try_collect().await.unwrap();
    assert!(scanned.len() == 70 && scanned.iter().all(|entry| entry.value == "10"), "{scanned:?}");
    let mut page = bank.scan().limit(1).at(snapshot).await.unwrap();
    page.next().await.unwrap();
    let rest = bank.scan().after(page.position().unwrap().clone()).at(page.scope().snapshot.clone().unwrap());
    let rest: Vec<Entry> = rest.await.unwrap().into_stream().try_collect().await.unwrap();
    assert_eq!(rest, scanned[1..]);

    let filtered = bank.scan().at(snapshot).filter("_value > 5").await.unwrap();
    assert_eq!(filtered.scope().time_ms, Some(snapshot.time_ms));
    assert_eq!(filtered.into_stream().try_collect::<Vec<Entry>>().await.unwrap(), scanned);
    let sum = bank.query("SELECT sum(_value)").at(snapshot).await.unwrap();
    assert_eq!((sum.rows[0][0].as_i64(), sum.scope.across_shards), (Some(700), true));

    let read = client.transaction().get("bank", "key-000").get("bank", "key-075").at(snapshot).await.unwrap();
    assert_eq!(read.scope.unwrap().snapshot, Some(snapshot.id.clone()));
    let values: Vec<_> = read.results.into_iter().map(|result| value_of(result.entry)).collect();
    assert_eq!(values, [Some(Bytes::from("10")), None]);
}

async fn check_history(client: &Client) {
    let admin = client.admin();
    let default = client.keyspace("default");
    assert!(default.get("k").at(ReadAt::Ago(HOUR)).await.unwrap_err().is_history_unavailable());
    let settings = admin.configure_history("default", HistoryOptions::default().keep(HOUR)).await.unwrap();
    assert_eq!((settings.keep, admin.history_settings("default").await.unwrap()), (HOUR, settings));
    for value in ["1", "2", "3"] {
        default.put("k", value).await.unwrap();
    }
    let newest = default.history("k").limit(2).await.unwrap();
    let older = default.history("k").before(newest.next.unwrap()).await.unwrap();
    let versions = newest.versions.into_iter().chain(older.versions);
    let values: Vec<_> = versions.filter_map(|version| value_of(version.entry)).collect();
    assert_eq!((values, older.next), (vec!["3".into(), "2".into(), "1".into()], None));
    assert!(admin.describe_history("default").await.unwrap().oldest_ms.is_some());
}

#[tokio::test]
async fn scan_at_a_snapshot_continues_on_another_replica() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    let client = client_with_keyspace(&cluster, "large", 2).await;
    let large = client.keyspace("large");
    // Each shard holds more than a stream buffers.
    let old = Bytes::from(vec![b'o'; 64 << 10]);
    put_all(&client, "large", &keys(128), old.clone()).await;

    let mut scan = large.scan().at(ReadAt::NewSnapshot).await.unwrap();
    let mut entries = vec![scan.next().await.unwrap().unwrap()];
    let id = scan.scope().snapshot.clone().unwrap();
    let mut filtered = Vec::new();
    // The calls take the nodes in turn.
    for _ in 0..3 {
        let mut stream = large.scan().limit(100).at(id.clone()).filter("").await.unwrap();
        stream.next().await.unwrap().unwrap();
        filtered.push(stream);
    }
    put_all(&client, "large", &keys(130), "new".into()).await;
    let killed = scan.receipts()[0].node;
    cluster.node(killed.0).kill();

    while let Some(entry) = scan.next().await.unwrap() {
        entries.push(entry);
    }
    assert!(entries.iter().all(|entry| entry.value == old));
    let mut scanned: Vec<String> = entries.iter().map(|entry| String::from_utf8_lossy(&entry.key).into()).collect();
    scanned.sort();
    assert_eq!(scanned, keys(128));
    assert_eq!(scan.receipts().len(), 2);
    for stream in filtered {
        let rest: Vec<Entry> = stream.into_stream().try_collect().await.unwrap();
        assert!(rest == entries[1..100], "{} entries", rest.len());
    }
}
