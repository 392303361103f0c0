//! Raft membership changes, one step at a time. `replicas/operator/steps.rs` chooses the step.
//!
//! **Invariant.** Only a leader proposes a change, and only under the term and membership on which it was decided. A
//! change is complete when it is committed. An interrupted change is visible in the membership, and the next leader
//! finishes it.

use super::{
    codec::raft::decode_stored_membership,
    group::Group,
    types::{LogId, Member, Types},
};
use kvorum_api::{NodeId, ReadError, ReplicaId};
use kvorum_storage::{CpShard, cp_shard::ShardState};
use openraft::{ChangeMembers, ServerState, async_runtime::Instant as _, raft::Precondition};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use thiserror::Error;
use tokio::time::timeout;

/// A leader's view of its group's membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipView {
    /// The leader itself.
    pub me: ReplicaId,
    /// One voter set, or two in a joint configuration.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// Non-voting replicas.
    pub learners: BTreeSet<ReplicaId>,
    /// Whether the newest membership is committed.
    pub is_committed: bool,
    /// The learner's lag in entries; `None` = it has not responded yet.
    pub lag: Option<u64>,
    /// Replicas that responded recently, including the leader.
    pub responsive: BTreeSet<ReplicaId>,
}

impl MembershipView {
    /// Whether there is a joint configuration or a learner.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.voters.len() != 1 || !self.learners.is_empty()
    }
}

/// Why a membership change was not made. It may still take effect.
#[derive(Debug, Error)]
pub(crate) enum MembershipError {
    #[error("no majority has confirmed its leader in time")]
    ConfirmTimeout,
    #[error("no majority has confirmed its leader: {0}")]
    NotConfirmed(#[from] ReadError),
    #[error("its leader has not committed anything of its term yet")]
    NothingCommitted,
    #[error("its leader was deposed meanwhile")]
    Deposed,
    #[error("the membership change was not committed in time")]
    CommitTimeout,
    #[error("{0}")]
    Raft(String),
}

/// The term and membership on which a membership change was decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChangePrecondition {
    /// The deciding leader's term.
    pub(crate) term: u64,
    /// The log id of the membership to be replaced.
    membership: Option<LogId>,
}

impl ChangePrecondition {
    fn preconditions(self) -> [Precondition<Types>; 2] {
        [
            Precondition::CommittedLeaderId { committed_leader_id: LogId::new_term_index(self.term, 0).leader_id },
            Precondition::LastMembershipLogId { last_membership_log_id: self.membership },
        ]
    }
}

/// This leader's view of the membership and of `learner`'s lag, or `None` if this replica does not lead. The view may
/// be stale, because the leader may have been deposed without knowing.
pub(crate) fn membership_view(
    group: &Group,
    learner: Option<ReplicaId>,
) -> Option<(MembershipView, ChangePrecondition)> {
    let me = group.core.replica;
    let response_age_max = group.core.context.timing.election_min;
    let view = group.core.with_metrics(|metrics| {
        if metrics.state != ServerState::Leader || metrics.running_state.is_err() {
            return None;
        }
        let stored = &metrics.membership_config;
        let membership = stored.membership();
        let set = |ids: &BTreeSet<u64>| ids.iter().copied().map(ReplicaId).collect();
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = |replica: ReplicaId| {
            let matched = metrics.replication.as_ref()?.get(&replica.0).copied().flatten()?;
            Some(last.saturating_sub(LogId::index(&matched)))
        };
        let responsive = metrics
            .heartbeat
            .iter()
            .flatten()
            .filter(|(_, last_ack)| last_ack.is_some_and(|last_ack| last_ack.elapsed() < response_age_max))
            // A replica whose disk hangs still answers heartbeats.
            .filter(|(replica, _)| !group.core.progress.is_failing(**replica, metrics.current_term));
        let facts = MembershipView {
            me,
            voters: membership.get_joint_config().iter().map(set).collect(),
            learners: membership.non_write_voter_ids().map(ReplicaId).collect(),
            is_committed: stored.log_id().as_ref().is_some_and(|changed| Some(*changed) <= metrics.cluster_committed),
            lag: learner.and_then(matched),
            responsive: responsive.map(|(replica, _)| ReplicaId(*replica)).chain([me]).collect(),
        };
        Some((facts, ChangePrecondition { term: metrics.current_term, membership: *stored.log_id() }))
    });
    view.flatten()
}

/// Like `membership_view`, after a majority has confirmed this leader and an entry of its term is committed. No
/// earlier leader can then change the membership, and no later one had changed it.
///
/// # Errors
/// The reason why leadership could not be confirmed.
pub(crate) async fn confirmed_membership_view(
    group: &Group,
    learner: Option<ReplicaId>,
    time_limit: Duration,
) -> Result<(MembershipView, ChangePrecondition), MembershipError> {
    let confirmed = timeout(time_limit, group.reads.read_index.confirm(&group.core)).await;
    confirmed.map_err(|_| MembershipError::ConfirmTimeout)??;
    let has_committed_in_term = group.core.with_metrics(|metrics| {
        metrics.cluster_committed.is_some_and(|committed| committed.leader_id.term == metrics.current_term)
    });
    if has_committed_in_term != Some(true) {
        return Err(MembershipError::NothingCommitted);
    }
    membership_view(group, learner).ok_or(MembershipError::Deposed)
}

/// Whether Raft shows a membership change in progress. A replica that does not lead assumes so.
pub(crate) fn is_changing(group: &Group) -> bool {
    membership_view(group, None).is_none_or(|(facts, _)| facts.is_changing())
}

/// Whether this replica leads during a membership change, which an earlier leader may have started.
pub(crate) fn is_leading_membership_change(group: &Group) -> bool {
    membership_view(group, None).is_some_and(|(facts, _)| facts.is_changing())
}

/// Adds a non-voting replica.
///
/// # Errors
/// The reason for the failure. The change may still take effect.
pub(crate) async fn add_learner(
    group: &Group,
    (replica, node): (ReplicaId, NodeId),
    precondition: ChangePrecondition,
    time_limit: Duration,
) -> Result<(), MembershipError> {
    let add = ChangeMembers::AddNodes(BTreeMap::from([(replica.0, Member { node })]));
    change(group, add, true, precondition, time_limit).await
}

/// Replaces the voters, through a joint configuration.
///
/// # Errors
/// As [`add_learner`].
pub(crate) async fn change_voters(
    group: &Group,
    voters: &BTreeSet<ReplicaId>,
    precondition: ChangePrecondition,
    time_limit: Duration,
) -> Result<(), MembershipError> {
    let voters: BTreeSet<u64> = voters.iter().map(|voter| voter.0).collect();
    change(group, ChangeMembers::ReplaceAllVoters(voters), false, precondition, time_limit).await
}

/// Removes a learner.
///
/// # Errors
/// As [`add_learner`].
pub(crate) async fn remove_learner(
    group: &Group,
    learner: ReplicaId,
    precondition: ChangePrecondition,
    time_limit: Duration,
) -> Result<(), MembershipError> {
    let remove = ChangeMembers::RemoveNodes(BTreeSet::from([learner.0]));
    change(group, remove, false, precondition, time_limit).await
}

async fn change(
    group: &Group,
    change: ChangeMembers<u64, Member>,
    retain: bool,
    precondition: ChangePrecondition,
    time_limit: Duration,
) -> Result<(), MembershipError> {
    let changed = group.call_raft(move |raft| async move {
        let changed = raft.change_membership_if(change, retain, precondition.preconditions()).await;
        changed.map(drop).map_err(|error| MembershipError::Raft(error.to_string()))
    });
    // The change may still commit after the timeout.
    timeout(time_limit, changed).await.unwrap_or(Err(MembershipError::CommitTimeout))
}

/// Whether the applied membership has this replica on this node. Works while the group is hibernated.
pub(crate) fn is_applied_member(shard: &CpShard, (replica, node): (ReplicaId, NodeId)) -> bool {
    let membership = shard.state().applied.membership.clone();
    let Ok(stored) = decode_stored_membership(membership) else { return false };
    stored.membership().get_node(&replica.0).is_some_and(|member| member.node == node)
}

/// The members of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// One voter set, two in a joint configuration, or none before bootstrap.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// Non-voting replicas.
    pub learners: BTreeSet<ReplicaId>,
}

impl Members {
    /// The last membership applied to a shard, or `None` if it cannot be decoded.
    #[must_use]
    pub fn applied(state: &ShardState) -> Option<Self> {
        let stored = decode_stored_membership(state.applied.membership.clone()).ok()?;
        let membership = stored.membership();
        let set = |ids: &BTreeSet<u64>| ids.iter().copied().map(ReplicaId).collect();
        Some(Members {
            voters: membership.get_joint_config().iter().map(set).collect(),
            learners: membership.non_write_voter_ids().map(ReplicaId).collect(),
        })
    }
}
