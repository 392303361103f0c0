//! Tests that a dry run predicts what then happens.

use super::*;
use crate::metadata::{
    NodeState,
    balance::tests::{LONG, add_node, apply_command, cluster, loads, lost, run_to_completion},
    operator::Origin,
};
use std::collections::BTreeMap;

fn drain(node: u64) -> MetadataCommand {
    MetadataCommand::SetNodeState { node: NodeId(node), state: NodeState::Draining }
}

fn with_sizes(map: &ClusterMap, lost: ClusterStats) -> ClusterStats {
    ClusterStats { bytes: map.shards.keys().map(|shard| (*shard, 100 + shard.0)).collect(), ..lost }
}

#[test]
fn dry_run_of_drain_matches_actual_moves() {
    let mut map = cluster(&[0, 0, 0, 0], &[(8, 3)]);
    let stats = with_sizes(&map, ClusterStats::default());
    let before = map.clone();
    let predicted = dry_run(&map, &drain(2), &stats).unwrap();
    assert_eq!(map, before, "nothing is changed");
    apply_command(&mut map, &drain(2), &BTreeSet::new());
    run_to_completion(&mut map, &stats, BalanceConfig::default());
    assert_eq!(loads(&map)[&NodeId(2)], 0);
    let moved: BTreeMap<ShardId, Vec<NodeId>> = before
        .shards
        .values()
        .filter(|row| map.shards[&row.shard].replicas != row.replicas)
        .map(|row| (row.shard, map.shards[&row.shard].replicas.iter().map(|replica| replica.node).collect()))
        .collect();
    let of_data: Vec<_> = predicted.moves.iter().filter(|predicted| predicted.shard != METADATA_SHARD).collect();
    assert_eq!(of_data.len(), moved.len());
    for predicted in of_data {
        let OperatorSpec::Move { from, to } = predicted.spec else { panic!("{predicted:?}") };
        assert_eq!(from, NodeId(2));
        assert!(moved[&predicted.shard].contains(&to));
        assert_eq!(predicted.bytes, Some(100 + predicted.shard.0));
        assert_eq!((predicted.tolerance_before, predicted.tolerance_during), (1, 1));
    }
    assert_eq!(predicted.moves.iter().filter(|predicted| predicted.shard == METADATA_SHARD).count(), 1);
    assert_eq!(predicted.blocked, Vec::<String>::new());
}

#[test]
fn dry_run_fails_with_same_error_as_command() {
    let map = cluster(&[0, 0, 0], &[(2, 3)]);
    let stats = ClusterStats::default();
    let refused = dry_run(&map, &drain(2), &stats).unwrap_err();
    assert_eq!(refused, plan(&map, &drain(2), 0, &BTreeSet::new()).unwrap_err());
    assert!(refused.to_string().contains("\"k0\""), "{refused}");
}

#[test]
fn failure_tolerance_covers_old_and_new_majority() {
    let mut map = cluster(&[0, 0, 0], &[(1, 3)]);
    add_node(&mut map, 4, 0);
    let shard = *map.shards.keys().next().unwrap();
    let spec = OperatorSpec::Move { from: NodeId(3), to: NodeId(4) };
    let command = MetadataCommand::Operate { shard, spec, origin: Origin::User, cause: String::new() };
    let dead = lost(&[3], LONG);
    let predicted = dry_run(&map, &command, &dead).unwrap().moves[0];
    assert_eq!((predicted.tolerance_before, predicted.tolerance_during, predicted.bytes), (0, 0, None));
    let predicted = dry_run(&map, &command, &ClusterStats::default()).unwrap().moves[0];
    assert_eq!((predicted.tolerance_before, predicted.tolerance_during), (1, 1));
    let lead = MetadataCommand::Operate {
        shard,
        spec: OperatorSpec::Lead(NodeId(2)),
        origin: Origin::User,
        cause: String::new(),
    };
    assert_eq!(dry_run(&map, &lead, &ClusterStats::default()).unwrap().moves[0].bytes, Some(0));
}

#[test]
fn forgetting_dead_node_empties_it_and_recommission_moves_nothing() {
    let mut map = cluster(&[0, 0, 0, 0], &[(4, 3)]);
    let dead = with_sizes(&map, lost(&[3], LONG));
    let forget = MetadataCommand::SetNodeState { node: NodeId(3), state: NodeState::Forgetting };
    let held = loads(&map)[&NodeId(3)];
    let predicted = dry_run(&map, &forget, &dead).unwrap();
    assert_eq!(predicted.moves.iter().filter(|predicted| predicted.shard != METADATA_SHARD).count(), held);
    apply_command(&mut map, &drain(2), &BTreeSet::new());
    let back = MetadataCommand::SetNodeState { node: NodeId(2), state: NodeState::Active };
    assert_eq!(dry_run(&map, &back, &ClusterStats::default()).unwrap(), DryRun::default());
}
