//! Aggregates, filtered scans and Flight reads during transfers, and at snapshots, on real nodes.

use crate::{
    cluster::{Cluster, calls, http, program::kvctl, wait_until},
    flight,
    txn_library::start,
};
use futures::TryStreamExt as _;
use kvorum_api::{
    ReadAt, ReadLevel,
    proto::{self, query_value::Kind, sql_client::SqlClient},
};
use kvorum_client::{
    Client,
    query::{Aggregated, Distribution},
};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    fs,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

const ACCOUNTS: i64 = 64;
const TOTAL: i64 = ACCOUNTS * 100;

/// The sum of squares tells whether two reads saw the same balances.
const SUMS: &str = "sum(_value), sum(_value * _value)";

async fn open_accounts(client: &Client) {
    let mut transaction = client.transaction();
    for account in 0..ACCOUNTS {
        transaction = transaction.put("data", format!("account{account}"), "100");
    }
    transaction.await.unwrap();
}

async fn transfer(client: &Client, number: i64) {
    let [giver, taker] = [number, number + 1 + number % 7].map(|account| format!("account{}", account % ACCOUNTS));
    let amount = 1 + number % 50;
    client.transaction().increment("data", giver, -amount).increment("data", taker, amount).await.unwrap();
}

async fn make_columnar(cluster: &Cluster, client: &Client) {
    kvctl(cluster, &["keyspace", "alter", "data", "--columnar"]).await.ok();
    wait_until("the mirrors", || async {
        let mirrors = client.admin().mirrors("data").await;
        let is_ready = mirrors.len() == 8 * cluster.nodes.len() && mirrors.iter().all(|mirror| mirror.state == "ready");
        is_ready.then_some(())
    })
    .await;
}

fn sums(answer: &Aggregated) -> [i64; 2] {
    [0, 1].map(|column| answer.rows[0][column].as_i64().unwrap())
}

/// The total as a plain gRPC client reads it.
async fn plain_total(cluster: &Cluster) -> Option<Kind> {
    let aggregates = "sum(_value)".to_owned();
    let request = proto::AggregateRequest { header: calls::header_of("data"), aggregates, ..Default::default() };
    let request = proto::SelectRequest { query: Some(request), ..Default::default() };
    let replies = SqlClient::new(cluster.nodes[0].channel()).select(request).await.unwrap().into_inner();
    let replies: Vec<proto::SelectReply> = replies.try_collect().await.unwrap();
    replies.into_iter().flat_map(|reply| reply.result.unwrap_or_default().rows).next().unwrap().values.remove(0).kind
}

async fn filtered_total(client: &Client, at: Option<ReadAt>) -> i64 {
    let mut scan = client.keyspace("data").scan().filter("_value <> 0");
    if let Some(at) = at {
        scan = scan.at(at);
    }
    let mut rows = scan.await.unwrap();
    let mut total = 0;
    while let Some(entry) = rows.next().await.unwrap() {
        total += str::from_utf8(&entry.value).unwrap().parse::<i64>().unwrap();
    }
    assert!(rows.scope().across_shards);
    total
}

fn balances() -> Value {
    json!({ "keyspace": "data", "columns": ["_value"] })
}

/// Reads the total in every way, until the balances have changed twice and `source` has answered at a snapshot.
async fn check_totals(cluster: &Cluster, client: &Client, source: &str) {
    let data = client.keyspace("data");
    let mut seen = BTreeSet::new();
    let mut has_used_snapshot = false;
    for round in 0..1_000 {
        let node = |offset: usize| cluster.nodes[(round + offset) % cluster.nodes.len()].channel();
        let aggregate = async {
            let answer = data.aggregate(SUMS).distribution(Distribution::RoundRobin).await.unwrap();
            assert!(sums(&answer)[0] == TOTAL && answer.scope.across_shards, "{answer:?}");
            seen.insert(sums(&answer));
            if let Some(snapshot) = answer.scope.snapshot.clone() {
                has_used_snapshot |= answer.shards.iter().all(|shard| shard.source == source);
                match data.aggregate(SUMS).at(snapshot).await {
                    Ok(again) => assert_eq!(sums(&again), sums(&answer)),
                    // The hold ends with its query.
                    Err(error) => assert!(error.is_history_unavailable(), "{error}"),
                }
            }
        };
        let by_tickets = async {
            let tickets = flight::tickets(node(0), &balances()).await.unwrap();
            assert_eq!(flight::sum(node(1), &tickets).await.unwrap(), TOTAL);
        };
        let by_command = async { assert_eq!(flight::sum(node(2), &[balances()]).await.unwrap(), TOTAL) };
        let plain = async { assert_eq!(plain_total(cluster).await, Some(Kind::Integer(TOTAL))) };
        let filtered = async { assert_eq!(filtered_total(client, None).await, TOTAL) };
        tokio::join!(
            Box::pin(aggregate),
            Box::pin(by_tickets),
            Box::pin(by_command),
            Box::pin(plain),
            Box::pin(filtered)
        );
        if seen.len() >= 3 && has_used_snapshot {
            return;
        }
    }
    panic!("no transfer met an aggregate from a {source}");
}

#[tokio::test]
async fn totals_are_whole_during_transfers_by_aggregate_mirror_filter_and_flight() {
    let (cluster, client) = start(3).await;
    open_accounts(&client).await;
    let is_done = AtomicBool::new(false);
    // One at a time: queries run at a low priority, and more would starve them on a busy machine.
    let transfers = async {
        for number in (0..).take_while(|_| !is_done.load(Relaxed)) {
            transfer(&client, number).await;
        }
    };
    let reads = async {
        check_totals(&cluster, &client, "scan").await;
        make_columnar(&cluster, &client).await;
        check_totals(&cluster, &client, "mirror").await;
        is_done.store(true, Relaxed);
    };
    tokio::join!(Box::pin(transfers), Box::pin(reads));
}

#[tokio::test]
async fn aggregate_without_writes_logs_nothing_and_a_weaker_level_holds_per_shard() {
    let (cluster, client) = start(1).await;
    let data = client.keyspace("data");
    for account in 0..ACCOUNTS {
        client.transaction().increment("data", format!("account{account}"), 100).await.unwrap();
    }
    // The first query may be too close to the writes, and the end of its hold is logged too.
    let positions = |answer: &Aggregated| answer.shards.iter().map(|shard| shard.receipt.position).collect::<Vec<_>>();
    let second = wait_until("two queries without an entry between them", || async {
        let first = data.aggregate(SUMS).await.unwrap();
        let second = data.aggregate(SUMS).await.unwrap();
        (positions(&first) == positions(&second)).then_some(second)
    })
    .await;
    assert!(second.scope.across_shards && second.scope.snapshot.is_none(), "{:?}", second.scope);
    assert_eq!(sums(&second)[0], TOTAL);

    let local = data.aggregate(SUMS).level(ReadLevel::Local).await.unwrap();
    assert!(!local.scope.across_shards, "{:?}", local.scope);
    assert!(data.aggregate(SUMS).level(ReadLevel::Local).at(ReadAt::NewSnapshot).await.is_err());
    let metrics = http(cluster.nodes[0].ports.admin, "/metrics").unwrap().1;
    assert!(metrics.contains(r#"kv_query_aggregates_total{scope="per_shard"} 1"#), "{metrics}");
}

#[tokio::test]
async fn read_that_loses_its_snapshot_fails_and_names_the_flag_if_it_took_that_itself() {
    let (cluster, client) = start(1).await;
    let node = || cluster.nodes[0].channel();
    let data = client.keyspace("data");
    open_accounts(&client).await;
    let snapshot = client.create_snapshot(["data"]).await.unwrap().id;
    let planned = flight::tickets(node(), &balances()).await.unwrap();
    let mut command = balances();
    command["at"] = snapshot.to_string().into();
    let explicit = flight::tickets(node(), &command).await.unwrap();
    data.put("late", "5").await.unwrap();
    for tickets in [&planned, &explicit] {
        assert_eq!(flight::sum(node(), tickets).await.unwrap(), TOTAL);
    }
    assert_eq!(sums(&data.aggregate(SUMS).at(snapshot.clone()).await.unwrap())[0], TOTAL);
    assert_eq!(filtered_total(&client, Some(snapshot.clone().into())).await, TOTAL);

    assert!(client.release_snapshot(&snapshot).await.unwrap());
    assert_eq!(calls::refusal(flight::sum(node(), &explicit).await).reason, "SNAPSHOT_NOT_FOUND");
    assert!(data.aggregate(SUMS).at(snapshot.clone()).await.unwrap_err().is_snapshot_not_found());
    let yesterday = ReadAt::Ago(Duration::from_secs(86_400));
    assert!(data.aggregate(SUMS).at(yesterday).await.unwrap_err().is_history_unavailable());
    let mut lost = planned;
    for ticket in &mut lost {
        ticket["snapshot"] = snapshot.to_string().into();
    }
    assert!(flight::sum(node(), &lost).await.unwrap_err().message().contains("per_shard"));
    let mut command = balances();
    command["per_shard"] = true.into();
    let tickets = flight::tickets(node(), &command).await.unwrap();
    data.put("later", "1").await.unwrap();
    assert_eq!(flight::sum(node(), &tickets).await.unwrap(), TOTAL + 6);
}

#[tokio::test]
async fn query_whose_snapshot_is_refused_fails_unless_each_shard_may_have_its_own_moment() {
    let mut cluster = Cluster::prepare(tempfile::tempdir().unwrap(), 1);
    let free = cluster.root().join("free");
    fs::write(&free, "1000000000000").unwrap();
    let configuration = cluster.configuration(&format!("[fault]\ndisk_free_from = {free:?}\n"));
    let node = cluster.node(1);
    node.configure(&configuration);
    node.start();
    node.ready().await;
    let client = Client::new(cluster.endpoints(), Default::default()).unwrap();
    client.admin().create_keyspace_from("data", calls::hash(4).unwrap().into()).await.unwrap();
    open_accounts(&client).await;
    fs::write(&free, "1000").unwrap();
    wait_until("the full disk", async || client.keyspace("default").put("probe", "1").await.err()).await;

    let scan = ["-k", "data", "scan", "--where", "_value > 0", "--keys-only", "-o", "raw"];
    let refused = kvctl(&cluster, &scan).await;
    assert!(refused.code != 0 && refused.out.is_empty() && refused.err.contains("--per-shard"), "{}", refused.err);
    let weaker = kvctl(&cluster, &[&scan[..], &["--per-shard"]].concat()).await.ok();
    assert_eq!(weaker.out.lines().count(), ACCOUNTS as usize);
    let node = || cluster.nodes[0].channel();
    assert!(flight::tickets(node(), &balances()).await.unwrap_err().message().contains("per_shard"));
    let answer = client.keyspace("data").aggregate(SUMS).per_shard().await.unwrap();
    assert!(sums(&answer)[0] == TOTAL && !answer.scope.across_shards, "{answer:?}");
}

/// One writer adds to a key, and then takes from another, so the sum is always 0 or 1.
#[tokio::test]
async fn aggregate_and_lookup_during_plain_writes_are_of_one_moment() {
    let (_cluster, client) = start(3).await;
    let data = client.keyspace("data");
    data.put("a", "0").await.unwrap();
    let is_done = AtomicBool::new(false);
    let writes = async {
        while !is_done.load(Relaxed) {
            for (key, delta) in [("a", 1), ("b", -1), ("c", 1), ("d", -1)] {
                data.increment(key, delta).await.unwrap();
            }
        }
    };
    let aggregate = || data.aggregate(SUMS).distribution(Distribution::RoundRobin);
    let reads = async {
        let mut snapshots = 0;
        for _ in 0..25 {
            let answer = aggregate().await.unwrap();
            assert!(answer.scope.across_shards && [0, 1].contains(&sums(&answer)[0]), "{answer:?}");
            snapshots += usize::from(answer.scope.snapshot.is_some());
            let lookup = aggregate().filter("_key IN ('a', 'b', 'c', 'd')").await.unwrap();
            assert!(lookup.scope.across_shards && [0, 1].contains(&sums(&lookup)[0]), "{lookup:?}");
            let weaker = aggregate().per_shard().await.unwrap().scope;
            assert!(!weaker.across_shards && weaker.snapshot.is_none(), "{weaker:?}");
        }
        assert!(snapshots > 0, "no query met a write");
        is_done.store(true, Relaxed);
    };
    tokio::join!(Box::pin(writes), Box::pin(reads));
    wait_until("a query without a snapshot", || async {
        let scope = aggregate().await.unwrap().scope;
        (scope.across_shards && scope.snapshot.is_none()).then_some(())
    })
    .await;
}
