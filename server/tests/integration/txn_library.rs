//! Transactions, leases and locks through the client library, against real nodes.

#[path = "../../../client/examples/outbox.rs"]
#[allow(dead_code, reason = "its `main` is not called")]
mod outbox;

use crate::cluster::{Cluster, FAST_ELECTIONS, WAIT_TIMEOUT, calls, certificates::TestCa, wait_until};
use bytes::Bytes;
use futures::{TryStreamExt as _, future::join_all};
use kvorum_client::{
    Client, Condition, Cp, Effect, FailureKind, Keyspace, OperationStatus, Options, Put, RequestId, Security, Stamp,
    admin::KeyspaceSpec,
    auth::{Action, grant},
    txn::{KeyRange, TransactOptions, Txn, TxnError},
    watch::Event,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::{
    fmt::Debug,
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

const HOUR: Duration = Duration::from_secs(3_600);

/// Starts a cluster with the keyspace `data` of 8 shards, besides `default`.
pub async fn start(nodes: u64) -> (Cluster, Client) {
    let cluster = Cluster::start_with(nodes, |_| FAST_ELECTIONS.to_owned()).await;
    let client = connect(&cluster);
    calls::create_spread(&client.admin(), "data", calls::hash(8).unwrap()).await.unwrap();
    client.transaction().scan("data", ..).scan("default", ..).await.unwrap();
    (cluster, client)
}

fn options() -> Options {
    Options { timeout: Duration::from_secs(30), ..Options::default() }
}

fn connect(cluster: &Cluster) -> Client {
    Client::new(cluster.endpoints(), options()).unwrap()
}

fn number(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

async fn value(keyspace: &Keyspace<Cp>, key: &str) -> Option<Bytes> {
    keyspace.get(key).await.unwrap().entry.map(|entry| entry.value)
}

async fn keys(client: &Client, keyspace: &str) -> Vec<Bytes> {
    let mut scanned = client.transaction().scan(keyspace, ..).await.unwrap();
    scanned.results.remove(0).entries.into_iter().map(|entry| entry.key).collect()
}

async fn until_no_locks_are_left(client: &Client) {
    wait_until("every transaction to be resolved", || async {
        let pending = client.transactions(None).await.ok()?;
        (pending.transactions.is_empty() && pending.unreachable.is_empty()).then_some(())
    })
    .await;
}

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, TxnError>, part: &str) {
    let error = result.unwrap_err();
    assert!(error.to_string().contains(part) && error.effect() == Effect::None, "{part}: {error:?}");
}

#[tokio::test]
async fn outbox_example_does_what_it_shows() {
    let (_cluster, client) = start(1).await;
    timeout(WAIT_TIMEOUT, outbox::run(&client)).await.unwrap().unwrap();
}

/// Even clients read and then write; odd ones increment blindly.
async fn transfer(client: &Client, seed: u64, rng: &mut SmallRng) -> Result<(), TxnError> {
    let [from, to] = &[(); 2].map(|()| format!("account/{}", rng.random_range(0..100)));
    let amount = rng.random_range(1..20);
    if seed % 2 == 1 {
        let both = client.transaction().increment("data", from, -amount).increment("data", to, amount);
        return both.increment("data", format!("transfers/{seed}"), 1).await.map(drop);
    }
    let body = |txn: Txn| async move {
        for (key, delta) in [(from, -amount), (to, amount), (&format!("transfers/{seed}"), 1)] {
            let balance = txn.get("data", key).await?.map_or(0, |value| number(&value));
            txn.put("data", key, (balance + delta).to_string());
        }
        Ok(())
    };
    client.transact(body).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn total_is_constant_while_32_clients_transfer_and_nodes_are_killed_in_turn() {
    let (mut cluster, client) = start(3).await;
    let accounts = || (0..100).map(|account| format!("account/{account}"));
    accounts().fold(client.transaction(), |all, key| all.put("data", key, "100")).await.unwrap();
    let stop = &AtomicBool::new(false);
    let transfers = &AtomicU32::new(0);
    let audits = &AtomicU32::new(0);
    let tellers = (0..32).map(|seed| (seed, connect(&cluster))).collect::<Vec<_>>();
    let tellers = join_all(tellers.iter().map(|(seed, client)| async move {
        let mut rng = SmallRng::seed_from_u64(*seed);
        let mut count = 0;
        while !stop.load(Relaxed) {
            transfer(client, *seed, &mut rng).await.unwrap();
            transfers.fetch_add(1, Relaxed);
            count += 1;
        }
        let stored = client.keyspace("data").get(format!("transfers/{seed}")).await.unwrap().number();
        assert_eq!(stored, Some(count), "each transfer of client {seed} is applied once");
    }));
    let auditor = async {
        while !stop.load(Relaxed) {
            let audit = match audits.load(Relaxed) % 2 {
                0 => accounts().fold(client.transaction(), |all, key| all.get("data", key)),
                _ => client.transaction().scan("data", KeyRange::prefix("account/")),
            };
            let results = audit.await.unwrap().results;
            let entries = results.iter().flat_map(|result| result.entry.iter().chain(&result.entries));
            assert_eq!(entries.map(|entry| number(&entry.value)).sum::<i64>(), 10_000);
            audits.fetch_add(1, Relaxed);
        }
    };
    let progress = || async {
        let goal = (transfers.load(Relaxed) + 32, audits.load(Relaxed) + 1);
        let is_reached = || (transfers.load(Relaxed) >= goal.0 && audits.load(Relaxed) >= goal.1).then_some(());
        wait_until("transfers and audits", || std::future::ready(is_reached())).await;
    };
    let killer = async {
        for id in 1..=3 {
            progress().await;
            cluster.node(id).kill();
            progress().await;
            cluster.node(id).start();
            cluster.node(id).ready().await;
        }
        stop.store(true, Relaxed);
    };
    tokio::join!(tellers, auditor, killer);
    until_no_locks_are_left(&client).await;
}

/// No answer reaches the first attempts, not even the one that says that their time has run out.
#[tokio::test]
async fn transaction_that_outlasts_its_first_attempts_gets_more_time() {
    let proxied = crate::links::start_with(1, "").await;
    let proxy = &proxied.clients[0];
    let options = Options { attempt_timeout: Duration::from_millis(500), connect_timeout: WAIT_TIMEOUT, ..options() };
    let client = Client::new([proxy.address()], options).unwrap();
    client.transaction().put("default", "n", "1").await.unwrap();
    proxy.link.lock().delay = Some(Duration::from_millis(300));
    let committed = client.transaction().increment("default", "n", 1).await.unwrap();
    assert_eq!(committed.results[0].number, Some(2));
}

#[tokio::test]
async fn one_shot_transaction_is_atomic_and_safe_to_repeat() {
    let (_cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let session = client.keyspace("default").session();
    let mut watch = data.watch("a").await.unwrap();
    let order = || {
        let first = Put::new("a", "1").condition(Condition::Absent);
        let checked = client.transaction().check(&session, "n", Condition::Absent).operation("data", first);
        checked.increment(&session, "n", 5).delete("data", "b").put("data", "b", "2").get("data", "b")
    };
    let first = order().await.unwrap();
    assert_eq!((first.results[2].number, &first.results[5].entry.as_ref().unwrap().value), (Some(5), &"2".into()));
    assert!(!session.token().is_empty());
    assert_eq!(session.get("n").await.unwrap().entry.map(|entry| entry.version), first.version);
    let Some(Event::Change(change)) = watch.try_next().await.unwrap() else { panic!("no change") };
    assert_eq!((&change.transaction, Some(change.version)), (&first.id, first.version));

    // Its conditions fail by now, in the primary shard and in another.
    let again = order().request_id(first.request_id.unwrap()).await.unwrap();
    assert_eq!((again.repeated, &again.id, again.results[2].number), (true, &first.id, Some(5)));

    let failing = client.transaction().increment("default", "n", 1).check("data", "b", Condition::Value("3".into()));
    let Err(TxnError::NotCommitted(failed)) = failing.await else { panic!("committed") };
    assert_eq!((failed.operation, failed.status), (1, OperationStatus::ConditionFailed));
    assert_eq!(failed.current.unwrap().value, "2");
    assert_eq!(value(&session, "n").await.unwrap(), "5");
    until_no_locks_are_left(&client).await;
}

#[tokio::test]
async fn interactive_transaction_reads_its_own_writes_and_writes_nothing_after_an_error() {
    let (_cluster, client) = start(1).await;
    ["a", "b", "c", "d"].iter().fold(client.transaction(), |all, key| all.put("data", *key, "old")).await.unwrap();
    let pairs = |pairs: &[(&'static str, &'static str)]| -> Vec<(Bytes, Bytes)> {
        pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect()
    };
    let aborted = client.transact(|txn| async move {
        txn.delete("data", "a");
        txn.put("data", "bb", "new");
        txn.put("data", "z", "new");
        assert_eq!((txn.get("data", "a").await?, txn.get("data", "bb").await?), (None, Some("new".into())));
        assert_eq!(txn.scan_first("data", .., 3).await?, pairs(&[("b", "old"), ("bb", "new"), ("c", "old")]));
        assert_eq!(txn.scan("data", "d"..).await?, pairs(&[("d", "old"), ("z", "new")]));
        Err::<(), _>(anyhow::anyhow!("changed my mind"))
    });
    assert_eq!(aborted.await.unwrap_err().to_string(), "changed my mind");
    assert_eq!(keys(&client, "data").await, ["a", "b", "c", "d"]);

    // An error that comes from an inconsistent view is not returned.
    let client = &client;
    let is_first = &AtomicBool::new(true);
    let compare = client.transact_with(TransactOptions::default(), |txn| async move {
        let a = txn.get("data", "a").await?;
        if is_first.swap(false, Relaxed) {
            client.transaction().put("data", "a", "new").put("data", "b", "new").await?;
        }
        anyhow::ensure!(a == txn.get("data", "b").await?, "a and b differ");
        Ok(())
    });
    assert_eq!(compare.await.unwrap().attempts, 2);
    until_no_locks_are_left(client).await;
}

#[tokio::test]
async fn concurrent_inserts_into_a_scanned_range_are_no_phantoms() {
    let (_cluster, client) = start(1).await;
    for keyspace in ["data", "default"] {
        let book = async |passenger: u32| {
            let body = |txn: Txn| async move {
                let has_room = txn.scan(keyspace, KeyRange::prefix("seat/")).await?.len() < 5;
                if has_room {
                    txn.put(keyspace, format!("seat/{passenger}"), "");
                }
                Ok::<_, TxnError>(has_room)
            };
            client.transact(body).await.unwrap()
        };
        let booked = join_all((0..12).map(book)).await.into_iter().filter(|is_booked| *is_booked).count();
        assert_eq!((booked, keys(&client, keyspace).await.len()), (5, 5));
    }
}

#[tokio::test]
async fn slow_transaction_finishes_under_constant_conflicting_writes() {
    let (_cluster, client) = start(1).await;
    let client = &client;
    let stop = &AtomicBool::new(false);
    let attempts = &AtomicU32::new(0);
    let writer = async {
        let mut count = 0;
        while !stop.load(Relaxed) {
            count += 1;
            client.keyspace("data").increment("hot", 1).await.unwrap();
        }
        count
    };
    let body = |txn: Txn| async move {
        let hot = txn.get("data", "hot").await?.map_or(0, |value| number(&value));
        txn.scan("data", ..).await?;
        if attempts.fetch_add(1, Relaxed) == 0 {
            let has_changed =
                async || client.keyspace("data").get("hot").await.ok()?.number().filter(|now| *now > hot.into());
            wait_until("a conflicting write", has_changed).await;
        } else {
            let pending = client.transactions(Some("data")).await?.transactions;
            assert!(pending.iter().any(|pending| pending.state == "reserved"), "{pending:?}");
            // Longer than a reservation lasts unless it is renewed.
            sleep(Duration::from_millis(2_500)).await;
        }
        txn.put("data", "hot", (hot + 1_000_000).to_string());
        Ok::<_, TxnError>(())
    };
    let slow = async {
        client.transact_with(TransactOptions::default().attempts_max(4), body).await.unwrap();
        stop.store(true, Relaxed);
    };
    let (count, ()) = tokio::join!(writer, slow);
    assert_eq!(client.keyspace("data").get("hot").await.unwrap().number(), Some(1_000_000 + count));
}

#[tokio::test]
async fn bad_transactions_are_refused_with_the_reason_and_write_nothing() {
    let (_cluster, client) = start(1).await;
    let admin = client.admin();
    let data = client.keyspace("data");
    admin
        .create_keyspace_from("carts", KeyspaceSpec { mode: "ap".to_owned(), ..KeyspaceSpec::default() }.into())
        .await
        .unwrap();
    admin.create_keyspace_from("doomed", KeyspaceSpec::default().into()).await.unwrap();
    let begun = || client.transaction().put("data", "a", "1").put("default", "a", "1");
    assert_refused(begun().put("carts", "a", "1").await, "carts");
    assert_refused(begun().put("nowhere", "a", "1").await, "nowhere");
    assert_refused(begun().put("data", "", "1").await, "key is empty");
    assert_refused(begun().put("data", "b", vec![0; 2 << 20]).await, "value_bytes_max");
    assert_refused(begun().scan("data", ..).await, "scan");
    assert_refused((0..99_999).fold(begun(), |all, _| all.get("data", "a")).await, "txn_operations_max");
    assert_refused((0..17).fold(begun(), |all, _| all.put("data", "b", vec![0; 1 << 20])).await, "txn_bytes_max");
    assert_refused(client.transaction().await, "at least one");

    let lease = data.grant_lease(HOUR).await.unwrap().id;
    data.revoke_lease(lease).await.unwrap();
    assert_refused(begun().put_with_lease("data", Put::new("b", "1"), lease).await, "lease");
    let id = RequestId { client: [6; 16], sequence: 1, first_sent: client.stamp().await.unwrap() };
    for _ in 0..2 {
        let error = begun().put_with_lease("data", Put::new("b", "1"), lease).request_id(id).await.unwrap_err();
        assert_eq!((&*error.failure().unwrap().reason, error.effect()), ("LEASE_NOT_FOUND", Effect::None));
    }
    for ended in [data.keep_lease_alive(lease).await.map(drop), data.revoke_lease(lease).await] {
        assert_eq!(ended.unwrap_err().failure().unwrap().reason, "LEASE_NOT_FOUND");
    }
    assert_refused(data.grant_lease(Duration::from_millis(10)).await.map_err(TxnError::from), "ttl");
    assert_refused(client.keyspace("carts").grant_lease(HOUR).await.map_err(TxnError::from), "carts");

    let first_sent = Stamp::from_ms(client.stamp().await.unwrap().ms() - HOUR.as_millis() as u64);
    let expired = begun().request_id(RequestId { client: [7; 16], sequence: 1, first_sent }).await.unwrap_err();
    assert_eq!((&*expired.failure().unwrap().reason, expired.effect()), ("REQUEST_ID_EXPIRED", Effect::Unknown));

    let admin = &admin;
    let dropped_meanwhile = client.transact(|txn| async move {
        txn.get("doomed", "a").await?;
        admin.drop_keyspace("doomed").await?;
        txn.put("data", "a", "1");
        Ok(())
    });
    assert_refused(dropped_meanwhile.await, "doomed");

    assert_eq!((keys(&client, "data").await, keys(&client, "default").await), (vec![], vec![]));
    until_no_locks_are_left(&client).await;
}

#[tokio::test]
async fn transaction_needs_a_grant_for_every_key() {
    let ca = TestCa::new();
    let files = tempfile::tempdir().unwrap();
    let tls = ca.tls_config(files.path());
    let cluster = Cluster::start_with(1, |_| tls.clone()).await;
    let connect = |security: Security| Client::new_secure(cluster.endpoints(), options(), security.ca_pem(ca.pem()));
    let (certificate, key) = ca.issue("root", &[]);
    let root = connect(Security::default().identity_pem(certificate, key)).unwrap();
    root.auth().enable().await.unwrap();
    let scope = vec![grant(Action::Read, "default", ""), grant(Action::Write, "default", "own/")];
    let token = root.auth().create_token(None, HOUR, scope).await.unwrap().secret;
    let root = &root;
    let user = connect(Security::default().token(token)).unwrap();

    let denied = user.transaction().put("default", "own/a", "1").put("default", "other", "1").await.unwrap_err();
    assert_eq!((denied.failure().unwrap().kind, denied.effect()), (FailureKind::Denied, Effect::None));
    assert!(keys(root, "default").await.is_empty());

    // A key that may only be read cannot be reserved, and the transaction is retried all the same.
    let is_first = &AtomicBool::new(true);
    let copy = user.transact(|txn| async move {
        let other = txn.get("default", "other").await?;
        if is_first.swap(false, Relaxed) {
            root.keyspace("default").put("other", "2").await?;
        }
        txn.put("default", "own/a", other.unwrap_or_default());
        Ok::<_, TxnError>(())
    });
    copy.await.unwrap();
    assert_eq!(value(&user.keyspace("default"), "own/a").await.unwrap(), "2");
}

#[tokio::test]
async fn keys_go_with_their_lease_and_a_leader_kill_does_not_shorten_it() {
    let (mut cluster, client) = start(3).await;
    let data = client.keyspace("data");
    let ttl = Duration::from_secs(4);
    let attach = |lease| {
        let put = |key: u32| Put::new(format!("k{key}"), "v");
        (0..24).fold(client.transaction(), |all, key| all.put_with_lease("data", put(key), lease))
    };
    let revoked = data.grant_lease(HOUR).await.unwrap();
    attach(revoked.id).await.unwrap();
    data.put("k0", "detached").await.unwrap();
    assert_eq!(data.leases().await.unwrap()[0].id, revoked.id);
    data.revoke_lease(revoked.id).await.unwrap();
    assert_eq!(keys(&client, "data").await, ["k0"]);

    let kept = data.grant_kept_lease(ttl * 2).await.unwrap();
    data.put("kept", "v").lease(kept.id()).await.unwrap();
    let expiring = data.grant_lease(ttl).await.unwrap().id;
    attach(expiring).await.unwrap();
    // A scan starts at the first shard, which holds the leases.
    let mut scan = data.scan().limit(1).await.unwrap();
    let first_key = scan.next().await.unwrap().unwrap().key;
    let leader = data.get(first_key).await.unwrap().receipt.node;
    let renewed = Instant::now();
    data.keep_lease_alive(expiring).await.unwrap();
    cluster.node(leader.0).kill();
    wait_until("the lease to expire", || async {
        let left = keys(&client, "data").await;
        assert!(left.len() == 25 || renewed.elapsed() >= ttl, "the lease ended early: {left:?}");
        (left == ["kept"]).then_some(())
    })
    .await;
    assert!(!kept.is_lost());

    // Without a majority the keeper gives up by its own clock.
    let short = data.grant_kept_lease(Duration::from_secs(1)).await.unwrap();
    cluster.node(leader.0 % 3 + 1).kill();
    timeout(WAIT_TIMEOUT, short.lost()).await.unwrap();
    assert!(short.is_lost());
}

/// There are more transactions than `in_flight_operations_max`, so they succeed only if they wait in the client.
#[tokio::test]
async fn burst_of_transactions_and_locks_waits_for_admission() {
    let (_cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let put = async |number: u32| client.transaction().put("data", format!("key-{number}"), "1").await.map(drop);
    let put_under_lock = async |number: u32| {
        let lock = data.lock(format!("lock-{number}")).ttl(HOUR).await?;
        client.transaction().holding(&lock).put("data", format!("key-{number}"), "2").await?;
        lock.release().await
    };
    let (puts, locked_puts) = tokio::join!(join_all((0..1_100).map(put)), join_all((0..40).map(put_under_lock)));
    for result in puts.into_iter().chain(locked_puts) {
        result.unwrap();
    }
}

#[tokio::test]
async fn lock_is_fair_and_fences_a_holder_that_lost_it() {
    let (_cluster, client) = start(1).await;
    let data = client.keyspace("data");
    let until_queued = async |count: usize| {
        let queue = || client.transaction().scan("data", KeyRange::prefix("job/queue/"));
        wait_until("the queue", async || (queue().await.unwrap().results[0].entries.len() == count).then_some(()))
            .await;
    };
    let mut leaders = data.watch_leader("job").await.unwrap();
    assert_eq!(leaders.next().await.unwrap(), None);
    let first = data.elect("job", "first").await.unwrap();
    assert_eq!(leaders.next().await.unwrap().map(|it| (it.token, it.value)), Some((first.token(), "first".into())));
    client.transaction().holding(&first).put("default", "result", "1").await.unwrap();
    for wait in [Duration::ZERO, Duration::from_millis(100)] {
        assert!(matches!(data.lock("job").wait(wait).await, Err(TxnError::LockBusy)));
    }

    let mut waiters = tokio::task::JoinSet::new();
    for place in 0..4 {
        let data = data.clone();
        let client = client.clone();
        let waiter = waiters.spawn(async move {
            let lock = data.lock("job").ttl(HOUR).await.unwrap();
            let turn = client.transaction().holding(&lock).increment("default", "turns", 1).await.unwrap();
            (place, turn.results[1].number.unwrap(), lock.token())
        });
        until_queued(2 + place - usize::from(place > 1)).await;
        if place == 1 {
            waiter.abort();
            until_queued(2).await;
        }
    }
    assert_eq!(value(&client.keyspace("default"), "turns").await, None);

    data.revoke_lease(first.lease()).await.unwrap();
    let mut turns = Vec::new();
    while let Some(joined) = timeout(WAIT_TIMEOUT, waiters.join_next()).await.unwrap() {
        turns.extend(joined.ok());
    }
    turns.sort_unstable();
    assert_eq!(turns.iter().map(|turn| (turn.0, turn.1)).collect::<Vec<_>>(), [(0, 1), (2, 2), (3, 3)]);
    assert!(turns.iter().map(|turn| turn.2).is_sorted() && turns[0].2 > first.token(), "{turns:?}");

    let one_shot = client.transaction().holding(&first).put("default", "result", "2").await;
    let interactive = client.transact(async |txn: Txn| txn.holding(&first).await).await;
    assert!(matches!((one_shot, interactive), (Err(TxnError::LockLost), Err(TxnError::LockLost))));
    assert!(matches!(first.release().await, Err(TxnError::LockLost)));
    assert_eq!(value(&client.keyspace("default"), "result").await.unwrap(), "1");
}

#[tokio::test]
async fn largest_transaction_commits_and_a_lease_takes_more_keys_than_one_transaction() {
    let (_cluster, client) = start(3).await;
    let value = Bytes::from(vec![7; (1 << 20) - 8]);
    (0..16).fold(client.transaction(), |all, key| all.put("data", format!("big{key}"), value.clone())).await.unwrap();
    let read = client.transaction().scan("data", ..).await.unwrap();
    assert!(read.results[0].entries.len() == 16 && read.results[0].entries.iter().all(|entry| entry.value == value));

    let lease = client.keyspace("default").grant_lease(HOUR).await.unwrap().id;
    for round in 0..2 {
        let put = |key: u32| Put::new(format!("{round}/{key}"), "v");
        let attached = (0..600).fold(client.transaction(), |all, key| all.put_with_lease("default", put(key), lease));
        attached.put("default", format!("{round}/0"), "detached").await.unwrap();
    }
    client.keyspace("default").revoke_lease(lease).await.unwrap();
    assert_eq!(keys(&client, "default").await, ["0/0", "1/0"]);
}

#[tokio::test]
async fn keyspace_is_not_dropped_while_it_holds_a_decision_that_another_needs() {
    use kvorum_api::proto::{self, reserved_keys::Kind, txn_client::TxnClient};
    let (mut cluster, client) = start(3).await;
    let admin = client.admin();
    let create = async |name: &str| {
        admin.create_keyspace_from(name, KeyspaceSpec { replicas: 1, ..KeyspaceSpec::default() }.into()).await.unwrap();
        client.keyspace(name).put("k", "old").await.unwrap().receipt.node.0
    };
    // The keyspace that is created last has the primary shard.
    let participant = create("kept").await;
    let primary = create("dropped").await;
    assert_ne!(participant, primary);
    let mut service = TxnClient::new(cluster.node(primary).channel());
    let coordinator = Client::new([cluster.node(primary).address()], options()).unwrap();
    loop {
        // The reservation holds the commit back until the participant has prepared and is killed.
        let keys = vec![proto::ReservedKeys { keyspace: "dropped".to_owned(), kind: Some(Kind::Key("k".into())) }];
        let reservation = service.reserve(proto::ReserveRequest { keys }).await.unwrap().into_inner();
        let both = coordinator.transaction().put("kept", "k", "new").put("dropped", "k", "new");
        let mut committing = tokio::task::JoinSet::new();
        committing.spawn(both.timeout(Duration::from_secs(3)).into_future());
        while !committing.is_empty() && client.transactions(Some("kept")).await.unwrap().transactions.is_empty() {
            committing.try_join_next();
        }
        cluster.node(participant).kill();
        service.release(reservation).await.unwrap();
        committing.join_next().await;
        if client.transactions(Some("dropped")).await.unwrap().transactions.iter().any(|it| it.locks == 0) {
            break;
        }
        cluster.node(participant).start();
        cluster.node(participant).ready().await;
        // A part that is left from this round would be taken for that of the next.
        until_no_locks_are_left(&client).await;
    }
    let refused = admin.drop_keyspace("dropped").await.unwrap_err();
    assert!(refused.to_string().contains("holds the decision"), "{refused}");
    // A shard that cannot say what it holds is not passed over.
    cluster.node(primary).signal(rustix::process::Signal::STOP);
    cluster.node(participant).start();
    let live = [cluster.node(participant).address()];
    wait_until("the refusal of a silent shard", || async {
        let run = crate::cluster::program::kvctl_at(&live, &["keyspace", "drop", "dropped", "--yes", "--now"]).await;
        assert_ne!(run.code, 0, "{run:?}");
        run.err.contains("--force").then_some(())
    })
    .await;
    cluster.node(primary).signal(rustix::process::Signal::CONT);
    let now = kvorum_client::admin::DropOptions::default().now(true);
    wait_until("the drop", || async { admin.drop_keyspace_with("dropped", now).await.ok() }).await;
    assert_eq!(value(&client.keyspace("kept"), "k").await.unwrap(), "new");
}
