//! Operator execution: the shard's current leader takes the next step, whichever leader started the operator.
//!
//! ```text
//!   map: operator ──▶ led here? ──▶ is there a step? ──▶ recheck on confirmed state: add a learner, transfer, …
//!                        │       (steps: pure)                             └─ done ──▶ OperatorEnded ──▶ group 0
//!                        └ hibernated: woken by the node that would wake it for an expiry
//! ```
//!
//! A step is first computed from local state, then decided again on confirmed state: the operator as the metadata group
//! has it now, and the membership as seen by a leader that a majority confirms in the same term. Otherwise a node with
//! an old map could execute a cancelled operator, and a deposed leader could report that a replica was never added when
//! it was.
//!
//! **Invariant.** A group takes one step at a time. Each step is derived from the current state, so a crash loses
//! nothing. A joint configuration without an operator is completed too, and a learner without one is removed.

pub(crate) mod progress;
mod split;
pub mod steps;
pub(crate) mod transfer_leader;

use super::{ReplicaRegistry, cp_replica::CpReplica};
use crate::{
    cp::{
        Group, MembershipView, leadership, maintenance,
        membership::{self, ChangePrecondition, MembershipError},
    },
    metadata::{ClusterMap, MetadataError, MetadataService, OperatorRow, ShardStage, Task, report_operator_result},
};
use kvorum_api::{GroupId, NodeId, ReplicaId, WriteError};
use kvorum_storage::StorageError;
use split::SplitDriver;
use std::{sync::Arc, time::Duration};
use steps::{OperatorStep, cleanup_step, next_step};
use thiserror::Error;

/// How long one step may take to commit. A slower one is found half done and continued.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for confirming the state on which a step is decided.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// What a shard's operator is waiting for.
#[derive(Debug, Error)]
enum StepBlocker {
    #[error("{0}")]
    Wait(String),
    #[error("its group is hibernated, and its last leader's node has not woken it yet")]
    Hibernated,
    #[error("a new leader election took place meanwhile")]
    NewTerm,
    #[error("the change of its voters was finished meanwhile")]
    JointFinished,
    #[error("its log cannot be shortened: {0}")]
    Purge(#[from] StorageError),
    #[error("its leader is being removed, and no other voter is ready to lead")]
    NoSuccessor,
    #[error("node {0} holds no replica")]
    NoReplica(NodeId),
    #[error("the replica on node {0} is not ready to lead")]
    NotReady(NodeId),
    #[error("the engine cannot be flushed: {0}")]
    Flush(StorageError),
    #[error("it is retired, and its children still need its replicas")]
    Retiring,
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// One round of the operator task.
pub(crate) fn run_operators(replicas: &ReplicaRegistry, metadata: &Arc<MetadataService>) {
    let map = metadata.map();
    // Only a poisoned or stopping node takes no steps. They need no trusted clock, and a full disk is a reason to
    // move replicas.
    let causes = replicas.context.health.causes();
    let stopped = causes.poisoned.or_else(|| causes.draining.then(|| "it is stopping".to_owned()));
    for row in map.operators.values().filter(|row| row.is_open()) {
        if let (Some(replica), None) = (replicas.ap_replica(row.shard), &stopped) {
            let metadata = Arc::clone(metadata);
            let map = Arc::clone(&map);
            replicas.context.tasks.spawn(async move { replica.drive_reconfig(&metadata, &map).await });
        }
        let Some(replica) = replicas.get(GroupId::from(row.shard)) else { continue };
        match &stopped {
            Some(why) => {
                let why = format!("node {} takes no steps: {why}", replicas.context.me());
                replica.operator.set_wait_reason(Some(why));
            }
            None => spawn_step(metadata, replica, &map),
        }
    }
    if stopped.is_some() {
        return;
    }
    for replica in replicas.active() {
        let has_abandoned_change =
            || replica.group().is_some_and(|group| membership::is_leading_membership_change(&group));
        if map.operator_of(replica.shard_id()).is_none() && has_abandoned_change() {
            spawn_step(metadata, replica, &map);
        }
    }
}

/// Runs one step in the background, unless one is in progress.
fn spawn_step(metadata: &Arc<MetadataService>, replica: Arc<CpReplica>, map: &Arc<ClusterMap>) {
    let metadata = Arc::clone(metadata);
    let map = Arc::clone(map);
    replica.context.clone().tasks.spawn(async move {
        let Some(_guard) = replica.operator.try_begin_step() else { return };
        let result = Driver { replica: &replica, metadata: &metadata, map: &map }.take_step().await;
        replica.operator.set_wait_reason(result.err().map(|why| why.to_string()));
    });
}

/// Drives the operator of one shard on its local replica.
struct Driver<'a> {
    replica: &'a CpReplica,
    metadata: &'a MetadataService,
    map: &'a ClusterMap,
}

impl Driver<'_> {
    /// Takes the next step, if this replica leads.
    async fn take_step(&self) -> Result<(), StepBlocker> {
        let Driver { replica, metadata, map } = *self;
        if replica.group().is_none() {
            return self.wake_for_operator();
        }
        let Some((_permit, group)) = replica.gate.try_enter().zip(replica.group()) else { return Ok(()) };
        let shard = replica.shard_id();
        let Some((view, precondition)) =
            membership::membership_view(&group, added_replica(map.operator_of(shard)).map(|(id, _)| id))
        else {
            return Ok(());
        };
        // A joint configuration is completed first.
        if let Some(operator) = map.operator_of(shard)
            && matches!(operator.task, Task::Split { .. })
            && view.voters.len() == 1
        {
            return SplitDriver { replica, group: &group, view: &view, operator, metadata, map }.take_step().await;
        }
        match self.next_step(map, &view) {
            None => return Ok(()),
            Some(OperatorStep::Wait(why)) => return Err(StepBlocker::Wait(why)),
            Some(_) => {}
        }
        // A joint configuration is completed regardless of the map, even if the metadata group is unavailable.
        let fresh = if view.voters.len() == 1 { Some(metadata.fresh_map(CONFIRM_TIMEOUT).await?) } else { None };
        let map = fresh.as_deref().unwrap_or(map);
        let operator = map.operator_of(shard);
        let (view, confirmed) =
            membership::confirmed_membership_view(&group, added_replica(operator).map(|(id, _)| id), CONFIRM_TIMEOUT)
                .await?;
        if confirmed.term != precondition.term {
            return Err(StepBlocker::NewTerm);
        }
        if fresh.is_none() && view.voters.len() == 1 {
            return Err(StepBlocker::JointFinished);
        }
        match self.next_step(map, &view) {
            None => Ok(()),
            Some(OperatorStep::Wait(why)) => Err(StepBlocker::Wait(why)),
            Some(OperatorStep::End(ending)) => match operator {
                Some(operator) => Ok(report_operator_result(metadata, operator, ending).await?),
                None => Ok(()),
            },
            Some(step) => {
                tracing::info!(%shard, ?step, "executing an operator step");
                self.execute_step(&group, step, added_replica(operator), confirmed).await
            }
        }
    }

    fn next_step(&self, map: &ClusterMap, view: &MembershipView) -> Option<OperatorStep> {
        let shard = self.replica.shard_id();
        match map.operator_of(shard) {
            Some(operator) => Some(next_step(operator, self.replica.context.me(), view)),
            None => cleanup_step(view, &map.replicas_of(shard).iter().map(|row| row.replica).collect()),
        }
    }

    async fn execute_step(
        &self,
        group: &Arc<Group>,
        step: OperatorStep,
        added: Option<(ReplicaId, NodeId)>,
        precondition: ChangePrecondition,
    ) -> Result<(), StepBlocker> {
        match (step, added) {
            (OperatorStep::AddLearner(_), Some(member)) => {
                if self.replica.assignment().stage == ShardStage::Retired {
                    self.purge_for_rowless_replica(group).await?;
                }
                let is_lost = |node| self.replica.context.liveness.is_lost(node);
                maintenance::purge_log_for_new_replica(group, is_lost).await?;
                Ok(membership::add_learner(group, member, precondition, STEP_TIMEOUT).await?)
            }
            (OperatorStep::RemoveLearner(learner), _) => {
                Ok(membership::remove_learner(group, learner, precondition, STEP_TIMEOUT).await?)
            }
            (OperatorStep::ChangeVoters(voters), _) => {
                Ok(membership::change_voters(group, &voters, precondition, STEP_TIMEOUT).await?)
            }
            (OperatorStep::StepDown, _) => {
                match group.transfer_leadership(self.replica.context.timing.election_max).await {
                    true => Ok(()),
                    false => Err(StepBlocker::NoSuccessor),
                }
            }
            (OperatorStep::TransferLeader(node), _) => {
                let transferee = self.replica.assignment().config.replica_on(node);
                let transferee = transferee.ok_or(StepBlocker::NoReplica(node))?;
                match leadership::transfer_leader_to(group, transferee).await {
                    true => Ok(()),
                    false => Err(StepBlocker::NotReady(node)),
                }
            }
            (OperatorStep::AddLearner(_) | OperatorStep::Wait(_) | OperatorStep::End(_), _) => Ok(()),
        }
    }

    /// Makes sure that a replica added to a retired shard is sent a sealed snapshot, and never the log.
    async fn purge_for_rowless_replica(&self, group: &Group) -> Result<(), StepBlocker> {
        if !self.replica.is_settled() {
            return Err(StepBlocker::Retiring);
        }
        maintenance::purge_sealed_log(group).await;
        Ok(())
    }

    fn wake_for_operator(&self) -> Result<(), StepBlocker> {
        if self.replica.wake_in_turn() { Ok(()) } else { Err(StepBlocker::Hibernated) }
    }
}

/// The replica that an operator adds.
fn added_replica(operator: Option<&OperatorRow>) -> Option<(ReplicaId, NodeId)> {
    operator.and_then(|operator| operator.task.added())
}
