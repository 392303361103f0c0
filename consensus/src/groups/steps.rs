//! The next step of an operator, as a function from what is to what should be.
//!
//! ```text
//!   add a learner ─▶ wait until it has caught up ─▶ hand over, if the leader is the one that goes
//!        ─▶ change the voters: joint, then uniform ─▶ committed: done
//! ```
//!
//! **Invariant.** Nothing is remembered: any leader, also after any crash, finds the same step from the operator and
//! from Raft's membership. A joint configuration is finished before anything else, and begun only with voters who
//! answer. Done is said only of a uniform configuration that is committed.

use crate::{
    hello::majority,
    metadata::{OperatorResult, OperatorRow, OperatorState, Task},
};
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::planted;
use std::collections::BTreeSet;

/// Entries a learner may be behind and still become a voter: it catches up while the change is agreed on.
pub const LAG_MAX: u64 = 1_024;

/// What the leader of a group sees of its membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipView {
    /// The leader itself.
    pub me: ReplicaId,
    /// The voters: one set, or two while they change.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// Who gets the log and has no vote.
    pub learners: BTreeSet<ReplicaId>,
    /// Whether the newest membership is committed.
    pub is_committed: bool,
    /// Entries that a learner is behind; `None` = it has not answered yet.
    pub lag: Option<u64>,
    /// Who answered a moment ago, the leader among them.
    pub responsive: BTreeSet<ReplicaId>,
}

impl MembershipView {
    /// Whether somebody comes or goes.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.voters.len() != 1 || !self.learners.is_empty()
    }
}

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperatorStep {
    /// This replica gets the log from now on.
    AddLearner(ReplicaId),
    /// These vote from now on: joint first, then alone.
    ChangeVoters(BTreeSet<ReplicaId>),
    /// A learner gets the log no more.
    RemoveLearner(ReplicaId),
    /// This leader is to go: another voter leads first.
    StepDown,
    /// The replica on that node should lead.
    TransferLeader(NodeId),
    /// Nothing can be done now; why.
    Wait(String),
    /// It is over: tell the metadata.
    End(OperatorResult),
}

/// The next step of an operator.
#[must_use]
pub fn next_step(operator: &OperatorRow, leader_node: NodeId, view: &MembershipView) -> OperatorStep {
    let [voters] = view.voters.as_slice() else {
        if planted!("bug-joint-left-open") {
            return OperatorStep::End(OperatorResult::Done);
        }
        // Somebody began a change and did not finish it.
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

/// The next step in a group to whose shard nothing is being done: a joint configuration is finished, and a learner that
/// the map does not name is none any more. It would keep the group open for ever, and nobody else would ever remove it.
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

/// Lets these vote, unless it could not be finished: in the middle of a change a majority of both sets must agree, so
/// one that is begun with voters who do not answer leaves the group without anybody who can lead it.
fn change_voters(target: BTreeSet<ReplicaId>, view: &MembershipView) -> OperatorStep {
    let is_voter = |replica: &ReplicaId| view.voters.iter().any(|voters| voters.contains(replica));
    if let Some(silent) = target.iter().find(|replica| !is_voter(replica) && !view.responsive.contains(replica)) {
        return OperatorStep::Wait(format!("replica {silent} does not answer any more"));
    }
    let responsive = target.intersection(&view.responsive).count();
    if responsive < majority(target.len()) {
        return OperatorStep::Wait(format!("of the {} voters there would be, {responsive} answer", target.len()));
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
            None => return OperatorStep::Wait(format!("replica {add} has not answered yet")),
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
        // The only voter cannot hand over before there is another one.
        Some(remove) if remove == view.me && voters.len() == 1 && missing.is_some() => change_voters(with, view),
        Some(remove) if remove == view.me && voters.len() == 1 => {
            OperatorStep::End(OperatorResult::Failed(format!("replica {remove} is the only one")))
        }
        Some(remove) if remove == view.me => OperatorStep::StepDown,
        surplus => change_voters(with.into_iter().filter(|voter| Some(*voter) != surplus).collect(), view),
    }
}

/// Undoes what can be undone: once the voters have changed, it is too late.
fn roll_back(
    voters: &BTreeSet<ReplicaId>,
    add: Option<ReplicaId>,
    remove: Option<ReplicaId>,
    view: &MembershipView,
) -> OperatorStep {
    let has_added = add.filter(|add| voters.contains(add));
    let has_removed = remove.is_some_and(|remove| !voters.contains(&remove));
    match (has_added, add) {
        // The one that goes has gone.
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
