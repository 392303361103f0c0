//! Tests of CRDT keyspaces: counters, sets and siblings.

use super::fixture::{ApCluster, delete, with_ack};
use crate::support::{context, put, wait_until};
use bytes::Bytes;
use kvorum_api::{MergeRule, NodeId, ReadLevel, VersionVector, WriteAck, WriteError, limits::SIBLINGS_MAX};
use kvorum_consensus::{Replicator as _, metadata::ClusterVersion, net::peers::MessageKind, node::Timing};
use kvorum_storage::{Condition, Entry, Operation, Outcome, WriteCommand, crdt::CrdtState};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::time::Duration;
use tokio::time::sleep;

const SEEDS: u64 = 24;
const STEPS: usize = 120;
const GC_GRACE: Duration = Duration::from_secs(5);

fn increment(key: &str, delta: i64) -> WriteCommand {
    let operation = Operation::Increment { key: Bytes::copy_from_slice(key.as_bytes()), delta, return_previous: false };
    WriteCommand { request: None, principal: None, operations: vec![operation] }
}

fn with(mut command: WriteCommand, wanted: Condition) -> WriteCommand {
    match &mut command.operations[0] {
        Operation::Put { condition, .. } | Operation::Delete { condition, .. } => *condition = wanted,
        other => panic!("{other:?} has no condition"),
    }
    command
}

fn remove(key: &str, element: &str) -> WriteCommand {
    with(delete(key), Condition::Value(Bytes::copy_from_slice(element.as_bytes())))
}

impl ApCluster {
    async fn with_short_gc_grace(rule: MergeRule) -> Self {
        let mut cluster = ApCluster::empty();
        cluster.timing = Timing { gc_grace: GC_GRACE, ..Timing::default() };
        cluster.map.lock().keyspaces.values_mut().for_each(|keyspace| keyspace.merge = rule);
        cluster.start_all().await;
        sleep(Duration::from_secs(1)).await;
        cluster
    }

    /// How many running replicas have a row for the key, even a deleted one.
    fn rows_of(&self, key: &str) -> usize {
        let row = |id: u64| self.replica(id).shard().entry(key.as_bytes()).expect("the in-memory engine does not fail");
        self.nodes.keys().filter(|id| row(**id).is_some()).count()
    }

    async fn state(&self, id: u64, key: &str, level: ReadLevel) -> CrdtState {
        let found = self.read(id, key, level, context(5_000)).await.expect("the read succeeds");
        found.entry.as_ref().and_then(Entry::crdt).unwrap_or_default()
    }

    /// The values that a client would see.
    async fn values(&self, id: u64, key: &str, level: ReadLevel) -> Vec<String> {
        let held = self.replica(id).shard().entry(key.as_bytes()).expect("the in-memory engine does not fail");
        let rule = held.map_or(MergeRule::Counter, |entry| entry.rule);
        let values = self.state(id, key, level).await.visible_values(rule);
        values.into_iter().map(|value| String::from_utf8(value.to_vec()).expect("test values are UTF-8")).collect()
    }

    /// Writes a value that replaces the siblings in `seen`.
    async fn replace(&self, id: u64, key: &str, value: &str, seen: VersionVector) -> Result<(), WriteError> {
        self.write(id, with(put(key, value, None), Condition::Seen(seen)), WriteAck::Quorum).await.map(drop)
    }
}

#[tokio::test(start_paused = true)]
async fn increments_on_all_nodes_add_up() {
    let cluster = ApCluster::with_merge_rule(MergeRule::Counter).await;
    // Many rounds at once, on all nodes, on one key.
    let counting = (0..300u64).map(|number| {
        let cluster = &cluster;
        async move { cluster.write(1 + number % 3, increment("n", 1), WriteAck::One).await.unwrap() }
    });
    let written = futures::future::join_all(counting).await;
    let numbers = written.iter().map(|written| match &written.outcome {
        Outcome::Written { results, .. } => results[0].number.unwrap(),
        other => panic!("{other:?}"),
    });
    assert!(numbers.max().unwrap() >= 100, "a node sees at least its own increments");
    cluster.wait_converged().await;
    for id in 1..=3 {
        assert_eq!(cluster.values(id, "n", ReadLevel::One).await, ["300"], "node {id}");
    }
    let refused = cluster.write(1, increment("n", i64::MAX), WriteAck::Quorum).await.unwrap_err();
    assert!(refused.to_string().contains("does not fit into 64 bits"), "{refused}");
    cluster.write(2, increment("n", -301), WriteAck::All).await.unwrap();
    assert_eq!(cluster.values(3, "n", ReadLevel::One).await, ["-1"]);
    cluster.write(2, delete("n"), WriteAck::All).await.unwrap();
    assert_eq!(cluster.values(3, "n", ReadLevel::One).await, [""; 0]);
    cluster.write(3, increment("n", 5), WriteAck::All).await.unwrap();
    assert_eq!(cluster.values(1, "n", ReadLevel::One).await, ["5"]);
}

/// A reset removes only the increments it has seen; concurrent ones on the other side survive.
#[tokio::test(start_paused = true)]
async fn increments_across_a_partition_add_up_after_healing() {
    let mut cluster = ApCluster::with_merge_rule(MergeRule::Counter).await;
    cluster.write(1, increment("n", 100), WriteAck::All).await.unwrap();
    cluster.network.cut(&[1]);
    wait_until("both sides know", || {
        cluster.nodes[&1].liveness().is_lost(NodeId(2)) && cluster.nodes[&2].liveness().is_lost(NodeId(1))
    })
    .await;
    cluster.write(1, increment("n", 20), WriteAck::One).await.unwrap();
    cluster.write(2, delete("n"), WriteAck::Quorum).await.unwrap();
    cluster.write(3, increment("n", 3), WriteAck::Quorum).await.unwrap();
    cluster.network.heal();
    cluster.wait_converged().await;
    assert_eq!(cluster.values(2, "n", ReadLevel::One).await, ["23"]);
    // A new boot counts under its own actor.
    cluster.crash(1).await;
    cluster.start(1).await;
    cluster.write(1, increment("n", 1), WriteAck::One).await.unwrap();
    cluster.wait_converged().await;
    wait_until("node 3 sees the new boot", || cluster.nodes[&3].liveness().is_alive(NodeId(1))).await;
    assert_eq!(cluster.values(3, "n", ReadLevel::All).await, ["24"]);
}

#[tokio::test(start_paused = true)]
async fn set_remove_affects_only_observed_adds() {
    let cluster = ApCluster::with_merge_rule(MergeRule::Set).await;
    cluster.write(1, put("s", "a", None), WriteAck::All).await.unwrap();
    // Writes are not replicated.
    cluster.network.lose_requests(MessageKind::Replicate, u32::MAX);
    cluster.write(1, remove("s", "a"), WriteAck::One).await.unwrap();
    cluster.write(2, put("s", "a", None), WriteAck::One).await.unwrap();
    cluster.write(3, put("s", "b", None), WriteAck::One).await.unwrap();
    assert_eq!(cluster.values(1, "s", ReadLevel::One).await, [""; 0]);
    cluster.network.lose_requests(MessageKind::Replicate, 0);
    // The read merges the replicas' states, although none of them had the result.
    let read = cluster.values(1, "s", ReadLevel::All).await;
    assert_eq!(read, ["a", "b"], "the concurrent add wins over the remove");
    cluster.wait_converged().await;
    cluster.write(2, remove("s", "b"), WriteAck::All).await.unwrap();
    cluster.write(2, remove("s", "never there"), WriteAck::All).await.unwrap();
    assert_eq!(cluster.values(3, "s", ReadLevel::One).await, ["a"]);
    cluster.write(3, delete("s"), WriteAck::All).await.unwrap();
    assert!(cluster.values(1, "s", ReadLevel::One).await.is_empty());
    let range = kvorum_storage::cp_shard::ScanRange::default();
    let mut rows = cluster.replica(1).scan(range, ReadLevel::One, context(5_000)).await.unwrap();
    assert!(rows.next(usize::MAX, usize::MAX).await.unwrap().is_empty(), "a cleared set does not appear in scans");
}

#[tokio::test(start_paused = true)]
async fn concurrent_writes_stay_siblings_until_overwritten() {
    let cluster = ApCluster::with_merge_rule(MergeRule::Siblings).await;
    let nothing = cluster.state(1, "k", ReadLevel::Quorum).await.context().clone();
    cluster.replace(1, "k", "one", nothing.clone()).await.unwrap();
    cluster.replace(2, "k", "two", nothing).await.unwrap();
    assert_eq!(cluster.values(3, "k", ReadLevel::All).await, ["one", "two"]);
    let seen = cluster.state(3, "k", ReadLevel::All).await.context().clone();
    cluster.replace(3, "k", "both", seen.clone()).await.unwrap();
    assert_eq!(cluster.values(1, "k", ReadLevel::All).await, ["both"]);
    // A write with a stale context removes nothing; a put adds a sibling.
    cluster.write(1, with(delete("k"), Condition::Seen(seen.clone())), WriteAck::All).await.unwrap();
    assert_eq!(cluster.values(2, "k", ReadLevel::One).await, ["both"]);
    cluster.replace(2, "k", "late", seen.clone()).await.unwrap();
    assert_eq!(cluster.values(2, "k", ReadLevel::All).await, ["both", "late"]);

    for number in 2..SIBLINGS_MAX {
        cluster.replace(2, "k", &number.to_string(), seen.clone()).await.unwrap();
    }
    let refused = cluster.replace(2, "k", "one too many", seen).await.unwrap_err();
    assert!(refused.to_string().contains("siblings_max"), "{refused}");
    let seen = cluster.state(1, "k", ReadLevel::All).await.context().clone();
    cluster.replace(1, "k", "all of them", seen).await.unwrap();
    assert_eq!(cluster.values(2, "k", ReadLevel::All).await, ["all of them"]);
}

#[tokio::test(start_paused = true)]
async fn a_value_too_large_after_merging_is_kept_and_may_only_shrink() {
    let cluster = ApCluster::with_merge_rule(MergeRule::Set).await;
    let large = |letter: &str| letter.repeat(700 << 10);
    cluster.network.lose_requests(MessageKind::Replicate, u32::MAX);
    cluster.write(1, put("s", &large("a"), None), WriteAck::One).await.unwrap();
    cluster.write(2, put("s", &large("b"), None), WriteAck::One).await.unwrap();
    let refused = cluster.write(1, put("s", &large("c"), None), WriteAck::One).await.unwrap_err();
    assert!(refused.to_string().contains("value_bytes_max"), "{refused}");
    cluster.network.lose_requests(MessageKind::Replicate, 0);
    cluster.wait_converged().await;
    assert_eq!(cluster.values(3, "s", ReadLevel::One).await.len(), 2);
    assert!(cluster.write(3, put("s", "d", None), WriteAck::One).await.is_err());
    cluster.write(3, remove("s", &large("a")), WriteAck::One).await.unwrap();
    cluster.write(3, put("s", "d", None), WriteAck::One).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn operation_unsupported_by_merge_rule_is_rejected() {
    let cluster = ApCluster::with_merge_rule(MergeRule::Counter).await;
    let refused = cluster.write(1, put("n", "5", None), WriteAck::Quorum).await.unwrap_err();
    assert!(refused.to_string().contains("merges by counter"), "{refused}");
    assert!(cluster.entries(1).is_empty());
}

/// The final sum includes all acknowledged increments, plus at most those with an unknown outcome.
#[tokio::test(start_paused = true)]
async fn counter_sum_is_correct_under_random_faults() {
    for seed in 0..SEEDS {
        let mut cluster = ApCluster::with_merge_rule(MergeRule::Counter).await;
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut certain = 0;
        let mut unknown = 0;
        for _ in 0..STEPS {
            let node = rng.random_range(1..=3);
            match rng.random_range(0..20) {
                0 if cluster.nodes.len() == 3 => cluster.crash(node).await,
                1 | 2 => cluster.start_all().await,
                3 => cluster.network.isolate(node),
                4 => cluster.network.cut_pair(node, node % 3 + 1),
                5 | 6 => cluster.network.heal(),
                7 => cluster.network.lose_replies(MessageKind::Replicate, 2),
                8 => cluster.network.lose_requests(MessageKind::Replicate, 2),
                9 => sleep(Duration::from_millis(rng.random_range(0..4_000))).await,
                _ if !cluster.nodes.contains_key(&node) => {}
                _ => {
                    let commands = (0..rng.random_range(1..4)).map(|_| increment("n", 1)).collect();
                    let ack = WriteAck::ALL[rng.random_range(0..4)];
                    for written in cluster.replica(node).write_many(commands, with_ack(ack)).await {
                        match written {
                            Ok(_) => certain += 1,
                            Err(error) if error.effect() == kvorum_api::Effect::Unknown => unknown += 1,
                            Err(_) => {}
                        }
                    }
                }
            }
        }
        cluster.network.heal();
        cluster.network.lose_requests(MessageKind::Replicate, 0);
        cluster.network.lose_replies(MessageKind::Replicate, 0);
        cluster.start_all().await;
        cluster.wait_converged().await;
        let sum: i64 = cluster.values(1, "n", ReadLevel::One).await[0].parse().unwrap();
        assert!(
            (certain..=certain + unknown).contains(&sum),
            "seed {seed}: {sum}, {certain} certain, {unknown} unknown"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn removal_reads_as_many_replicas_as_acknowledge_it() {
    let cluster = ApCluster::with_merge_rule(MergeRule::Set).await;
    cluster.network.lose_requests(MessageKind::Read, u32::MAX);
    let refused = cluster.write(3, remove("s", "a"), WriteAck::Quorum).await.unwrap_err();
    assert_eq!((refused.effect(), cluster.rows_of("s")), (kvorum_api::Effect::None, 0), "{refused}");

    cluster.network.lose_requests(MessageKind::Read, 0);
    cluster.network.lose_requests(MessageKind::Replicate, u32::MAX);
    cluster.write(1, put("s", "a", None), WriteAck::One).await.unwrap();
    cluster.write(2, put("s", "b", None), WriteAck::One).await.unwrap();
    cluster.write(3, remove("s", "b"), WriteAck::One).await.unwrap();
    // Unacknowledged, but it has read all replicas and will spread.
    cluster.write(3, remove("s", "a"), WriteAck::All).await.unwrap_err();
    cluster.network.lose_requests(MessageKind::Replicate, 0);
    cluster.wait_converged().await;
    assert_eq!(cluster.values(1, "s", ReadLevel::One).await, ["b"]);
}

#[tokio::test(start_paused = true)]
async fn deleted_counter_is_collected_once_an_absent_replica_is_back() {
    let mut cluster = ApCluster::with_short_gc_grace(MergeRule::Counter).await;
    cluster.write(2, increment("n", 100), WriteAck::All).await.unwrap();
    cluster.write(3, increment("n", 10), WriteAck::All).await.unwrap();
    cluster.crash(3).await;
    cluster.write(1, delete("n"), WriteAck::Quorum).await.unwrap();
    sleep(10 * GC_GRACE).await;
    assert_eq!(cluster.rows_of("n"), 2, "the absent replica still has the count");
    cluster.start(3).await;
    wait_until("the counter is collected", || cluster.rows_of("n") == 0).await;
    cluster.write(2, increment("n", 1), WriteAck::All).await.unwrap();
    cluster.wait_converged().await;
    assert_eq!(cluster.values(3, "n", ReadLevel::One).await, ["1"]);
}

#[tokio::test(start_paused = true)]
async fn missed_crdt_watermark_arrives_with_the_next_first_pass() {
    let cluster = ApCluster::with_short_gc_grace(MergeRule::Counter).await;
    let marks = |id: u64| cluster.replica(id).shard().marks();
    cluster.write(1, increment("n", 1), WriteAck::All).await.unwrap();
    cluster.write(1, delete("n"), WriteAck::All).await.unwrap();
    let deleted = cluster.replica(1).shard().highest();
    // Leaves time to act between the two passes of a round.
    cluster.network.delay(1, 3, Duration::from_millis(100));
    wait_until("the first pass", || marks(3).gc_watermark >= deleted).await;
    cluster.network.lose_requests(MessageKind::Replicate, u32::MAX);
    wait_until("the second pass", || marks(1).crdt_watermark >= deleted).await;
    sleep(Duration::from_secs(1)).await;
    let missed = marks(1).crdt_watermark;
    assert!(marks(3).crdt_watermark < missed);
    cluster.network.lose_requests(MessageKind::Replicate, 0);
    wait_until("the next first pass", || marks(3).gc_watermark > missed).await;
    assert_eq!(marks(3).crdt_watermark, missed);
    wait_until("the counter is collected", || cluster.rows_of("n") == 0).await;
}

#[tokio::test(start_paused = true)]
async fn values_deleted_below_the_minimum_version_are_collected_after_the_raise() {
    let cluster = ApCluster::with_short_gc_grace(MergeRule::Set).await;
    cluster.change(|map| map.feature_version = ClusterVersion(4)).await;
    cluster.write(1, put("s", "a", None), WriteAck::All).await.unwrap();
    cluster.write(2, remove("s", "a"), WriteAck::All).await.unwrap();
    sleep(10 * GC_GRACE).await;
    assert_eq!(cluster.rows_of("s"), 3);
    assert!(!cluster.replica(1).shard().marks().has_crdt_watermark(), "an older release could not read it");
    cluster.change(|map| map.feature_version = ClusterVersion(6)).await;
    wait_until("the set is collected", || cluster.rows_of("s") == 0).await;
}

/// Increments and resets at quorum follow each other, with pauses around the GC grace, so the count is always known.
#[tokio::test(start_paused = true)]
async fn counter_is_exact_while_it_is_collected_and_written_again() {
    let mut collections = 0;
    for seed in 0..6 {
        let mut cluster = ApCluster::with_short_gc_grace(MergeRule::Counter).await;
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut count = None;
        for _ in 0..60 {
            let node = rng.random_range(1..=3);
            let other = node % 3 + 1;
            let fault = rng.random_range(0..12);
            match fault {
                0 => cluster.crash(other).await,
                1 | 2 => cluster.network.lose_requests(MessageKind::Replicate, 1),
                _ => {}
            }
            if rng.random_bool(0.5) {
                cluster.write(node, increment("n", 3), WriteAck::Quorum).await.unwrap();
                count = Some(count.unwrap_or(0) + 3);
            } else {
                cluster.write(node, delete("n"), WriteAck::Quorum).await.unwrap();
                count = None;
            }
            cluster.network.lose_requests(MessageKind::Replicate, 0);
            if fault == 0 {
                cluster.start(other).await;
                sleep(Duration::from_secs(2)).await;
            }
            sleep(Duration::from_millis(rng.random_range(0..10_000))).await;
            collections += usize::from(cluster.rows_of("n") == 0);
            let expected = Vec::from_iter(count.map(|count: i64| count.to_string()));
            assert_eq!(cluster.values(other, "n", ReadLevel::Quorum).await, expected, "seed {seed}");
        }
        cluster.wait_converged().await;
    }
    assert!(collections > 10, "{collections}");
}
