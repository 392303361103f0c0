//! CheckQuorum: a leader resigns if it makes no progress with a majority.
//!
//! The heartbeats of such a leader keep the followers that it does reach from voting, and so can block a connected
//! majority for ever. A voter counts while it acknowledges messages, and the last append of entries to it did not
//! fail. The second condition catches a link that passes heartbeats and no data. It leaves to the transport how long a
//! large append may take.
//!
//! If such a link leaves the leader with a slow way to a majority, such as a voter that needs a snapshot, another
//! leader may have a fast one. So a leader whose commit index stands still resigns too, if the voter behind that link
//! could succeed it. This rule applies only after a commit in the leader's term. Otherwise each successor would resign
//! in turn, and the slow transfer would never finish.
//!
//! openraft has no call to step down. A leader resigns by granting its vote in the next term to a replica that does
//! not exist, which is as safe as any vote that is lost. Any leader of that term overrides it, so a replica that
//! resigned while it was cut off deposes none when it returns.

use super::{
    election::{backoff_factor, leader_sync_allowance},
    state::GroupState,
    storage::state_machine::StateMachine,
    types::{LogId, Types, Vote},
};
use kvorum_storage::planted;
use openraft::{Raft, raft::VoteRequest};
use std::time::Duration;
use thiserror::Error;
use tokio::time::Instant;

/// How many maximum election timeouts a leader stays after it has lost its majority.
const STALL_TIMEOUTS: u32 = 2;

/// The id of no replica.
pub(super) const NO_CANDIDATE: u64 = u64::MAX;

/// Why a leader resigns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum ResignReason {
    #[error("it reaches no majority")]
    NoMajority,
    /// The leader cannot replicate, but a majority of other voters answers it, so they can elect one of themselves.
    #[error("a majority answers heartbeats, but entries do not reach it")]
    NoReplication,
    /// A voter that the leader needs answers but takes no entries. The other voters may be unable to elect one of
    /// themselves.
    #[error("entries do not reach a voter that its majority needs")]
    BlockedVoter,
    /// A leader transfer did not finish in time. The leader cannot continue, because openraft neither proposes nor
    /// sends heartbeats once a transfer has begun.
    #[error("a leader transfer failed")]
    TransferFailed,
}

/// Watches the progress of one term's leader.
pub(super) struct QuorumCheck {
    term: u64,
    leads_since: Instant,
    /// How long the leader has made no progress. Each check adds one heartbeat interval instead of the elapsed time, so
    /// that a pause of this process is not taken for the followers' silence.
    stalled_for: Duration,
    /// The commit index at the last check.
    committed: u64,
}

impl QuorumCheck {
    pub(super) fn new(term: u64) -> Self {
        QuorumCheck { term, leads_since: Instant::now(), stalled_for: Duration::ZERO, committed: 0 }
    }

    /// Why the leader of `term` must resign, if it must. Call it once per heartbeat interval.
    pub(super) fn check(&mut self, core: &GroupState, term: u64) -> Option<ResignReason> {
        if self.term != term {
            *self = QuorumCheck::new(term);
        }
        let timing = core.context.timing;
        let allowance = leader_sync_allowance(core);
        if core.transfer_started_in(term).is_some_and(|since| since.elapsed() > timing.election_max + allowance) {
            return Some(ResignReason::TransferFailed);
        }
        let is_commit_stuck = self.is_commit_stuck(core, term);
        let answers = |voter: u64| {
            let acked = core.ack_times.in_term(term, voter).unwrap_or(self.leads_since);
            acked.elapsed() < timing.election_max
        };
        let is_failing = |voter: u64| core.progress.is_failing(voter, term);
        let others_answer = core.is_majority(|voter| voter != core.replica.0 && answers(voter));
        let could_succeed = |voter: u64| {
            answers(voter) && core.is_follower_electable(voter) && core.matched_index(voter) >= self.committed
        };
        let is_held_up =
            is_commit_stuck && others_answer && core.has_voter(|voter| is_failing(voter) && could_succeed(voter));
        if !is_held_up && core.is_quorum(|voter| answers(voter) && !is_failing(voter)) {
            self.stalled_for = Duration::ZERO;
            return None;
        }
        self.stalled_for += timing.heartbeat;
        let stall_max = STALL_TIMEOUTS * backoff_factor(core, term) * timing.election_max + allowance;
        if self.stalled_for < stall_max || planted!("leader-never-resigns") {
            return None;
        }
        if others_answer {
            Some(ResignReason::NoReplication)
        } else if core.is_quorum(answers) {
            Some(ResignReason::BlockedVoter)
        } else {
            Some(ResignReason::NoMajority)
        }
    }

    /// Whether entries wait, and the last commit is of this term and older than the last check.
    fn is_commit_stuck(&mut self, core: &GroupState, term: u64) -> bool {
        let log = core.with_metrics(|metrics| (metrics.cluster_committed, metrics.last_log_index));
        let Some((Some(committed), Some(last_index))) = log else { return false };
        let previous = std::mem::replace(&mut self.committed, committed.index);
        committed.leader_id.term == term && committed.index == previous && last_index > committed.index
    }
}

/// Ends this replica's leadership of `term`. Does nothing if that has ended already.
pub(super) async fn resign(core: &GroupState, raft: &Raft<Types, StateMachine>, term: u64, why: ResignReason) {
    tracing::warn!(shard = %core.shard_id(), term, %why, "resigning as leader");
    core.lease.suspend(term);
    core.keep_freshness();
    let request = VoteRequest {
        vote: Vote::new(term + 1, NO_CANDIDATE),
        last_log_id: Some(LogId::new_term_index(term, u64::MAX)),
        leadership_transfer_from: Some(Vote::new_committed(term, core.replica.0)),
    };
    // The call fails only if the Raft instance has stopped, which ends its leadership too.
    let _ = raft.vote(request).await;
}
