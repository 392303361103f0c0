//! What is decided about closed groups, as functions from values to values (rules G1-G3, T3).
//!
//! **Invariant.** Nothing here reads a clock or waits. None of it is needed for safety, which is Raft's alone: a wrong
//! guess costs an election, never a write.

use super::liveness::NodeLiveness;
use crate::hello::majority;
use kvorum_api::{LogPosition, NodeId, ReplicaId};
use std::fmt;

/// What a replica knows of its group while it is closed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HibernatedState {
    /// The newest term it has seen.
    pub term: u64,
    /// Who led in it; `None` = nobody, or it was never heard.
    pub leader: Option<ReplicaId>,
    /// Up to where it has applied.
    pub position: Option<LogPosition>,
    /// When the next entry is due, by logged time (rule T3).
    pub next_expiry_ms: Option<u64>,
    /// Whether this process closed it in agreement: only then does its leader go on in its term (rule G1).
    pub is_clean: bool,
    /// Voters that were lost when it was closed: they may lag.
    pub skipped: Vec<ReplicaId>,
}

/// How a replica is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeMode {
    /// It goes on leading in its term.
    ResumeLeading,
    /// It stands for election at once.
    Campaign,
    /// It waits for its leader to speak (rule G3).
    Follow,
    /// As any replica that starts: nobody has led yet.
    Start,
    /// It writes the group's first entry if its log is empty, and stands for election (rule G8).
    Initialize,
}

/// Who should open a group that somebody needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waker {
    /// This replica, like this.
    Here(WakeMode),
    /// The node of the leader that the record names.
    Elsewhere(NodeId),
}

/// Who opens a closed group that needs its leader: the leader the record names, if its node lives, else whoever is
/// asked.
#[must_use]
pub fn choose_waker(state: &HibernatedState, leader: Option<(NodeId, NodeLiveness)>, me: NodeId) -> Waker {
    match leader {
        Some((node, _)) if node == me && state.is_clean => Waker::Here(WakeMode::ResumeLeading),
        Some((node, _)) if node == me => Waker::Here(WakeMode::Campaign),
        Some((node, NodeLiveness::Alive { .. } | NodeLiveness::Unknown)) => Waker::Elsewhere(node),
        Some((_, NodeLiveness::Lost)) | None => Waker::Here(WakeMode::Campaign),
    }
}

/// What a request for a vote does to a closed replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteAction {
    /// It opens, and Raft decides.
    WakeAndVote,
    /// It is refused: the leader lives.
    Reject,
    /// It is refused, and this replica, the leader, opens: somebody has missed it.
    RejectAndWake,
}

/// Whether a closed replica opens for a candidate. One that has a leader that lives does not: its lease ended with the
/// closing, so Raft itself would grant the vote, and every waking group would change its leader.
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
        Some((node, _)) if node == me => VoteAction::RejectAndWake,
        Some((_, NodeLiveness::Lost)) => VoteAction::WakeAndVote,
        Some((_, NodeLiveness::Alive { .. } | NodeLiveness::Unknown)) => VoteAction::Reject,
    }
}

/// One voter, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voter {
    /// Which.
    pub replica: ReplicaId,
    /// The last index known to be in its log.
    pub matched: Option<u64>,
    /// Whether its node is lost.
    pub is_lost: bool,
}

/// What a leader looks at before it closes its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HibernateInputs {
    /// The term it leads in and has committed an entry in; `None` = it does not.
    pub leader_term: Option<u64>,
    /// Whether the founding settings are applied.
    pub is_initialized: bool,
    /// Whether anything waits, is proposed, or is being installed.
    pub is_busy: bool,
    /// The last index of its log.
    pub last: Option<u64>,
    /// The last index applied.
    pub applied: Option<u64>,
    /// The last index flushed by the engine.
    pub flushed: u64,
    /// Every voter, itself included.
    pub voters: Vec<Voter>,
}

/// Why a group is not closed now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StayAwakeReason {
    /// This replica does not lead it.
    NotLeading,
    /// Its founding settings are not in force.
    NotInitialized,
    /// Something is under way.
    Busy,
    /// A request arrived.
    RequestArrived,
    /// Entries are not applied yet.
    NotApplied,
    /// Entries are applied and not flushed.
    NotFlushed,
    /// This voter, on a living node, lacks entries.
    Lags(ReplicaId),
    /// Too few voters live to agree on anything.
    NoMajority,
}

impl fmt::Display for StayAwakeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StayAwakeReason::NotLeading => write!(f, "it is not led here"),
            StayAwakeReason::NotInitialized => write!(f, "it is not founded"),
            StayAwakeReason::Busy => write!(f, "something is under way"),
            StayAwakeReason::RequestArrived => write!(f, "a request arrived"),
            StayAwakeReason::NotApplied => write!(f, "not everything is applied"),
            StayAwakeReason::NotFlushed => write!(f, "not everything is flushed"),
            StayAwakeReason::Lags(replica) => write!(f, "replica {replica} lags"),
            StayAwakeReason::NoMajority => write!(f, "no majority lives"),
        }
    }
}

/// Whether a leader may offer its followers to close (rule G2).
///
/// # Errors
/// What is in the way.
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

/// Whether this node opens a closed group in which something is due: the node of the leader that the record names; if
/// it is lost, the first founder that lives (rule T3).
#[must_use]
pub fn wakes_for_expiry(
    leader: Option<(NodeId, NodeLiveness)>,
    members: &[(NodeId, NodeLiveness)],
    me: NodeId,
) -> bool {
    match leader {
        Some((node, _)) if node == me => true,
        Some((_, NodeLiveness::Alive { .. } | NodeLiveness::Unknown)) => false,
        Some((_, NodeLiveness::Lost)) | None => {
            let first =
                members.iter().find(|(node, liveness)| *node == me || matches!(liveness, NodeLiveness::Alive { .. }));
            first.is_some_and(|(node, _)| *node == me)
        }
    }
}

/// Why nobody can lead a group now, if too few of its nodes live. A node of which nothing is known yet may live.
pub fn blocked_reason(members: &[(NodeId, NodeLiveness)]) -> Option<String> {
    let lost: Vec<String> = members
        .iter()
        .filter(|(_, liveness)| *liveness == NodeLiveness::Lost)
        .map(|(node, _)| node.to_string())
        .collect();
    let has_majority = members.len() - lost.len() >= majority(members.len());
    (!has_majority).then(|| format!("no majority of its nodes lives: lost {}", lost.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn alive() -> NodeLiveness {
        NodeLiveness::Alive { since: Instant::now() }
    }

    fn state(leader: u64, is_clean: bool) -> HibernatedState {
        HibernatedState { term: 3, leader: Some(ReplicaId(leader)), is_clean, ..HibernatedState::default() }
    }

    /// Rule G1: only what this process closed in order is resumed; everything else is elected.
    #[tokio::test]
    async fn leader_resumes_without_election_only_after_clean_hibernation() {
        let open = |clean| choose_waker(&state(1, clean), Some((ME, alive())), ME);
        assert_eq!(open(true), Waker::Here(WakeMode::ResumeLeading));
        assert_eq!(open(false), Waker::Here(WakeMode::Campaign));
    }

    /// Rule G3.
    #[tokio::test]
    async fn live_leader_wakes_its_own_group() {
        let of = |liveness| choose_waker(&state(2, true), Some((OTHER, liveness)), ME);
        assert_eq!(of(alive()), Waker::Elsewhere(OTHER));
        assert_eq!(of(NodeLiveness::Unknown), Waker::Elsewhere(OTHER));
        assert_eq!(of(NodeLiveness::Lost), Waker::Here(WakeMode::Campaign));
        assert_eq!(choose_waker(&HibernatedState::default(), None, ME), Waker::Here(WakeMode::Campaign));
    }

    /// Rule G3.
    #[tokio::test]
    async fn hibernated_replica_votes_only_if_leader_is_lost_or_the_candidate() {
        let on = |leader, liveness| vote_action(&state(2, true), Some((leader, liveness)), ReplicaId(3), ME);
        assert_eq!(on(OTHER, alive()), VoteAction::Reject);
        assert_eq!(on(OTHER, NodeLiveness::Unknown), VoteAction::Reject);
        assert_eq!(on(OTHER, NodeLiveness::Lost), VoteAction::WakeAndVote);
        assert_eq!(on(ME, alive()), VoteAction::RejectAndWake);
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

    /// Rule G2.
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
        assert_eq!(may_hibernate(&one_lost), Ok(()), "the lost are skipped");
        let mut two_lost = inputs();
        lost(&mut two_lost, 2);
        assert_eq!(may_hibernate(&two_lost), Err(StayAwakeReason::NoMajority));
    }

    /// Whoever waits for a node to be ready must not wait for others that are dead.
    #[tokio::test]
    async fn group_is_blocked_only_by_lost_nodes() {
        let nodes = |states: [NodeLiveness; 3]| [ME, OTHER, NodeId(3)].into_iter().zip(states).collect::<Vec<_>>();
        let (lost, unknown) = (NodeLiveness::Lost, NodeLiveness::Unknown);
        assert_eq!(blocked_reason(&nodes([alive(), alive(), lost])), None);
        assert_eq!(blocked_reason(&nodes([alive(), unknown, lost])), None, "it may live");
        let reason = blocked_reason(&nodes([alive(), lost, lost]));
        assert_eq!(reason.as_deref(), Some("no majority of its nodes lives: lost 2, 3"));
    }

    /// Rule T3.
    #[tokio::test]
    async fn leader_or_first_live_member_wakes_for_expiry() {
        let members = [(OTHER, NodeLiveness::Lost), (ME, alive()), (NodeId(3), alive())];
        assert!(wakes_for_expiry(Some((ME, alive())), &members, ME));
        assert!(!wakes_for_expiry(Some((NodeId(3), alive())), &members, ME));
        assert!(wakes_for_expiry(Some((OTHER, NodeLiveness::Lost)), &members, ME));
        assert!(!wakes_for_expiry(Some((OTHER, NodeLiveness::Lost)), &members, NodeId(3)));
        assert!(wakes_for_expiry(None, &members, ME));
    }
}
