//! Tests of the plans that split shards, and of the other plans when they meet a split.

use super::{keyspace_spec::CLUSTER_SHARDS_MAX, plan};
use crate::metadata::{
    ClusterMap, DropCommand, KeyspaceSpec, LayoutSpec, MetadataCommand, NodeState, OperatorResult, OperatorSpec,
    OperatorState, OptionsSpec, Origin, RecoveredShard, Recovery, RecoveryRow, ShardRow, ShardStage, SplitCommand,
    SplitMode, SplitNotice, SplitRequest, Task, check_split,
    model::settings_of,
    scheduler::tests::{apply_command, cluster},
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, LogPosition, Mode, NodeId, ReplicaId, ShardId, Sharding, placement::SHARDS_MAX};
use proptest::{collection::vec, prelude::*};
use std::collections::BTreeSet;

/// The first keyspace of a cluster, and its first shard.
pub(in crate::metadata) const KEYSPACE: KeyspaceId = KeyspaceId(1);
pub(in crate::metadata) const FIRST: ShardId = ShardId(1);

pub(in crate::metadata) fn run(map: &mut ClusterMap, command: &MetadataCommand) {
    apply_command(map, command, &BTreeSet::new());
}

#[track_caller]
pub(in crate::metadata) fn assert_refused(map: &ClusterMap, command: &MetadataCommand, words: &str) {
    let error = plan(map, command, 1, &BTreeSet::new()).unwrap_err().to_string();
    assert!(error.contains(words), "{error:?} lacks {words:?}");
}

pub(in crate::metadata) fn with_layout(layout: LayoutSpec) -> KeyspaceSpec {
    KeyspaceSpec { options: OptionsSpec { layout, ..OptionsSpec::default() }, ..KeyspaceSpec::default() }
}

pub(in crate::metadata) fn with_mode(mode: SplitMode) -> KeyspaceSpec {
    with_layout(LayoutSpec { split: Some(mode), ..LayoutSpec::default() })
}

pub(in crate::metadata) fn create(spec: KeyspaceSpec) -> MetadataCommand {
    MetadataCommand::CreateKeyspace { name: "k".to_owned(), spec }
}

pub(in crate::metadata) fn alter(spec: KeyspaceSpec) -> MetadataCommand {
    MetadataCommand::AlterKeyspace { name: "k".to_owned(), spec }
}

pub(in crate::metadata) fn operate(shard: ShardId, spec: OperatorSpec) -> MetadataCommand {
    MetadataCommand::Operate { shard, spec, origin: Origin::User, cause: String::new() }
}

/// A cluster with the keyspace `k`, whose shards are ready; `zones[n]` is the zone of node n + 1.
pub(in crate::metadata) fn cluster_with(zones: &[u64], spec: KeyspaceSpec) -> ClusterMap {
    let mut map = cluster(zones, &[]);
    run(&mut map, &create(spec));
    report_ready(&mut map);
    map
}

pub(in crate::metadata) fn report_ready(map: &mut ClusterMap) {
    let shards = map.shards.keys().copied().collect();
    run(map, &MetadataCommand::ShardsReady { shards });
}

pub(in crate::metadata) fn begin(shard: ShardId, at: &[u8]) -> MetadataCommand {
    let at = Some(Bytes::copy_from_slice(at));
    MetadataCommand::Split(SplitCommand::Begin(SplitRequest { shard, at, origin: Origin::User, cause: String::new() }))
}

pub(in crate::metadata) fn end(map: &mut ClusterMap, shard: ShardId, result: OperatorResult) {
    let operator = map.operator_of(shard).unwrap().id;
    run(map, &MetadataCommand::OperatorEnded { operator, result });
}

/// Takes a split up to ready children.
pub(in crate::metadata) fn split(map: &mut ClusterMap, shard: ShardId, at: &[u8]) -> [ShardId; 2] {
    run(map, &begin(shard, at));
    end(map, shard, OperatorResult::Done);
    report_ready(map);
    map.splits[&shard].children
}

fn splittable() -> ClusterMap {
    cluster_with(&[0, 0, 0], with_mode(SplitMode::Manual))
}

fn hashed(shards: u32) -> ClusterMap {
    let spec = KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(shards), ..with_mode(SplitMode::Manual) };
    cluster_with(&[0, 0, 0], spec)
}

fn planned() -> (ClusterMap, [ShardId; 2]) {
    let mut map = splittable();
    run(&mut map, &begin(FIRST, b"m"));
    let children = map.shards[&FIRST].children.unwrap();
    (map, children)
}

fn remove(shard: ShardId) -> MetadataCommand {
    MetadataCommand::Split(SplitCommand::RemoveParent(shard))
}

fn ids(rows: Vec<&ShardRow>) -> Vec<ShardId> {
    rows.into_iter().map(|row| row.shard).collect()
}

fn stages(map: &ClusterMap) -> Vec<ShardStage> {
    map.shards.values().map(|row| row.stage).collect()
}

#[test]
fn children_are_planned_on_the_nodes_of_the_parent_and_serve_only_after_the_seal() {
    let (mut map, children) = planned();
    let parent = map.shards[&FIRST].clone();
    assert_eq!(map.operator_of(FIRST).unwrap().task, Task::Split { children });
    let [low, high] = map.pending_children(FIRST).unwrap();
    assert_eq!((low.range.end.as_deref(), &high.range.start[..]), (Some(&b"m"[..]), &b"m"[..]));
    for child in [low, high] {
        assert_eq!((child.epoch, child.incarnation, child.parent), (2, 1, Some(FIRST)));
        assert_eq!(child.preferred_leader, parent.preferred_leader);
        for replica in &parent.replicas {
            assert!(map.replica_on(child.shard, replica.node).unwrap() > replica.replica);
        }
    }
    report_ready(&mut map);
    assert_eq!(stages(&map), [ShardStage::Ready, ShardStage::Pending, ShardStage::Pending]);
    assert_eq!(ids(map.shards_of(KEYSPACE)), [FIRST]);

    let foreseen = map.after_seal(FIRST).unwrap();
    end(&mut map, FIRST, OperatorResult::Done);
    assert_eq!((&foreseen.shards, &foreseen.keyspaces), (&map.shards, &map.keyspaces));
    assert_eq!(stages(&map), [ShardStage::Retired, ShardStage::Starting, ShardStage::Starting]);
    assert_eq!(ids(map.shards_of(KEYSPACE)), children);
    assert_eq!(map.shard_of(KEYSPACE, &Bytes::from("m")).unwrap().shard, children[1]);
    assert!(map.operator_of(FIRST).is_none() && map.after_seal(FIRST).is_none());
    assert_eq!(ClusterMap::decode(map.encode()).unwrap(), map);
}

#[test]
fn only_the_result_of_the_operator_removes_the_children() {
    let (mut map, children) = planned();
    let operator = map.operator_of(FIRST).unwrap().id;
    run(&mut map, &MetadataCommand::CancelOperator { operator });
    assert!(map.pending_children(FIRST).is_some());

    let mut too_late = map.clone();
    end(&mut too_late, FIRST, OperatorResult::Done);
    assert_eq!(ids(too_late.shards_of(KEYSPACE)), children);

    end(&mut map, FIRST, OperatorResult::Cancelled);
    assert_eq!(map.shards, splittable().shards);
    run(&mut map, &begin(FIRST, b"t"));
    assert!(map.shards[&FIRST].children.unwrap()[0] > children[1], "ids are not reused");
    let late = MetadataCommand::OperatorEnded { operator, result: OperatorResult::Done };
    assert!(plan(&map, &late, 1, &BTreeSet::new()).unwrap().edits.is_empty());
}

#[test]
fn nothing_moves_or_leaves_until_both_children_are_ready() {
    let (mut map, [low, high]) = planned();
    let lead = |shard| operate(shard, OperatorSpec::Lead(NodeId(2)));
    assert_refused(&map, &lead(FIRST), "split into shards 2 and 3");
    assert_refused(&map, &lead(low), "still under way");
    assert_refused(&map, &remove(FIRST), "only a retired shard");
    end(&mut map, FIRST, OperatorResult::Done);
    run(&mut map, &MetadataCommand::ShardsReady { shards: vec![low] });
    assert_refused(&map, &lead(FIRST), "still starting");
    assert_refused(&map, &remove(FIRST), "still starting");
    assert_refused(&map, &begin(high, b"t"), "still under way");
    report_ready(&mut map);
    run(&mut map, &lead(FIRST));
    assert_refused(&map, &remove(FIRST), "is under way");
}

#[test]
fn lineage_outlives_the_rows_of_parents_which_leave_oldest_first() {
    let mut map = splittable();
    let [low, high] = split(&mut map, FIRST, b"m");
    let [first, second] = split(&mut map, low, b"c");
    assert_eq!(ids(map.retired_ancestors(second)), [FIRST, low]);
    assert_refused(&map, &remove(low), "only after its ancestor 1");
    for parent in [FIRST, low, low] {
        run(&mut map, &remove(parent));
    }
    assert_eq!(stages(&map), [ShardStage::Ready; 3]);
    assert_eq!(ids(map.serving_descendants(FIRST)), [first, second, high]);
    assert_eq!(map.ancestors_of(second), [low, FIRST]);
    assert_eq!(map.extent_of(low).unwrap().1.end, Some(Bytes::from("m")));
    assert!(map.was_split(low) && !map.was_split(high) && !map.was_split(ShardId(99)));
    assert!(map.serving_descendants(ShardId(99)).is_empty());
    assert_refused(&map, &begin(low, b"d"), "take one of shards 4, 5");
}

#[test]
fn bad_splits_are_refused_with_the_reason() {
    let mut map = splittable();
    let [low, high] = split(&mut map, FIRST, b"m");
    assert_refused(&map, &begin(low, b"m"), "outside shard 2, which runs from \"\" up to \"m\"");
    assert_refused(&map, &begin(high, b"a"), "outside shard 3");
    assert_refused(&map, &begin(high, b"m"), "would be empty");
    assert_refused(&map, &begin(high, &vec![b'x'; 1 << 16]), "the limit of a key");
    assert_refused(&map, &begin(ShardId(0), b"a"), "holds the metadata");
    assert_refused(&map, &begin(ShardId(99), b"a"), "kvctl shard list");
    assert!(check_split(&map, low, None, &BTreeSet::new()).unwrap_err().to_string().contains("give the first key"));
    let two_down = BTreeSet::from([NodeId(1), NodeId(2)]);
    assert!(plan(&map, &begin(low, b"c"), 1, &two_down).unwrap_err().to_string().contains("1, 2 do not answer"));
    map.keyspaces.get_mut(&KEYSPACE).unwrap().options.is_restoring = true;
    assert_refused(&map, &begin(low, b"c"), "being restored");

    let ap = cluster_with(&[0], KeyspaceSpec { mode: Some(Mode::Ap), ..KeyspaceSpec::default() });
    assert_refused(&ap, &begin(FIRST, b"m"), "do not split");
    assert_refused(&ap, &MetadataCommand::Split(SplitCommand::Allow(KEYSPACE)), "do not split");
}

#[test]
fn shard_limits_count_splits_that_are_under_way() {
    let spec =
        KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(SHARDS_MAX - 1), ..with_mode(SplitMode::Manual) };
    let mut map = cluster_with(&[0], spec);
    let mut full = map.clone();
    run(&mut map, &begin(FIRST, &[0, 8]));
    assert_refused(&map, &begin(ShardId(2), &[0, 24]), "4097 shards, the limit is 4096");

    let other = ShardRow { keyspace: KeyspaceId(9), ..full.shards[&FIRST].clone() };
    for id in full.shards.len()..CLUSTER_SHARDS_MAX - 1 {
        let shard = ShardId(id as u64 + 1);
        full.shards.insert(shard, ShardRow { shard, ..other.clone() });
    }
    assert_refused(&full, &begin(FIRST, &[0, 8]), "drop a keyspace");
}

#[test]
fn hash_shards_split_at_a_position_and_by_default_in_the_middle() {
    let mut map = hashed(2);
    assert_eq!(check_split(&map, ShardId(2), None, &BTreeSet::new()).unwrap(), [0xc0, 0][..]);
    assert_refused(&map, &begin(FIRST, &[0x80, 0]), "from 0001 to 7fff");
    assert_refused(&map, &begin(FIRST, b"\0\0key"), "from 0001 to 7fff");
    let [low, high] = split(&mut map, FIRST, b"\0\x01key");
    assert_eq!(map.shards[&high].range.start, [0, 1][..]);
    assert_refused(&map, &begin(low, &[0, 0, 7]), "a single hash position");
}

#[test]
fn first_split_waits_until_the_nodes_know_that_the_keyspace_may_split() {
    let mut map = cluster_with(&[0, 0, 0], KeyspaceSpec::default());
    let notice = |map: &ClusterMap| map.keyspaces[&KEYSPACE].options.layout.notice;
    let confirm = |serial| MetadataCommand::Split(SplitCommand::Confirm { keyspace: KEYSPACE, serial });
    let one_down = BTreeSet::from([NodeId(3)]);
    assert_refused(&map, &begin(FIRST, b"m"), "not every node knows");
    assert!(plan(&map, &begin(FIRST, b"m"), 1, &one_down).unwrap_err().to_string().contains("node 3 does not answer"));
    let several = super::split::notice_not_received(&map.keyspaces[&KEYSPACE], &[NodeId(2), NodeId(4)]);
    assert!(several.to_string().contains("nodes 2, 4 do not answer: start them"), "{several}");

    run(&mut map, &alter(with_mode(SplitMode::Auto)));
    let SplitNotice::Given(withdrawn) = notice(&map) else { panic!("no notice") };
    run(&mut map, &alter(with_mode(SplitMode::Off)));
    assert_eq!(notice(&map), SplitNotice::None);
    run(&mut map, &MetadataCommand::Split(SplitCommand::Allow(KEYSPACE)));
    assert_eq!(map.keyspaces[&KEYSPACE].options.layout.split, SplitMode::Manual);
    run(&mut map, &confirm(withdrawn));
    let SplitNotice::Given(serial) = notice(&map) else { panic!("an old confirmation counted") };
    run(&mut map, &confirm(serial));
    apply_command(&mut map, &begin(FIRST, b"m"), &one_down);

    run(&mut map, &alter(with_mode(SplitMode::Off)));
    assert_eq!(notice(&map), SplitNotice::Known, "tokens may name a child for ever");
}

#[test]
fn drop_cancels_a_running_split_and_purge_leaves_no_row() {
    let mut map = splittable();
    let [low, high] = split(&mut map, FIRST, b"m");
    run(&mut map, &begin(low, b"c"));
    run(&mut map, &MetadataCommand::Drop(DropCommand::Begin { name: "k".to_owned() }));
    assert_eq!(map.operator_of(low).unwrap().state, OperatorState::Cancelling);
    assert_refused(&map, &begin(high, b"t"), "being dropped");

    let id = map.keyspaces[&KEYSPACE].drop_id();
    let finish = |keep_ms| MetadataCommand::Drop(DropCommand::Finish { id, keep_ms, is_forced: false });
    let mut undone = map.clone();
    run(&mut undone, &finish(1_000));
    assert_refused(&undone, &begin(high, b"t"), "kvctl keyspace undrop k");
    end(&mut undone, low, OperatorResult::Done);
    run(&mut undone, &MetadataCommand::Drop(DropCommand::Undrop { id, name: "k".to_owned() }));
    assert_eq!(undone.shard_count(KEYSPACE), 3);

    run(&mut map, &finish(0));
    assert!(map.shards.is_empty() && map.splits.is_empty() && map.operator_of(low).is_none());
}

#[test]
fn node_with_only_a_retired_replica_is_not_removed_yet() {
    let mut map = cluster_with(&[0, 0, 0, 0], KeyspaceSpec { replicas: Some(1), ..with_mode(SplitMode::Manual) });
    let node = map.shards[&FIRST].preferred_leader;
    assert_eq!(node, NodeId(1));
    for child in split(&mut map, FIRST, b"m") {
        run(&mut map, &operate(child, OperatorSpec::Move { from: node, to: NodeId(2) }));
        end(&mut map, child, OperatorResult::Done);
    }
    map.metadata.retain(|replica| replica.node != node);
    let forget = MetadataCommand::SetNodeState { node, state: NodeState::Forgetting };
    apply_command(&mut map, &forget, &BTreeSet::from([node]));
    assert!(map.nodes.contains_key(&node));
    run(&mut map, &remove(FIRST));
    apply_command(&mut map, &forget, &BTreeSet::from([node]));
    assert!(map.was_removed(node));
}

/// Limits the keyspace to 64 MiB, and its history to 32 MiB.
fn limit(map: &mut ClusterMap) {
    let name = "k".to_owned();
    run(map, &MetadataCommand::ConfigureBound { name: name.clone(), bytes_max: Some(64 << 20), default_ttl_ms: None });
    run(map, &MetadataCommand::ConfigureHistory { name, keep_ms: Some(1_000), bytes_max: Some(32 << 20) });
}

/// The shares of the bound and of the history, in MiB.
fn shares(map: &ClusterMap, rows: &[&ShardRow]) -> Vec<(u64, u64)> {
    let settings = rows.iter().map(|row| settings_of(map, &map.keyspaces[&KEYSPACE], row));
    settings.map(|settings| (settings.bounds.bytes_max >> 20, settings.history.bytes_max >> 20)).collect()
}

/// Release 0.1.0 recorded no shares for hash shards.
#[test]
fn hash_shards_without_recorded_shares_share_limits_by_their_width() {
    let mut map = hashed(2);
    limit(&mut map);
    split(&mut map, FIRST, &[0x20, 0]);
    let options = &mut map.keyspaces.get_mut(&KEYSPACE).unwrap().options;
    options.bound_shares.clear();
    options.history_shares.clear();
    assert_eq!(shares(&map, &map.shards_of(KEYSPACE)), [(8, 4), (24, 12), (32, 16)]);
    split(&mut map, ShardId(2), &[0x80, 1]);
    assert_eq!(shares(&map, &map.shards_of(KEYSPACE)), [(8, 4), (24, 12), (32, 8), (32, 8)]);
}

#[test]
fn both_halves_of_a_range_keep_the_share_of_their_parent() {
    let spec = KeyspaceSpec { split_at: vec!["m".into()], ..with_mode(SplitMode::Manual) };
    let mut map = cluster_with(&[0], spec);
    limit(&mut map);
    let divide = |map: &ClusterMap, shares: &[(ShardId, u64)]| MetadataCommand::ShareBound {
        keyspace: KEYSPACE,
        changed_ms: map.keyspaces[&KEYSPACE].options.bound.changed_ms,
        shares: shares.iter().map(|(shard, mib)| (*shard, mib << 20)).collect(),
    };
    let uneven = divide(&map, &[(FIRST, 40), (ShardId(2), 16)]);
    run(&mut map, &uneven);
    let before = map.keyspaces[&KEYSPACE].options.bound;
    run(&mut map, &begin(FIRST, b"c"));
    let outdated = divide(&map, &[(FIRST, 8), (ShardId(2), 56)]);
    run(&mut map, &outdated);
    assert_eq!(shares(&map, &map.pending_children(FIRST).unwrap()), [(40, 16), (40, 16)]);
    end(&mut map, FIRST, OperatorResult::Done);
    assert_refused(&map, &outdated, "every shard needs a share");
    assert_eq!(map.keyspaces[&KEYSPACE].options.bound, before, "newer settings would end the children's allowance");
    assert_eq!(shares(&map, &map.shards_of(KEYSPACE)), [(48, 8), (48, 8), (16, 16)]);
}

/// Recovers from the loss of nodes 2 and 3. Node 1 has a log of the shards in `survivors`.
fn recover(map: &mut ClusterMap, survivors: &[ShardId]) {
    let mut shards = Vec::new();
    for shard in map.shards.keys().copied() {
        let replica = map.replica_on(shard, NodeId(1)).unwrap();
        shards.push(RecoveredShard {
            shard,
            source: survivors.contains(&shard).then_some((replica, NodeId(1))),
            successor: ReplicaId(0),
            last: LogPosition { term: 1, index: 9 },
            committed: 9,
            written_ms: 1,
            voters: 3,
            lost: 2,
        });
    }
    let row = RecoveryRow { lost: [NodeId(2), NodeId(3)].into(), shards, ..RecoveryRow::default() };
    run(map, &MetadataCommand::Recover(Box::new(Recovery { row, ..Recovery::default() })));
}

#[test]
fn recovery_leaves_a_split_to_the_log_of_the_surviving_parent() {
    let (pending, [low, high]) = planned();
    for (result, expected) in [
        (OperatorResult::Cancelled, vec![ShardStage::Ready]),
        (OperatorResult::Done, vec![ShardStage::Retired, ShardStage::Starting, ShardStage::Starting]),
    ] {
        let mut map = pending.clone();
        recover(&mut map, &[FIRST, low, high]);
        assert_eq!(stages(&map), [ShardStage::Ready, ShardStage::Pending, ShardStage::Pending]);
        assert!(map.shards.values().all(|row| row.replicas.len() == 1));
        assert_eq!(map.operator_of(FIRST).unwrap().state, OperatorState::Cancelling);
        end(&mut map, FIRST, result);
        assert_eq!(stages(&map), expected);
    }
}

#[test]
fn recovery_without_a_survivor_recreates_only_shards_that_serve() {
    let (mut map, _) = planned();
    recover(&mut map, &[]);
    assert_eq!(stages(&map), [ShardStage::Creating]);
    assert!(map.shards[&FIRST].children.is_none() && map.operator_of(FIRST).is_none());

    let mut map = splittable();
    split(&mut map, FIRST, b"m");
    recover(&mut map, &[]);
    assert_eq!(stages(&map), [ShardStage::Creating; 2]);
}

proptest! {
    #[test]
    fn serving_shards_cover_every_key_once_after_any_steps(
        steps in vec((0..6_u8, any::<usize>(), any::<u8>()), 0..60),
    ) {
        let mut map = splittable();
        for (kind, pick, key) in steps {
            let shard = *map.shards.keys().nth(pick % map.shards.len()).unwrap();
            let operator = map.operator_of(shard).map_or(map.counters.next_operator, |row| row.id);
            let command = match kind {
                0 | 1 => begin(shard, &[key]),
                2 => MetadataCommand::OperatorEnded { operator, result: OperatorResult::Done },
                3 => MetadataCommand::OperatorEnded { operator, result: OperatorResult::Cancelled },
                4 => MetadataCommand::ShardsReady { shards: vec![shard] },
                _ => remove(shard),
            };
            if plan(&map, &command, 1, &BTreeSet::new()).is_ok() {
                run(&mut map, &command);
            }
            let serving = map.shards_of(KEYSPACE);
            let mut next = Some(Bytes::new());
            for row in &serving {
                prop_assert_eq!(Some(&row.range.start), next.as_ref());
                next.clone_from(&row.range.end);
            }
            prop_assert_eq!(next, None);
            prop_assert_eq!(map.serving_descendants(FIRST), serving);
        }
    }
}
