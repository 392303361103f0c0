//! Hibernation protocol: the messages that stop an idle Raft group, and the checks each replica makes before it agrees.
//!
//! ```text
//!   leader   pause ──hibernate {term, index}──▶ every live voter ──▶ all yes: stops its Raft instance last
//!                                                             └─ any no: resumes heartbeats, which wake the others
//!   follower   same term and leader; last entry = applied = flushed = index ──▶ yes, then stops its own
//! ```
//!
//! **Invariant.** Idleness is decided elsewhere, and safety does not depend on this protocol: votes and acknowledged
//! entries are in the journal and outlive the Raft instance. The agreement only keeps the followers from
//! replacing a leader that has fallen silent.

use super::{
    codec::{FORMAT, raft::decode_vote},
    group::Group,
    state::RaftRole,
    types::LogId,
};
use crate::net::{
    peers::{MessageKind, Outgoing},
    transport::Lane,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{GroupId, LogPosition, NodeId, ReplicaId};
use kvorum_storage::{
    Journal,
    codec::field::{DecodeResult, decode, encode},
    message, record,
};
use std::time::Duration;
use thiserror::Error;
use tokio::time::sleep;

/// One voter, as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voter {
    /// The voter's id.
    pub replica: ReplicaId,
    /// The last index known to be in its log.
    pub matched: Option<u64>,
    /// Whether its node is lost.
    pub is_lost: bool,
}

/// What a leader checks before hibernating its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HibernateInputs {
    /// The current term, if this replica leads and has committed an entry in it.
    pub leader_term: Option<u64>,
    /// Whether the shard has applied its first `Configure` entry, which holds the keyspace's settings.
    pub is_initialized: bool,
    /// Whether anything is queued, in flight or being installed.
    pub is_busy: bool,
    /// The last index of its log.
    pub last: Option<u64>,
    /// The last index applied.
    pub applied: Option<u64>,
    /// The last index flushed by the engine.
    pub flushed: u64,
    /// All voters, including the leader.
    pub voters: Vec<Voter>,
}

/// Why a leader cannot hibernate its group now.
#[derive(Debug, PartialEq, Eq, Error)]
pub(crate) enum StayAwakeReason {
    #[error("this replica is not the leader")]
    NotLeading,
    #[error("it is not initialized")]
    NotInitialized,
    #[error("work is in progress")]
    Busy,
    #[error("a request arrived")]
    RequestArrived,
    #[error("not everything is applied")]
    NotApplied,
    #[error("not everything is flushed")]
    NotFlushed,
    #[error("replica {0} lags")]
    Lags(ReplicaId),
    #[error("no majority is alive")]
    NoMajority,
    #[error("replica {0} has no known node")]
    UnknownNode(ReplicaId),
    #[error("replica {0}: {1}")]
    NotAgreed(ReplicaId, String),
}

/// Why a follower does not hibernate. The leader gets the text, as `Remote`.
#[derive(Debug, PartialEq, Eq, Error)]
pub(crate) enum HibernateRefusal {
    #[error("it is still starting")]
    Starting,
    #[error("it follows replica {leader} in term {term}")]
    OtherLeader { leader: u64, term: u64 },
    #[error("its log ends at {last:?}, applied up to {applied:?}")]
    OtherLog { last: Option<u64>, applied: Option<u64> },
    #[error("it is busy")]
    Busy,
    #[error("requests are in flight")]
    RequestsInFlight,
    #[error("it is flushed up to {0} only")]
    NotFlushed(u64),
    #[error("it is hibernated at {position:?} in term {term}")]
    HibernatedAt { position: Option<LogPosition>, term: u64 },
    #[error("{0}")]
    Remote(String),
}

/// A leader's request to hibernate: its term and last log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HibernateRequest {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

record!(HibernateRequest { term, index });
message!(HibernateRequest, FORMAT, "hibernate request");

/// Encodes a follower's response: `Ok` if it agrees, otherwise the reason.
pub(crate) fn encode_hibernate_response(response: &Result<(), HibernateRefusal>) -> Bytes {
    let why = response.as_ref().err().map_or_else(String::new, ToString::to_string);
    encode(FORMAT, &(response.is_ok(), why))
}

pub(crate) fn decode_hibernate_response(bytes: Bytes) -> DecodeResult<Result<(), HibernateRefusal>> {
    let (is_agreed, why): (bool, Bytes) = decode("hibernate response", bytes, FORMAT)?;
    Ok(if is_agreed { Ok(()) } else { Err(HibernateRefusal::Remote(String::from_utf8_lossy(&why).into_owned())) })
}

/// The term of the last vote in the journal, and the leader if that vote was committed by a majority.
pub(crate) fn last_leader(journal: &dyn Journal, group: GroupId) -> (u64, Option<ReplicaId>) {
    let vote = journal.group(group).vote.and_then(|vote| decode_vote(vote).ok());
    vote.map_or((0, None), |vote| {
        let leader = vote.committed.then_some(ReplicaId(vote.leader_id.voted_for));
        (vote.leader_id.term, leader)
    })
}

/// Collects the inputs of the hibernation policy. `is_lost` identifies dead nodes, which are ignored.
pub(crate) fn hibernate_inputs(group: &Group, is_lost: impl Fn(NodeId) -> bool) -> HibernateInputs {
    let state = group.shard().state();
    let own = group.core.replica.0;
    let (last, voters, committed_term) = group
        .core
        .with_metrics(|metrics| {
            let matched = metrics.replication.as_ref();
            let members = metrics.membership_config.membership();
            let voters = metrics.membership_config.voter_ids().map(|voter| {
                let matched = matched.and_then(|matched| matched.get(&voter).copied().flatten());
                let node = members.get_node(&voter).map(|member| member.node);
                Voter {
                    replica: ReplicaId(voter),
                    matched: if voter == own { metrics.last_log_index } else { matched.map(|id: LogId| id.index) },
                    is_lost: voter != own && node.is_none_or(&is_lost),
                }
            });
            (metrics.last_log_index, voters.collect(), metrics.cluster_committed.map(|log_id| log_id.leader_id.term))
        })
        .unwrap_or_default();
    let leader_term = match group.core.role() {
        RaftRole::Leader { term } => Some(term),
        RaftRole::Follower { .. } | RaftRole::Stopped { .. } => None,
    };
    HibernateInputs {
        leader_term: leader_term.filter(|term| committed_term == Some(*term)),
        is_initialized: state.settings.is_some(),
        is_busy: !group.writes.queue.is_idle()
            || group.snapshot_receiver.is_busy()
            || group.core.transferring_since().is_some(),
        last,
        applied: state.applied.position.map(|position| position.index),
        flushed: group.core.store.cached_flushed_index(),
        voters,
    }
}

/// Re-reads the engine's flushed position.
pub(crate) async fn refresh_flushed(group: &Group) {
    if let Err(error) = group.core.store.flushed().await {
        group.core.store.poison_if_fatal(&error);
    }
}

/// Pauses heartbeats until [`resume_raft`].
pub(crate) fn pause_raft(group: &Group) {
    // Followers that hibernate forget their lease promise.
    group.core.suspend_lease();
    group.core.heartbeats.pause();
}

/// Undoes [`pause_raft`]. A leader sends a heartbeat at once, which wakes hibernated followers.
pub(crate) async fn resume_raft(group: &Group) {
    group.core.lease.resume();
    group.core.heartbeats.resume();
    let _ = group.call_raft(|raft| async move { raft.trigger().heartbeat().await }).await;
}

/// Sends a hibernation request to each other replica in `voters`. Returns the first refusal.
pub(crate) async fn request_hibernate(
    group: &Group,
    request: HibernateRequest,
    voters: &[ReplicaId],
    wait_timeout: Duration,
) -> Result<(), StayAwakeReason> {
    // A follower that is still processing a heartbeat is busy and would refuse the request.
    sleep(group.core.heartbeats.processing_time_left(group.core.context.timing.heartbeat)).await;
    let others = voters.iter().filter(|voter| **voter != group.core.replica);
    let calls = others.map(|voter| async move {
        let Some(to) = group.core.node_of(voter.0) else { return Err(StayAwakeReason::UnknownNode(*voter)) };
        let call = group.core.context.peers.call(Outgoing {
            to,
            lane: Lane::Control,
            group: group.core.group,
            from_replica: group.core.replica,
            to_replica: *voter,
            kind: MessageKind::Hibernate,
            payload: request.encode(),
            timeout: wait_timeout,
        });
        let reply = call.await.map_err(|error| StayAwakeReason::NotAgreed(*voter, error.to_string()))?;
        let response =
            decode_hibernate_response(reply).map_err(|error| StayAwakeReason::NotAgreed(*voter, error.to_string()))?;
        response.map_err(|why| StayAwakeReason::NotAgreed(*voter, why.to_string()))
    });
    join_all(calls).await.into_iter().collect()
}

/// Checks whether this follower can hibernate as its leader `from` requests.
pub(crate) fn check_hibernate_request(
    group: &Group,
    from: ReplicaId,
    request: HibernateRequest,
) -> Result<(), HibernateRefusal> {
    let known = group.core.with_metrics(|metrics| {
        (metrics.vote.committed, metrics.vote.leader_id.voted_for, metrics.current_term, metrics.last_log_index)
    });
    let Some((is_committed, leader, term, last)) = known else { return Err(HibernateRefusal::Starting) };
    if !is_committed || leader != from.0 || term != request.term {
        return Err(HibernateRefusal::OtherLeader { leader, term });
    }
    let applied = group.shard().state().applied.position.map(|position| position.index);
    if last != Some(request.index) || applied != last {
        return Err(HibernateRefusal::OtherLog { last, applied });
    }
    if group.snapshot_receiver.is_busy() || !group.writes.queue.is_idle() {
        return Err(HibernateRefusal::Busy);
    }
    if group.core.store.cached_flushed_index() < request.index {
        return Err(HibernateRefusal::NotFlushed(group.core.store.cached_flushed_index()));
    }
    Ok(())
}

/// Whether the engine is not flushed up to `index`.
pub(crate) fn lacks_flush(group: &Group, index: u64) -> bool {
    group.core.store.cached_flushed_index() < index
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;
    use proptest::prelude::*;

    #[test]
    fn version_1_golden_bytes() {
        let request = HibernateRequest { term: 3, index: 9 };
        let bytes = [1, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 9];
        assert_eq!(request.encode(), bytes.as_slice());
        assert_eq!(HibernateRequest::decode(Bytes::copy_from_slice(&bytes)), Ok(request));
        assert_eq!(encode_hibernate_response(&Ok(())), [1_u8, 1, 0, 0, 0, 0].as_slice());
        assert_eq!(
            encode_hibernate_response(&Err(HibernateRefusal::Remote("no".to_owned()))),
            [1_u8, 0, 0, 0, 0, 2, b'n', b'o'].as_slice()
        );
    }

    proptest! {
        #[test]
        fn request_and_response_round_trip(term: u64, index: u64, why: Option<String>) {
            let request = HibernateRequest { term, index };
            prop_assert_eq!(HibernateRequest::decode(request.encode()), Ok(request));
            let response = why.map(HibernateRefusal::Remote).map_or(Ok(()), Err);
            prop_assert_eq!(decode_hibernate_response(encode_hibernate_response(&response)), Ok(response));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = [
            HibernateRequest { term: 3, index: 9 }.encode(),
            encode_hibernate_response(&Err(HibernateRefusal::Remote("no".to_owned()))),
        ];
        bolero::check!().with_iterations(1_000).with_max_len(40).for_each(|input: &[u8]| {
            for bytes in valid.iter().flat_map(|valid| raw_and_mutated(valid, input)) {
                if let Ok(request) = HibernateRequest::decode(bytes.clone()) {
                    assert_eq!(request.encode(), bytes);
                }
                if let Ok(response) = decode_hibernate_response(bytes) {
                    assert_eq!(decode_hibernate_response(encode_hibernate_response(&response)), Ok(response));
                }
            }
        });
    }
}
