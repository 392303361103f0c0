//! Tests of AP keyspaces in the map: their shards need no bootstrap or leader, and each replica change starts an epoch.

use super::plan;
use crate::metadata::{
    ClusterMap, KeyspaceSpec, MetadataCommand, NO_NODE, NodeState, OperatorResult, OperatorSpec, Origin, ShardRow,
    ShardStage,
    model::ClusterVersion,
    preview_conversion,
    scheduler::{
        BalanceConfig, ClusterStats, balance,
        tests::{ENABLED, LONG, add_node, apply_command, cluster, run_to_completion},
    },
};
use kvorum_api::{MergeRule, Mode, NodeId, ReadLevel, ShardId, Sharding, WriteAck};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

fn ap() -> KeyspaceSpec {
    KeyspaceSpec { mode: Some(Mode::Ap), ..KeyspaceSpec::default() }
}

fn create(spec: KeyspaceSpec) -> MetadataCommand {
    MetadataCommand::CreateKeyspace { name: "carts".to_owned(), spec }
}

fn refusal(map: &ClusterMap, command: &MetadataCommand, lost: &BTreeSet<NodeId>) -> String {
    plan(map, command, 1, lost).unwrap_err().to_string()
}

/// Three nodes with four CP and four AP shards, and an empty fourth node.
fn mixed() -> ClusterMap {
    let mut map = cluster(&[1, 2, 3], &[(4, 3)]);
    let spec = KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(4), ..ap() };
    apply_command(&mut map, &create(spec), &BTreeSet::new());
    add_node(&mut map, 4, 4);
    map
}

fn shards_of_ap(map: &ClusterMap) -> BTreeMap<ShardId, BTreeSet<NodeId>> {
    let rows = map.shards.values().filter(|row| map.mode_of(row.shard) == Mode::Ap);
    rows.map(|row| (row.shard, row.replicas.iter().map(|replica| replica.node).collect())).collect()
}

#[test]
fn ap_keyspace_is_ready_at_once_and_has_no_leader() {
    let mut map = cluster(&[1, 2, 3], &[]);
    apply_command(&mut map, &create(ap()), &BTreeSet::new());
    let row = map.keyspace("carts").unwrap();
    assert_eq!((row.mode, row.read_level, row.write_ack), (Mode::Ap, ReadLevel::Quorum, WriteAck::Quorum));
    let shard = map.shards_of(row.id)[0];
    assert_eq!((shard.stage, shard.preferred_leader, shard.replicas.len()), (ShardStage::Ready, NO_NODE, 3));
    let alter = |spec| MetadataCommand::AlterKeyspace { name: "carts".to_owned(), spec };
    let spec =
        KeyspaceSpec { write_ack: Some(WriteAck::One), read_level: Some(ReadLevel::Quorum), ..KeyspaceSpec::default() };
    apply_command(&mut map, &alter(spec), &BTreeSet::new());
    let row = map.keyspace("carts").unwrap();
    assert_eq!((row.read_level, row.write_ack), (ReadLevel::Quorum, WriteAck::One));
    let error = refusal(&map, &alter(KeyspaceSpec { merge: Some(MergeRule::Set), ..ap() }), &BTreeSet::new());
    assert!(error.starts_with("merge: keyspace \"carts\" has merge rule lww, which cannot be altered"), "{error}");
    let error = refusal(&map, &alter(KeyspaceSpec { mode: Some(Mode::Cp), ..ap() }), &BTreeSet::new());
    assert!(error.starts_with("mode: keyspace \"carts\" has mode ap, which cannot be altered"), "{error}");
}

#[test]
fn merge_rule_is_accepted_only_for_ap() {
    let mut map = cluster(&[1, 2, 3], &[]);
    apply_command(&mut map, &create(KeyspaceSpec { merge: Some(MergeRule::Counter), ..ap() }), &BTreeSet::new());
    assert_eq!(map.keyspace("carts").unwrap().merge, MergeRule::Counter);
    let cp = KeyspaceSpec { merge: Some(MergeRule::Set), ..KeyspaceSpec::default() };
    let command = MetadataCommand::CreateKeyspace { name: "other".to_owned(), spec: cp };
    let error = refusal(&map, &command, &BTreeSet::new());
    assert!(error.starts_with("merge: a cp keyspace agrees on every write"), "{error}");
}

#[test]
fn unsupported_ap_setting_is_rejected_with_alternative() {
    let map = cluster(&[1, 2, 3], &[]);
    let bounded = |ms| KeyspaceSpec { read_level: Some(ReadLevel::Bounded(Duration::from_millis(ms))), ..ap() };
    for (spec, field, works) in [
        (KeyspaceSpec { has_leases: Some(true), ..ap() }, "leases: ", "read at level one"),
        (KeyspaceSpec { read_level: Some(ReadLevel::Linearizable), ..ap() }, "read_level: ", "one, quorum or all"),
        (KeyspaceSpec { read_level: Some(ReadLevel::Local), ..ap() }, "read_level: ", "one, quorum or all"),
        (bounded(0), "read_level: ", "ask for all"),
        (bounded(1 << 33), "read_level: ", "ask for one"),
    ] {
        let error = refusal(&map, &create(spec), &BTreeSet::new());
        assert!(error.starts_with(field) && error.contains(works), "{error}");
    }
    for level in [ReadLevel::One, ReadLevel::Quorum, ReadLevel::All, ReadLevel::Session] {
        assert!(plan(&map, &create(KeyspaceSpec { read_level: Some(level), ..ap() }), 1, &BTreeSet::new()).is_ok());
    }
    assert!(plan(&map, &create(bounded(200)), 1, &BTreeSet::new()).is_ok());
}

fn operate(shard: ShardId, spec: OperatorSpec) -> MetadataCommand {
    MetadataCommand::Operate { shard, spec, origin: Origin::User, cause: String::new() }
}

/// Coordinators use the epoch to agree on the replica set that they count acknowledgements from.
#[test]
fn ap_replica_change_increments_epoch() {
    let mut map = mixed();
    let (shard, holders) = shards_of_ap(&map).into_iter().next().unwrap();
    let from = *holders.first().unwrap();
    let error = refusal(&map, &operate(shard, OperatorSpec::Lead(from)), &BTreeSet::new());
    assert!(error.contains("none leads"), "{error}");
    let epoch = map.shards[&shard].epoch;
    apply_command(&mut map, &operate(shard, OperatorSpec::Move { from, to: NodeId(4) }), &BTreeSet::new());
    assert_eq!((map.shards[&shard].epoch, map.shards[&shard].replicas.len()), (epoch + 1, 4));
    let operator = map.operator_of(shard).unwrap().id;
    apply_command(&mut map, &MetadataCommand::CancelOperator { operator }, &BTreeSet::new());
    assert_eq!(map.shards[&shard].epoch, epoch + 1, "cancelling does not change the replicas yet");
    apply_command(
        &mut map,
        &MetadataCommand::OperatorEnded { operator, result: OperatorResult::Cancelled },
        &BTreeSet::new(),
    );
    assert_eq!((map.shards[&shard].epoch, shards_of_ap(&map)[&shard].clone()), (epoch + 2, holders));
    let (of_cp, row) = map.shards.iter().find(|(shard, _)| map.mode_of(**shard) == Mode::Cp).unwrap();
    let of_cp = *of_cp;
    let epoch = row.epoch;
    let from = row.replicas[0].node;
    apply_command(&mut map, &operate(of_cp, OperatorSpec::Move { from, to: NodeId(4) }), &BTreeSet::new());
    assert_eq!(map.shards[&of_cp].epoch, epoch, "in CP, Raft tracks the membership");
}

#[test]
fn a_dead_node_is_replaced_and_a_new_one_filled_in_both_modes() {
    let mut map = mixed();
    let stats = ClusterStats { lost: BTreeMap::from([(NodeId(2), LONG)]), ..ClusterStats::default() };
    let config = BalanceConfig { is_enabled: true, ..BalanceConfig::default() };
    run_to_completion(&mut map, &stats, config);
    let holds = |map: &ClusterMap, node| {
        let rows = map.shards.values().filter(|row| row.replicas.iter().any(|replica| replica.node == node));
        rows.map(|row| map.mode_of(row.shard)).collect::<Vec<_>>()
    };
    assert_eq!((holds(&map, NodeId(2)), holds(&map, NodeId(4)).len()), (vec![], 8));
    assert!(holds(&map, NodeId(4)).contains(&Mode::Ap));
    // Only AP shards have no preferred leader.
    assert!(map.shards.values().all(|row| (map.mode_of(row.shard) == Mode::Ap) == (row.preferred_leader == NO_NODE)));
}

fn with_lost_node_2() -> ClusterStats {
    ClusterStats { lost: BTreeMap::from([(NodeId(2), LONG)]), ..ClusterStats::default() }
}

const FORGET_NODE_2: MetadataCommand = MetadataCommand::SetNodeState { node: NodeId(2), state: NodeState::Forgetting };

#[test]
fn departed_replica_stays_until_it_hands_over_or_is_forgotten() {
    let mut map = mixed();
    let none = BTreeSet::new();
    run_to_completion(&mut map, &with_lost_node_2(), ENABLED);
    assert!(map.shards.values().all(|row| row.departed.is_empty() == (map.mode_of(row.shard) == Mode::Cp)));
    let blocked = balance(&map, &with_lost_node_2(), ENABLED).blocked;
    assert!(matches!(&blocked[..], [why] if why.starts_with("departed: node 2") && why.contains("keyspace carts")));

    let shard = *shards_of_ap(&map).keys().next().unwrap();
    let replica = map.shards[&shard].departed_on(NodeId(2)).unwrap();
    let back = operate(shard, OperatorSpec::Move { from: NodeId(4), to: NodeId(2) });
    assert!(refusal(&map, &back, &none).contains("departed replica"));
    let spec = KeyspaceSpec { mode: Some(Mode::Cp), ..KeyspaceSpec::default() };
    let conversion = preview_conversion(&map, map.shards[&shard].keyspace, &spec, 0).unwrap_err();
    assert!(conversion.to_string().contains("departed replica"), "{conversion}");

    let epoch = map.shards[&shard].epoch;
    apply_command(&mut map, &MetadataCommand::HandedOver { shard, replica, epoch: epoch - 1 }, &none);
    assert!(!map.has_dropped(shard, replica), "it handed over to other members");
    apply_command(&mut map, &MetadataCommand::HandedOver { shard, replica, epoch }, &none);
    assert!(map.has_dropped(shard, replica));

    assert_eq!(map.departed_nodes(), BTreeSet::from([NodeId(2)]));
    apply_command(&mut map, &FORGET_NODE_2, &BTreeSet::from([NodeId(2)]));
    assert_eq!(map.departed_nodes(), none);
}

#[test]
fn ap_replica_is_not_replaced_in_its_absence_before_finalizing() {
    let mut map = mixed();
    map.feature_version = ClusterVersion(6);
    run_to_completion(&mut map, &with_lost_node_2(), ENABLED);
    let is_kept = |row: &ShardRow| map.replica_on(row.shard, NodeId(2)).is_some();
    assert!(map.shards.values().all(|row| is_kept(row) == (map.mode_of(row.shard) == Mode::Ap)));
    let blocked = balance(&map, &with_lost_node_2(), ENABLED).blocked;
    assert!(blocked[0].contains("kvctl node forget 2"), "{blocked:?}");
    apply_command(&mut map, &FORGET_NODE_2, &BTreeSet::from([NodeId(2)]));
    run_to_completion(&mut map, &with_lost_node_2(), ENABLED);
    assert!(map.was_removed(NodeId(2)) && map.departed_nodes().is_empty());
}
