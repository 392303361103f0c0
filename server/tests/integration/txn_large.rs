//! Transactions of more than 1,000 operations on real nodes: across a leader kill, repeated, watched and leased.

use crate::{
    cluster::{Cluster, WAIT_TIMEOUT, program::kvctl, wait_until},
    transaction_watch::next_transaction,
};
use futures::StreamExt as _;
use kvorum_client::{
    Client, Options, Put,
    txn::{KeyRange, Transaction},
    watch::{Event, WatchStream},
};
use std::{cell::Cell, collections::BTreeSet, future::ready, time::Duration};
use tokio::time::timeout;

const KEYS: usize = 3_000;
/// Of one shard, and of four.
const KEYSPACES: [&str; 2] = ["default", "sharded"];

fn increments(client: &Client, keyspace: &str) -> Transaction {
    (0..KEYS).fold(client.transaction(), |all, number| all.increment(keyspace, format!("count/{number}"), 1))
}

/// The value that all counters of a keyspace have.
async fn common_count(client: &Client, keyspace: &str) -> i64 {
    let gets = (0..KEYS).fold(client.transaction(), |all, number| all.get(keyspace, format!("count/{number}")));
    let results = gets.await.unwrap().results;
    let values: BTreeSet<_> = results.into_iter().map(|result| result.entry.unwrap().value).collect();
    assert_eq!(values.len(), 1, "a transaction is half applied in {keyspace}: {values:?}");
    str::from_utf8(values.first().unwrap()).unwrap().parse().unwrap()
}

#[tokio::test]
async fn large_transactions_are_applied_whole_and_once() {
    let sharded = "[[keyspaces]]\nname = \"sharded\"\nshard_by = \"hash:4\"\nleaders = \"spread\"\n";
    let mut cluster = Cluster::start_with(3, |_| sharded.to_owned()).await;
    let options = Options { timeout: Duration::from_secs(60), ..Options::default() };
    let client = Client::connect(cluster.endpoints(), options).await.unwrap();
    for keyspace in KEYSPACES {
        let mut watch = client.keyspace(keyspace).watch_prefix("count/").transactions().await.unwrap();
        let plain = client.keyspace(keyspace).watch_prefix("count/").await.unwrap();
        let first = increments(&client, keyspace).await.unwrap();
        assert_eq!(next_transaction(&mut watch).await.changes.len(), KEYS);
        resumed_watch_gets_each_change_once(&client, keyspace, plain).await;
        let again = increments(&client, keyspace).request_id(first.request_id.unwrap()).await.unwrap();
        assert!(again.repeated && again.version == first.version);
        assert!(again.results.iter().all(|result| result.number == Some(1)));
    }
    last_write_decides_whether_a_key_has_a_lease(&client).await;
    kvctl_sends_one(&cluster).await;
    let scans = (0..1_001).fold(client.transaction(), |all, _| all.scan("default", KeyRange::prefix("none/")));
    let refusal = scans.await.unwrap_err().to_string();
    assert!(refusal.contains("txn_ranges_max"), "{refusal}");
    leader_kill_tears_none(&mut cluster, &client).await;
}

/// A plain watch gets the changes in pages, and its cursor can point between them.
async fn resumed_watch_gets_each_change_once(client: &Client, keyspace: &str, mut watch: WatchStream) {
    let mut keys = BTreeSet::new();
    while keys.len() < KEYS {
        let event = timeout(WAIT_TIMEOUT, watch.next()).await.unwrap().unwrap().unwrap();
        let Event::Change(change) = event else { continue };
        assert!(keys.insert(change.key), "a change came twice");
        if keys.len() == 1_024 {
            watch = client.keyspace(keyspace).watch_prefix("count/").from(watch.cursor()).await.unwrap();
        }
    }
}

async fn last_write_decides_whether_a_key_has_a_lease(client: &Client) {
    let keyspace = client.keyspace("sharded");
    let lease = keyspace.grant_lease(Duration::from_secs(3_600)).await.unwrap().id;
    let mut puts = client.transaction();
    for number in 0..1_200 {
        puts = puts.put_with_lease("sharded", Put::new(format!("leased/{number}"), "x"), lease);
    }
    puts.put("sharded", "leased/7", "kept").await.unwrap();
    keyspace.revoke_lease(lease).await.unwrap();
    let left = client.transaction().scan("sharded", KeyRange::prefix("leased/")).await.unwrap().results.remove(0);
    assert_eq!(left.entries.iter().map(|entry| &entry.key).collect::<Vec<_>>(), ["leased/7"]);
}

async fn kvctl_sends_one(cluster: &Cluster) {
    let file = cluster.root().join("txn.jsonl");
    std::fs::write(&file, "{\"op\":\"incr\",\"key\":\"lines\"}\n".repeat(KEYS)).unwrap();
    let run = kvctl(cluster, &["txn", file.to_str().unwrap(), "--timeout", "60s"]).await.ok();
    assert_eq!(run.out.lines().last(), Some("3000\tapplied\t3000"));
}

/// The writers never pause, so the kill meets a transaction of each.
async fn leader_kill_tears_none(cluster: &mut Cluster, client: &Client) {
    let counts = [Cell::new(1), Cell::new(1)];
    let is_done = Cell::new(false);
    let write = async |keyspace: &str, count: &Cell<i64>| {
        while !is_done.get() {
            let results = increments(client, keyspace).await.unwrap().results;
            count.set(count.get() + 1);
            assert!(results.iter().all(|result| result.number == Some(count.get())), "in {keyspace}");
        }
    };
    let kill = async {
        let leader = cluster.leader().await;
        wait_until("a prepared part", || async {
            let pending = client.transactions(Some("sharded")).await.ok()?;
            pending.transactions.iter().any(|part| part.state == "prepared").then_some(())
        })
        .await;
        cluster.node(leader).kill();
        let goal = counts[0].get() + 1;
        wait_until("a commit after the kill", || ready((counts[0].get() > goal).then_some(()))).await;
        is_done.set(true);
    };
    tokio::join!(write(KEYSPACES[0], &counts[0]), write(KEYSPACES[1], &counts[1]), kill);
    for (keyspace, count) in KEYSPACES.into_iter().zip(counts) {
        assert_eq!(common_count(client, keyspace).await, count.get());
    }
}
