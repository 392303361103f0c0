//! Dry run of a metadata command: which replicas would move, how many bytes, and how many node failures each shard
//! tolerates meanwhile. Pure.
//!
//! An operator command yields that operator. Draining or removing a node yields every move the balancer would make.
//!
//! **Invariant.** The result comes from running the real planner and balancer on a copy of the map, so it cannot differ
//! from their decisions.

use super::{BalanceConfig, ClusterStats, balance};
use crate::{
    metadata::{
        METADATA_SHARD, MetadataCommand, OperatorSpec,
        model::{ClusterMap, NodeState, ShardStage, operator::OperatorResult},
        plan::{Plan, plan},
    },
    net::handshake::majority,
};
use kvorum_api::{AdminError, NodeId, ShardId};
use std::collections::BTreeSet;

/// The effects that a command would have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DryRun {
    /// The operators, in order.
    pub moves: Vec<PlannedMove>,
    /// Moves that would be blocked, with the reason.
    pub blocked: Vec<String>,
}

/// One operator of a dry run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    /// The shard; 0 is the metadata group.
    pub shard: ShardId,
    /// The change.
    pub spec: OperatorSpec,
    /// Approximate bytes to transfer; `None` if unknown.
    pub bytes: Option<u64>,
    /// Further node failures that the shard tolerates now.
    pub tolerance_before: u32,
    /// Further node failures that it tolerates during the change.
    pub tolerance_during: u32,
}

/// Computes the effects of `command`.
///
/// # Errors
/// The error with which `plan` refuses the command.
pub fn dry_run(map: &ClusterMap, command: &MetadataCommand, stats: &ClusterStats) -> Result<DryRun, AdminError> {
    let lost: BTreeSet<NodeId> = stats.lost.keys().copied().collect();
    let planned = plan(map, command, 0, &lost)?;
    match command {
        MetadataCommand::Operate { shard, spec, .. } => {
            Ok(DryRun { moves: vec![planned_move(map, stats, *shard, *spec)], blocked: Vec::new() })
        }
        MetadataCommand::SetNodeState { state: NodeState::Draining | NodeState::Forgetting, .. } => {
            let mut map = map.clone();
            apply_plan(&mut map, planned);
            Ok(simulate_evacuation(map, stats, &lost))
        }
        // These commands move no replicas.
        MetadataCommand::SetNodeState { state: NodeState::Active, .. }
        | MetadataCommand::CreateKeyspace { .. }
        | MetadataCommand::AlterKeyspace { .. }
        | MetadataCommand::Batch(_)
        | MetadataCommand::DropKeyspace { .. }
        | MetadataCommand::Drop(_)
        | MetadataCommand::Split(_)
        | MetadataCommand::Leaders(_)
        | MetadataCommand::Consumer(_)
        | MetadataCommand::Join { .. }
        | MetadataCommand::Announce { .. }
        | MetadataCommand::CancelOperator { .. }
        | MetadataCommand::OperatorEnded { .. }
        | MetadataCommand::RaiseFeatureVersion { .. }
        | MetadataCommand::Recover(_)
        | MetadataCommand::ChangeAccess(_)
        | MetadataCommand::ConfigureHistory { .. }
        | MetadataCommand::ConfigureBound { .. }
        | MetadataCommand::ConfigureEviction { .. }
        | MetadataCommand::RaiseReplicas { .. }
        | MetadataCommand::ShareBound { .. }
        | MetadataCommand::ShareHistory { .. }
        | MetadataCommand::Convert(_)
        | MetadataCommand::CreateIndex { .. }
        | MetadataCommand::DropIndex { .. }
        | MetadataCommand::RecordBackup(_)
        | MetadataCommand::RecordContinuousBackup(_)
        | MetadataCommand::SeedRedisDatabases(_)
        | MetadataCommand::FinishRestore(..)
        | MetadataCommand::HandedOver { .. }
        | MetadataCommand::ShardsReady { .. } => Ok(DryRun::default()),
    }
}

/// Runs the balancer until the leaving nodes are empty. Open operators count as done.
fn simulate_evacuation(mut map: ClusterMap, stats: &ClusterStats, lost: &BTreeSet<NodeId>) -> DryRun {
    let config = BalanceConfig { is_enabled: false, moves_max: usize::MAX, ..BalanceConfig::default() };
    let mut result = DryRun::default();
    // Each round handles every shard it can; a final round finds nothing left.
    for _ in 0..=map.nodes.len() + 1 {
        finish_operators(&mut map, lost);
        let output = balance(&map, stats, config);
        result.blocked = output.blocked;
        let before = result.moves.len();
        for command in output.commands {
            let MetadataCommand::Operate { shard, spec, .. } = &command else { continue };
            if matches!(spec, OperatorSpec::Lead(_)) {
                continue;
            }
            let next = planned_move(&map, stats, *shard, *spec);
            if let Ok(planned) = plan(&map, &command, 0, lost) {
                apply_plan(&mut map, planned);
                result.moves.push(next);
            }
        }
        if result.moves.len() == before {
            break;
        }
    }
    result
}

fn finish_operators(map: &mut ClusterMap, lost: &BTreeSet<NodeId>) {
    let open: Vec<_> = map.operators.values().filter(|row| row.is_open()).map(|row| row.id).collect();
    for operator in open {
        let ended = MetadataCommand::OperatorEnded { operator, result: OperatorResult::Done };
        if let Ok(planned) = plan(map, &ended, 0, lost) {
            apply_plan(map, planned);
        }
    }
    let starting = map.shards.values().filter(|row| row.stage == ShardStage::Starting);
    let ready = MetadataCommand::ShardsReady { shards: starting.map(|row| row.shard).collect() };
    if let Ok(planned) = plan(map, &ready, 0, lost) {
        apply_plan(map, planned);
    }
}

fn apply_plan(map: &mut ClusterMap, planned: Plan) {
    for edit in planned.edits {
        map.apply(edit);
    }
}

fn planned_move(map: &ClusterMap, stats: &ClusterStats, shard: ShardId, spec: OperatorSpec) -> PlannedMove {
    let (from, to) = match spec {
        OperatorSpec::Move { from, to } => (Some(from), Some(to)),
        OperatorSpec::Add(to) => (None, Some(to)),
        OperatorSpec::Remove(from) => (Some(from), None),
        OperatorSpec::Lead(_) => (None, None),
    };
    let before: Vec<NodeId> = map.replicas_of(shard).iter().map(|row| row.node).collect();
    let after: Vec<NodeId> = before.iter().copied().filter(|node| Some(*node) != from).chain(to).collect();
    let tolerance = |nodes: &[NodeId]| {
        let live = nodes.iter().filter(|node| !stats.lost.contains_key(node)).count();
        live.saturating_sub(majority(nodes.len())) as u32
    };
    let bytes = match to {
        None => Some(0),
        // The metadata shard is small, and its size is not collected.
        Some(_) if shard == METADATA_SHARD => None,
        Some(_) => stats.bytes.get(&shard).copied(),
    };
    // During the change, majorities of both the old and the new set are needed.
    PlannedMove {
        shard,
        spec,
        bytes,
        tolerance_before: tolerance(&before),
        tolerance_during: tolerance(&before).min(tolerance(&after)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{
        NodeState,
        model::operator::Origin,
        scheduler::tests::{LONG, add_node, apply_command, cluster, loads, lost, run_to_completion},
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
}
