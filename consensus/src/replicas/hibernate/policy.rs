//! Hibernation policy: pure functions that decide when a group hibernates and which replica wakes it.
//!
//! **Invariant.** Nothing here reads a clock or waits. Safety depends only on Raft: a wrong guess costs an election,
//! never a write.

use crate::{
    cp::hibernate::{HibernateInputs, StayAwakeReason},
    net::{handshake::majority, liveness::NodeLiveness},
};
use kvorum_api::{LogPosition, NodeId, ReplicaId};
use std::time::Duration;

/// How much longer each member waits than the one before it, to wake a group that has work to do. It covers the
/// second between two checks, and the difference between two clocks.
const WAKE_STEP: Duration = Duration::from_secs(2);

/// What a replica remembers of its group while hibernated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HibernatedState {
    /// The newest term it has seen.
    pub term: u64,
    /// The leader of that term; `None` = none or unknown.
    pub leader: Option<ReplicaId>,
    /// The applied position.
    pub position: Option<LogPosition>,
    /// When the next key or hold expires, or history ages out, in logged time.
    pub next_due_ms: Option<u64>,
    /// Whether this process hibernated the replica by agreement.
    pub is_clean: bool,
    /// Voters that were down when the group hibernated and may lag.
    pub skipped: Vec<ReplicaId>,
}

/// How a replica starts its Raft instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeMode {
    /// It led until it hibernated, and asks for the next term without a pre-vote.
    ResumeLeading,
    /// It campaigns at once.
    Campaign,
    /// It waits for a message from its leader.
    Follow,
    /// A normal start, for a group that has had no leader yet.
    Start,
    /// It writes the group's first entry if its log is empty, then campaigns.
    Initialize,
}

/// Which node should wake a hibernated group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waker {
    /// This replica, in this mode.
    Here(WakeMode),
    /// The node of the last known leader.
    Elsewhere(NodeId),
}

/// Chooses who wakes a group that needs a leader: the last leader if its node is not down, otherwise this replica.
#[must_use]
pub fn choose_waker(state: &HibernatedState, leader: Option<(NodeId, NodeLiveness)>, me: NodeId) -> Waker {
    match leader {
        Some((node, _)) if node == me && state.is_clean => Waker::Here(WakeMode::ResumeLeading),
        Some((node, _)) if node == me => Waker::Here(WakeMode::Campaign),
        Some((node, NodeLiveness::Alive { .. } | NodeLiveness::Unknown)) => Waker::Elsewhere(node),
        Some((_, NodeLiveness::Lost)) | None => Waker::Here(WakeMode::Campaign),
    }
}

/// How a hibernated replica handles a vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteAction {
    /// Wake and let Raft decide.
    WakeAndVote,
    /// Refuse, because the leader is alive.
    Refuse,
    /// Refuse and wake, because this replica is the leader and a follower has timed out on it.
    RefuseAndWake,
}

/// Decides whether a hibernated replica wakes for a candidate. It does not if its leader is alive: the lease ended with
/// hibernation, so Raft would grant the vote and every waking group would change leader.
#[must_use]
pub fn vote_action(
    state: &HibernatedState,
    leader: Option<(NodeId, NodeLiveness)>,
    candidate: ReplicaId,
    me: NodeId,
) -> VoteAction {
    match leader {
        None => VoteAction::WakeAndVote,
        Some(_) if state.leader == Some(candidate) => VoteAction::WakeAndVote,
        Some((node, _)) if node == me => VoteAction::RefuseAndWake,
        Some((_, NodeLiveness::Lost)) => VoteAction::WakeAndVote,
        Some((_, NodeLiveness::Alive { .. } | NodeLiveness::Unknown)) => VoteAction::Refuse,
    }
}

/// Checks whether a leader may request that its followers hibernate.
///
/// # Errors
/// The reason it must stay active.
pub fn may_hibernate(inputs: &HibernateInputs) -> Result<(), StayAwakeReason> {
    if inputs.leader_term.is_none() {
        return Err(StayAwakeReason::NotLeading);
    }
    if !inputs.is_initialized {
        return Err(StayAwakeReason::NotInitialized);
    }
    if inputs.is_busy {
        return Err(StayAwakeReason::Busy);
    }
    if inputs.last.is_none() || inputs.applied != inputs.last {
        return Err(StayAwakeReason::NotApplied);
    }
    if let Some(voter) = inputs.voters.iter().find(|voter| !voter.is_lost && voter.matched != inputs.last) {
        return Err(StayAwakeReason::Lags(voter.replica));
    }
    let alive = inputs.voters.iter().filter(|voter| !voter.is_lost).count();
    if alive < inputs.voters.len() / 2 + 1 {
        return Err(StayAwakeReason::NoMajority);
    }
    if inputs.last.is_some_and(|last| inputs.flushed < last) {
        return Err(StayAwakeReason::NotFlushed);
    }
    Ok(())
}

/// How long this node waits before it wakes a hibernated group that has work to do; `None` if it is no member.
///
/// The last leader goes first, and then each member that is not lost. Replicas can disagree on the last leader and on
/// who is lost, so no replica relies on another for ever. A needless wake costs only an election.
#[must_use]
pub fn wake_delay(
    leader: Option<(NodeId, NodeLiveness)>,
    members: &[(NodeId, NodeLiveness)],
    me: NodeId,
) -> Option<Duration> {
    let followers = members.iter().copied().filter(|member| Some(member.0) != leader.map(|(node, _)| node));
    let mut order = leader.into_iter().chain(followers).filter(|(_, liveness)| *liveness != NodeLiveness::Lost);
    let rank = order.position(|(node, _)| node == me)?;
    Some(WAKE_STEP * rank as u32)
}

/// Why no leader can be elected, if a majority of the group's nodes is not alive. A node of unknown liveness counts as
/// alive.
pub fn blocked_reason(members: &[(NodeId, NodeLiveness)]) -> Option<String> {
    let lost: Vec<String> = members
        .iter()
        .filter(|(_, liveness)| *liveness == NodeLiveness::Lost)
        .map(|(node, _)| node.to_string())
        .collect();
    let has_majority = members.len() - lost.len() >= majority(members.len());
    (!has_majority).then(|| format!("no majority of its nodes is alive: lost {}", lost.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cp::hibernate::Voter;
    use tokio::time::Instant;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn alive() -> NodeLiveness {
        NodeLiveness::Alive { since: Instant::now() }
    }

    fn state(leader: u64, is_clean: bool) -> HibernatedState {
        HibernatedState { term: 3, leader: Some(ReplicaId(leader)), is_clean, ..HibernatedState::default() }
    }

    #[tokio::test]
    async fn leader_resumes_without_pre_vote_only_after_clean_hibernation() {
        let open = |clean| choose_waker(&state(1, clean), Some((ME, alive())), ME);
        assert_eq!(open(true), Waker::Here(WakeMode::ResumeLeading));
        assert_eq!(open(false), Waker::Here(WakeMode::Campaign));
    }

    #[tokio::test]
    async fn live_leader_wakes_its_own_group() {
        let of = |liveness| choose_waker(&state(2, true), Some((OTHER, liveness)), ME);
        assert_eq!(of(alive()), Waker::Elsewhere(OTHER));
        assert_eq!(of(NodeLiveness::Unknown), Waker::Elsewhere(OTHER));
        assert_eq!(of(NodeLiveness::Lost), Waker::Here(WakeMode::Campaign));
        assert_eq!(choose_waker(&HibernatedState::default(), None, ME), Waker::Here(WakeMode::Campaign));
    }

    #[tokio::test]
    async fn hibernated_replica_votes_only_if_leader_is_lost_or_the_candidate() {
        let on = |leader, liveness| vote_action(&state(2, true), Some((leader, liveness)), ReplicaId(3), ME);
        assert_eq!(on(OTHER, alive()), VoteAction::Refuse);
        assert_eq!(on(OTHER, NodeLiveness::Unknown), VoteAction::Refuse);
        assert_eq!(on(OTHER, NodeLiveness::Lost), VoteAction::WakeAndVote);
        assert_eq!(on(ME, alive()), VoteAction::RefuseAndWake);
        let itself = vote_action(&state(3, true), Some((OTHER, alive())), ReplicaId(3), ME);
        assert_eq!(itself, VoteAction::WakeAndVote);
        assert_eq!(vote_action(&HibernatedState::default(), None, ReplicaId(3), ME), VoteAction::WakeAndVote);
    }

    fn inputs() -> HibernateInputs {
        let voter = |replica| Voter { replica: ReplicaId(replica), matched: Some(9), is_lost: false };
        HibernateInputs {
            leader_term: Some(2),
            is_initialized: true,
            is_busy: false,
            last: Some(9),
            applied: Some(9),
            flushed: 9,
            voters: vec![voter(1), voter(2), voter(3)],
        }
    }

    #[test]
    fn group_hibernates_only_when_no_work_is_left() {
        assert_eq!(may_hibernate(&inputs()), Ok(()));
        let refused = |edit: fn(&mut HibernateInputs)| {
            let mut inputs = inputs();
            edit(&mut inputs);
            may_hibernate(&inputs).unwrap_err()
        };
        assert_eq!(refused(|inputs| inputs.leader_term = None), StayAwakeReason::NotLeading);
        assert_eq!(refused(|inputs| inputs.is_initialized = false), StayAwakeReason::NotInitialized);
        assert_eq!(refused(|inputs| inputs.is_busy = true), StayAwakeReason::Busy);
        assert_eq!(refused(|inputs| inputs.applied = Some(8)), StayAwakeReason::NotApplied);
        assert_eq!(refused(|inputs| inputs.last = None), StayAwakeReason::NotApplied);
        assert_eq!(refused(|inputs| inputs.flushed = 8), StayAwakeReason::NotFlushed);
        assert_eq!(refused(|inputs| inputs.voters[1].matched = Some(8)), StayAwakeReason::Lags(ReplicaId(2)));
        assert_eq!(refused(|inputs| inputs.voters[2].matched = None), StayAwakeReason::Lags(ReplicaId(3)));
        let lost = |inputs: &mut HibernateInputs, count: usize| {
            inputs
                .voters
                .iter_mut()
                .skip(1)
                .take(count)
                .for_each(|voter| (voter.is_lost, voter.matched) = (true, None));
        };
        let mut one_lost = inputs();
        lost(&mut one_lost, 1);
        assert_eq!(may_hibernate(&one_lost), Ok(()), "lost voters are skipped");
        let mut two_lost = inputs();
        lost(&mut two_lost, 2);
        assert_eq!(may_hibernate(&two_lost), Err(StayAwakeReason::NoMajority));
    }

    /// A readiness check must not wait for groups whose other nodes are dead.
    #[tokio::test]
    async fn group_is_blocked_only_by_lost_nodes() {
        let nodes = |states: [NodeLiveness; 3]| [ME, OTHER, NodeId(3)].into_iter().zip(states).collect::<Vec<_>>();
        let lost = NodeLiveness::Lost;
        let unknown = NodeLiveness::Unknown;
        assert_eq!(blocked_reason(&nodes([alive(), alive(), lost])), None);
        assert_eq!(blocked_reason(&nodes([alive(), unknown, lost])), None, "an unknown node may be alive");
        let reason = blocked_reason(&nodes([alive(), lost, lost]));
        assert_eq!(reason.as_deref(), Some("no majority of its nodes is alive: lost 2, 3"));
    }

    #[tokio::test]
    async fn last_leader_wakes_first_and_then_each_live_member() {
        let members = [(OTHER, NodeLiveness::Lost), (ME, alive()), (NodeId(3), alive())];
        let delays = |leader| [ME, NodeId(3)].map(|node| wake_delay(leader, &members, node).unwrap().as_secs());
        assert_eq!(delays(Some((ME, alive()))), [0, 2]);
        assert_eq!(delays(Some((NodeId(3), alive()))), [2, 0]);
        assert_eq!(delays(Some((OTHER, NodeLiveness::Lost))), [0, 2]);
        assert_eq!(delays(None), [0, 2]);
        assert_eq!(wake_delay(None, &members, NodeId(4)), None);
    }
}
