//! Hibernation protocol: the messages that stop an idle Raft group, and the checks each replica makes before it agrees.
//!
//! ```text
//!   leader   pause ──hibernate {term, index}──▶ every live voter ──▶ all yes: stops its Raft instance last
//!                                                             └─ any no: resumes heartbeats, which wake the others
//!   follower   same term and leader; last entry = applied = flushed = index ──▶ yes, then stops its own
//! ```
//!
//! **Invariant.** Idleness is decided elsewhere, and safety does not depend on this protocol: votes and acknowledged
//! entries are in the journal and outlive the Raft instance. The agreement only avoids an election when the group
//! wakes.

use super::{codec::raft::decode_vote, group::Group, metrics, state::RaftRole, types::LogId};
use crate::{
    codec::{DecodeError, Reader, begin, put_bytes},
    net::{
        peers::{MessageKind, Outgoing},
        transport::Lane,
    },
};
use bytes::{BufMut, Bytes};
use futures::future::join_all;
use kvorum_api::{GroupId, LogPosition, NodeId, ReplicaId};
use kvorum_storage::Journal;
use openraft::async_runtime::watch::WatchReceiver as _;
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::{Instant, sleep, timeout};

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
    /// Whether the initial settings are applied.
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

/// A leader's request to hibernate: its term and last log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HibernateRequest {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl HibernateRequest {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = begin(16);
        out.put_u64(self.term);
        out.put_u64(self.index);
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "hibernate request")?;
        let request = HibernateRequest { term: reader.u64()?, index: reader.u64()? };
        reader.end()?;
        Ok(request)
    }
}

/// Encodes a follower's response: `Ok` if it agrees, otherwise the reason.
pub(crate) fn encode_hibernate_response(response: &Result<(), String>) -> Bytes {
    let why = response.as_ref().err().map_or("", String::as_str);
    let mut out = begin(5 + why.len());
    out.put_u8(u8::from(response.is_ok()));
    put_bytes(&mut out, why.as_bytes());
    out.freeze()
}

pub(crate) fn decode_hibernate_response(bytes: Bytes) -> Result<Result<(), String>, DecodeError> {
    let mut reader = Reader::open(bytes, "hibernate response")?;
    let is_agreed = reader.bool()?;
    let why = reader.bytes()?;
    reader.end()?;
    Ok(if is_agreed { Ok(()) } else { Err(String::from_utf8_lossy(&why).into_owned()) })
}

/// The term of the last vote in the journal, and the leader if that vote was committed by a majority.
pub(crate) fn last_leader(journal: &dyn Journal, group: GroupId) -> (u64, Option<ReplicaId>) {
    let vote = journal.group(group).vote.and_then(|vote| decode_vote(vote).ok());
    vote.map_or((0, None), |vote| {
        let leader = vote.committed.then_some(ReplicaId(vote.leader_id.voted_for));
        (vote.leader_id.term, leader)
    })
}

impl Group {
    /// Collects the inputs of the hibernation policy. `is_lost` identifies dead nodes, which are ignored.
    pub(crate) fn hibernate_inputs(&self, is_lost: impl Fn(NodeId) -> bool) -> HibernateInputs {
        let state = self.shard().state();
        let own = self.core.replica.0;
        let (last, voters, committed_term) = self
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
                (
                    metrics.last_log_index,
                    voters.collect(),
                    metrics.cluster_committed.map(|log_id| log_id.leader_id.term),
                )
            })
            .unwrap_or_default();
        let leader_term = match self.core.role() {
            RaftRole::Leader { term } => Some(term),
            RaftRole::Follower { .. } | RaftRole::Stopped { .. } => None,
        };
        HibernateInputs {
            leader_term: leader_term.filter(|term| committed_term == Some(*term)),
            is_initialized: state.settings.is_some(),
            is_busy: !self.queue.is_idle()
                || self.snapshot_receiver.is_busy()
                || self.core.transferring_since().is_some(),
            last,
            applied: state.applied.position.map(|position| position.index),
            flushed: self.core.store.cached_flushed_index(),
            voters,
        }
    }

    /// Re-reads the engine's flushed position.
    pub(crate) async fn refresh_flushed(&self) {
        if let Err(error) = self.core.store.flushed().await {
            self.core.store.poison_if_fatal(&error);
        }
    }

    /// Pauses heartbeats and elections until [`Group::resume_raft`].
    pub(crate) fn pause_raft(&self) {
        // Followers that hibernate forget their lease promise.
        self.core.suspend_lease();
        self.core.heartbeats.pause();
        let runtime = self.raft.runtime_config();
        runtime.heartbeat(false);
        runtime.elect(false);
    }

    /// Undoes [`Group::hush`]. A leader sends a heartbeat at once, which wakes hibernated followers.
    pub(crate) async fn resume_raft(&self) {
        self.core.lease.resume();
        self.core.heartbeats.resume();
        self.raft.runtime_config().heartbeat(true);
        self.refresh_campaigning();
        let _ = self.call_raft(|raft| async move { raft.trigger().heartbeat().await }).await;
    }

    /// Enables elections if this replica is eligible and allowed to campaign.
    pub(crate) fn refresh_campaigning(&self) {
        self.core.refresh_campaigning(&self.raft);
    }

    /// Called on a message from the leader: from now on this replica may campaign after an election timeout.
    pub(crate) fn on_leader_contact(&self) {
        if !self.core.may_campaign.swap(true, Ordering::Relaxed) {
            self.refresh_campaigning();
        }
    }

    /// Asks each other replica in `voters` to hibernate. Returns the first rejection.
    pub(crate) async fn request_hibernate(
        &self,
        request: HibernateRequest,
        voters: &[ReplicaId],
        wait_timeout: Duration,
    ) -> Result<(), String> {
        // A follower that is still processing a heartbeat is busy and would reject the request.
        sleep(self.core.heartbeats.processing_time_left(self.core.context.timing.heartbeat)).await;
        let others = voters.iter().filter(|voter| **voter != self.core.replica);
        let calls = others.map(|voter| async move {
            let Some(to) = self.core.node_of(voter.0) else { return Err(format!("replica {voter} has no known node")) };
            let call = self.core.context.peers.call(Outgoing {
                to,
                lane: Lane::Control,
                group: self.core.group,
                from_replica: self.core.replica,
                to_replica: *voter,
                kind: MessageKind::Hibernate,
                payload: request.encode(),
                timeout: wait_timeout,
            });
            let reply = call.await.map_err(|error| format!("replica {voter}: {error}"))?;
            let response = decode_hibernate_response(reply).map_err(|error| format!("replica {voter}: {error}"))?;
            response.map_err(|why| format!("replica {voter}: {why}"))
        });
        join_all(calls).await.into_iter().collect()
    }

    /// Checks whether this follower can hibernate as its leader `from` requests.
    pub(crate) fn check_hibernate_request(&self, from: ReplicaId, request: HibernateRequest) -> Result<(), String> {
        let known = self.core.with_metrics(|metrics| {
            (metrics.vote.committed, metrics.vote.leader_id.voted_for, metrics.current_term, metrics.last_log_index)
        });
        let Some((is_committed, leader, term, last)) = known else { return Err("it is still starting".to_owned()) };
        if !is_committed || leader != from.0 || term != request.term {
            return Err(format!("it follows replica {leader} in term {term}"));
        }
        let applied = self.position().map(|position| position.index);
        if last != Some(request.index) || applied != last {
            return Err(format!("its log ends at {last:?}, applied up to {applied:?}"));
        }
        if self.snapshot_receiver.is_busy() || !self.queue.is_idle() {
            return Err("it is busy".to_owned());
        }
        if self.core.store.cached_flushed_index() < request.index {
            return Err(format!("it is flushed up to {} only", self.core.store.cached_flushed_index()));
        }
        Ok(())
    }

    /// Whether the engine is not flushed up to `index`.
    pub(crate) fn lacks_flush(&self, index: u64) -> bool {
        self.core.store.cached_flushed_index() < index
    }

    /// The shard's applied position.
    pub(crate) fn position(&self) -> Option<LogPosition> {
        self.shard().state().applied.position
    }

    /// The current term and leader, as known to this replica.
    pub(crate) fn known_leader(&self) -> (u64, Option<ReplicaId>) {
        let known = self.core.with_metrics(|metrics| (metrics.current_term, metrics.current_leader.map(ReplicaId)));
        known.unwrap_or_default()
    }

    pub(crate) fn is_leading(&self) -> bool {
        matches!(self.core.role(), RaftRole::Leader { .. })
    }

    /// Waits at most `wait_timeout` until this replica leads or stops, or follows a term and leader other than
    /// `previous`.
    pub(crate) async fn wait_for_leader(&self, previous: (u64, Option<ReplicaId>), wait_timeout: Duration) {
        let Some(mut metrics) = self.core.metrics() else { return };
        let elected = async {
            loop {
                match self.core.role() {
                    RaftRole::Leader { .. } | RaftRole::Stopped { .. } => return,
                    RaftRole::Follower { leader: Some(_) } if self.known_leader() != previous => return,
                    RaftRole::Follower { .. } => {}
                }
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = timeout(wait_timeout, elected).await;
    }

    /// Campaigns now, with a pre-vote so that a hopeless attempt does not raise the term.
    pub(crate) async fn campaign(&self) {
        let is_electable = self.core.is_electable.load(Ordering::Relaxed);
        // A triggered election ignores openraft's `elect` switch, and the lease promise also forbids voting for
        // oneself.
        if is_electable && self.core.lease.check_vote_allowed(false).is_ok() {
            let _ = self.call_raft(|raft| async move { raft.trigger().elect(true).await }).await;
        }
    }

    /// Transfers leadership to `transferee` if this replica leads and the target is caught up, alive and eligible.
    pub(crate) async fn transfer_leader_to(&self, transferee: ReplicaId) -> bool {
        let is_ready =
            self.core.with_metrics(|metrics| super::maintenance::is_transferee(&self.core, metrics, transferee.0))
                == Some(true);
        if !self.is_leading() || !is_ready {
            return false;
        }
        tracing::info!(shard = %self.core.shard_id(), %transferee, "transferring leadership to the replica named in the cluster map");
        metrics::leader_transferred();
        self.core.start_transfer();
        matches!(
            self.call_raft(move |raft| async move { raft.trigger().transfer_leader(transferee.0).await }).await,
            Ok(())
        )
    }

    /// Whether a leader transfer failed: this replica is still leader, but openraft lets it neither propose nor send
    /// heartbeats while it remains so.
    pub(crate) fn is_stuck_in_transfer(&self) -> bool {
        let wait_timeout = self.core.context.timing.election_max;
        self.core.transferring_since().is_some_and(|since| since.elapsed() > wait_timeout)
            && !self.snapshot_receiver.is_busy()
    }

    /// Whether this replica started a leader transfer in `term`. If so, it must not resume leading in that term.
    pub(crate) fn has_started_transfer(&self, term: u64) -> bool {
        self.core.transfer_started_in(term).is_some()
    }

    /// When this replica last promised a leader not to vote for another candidate.
    pub(crate) fn promised_at(&self) -> Option<Instant> {
        self.core.lease.promised_at()
    }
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
        assert_eq!(encode_hibernate_response(&Err("no".to_owned())), [1_u8, 0, 0, 0, 0, 2, b'n', b'o'].as_slice());
    }

    proptest! {
        #[test]
        fn request_and_response_round_trip(term: u64, index: u64, why: Option<String>) {
            let request = HibernateRequest { term, index };
            prop_assert_eq!(HibernateRequest::decode(request.encode()), Ok(request));
            let response = why.map_or(Ok(()), Err);
            prop_assert_eq!(decode_hibernate_response(encode_hibernate_response(&response)), Ok(response));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = [HibernateRequest { term: 3, index: 9 }.encode(), encode_hibernate_response(&Err("no".to_owned()))];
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
