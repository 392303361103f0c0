//! What a change would lead to, without making it: what is moved, how much that is, and how many more losses each shard
//! survives meanwhile. Pure.
//!
//! ```text
//!   map, command ──▶ plan: refused, with its reason
//!                └─▶ an operator: that one            a node drained or forgotten: all that the balancer would ask for
//! ```
//!
//! **Invariant.** What is foreseen is what the plan and the balancer decide, asked with a copy of the map: there is no
//! second opinion to differ from theirs. Nothing is changed.

use super::{
    METADATA_SHARD, MetadataCommand, OperatorSpec,
    balance::{BalanceConfig, ClusterStats, balance},
    map::{ClusterMap, NodeState},
    operator::OperatorResult,
    plan::{Plan, plan},
};
use crate::hello::majority;
use kvorum_api::{AdminError, NodeId, ShardId};
use std::collections::BTreeSet;

/// What a change would lead to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DryRun {
    /// What would be done to shards, in order.
    pub moves: Vec<PlannedMove>,
    /// What it would come to without being done, and why.
    pub blocked: Vec<String>,
}

/// What would be done to one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    /// Which; 0 = the metadata.
    pub shard: ShardId,
    /// What.
    pub spec: OperatorSpec,
    /// Bytes that travel, about; `None` = nobody knows.
    pub bytes: Option<u64>,
    /// How many more of its nodes it can lose now.
    pub tolerance_before: u32,
    /// How many more it can lose while this is done.
    pub tolerance_during: u32,
}

/// What a change would lead to.
///
/// # Errors
/// As the plan of it.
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
        // Nothing moves by these.
        MetadataCommand::SetNodeState { state: NodeState::Active, .. }
        | MetadataCommand::CreateKeyspace { .. }
        | MetadataCommand::AlterKeyspace { .. }
        | MetadataCommand::DropKeyspace { .. }
        | MetadataCommand::Join { .. }
        | MetadataCommand::Announce { .. }
        | MetadataCommand::CancelOperator { .. }
        | MetadataCommand::OperatorEnded { .. }
        | MetadataCommand::RaiseFeatureVersion { .. }
        | MetadataCommand::Recover(_)
        | MetadataCommand::ShardsReady { .. } => Ok(DryRun::default()),
    }
}

/// What the balancer asks for until nodes that are to go are empty. What is under way counts as done.
fn simulate_evacuation(mut map: ClusterMap, stats: &ClusterStats, lost: &BTreeSet<NodeId>) -> DryRun {
    let config = BalanceConfig { is_enabled: false, moves_max: usize::MAX, ..BalanceConfig::default() };
    let mut result = DryRun::default();
    // Each round settles every shard that can be settled; one more finds that nothing is left.
    for _ in 0..=map.nodes.len() + 1 {
        finish_operators(&mut map, lost);
        let output = balance(&map, stats, config);
        result.blocked = output.blocked;
        let before = result.moves.len();
        for command in output.commands {
            let MetadataCommand::Operate { shard, spec, .. } = &command else { continue };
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
}

fn apply_plan(map: &mut ClusterMap, planned: Plan) {
    planned.edits.into_iter().for_each(|edit| map.apply(edit));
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
        // The metadata is no shard of a keyspace, and small.
        Some(_) if shard == METADATA_SHARD => None,
        Some(_) => stats.bytes.get(&shard).copied(),
    };
    // While a change is under way both majorities are needed: the set before and the set after.
    PlannedMove {
        shard,
        spec,
        bytes,
        tolerance_before: tolerance(&before),
        tolerance_during: tolerance(&before).min(tolerance(&after)),
    }
}

#[cfg(test)]
#[path = "forecast_tests.rs"]
mod tests;
