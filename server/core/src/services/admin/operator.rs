//! Admin API for operators (moves and splits): converts requests to metadata commands, and operators and dry
//! runs to protobuf.
//!
//! An operator's state comes from the cluster map; what it is waiting for is known only on its shard's leader.

use crate::{
    frontend::{Frontend, router::RoutingTable},
    text::METADATA_NAME,
};
use kvorum_api::{AdminError, NodeId, OperatorId, ShardId, proto};
use kvorum_consensus::metadata::{
    DryRun, METADATA_SHARD, MetadataCommand, NodeState, OperatorRow, OperatorSpec, OperatorState, Origin, PlannedMove,
    ReplicaState, Task,
};
use std::collections::BTreeMap;

/// The recorded cause of an operator requested by a user.
pub const USER_CAUSE: &str = "asked for";

/// Operator state names accepted in requests.
const STATES: [&str; 5] = ["running", "cancelling", "done", "cancelled", "failed"];

/// Lists the operators that match the request.
///
/// # Errors
/// An unknown state, shard or operator.
pub fn operators(
    frontend: &Frontend,
    table: &RoutingTable,
    request: &proto::ListOperatorsRequest,
) -> Result<Vec<proto::OperatorDescription>, AdminError> {
    if !request.state.is_empty() && !STATES.contains(&request.state.as_str()) {
        let problem = format!("{:?}: use one of {}", request.state, STATES.join(", "));
        return Err(AdminError::Invalid { field: "state", problem });
    }
    if let Some(shard) = request.shard.map(ShardId)
        && !shard_exists(table, shard)
        && !table.map.was_split(shard)
    {
        return Err(unknown_shard(table, shard));
    }
    for id in &request.ids {
        if !table.map.operators.contains_key(&OperatorId(*id)) {
            return Err(unknown_operator(table, *id));
        }
    }
    let is_named = |row: &&OperatorRow| request.ids.is_empty() || request.ids.contains(&row.id.0);
    // Filtering by id or state also returns finished operators.
    let includes_finished = request.all || !request.ids.is_empty() || !request.state.is_empty();
    let matches_filter = |row: &&OperatorRow| {
        let is_of_shard = request.shard.is_none_or(|shard| shard == row.shard.0);
        let is_of_state = request.state.is_empty() || request.state == state_name(&row.state);
        is_of_shard && is_of_state && (includes_finished || row.is_open())
    };
    let rows = table.map.operators.values().filter(is_named).filter(matches_filter);
    Ok(rows.map(|row| operator(frontend, table, row)).collect())
}

/// Describes one operator.
#[must_use]
pub fn operator(frontend: &Frontend, table: &RoutingTable, row: &OperatorRow) -> proto::OperatorDescription {
    let (task, from, to) = task_fields(row.task);
    let is_finished = !row.is_open();
    let now_ms = frontend.node.stamp().ms();
    // A split that this node has seen sealed has no time of its end until the map records it.
    let until_ms = if is_finished && row.ended_ms > 0 { row.ended_ms } else { now_ms };
    let waits_for = frontend.node.operator_blocked_reason(row.shard).filter(|_| !is_finished);
    proto::OperatorDescription {
        id: row.id.0,
        shard: row.shard.0,
        keyspace: keyspace_of(table, row.shard),
        task: task.to_owned(),
        from_node: from.map(|node| node.0),
        to_node: to.map(|node| node.0),
        origin: row.origin.to_string(),
        cause: row.cause.clone(),
        state: state_name(&row.state).to_owned(),
        failure: match &row.state {
            OperatorState::Failed(why) => why.clone(),
            OperatorState::Running | OperatorState::Cancelling | OperatorState::Done | OperatorState::Cancelled => {
                String::new()
            }
        },
        created_ms: row.created_ms,
        ended_ms: is_finished.then_some(until_ms),
        age_ms: until_ms.saturating_sub(row.created_ms),
        waits_for: waits_for.unwrap_or_default(),
    }
}

/// Converts the result of a dry run.
#[must_use]
pub fn dry_run_reply(table: &RoutingTable, dry_run: DryRun) -> proto::ChangeReply {
    let to_proto = |planned: &PlannedMove| {
        let (task, from, to) = match planned.spec {
            OperatorSpec::Move { from, to } => ("move", Some(from), Some(to)),
            OperatorSpec::Add(to) => ("add", None, Some(to)),
            OperatorSpec::Remove(from) => ("remove", Some(from), None),
            OperatorSpec::Lead(to) => ("lead", None, Some(to)),
        };
        proto::PlannedMove {
            shard: planned.shard.0,
            keyspace: keyspace_of(table, planned.shard),
            task: task.to_owned(),
            from_node: from.map(|node| node.0),
            to_node: to.map(|node| node.0),
            bytes: planned.bytes,
            spare_before: planned.tolerance_before,
            spare_meanwhile: planned.tolerance_during,
        }
    };
    proto::ChangeReply {
        moves: dry_run.moves.iter().map(to_proto).collect(),
        held_up: dry_run.blocked,
        map_revision: table.map.revision,
        ..proto::ChangeReply::default()
    }
}

/// Builds the command for a user-requested replica move.
///
/// # Errors
/// The shard does not exist.
pub fn move_replica(table: &RoutingTable, request: &proto::MoveReplicaRequest) -> Result<MetadataCommand, AdminError> {
    let shard = known_shard(table, request.shard)?;
    let spec = OperatorSpec::Move { from: NodeId(request.from_node), to: NodeId(request.to_node) };
    Ok(user_operator(shard, spec))
}

/// Builds the command for a user-requested leader transfer, to the given node or else the best candidate.
///
/// # Errors
/// The shard does not exist, or no other replica can lead it.
pub fn transfer_leader(
    frontend: &Frontend,
    table: &RoutingTable,
    request: &proto::TransferLeaderRequest,
) -> Result<MetadataCommand, AdminError> {
    let shard = known_shard(table, request.shard)?;
    let to = match request.to_node {
        0 => best_transferee(frontend, table, shard)?,
        node => NodeId(node),
    };
    Ok(user_operator(shard, OperatorSpec::Lead(to)))
}

/// Builds the command to drain, recommission or remove a node.
///
/// # Errors
/// The state is unknown.
pub fn change_node(request: &proto::ChangeNodeRequest) -> Result<MetadataCommand, AdminError> {
    let state = match request.state.as_str() {
        "active" => NodeState::Active,
        "draining" => NodeState::Draining,
        "forgotten" => NodeState::Forgetting,
        other => {
            let problem = format!("state {other:?}: use active, draining or forgotten");
            return Err(AdminError::Invalid { field: "node", problem });
        }
    };
    Ok(MetadataCommand::SetNodeState { node: NodeId(request.node), state })
}

/// Says which writes a command gives up, if it forgets a node with departed replicas.
#[must_use]
pub fn given_up_writes(table: &RoutingTable, command: &MetadataCommand) -> Option<String> {
    let MetadataCommand::SetNodeState { node, state: NodeState::Forgetting } = command else { return None };
    let shards = table.map.describe_departed(*node)?;
    Some(format!("node {node} has not handed over {shards}: forgetting it gives up the AP writes that only it has"))
}

fn user_operator(shard: ShardId, spec: OperatorSpec) -> MetadataCommand {
    MetadataCommand::Operate { shard, spec, origin: Origin::User, cause: USER_CAUSE.to_owned() }
}

/// Picks the live member, other than the current leader, that is the preferred leader of the fewest shards. One in
/// the keyspace's leader zone comes first.
fn best_transferee(frontend: &Frontend, table: &RoutingTable, shard: ShardId) -> Result<NodeId, AdminError> {
    let preferred = table.map.shards.get(&shard).map(|row| row.preferred_leader);
    let leader = frontend.node.replicator(shard).and_then(|replica| replica.status().leader).or(preferred);
    let mut leader_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for row in table.map.serving_shards() {
        *leader_counts.entry(row.preferred_leader).or_default() += 1;
    }
    let members = table.map.replicas_of(shard).iter().filter(|replica| replica.state == ReplicaState::Member);
    let others = members.map(|replica| replica.node).filter(|node| Some(*node) != leader);
    let candidates = others.filter(|node| *node == frontend.id || frontend.node.liveness().is_alive(*node));
    let rank =
        |node: &NodeId| (!table.map.may_lead(shard, *node), leader_counts.get(node).copied().unwrap_or(0), *node);
    candidates.min_by_key(rank).ok_or_else(|| {
        let holders: Vec<String> = table.map.replicas_of(shard).iter().map(|row| row.node.to_string()).collect();
        let problem = format!(
            "shard {shard} has no other live replica to lead it (it is on nodes {}): start one, or move a replica to \
             another node",
            holders.join(", ")
        );
        AdminError::Invalid { field: "to", problem }
    })
}

fn known_shard(table: &RoutingTable, shard: u64) -> Result<ShardId, AdminError> {
    let shard = ShardId(shard);
    if shard_exists(table, shard) { Ok(shard) } else { Err(unknown_shard(table, shard)) }
}

fn shard_exists(table: &RoutingTable, shard: ShardId) -> bool {
    shard == METADATA_SHARD || table.map.shards.contains_key(&shard)
}

fn unknown_shard(table: &RoutingTable, shard: ShardId) -> AdminError {
    let nearest = table.map.shards.keys().min_by_key(|known| known.0.abs_diff(shard.0));
    let near = nearest.map_or_else(String::new, |nearest| format!(", the nearest is {nearest}"));
    AdminError::NotFound { what: format!("shard {shard}{near}: kvctl shard list shows them") }
}

fn unknown_operator(table: &RoutingTable, id: u64) -> AdminError {
    let what = match table.map.operators.keys().min_by_key(|known| known.0.abs_diff(id)) {
        None => format!("operator {id}: there are no operators"),
        Some(nearest) => format!("operator {id}, the nearest is {nearest}: kvctl operator list --all shows them"),
    };
    AdminError::NotFound { what }
}

/// The name of a shard's keyspace.
#[must_use]
pub fn keyspace_of(table: &RoutingTable, shard: ShardId) -> String {
    match shard {
        METADATA_SHARD => METADATA_NAME.to_owned(),
        // The operator of a split can outlive its shard's row.
        shard => {
            let row = table.map.extent_of(shard).and_then(|(keyspace, _)| table.map.keyspaces.get(&keyspace));
            row.map_or_else(String::new, |row| row.label())
        }
    }
}

fn task_fields(task: Task) -> (&'static str, Option<NodeId>, Option<NodeId>) {
    match task {
        Task::Change { add, remove } => {
            let from = remove.map(|(_, node)| node);
            let to = add.map(|(_, node)| node);
            let name = match (from, to) {
                (Some(_), None) => "remove",
                (None, _) => "add",
                (Some(_), Some(_)) => "move",
            };
            (name, from, to)
        }
        Task::Lead(to) => ("lead", None, Some(to)),
        Task::Split { .. } => ("split", None, None),
    }
}

fn state_name(state: &OperatorState) -> &'static str {
    match state {
        OperatorState::Running => "running",
        OperatorState::Cancelling => "cancelling",
        OperatorState::Done => "done",
        OperatorState::Cancelled => "cancelled",
        OperatorState::Failed(_) => "failed",
    }
}
