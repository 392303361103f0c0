//! What is left after a majority was lost for good, for the wire; and bringing it back because a person wants it.
//!
//! **Invariant.** Nothing is brought back unless the request itself says that data may be missing afterwards.

use super::{deadline, door::Door, operate::keyspace_of};
use crate::router::Hall;
use kvorum_api::{AdminError, Effect, NodeId, proto};
use kvorum_consensus::{
    metadata::{RecoveredShard, RecoveryRow},
    recovery::{ShardAssessment, ShardRecoverability},
};
use std::{collections::BTreeSet, sync::Arc};
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;

/// What a recovery without these nodes would do.
///
/// # Errors
/// Nodes that are none.
pub async fn foresee(door: &Door, lost: &[u64]) -> Result<proto::RecoveryForecast, AdminError> {
    let prognosis = door.node.plan_recovery(&nodes(lost)).await?;
    let hall = door.router.hall();
    Ok(proto::RecoveryForecast {
        survivors: prognosis.survivors.iter().map(|node| node.0).collect(),
        in_the_way: prognosis.blockers,
        shards: prognosis.assessments.iter().map(|finding| forecast(&hall, finding)).collect(),
        silence_ms: door.node.recover_after().as_millis() as u64,
    })
}

/// Goes on with what survived the loss of these nodes.
///
/// # Errors
/// That the request does not accept the loss of data; what is in the way; or that the metadata did not answer in time.
pub async fn recover(
    door: &Door,
    metadata: &MetadataMap,
    request: &proto::RecoverRequest,
) -> Result<proto::RecoveryDescription, AdminError> {
    if !request.accept_data_loss {
        let problem =
            "what only the lost nodes had acknowledged will be missing for ever, and nobody can say what that \
                       is: look at kvctl recover plan, and say --i-accept-data-loss"
                .to_owned();
        return Err(AdminError::Invalid { field: "accept_data_loss", problem });
    }
    let budget = deadline::unary(metadata, &door.limits, 0)?;
    let until = Instant::now() + budget.door;
    let id = door.node.recover(&nodes(&request.lost), request.begin_empty, budget.shard).await?;
    let mut maps = door.node.watch_map();
    let told = timeout_at(until, maps.wait_for(|map| map.recoveries.contains_key(&id))).await;
    let Ok(Ok(map)) = told.map(|told| told.map(|map| Arc::clone(&map))) else {
        let why = "it was done, and is not known here yet: see kvctl recover report".to_owned();
        return Err(AdminError::Unavailable { why, effect: Effect::Unknown });
    };
    door.router.take_in(&map);
    Ok(description(&door.router.hall(), &map.recoveries[&id]))
}

/// Every recovery there was, the oldest first.
#[must_use]
pub fn list(hall: &Hall) -> proto::ListRecoveriesReply {
    let recoveries = hall.map.recoveries.values().map(|row| description(hall, row)).collect();
    proto::ListRecoveriesReply { recoveries, map_revision: hall.map.revision }
}

fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn forecast(hall: &Hall, finding: &ShardAssessment) -> proto::ShardForecast {
    let chosen = finding.chosen().map(|(node, _)| node);
    let survivors = finding.survivors.iter().map(|(node, holding)| {
        let last = holding.last.unwrap_or_default();
        proto::SurvivingReplica {
            node: node.0,
            replica: holding.replica.0,
            term: last.term,
            index: last.index,
            committed: holding.committed,
            written_ms: holding.written_ms,
            chosen: chosen == Some(*node),
        }
    });
    proto::ShardForecast {
        shard: finding.shard.0,
        keyspace: keyspace_of(hall, finding.shard),
        fate: fate_word(&finding.recoverability).to_owned(),
        voters: finding.voters.len() as u32,
        lost: finding.missing.len() as u32,
        survivors: survivors.collect(),
    }
}

fn fate_word(fate: &ShardRecoverability) -> &'static str {
    match fate {
        ShardRecoverability::HasMajority => "kept",
        ShardRecoverability::AwaitingTakeover => "inherited",
        ShardRecoverability::MajorityLost(_) => "lost",
        ShardRecoverability::NoSurvivor => "gone",
    }
}

fn description(hall: &Hall, row: &RecoveryRow) -> proto::RecoveryDescription {
    let shard = |rescue: &RecoveredShard| proto::RescuedShard {
        shard: rescue.shard.0,
        keyspace: keyspace_of(hall, rescue.shard),
        from_node: rescue.source.map(|(_, node)| node.0),
        from_replica: rescue.source.map_or(0, |(replica, _)| replica.0),
        replica: rescue.successor.0,
        term: rescue.last.term,
        index: rescue.last.index,
        committed: rescue.committed,
        written_ms: rescue.written_ms,
        voters: rescue.voters,
        lost: rescue.lost,
    };
    proto::RecoveryDescription {
        id: row.id.to_string(),
        lost: row.lost.iter().map(|node| node.0).collect(),
        at_ms: row.at_ms,
        shards: row.shards.iter().map(shard).collect(),
    }
}
