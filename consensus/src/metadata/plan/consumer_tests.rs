//! Tests of the plans that change consumers, and of the other plans when they meet one.

use super::{
    recovery::metadata_successor,
    split_tests::{FIRST, KEYSPACE, alter, assert_refused, cluster_with, run, split, with_mode},
};
use crate::metadata::{
    ClusterMap, ClusterVersion, ConsumerChange, ConsumerRequest, ConsumerRow, DropCommand, KeyspaceSpec,
    MetadataCommand, RecoveredShard, Recovery, RecoveryRow, Region, Row, RunCause, SinkRef, SplitMode, plan::plan,
    wire::MetadataRequest,
};
use kvorum_api::{
    LogPosition, Mode, NodeId, ReplicaId, ShardId,
    consumer::{BacklogPolicy, ConsumerId, ConsumerSpec, SinkKind, Start},
    limits::{CLUSTER_CONSUMERS_MAX, KEYSPACE_CONSUMERS_MAX},
};
use kvorum_storage::{command::ChangeImages, golden::golden};
use std::collections::BTreeSet;

fn with_values() -> KeyspaceSpec {
    KeyspaceSpec { images: Some(ChangeImages::New), ..with_mode(SplitMode::Manual) }
}

fn add_keyspace(map: &mut ClusterMap, name: &str, spec: KeyspaceSpec) {
    run(map, &MetadataCommand::CreateKeyspace { name: name.to_owned(), spec });
}

/// Has the keyspaces `k` and `other`.
fn new_map() -> ClusterMap {
    let mut map = cluster_with(&[0, 0, 0], with_values());
    add_keyspace(&mut map, "other", with_values());
    map
}

fn request(name: &str, keyspace: &str) -> ConsumerRequest {
    ConsumerRequest::new(&ConsumerSpec::new(name, keyspace), None)
}

fn with_sink(name: &str, keyspace: &str, kind: SinkKind) -> ConsumerRequest {
    ConsumerRequest { sink: Some(SinkRef { name: "s".to_owned(), kind }), ..request(name, keyspace) }
}

fn with_dead_letter(keyspace: &str, target: &str) -> ConsumerRequest {
    ConsumerRequest { dead_letter: Some(target.to_owned()), ..with_sink(keyspace, keyspace, SinkKind::Webhook) }
}

fn create(request: ConsumerRequest) -> MetadataCommand {
    MetadataCommand::Consumer(ConsumerChange::Create(request))
}

fn reset(id: ConsumerId, start: Start) -> MetadataCommand {
    MetadataCommand::Consumer(ConsumerChange::Reset { id, start })
}

fn add(map: &mut ClusterMap, request: ConsumerRequest) -> ConsumerRow {
    let name = request.name.clone();
    run(map, &create(request));
    map.consumer(&name).expect("it was created").clone()
}

fn bound(bytes_max: Option<u64>, default_ttl_ms: Option<u64>) -> MetadataCommand {
    MetadataCommand::ConfigureBound { name: "k".to_owned(), bytes_max, default_ttl_ms }
}

/// Recovers one shard from node 1, or without a survivor.
fn recovery(map: &ClusterMap, shard: ShardId, has_survivor: bool) -> Recovery {
    let replica = map.replica_on(shard, NodeId(1)).expect("every node has one");
    let recovered = RecoveredShard {
        shard,
        source: has_survivor.then_some((replica, NodeId(1))),
        successor: ReplicaId(0),
        last: LogPosition { term: 1, index: 9 },
        committed: 9,
        written_ms: 1,
        voters: 3,
        lost: 2,
    };
    let lost = [NodeId(2), NodeId(3)].into();
    Recovery { row: RecoveryRow { lost, shards: vec![recovered], ..RecoveryRow::default() }, ..Recovery::default() }
}

#[test]
fn refusals_name_the_cause_and_the_fix() {
    let mut map = new_map();
    add_keyspace(&mut map, "keys", KeyspaceSpec::default());
    add_keyspace(&mut map, "carts", KeyspaceSpec { mode: Some(Mode::Ap), ..KeyspaceSpec::default() });
    assert_refused(&map, &create(request("c", "keys")), "kvctl keyspace alter keys --changes new");
    assert_refused(&map, &create(request("c", "carts")), "--mode cp");
    assert_refused(&map, &create(request("c", "absent")), "absent");
    assert_refused(&map, &create(request("a/b", "k")), "ASCII letters");
    add(&mut map, request("c", "k"));
    assert_refused(&map, &create(request("c", "other")), "already exists");
    let keys = KeyspaceSpec { images: Some(ChangeImages::Keys), ..KeyspaceSpec::default() };
    assert_refused(&map, &alter(keys), "first drop c");
    run(&mut map, &alter(KeyspaceSpec { images: Some(ChangeImages::NewAndOld), ..KeyspaceSpec::default() }));
}

#[test]
fn consumers_are_limited_in_a_keyspace_and_in_the_cluster() {
    let mut map = new_map();
    for group in 0..CLUSTER_CONSUMERS_MAX / KEYSPACE_CONSUMERS_MAX {
        let keyspace = format!("k{group}");
        add_keyspace(&mut map, &keyspace, with_values());
        for number in 0..KEYSPACE_CONSUMERS_MAX {
            add(&mut map, request(&format!("{keyspace}-{number}"), &keyspace));
        }
    }
    assert_refused(&map, &create(request("c", "k0")), "keyspace \"k0\" has 16 consumers");
    assert_refused(&map, &create(request("c", "k")), "the cluster has 256 consumers");
}

#[test]
fn dead_letters_need_a_keyspace_and_form_no_cycle() {
    let mut map = new_map();
    assert_refused(&map, &create(with_dead_letter("k", "third")), "no keyspace \"third\"");
    add_keyspace(&mut map, "third", with_values());
    add(&mut map, with_dead_letter("k", "other"));
    add(&mut map, with_dead_letter("other", "third"));
    assert_refused(&map, &create(with_dead_letter("third", "k")), "without end");
}

#[test]
fn dead_letters_of_pinned_keys_stay_in_their_region() {
    let pinned = |prefix: &'static str, zone: &str| {
        let mut spec = with_values();
        spec.options.layout.regions = Some(vec![Region { prefix: prefix.into(), zones: vec![zone.to_owned()] }]);
        spec
    };
    let mut map = cluster_with(&[0, 0, 0, 1, 1, 1], pinned("eu/", "z0"));
    add_keyspace(&mut map, "anywhere", with_values());
    add_keyspace(&mut map, "far", pinned("", "z1"));
    add_keyspace(&mut map, "near", pinned("", "z0"));
    for (prefix, target) in [("", "anywhere"), ("eu/de/", "anywhere"), ("eu/", "far")] {
        let request = ConsumerRequest { prefix: prefix.into(), ..with_dead_letter("k", target) };
        assert_refused(&map, &create(request), "--region =z0");
    }
    assert_eq!(map.dead_letter_region_problem(KEYSPACE, b"us/", "anywhere"), None);
    let id = add(&mut map, with_dead_letter("k", "near")).id;
    let change = ConsumerChange::SetDeadLetter { id, keyspace: "far".to_owned() };
    assert_refused(&map, &MetadataCommand::Consumer(change), "outside the region eu/=z0");
}

#[test]
fn later_dead_letter_is_checked_as_at_creation_and_keeps_the_run() {
    let set = |id, keyspace: &str| {
        MetadataCommand::Consumer(ConsumerChange::SetDeadLetter { id, keyspace: keyspace.to_owned() })
    };
    let mut map = new_map();
    let plain = add(&mut map, request("plain", "k"));
    let row = add(&mut map, with_sink("c", "k", SinkKind::Webhook));
    add(&mut map, with_dead_letter("other", "k"));
    assert_refused(&map, &set(plain.id, "other"), "has none");
    assert_refused(&map, &set(row.id, "k"), "delivered again");
    assert_refused(&map, &set(row.id, "other"), "without end");
    assert_refused(&map, &set(row.id, "third"), "no keyspace \"third\"");
    for name in ["third", "fourth"] {
        add_keyspace(&mut map, name, with_values());
        run(&mut map, &set(row.id, name));
        assert_eq!(map.consumers[&row.id], ConsumerRow { dead_letter: Some(name.to_owned()), ..row.clone() });
    }
}

#[test]
fn table_excludes_eviction_a_second_writer_and_a_run_without_a_scan() {
    let mut map = new_map();
    run(&mut map, &bound(None, Some(60_000)));
    assert_refused(&map, &create(with_sink("c", "k", SinkKind::Postgres)), "--default-ttl");
    run(&mut map, &bound(None, Some(0)));
    let request = with_sink("c", "k", SinkKind::Postgres);
    assert_refused(&map, &create(request.clone()), "--from initial");
    let row = add(&mut map, ConsumerRequest { start: Start::Initial, ..request });
    assert_refused(&map, &bound(None, Some(60_000)), "PostgreSQL");
    assert_refused(&map, &bound(Some(1 << 30), None), "PostgreSQL");
    assert_refused(&map, &create(with_sink("d", "other", SinkKind::Postgres)), "a table follows one consumer");
    assert_refused(&map, &reset(row.id, Start::Now), "--from initial");
    run(&mut map, &reset(row.id, Start::Initial));
}

#[test]
fn only_a_newer_map_ends_a_run() {
    let mut map = new_map();
    let before = map.clone();
    let first = add(&mut map, request("c", "k"));
    let id = first.id;
    assert!(!before.has_ended_run(id, first.run) && !map.has_ended_run(id, first.run));
    let created = map.clone();

    let pause = MetadataCommand::Consumer(ConsumerChange::SetPaused { id, is_paused: true });
    run(&mut map, &pause);
    assert_eq!(plan(&map, &pause, 1, &BTreeSet::new()).unwrap().edits, []);
    // The clock has not moved.
    run(&mut map, &reset(id, Start::Begin));
    let second = map.consumers[&id].clone();
    assert_eq!((second.run, second.start, second.is_paused), (first.run + 1, Start::Begin, true));
    assert!(map.has_ended_run(id, first.run) && !created.has_ended_run(id, second.run));

    run(&mut map, &MetadataCommand::Consumer(ConsumerChange::Drop { id }));
    assert!(map.has_ended_run(id, second.run));
    assert!(add(&mut map, request("c", "k")).id > id);
    assert_refused(&map, &pause, "it was dropped");
}

#[test]
fn consumer_outlives_a_drop_and_ends_with_the_purge() {
    let mut map = new_map();
    let row = add(&mut map, request("c", "k"));
    let drop = |map: &mut ClusterMap, name: &str, keep_ms| {
        run(map, &MetadataCommand::Drop(DropCommand::Begin { name: name.to_owned() }));
        assert_refused(map, &create(request("d", name)), "being dropped");
        let id = map.keyspaces[&KEYSPACE].drop_id();
        run(map, &MetadataCommand::Drop(DropCommand::Finish { id, keep_ms, is_forced: false }));
        id
    };
    let id = drop(&mut map, "k", 1_000);
    assert_refused(&map, &reset(row.id, Start::Now), "kvctl keyspace undrop k");
    assert_refused(&map, &create(request("c", "other")), "kvctl consumer drop c");
    run(&mut map, &MetadataCommand::Drop(DropCommand::Undrop { id, name: "renamed".to_owned() }));
    assert_eq!(map.consumer("c"), Some(&row));
    drop(&mut map, "renamed", 0);
    assert!(map.consumers.is_empty());
}

#[test]
fn recovery_of_a_retired_parent_restarts_only_the_consumers_of_its_keyspace() {
    for has_survivor in [true, false] {
        let mut map = new_map();
        let own = add(&mut map, request("c", "k"));
        let other = add(&mut map, request("d", "other"));
        split(&mut map, FIRST, b"m");
        assert_eq!(map.consumer("c"), Some(&own));
        let recover = MetadataCommand::Recover(Box::new(recovery(&map, FIRST, has_survivor)));
        run(&mut map, &recover);
        run(&mut map, &recover);
        let expected = ConsumerRow { run: own.run + 1, start: Start::Initial, run_cause: RunCause::Recovery, ..own };
        assert_eq!(map.consumer("c"), Some(&expected));
        assert_eq!(map.consumer("d"), Some(&other));
    }
}

#[test]
fn recovery_of_the_metadata_ends_every_run_also_those_that_it_has_forgotten() {
    let mut map = new_map();
    let kept = add(&mut map, request("c", "other"));
    let forgotten = add(&mut map.clone(), request("d", "k"));
    let metadata = vec![(metadata_successor(&map, &[NodeId(1)].into()), NodeId(1))];
    let recover = MetadataCommand::Recover(Box::new(Recovery { metadata, ..recovery(&map, FIRST, true) }));
    run(&mut map, &recover);
    assert!(map.has_ended_run(kept.id, kept.run) && map.has_ended_run(forgotten.id, forgotten.run));
    assert!(add(&mut map, request("e", "k")).id.0 > forgotten.id.0 + 1_000);
}

#[test]
fn row_and_commands_golden_bytes() {
    let id = ConsumerId(7);
    let request = ConsumerRequest {
        prefix: "p".into(),
        start: Start::Initial,
        when_full: BacklogPolicy::Refuse,
        is_paused: true,
        ..with_dead_letter("k", "other")
    };
    let settings = "text:p 3 1 text:s 1 1 text:other 2 1";
    let mut map = new_map();
    let row = Row::Consumer(ConsumerRow { id, run: 9, created_ms: 8, ..add(&mut map, request.clone()) });
    assert_eq!(row.key().encode(), golden("99 u64:7"));
    assert_eq!(row.encode(), golden(&format!("1 text:k u32:1 {settings} u64:9 1 u64:8")));
    assert_eq!(Row::decode(row.key(), row.encode()), Ok(row));
    let row = ConsumerRow { id, run: 9, created_ms: 8, ..map.consumer("k").unwrap().clone() };
    let row = Row::Consumer(ConsumerRow { table: Some("t".to_owned()), ..row });
    assert_eq!(row.encode(), golden(&format!("2 text:k u32:1 {settings} u64:9 1 u64:8 text:t")));
    assert_eq!(Row::decode(row.key(), row.encode()), Ok(row));
    assert_eq!(ClusterMap::decode(map.encode()).unwrap(), map);
    for (change, words) in [
        (ConsumerChange::Create(request), format!("1 text:k text:k {settings}")),
        (ConsumerChange::SetPaused { id, is_paused: true }, "2 u64:7 1".to_owned()),
        (ConsumerChange::Reset { id, start: Start::Begin }, "3 u64:7 2".to_owned()),
        (ConsumerChange::Drop { id }, "4 u64:7".to_owned()),
        (ConsumerChange::SetDeadLetter { id, keyspace: "k".to_owned() }, "5 u64:7 text:k".to_owned()),
        (ConsumerChange::SetBacklogPolicy { id, policy: BacklogPolicy::Lose }, "6 u64:7 1".to_owned()),
        (ConsumerChange::SetTable { id, run: 9, table: "t".to_owned() }, "7 u64:7 u64:9 text:t".to_owned()),
    ] {
        let message = MetadataRequest::DryRun(MetadataCommand::Consumer(change));
        assert_eq!(message.encode(), golden(&format!("2 2 29 {words}")));
        assert_eq!(MetadataRequest::decode(message.encode()), Ok(message));
    }
}

#[test]
fn finalizing_makes_older_consumers_refuse_and_a_later_choice_stays() {
    let mut map = new_map();
    map.feature_version = ClusterVersion(6);
    let id = add(&mut map, ConsumerRequest { when_full: BacklogPolicy::Lose, ..request("c", "k") }).id;
    let lose = MetadataCommand::Consumer(ConsumerChange::SetBacklogPolicy { id, policy: BacklogPolicy::Lose });
    assert_refused(&map, &lose, "feature version 7");
    let finalize = MetadataCommand::RaiseFeatureVersion { feature_version: None };
    run(&mut map, &finalize);
    assert_eq!(map.consumers[&id].when_full, BacklogPolicy::Refuse);
    run(&mut map, &lose);
    run(&mut map, &finalize);
    assert_eq!(map.consumers[&id].when_full, BacklogPolicy::Lose);
}

#[test]
fn another_table_starts_one_new_run_with_a_scan() {
    let mut map = new_map();
    let first = add(&mut map, ConsumerRequest { start: Start::Initial, ..with_sink("c", "k", SinkKind::Postgres) });
    let mut set = |run_id: u64, table: &str| {
        let change = ConsumerChange::SetTable { id: first.id, run: run_id, table: table.to_owned() };
        run(&mut map, &MetadataCommand::Consumer(change));
        map.consumers[&first.id].clone()
    };
    assert_eq!(set(first.run, "a").run, first.run);
    let second = set(first.run, "b");
    assert!(second.run > first.run && second.start == Start::Initial, "{second:?}");
    assert_eq!(set(first.run, "a"), second, "the request of an earlier run is late");
    assert_eq!(set(second.run, "b"), second);
}
