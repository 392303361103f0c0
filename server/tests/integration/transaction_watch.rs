//! Watches that deliver whole transactions, on real nodes: a replay under transfers and a kill, and every interface.

use crate::cluster::{Cluster, FAST_ELECTIONS, WAIT_TIMEOUT, program::kvctl};
use bytes::Bytes;
use futures::{StreamExt as _, future::join_all};
use kvorum_api::proto::{self, watch_client::WatchClient};
use kvorum_client::{
    Client, Options, Version,
    watch::{Change, ChangeKind, Cursor, Event, Start, Transaction, TransactionStream, WatchError},
};
use serde_json::{Value, json};
use std::{cell::Cell, collections::BTreeMap, process::Command, time::Duration};
use tokio::time::timeout;

const ACCOUNTS: u64 = 16;
const BALANCE: i64 = 100;

async fn connect(cluster: &Cluster) -> Client {
    Client::connect(cluster.endpoints(), Options { timeout: WAIT_TIMEOUT, ..Options::default() }).await.unwrap()
}

pub async fn next_event(watch: &mut TransactionStream) -> Event {
    timeout(WAIT_TIMEOUT, watch.next()).await.expect("no event in time").expect("the stream ended").unwrap()
}

pub async fn next_transaction(watch: &mut TransactionStream) -> Transaction {
    let next = async {
        loop {
            if let Event::Transaction(transaction) = next_event(watch).await {
                return transaction;
            }
        }
    };
    timeout(WAIT_TIMEOUT, next).await.expect("no transaction in time")
}

fn keys(transaction: &Transaction) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = transaction.changes.iter().map(|change| change.key.clone()).collect();
    keys.sort();
    keys
}

fn number(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

/// A copy of the accounts, made from a watch's events.
#[derive(Default)]
struct Replay {
    balances: BTreeMap<Bytes, i64>,
    transactions: Vec<String>,
    version: Version,
    resolved_ms: u64,
}

impl Replay {
    fn change(&mut self, change: &Change) {
        self.balances.insert(change.key.clone(), number(&change.entry.entry().unwrap().value));
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Change(row) => return self.change(&row),
            Event::SnapshotDone => {}
            Event::Transaction(transaction) => {
                assert!(transaction.version >= self.version && transaction.version.stamp.ms() > self.resolved_ms);
                self.version = transaction.version;
                for change in &transaction.changes {
                    self.change(change);
                }
                assert!(!self.transactions.contains(&transaction.id), "a transaction came twice");
                self.transactions.push(transaction.id);
            }
            Event::Resolved(resolved) => self.resolved_ms = resolved.time_ms,
            _ => return,
        }
        assert_eq!(self.balances.values().sum::<i64>(), ACCOUNTS as i64 * BALANCE, "{:?}", self.balances);
    }

    async fn follow(&mut self, watch: &mut TransactionStream, is_done: impl Fn(&Replay) -> bool) {
        let follow = async {
            while !is_done(self) {
                self.apply(next_event(watch).await);
            }
        };
        timeout(WAIT_TIMEOUT, follow).await.expect("the replay did not get there in time");
    }
}

/// The ids of the transfers that were acknowledged.
async fn transfer_until(client: &Client, worker: u64, stop: &Cell<bool>) -> Vec<String> {
    let mut ids = Vec::new();
    let mut turn = worker;
    while !stop.get() {
        turn += 5;
        let from = format!("a{}", turn % ACCOUNTS);
        let to = format!("a{}", (turn + 1 + worker) % ACCOUNTS);
        let amount = (turn % 7 + 1) as i64;
        let transfer = client.transaction().increment("bank", from, -amount).increment("bank", to, amount);
        if let Ok(committed) = transfer.await {
            ids.push(committed.id);
        }
    }
    ids
}

#[tokio::test]
async fn replay_has_the_total_at_every_transaction_across_a_kill_and_resumes() {
    let mut cluster = Cluster::start_with(3, |_| FAST_ELECTIONS.to_owned()).await;
    kvctl(&cluster, &["keyspace", "create", "bank", "--shard-by", "hash:4", "--leaders=spread", "--changes"])
        .await
        .ok();
    let client = connect(&cluster).await;
    let bank = client.keyspace("bank");
    let mut opening = client.transaction();
    for account in 0..ACCOUNTS {
        opening = opening.put("bank", format!("a{account}"), BALANCE.to_string());
    }
    let victim = opening.await.map(|committed| committed.version.unwrap().actor.node.0).unwrap();
    let open = |start: Start| {
        let watch = if start == Start::Now { bank.watch_prefix("").initial() } else { bank.watch_prefix("") };
        watch.from(start).transactions().resolved_every(Duration::from_millis(50))
    };
    let resume = |watch: TransactionStream| open(watch.cursor().to_string().parse().unwrap());

    let stop = Cell::new(false);
    let mut replay = Replay::default();
    let watching = async {
        let mut watch = open(Start::Now).await.unwrap();
        replay.follow(&mut watch, |replay| replay.balances.len() == 5).await;
        let mut watch = resume(watch).await.unwrap();
        replay.follow(&mut watch, |replay| replay.transactions.len() >= 50).await;
        cluster.node(victim).kill();
        for count in [100, 117, 150] {
            replay.follow(&mut watch, |replay| replay.transactions.len() >= count).await;
            watch = resume(watch).await.unwrap();
        }
        stop.set(true);
        watch
    };
    let transfers = join_all((0..6).map(|worker| transfer_until(&client, worker, &stop)));
    let (mut watch, acknowledged) = tokio::join!(Box::pin(watching), transfers);

    let last = client.transaction().increment("bank", "a0", -1).increment("bank", "a1", 1).await.unwrap();
    let has_last = |replay: &Replay| replay.transactions.last() == Some(&last.id);
    replay.follow(&mut watch, has_last).await;

    // From the stored changelog, in which the parts of the transactions are not in version order.
    let mut whole = Replay::default();
    whole.follow(&mut open(Start::Begin).await.unwrap(), has_last).await;
    assert!(acknowledged.iter().flatten().all(|id| whole.transactions.contains(id)));
    assert!(whole.transactions.ends_with(&replay.transactions));
    assert_eq!(whole.balances, replay.balances);
    let last_ms = last.version.unwrap().stamp.ms();
    replay.follow(&mut watch, |replay| replay.resolved_ms >= last_ms).await;
}

#[tokio::test]
async fn every_interface_marks_the_ends_and_bad_input_is_refused() {
    let mut cluster = Cluster::start(1).await;
    kvctl(&cluster, &["keyspace", "create", "k", "--shard-by", "hash:3", "--leaders=spread", "--changes"]).await.ok();
    let client = connect(&cluster).await;
    let keyspace = client.keyspace("k");
    keyspace.put("a/before", "0").await.unwrap();
    let mut watch = keyspace.watch_prefix("a/").transactions().resolved_every(Duration::ZERO).await.unwrap();
    let start = watch.cursor().to_string();

    let spanning = client.transaction().put("k", "a/1", "1").put("k", "a/2", "2").put("k", "hidden", "3");
    let committed = spanning.put("default", "a/3", "4").await.unwrap();
    let first = next_transaction(&mut watch).await;
    assert_eq!((&first.id, Some(first.version)), (&committed.id, committed.version));
    assert_eq!(keys(&first), ["a/1", "a/2"]);
    keyspace.batch().put("a/1", "5").delete("a/1").await.unwrap();
    let batch = next_transaction(&mut watch).await;
    assert_eq!((batch.id.as_str(), batch.changes.len(), batch.version), ("", 2, batch.changes[1].version));
    keyspace.put("a/4", "6").ttl(Duration::from_millis(20)).await.unwrap();
    let put = next_transaction(&mut watch).await;
    let expiry = next_transaction(&mut watch).await;
    assert_eq!((expiry.changes[0].kind, expiry.changes[0].version), (ChangeKind::Expire, put.version));
    assert!(expiry.version > put.version);

    let arguments = ["-k", "k", "watch", "--prefix", "a/", "--transactions", "--resolved-every", "0s"];
    let printed = kvctl(&cluster, &[&arguments[..], &["-o", "json", "--from", &start, "--count", "2"]].concat()).await;
    let lines: Vec<Value> = printed.ok().out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let kinds: Vec<&str> = lines.iter().map(|line| line["kind"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["insert", "insert", "commit", "modify", "remove", "commit"]);
    assert_eq!((&lines[2]["transaction"], &lines[2]["changes"]), (&json!(committed.id), &json!(2)));
    let cursor = lines[5]["cursor"].as_str().unwrap();
    let table = kvctl(&cluster, &[&arguments[..], &["--from", cursor, "--count", "1"]].concat()).await.ok();
    assert_eq!(table.out, format!("insert\ta/4\t6\ncommit\t{}\n", put.version));

    let query = format!("prefix=a/&transactions=true&resolved_every=20ms&timeout=1s&from={start}");
    let url = format!("http://{}/v1/keyspaces/k/watch?{query}", cluster.nodes[0].http_address());
    let events = Command::new("curl").args(["-q", "-sS", "--noproxy", "*", &url]).output().unwrap().stdout;
    let events = String::from_utf8(events).unwrap();
    assert_eq!(events.matches("event: transaction\n").count(), 4, "{events}");
    assert!(events.contains("event: resolved\n") && events.contains(&committed.id), "{events}");

    large_transaction_takes_several_replies(&cluster, &client).await;

    kvctl(&cluster, &["keyspace", "create", "ap", "--mode", "ap", "--changes"]).await.ok();
    let plain = keyspace.watch_prefix("a/").await.unwrap().cursor().to_string();
    for (flags, message) in [
        (&["-k", "ap", "--transactions"][..], "use a plain watch"),
        (&["-k", "k", "--transactions", "--from", &plain], "without whole transactions"),
        (&["-k", "k", "--from", &start], "one of whole transactions"),
        (&["-k", "k", "--transactions", "--resolved-every", "1ms"], "10ms"),
        (&["-k", "k", "--transactions", "-o", "raw"], "-o raw"),
    ] {
        kvctl(&cluster, &[&["watch", "--prefix", "a/"][..], flags].concat()).await.refused(&[message]);
    }

    let trimmed = trimmed_cursor_names_a_start_without_partial_transactions(&mut cluster, start.parse().unwrap());
    timeout(2 * WAIT_TIMEOUT, Box::pin(trimmed)).await.expect("the changelog was not trimmed");
}

async fn large_transaction_takes_several_replies(cluster: &Cluster, client: &Client) {
    let watch = proto::WatchRequest { keyspace: "k".into(), key: "big".into(), prefix: true, ..Default::default() };
    let request = proto::TransactionsRequest { watch: Some(watch), resolved_every_ms: Some(0) };
    let mut service = WatchClient::new(cluster.nodes[0].channel());
    let mut replies = service.watch_transactions(request).await.unwrap().into_inner();
    assert!(!replies.message().await.unwrap().unwrap().watch.unwrap().cursor.is_empty());
    let value = vec![b'x'; 300_000];
    client.transaction().put("k", "big1", value.clone()).put("k", "big2", value).await.unwrap();
    for is_last in [false, true] {
        let reply = timeout(WAIT_TIMEOUT, replies.message()).await.unwrap().unwrap().unwrap();
        let changes = reply.watch.unwrap();
        assert_eq!((changes.events.len(), changes.cursor.is_empty()), (1, !is_last));
        assert_eq!(reply.end.map(|end| end.changes), if is_last { Some(2) } else { None });
    }
}

async fn trimmed_cursor_names_a_start_without_partial_transactions(cluster: &mut Cluster, start: Cursor) {
    cluster.node(1).stop().await;
    let configuration = cluster.configuration("").replace("[storage]\n", "[storage]\nchange_bytes_max = \"2KiB\"\n");
    cluster.node(1).configure(&configuration);
    cluster.node(1).start();
    cluster.node(1).ready().await;
    let client = connect(cluster).await;
    let keyspace = client.keyspace("k");
    let write = || {
        let mut transaction = client.transaction();
        for key in 0..6 {
            transaction = transaction.put("k", format!("a/{key}"), "7");
        }
        transaction
    };
    let mut from = Start::from(start);
    let mut was_trimmed = false;
    let mut watch = loop {
        match keyspace.watch_prefix("a/").from(from.clone()).transactions().await {
            Ok(watch) if was_trimmed => break watch,
            Ok(_) => drop(write().await.unwrap()),
            Err(WatchError::Truncated { oldest, .. }) => {
                from = oldest.into();
                was_trimmed = true;
            }
            Err(error) => panic!("{error}"),
        }
    };
    let last = write().await.unwrap().id;
    loop {
        let transaction = next_transaction(&mut watch).await;
        assert!(transaction.id.is_empty() || transaction.changes.len() == 6, "{transaction:?}");
        if transaction.id == last {
            return;
        }
    }
}
