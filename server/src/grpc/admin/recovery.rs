//! Admin API for unsafe recovery after the permanent loss of a majority.
//!
//! **Invariant.** Recovery runs only if the request explicitly accepts data loss.

use super::operator::keyspace_of;
use crate::{
    frontend::{Frontend, router::RoutingTable},
    grpc::deadline,
};
use kvorum_api::{AdminError, Effect, NodeId, proto};
use kvorum_consensus::{
    metadata::{RecoveredShard, RecoveryRow},
    recovery::{ShardAssessment, ShardRecoverability},
};
use std::{collections::BTreeSet, sync::Arc};
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;

/// Returns the recovery plan (a dry run) for the loss of these nodes.
///
/// # Errors
/// A node is unknown.
pub async fn plan(frontend: &Frontend, lost: &[u64]) -> Result<proto::RecoveryForecast, AdminError> {
    let recovery_plan = frontend.node.plan_recovery(&nodes(lost)).await?;
    let table = frontend.router.table();
    Ok(proto::RecoveryForecast {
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
pub async fn recover(
    frontend: &Frontend,
    metadata: &MetadataMap,
    request: &proto::RecoverRequest,
) -> Result<proto::RecoveryDescription, AdminError> {
    if !request.accept_data_loss {
        let problem =
            "writes stored only on the lost nodes will be missing permanently, and they cannot be identified: review \
             kvctl recover plan, then pass --i-accept-data-loss"
                .to_owned();
        return Err(AdminError::Invalid { field: "accept_data_loss", problem });
    }
    let timeouts = deadline::unary(metadata, &frontend.limits, 0)?;
    let expires_at = Instant::now() + timeouts.frontend;
    let id = frontend.node.recover(&nodes(&request.lost), request.begin_empty, timeouts.shard).await?;
    let mut maps = frontend.node.watch_map();
    let updated = timeout_at(expires_at, maps.wait_for(|map| map.recoveries.contains_key(&id))).await;
    let Ok(Ok(map)) = updated.map(|updated| updated.map(|map| Arc::clone(&map))) else {
        let why =
            "the recovery was committed, but this node's map does not have it yet: see kvctl recover report".to_owned();
        return Err(AdminError::Unavailable { why, effect: Effect::Unknown });
    };
    frontend.router.update(&map);
    Ok(description(&frontend.router.table(), &map.recoveries[&id]))
}

/// Lists all past recoveries, oldest first.
#[must_use]
pub fn list(table: &RoutingTable) -> proto::ListRecoveriesReply {
    let recoveries = table.map.recoveries.values().map(|row| description(table, row)).collect();
    proto::ListRecoveriesReply { recoveries, map_revision: table.map.revision }
}

fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn shard_plan(table: &RoutingTable, assessment: &ShardAssessment) -> proto::ShardForecast {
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
    proto::ShardForecast {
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
    let shard = |recovered: &RecoveredShard| proto::RescuedShard {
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
