//! Chooses an operator's next step, as a pure function of the operator and the Raft membership.
//!
//! ```text
//!   add a learner ─▶ wait until it has caught up ─▶ transfer leadership if the leader is being removed
//!        ─▶ change the voters: joint, then uniform ─▶ committed: done
//! ```
//!
//! **Invariant.** No progress is stored: any leader, after any crash, derives the same step. A joint configuration is
//! completed before anything else, and entered only with responsive voters. An operator is done only when a uniform
//! configuration is committed.

use crate::{
    hello::majority,
    metadata::{OperatorResult, OperatorRow, OperatorState, Task},
};
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::planted;
use std::collections::BTreeSet;

/// Maximum lag, in entries, of a learner that is promoted. It catches up while the change commits.
pub const LAG_MAX: u64 = 1_024;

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

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorStep {
    /// Add this replica as a learner.
    AddLearner(ReplicaId),
    /// Change to these voters, through a joint configuration.
    ChangeVoters(BTreeSet<ReplicaId>),
    /// Remove this learner.
    RemoveLearner(ReplicaId),
    /// The leader is being removed, so it first transfers leadership to another voter.
    StepDown,
    /// Transfer leadership to the replica on this node.
    TransferLeader(NodeId),
    /// Nothing can be done now, for this reason.
    Wait(String),
    /// The operator has ended. Report the result to the metadata service.
    End(OperatorResult),
}

/// The next step of an operator.
#[must_use]
pub fn next_step(operator: &OperatorRow, leader_node: NodeId, view: &MembershipView) -> OperatorStep {
    let [voters] = view.voters.as_slice() else {
        if planted!("bug-joint-left-open") {
            return OperatorStep::End(OperatorResult::Done);
        }
        // Complete an unfinished joint configuration.
        let target = view.voters.last().cloned().unwrap_or_default();
        return OperatorStep::ChangeVoters(target);
    };
    if !view.is_committed {
        return OperatorStep::Wait("the newest membership is not committed yet".to_owned());
    }
    let is_cancelled = operator.state == OperatorState::Cancelling;
    match operator.task {
        Task::Lead(node) if node == leader_node => OperatorStep::End(OperatorResult::Done),
        Task::Lead(_) if is_cancelled => OperatorStep::End(OperatorResult::Cancelled),
        Task::Lead(node) => OperatorStep::TransferLeader(node),
        Task::Change { add, remove } => {
            let (add, remove) = (add.map(|(replica, _)| replica), remove.map(|(replica, _)| replica));
            if is_cancelled { roll_back(voters, add, remove, view) } else { advance(voters, add, remove, view) }
        }
    }
}

/// The next step for a group without an operator: completes a joint configuration, or removes a learner that is not in
/// the map. Such a learner would prevent hibernation forever.
#[must_use]
pub fn cleanup_step(view: &MembershipView, in_map: &BTreeSet<ReplicaId>) -> Option<OperatorStep> {
    match view.voters.as_slice() {
        [_] if view.is_committed => {
            view.learners.difference(in_map).next().map(|stray| OperatorStep::RemoveLearner(*stray))
        }
        [_] => None,
        _ if planted!("bug-joint-left-open") => None,
        _ => view.voters.last().cloned().map(OperatorStep::ChangeVoters),
    }
}

/// Changes the voters to `target`, unless too few of them respond. A joint configuration needs a majority of both sets,
/// so entering it with unresponsive voters could leave the group without a leader.
fn change_voters(target: BTreeSet<ReplicaId>, view: &MembershipView) -> OperatorStep {
    let is_voter = |replica: &ReplicaId| view.voters.iter().any(|voters| voters.contains(replica));
    if let Some(silent) = target.iter().find(|replica| !is_voter(replica) && !view.responsive.contains(replica)) {
        return OperatorStep::Wait(format!("replica {silent} has stopped responding"));
    }
    let responsive = target.intersection(&view.responsive).count();
    if responsive < majority(target.len()) {
        return OperatorStep::Wait(format!(
            "of the {} voters after the change, only {responsive} respond",
            target.len()
        ));
    }
    OperatorStep::ChangeVoters(target)
}

fn advance(
    voters: &BTreeSet<ReplicaId>,
    add: Option<ReplicaId>,
    remove: Option<ReplicaId>,
    view: &MembershipView,
) -> OperatorStep {
    let missing = add.filter(|add| !voters.contains(add));
    if let Some(add) = missing {
        if !view.learners.contains(&add) {
            return OperatorStep::AddLearner(add);
        }
        match view.lag {
            None => return OperatorStep::Wait(format!("replica {add} has not responded yet")),
            Some(lag) if lag > LAG_MAX => return OperatorStep::Wait(format!("replica {add} is {lag} entries behind")),
            Some(_) => {}
        }
    }
    let surplus = remove.filter(|remove| voters.contains(remove));
    if missing.is_none() && surplus.is_none() {
        return OperatorStep::End(OperatorResult::Done);
    }
    let with: BTreeSet<ReplicaId> = voters.iter().copied().chain(missing).collect();
    match surplus {
        // A sole voter must add another voter before it can transfer leadership.
        Some(remove) if remove == view.me && voters.len() == 1 && missing.is_some() => change_voters(with, view),
        Some(remove) if remove == view.me && voters.len() == 1 => {
            OperatorStep::End(OperatorResult::Failed(format!("replica {remove} is the only one")))
        }
        Some(remove) if remove == view.me => OperatorStep::StepDown,
        surplus => change_voters(with.into_iter().filter(|voter| Some(*voter) != surplus).collect(), view),
    }
}

/// Rolls back a cancelled change. Once the voters have fully changed, it is too late.
fn roll_back(
    voters: &BTreeSet<ReplicaId>,
    add: Option<ReplicaId>,
    remove: Option<ReplicaId>,
    view: &MembershipView,
) -> OperatorStep {
    let has_added = add.filter(|add| voters.contains(add));
    let has_removed = remove.is_some_and(|remove| !voters.contains(&remove));
    match (has_added, add) {
        // The old replica is already removed.
        (_, _) if has_removed => OperatorStep::End(OperatorResult::Done),
        (Some(_), _) if remove.is_none() => OperatorStep::End(OperatorResult::Done),
        (Some(added), _) if added == view.me => OperatorStep::StepDown,
        (Some(added), _) => change_voters(voters.iter().copied().filter(|voter| *voter != added).collect(), view),
        (None, Some(add)) if view.learners.contains(&add) => OperatorStep::RemoveLearner(add),
        (None, _) => OperatorStep::End(OperatorResult::Cancelled),
    }
}

#[cfg(test)]
#[path = "steps_tests.rs"]
mod tests;
