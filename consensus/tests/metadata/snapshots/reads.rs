//! Tests of what a snapshot holds, and of which replicas serve it.

use super::{Bank, TIMEOUT, assert_refused, transfer};
use crate::support::{context, put, wait_until};
use futures::future::join_all;
use kvorum_api::{ReadAt, Retry};
use kvorum_consensus::{
    Replicator as _,
    snapshot::SnapshotError,
    txn::{Action, Request},
};
use kvorum_storage::{Condition, cp_shard::ScanRange};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, sleep, timeout};

#[tokio::test(start_paused = true)]
async fn every_replica_gives_the_same_whole_answer_during_transfers() {
    let bank = Bank::new().await;
    let transfers = async {
        for round in 0..60 {
            bank.transfer(1 + round % 3).await;
        }
    };
    let reads = async {
        let mut seen = Vec::new();
        for round in 0..30 {
            let id = bank.resolve(1 + round % 3, ReadAt::NewSnapshot).await.unwrap();
            let [a, z] = bank.balances(1 + round / 3 % 3, &id).await.unwrap();
            assert_eq!(a + z, 0);
            seen.push((id, [a, z]));
        }
        seen
    };
    let ((), seen) = tokio::join!(transfers, reads);
    assert_ne!(seen[0].1, seen[29].1);
    for (id, balances) in seen {
        for node in 1..=3 {
            assert_eq!(bank.balances(node, &id).await.unwrap(), balances);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_has_the_writes_before_it_and_none_after_it_under_clock_skew() {
    let bank = Bank::new().await;
    for fast in 1..=3 {
        for (node, machine) in &bank.cluster.machines {
            machine.ahead_ms.store(if *node == fast { 200 } else { 0 }, Ordering::SeqCst);
        }
        for node in 1..=3 {
            let before = format!("{fast}{node}");
            bank.put("a", &before).await;
            bank.put("z", &before).await;
            let id = bank.resolve(node, ReadAt::NewSnapshot).await.unwrap();
            for key in ["a", "z"] {
                let leader = bank.cluster.wait_for_leader(bank.shard_of(key)).await;
                assert!(bank.cluster.status(leader, bank.shard_of(key)).state.last_version.stamp >= id.stamp);
                bank.put(key, "after").await;
                assert_eq!(bank.get(node, &id, key).await.unwrap().as_ref(), Some(&before));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn scan_and_transaction_read_the_past_and_cannot_write() {
    let bank = Bank::new().await;
    let id = bank.open_named().await;
    bank.put("b", "later").await;
    bank.transfer(1).await;
    let mut rows = bank.snapshots(2).scan(&id, bank.low, ScanRange::default(), context(1_000)).await.unwrap();
    let page = rows.next(1 << 20, 10).await.unwrap();
    assert_eq!((page.len(), page[0].entry.value.as_deref()), (1, Some(&b"0"[..])));
    assert!(rows.next(1 << 20, 10).await.unwrap().is_empty());

    let transact = |actions: Vec<Action>| {
        bank.snapshots(3).transact(&id, actions.into_iter().map(|action| (bank.keyspace, action)).collect(), TIMEOUT)
    };
    let scanned = transact(vec![Action::Scan(kvorum_api::PlacementRange::all(), 0)]).await.unwrap();
    assert_eq!(scanned.results.unwrap()[0].rows.len(), 2);
    let checks = ["y", "b"].map(|key| Action::Check(key.into(), Condition::Present));
    assert_eq!(transact(checks.into()).await.unwrap().results.unwrap_err().at, 0);
    assert_refused(transact(vec![Action::Write(put("a", "1", None).operations.remove(0), None)]).await, "only read");
}

#[tokio::test(start_paused = true)]
async fn replica_that_has_the_snapshot_serves_it_hibernated_or_cut_off() {
    let bank = Bank::new().await;
    let id = bank.open_named().await;
    bank.transfer(1).await;
    bank.cluster.wait_hibernated(bank.low).await;
    bank.cluster.wait_hibernated(bank.high).await;
    assert_eq!(bank.list().await.len(), 1);
    bank.cluster.network.cut(&[1, 2, 3]);
    for node in 1..=3 {
        assert_eq!(bank.balances(node, &id).await.unwrap(), [0, 0]);
    }
    assert!(bank.cluster.is_hibernated(bank.low) && bank.cluster.is_hibernated(bank.high));
}

#[tokio::test(start_paused = true)]
async fn lagging_follower_catches_up_or_sends_the_reader_elsewhere() {
    let bank = Bank::new().await;
    let leader = bank.cluster.wait_for_leader(bank.low).await;
    let follower = bank.follower_of(leader);
    bank.cluster.network.cut(&[follower]);
    bank.transfer(leader).await;
    let id = bank.snapshots(leader).open(bank.request(Some("")), TIMEOUT).await.unwrap().id;
    let Err(SnapshotError::Read(error)) = bank.get(follower, &id, "a").await else { panic!("it cannot know") };
    assert_eq!(error.retry(), Retry::Elsewhere, "{error}");
    bank.cluster.network.heal();
    assert_eq!(bank.balances(follower, &id).await.unwrap(), [-1, 1]);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(bank.get(follower, &id, "a").await.unwrap().as_deref(), Some("-1"));
}

#[tokio::test(start_paused = true)]
async fn read_waits_only_for_earlier_intents_on_its_own_keys() {
    let bank = Bank::new().await;
    bank.keep_history(Duration::from_secs(3_600), None).await;
    let before = bank.open_named().await;
    // The node that leads the participant coordinates. Its commit is delayed on the way to the primary's majority.
    wait_until("two leaders", || bank.cluster.leader(bank.low) != bank.cluster.leader(bank.high)).await;
    let node = bank.cluster.wait_for_leader(bank.low).await;
    let primary = bank.cluster.wait_for_leader(bank.high).await;
    bank.cluster.network.delay(node, primary, Duration::from_millis(600));
    let actions = transfer().map(|operation| (bank.keyspace, Action::Write(operation, None))).into();
    let commit = bank.cluster.nodes[&node].transactions().transact(Request { actions, ..Request::default() }, TIMEOUT);
    let reads = async {
        wait_until("the intent", || bank.cluster.replica(node, bank.low).has_locks()).await;
        sleep(Duration::from_millis(20)).await;
        let after = bank.resolve(node, ReadAt::Ago(Duration::ZERO)).await.unwrap();
        let soon = Duration::from_millis(200);
        assert_eq!(timeout(soon, bank.get(node, &before, "a")).await.unwrap().unwrap().as_deref(), Some("0"));
        assert_eq!(timeout(soon, bank.get(node, &after, "b")).await.unwrap().unwrap(), None);
        assert!(timeout(soon, bank.get(node, &after, "a")).await.is_err());
        assert_eq!(bank.balances(node, &after).await.unwrap(), [0, 0]);
    };
    tokio::join!(commit, reads).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn concurrent_opens_share_rounds_that_began_after_they_arrived() {
    let bank = Bank::new().await;
    let first = bank.resolve(1, ReadAt::NewSnapshot);
    let later = join_all((0..50).map(|_| bank.resolve(1, ReadAt::NewSnapshot)));
    let (first, later) = tokio::join!(biased; first, later);
    let mut stamps: Vec<_> = later.into_iter().map(|id| id.unwrap().stamp).collect();
    stamps.dedup();
    assert_eq!(stamps.len(), 1);
    assert!(stamps[0] > first.unwrap().stamp);
}

#[tokio::test(start_paused = true)]
async fn barriers_do_not_push_stamps_ahead_of_the_clock() {
    let bank = Bank::new().await;
    let open = |millis: u64| {
        let keep = Duration::from_millis(30_000 + millis);
        bank.snapshots(1).open(super::OpenRequest { keep, ..bank.request(None) }, TIMEOUT)
    };
    let opened = join_all((0..300).map(open)).await;
    let now_ms = bank.cluster.nodes[&1].clock().now_ms();
    assert!(opened.into_iter().all(|info| info.unwrap().id.stamp.ms() <= now_ms));
}

#[tokio::test(start_paused = true)]
async fn only_a_commit_across_shards_restarts_the_commit_age() {
    let bank = Bank::new().await;
    let ages = || [bank.low, bank.high].map(|shard| bank.cluster.replica(2, shard).commit_age().unwrap());
    let started = Instant::now();
    bank.cluster.wait_hibernated(bank.low).await;
    bank.put("a", "0").await;
    bank.put("z", "0").await;
    sleep(Duration::from_secs(1)).await;
    assert!(ages().iter().all(|commit| commit.age >= started.elapsed() && !commit.is_seen));
    bank.transfer(1).await;
    sleep(Duration::from_secs(1)).await;
    assert!(ages().iter().all(|commit| commit.age < Duration::from_secs(2) && commit.is_seen));
}

#[tokio::test(start_paused = true)]
async fn hold_of_a_query_counts_as_no_write_and_ends_soon_after_its_guard() {
    let bank = Bank::new().await;
    let replica = bank.cluster.replica(2, bank.low);
    bank.put("a", "0").await;
    sleep(Duration::from_secs(1)).await;
    assert!(replica.write_age().is_some_and(|write| write.is_seen && write.age <= Duration::from_millis(1_100)));
    let keyspace = replica.shard().spec().keyspace;
    let snapshots = bank.cluster.nodes[&1].snapshots();
    let (id, guard) = snapshots.open_guarded(keyspace, Duration::from_secs(1), Duration::from_secs(5)).await.unwrap();
    sleep(Duration::from_secs(20)).await;
    assert!(replica.shard().state().history.is_some_and(|history| history.floor() <= id.stamp));
    assert!(replica.write_age().unwrap().age >= Duration::from_secs(20));
    drop(guard);
    sleep(Duration::from_secs(3)).await;
    assert_eq!(replica.shard().state().history, None);
}
