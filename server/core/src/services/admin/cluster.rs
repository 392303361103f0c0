//! The admin API for nodes, shards and operators.

use super::{AdminCall, node_status, operator};
use crate::{
    error::Error,
    services::{describe, snapshot::moment::refresh_map},
};
use kvorum_api::{
    AdminError, Effect, OperatorId,
    capabilities::{CAPABILITIES, Capability},
    proto,
};
use kvorum_consensus::metadata::{MetadataCommand, common_feature_version};

pub async fn node_status(call: &AdminCall, _: proto::NodeStatusRequest) -> Result<proto::NodeStatusReply, Error> {
    Ok(node_status::node_status(&call.context).await)
}

pub async fn list_nodes(call: &AdminCall, _: proto::ListNodesRequest) -> Result<proto::ListNodesReply, Error> {
    let map = call.frontend().node.map();
    if map.feature_version < common_feature_version(&map) {
        // The upgrade may have been finalized a moment ago.
        refresh_map(call.frontend(), call.deadline().time_left()).await;
    }
    let table = call.frontend().router.table();
    let nodes = describe::node_descriptions(&call.context, &table);
    Ok(proto::ListNodesReply { nodes, map_revision: table.map.revision, feature_version: table.map.feature_version.0 })
}

pub async fn capabilities(_: &AdminCall, _: proto::CapabilitiesRequest) -> Result<proto::CapabilitiesReply, Error> {
    let row = |row: &Capability| proto::Capability {
        feature: row.feature.to_owned(),
        cp: row.cp.as_str().to_owned(),
        ap: row.ap.as_str().to_owned(),
    };
    Ok(proto::CapabilitiesReply { rows: CAPABILITIES.iter().map(row).collect() })
}

pub async fn list_operators(
    call: &AdminCall,
    request: proto::ListOperatorsRequest,
) -> Result<proto::ListOperatorsReply, Error> {
    let frontend = call.frontend();
    let mut table = frontend.router.table();
    // It may just have been created through another node.
    if request.ids.iter().any(|id| *id >= table.map.counters.next_operator.0) {
        if let Err(error) = Box::pin(frontend.node.catch_up_with_map(call.deadline().time_left())).await {
            let why = format!("this node does not know the operator, and cannot confirm its cluster map: {error}");
            return Err(AdminError::Unavailable { why, effect: Effect::None }.into());
        }
        table = frontend.refresh_routes();
    }
    let operators = operator::operators(frontend, &table, &request)?;
    Ok(proto::ListOperatorsReply { operators, map_revision: table.map.revision })
}

pub async fn move_replica(call: &AdminCall, request: proto::MoveReplicaRequest) -> Result<proto::ChangeReply, Error> {
    call.authorize(&request, "").await?;
    let command = operator::move_replica(&call.frontend().router.table(), &request)?;
    change_or_dry_run(call, command, request.dry_run).await
}

pub async fn transfer_leader(
    call: &AdminCall,
    request: proto::TransferLeaderRequest,
) -> Result<proto::ChangeReply, Error> {
    call.authorize(&request, "").await?;
    let command = operator::transfer_leader(call.frontend(), &call.frontend().router.table(), &request)?;
    change_or_dry_run(call, command, request.dry_run).await
}

pub async fn cancel_operator(
    call: &AdminCall,
    request: proto::CancelOperatorRequest,
) -> Result<proto::ChangeReply, Error> {
    call.authorize(&request, "").await?;
    let command = MetadataCommand::CancelOperator { operator: OperatorId(request.id) };
    change_or_dry_run(call, command, request.dry_run).await
}

pub async fn change_node(call: &AdminCall, request: proto::ChangeNodeRequest) -> Result<proto::ChangeReply, Error> {
    call.authorize(&request, "").await?;
    let command = operator::change_node(&request)?;
    let given_up = operator::given_up_writes(&call.frontend().router.table(), &command);
    let mut reply = change_or_dry_run(call, command, request.dry_run).await?;
    reply.held_up.extend(given_up);
    Ok(reply)
}

/// Applies a change to shards or nodes, or returns its dry run.
async fn change_or_dry_run(
    call: &AdminCall,
    command: MetadataCommand,
    is_dry_run: bool,
) -> Result<proto::ChangeReply, Error> {
    let frontend = call.frontend();
    if is_dry_run {
        let dry_run = frontend.node.metadata().dry_run(command, call.deadline().shard_timeout).await?;
        return Ok(operator::dry_run_reply(&frontend.router.table(), dry_run));
    }
    let (reply, table) = call.change(command).await?;
    let operator = reply.operator.and_then(|id| table.map.operators.get(&id));
    let nodes = describe::node_descriptions(&call.context, &table);
    Ok(proto::ChangeReply {
        operator: operator.map(|row| operator::operator(frontend, &table, row)),
        node: nodes.into_iter().find(|node| reply.node.is_some_and(|changed| changed.0 == node.id)),
        map_revision: reply.revision,
        ..proto::ChangeReply::default()
    })
}
