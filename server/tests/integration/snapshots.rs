//! Snapshots and reads in the past, by plain gRPC clients that know one address.

use crate::cluster::{
    Cluster, FAST_ELECTIONS, Kvd,
    calls::{self, ErrorDetails, refusal},
    program::{kvctl, kvctl_json},
    wait_until,
};
use futures::{TryStreamExt as _, future::join_all};
use kvorum_api::{
    ClusterId, ReadAt, SnapshotId,
    proto::{
        self, snapshots_client::SnapshotsClient, sql_client::SqlClient, txn_client::TxnClient, txn_operation::Kind,
    },
};
use kvorum_client::{Client, Options, Put, admin::KeyspaceSpec, forward::SKIP_LEASED};
use serde_json::json;
use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    time::Duration,
};
use tonic::{Request, Status};

const ACCOUNTS: usize = 20;
const HOUR_MS: u64 = 3_600_000;

/// A node's own retries must outlast a restart on a loaded machine.
const LONG_TIMEOUT: &str = "[limits]\nrequest_timeout_default = \"30s\"\n";

async fn start(nodes: u64) -> (Cluster, Client) {
    let cluster = Cluster::start_with(nodes, |_| format!("{FAST_ELECTIONS}{LONG_TIMEOUT}")).await;
    let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
    let client = Client::new(cluster.endpoints(), options).unwrap();
    (cluster, client)
}

async fn create_keyspace(client: &Client, name: &str, shards: u32, replicas: u32) {
    calls::create_spread(&client.admin(), name, KeyspaceSpec { replicas, ..calls::hash(shards).unwrap() })
        .await
        .unwrap();
    client.transaction().scan(name, ..).await.unwrap();
}

fn snapshot_of(keyspaces: &[&str]) -> proto::CreateSnapshotRequest {
    proto::CreateSnapshotRequest {
        keyspaces: keyspaces.iter().map(|it| (*it).to_owned()).collect(),
        ..Default::default()
    }
}

async fn create(node: &Kvd, request: proto::CreateSnapshotRequest) -> Result<proto::SnapshotInfo, Status> {
    Ok(SnapshotsClient::new(node.channel()).create_snapshot(request).await?.into_inner())
}

fn at(text: &str) -> Option<proto::PointInTime> {
    Some((&text.parse::<ReadAt>().unwrap()).into())
}

fn at_time(unix_ms: u64) -> Option<proto::PointInTime> {
    Some((&ReadAt::UnixMs(unix_ms)).into())
}

fn scan_of(keyspace: &str, at: Option<proto::PointInTime>) -> proto::ScanRequest {
    proto::ScanRequest { header: calls::header_of(keyspace), at, ..calls::scan() }
}

fn get_of(keyspace: &str, key: &str, at: Option<proto::PointInTime>) -> proto::GetRequest {
    proto::GetRequest { at, ..calls::get_from(keyspace, key) }
}

async fn get(node: &Kvd, request: proto::GetRequest) -> Result<Option<proto::Entry>, Status> {
    Ok(node.kv().get(request).await?.into_inner().entry)
}

async fn scan(node: &Kvd, request: impl tonic::IntoRequest<proto::ScanRequest>) -> Result<Vec<proto::Entry>, Status> {
    let stream = node.kv().scan(request).await?.into_inner();
    let replies: Vec<_> = stream.try_collect().await?;
    assert!(replies[0].scope.as_ref().unwrap().across_shards);
    Ok(replies.into_iter().flat_map(|reply| reply.entries).collect())
}

fn transaction_of(keyspaces: &[&str], kind: Kind) -> proto::TransactRequest {
    let operation =
        |name: &&str| proto::TxnOperation { keyspace: (*name).to_owned(), kind: Some(kind.clone()), lease: 0 };
    proto::TransactRequest { operations: keyspaces.iter().map(operation).collect(), ..Default::default() }
}

async fn transact(
    node: &Kvd,
    transaction: proto::TransactRequest,
    at: Option<proto::PointInTime>,
) -> Result<proto::TransactReply, Status> {
    let request = proto::TransactRequest { at, ..transaction };
    Ok(TxnClient::new(node.channel()).transact(request).await?.into_inner())
}

fn total<'a>(entries: impl IntoIterator<Item = &'a proto::Entry>) -> i64 {
    entries.into_iter().map(|entry| str::from_utf8(&entry.value).unwrap().parse::<i64>().unwrap()).sum()
}

/// Both keyspaces of the bank at one moment.
async fn accounts(node: &Kvd, snapshot: &str) -> Vec<proto::Entry> {
    let mut entries = scan(node, scan_of("near", at(snapshot))).await.unwrap();
    entries.extend(scan(node, scan_of("far", at(snapshot))).await.unwrap());
    entries
}

#[tokio::test]
async fn snapshot_is_whole_and_the_same_on_every_node_across_a_kill_and_a_move() {
    let (mut cluster, client) = start(3).await;
    // Every node has all of `near`, and two nodes have nothing of `far`.
    create_keyspace(&client, "near", 4, 3).await;
    create_keyspace(&client, "far", 1, 1).await;
    let stop = AtomicBool::new(false);
    let transfers = AtomicUsize::new(0);
    let teller = async || {
        while !stop.load(Relaxed) {
            let number = transfers.fetch_add(1, Relaxed);
            let [from, to] = [number, number * 7 + 1].map(|account| (account % ACCOUNTS).to_string());
            let debit = client.transaction().increment("near", from, -3);
            debit.increment("near", to.clone(), 2).increment("far", to, 1).await.unwrap();
        }
    };
    let auditor = async {
        let mut round = 0;
        while round < 15 || transfers.load(Relaxed) < 100 {
            let node = &cluster.nodes[round % 3];
            let scans = transaction_of(&["near", "far"], Kind::Scan(proto::TxnScan::default()));
            let reply = transact(node, scans, at("now")).await.unwrap();
            assert_eq!(total(reply.results.iter().flat_map(|result| &result.entries)), 0);
            assert_eq!(total(&accounts(node, &reply.scope.unwrap().snapshot).await), 0);
            round += 1;
        }
        let snapshot = create(&cluster.nodes[0], snapshot_of(&["near", "far"])).await.unwrap();
        let goal = transfers.load(Relaxed) + 2 * ACCOUNTS;
        wait_until("later transfers", || std::future::ready((transfers.load(Relaxed) > goal).then_some(()))).await;
        stop.store(true, Relaxed);
        snapshot.id
    };
    let (snapshot, _) = tokio::join!(auditor, join_all((0..4).map(|_| teller())));
    let expected = accounts(&cluster.nodes[0], &snapshot).await;
    assert_eq!((total(&expected), expected.len()), (0, 2 * ACCOUNTS));
    assert_ne!(scan(&cluster.nodes[0], scan_of("far", at("now"))).await.unwrap(), expected[ACCOUNTS..]);

    let holder = move_far(&cluster).await;
    for node in &cluster.nodes {
        assert_eq!(accounts(node, &snapshot).await, expected);
        let last = expected.last().unwrap();
        let key = str::from_utf8(&last.key).unwrap();
        assert_eq!(get(node, get_of("far", key, at(&snapshot))).await.unwrap().as_ref(), Some(last));
        assert_eq!(versions(node, "far", key, 0).await.versions.len(), 1, "one version a page");
    }
    scan_goes_on_after_its_replica_is_killed(&mut cluster, &client, holder, async |survivor: &Kvd| {
        assert_eq!(scan(survivor, scan_of("near", at(&snapshot))).await.unwrap(), expected[..ACCOUNTS]);
    })
    .await;
    assert_eq!(accounts(cluster.node(holder), &snapshot).await, expected);
}

/// Moves the one replica of `far`, and returns its new node.
async fn move_far(cluster: &Cluster) -> u64 {
    let far = async || {
        let shards = kvctl_json(cluster, &["shard", "list"]).await;
        shards["shards"].as_array().unwrap().iter().find(|shard| shard["keyspace"] == "far").unwrap().clone()
    };
    let shard = far().await;
    let from = shard["nodes"][0].as_u64().unwrap();
    let to = from % 3 + 1;
    let command = format!("shard move far/{} --from {from} --to {to}", shard["id"]);
    kvctl(cluster, &command.split(' ').collect::<Vec<_>>()).await.ok();
    wait_until("the move", async || (far().await["nodes"] == json!([to])).then_some(())).await;
    to
}

/// Kills the only replica of a forwarded scan, runs `while_down` on another node, and starts it again.
async fn scan_goes_on_after_its_replica_is_killed(
    cluster: &mut Cluster,
    client: &Client,
    holder: u64,
    while_down: impl AsyncFnOnce(&Kvd),
) {
    let entry = &cluster.nodes[holder as usize % 3];
    // More than the buffers between the replica and this test hold.
    for number in 0..96 {
        client.keyspace("far").put(format!("large/{number}"), vec![7_u8; 128 << 10]).await.unwrap();
    }
    let snapshot = create(entry, snapshot_of(&["far"])).await.unwrap().id;
    let expected = scan(entry, scan_of("far", at(&snapshot))).await.unwrap();
    let stream = entry.kv().scan(scan_of("far", at(&snapshot))).await.unwrap().into_inner();
    client.keyspace("far").delete(expected.last().unwrap().key.clone()).await.unwrap();
    cluster.node(holder).kill();
    while_down(&cluster.nodes[holder as usize % 3]).await;
    cluster.node(holder).start();
    let pages: Vec<_> = stream.try_collect().await.unwrap();
    assert!(pages.iter().filter(|page| page.receipt.is_some()).count() > 1, "the shard was opened again");
    assert!(pages.iter().flat_map(|page| &page.entries).eq(&expected));
    cluster.node(holder).ready().await;
}

/// One version of a key.
async fn versions(node: &Kvd, keyspace: &str, key: &str, before: u64) -> proto::KeyHistoryReply {
    let request =
        proto::KeyHistoryRequest { header: calls::header_of(keyspace), key: key.to_owned().into(), limit: 1, before };
    SnapshotsClient::new(node.channel()).key_history(request).await.unwrap().into_inner()
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, reason: &str, text: &str) -> ErrorDetails {
    let error = refusal(result);
    assert!(error.reason == reason && error.message.contains(text), "{error:?}");
    assert_eq!((error.effect(), error.metadata["retry"].as_str()), ("none", "never"));
    error
}

async fn configure(node: &Kvd, keyspace: &str, keep_ms: u64, bytes_max: u64) -> Result<(), Status> {
    let history = Some(proto::HistoryOptions { keep_ms: Some(keep_ms), bytes_max: Some(bytes_max) });
    let request = proto::ChangeKeyspaceRequest { history, ..calls::keyspace_change(keyspace, None) };
    node.keyspaces().alter(request).await.map(drop)
}

async fn describe(node: &Kvd, keyspace: &str) -> proto::HistoryDescription {
    let request = proto::DescribeHistoryRequest { keyspace: keyspace.to_owned(), settings_only: false };
    node.keyspaces().describe_history(request).await.unwrap().into_inner()
}

/// A millisecond that has every write so far, and no later one.
async fn end_of_writes(node: &Kvd) -> u64 {
    let transient = proto::CreateSnapshotRequest { transient: true, keep_ms: 1, ..snapshot_of(&["shop"]) };
    let time_ms = create(node, transient).await.unwrap().time_ms;
    scan(node, scan_of("shop", at_time(time_ms))).await.unwrap();
    time_ms
}

#[tokio::test]
async fn history_brings_deleted_keys_back_and_names_the_oldest_time_that_works() {
    let (cluster, client) = start(1).await;
    let node = &cluster.nodes[0];
    create_keyspace(&client, "shop", 2, 1).await;
    let shop = client.keyspace("shop");
    assert_refused(get(node, get_of("shop", "k0", at("-1s"))).await, "HISTORY_UNAVAILABLE", "--history");
    configure(node, "shop", HOUR_MS, 0).await.unwrap();
    let keys = || (0..50).map(|number| format!("k{number}"));
    keys().fold(client.transaction(), |all, key| all.put("shop", key, "1")).await.unwrap();
    let lease = shop.grant_lease(Duration::from_secs(600)).await.unwrap();
    client.transaction().put_with_lease("shop", Put::new("leased", "1"), lease.id).await.unwrap();
    let before_ms = end_of_writes(node).await;
    keys().fold(client.transaction(), |all, key| all.delete("shop", key)).put("shop", "leased", "2").await.unwrap();

    assert_eq!(total(&scan(node, scan_of("shop", at("now"))).await.unwrap()), 2);
    assert_eq!(total(&scan(node, scan_of("shop", at_time(before_ms))).await.unwrap()), 51);
    let mut export = Request::new(scan_of("shop", at_time(before_ms)));
    export.metadata_mut().insert(SKIP_LEASED, "1".parse().unwrap());
    assert_eq!(total(&scan(node, export).await.unwrap()), 50, "the key had a lease then");
    let newest = versions(node, "shop", "k7", 0).await;
    let older = versions(node, "shop", "k7", newest.next).await;
    assert_eq!((&newest.versions[0].entry, newest.versions[0].until_ms), (&None, None));
    assert_eq!(older.versions[0].entry.as_ref().unwrap().value, "1");
    assert_eq!(older.versions[0].until_ms, Some(newest.versions[0].from_ms));

    let kept = describe(node, "shop").await;
    assert!(kept.bytes > 0 && !kept.cut_by_bytes && kept.settings.unwrap().keep_ms == HOUR_MS, "{kept:?}");
    let early = assert_refused(scan(node, scan_of("shop", at("-30m"))).await, "HISTORY_UNAVAILABLE", "oldest time");
    scan(node, scan_of("shop", at_time(early.metadata["oldest_ms"].parse().unwrap()))).await.unwrap();
    assert_refused(scan(node, scan_of("shop", at_time(before_ms + HOUR_MS))).await, "HISTORY_UNAVAILABLE", "future");

    configure(node, "shop", HOUR_MS, 64 << 10).await.unwrap();
    for _ in 0..16 {
        shop.put("large", vec![7_u8; 16 << 10]).await.unwrap();
    }
    assert_refused(scan(node, scan_of("shop", at_time(before_ms))).await, "HISTORY_UNAVAILABLE", "history_bytes_max");
    assert!(describe(node, "shop").await.cut_by_bytes);
}

#[tokio::test]
async fn snapshot_that_cannot_be_read_is_refused_and_never_answered_from_the_present() {
    let (cluster, client) = start(1).await;
    let node = &cluster.nodes[0];
    let mut snapshots = SnapshotsClient::new(node.channel());
    create_keyspace(&client, "shop", 2, 1).await;
    let gone = async |keyspace: &str, id: &str, text: &str| {
        assert_refused(get(node, get_of(keyspace, "k", at(id))).await, "SNAPSHOT_NOT_FOUND", text);
        assert_refused(scan(node, scan_of(keyspace, at(id))).await, "SNAPSHOT_NOT_FOUND", text);
        let read = transaction_of(&[keyspace], Kind::Get(proto::TxnGet { key: "k".into() }));
        assert_refused(transact(node, read, at(id)).await, "SNAPSHOT_NOT_FOUND", text);
    };

    let named = create(node, snapshot_of(&["shop"])).await.unwrap();
    let renew = proto::RenewSnapshotRequest { id: named.id.clone(), keep_ms: HOUR_MS };
    let renewed = snapshots.renew_snapshot(renew.clone()).await.unwrap().into_inner();
    assert!(renewed.expires_ms > named.expires_ms);
    let listed = snapshots.list_snapshots(proto::ListSnapshotsRequest::default()).await.unwrap().into_inner();
    assert_eq!(listed.snapshots, [renewed]);
    gone("default", &named.id, "does not include keyspace default").await;
    let SnapshotId { stamp, hold, keyspaces, .. } = named.id.parse().unwrap();
    gone("shop", &SnapshotId::new(ClusterId([9; 16]), stamp, hold, keyspaces).to_string(), "another cluster").await;
    for existed in [true, false] {
        let release = proto::ReleaseSnapshotRequest { id: named.id.clone() };
        assert_eq!(snapshots.release_snapshot(release).await.unwrap().into_inner().existed, existed);
    }
    gone("shop", &named.id, "released").await;
    assert_refused(snapshots.renew_snapshot(renew).await, "SNAPSHOT_NOT_FOUND", "released");

    let kept_for = |keep_ms| proto::CreateSnapshotRequest { keep_ms, ..snapshot_of(&["shop"]) };
    assert_refused(create(node, kept_for(HOUR_MS + 1)).await, "OVER_LIMIT", "an hour");
    let brief = wait_until("a brief snapshot", async || create(node, kept_for(200)).await.ok()).await.id;
    wait_until("its expiry", async || scan(node, scan_of("shop", at(&brief))).await.err()).await;
    wait_until("its expiry in every shard", async || get(node, get_of("shop", "k", at(&brief))).await.err()).await;
    gone("shop", &brief, "expired").await;

    let first = create(node, snapshot_of(&[])).await.unwrap();
    assert_eq!(first.keyspaces, ["default", "shop"]);
    let opened = join_all((0..200).map(|_| create(node, snapshot_of(&["default"])))).await;
    assert_refused(opened.into_iter().find(Result::is_err).unwrap(), "OVER_LIMIT", "snapshots_max");
    scan(node, scan_of("default", at("now"))).await.expect("a read's own snapshot is not counted");
    client.admin().drop_keyspace("shop").await.unwrap();
    create_keyspace(&client, "shop", 1, 1).await;
    gone("shop", &first.id, "dropped").await;

    what_a_moment_cannot_honour_is_refused(node, &client).await;
}

async fn what_a_moment_cannot_honour_is_refused(node: &Kvd, client: &Client) {
    client
        .admin()
        .create_keyspace_from("carts", KeyspaceSpec { mode: "ap".to_owned(), ..Default::default() }.into())
        .await
        .unwrap();
    assert_refused(create(node, snapshot_of(&["carts"])).await, "MALFORMED", "AP keyspace");
    assert_refused(scan(node, scan_of("carts", at("-1s"))).await, "MALFORMED", "AP keyspace");
    assert_refused(configure(node, "carts", HOUR_MS, 0).await, "INVALID", "AP keyspace");
    let local = proto::GetRequest { at: at("now"), ..calls::get_at("k", proto::read_level::Kind::Local) };
    assert_refused(get(node, local).await, "LEVEL_NOT_OFFERED", "leave it out");

    let read = transaction_of(&["shop"], Kind::Get(proto::TxnGet { key: "k".into() }));
    let id = proto::RequestId { client: vec![7; 16].into(), sequence: 1, ..Default::default() };
    let refused = [
        ("operations", proto::TransactRequest::default()),
        ("operations", transaction_of(&["shop"], Kind::Put(proto::Put { key: "k".into(), ..Default::default() }))),
        ("request_id", proto::TransactRequest { request_id: Some(id), ..read.clone() }),
        ("reservation", proto::TransactRequest { reservation: Some(proto::Reservation::default()), ..read }),
    ];
    for (field, request) in refused {
        assert_refused(transact(node, request, at("now")).await, "MALFORMED", field);
    }
}

#[tokio::test]
async fn at_is_a_field_of_every_read_and_the_reply_confirms_it() {
    let (cluster, client) = start(1).await;
    let node = &cluster.nodes[0];
    create_keyspace(&client, "shop", 2, 1).await;
    client.keyspace("shop").put("k", "old").await.unwrap();
    let id = create(node, snapshot_of(&["shop"])).await.unwrap().id;
    client.keyspace("shop").put("k", "new").await.unwrap();
    let header = calls::header_of("shop");
    let mut kv = node.kv();
    for (at, value) in [(at(&id), "old"), (None, "new")] {
        let snapshot = at.as_ref().map(|_| id.clone());
        let get = proto::GetRequest { header: header.clone(), key: "k".into(), level: None, at: at.clone() };
        let got = kv.get(get).await.unwrap().into_inner();
        assert_eq!((got.entry.unwrap().value, got.scope.map(|it| it.snapshot)), (value.into(), snapshot.clone()));

        let per_shard = at.is_none();
        let scan = proto::ScanRequest { header: header.clone(), at: at.clone(), per_shard, ..Default::default() };
        let mut pages = kv.scan(scan).await.unwrap().into_inner();
        let mut first = pages.message().await.unwrap().unwrap();
        while let Some(page) = pages.message().await.unwrap() {
            first.entries.extend(page.entries);
        }
        assert_eq!(
            (first.entries.remove(0).value, first.scope.map(|it| it.snapshot)),
            (value.into(), snapshot.clone())
        );

        let kind = Some(proto::txn_operation::Kind::Get(proto::TxnGet { key: "k".into() }));
        let operations = vec![proto::TxnOperation { keyspace: "shop".to_owned(), kind, lease: 0 }];
        let transact = proto::TransactRequest { operations, at, ..Default::default() };
        let read = TxnClient::new(node.channel()).transact(transact).await.unwrap().into_inner();
        assert_eq!(read.results[0].entry.as_ref().unwrap().value, value);
        assert_eq!(read.scope.map(|it| it.snapshot), snapshot);
    }

    // Where a scan is a part of another request, that one has the field.
    let scan = Some(proto::ScanRequest { header, at: at(&id), ..Default::default() });
    let filter = Some(proto::FilterRequest { scan, ..Default::default() });
    let nested = proto::FilterRowsRequest { filter, ..Default::default() };
    assert_eq!(calls::refusal(SqlClient::new(node.channel()).filter_rows(nested).await).reason, "MALFORMED");
}
