//! Admin API for unsafe recovery after the permanent loss of a majority.
//!
//! **Invariant.** Recovery runs only if the request explicitly accepts data loss.

use super::{AdminCall, operator::keyspace_of};
use crate::{error::Error, frontend::router::RoutingTable};
use kvorum_api::{AdminError, Effect, NodeId, proto};
use kvorum_consensus::{
    metadata::{RecoveredShard, RecoveryRow, TornTransaction},
    recovery::{ShardAssessment, ShardRecoverability},
};
use std::collections::BTreeSet;

pub async fn list_torn(call: &AdminCall, request: proto::ListTornRequest) -> Result<proto::ListTornReply, Error> {
    let frontend = call.frontend();
    if request.recovery.is_empty() == request.lost.is_empty() {
        let problem = "give either the id of a past recovery, or the lost nodes of a planned one".to_owned();
        return Err(AdminError::Invalid { field: "recovery", problem }.into());
    }
    let torn = if request.lost.is_empty() {
        let find =
            || frontend.node.map().recoveries.values().find(|row| row.id.to_string() == request.recovery).cloned();
        if find().is_none() {
            // It may have ended a moment ago, through another node.
            let _ = frontend.node.catch_up_with_map(frontend.limits.request_timeout_default / 2).await;
        }
        let what = "recovery with that id: `kvctl recover report` lists them".to_owned();
        find().ok_or(AdminError::NotFound { what })?.torn
    } else {
        Some(frontend.node.plan_recovery(&nodes(&request.lost)).await?.torn)
    };
    let Some(torn) = torn else { return Ok(proto::ListTornReply::default()) };
    let table = frontend.router.table();
    Ok(proto::ListTornReply {
        known: true,
        transactions: torn.transactions.into_iter().map(|it| torn_transaction(&table, it)).collect(),
        omitted: torn.omitted,
        unexamined: torn.unexamined.iter().map(|shard| shard.0).collect(),
    })
}

fn torn_transaction(table: &RoutingTable, torn: TornTransaction) -> proto::TornTransaction {
    let keys = torn.keys.into_iter().map(|(shard, key)| proto::TornKey { keyspace: keyspace_of(table, shard), key });
    proto::TornTransaction {
        id: torn.id.to_string(),
        began_ms: torn.id.0.stamp.ms(),
        shards: torn.shards.iter().map(|shard| shard.0).collect(),
        keys: keys.collect(),
    }
}

/// Returns the recovery plan (a dry run) for the loss of these nodes.
///
/// # Errors
/// A node is unknown.
pub async fn plan(call: &AdminCall, request: proto::ForeseeRecoveryRequest) -> Result<proto::RecoveryPlan, Error> {
    let frontend = call.frontend();
    let recovery_plan = frontend.node.plan_recovery(&nodes(&request.lost)).await?;
    let table = frontend.router.table();
    Ok(proto::RecoveryPlan {
        survivors: recovery_plan.survivors.iter().map(|node| node.0).collect(),
        in_the_way: recovery_plan.blockers,
        shards: recovery_plan.assessments.iter().map(|assessment| shard_plan(&table, assessment)).collect(),
        silence_ms: frontend.node.recover_after().as_millis() as u64,
    })
}

/// Recovers the cluster from the replicas that survived the loss of these nodes.
///
/// # Errors
/// The request does not accept data loss, recovery is blocked, or the metadata service timed out.
pub async fn recover(call: &AdminCall, request: proto::RecoverRequest) -> Result<proto::RecoveryDescription, Error> {
    call.authorize(&request, "").await?;
    let frontend = call.frontend();
    if !request.accept_data_loss {
        let problem =
            "writes stored only on the lost nodes will be missing permanently, and they cannot be identified: review \
             kvctl recover plan, then pass --i-accept-data-loss"
                .to_owned();
        return Err(AdminError::Invalid { field: "accept_data_loss", problem }.into());
    }
    let deadline = call.deadline();
    let id = frontend.node.recover(&nodes(&request.lost), request.begin_empty, deadline.shard_timeout).await?;
    let Some(table) = call.table_once(deadline, |map| map.recoveries.contains_key(&id)).await else {
        let why =
            "the recovery was committed, but this node's map does not have it yet: see kvctl recover report".to_owned();
        return Err(AdminError::Unavailable { why, effect: Effect::Unknown }.into());
    };
    Ok(description(&table, &table.map.recoveries[&id]))
}

/// Lists all past recoveries, oldest first.
pub async fn list(call: &AdminCall, _: proto::ListRecoveriesRequest) -> Result<proto::ListRecoveriesReply, Error> {
    let table = call.frontend().router.table();
    let recoveries = table.map.recoveries.values().map(|row| description(&table, row)).collect();
    Ok(proto::ListRecoveriesReply { recoveries, map_revision: table.map.revision })
}

fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn shard_plan(table: &RoutingTable, assessment: &ShardAssessment) -> proto::ShardRecoveryPlan {
    let chosen = assessment.chosen().map(|(node, _)| node);
    let survivors = assessment.survivors.iter().map(|(node, report)| {
        let last = report.last.unwrap_or_default();
        proto::SurvivingReplica {
            node: node.0,
            replica: report.replica.0,
            term: last.term,
            index: last.index,
            committed: report.committed,
            written_ms: report.written_ms,
            chosen: chosen == Some(*node),
        }
    });
    proto::ShardRecoveryPlan {
        shard: assessment.shard.0,
        keyspace: keyspace_of(table, assessment.shard),
        fate: outcome_name(&assessment.recoverability).to_owned(),
        voters: assessment.voters.len() as u32,
        lost: assessment.missing.len() as u32,
        survivors: survivors.collect(),
    }
}

fn outcome_name(recoverability: &ShardRecoverability) -> &'static str {
    match recoverability {
        ShardRecoverability::HasMajority => "kept",
        ShardRecoverability::AwaitingTakeover => "inherited",
        ShardRecoverability::MajorityLost(_) => "lost",
        ShardRecoverability::NoSurvivor => "gone",
    }
}

fn description(table: &RoutingTable, row: &RecoveryRow) -> proto::RecoveryDescription {
    let shard = |recovered: &RecoveredShard| proto::RecoveredShard {
        shard: recovered.shard.0,
        keyspace: keyspace_of(table, recovered.shard),
        from_node: recovered.source.map(|(_, node)| node.0),
        from_replica: recovered.source.map_or(0, |(replica, _)| replica.0),
        replica: recovered.successor.0,
        term: recovered.last.term,
        index: recovered.last.index,
        committed: recovered.committed,
        written_ms: recovered.written_ms,
        voters: recovered.voters,
        lost: recovered.lost,
    };
    proto::RecoveryDescription {
        id: row.id.to_string(),
        lost: row.lost.iter().map(|node| node.0).collect(),
        at_ms: row.at_ms,
        shards: row.shards.iter().map(shard).collect(),
    }
}
