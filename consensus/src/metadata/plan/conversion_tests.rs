//! Tests of the plans that convert keyspaces, and of the other plans when they meet a conversion.

use super::{
    keyspace_spec::CLUSTER_SHARDS_MAX,
    plan,
    split_tests::{
        self, FIRST, KEYSPACE, alter, assert_refused, cluster_with, create, operate, report_ready, run, with_layout,
        with_mode,
    },
    zones::tests::by_zone,
};
use crate::metadata::{
    ClusterMap, ConsumerChange, ConsumerRequest, ConversionEnd, ConversionPreview, ConversionStep, ConvertCommand,
    DropCommand, KeyspaceRow, KeyspaceSpec, LayoutSpec, LostSplit, MetadataCommand, NodeState, OperatorSpec,
    Predecessor, Recovery, Region, ShardRow, SinkRef, SplitCommand, SplitMode,
    model::settings_of,
    preview_conversion,
    scheduler::{
        ClusterStats, balance,
        tests::{ENABLED, add_node, apply_command, cluster, run_to_completion},
    },
};
use kvorum_api::{
    KeyspaceId, MergeRule, Mode, NodeId, ReadLevel, ReplicaId, ShardId, Sharding, Stamp, WriteAck,
    consumer::{ConsumerSpec, SinkKind},
};
use kvorum_storage::{
    command::ChangeImages,
    fence::{Fence, FenceLevel},
};
use proptest::{collection::vec, prelude::*};
use std::collections::BTreeSet;

/// The target of the first conversion.
const TARGET: KeyspaceId = KeyspaceId(2);

fn to(mode: Mode) -> KeyspaceSpec {
    KeyspaceSpec { mode: Some(mode), ..KeyspaceSpec::default() }
}

fn hashed(shards: u32) -> KeyspaceSpec {
    KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(shards), ..KeyspaceSpec::default() }
}

fn plain() -> ClusterMap {
    cluster_with(&[0, 0, 0], KeyspaceSpec { images: Some(ChangeImages::New), ..KeyspaceSpec::default() })
}

fn named(map: &ClusterMap) -> &KeyspaceRow {
    map.keyspace("k").unwrap()
}

fn fence(map: &ClusterMap, keyspace: KeyspaceId) -> Fence {
    settings_of(map, &map.keyspaces[&keyspace], map.shards_of(keyspace)[0]).fence
}

fn begin(source: KeyspaceId, spec: KeyspaceSpec) -> MetadataCommand {
    MetadataCommand::Convert(ConvertCommand::Begin { source, spec: Box::new(spec), rate: 0, pause_ms_max: 0 })
}

fn swap(step: ConversionStep) -> ConvertCommand {
    ConvertCommand::Swap { step, floor: Stamp(7), keep_ms: 0, pause_ms: 9 }
}

fn cancel(first_target: KeyspaceId) -> MetadataCommand {
    MetadataCommand::Convert(ConvertCommand::Cancel { first_target, why: "why".to_owned() })
}

fn read_only(is_read_only: bool) -> MetadataCommand {
    MetadataCommand::Convert(ConvertCommand::SetReadOnly { name: "k".to_owned(), is_read_only })
}

fn index() -> MetadataCommand {
    MetadataCommand::CreateIndex { keyspace: "k".to_owned(), field: "f".to_owned(), kind: "int".to_owned() }
}

fn bound() -> MetadataCommand {
    MetadataCommand::ConfigureBound { name: "k".to_owned(), bytes_max: Some(4 << 20), default_ttl_ms: Some(60_000) }
}

fn history() -> MetadataCommand {
    MetadataCommand::ConfigureHistory { name: "k".to_owned(), keep_ms: Some(60_000), bytes_max: None }
}

fn consumer() -> MetadataCommand {
    MetadataCommand::Consumer(ConsumerChange::Create(ConsumerRequest::new(&ConsumerSpec::new("c", "k"), None)))
}

fn recover(metadata: Vec<(ReplicaId, NodeId)>) -> MetadataCommand {
    MetadataCommand::Recover(Box::new(Recovery { metadata, ..Recovery::default() }))
}

/// Has the keyspaces `k` and `other`, with one shard each.
fn with_other() -> ClusterMap {
    let mut map = plain();
    let spec = KeyspaceSpec { images: Some(ChangeImages::New), ..KeyspaceSpec::default() };
    run(&mut map, &MetadataCommand::CreateKeyspace { name: "other".to_owned(), spec });
    report_ready(&mut map);
    map
}

#[track_caller]
fn assert_not_convertible(map: &ClusterMap, spec: KeyspaceSpec, words: &str) {
    let source = named(map).id;
    let error = preview_conversion(map, source, &spec, 0).unwrap_err().to_string();
    assert!(error.contains(words), "{error:?} lacks {words:?}");
    assert_refused(map, &begin(source, spec), words);
}

fn begin_drop() -> MetadataCommand {
    MetadataCommand::Drop(DropCommand::Begin { name: "k".to_owned() })
}

/// The command for the current step.
fn next(map: &ClusterMap, command: fn(ConversionStep) -> ConvertCommand) -> MetadataCommand {
    MetadataCommand::Convert(command(named(map).conversion_step().unwrap()))
}

fn take(map: &mut ClusterMap, command: fn(ConversionStep) -> ConvertCommand) {
    let command = next(map, command);
    run(map, &command);
    assert_refused(map, &command, "another step");
}

fn run_twice(map: &mut ClusterMap, command: &MetadataCommand) {
    run(map, command);
    assert_eq!(plan(map, command, 2, &BTreeSet::new()).unwrap().edits, []);
}

fn pause(map: &mut ClusterMap, spec: KeyspaceSpec) {
    let source = named(map).id;
    run_twice(map, &begin(source, spec));
    report_ready(map);
    take(map, ConvertCommand::Pause);
}

fn convert(map: &mut ClusterMap, spec: KeyspaceSpec) -> KeyspaceRow {
    pause(map, spec);
    take(map, swap);
    named(map).clone()
}

#[test]
fn swap_gives_the_target_the_name_and_the_settings() {
    let mut map = plain();
    let protect = MetadataCommand::Drop(DropCommand::Protect { name: "k".to_owned(), is_protected: true });
    run(&mut map, &MetadataCommand::Batch(vec![index(), bound(), protect]));
    run_twice(&mut map, &read_only(true));
    assert_eq!(fence(&map, KEYSPACE), Fence::new(1, FenceLevel::ReadOnly));
    let ConversionPreview { target: hidden, shards, purged } =
        preview_conversion(&map, KEYSPACE, &hashed(2), 0).unwrap();
    assert_eq!(purged, 0);
    assert_eq!((hidden.options.bound.bytes_max, hidden.options.bound.default_ttl_ms), (0, 60_000));
    assert!(shards.iter().all(|row| row.epoch == 2));

    pause(&mut map, hashed(2));
    assert!(named(&map).is_paused() && map.keyspace(&hidden.name).is_none());
    assert_eq!(fence(&map, TARGET), Fence::default());
    take(&mut map, swap);
    let closed = Fence::new(3, FenceLevel::Closed);
    assert_eq!((fence(&map, KEYSPACE), fence(&map, TARGET)), (closed, Fence::new(4, FenceLevel::ReadOnly)));
    let row = named(&map);
    assert_eq!((row.id, row.origin(), row.images), (TARGET, KEYSPACE, ChangeImages::New));
    let options = &row.options;
    assert!(options.drop.is_protected && !options.is_restoring && !row.is_converting());
    assert_eq!((options.indexes.len(), options.bound.bytes_max), (1, 4 << 20));
    assert!(options.bound.changed_ms > hidden.options.bound.changed_ms);
    assert_eq!(options.convert.predecessors, [Predecessor { keyspace: KEYSPACE, fence: closed, floor: Stamp(7) }]);
    assert_eq!(options.convert.last, Some(ConversionEnd { first_target: TARGET, cancelled: None, pause_ms: 9 }));
    assert_eq!(plan(&map, &cancel(TARGET), 1, &BTreeSet::new()).unwrap().edits, []);
    assert_refused(&map, &begin(KEYSPACE, hashed(2)), "it was converted");
}

#[test]
fn target_inherits_what_its_mode_can_have() {
    let spec = KeyspaceSpec { split_at: vec!["m".into()], has_leases: Some(true), ..with_mode(SplitMode::Auto) };
    let mut map = cluster_with(&[0, 0, 1, 1], spec);
    let row = convert(&mut map, to(Mode::Ap));
    assert_eq!(map.ranges_of(row.id), map.ranges_of(KEYSPACE));
    assert_eq!((row.read_level, row.has_leases, row.options.layout.split), (ReadLevel::Quorum, false, SplitMode::Off));
    assert!(row.options.ap_changelog);

    let mut spec = KeyspaceSpec { write_ack: Some(WriteAck::LocalQuorum), ..by_zone(&[("z0", 2), ("z1", 2)]) };
    spec.options.reads_locally = Some(true);
    spec.options.is_resident = Some(true);
    let zones = convert(&mut map, spec).options.zones;
    let row = convert(&mut map, hashed(3));
    assert_eq!((row.replicas, row.write_ack, &row.options.zones), (4, WriteAck::LocalQuorum, &zones));
    assert!(row.options.convert.was_cp);

    let row = convert(&mut map, to(Mode::Cp));
    assert_eq!((row.replicas, row.read_level, map.shard_count(row.id)), (3, ReadLevel::Linearizable, 3));
    let row = convert(&mut map, KeyspaceSpec { sharding: Some(Sharding::Range), ..KeyspaceSpec::default() });
    assert_eq!((map.shard_count(row.id), row.origin(), row.options.convert.predecessors.len()), (1, KEYSPACE, 2));
    assert!(row.options.zones.is_resident);
}

#[test]
fn chosen_read_level_survives_a_round_trip_and_a_default_does_not() {
    for level in [ReadLevel::Session, ReadLevel::Bounded(std::time::Duration::from_millis(200))] {
        let mut map = cluster_with(&[0], KeyspaceSpec { read_level: Some(level), ..KeyspaceSpec::default() });
        map.feature_version.0 = 7;
        for mode in [Mode::Ap, Mode::Cp] {
            assert_eq!(convert(&mut map, to(mode)).read_level, level);
        }
    }
    let mut map = cluster_with(&[0], KeyspaceSpec { write_ack: Some(WriteAck::One), ..to(Mode::Ap) });
    map.feature_version.0 = 7;
    assert_eq!(convert(&mut map, to(Mode::Cp)).read_level, ReadLevel::Linearizable);
}

#[test]
fn first_claim_of_a_node_stays_until_the_target_is_replaced() {
    let mut map = plain();
    let node = NodeId(1);
    let claim = |boot_nonce| MetadataCommand::Convert(ConvertCommand::Claim { target: TARGET, node, boot_nonce });
    let claimed = |map: &ClusterMap| named(map).options.convert.conversion.as_ref().unwrap().claims.get(&node).copied();
    run(&mut map, &begin(KEYSPACE, hashed(2)));
    run_twice(&mut map, &claim(7));
    assert_eq!(plan(&map, &claim(8), 2, &BTreeSet::new()).unwrap().edits, []);
    assert_eq!(claimed(&map), Some(7));
    take(&mut map, ConvertCommand::Restart);
    assert_eq!(plan(&map, &claim(7), 2, &BTreeSet::new()).unwrap().edits, []);
    assert_eq!(claimed(&map), None);
}

#[test]
fn source_that_reopened_is_not_swapped() {
    let mut map = plain();
    pause(&mut map, hashed(2));
    let late = next(&map, swap);
    assert_refused(&map, &next(&map, ConvertCommand::Pause), "another step");
    take(&mut map, ConvertCommand::Resume);
    assert_refused(&map, &next(&map, swap), "another step");
    take(&mut map, ConvertCommand::Pause);
    assert_refused(&map, &late, "another step");

    take(&mut map, ConvertCommand::Restart);
    let conversion = named(&map).options.convert.conversion.clone().unwrap();
    assert_eq!((conversion.pauses, conversion.restarts, map.shard_count(conversion.target)), (2, 1, 2));
    assert!(!named(&map).is_paused() && !map.keyspaces.contains_key(&TARGET));
    assert_eq!(plan(&map, &begin(KEYSPACE, hashed(2)), 1, &BTreeSet::new()).unwrap().keyspace, Some(TARGET));

    take(&mut map, ConvertCommand::Pause);
    let late = next(&map, swap);
    run_twice(&mut map, &cancel(TARGET));
    assert_refused(&map, &late, "another step");
    assert_eq!((map.keyspaces.len(), map.shards.len(), fence(&map, KEYSPACE)), (1, 1, Fence::new(7, FenceLevel::Open)));
}

#[test]
fn keyspace_that_cannot_be_converted_is_refused() {
    let regions = Some(vec![Region { prefix: "eu/".into(), zones: vec!["z0".to_owned()] }]);
    let moving = operate(FIRST, OperatorSpec::Move { from: NodeId(1), to: NodeId(4) });
    for (before, spec, words) in [
        (index(), to(Mode::Ap), "has an index"),
        (bound(), to(Mode::Ap), "has a bound"),
        (bound(), hashed(4_096), "fewer shards"),
        (history(), hashed(2), "keeps history"),
        (consumer(), hashed(2), "consumer drop c"),
        (begin_drop(), hashed(2), "is being dropped"),
        (moving, hashed(2), "is under way"),
        (alter(with_layout(LayoutSpec { regions, ..LayoutSpec::default() })), hashed(2), "sharded by range"),
        (begin(KEYSPACE, hashed(3)), hashed(2), "is being converted"),
        (read_only(false), to(Mode::Cp), "nothing to convert"),
        (read_only(false), by_zone(&[("z0", 5)]), "ask for z0=4"),
        (read_only(false), KeyspaceSpec { merge: Some(MergeRule::Set), ..to(Mode::Ap) }, "keeps the merge rule"),
        (
            read_only(false),
            with_layout(LayoutSpec { keep_together: Some("/".into()), ..LayoutSpec::default() }),
            "need no copy",
        ),
        (read_only(false), KeyspaceSpec { interval_ms: Some(10), ..to(Mode::Ap) }, "keeps the durability"),
    ] {
        let mut map = plain();
        add_node(&mut map, 4, 0);
        run(&mut map, &before);
        assert_not_convertible(&map, spec, words);
    }
    for rule in [MergeRule::Siblings, MergeRule::Set] {
        let map = cluster_with(&[0], KeyspaceSpec { merge: Some(rule), ..to(Mode::Ap) });
        assert_refused(&map, &begin(KEYSPACE, to(Mode::Cp)), "keep --mode ap");
    }
    let command = begin(KEYSPACE, hashed(2));
    let error = plan(&plain(), &command, 1, &BTreeSet::from([NodeId(3)])).unwrap_err();
    assert!(error.to_string().contains("node 3 does not answer"), "{error}");
    let mut map = cluster(&[0], &[]);
    run(&mut map, &create(KeyspaceSpec::default()));
    assert_refused(&map, &command, "still being created");
}

#[test]
fn dead_letters_and_a_conversion_exclude_each_other() {
    let mut request = ConsumerRequest::new(&ConsumerSpec::new("c", "other"), None);
    request.sink = Some(SinkRef { name: "s".to_owned(), kind: SinkKind::Webhook });
    request.dead_letter = Some("k".to_owned());
    let add_consumer = MetadataCommand::Consumer(ConsumerChange::Create(request));
    let mut map = with_other();
    run(&mut map, &add_consumer);
    assert_not_convertible(&map, hashed(2), "consumer \"c\" keeps its dead letters in keyspace \"k\"");

    let id = map.consumer("c").unwrap().id;
    run(&mut map, &MetadataCommand::Consumer(ConsumerChange::Drop { id }));
    run(&mut map, &begin(KEYSPACE, hashed(2)));
    assert_refused(&map, &add_consumer, "keyspace \"k\" is being converted");
}

#[test]
fn conversion_is_refused_until_a_restore_has_finished() {
    let mut spec = KeyspaceSpec::default();
    spec.options.is_restoring = true;
    let mut map = cluster_with(&[0], spec);
    assert_not_convertible(&map, hashed(2), "is being restored");
    run(&mut map, &MetadataCommand::FinishRestore(KEYSPACE, "restored".to_owned()));
    run(&mut map, &begin(KEYSPACE, hashed(2)));
}

#[test]
fn source_and_predecessor_count_towards_the_shard_limit() {
    let mut map = with_other();
    let filler = map.shards[&ShardId(2)].clone();
    while map.shards.len() < CLUSTER_SHARDS_MAX - 2 {
        let shard = map.counters.next_shard;
        map.counters.next_shard = ShardId(shard.0 + 1);
        map.shards.insert(shard, ShardRow { shard, ..filler.clone() });
    }
    assert_not_convertible(&map, hashed(3), "ask for at most 2");
    let successor = convert(&mut map, hashed(2)).id;
    assert_not_convertible(&map, hashed(1), "ask for at most 0");

    run(&mut map, &MetadataCommand::Convert(ConvertCommand::Forget { predecessor: KEYSPACE }));
    assert_eq!(preview_conversion(&map, successor, &hashed(1), 0).unwrap().purged, 1);
    run(&mut map, &begin(successor, hashed(1)));
    assert_eq!(map.shards.len(), CLUSTER_SHARDS_MAX);
    assert!(!map.keyspaces.contains_key(&KEYSPACE));
}

#[test]
fn long_pause_is_refused_for_a_new_and_a_running_conversion() {
    let with_pause = |pause_ms_max| {
        let spec = Box::new(hashed(2));
        MetadataCommand::Convert(ConvertCommand::Begin { source: KEYSPACE, spec, rate: 0, pause_ms_max })
    };
    let mut map = plain();
    for (given, recorded) in [(0, 1_500), (600_000, 600_000), (0, 600_000)] {
        assert_refused(&map, &with_pause(600_001), "a shorter --pause-max");
        run(&mut map, &with_pause(given));
        assert_eq!(named(&map).options.convert.conversion.as_ref().unwrap().pause_ms_max, recorded);
        assert_eq!(fence(&map, KEYSPACE), Fence::new(1, FenceLevel::Open));
    }
}

#[test]
fn restoring_a_lost_split_cancels_it() {
    let mut map = plain();
    run(&mut map, &recover(vec![(ReplicaId(999), NodeId(1))]));
    pause(&mut map, hashed(2));
    let late = next(&map, swap);
    let children = [2, 3].map(|id| (ShardId(id), vec![(ReplicaId(100 + id), NodeId(1))])).to_vec();
    let split = LostSplit { shard: FIRST, at: "m".into(), children };
    run_twice(&mut map, &MetadataCommand::Split(SplitCommand::Restore(split)));
    assert_eq!((map.keyspaces.len(), map.shard_count(KEYSPACE)), (1, 2));
    assert!(fence(&map, KEYSPACE).is_open());
    assert_refused(&map, &late, "another step");
}

#[test]
fn shards_and_settings_stay_until_the_conversion_ends() {
    let mut map = plain();
    pause(&mut map, hashed(8));
    add_node(&mut map, 4, 0);
    let shard = map.shards_of(TARGET)[0].shard;
    let away = OperatorSpec::Move { from: NodeId(1), to: NodeId(4) };
    for command in [
        alter(with_mode(SplitMode::Auto)),
        index(),
        bound(),
        history(),
        consumer(),
        read_only(true),
        begin_drop(),
        MetadataCommand::DropKeyspace { name: "k".to_owned() },
        MetadataCommand::FinishRestore(TARGET, "other".to_owned()),
        operate(FIRST, away),
        operate(shard, away),
        split_tests::begin(FIRST, b"m"),
        begin(TARGET, hashed(2)),
    ] {
        assert_refused(&map, &command, "keyspace \"k\" is being converted");
    }
    run(&mut map, &operate(FIRST, OperatorSpec::Lead(NodeId(2))));
    let stats = ClusterStats::default();
    assert_eq!(run_to_completion(&mut map, &stats, ENABLED), 0);
    run(&mut map, &MetadataCommand::SetNodeState { node: NodeId(1), state: NodeState::Draining });
    run_to_completion(&mut map, &stats, ENABLED);
    assert!(balance(&map, &stats, ENABLED).blocked[0].contains("is being converted"));
    take(&mut map, swap);
    run_to_completion(&mut map, &stats, ENABLED);
    assert!(!map.holders().contains(&NodeId(1)));
}

#[test]
fn forgetting_a_node_and_unsafe_recovery_cancel_it() {
    for (command, epoch) in [
        (MetadataCommand::SetNodeState { node: NodeId(3), state: NodeState::Forgetting }, 3),
        (recover(Vec::new()), 3),
        (recover(vec![(ReplicaId(999), NodeId(1))]), (1 << 20) + 3),
    ] {
        let mut map = plain();
        pause(&mut map, hashed(2));
        add_node(&mut map, 4, 0);
        apply_command(&mut map, &command, &BTreeSet::from([NodeId(3)]));
        assert_eq!((map.shards.len(), fence(&map, KEYSPACE)), (1, Fence::new(epoch, FenceLevel::Open)));
        assert!(named(&map).options.convert.last.as_ref().unwrap().cancelled.is_some());
    }
}

#[test]
fn predecessor_stays_closed_until_it_is_forgotten() {
    let mut map = plain();
    convert(&mut map, hashed(2));
    let id = map.keyspaces[&KEYSPACE].drop_id();
    let undrop = MetadataCommand::Drop(DropCommand::Undrop { id, name: "old".to_owned() });
    assert_refused(&map, &undrop, "still answer retries");
    assert_refused(&map, &MetadataCommand::Drop(DropCommand::CountDown(vec![(id, 0)])), "still answer retries");
    assert_eq!(map.purgeable_keyspaces().count(), 0);

    let mut dropped = map.clone();
    run(&mut dropped, &begin_drop());
    let successor = named(&dropped).drop_id();
    run(&mut dropped, &MetadataCommand::Drop(DropCommand::Finish { id: successor, keep_ms: 9, is_forced: false }));
    run(&mut dropped, &MetadataCommand::Drop(DropCommand::CountDown(vec![(id, 0), (successor, 0)])));
    assert!(dropped.keyspaces.is_empty());

    run_twice(&mut map, &MetadataCommand::Convert(ConvertCommand::Forget { predecessor: KEYSPACE }));
    run_twice(&mut map, &undrop);
    assert_eq!(fence(&map, KEYSPACE), Fence::new(3, FenceLevel::Open));
}

proptest! {
    #[test]
    fn late_and_repeated_commands_keep_the_map_consistent(picks in vec(0..14_usize, 1..40)) {
        let mut map = plain();
        let mut sent = Vec::new();
        for pick in picks {
            let before = named(&map).clone();
            let other = if before.mode == Mode::Cp { Mode::Ap } else { Mode::Cp };
            sent.extend([begin(before.id, to(other)), read_only(!before.options.convert.is_read_only)]);
            if let Some(conversion) = &before.options.convert.conversion {
                sent.extend([cancel(conversion.first_target), next(&map, ConvertCommand::Restart)]);
                sent.extend([next(&map, ConvertCommand::Pause), next(&map, ConvertCommand::Resume), next(&map, swap)]);
            }
            let command = &sent[sent.len() - 1 - pick % sent.len()];
            if plan(&map, command, 1, &BTreeSet::new()).is_ok() {
                run(&mut map, command);
                report_ready(&mut map);
            }
            let after = named(&map);
            prop_assert!(after.options.convert.fence >= before.options.convert.fence);
            prop_assert!(after.id == before.id || before.is_paused());
            prop_assert_eq!(after.is_paused(), after.options.convert.fence.is_closed());
            for row in map.keyspaces.values().filter(|row| row.id != after.id) {
                let is_target = after.conversion_step().is_some_and(|step| step.target == row.id);
                prop_assert!(is_target || (row.is_dropped() && row.options.convert.fence.is_closed()));
            }
        }
        prop_assert_eq!(ClusterMap::decode(map.encode()).unwrap(), map);
    }
}
