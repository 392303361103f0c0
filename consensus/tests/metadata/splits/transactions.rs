//! Transactions, batches, leases, snapshots and sessions across splits.

use crate::{
    metadata::commands::run_command,
    support::{Setup, TestCluster, context, put, text_of, wait_until},
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{KeyspaceId, PlacementRange, ReadAt, ReadLevel, SessionToken, ShardId};
use kvorum_consensus::{
    Replicator as _, RequestContext, WriteResult,
    metadata::{KeyspaceSpec, MetadataCommand, Origin, ShardStage, SplitMode, SplitRequest},
    snapshot::OpenRequest,
    txn::{Action, Cause, DropRequest, Lease, Lock, Reply, Request, Transactions},
};
use kvorum_storage::{
    Condition, Operation, OperationResult, Outcome, RequestId, WriteCommand,
    command::{OperationStatus, Previous},
};
use std::{cell::Cell, time::Duration};
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A keyspace that begins with two shards, which meet at `m`.
struct Bank {
    cluster: TestCluster,
    keyspace: KeyspaceId,
}

impl Bank {
    async fn new() -> Self {
        let cluster = TestCluster::bootstrapped(Setup::Metadata(3)).await;
        let mut spec = KeyspaceSpec { split_at: vec!["m".into()], ..KeyspaceSpec::default() };
        spec.options.layout.split = Some(SplitMode::Manual);
        let create = MetadataCommand::CreateKeyspace { name: "bank".to_owned(), spec };
        let created = run_command(&cluster.nodes[&1], create).await.expect("a new name");
        let bank = Bank { cluster, keyspace: created.keyspace.expect("it was made") };
        bank.wait_until_ready(2).await;
        bank
    }

    async fn wait_until_ready(&self, count: usize) {
        wait_until("the shards are ready", || {
            self.cluster.nodes.values().map(|node| node.map()).all(|map| {
                let shards = map.shards_of(self.keyspace);
                let is_idle = |shard| map.operator_of(shard).is_none();
                shards.len() == count && shards.iter().all(|row| row.stage == ShardStage::Ready && is_idle(row.shard))
            })
        })
        .await;
    }

    fn shard_of(&self, key: &'static str) -> ShardId {
        self.cluster.nodes[&1].map().shard_of(self.keyspace, &key.into()).expect("every key has a shard").shard
    }

    async fn split_at(&self, key: &'static str) {
        let node = &self.cluster.nodes[&1];
        let count = node.map().shard_count(self.keyspace);
        self.wait_until_ready(count).await;
        let at = Some(key.into());
        let request = SplitRequest { shard: self.shard_of(key), at, origin: Origin::User, cause: String::new() };
        node.metadata().split_shard(request, TIMEOUT).await.expect("it can be split");
        self.wait_until_ready(count + 1).await;
    }

    fn at(&self, node: u64) -> &Transactions {
        self.cluster.nodes[&node].transactions()
    }

    fn request_id(&self, client: u128) -> Option<RequestId> {
        Some(RequestId { client, sequence: 1, first_sent: self.cluster.nodes[&1].stamp(), lowest_unanswered: 1 })
    }

    fn in_keyspace(&self, actions: impl IntoIterator<Item = Action>) -> Vec<(KeyspaceId, Action)> {
        actions.into_iter().map(|action| (self.keyspace, action)).collect()
    }

    async fn transact(&self, node: u64, id: Option<RequestId>, actions: impl IntoIterator<Item = Action>) -> Reply {
        let request = Request { id, actions: self.in_keyspace(actions), ..Request::default() };
        self.at(node).transact(request, TIMEOUT).await.expect("an outcome")
    }

    async fn batch(&self, node: u64, request: Option<RequestId>, operations: Vec<Operation>) -> WriteResult {
        let command = WriteCommand { request, principal: None, operations };
        self.at(node).write_batch(self.keyspace, command, context(20_000)).await.expect("an outcome")
    }

    async fn balances<const N: usize>(&self, keys: [&'static str; N]) -> Vec<i64> {
        numbers_of(self.transact(1, None, keys.map(|key| Action::Get(key.into()))).await)
    }

    async fn wait_until_resolved(&self) {
        wait_until("every transaction is resolved", || {
            let mut replicas = self.cluster.nodes.values().flat_map(|node| node.replicas().all());
            replicas.all(|replica| replica.shard().pending_transactions().is_empty())
        })
        .await;
    }
}

/// An absent key counts as 0.
fn numbers_of(reply: Reply) -> Vec<i64> {
    let number = |found| match found {
        Previous::Found(entry) => String::from_utf8_lossy(&entry.value.unwrap_or_default()).parse().expect("a number"),
        _ => 0,
    };
    reply.results.expect("gets do not fail").into_iter().map(|result| number(result.found)).collect()
}

fn add(key: &'static str, delta: i64) -> Operation {
    Operation::Increment { key: key.into(), delta, return_previous: false }
}

fn transfer(from: &'static str, to: &'static str) -> [Action; 2] {
    [Action::Write(add(from, -1), None), Action::Write(add(to, 1), None)]
}

fn delete(key: &'static str, condition: Condition) -> Operation {
    Operation::Delete { key: key.into(), condition, return_previous: false }
}

/// Whether it was applied, whether it is repeated, and its results.
fn parts_of(written: WriteResult) -> (bool, bool, Vec<OperationResult>) {
    let Outcome::Written { applied, repeated, results } = written.outcome else { panic!("not a write's outcome") };
    (applied, repeated, results)
}

#[tokio::test(start_paused = true)]
async fn retry_finds_its_outcome_whichever_shard_was_split() {
    let bank = Bank::new().await;
    let across = bank.request_id(1);
    let within = bank.request_id(2);
    let first = bank.transact(1, across, transfer("a", "z")).await;
    bank.transact(1, within, transfer("b", "k")).await;
    for (node, key) in [(1, "f"), (2, "t"), (3, "b")] {
        bank.split_at(key).await;
        let again = bank.transact(node, across, transfer("a", "z")).await;
        assert_eq!((again.repeated, again.version), (true, first.version), "after a split at {key}");
        assert!(bank.transact(node, within, transfer("b", "k")).await.repeated, "after a split at {key}");
    }
    assert_eq!(bank.balances(["a", "z", "b", "k"]).await, [-1, 1, -1, 1]);
    bank.wait_until_resolved().await;
}

#[tokio::test(start_paused = true)]
async fn batch_is_applied_once_whether_it_first_ran_in_one_shard_or_across_two() {
    let bank = Bank::new().await;
    let plain = bank.request_id(1);
    let operations = vec![add("a", 1), add("k", 2)];
    let parent = bank.shard_of("a");
    let leader = bank.cluster.replica(bank.cluster.wait_for_leader(parent).await, parent);
    let command = WriteCommand { request: plain, principal: None, operations: operations.clone() };
    let (_, _, results) = parts_of(leader.write(command, context(5_000)).await.unwrap());
    bank.split_at("f").await;
    assert_eq!(parts_of(bank.batch(2, plain, operations).await), (true, true, results));

    let across = bank.request_id(2);
    let operations = vec![add("a", 1), delete("g", Condition::Always), delete("k", Condition::Always), add("z", 7)];
    let written = bank.batch(3, across, operations.clone()).await;
    assert!(written.receipt.is_across_shards() && written.receipt.shard == bank.shard_of("a"));
    let (is_applied, is_repeated, results) = parts_of(written);
    let seen: Vec<_> = results.iter().map(|result| (result.number, result.version.is_some())).collect();
    assert_eq!(seen, [(Some(2), true), (None, false), (None, true), (Some(7), true)]);
    assert!(is_applied && !is_repeated);
    bank.split_at("c").await;
    assert_eq!(parts_of(bank.batch(1, across, operations).await), (true, true, results));

    let (is_applied, _, results) =
        parts_of(bank.batch(1, None, vec![add("a", 1), delete("z", Condition::Absent)]).await);
    let statuses: Vec<_> = results.iter().map(|result| result.status).collect();
    assert_eq!((is_applied, statuses), (false, vec![OperationStatus::Skipped, OperationStatus::ConditionFailed]));
    assert_eq!(bank.balances(["a", "k", "z"]).await, [2, 0, 7]);
    bank.wait_until_resolved().await;
}

#[tokio::test(start_paused = true)]
async fn transfers_and_batches_in_both_directions_neither_fail_nor_repeat_while_shards_split() {
    const KEYS: [&str; 4] = ["a", "h", "p", "z"];
    let bank = &Bank::new().await;
    for node in 1..=3 {
        for other in 1..=3 {
            bank.cluster.network.delay(node, other, Duration::from_millis(2));
        }
    }
    let is_done = &Cell::new(false);
    let teller = |number: usize| async move {
        let node = number as u64 % 3 + 1;
        let from = KEYS[number % 4];
        let to = KEYS[(number + 1 + number / 4) % 4];
        let mut count = 0;
        while !is_done.get() {
            let started = Instant::now();
            if number.is_multiple_of(2) {
                bank.transact(node, None, transfer(from, to)).await.results.unwrap();
            } else {
                assert!(parts_of(bank.batch(node, None, vec![add(from, -1), add(to, 1)]).await).0);
            }
            // Time is simulated. A deadlock or an abandoned lock would cost at least a second.
            assert!(started.elapsed() < Duration::from_secs(1), "teller {number}: {:?}", started.elapsed());
            count += 1;
            sleep(Duration::from_millis(20)).await;
        }
        [(from, -count), (to, count)]
    };
    let splitter = async {
        for key in ["e", "t", "c", "o"] {
            bank.split_at(key).await;
            assert_eq!(bank.balances(KEYS).await.iter().sum::<i64>(), 0);
        }
        is_done.set(true);
    };
    let (moved, ()) = tokio::join!(join_all((0..8).map(teller)), splitter);
    let total_of = |key| moved.iter().flatten().filter(|(of, _)| *of == key).map(|(_, delta)| delta).sum::<i64>();
    assert_eq!(bank.balances(KEYS).await, KEYS.map(total_of));
    bank.wait_until_resolved().await;
}

/// The queue for the locks is never empty, and takes longer to drain than a first attempt to seal waits.
#[tokio::test(start_paused = true)]
async fn shards_split_among_slow_transactions() {
    for delay_ms in [30, 100] {
        let bank = &Bank::new().await;
        for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
            bank.cluster.network.delay(from, to, Duration::from_millis(delay_ms));
        }
        let is_done = &Cell::new(false);
        let teller = |number: usize| async move {
            let (from, to) = [("a", "z"), ("h", "p"), ("k", "w")][number / 3];
            while !is_done.get() {
                bank.transact(number as u64 % 3 + 1, None, transfer(from, to)).await.results.unwrap();
            }
        };
        let splitter = async {
            for key in ["e", "t"] {
                bank.split_at(key).await;
            }
            is_done.set(true);
        };
        tokio::join!(join_all((0..9).map(teller)), splitter);
        assert_eq!(bank.balances(["a", "z", "h", "p", "k", "w"]).await.iter().sum::<i64>(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn range_check_of_a_retired_shard_conflicts_unless_one_child_has_the_range() {
    let bank = Bank::new().await;
    bank.transact(1, None, transfer("a", "k")).await;
    let scan = |end: &'static str| Action::Scan(PlacementRange { start: Bytes::new(), end: Some(end.into()) }, 0);
    let scanned = bank.transact(1, None, [scan("c"), scan("l")]).await.results.unwrap();
    let [narrow, wide] = [0, 1].map(|at| Action::CheckRange(scanned[at].range_check.clone().unwrap()));
    let reservation = bank.at(1).reserve(bank.in_keyspace([Action::Get("z".into())]), TIMEOUT).await.unwrap();
    bank.split_at("f").await;
    let actions = bank.in_keyspace([narrow.clone(), Action::Write(add("z", 1), None)]);
    let request = Request { actions, reservation: Some(reservation), ..Request::default() };
    bank.at(2).transact(request, TIMEOUT).await.unwrap().results.unwrap();
    assert_eq!(bank.transact(2, None, [wide]).await.results.unwrap_err().cause, Cause::Condition);
    bank.transact(1, None, transfer("b", "z")).await;
    assert_eq!(bank.transact(2, None, [narrow]).await.results.unwrap_err().cause, Cause::Condition);
}

#[tokio::test(start_paused = true)]
async fn lease_and_watch_marker_outlive_a_split_and_the_lease_takes_its_keys_from_both_children() {
    const TTL: Duration = Duration::from_secs(30);
    let bank = Bank::new().await;
    let leases = || bank.at(2).leases(bank.keyspace, TIMEOUT);
    let granted = Instant::now();
    let lease = leases().grant(Lease { ttl_ms: TTL.as_millis() as u64, owner: None, scope: 0 }).await.unwrap().id;
    let attach = |key| Action::Write(put(key, "1", None).operations.remove(0), Some(lease));
    bank.transact(1, None, ["a", "k", "z"].map(attach)).await.results.unwrap();
    let claim = Lock::new(&leases(), b"job").attempt(lease, 0, &"host".into()).await.unwrap();
    let marker = bank.transact(1, None, [Action::Watch("j".into())]).await.version.unwrap();
    bank.split_at("f").await;
    assert_eq!(Lock::new(&leases(), b"job").attempt(lease, 0, &"host".into()).await.unwrap(), claim);
    let check = || [Action::CheckWatch("j".into(), marker)];
    bank.transact(3, None, check()).await.results.unwrap();
    bank.batch(1, None, vec![add("j", 1)]).await;
    bank.batch(1, None, vec![delete("j", Condition::Always)]).await;
    bank.transact(3, None, check()).await.results.unwrap_err();
    while bank.balances(["a", "k", "z"]).await == [1, 1, 1] {
        assert!(granted.elapsed() < 3 * TTL, "the lease never ends");
        sleep(Duration::from_secs(1)).await;
    }
    assert!(granted.elapsed() >= TTL, "the lease ended early");
    sleep(Duration::from_secs(5)).await;
    assert_eq!(bank.balances(["a", "k", "z"]).await, [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn snapshots_open_during_splits_and_are_read_renewed_and_released_after_them() {
    let bank = Bank::new().await;
    let snapshots = bank.cluster.nodes[&2].snapshots();
    let keep = Duration::from_secs(600);
    let request = OpenRequest { keyspaces: vec![bank.keyspace], at: ReadAt::NewSnapshot, keep, owner: None };
    let gets = || bank.in_keyspace(["a", "k"].map(|key| Action::Get(key.into())));
    bank.transact(1, None, transfer("a", "k")).await;
    let named =
        snapshots.open(OpenRequest { owner: Some(String::new()), ..request.clone() }, TIMEOUT).await.unwrap().id;
    let is_done = Cell::new(false);
    let reader = async {
        let mut moved = 1;
        while !is_done.get() {
            let id = snapshots.open(request.clone(), TIMEOUT).await.unwrap().id;
            bank.transact(3, None, transfer("a", "k")).await;
            assert_eq!(numbers_of(snapshots.transact(&id, gets(), TIMEOUT).await.unwrap()), [-moved, moved]);
            moved += 1;
            sleep(Duration::from_millis(5)).await;
        }
    };
    let splitter = async {
        bank.split_at("f").await;
        bank.split_at("c").await;
        is_done.set(true);
    };
    tokio::join!(reader, splitter);
    snapshots.renew(&named, 2 * keep, TIMEOUT).await.unwrap();
    assert_eq!(numbers_of(snapshots.transact(&named, gets(), TIMEOUT).await.unwrap()), [-1, 1]);
    assert_eq!(snapshots.list(&[bank.keyspace], TIMEOUT).await.unwrap().snapshots.len(), 1);
    assert!(snapshots.release(&named, TIMEOUT).await.unwrap());
    snapshots.transact(&named, gets(), TIMEOUT).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn drop_freezes_the_children_of_a_split_before_or_during_it() {
    for delay_ms in [0, 20, 5_000] {
        let bank = Bank::new().await;
        let node = &bank.cluster.nodes[&1];
        let at = Some("f".into());
        let split = SplitRequest { shard: bank.shard_of("a"), at, origin: Origin::User, cause: String::new() };
        node.metadata().split_shard(split, TIMEOUT).await.unwrap();
        sleep(Duration::from_millis(delay_ms)).await;
        let request = DropRequest { name: "bank".to_owned(), is_immediate: false, is_forced: false };
        assert_eq!(bank.at(2).drop_keyspace(request, TIMEOUT).await.unwrap().skipped, Vec::<String>::new());
        wait_until("every shard that serves is frozen", || {
            let is_frozen = |shard| node.replica(shard).is_some_and(|it| it.shard().frozen_epoch().is_some());
            node.map().shards_of(bank.keyspace).iter().all(|row| is_frozen(row.shard))
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn session_reads_a_batch_across_shards_or_is_refused_by_a_replica_that_lacks_it() {
    let bank = Bank::new().await;
    bank.batch(1, None, vec![add("a", 1), add("z", 1)]).await;
    bank.wait_until_resolved().await;
    let high = bank.shard_of("z");
    let leader = bank.cluster.wait_for_leader(high).await;
    let lagging = leader % 3 + 1;
    bank.cluster.network.isolate(lagging);
    let written = bank.batch(leader, None, vec![add("a", 1), add("z", 1)]).await;
    let session = Some(SessionToken::of(bank.keyspace, &written.receipt).of_shard(high));
    let replica = bank.cluster.replica(lagging, high);
    let read =
        || replica.get("z".into(), ReadLevel::Session, RequestContext { session: session.clone(), ..context(5_000) });
    read().await.unwrap_err();
    bank.cluster.network.heal();
    for _ in 0..20 {
        if let Ok(found) = read().await {
            return assert_eq!(text_of(found).as_deref(), Some("2"));
        }
        sleep(Duration::from_secs(1)).await;
    }
    panic!("the replica never catches up");
}
