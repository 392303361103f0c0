//! Tests of typed keys, and of the expiry of counters and sets, on three replicas.

use super::fixture::{ApCluster, delete};
use crate::support::{context, put, wait_until};
use bytes::Bytes;
use kvorum_api::{
    Effect, Feature, MergeRule, ReadLevel, WriteAck, WriteError,
    collection::Kind,
    decimal::ONE,
    frame::edit::{Action, Edit, Step},
};
use kvorum_consensus::{metadata::ClusterVersion, node::Timing};
use kvorum_storage::{Entry, Operation, WriteCommand};
use std::time::Duration;
use tokio::time::sleep;

const GC_GRACE: Duration = Duration::from_secs(20);
const VALUE_BYTES_MAX: usize = 1_000;

async fn start(rule: MergeRule) -> ApCluster {
    let mut cluster = ApCluster::empty();
    cluster.map.lock().feature_version = ClusterVersion(Feature::TypedKeys.version());
    for keyspace in cluster.map.lock().keyspaces.values_mut() {
        keyspace.merge = rule;
        keyspace.limits.value_bytes_max = VALUE_BYTES_MAX;
    }
    cluster.timing = Timing { gc_grace: GC_GRACE, ..Timing::default() };
    cluster.start_all().await;
    sleep(Duration::from_secs(1)).await;
    cluster
}

fn command(operation: Operation) -> WriteCommand {
    WriteCommand { request: None, principal: None, operations: vec![operation] }
}

fn field(name: &'static str, action: Action) -> WriteCommand {
    let edit = Edit { kind: Some(Kind::Hash), steps: vec![Step { name: name.into(), action }], ..Edit::default() };
    command(Operation::Edit { key: "k".into(), changes: edit.encode(), ttl_ms: None })
}

fn increment(delta: i64) -> WriteCommand {
    command(Operation::Increment { key: "k".into(), delta, return_previous: false })
}

fn touch(ttl_ms: u64) -> WriteCommand {
    command(Operation::Touch { key: "k".into(), ttl_ms: Some(ttl_ms), if_version: None })
}

fn row(cluster: &ApCluster, id: u64) -> Option<Entry> {
    cluster.replica(id).shard().entry(b"k").expect("the row can be read")
}

/// The value at `quorum`; empty if the key is absent.
async fn value(cluster: &ApCluster, id: u64) -> Bytes {
    let entry = cluster.read(id, "k", ReadLevel::Quorum, context(5_000)).await.expect("a quorum answers").entry;
    entry.and_then(|entry| entry.crdt()?.visible_values(entry.rule).pop()).unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn write_at_quorum_builds_on_what_its_coordinator_has_missed() {
    let cluster = start(MergeRule::Typed).await;
    cluster.network.cut_pair(1, 3);
    cluster.write(1, put("k", "40", None), WriteAck::Quorum).await.unwrap();
    cluster.write(1, increment(1), WriteAck::Quorum).await.unwrap();
    cluster.write(3, put("k", "7", None), WriteAck::Quorum).await.unwrap();
    assert_eq!(value(&cluster, 2).await, "7", "the put has removed the increment");
    cluster.network.isolate(3);
    assert_eq!(cluster.write(3, increment(1), WriteAck::Quorum).await.unwrap_err().effect(), Effect::None);
}

#[tokio::test(start_paused = true)]
async fn both_sides_of_a_partition_count_and_a_touch_brings_nothing_back() {
    let cluster = start(MergeRule::Typed).await;
    cluster.write(1, field("tea", Action::Add(5 * ONE)), WriteAck::All).await.unwrap();
    cluster.write(1, field("gone", Action::Put("x".into())), WriteAck::All).await.unwrap();
    cluster.network.isolate(3);
    cluster.write(2, delete("k"), WriteAck::Quorum).await.unwrap();
    cluster.write(2, field("tea", Action::Add(ONE)), WriteAck::Quorum).await.unwrap();
    sleep(2 * GC_GRACE).await;
    cluster.write(3, field("tea", Action::Add(2 * ONE)), WriteAck::One).await.unwrap();
    cluster.write(3, touch(1_000), WriteAck::One).await.unwrap();
    cluster.network.heal();
    cluster.wait_converged().await;
    sleep(GC_GRACE).await;
    assert_eq!(value(&cluster, 1).await, r#"{"tea":"3"}"#, "the key that node 2 has started does not expire");

    cluster.write(1, field("gone", Action::Add(ONE)), WriteAck::All).await.unwrap();
    cluster.write(1, field("gone", Action::Remove), WriteAck::All).await.unwrap();
    sleep(3 * GC_GRACE).await;
    cluster.write(1, touch(1_000), WriteAck::All).await.unwrap();
    assert_eq!(row(&cluster, 2).unwrap().crdt().unwrap().size().reset_bytes, 0);
    wait_until("the expired key is collected", || (1..=3).all(|id| row(&cluster, id).is_none())).await;
}

#[tokio::test(start_paused = true)]
async fn key_that_outgrows_its_limit_by_a_merge_stays_readable_and_may_shrink() {
    let cluster = start(MergeRule::Typed).await;
    let large = || Action::Put(vec![b'v'; 600].into());
    cluster.network.isolate(3);
    cluster.write(1, field("a", large()), WriteAck::Quorum).await.unwrap();
    let refusal = cluster.write(1, field("b", large()), WriteAck::Quorum).await.unwrap_err();
    assert!(matches!(refusal, WriteError::Refused(_)) && refusal.to_string().contains("value_bytes_max"), "{refusal}");
    cluster.write(3, field("b", large()), WriteAck::One).await.unwrap();
    cluster.network.heal();
    cluster.wait_converged().await;
    assert!(value(&cluster, 1).await.len() > VALUE_BYTES_MAX);
    cluster.write(2, field("c", Action::Add(ONE)), WriteAck::Quorum).await.unwrap_err();
    cluster.write(2, field("a", Action::Remove), WriteAck::Quorum).await.unwrap();
    cluster.write(2, field("c", Action::Add(ONE)), WriteAck::Quorum).await.unwrap();
    assert!(cluster.write(2, increment(1), WriteAck::Quorum).await.unwrap_err().to_string().contains("another type"));
}

#[tokio::test(start_paused = true)]
async fn counter_starts_afresh_after_its_expiry_and_not_before_a_touch_that_its_coordinator_has_missed() {
    let cluster = start(MergeRule::Counter).await;
    cluster.write(1, increment(5), WriteAck::All).await.unwrap();
    cluster.write(1, touch(1_000), WriteAck::All).await.unwrap();
    cluster.network.cut_pair(1, 3);
    cluster.write(1, touch(10_000), WriteAck::Quorum).await.unwrap();
    sleep(Duration::from_millis(1_100)).await;
    cluster.write(3, increment(1), WriteAck::Quorum).await.unwrap();
    assert_eq!(value(&cluster, 2).await, "6");
    sleep(Duration::from_secs(10)).await;
    assert_eq!(value(&cluster, 2).await, "");
    cluster.write(1, increment(2), WriteAck::Quorum).await.unwrap();
    cluster.network.heal();
    cluster.wait_converged().await;
    assert_eq!((value(&cluster, 3).await, row(&cluster, 3).unwrap().expires_ms), ("2".into(), None));
}

#[tokio::test(start_paused = true)]
async fn increment_counts_although_its_coordinator_has_missed_that_the_key_expired() {
    let cluster = start(MergeRule::Counter).await;
    cluster.write(1, increment(5), WriteAck::All).await.unwrap();
    cluster.network.cut_pair(1, 3);
    cluster.write(1, touch(100), WriteAck::Quorum).await.unwrap();
    sleep(Duration::from_millis(110)).await;
    assert_eq!(row(&cluster, 3).unwrap().expires_ms, None);
    cluster.write(3, increment(1), WriteAck::Quorum).await.unwrap();
    assert_eq!(value(&cluster, 2).await, "1");
}

#[tokio::test(start_paused = true)]
async fn write_that_is_planned_after_the_expiry_keeps_a_touch_that_its_read_has_missed() {
    let cluster = start(MergeRule::Typed).await;
    cluster.write(1, increment(100), WriteAck::All).await.unwrap();
    cluster.write(1, touch(200), WriteAck::All).await.unwrap();
    for peer in [2, 3] {
        cluster.network.delay(peer, 1, Duration::from_millis(300));
        cluster.network.delay_replies_from(peer, 1, Duration::from_millis(300));
    }
    let prolong = async {
        sleep(Duration::from_millis(100)).await;
        cluster.write(2, touch(60_000), WriteAck::Quorum).await
    };
    let (incremented, touched) = tokio::join!(cluster.write(1, increment(1), WriteAck::Quorum), prolong);
    assert!(incremented.is_ok() && touched.is_ok());
    cluster.network.heal();
    cluster.wait_converged().await;
    assert_eq!(value(&cluster, 3).await, "101");
}

#[tokio::test(start_paused = true)]
async fn respelling_a_number_undoes_no_increment() {
    let cluster = start(MergeRule::Typed).await;
    cluster.write(1, field("price", Action::Put("10.50".into())), WriteAck::All).await.unwrap();
    // Both writers have read the first spelling.
    let respell = Action::Respell { old: "10.50".into(), new: "10.5".into() };
    for id in [1, 2] {
        for action in [respell.clone(), Action::Add(ONE)] {
            cluster.write(id, field("price", action), WriteAck::Quorum).await.unwrap();
        }
    }
    assert_eq!(value(&cluster, 3).await, r#"{"price":"12.5"}"#);
}
