//! Requests across splits: under load, in progress, and from clients with an old map.

use super::{STEADY, client_of, run, shards_of, split_at};
use crate::{
    cluster::{Cluster, calls, wait_until},
    flight,
    resp::{Redis, strings},
};
use bytes::Bytes;
use futures::{TryStreamExt as _, future::join_all};
use kvorum_api::{SessionToken, ShardId, proto};
use kvorum_client::{
    Client, Cp, Keyspace, ReadLevel, Routing, ScanStream, Session,
    txn::{Txn, TxnError},
};
use serde_json::json;
use std::{cell::Cell, collections::BTreeSet, time::Duration};

const LETTERS: [&str; 6] = ["a", "g", "k", "n", "r", "w"];
const ROWS: i64 = 300;
const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn requests_survive_splits() {
    let config = format!("{STEADY}[limits]\nrequest_timeout_default = \"30s\"\n[redis]\ndatabases = [\"cache\"]\n");
    let mut cluster = Cluster::start_with(3, |_| config.clone()).await;
    Box::pin(load_has_no_failure_and_applies_each_write_once(&cluster)).await;
    Box::pin(scans_in_progress_and_of_retired_shards_are_whole(&cluster)).await;
    Box::pin(locks_leases_and_request_ids_hold(&cluster)).await;
    Box::pin(snapshots_indexes_mirrors_and_tickets_give_the_same_answers(&cluster)).await;
    Box::pin(redis_cursors_collections_and_waiters_continue(&cluster)).await;
    Box::pin(session_never_reads_from_a_parent_that_missed_its_seal(&mut cluster)).await;
}

async fn create(cluster: &Cluster, name: &str, flags: &str) -> Keyspace<Cp> {
    run(cluster, format!("keyspace create {name} --split manual {flags}").trim_end()).await.ok();
    client_of(cluster).keyspace(name)
}

fn row_key(row: i64) -> String {
    format!("row-{row:03}")
}

async fn fill(keyspace: &Keyspace<Cp>) {
    let rows = (0..ROWS).map(|row| (row_key(row), json!({ "id": row, "team": row % 10 }).to_string()));
    for written in keyspace.put_many(rows).await {
        written.unwrap();
    }
}

fn number(value: Option<Bytes>) -> i64 {
    value.map_or(0, |value| str::from_utf8(&value).unwrap().parse().unwrap())
}

async fn number_at(keyspace: &Keyspace<Cp>, key: &str) -> i64 {
    number(keyspace.get(key).await.unwrap().entry.map(|entry| entry.value))
}

async fn rest_of(scan: ScanStream) -> Vec<Bytes> {
    scan.into_stream().map_ok(|entry| entry.key).try_collect().await.unwrap()
}

/// Step `round` of one kind of load. It adds one to the worker's counter, or leaves the sum of the accounts as it is.
async fn step(client: &Client, worker: usize, round: usize) {
    let keyspace = client.keyspace("load");
    let [from, to] = &[round, round + 1 + worker % 5].map(|at| format!("{}/account", LETTERS[at % 6]));
    let counter = &format!("{}/count-{worker}", LETTERS[worker % 6]);
    match worker % 6 {
        0 => drop(keyspace.increment(counter, 1).await.unwrap()),
        1 => drop(keyspace.batch().increment(from, -1).increment(to, 1).increment(counter, 1).await.unwrap()),
        2 => {
            let transfer = client.transaction().increment("load", from, -1).increment("load", to, 1);
            transfer.increment("load", counter, 1).await.unwrap();
        }
        3 => {
            let body = |txn: Txn| async move {
                for (key, delta) in [(from, -1), (to, 1), (counter, 1)] {
                    txn.put("load", key, (number(txn.get("load", key).await?) + delta).to_string());
                }
                Ok::<_, TxnError>(())
            };
            client.transact(body).await.unwrap();
        }
        4 => {
            let session = keyspace.session();
            let copy = format!("z/copy-{worker}");
            let value = (round + 1).to_string();
            session.batch().put(counter, value.clone()).put(&copy, value.clone()).await.unwrap();
            assert_eq!(session.get(&copy).await.unwrap().entry.unwrap().value, value);
        }
        _ => {
            let accounts = keyspace.aggregate("sum(_value)").filter("_key LIKE '%/account'").await.unwrap();
            assert_eq!(accounts.rows[0][0].as_i64(), Some(0));
            let keys = rest_of(keyspace.scan().await.unwrap()).await;
            assert!(keys.is_sorted_by(|left, right| left < right), "{keys:?}");
            assert_eq!(keys.iter().filter(|key| key.ends_with(b"/account")).count(), LETTERS.len());
            keyspace.put(counter, (round + 1).to_string()).await.unwrap();
        }
    }
}

async fn load_has_no_failure_and_applies_each_write_once(cluster: &Cluster) {
    let keyspace = create(cluster, "load", "").await;
    for letter in LETTERS {
        keyspace.put(format!("{letter}/account"), "0").await.unwrap();
    }
    // The workers of one client share its watermarks. The second client lets the nodes forward.
    let clients = &[client_of(cluster), client_of(cluster).with_routing(Routing::Endpoints)];
    let is_done = &Cell::new(false);
    let work = |worker: usize| async move {
        let mut rounds = 0;
        while !is_done.get() {
            Box::pin(step(&clients[worker / 6], worker, rounds)).await;
            rounds += 1;
        }
        rounds as i64
    };
    let splitter = async {
        for key in ["m", "h", "s"] {
            split_at(cluster, "load", key).await;
        }
        is_done.set(true);
    };
    let (rounds, ()) = tokio::join!(join_all((0..12).map(work)), splitter);
    for (worker, rounds) in rounds.into_iter().enumerate() {
        let counter = format!("{}/count-{worker}", LETTERS[worker % 6]);
        assert_eq!(number_at(&keyspace, &counter).await, rounds, "{counter}");
    }
    let mut total = 0;
    for letter in LETTERS {
        total += number_at(&keyspace, &format!("{letter}/account")).await;
    }
    assert_eq!(total, 0);
    wait_until("every transaction to be resolved", || async {
        let pending = clients[0].transactions(None).await.ok()?;
        (pending.transactions.is_empty() && pending.unreachable.is_empty()).then_some(())
    })
    .await;
}

async fn scans_in_progress_and_of_retired_shards_are_whole(cluster: &Cluster) {
    for (name, flags) in [("ranged", "--split-at row-150"), ("hashed", "--shard-by hash:2")] {
        let keyspace = create(cluster, name, flags).await;
        fill(&keyspace).await;
        let all = rest_of(keyspace.scan().await.unwrap()).await;
        let parents = shards_of(cluster, name).await;
        let forward = keyspace.scan().await.unwrap();
        let backward = keyspace.scan().reverse().await.unwrap();
        for at in [40, 80, 260] {
            split_at(cluster, name, &all[at]).await;
        }
        assert_eq!(rest_of(forward).await, all);
        assert!(rest_of(backward).await.iter().rev().eq(&all));
        // A client may still read by the ids and epochs of its map from before the split.
        for node in &cluster.nodes {
            for reverse in [false, true] {
                let mut shards = Vec::new();
                for parent in &parents {
                    let header = calls::header_of(name).map(|it| proto::RequestHeader { epoch: parent.epoch, ..it });
                    let request = proto::ScanRequest { header, shard: parent.id, reverse, ..calls::scan() };
                    let pages: Vec<_> =
                        node.kv().scan(request).await.unwrap().into_inner().try_collect().await.unwrap();
                    let mut keys: Vec<_> = pages.into_iter().flat_map(|page| page.entries).map(|it| it.key).collect();
                    if reverse {
                        keys.reverse();
                    }
                    shards.push(keys);
                }
                assert_eq!(shards.concat(), all);
            }
        }
        assert_eq!(rest_of(keyspace.scan().after(all[29].clone()).limit(60).await.unwrap()).await, all[30..90]);
        let found = client_of(cluster).keyspace(name).get_many(all.clone()).await;
        assert!(found.into_iter().all(|reply| reply.unwrap().entry.is_some()));
    }
}

async fn locks_leases_and_request_ids_hold(cluster: &Cluster) {
    let keyspace = create(cluster, "held", "--split-at p").await;
    let client = client_of(cluster);
    let lock = keyspace.lock("job").ttl(HOUR).await.unwrap();
    let lease = keyspace.grant_lease(HOUR).await.unwrap().id;
    for key in ["a/leased", "n/leased"] {
        keyspace.put(key, "1").lease(lease).await.unwrap();
    }
    let batch = || keyspace.batch().increment("a", 1).increment("n", 1);
    let transfer = || client.transaction().increment("held", "b", -1).increment("held", "z", 1);
    let batched = batch().await.unwrap();
    let transferred = transfer().await.unwrap();
    // Between the keys of the lock, too.
    split_at(cluster, "held", "job/i").await;
    let again = batch().request_id(batched.request_id.unwrap()).await.unwrap();
    assert_eq!((again.repeated, again.version()), (true, batched.version()));
    assert!(transfer().request_id(transferred.request_id.unwrap()).await.unwrap().repeated);
    for key in ["a", "n", "z"] {
        assert_eq!(number_at(&keyspace, key).await, 1, "{key}");
    }

    let other = client.keyspace("held");
    assert!(matches!(other.lock("job").wait(Duration::ZERO).await, Err(TxnError::LockBusy)));
    client.transaction().holding(&lock).put("held", "result", "1").await.unwrap();
    let token = lock.token();
    lock.release().await.unwrap();
    assert!(other.lock("job").await.unwrap().token() > token);
    keyspace.keep_lease_alive(lease).await.unwrap();
    keyspace.revoke_lease(lease).await.unwrap();
    for key in ["a/leased", "n/leased"] {
        assert_eq!(keyspace.get(key).await.unwrap().entry, None);
    }
}

async fn snapshots_indexes_mirrors_and_tickets_give_the_same_answers(cluster: &Cluster) {
    let keyspace = create(cluster, "users", "--columnar").await;
    let client = client_of(cluster);
    fill(&keyspace).await;
    client.admin().create_index("users", "team", "i64").await.unwrap();
    let snapshot = client.create_snapshot(["users"]).await.unwrap().id;
    let read = json!({ "keyspace": "users", "columns": ["id"] });
    let tickets = flight::tickets(cluster.nodes[0].channel(), &read).await.unwrap();
    let sum_of_ids = (0..ROWS).sum::<i64>();
    let is_done = Cell::new(false);
    let reader = async {
        while !is_done.get() {
            assert_eq!(keyspace.aggregate("sum(id)").await.unwrap().rows[0][0].as_i64(), Some(sum_of_ids));
            let found = keyspace.scan().filter("team = 3").await.unwrap().into_stream();
            let keys: Vec<Bytes> = found.map_ok(|entry| entry.key).try_collect().await.unwrap();
            assert_eq!(keys, (3..ROWS).step_by(10).map(row_key).collect::<Vec<_>>());
            assert_eq!(flight::sum(cluster.nodes[1].channel(), &tickets).await.unwrap(), sum_of_ids);
        }
    };
    let splitter = async {
        for row in [100, 200, 50] {
            split_at(cluster, "users", row_key(row)).await;
        }
        is_done.set(true);
    };
    tokio::join!(reader, splitter);
    keyspace.batch().delete(row_key(3)).delete(row_key(293)).await.unwrap();

    assert_eq!(flight::sum(cluster.nodes[2].channel(), &tickets).await.unwrap(), sum_of_ids);
    assert_eq!(rest_of(keyspace.scan().at(snapshot.clone()).await.unwrap()).await.len(), ROWS as usize);
    assert!(keyspace.get(row_key(293)).at(snapshot.clone()).await.unwrap().entry.is_some());
    client.renew_snapshot(&snapshot, HOUR).await.unwrap();
    assert!(client.release_snapshot(&snapshot).await.unwrap());
    for (filter, count, source) in [("team = 3", ROWS / 10 - 2, "index"), ("id >= 0", ROWS - 2, "mirror")] {
        wait_until("the children to answer from their own index or mirror", || async {
            let answer = keyspace.aggregate("count()").filter(filter).await.unwrap();
            assert_eq!((answer.rows[0][0].as_i64(), answer.shards.len()), (Some(count), 4));
            answer.shards.iter().all(|shard| shard.source == source).then_some(())
        })
        .await;
    }
}

async fn redis_cursors_collections_and_waiters_continue(cluster: &Cluster) {
    create(cluster, "cache", "").await;
    let [mut redis, mut watcher, mut waiter] = [0, 1, 2].map(|node| Redis::connect(&cluster.nodes[node], 0));
    let pairs: Vec<String> = (0..ROWS).map(|row| format!("{} {row}", row_key(row))).collect();
    redis.expect(&format!("MSET {}", pairs.join(" ")), "+OK");
    let fields: Vec<String> = (0..2_000).map(|field| format!("field-{field} {field:0100}")).collect();
    redis.expect(&format!("HSET row-250x {}", fields.join(" ")), ":2000");
    let mut page = redis.call("SCAN 0 COUNT 70");
    watcher.expect("WATCH row-260x", "+OK");
    waiter.send("BLPOP row-270x 0\r\n");

    for row in [50, 200] {
        split_at(cluster, "cache", row_key(row)).await;
    }
    let mut keys = BTreeSet::new();
    loop {
        let words = strings(&page);
        keys.extend(words[1..].iter().map(|key| (*key).to_owned()));
        if words[0] == "0" {
            break;
        }
        page = redis.call(&format!("SCAN {} COUNT 70", words[0]));
    }
    assert_eq!(keys.len(), ROWS as usize + 1);
    redis.expect("DBSIZE", &format!(":{}", ROWS + 1));
    redis.expect("HSET row-250x more 1", ":1");
    assert_eq!(strings(&watcher.call("HKEYS row-250x")).len(), 2_001);
    assert_eq!(watcher.exec(&["SET row-260x 1", "INCR row-001"]), "*2 +OK :2");
    redis.expect("RPUSH row-270x job", ":1");
    assert_eq!(strings(&waiter.read()), ["row-270x", "job"]);
    redis.expect("DEL row-002 row-100 row-299 absent", ":3");
}

/// The node is alone when it returns, so only a refusal keeps it from answering with the old value.
async fn session_never_reads_from_a_parent_that_missed_its_seal(cluster: &mut Cluster) {
    let keyspace = create(cluster, "carts", "").await;
    let session = keyspace.session();
    session.put("k", "old").await.unwrap();
    let parent = ShardId(shards_of(cluster, "carts").await[0].id);
    let get = |level, token: Bytes| {
        let header = calls::header_of("carts").map(|it| proto::RequestHeader { session_token: token, epoch: 9, ..it });
        proto::GetRequest { header, ..calls::get_at("k", level) }
    };
    let in_session = |token| get(proto::read_level::Kind::Session, token);
    wait_until("the node to apply the put", || async {
        cluster.nodes[2].kv().get(in_session(session.token())).await.ok()?.into_inner().entry
    })
    .await;
    cluster.node(3).stop().await;
    split_at(cluster, "carts", "h").await;
    let resumed = Session::from_token(&client_of(cluster).keyspace("carts"), &session.token()).unwrap();
    resumed.put("k", "new").await.unwrap();
    assert_eq!(resumed.get("k").await.unwrap().receipt.level, Some(ReadLevel::Session));
    for id in [1, 2] {
        cluster.node(id).kill();
    }
    cluster.node(3).start();

    let alone = &cluster.nodes[2];
    let stale = wait_until("the node to serve its old state", || async {
        alone.kv().get(get(proto::read_level::Kind::Local, Bytes::new())).await.ok()?.into_inner().entry
    });
    assert_eq!(stale.await.value, "old");
    let whole = SessionToken::decode(&resumed.token()).unwrap();
    // As this client and a released one cut the token, with a map from before the split.
    for token in [whole.for_read_of(parent), whole.of_shard(parent)] {
        alone.kv().get(in_session(token.encode())).await.unwrap_err();
    }
    let earlier = SessionToken::decode(&session.token()).unwrap().for_read_of(parent);
    let found = alone.kv().get(in_session(earlier.encode())).await.unwrap().into_inner();
    assert_eq!(found.entry.unwrap().value, "old", "a session that has not seen the split needs no leader");
}
