//! The desk: where a person's question about a lost majority is worked on, on whichever node was asked.
//!
//! ```text
//!   look: everybody whom anybody knows ─▶ judge ─▶ prognosis: findings, and what is in the way
//!   recover: prognosis ─▶ promises ─▶ judge again ─▶ the metadata's new group ─▶ one change of the map
//! ```
//!
//! **Invariant.** Looking changes nothing. What is founded is decided on what the survivors said *with* their promises:
//! of two recoveries at once the later one sees what the earlier one has founded, and the earlier one founds no more.
//! Promises are asked for in the order of ids, so that of two that are begun at once one ends before it has any.

use super::{
    NodeReport, ReplicaReport, ShardAssessment, ShardRecoverability, assess_shards, survivor::heard_recently_error,
    wire::RecoveryRequest,
};
use crate::{
    message::{CallError, MessageKind, Outgoing},
    metadata::{
        ClusterMap, METADATA_SHARD, MetadataCommand, RecoveredShard, Recovery, RecoveryId, RecoveryRow,
        recover::metadata_successor, unknown_node,
    },
    node::Node,
    transport::Lane,
};
use futures::future::join_all;
use kvorum_api::{AdminError, Effect, NodeId, ReplicaId};
use kvorum_storage::journal::NODE_GROUP;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long one node may take to say what it has, or to do what it is asked.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// Without any replica of the metadata nobody can say what the cluster is.
const NO_METADATA: &str = "nothing is left of the metadata: start one of the nodes that held it, or export what the \
                           shards still serve, and found a new cluster";

/// What a recovery would do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The nodes that take part.
    pub survivors: BTreeSet<NodeId>,
    /// Why it would be refused now, one sentence each.
    pub blockers: Vec<String>,
    /// What was found of every group, the metadata's first.
    pub assessments: Vec<ShardAssessment>,
}

/// A metadata that goes on in a new group, of which the map has not been told yet.
struct NewMetadataGroup {
    /// What is to be told of it; `None` = whoever could say it is gone.
    recovered: Option<RecoveredShard>,
    /// Where it is by Raft's own word.
    voters: Vec<(ReplicaId, NodeId)>,
}

impl Node {
    /// How long a node must have been silent before it can be called lost.
    pub fn recover_after(&self) -> Duration {
        self.config.limits.recover_after
    }

    /// What a recovery without these nodes would do. Changes nothing.
    ///
    /// # Errors
    /// Nodes that are none.
    pub async fn plan_recovery(&self, lost: &BTreeSet<NodeId>) -> Result<RecoveryPlan, AdminError> {
        let (reports, mut blockers) = self.collect_reports(lost).await?;
        let map = self.map();
        let assessments = assess_shards(&map, &reports);
        let is_lost = |assessment: &ShardAssessment| {
            matches!(assessment.recoverability, ShardRecoverability::MajorityLost(_) | ShardRecoverability::NoSurvivor)
                || assessment.is_unrecorded(&map)
        };
        if !assessments.iter().any(is_lost) {
            let names = names(lost);
            blockers.push(format!(
                "no shard has lost its majority with nodes {names}: there is nothing to recover. What they held is made \
                 again elsewhere by itself, at once with kvctl node forget"
            ));
        }
        if assessments[0].recoverability == ShardRecoverability::NoSurvivor {
            blockers.push(NO_METADATA.to_owned());
        }
        Ok(RecoveryPlan { survivors: reports.into_keys().collect(), blockers, assessments })
    }

    /// Goes on with what survived the loss of these nodes; shards of which nothing did begin empty if `begins_empty`.
    /// What was begun and interrupted is finished. Answers with the number under which the map tells of it.
    ///
    /// # Errors
    /// What is in the way; then nothing was founded. Or that the metadata could not be told in time: repeat it.
    pub async fn recover(
        &self,
        lost: &BTreeSet<NodeId>,
        begins_empty: bool,
        time_limit: Duration,
    ) -> Result<RecoveryId, AdminError> {
        let plan = self.plan_recovery(lost).await?;
        if !plan.blockers.is_empty() {
            return Err(refused(plan.blockers.join("; ")));
        }
        let map = self.map();
        let is_recoverable =
            |assessment: &ShardAssessment| assessment.chosen().is_some() || assessment.is_unrecorded(&map);
        if !begins_empty && !plan.assessments.iter().any(is_recoverable) {
            let gone = plan
                .assessments
                .iter()
                .filter(|assessment| assessment.recoverability == ShardRecoverability::NoSurvivor);
            let gone: Vec<String> = gone.map(|assessment| assessment.shard.to_string()).collect();
            return Err(refused(format!(
                "nothing is left of shards {}: drop their keyspaces, or let them begin empty (--begin-empty)",
                gone.join(", ")
            )));
        }
        let id = RecoveryId { stamp: self.hlc.now(), node: self.config.node };
        let reports = self.fence_on_survivors(id, lost, &plan.survivors).await?;
        self.sync_newest_map(&reports).await?;
        let map = self.map();
        let assessments = assess_shards(&map, &reports);
        let mut row = RecoveryRow { id, lost: lost.clone(), ..RecoveryRow::default() };
        row.revision = reports.values().map(|report| report.revision).max().unwrap_or(0);
        let metadata = self.recover_metadata(id, &map, &reports, &assessments[0]).await?;
        row.shards.extend(metadata.as_ref().and_then(|new_group| new_group.recovered));
        let shards = assessments.iter().filter(|assessment| assessment.shard != METADATA_SHARD);
        row.shards.extend(shards.filter_map(|assessment| match assessment.recoverability {
            ShardRecoverability::MajorityLost(_) => Some(recovered_shard(assessment, ReplicaId(0))),
            ShardRecoverability::NoSurvivor if begins_empty => Some(recovered_shard(assessment, ReplicaId(0))),
            ShardRecoverability::NoSurvivor
            | ShardRecoverability::HasMajority
            | ShardRecoverability::AwaitingTakeover => None,
        }));
        let known = metadata.is_some().then(|| map.encode());
        let metadata = metadata.map(|new_group| new_group.voters).unwrap_or_default();
        let command = MetadataCommand::Recover(Box::new(Recovery { row, metadata, newest_known_map: known }));
        self.metadata.command(command, time_limit).await.map(|_| id)
    }

    /// Asks everybody whom anybody knows, and says what is in the way.
    async fn collect_reports(
        &self,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(BTreeMap<NodeId, NodeReport>, Vec<String>), AdminError> {
        let mut blockers = Vec::new();
        let mut reports: BTreeMap<NodeId, NodeReport> = BTreeMap::new();
        let mut queried = BTreeSet::new();
        let mut to_query = BTreeSet::from([self.config.node]);
        while !to_query.is_empty() {
            let responses =
                join_all(to_query.iter().map(|node| self.call_survivor(*node, RecoveryRequest::Report(lost.clone()))))
                    .await;
            for (node, response) in to_query.iter().zip(responses) {
                match response {
                    Ok(report) => drop(reports.insert(*node, report)),
                    Err(why) => blockers.push(format!(
                        "node {node} is not called lost and does not answer ({why}): start it, or name it too if it is gone \
                         for good"
                    )),
                }
            }
            queried.append(&mut to_query);
            let known = reports.values().flat_map(|report| &report.nodes).copied();
            to_query = known.filter(|node| !queried.contains(node) && !lost.contains(node)).collect();
        }
        let map = self.map();
        let is_known = |node: &NodeId| {
            map.fenced_nodes().contains(node) || reports.values().any(|report| report.nodes.contains(node))
        };
        if let Some(node) = lost.iter().find(|node| !is_known(node)) {
            return Err(unknown_node(&map, *node));
        }
        if lost.is_empty() || lost.contains(&self.config.node) {
            let me = self.config.node;
            return Err(refused(format!("name the nodes that are gone for good; node {me}, which was asked, is not")));
        }
        for (node, report) in &reports {
            let required_silence = self.recover_after();
            let heard = report.unreachable_for.iter().filter(|(_, silence)| **silence < required_silence);
            blockers
                .extend(heard.map(|(lost, silence)| heard_recently_error(*node, *lost, *silence, required_silence)));
            let fenced = &(&report.fenced.lost - &map.fenced_nodes()) - lost;
            if !fenced.is_empty() {
                blockers.push(format!(
                    "node {node} has promised to do without nodes {} in a recovery that is not finished: name them as well",
                    names(&fenced)
                ));
            }
        }
        Ok((reports, blockers))
    }

    /// Has every survivor promise, one after the other.
    async fn fence_on_survivors(
        &self,
        id: RecoveryId,
        lost: &BTreeSet<NodeId>,
        survivors: &BTreeSet<NodeId>,
    ) -> Result<BTreeMap<NodeId, NodeReport>, AdminError> {
        let mut reports = BTreeMap::new();
        for node in survivors {
            let fenced = self.call_survivor(*node, RecoveryRequest::Fence(id, lost.clone())).await;
            let report = fenced.map_err(|why| {
                refused(format!(
                    "node {node} does not take part: {why}. Nothing was founded; the nodes before it have given the lost \
                     ones up already, so repeat the command"
                ))
            })?;
            reports.insert(*node, report);
        }
        Ok(reports)
    }

    /// The newest map that any survivor has becomes this node's.
    async fn sync_newest_map(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Result<(), AdminError> {
        let newest = reports.iter().max_by_key(|(_, report)| report.revision);
        let Some((node, _)) = newest.filter(|(_, report)| report.revision > self.map().revision) else {
            return Ok(());
        };
        let synced = self.metadata.sync_once_from(*node).await;
        synced.map_err(|why| {
            refused(format!(
                "node {node} has the newest copy of the map, and has not told it ({why}): repeat the command"
            ))
        })
    }

    /// Founds a new group for the metadata if it lost its majority. `None` = the map knows where it is.
    async fn recover_metadata(
        &self,
        id: RecoveryId,
        map: &ClusterMap,
        reports: &BTreeMap<NodeId, NodeReport>,
        assessment: &ShardAssessment,
    ) -> Result<Option<NewMetadataGroup>, AdminError> {
        match assessment.recoverability {
            ShardRecoverability::MajorityLost(node) => {
                let recovered =
                    recovered_shard(assessment, metadata_successor(map, &reports.keys().copied().collect()));
                let created = self.call_survivor(node, RecoveryRequest::ForceNewGroup(id, recovered)).await;
                created.map_err(|why| AdminError::Unavailable {
                    why: format!("node {node} has not founded its new group: {why}. Repeat the command"),
                    effect: Effect::Unknown,
                })?;
                Ok(Some(NewMetadataGroup { recovered: Some(recovered), voters: vec![(recovered.successor, node)] }))
            }
            ShardRecoverability::NoSurvivor => Err(refused(NO_METADATA.to_owned())),
            // An earlier recovery has founded it and could not tell the map.
            ShardRecoverability::HasMajority if assessment.is_unrecorded(map) => {
                let recorded = reports.values().filter_map(|report| report.fenced.metadata);
                let recovered = recorded
                    .into_iter()
                    .find(|recovered| assessment.voters.iter().any(|(replica, _)| *replica == recovered.successor));
                Ok(Some(NewMetadataGroup { recovered, voters: assessment.voters.clone() }))
            }
            ShardRecoverability::HasMajority | ShardRecoverability::AwaitingTakeover => Ok(None),
        }
    }

    async fn call_survivor(&self, node: NodeId, request: RecoveryRequest) -> Result<NodeReport, String> {
        if node == self.config.node {
            return self.serve_recovery_request(request).await;
        }
        let no_replica = ReplicaId(0);
        let message = Outgoing {
            to: node,
            lane: Lane::Data,
            group: NODE_GROUP,
            from_replica: no_replica,
            to_replica: no_replica,
            kind: MessageKind::Recover,
            payload: request.encode(),
            timeout: RPC_TIMEOUT,
        };
        let response = self.peers.call(message).await.map_err(|error| match error {
            CallError::Refused(why) => why,
            CallError::Unreachable(_) | CallError::Timeout(_) => error.to_string(),
        })?;
        NodeReport::decode(response).map_err(|error| error.to_string())
    }
}

/// What is to be told of a shard that goes on.
fn recovered_shard(assessment: &ShardAssessment, successor: ReplicaId) -> RecoveredShard {
    let chosen = assessment.chosen();
    let nothing = ReplicaReport::default();
    let replica_report = chosen.map_or(&nothing, |(_, replica_report)| replica_report);
    RecoveredShard {
        shard: assessment.shard,
        source: chosen.map(|(node, replica_report)| (replica_report.replica, node)),
        successor,
        last: replica_report.last.unwrap_or_default(),
        committed: replica_report.committed,
        written_ms: replica_report.written_ms,
        voters: assessment.voters.len() as u32,
        lost: assessment.missing.len() as u32,
    }
}

fn refused(problem: String) -> AdminError {
    AdminError::Invalid { field: "lost", problem }
}

fn names(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
