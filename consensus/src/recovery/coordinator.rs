//! Coordinates an unsafe recovery, on the node that received the request.
//!
//! Planning collects reports from every known node and assesses each shard. Recovery then has the survivors fence the
//! lost nodes, assesses again, forces a new metadata group if needed, and commits one change of the map.
//!
//! **Invariant.** Planning changes nothing. New groups are chosen from the reports returned *with* the fences, so of
//! two concurrent recoveries the later sees what the earlier created, and the earlier creates nothing more. Nodes are
//! fenced in id order, so one of two simultaneous recoveries fails before it has fenced any.

use super::{
    NodeReport, Participant, ReplicaReport, ShardAssessment, ShardRecoverability, assess_shards,
    participant::{ParticipantError, heard_recently_error},
    torn,
    traces::Window,
    wire::{RecoveryRequest, decode_traces},
};
use crate::{
    metadata::{
        ClusterMap, METADATA_SHARD, MetadataCommand, MetadataService, RecoveredShard, Recovery, RecoveryId,
        RecoveryRow, TornTransactions, plan::recovery::metadata_successor, unknown_node,
    },
    net::{
        message::{CallError, MessageKind, Outgoing},
        transport::Lane,
    },
    replicas::Reconciler,
    shared::context::NodeContext,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{AdminError, Effect, Mode, NodeId, ReplicaId};
use kvorum_storage::journal::NODE_GROUP;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// Timeout of one request to a survivor.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// How long after the last contact with a lost node a transaction may still have been applied without it.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The error when no metadata replica survives; the cluster's layout is then unknown.
const NO_METADATA: &str = "nothing is left of the metadata: start one of the nodes that held it, or export what the shards still serve and \
     bootstrap a new cluster";

/// What a recovery would do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The nodes that take part.
    pub survivors: BTreeSet<NodeId>,
    /// Why the recovery would be refused now.
    pub blockers: Vec<String>,
    /// The assessment of each group, the metadata group first.
    pub assessments: Vec<ShardAssessment>,
    /// The transactions that the recovery may leave half applied.
    pub torn: TornTransactions,
}

/// A forced new metadata group that the map does not record yet.
struct NewMetadataGroup {
    /// The row to record; `None` if the node that created the group is gone.
    recovered: Option<RecoveredShard>,
    /// Its Raft voters.
    voters: Vec<(ReplicaId, NodeId)>,
}

/// Drives one recovery.
pub(crate) struct Coordinator<'a> {
    context: &'a NodeContext,
    metadata: &'a MetadataService,
    /// This node is one of the survivors.
    local: Participant<'a>,
}

impl<'a> Coordinator<'a> {
    pub(crate) fn new(reconciler: &'a Arc<Reconciler>) -> Self {
        Coordinator {
            context: &reconciler.context,
            metadata: &reconciler.metadata,
            local: Participant::new(reconciler),
        }
    }

    /// Collects reports and assesses each shard. Changes nothing.
    pub(crate) async fn plan(&self, lost: &BTreeSet<NodeId>) -> Result<RecoveryPlan, AdminError> {
        let (reports, mut blockers) = self.collect_reports(lost).await?;
        let map = self.metadata.map();
        let assessments = assess_shards(&map, &reports);
        let is_lost = |assessment: &ShardAssessment| {
            matches!(assessment.recoverability, ShardRecoverability::MajorityLost(_) | ShardRecoverability::NoSurvivor)
                || assessment.is_unrecorded(&map)
        };
        if !assessments.iter().any(is_lost) {
            let names = names(lost);
            blockers.push(format!(
                "no shard has lost its majority with nodes {names}: there is nothing to recover. Their replicas are \
                 replaced automatically, or at once with kvctl node forget"
            ));
        }
        if assessments[0].recoverability == ShardRecoverability::NoSurvivor {
            blockers.push(NO_METADATA.to_owned());
        }
        let groups: Vec<_> = assessments.iter().filter(|it| map.mode_of(it.shard) == Mode::Cp).cloned().collect();
        let torn = self.find_torn_transactions(&map, &reports, &groups).await;
        Ok(RecoveryPlan { survivors: reports.into_keys().collect(), blockers, assessments, torn })
    }

    /// A survivor that does not answer leaves the list incomplete, but does not hold up the recovery.
    async fn find_torn_transactions(
        &self,
        map: &ClusterMap,
        reports: &BTreeMap<NodeId, NodeReport>,
        assessments: &[ShardAssessment],
    ) -> TornTransactions {
        let Some(whole_until_ms) = torn::damaged_shards(assessments).into_values().min() else {
            return TornTransactions::default();
        };
        let skew_ms = self.context.timing.clock_offset_max.as_millis() as u64;
        // A node that an interrupted recovery has fenced counts as silent for ever, which says nothing.
        let silences = reports.values().flat_map(|report| {
            let unfenced = |(node, silence): (&NodeId, &Duration)| {
                if report.fenced.lost.contains(node) { Duration::ZERO } else { *silence }
            };
            report.unreachable_for.iter().map(unfenced)
        });
        let silence_ms = silences.min().unwrap_or_default().saturating_sub(SETTLE_TIME).as_millis() as u64;
        let window = Window {
            from_ms: whole_until_ms.saturating_sub(skew_ms),
            to_ms: (self.latest_ms() + skew_ms).saturating_sub(silence_ms),
        };
        let ask = |node: NodeId| async move {
            let reply = self.send(node, RecoveryRequest::Traces(window)).await.ok()?;
            Some((node, decode_traces(reply).ok()?))
        };
        let replies = join_all(reports.keys().copied().map(ask)).await.into_iter().flatten().collect();
        torn::find(map, assessments, &replies, skew_ms)
    }

    /// Fences the lost nodes, chooses the new groups and records them in the map.
    pub(crate) async fn recover(
        &self,
        lost: &BTreeSet<NodeId>,
        begins_empty: bool,
        time_limit: Duration,
    ) -> Result<RecoveryId, AdminError> {
        let plan = self.plan(lost).await?;
        if !plan.blockers.is_empty() {
            return Err(refused(plan.blockers.join("; ")));
        }
        let map = self.metadata.map();
        let is_recoverable =
            |assessment: &ShardAssessment| assessment.chosen().is_some() || assessment.is_unrecorded(&map);
        if !begins_empty && !plan.assessments.iter().any(is_recoverable) {
            let gone = plan
                .assessments
                .iter()
                .filter(|assessment| assessment.recoverability == ShardRecoverability::NoSurvivor);
            let gone: Vec<String> = gone.map(|assessment| assessment.shard.to_string()).collect();
            return Err(refused(format!(
                "nothing is left of shards {}: drop their keyspaces (--force --now), or let them begin empty (--begin-empty)",
                gone.join(", ")
            )));
        }
        let stamp = self.context.hlc.now().max(kvorum_api::Stamp::from_ms(self.latest_ms()));
        let id = RecoveryId { stamp, node: self.context.me() };
        let reports = self.fence_on_survivors(id, lost, &plan.survivors).await?;
        self.sync_newest_map(&reports).await?;
        let map = self.metadata.map();
        let assessments = assess_shards(&map, &reports);
        let mut row = RecoveryRow { id, lost: lost.clone(), torn: Some(plan.torn), ..RecoveryRow::default() };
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

    /// Collects a report from every node that any survivor knows, and lists the blockers.
    async fn collect_reports(
        &self,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(BTreeMap<NodeId, NodeReport>, Vec<String>), AdminError> {
        let mut blockers = Vec::new();
        let mut reports: BTreeMap<NodeId, NodeReport> = BTreeMap::new();
        let mut queried = BTreeSet::new();
        let mut to_query = BTreeSet::from([self.context.me()]);
        while !to_query.is_empty() {
            let responses =
                join_all(to_query.iter().map(|node| self.call_survivor(*node, RecoveryRequest::Report(lost.clone()))))
                    .await;
            for (node, response) in to_query.iter().zip(responses) {
                match response {
                    Ok(report) => drop(reports.insert(*node, report)),
                    Err(why) => blockers.push(format!(
                        "node {node} is not declared lost and does not answer ({why}): start it, or name it too if it \
                         is permanently gone"
                    )),
                }
            }
            queried.append(&mut to_query);
            let known = reports.values().flat_map(|report| &report.nodes).copied();
            to_query = known.filter(|node| !queried.contains(node) && !lost.contains(node)).collect();
        }
        let map = self.metadata.map();
        let is_known = |node: &NodeId| {
            map.fenced_nodes().contains(node) || reports.values().any(|report| report.nodes.contains(node))
        };
        if let Some(node) = lost.iter().find(|node| !is_known(node)) {
            return Err(unknown_node(&map, *node));
        }
        if lost.is_empty() || lost.contains(&self.context.me()) {
            let me = self.context.me();
            return Err(refused(format!(
                "name the nodes that are permanently gone; node {me}, which received this request, is not one"
            )));
        }
        for (node, report) in &reports {
            let required_silence = self.context.size_limits.recover_after;
            let heard = report.unreachable_for.iter().filter(|(_, silence)| **silence < required_silence);
            blockers
                .extend(heard.map(|(lost, silence)| heard_recently_error(*node, *lost, *silence, required_silence)));
            let fenced = &(&report.fenced.lost - &map.fenced_nodes()) - lost;
            if !fenced.is_empty() {
                blockers.push(format!(
                    "node {node} has fenced off nodes {} in an unfinished recovery: name them as well",
                    names(&fenced)
                ));
            }
        }
        Ok((reports, blockers))
    }

    /// An upper bound of the present. A survivor that was down for long has no majority to tell it the time.
    fn latest_ms(&self) -> u64 {
        self.context.hlc.physical_ms().max(self.context.peers.wall_ms())
    }

    /// Has each survivor fence the lost nodes, in id order.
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
                    "node {node} does not take part: {why}. No new group was created, but the nodes before it have \
                     already fenced off the lost ones, so repeat the command"
                ))
            })?;
            reports.insert(*node, report);
        }
        Ok(reports)
    }

    /// Adopts the newest map that any survivor has.
    async fn sync_newest_map(&self, reports: &BTreeMap<NodeId, NodeReport>) -> Result<(), AdminError> {
        let newest = reports.iter().max_by_key(|(_, report)| report.revision);
        let Some((node, _)) = newest.filter(|(_, report)| report.revision > self.metadata.map().revision) else {
            return Ok(());
        };
        let synced = self.metadata.sync_once_from(*node).await;
        synced.map_err(|why| {
            refused(format!("could not fetch the newest map from node {node} ({why}): repeat the command"))
        })
    }

    /// Forces a new metadata group if the old one lost its majority. `None` if the map is already correct.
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
                    why: format!("node {node} has not created the new metadata group: {why}. Repeat the command"),
                    effect: Effect::Unknown,
                })?;
                Ok(Some(NewMetadataGroup { recovered: Some(recovered), voters: vec![(recovered.successor, node)] }))
            }
            ShardRecoverability::NoSurvivor => Err(refused(NO_METADATA.to_owned())),
            // An earlier recovery created the group but did not update the map.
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

    async fn call_survivor(&self, node: NodeId, request: RecoveryRequest) -> Result<NodeReport, ParticipantError> {
        Ok(NodeReport::decode(self.send(node, request).await?)?)
    }

    async fn send(&self, node: NodeId, request: RecoveryRequest) -> Result<Bytes, ParticipantError> {
        if node == self.context.me() {
            return self.local.serve(request).await;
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
        self.context.peers.call(message).await.map_err(|error| match error {
            CallError::Refused(why) => ParticipantError::Refused(why),
            CallError::Unreachable(_) | CallError::Timeout(_) => ParticipantError::Call(error),
        })
    }
}

/// The map's record of a recovered shard.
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
