//! Outbound Raft RPCs: openraft's network layer over the node's peer connections.
//!
//! Heartbeats, votes and leader transfers use the control lane, entries the data lane and snapshots the bulk lane, so
//! that none delays another. Appends to one follower are pipelined, and heartbeats are coalesced with those of other
//! groups.
//!
//! **Invariant.** An attempt to reach an unreachable peer consumes one request from openraft's stream; otherwise
//! openraft spins. An append's extra fields never claim more than the append itself carries.

use super::{
    full_follower::should_announce_deletes,
    pipeline::{Pipeline, to_append_result},
};
use crate::{
    cp::{
        codec::message::{
            AppendExtras, AppendReply, RequestVote, decode_append_reply, decode_transfer_reply, decode_vote_reply,
            encode_append, encode_transfer, encode_vote_request,
        },
        election::{backoff_factor, sync_allowance},
        snapshot::send::SnapshotSender,
        state::GroupState,
        storage::state_machine::SnapshotBytes,
        types::{Member, Types, Vote},
    },
    net::{
        peers::{CallError, MessageKind, Outgoing, TRACE},
        transport::Lane,
    },
};
use bytes::Bytes;
use futures::{
    Stream,
    future::{BoxFuture, try_join},
    stream::BoxStream,
};
use kvorum_api::{NodeId, ReplicaId};
use kvorum_storage::{StorageError, planted};
use openraft::{
    OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
        VoteRequest, VoteResponse,
    },
};
use std::{
    future::Future,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Creates links to the other replicas.
pub struct Network {
    core: Arc<GroupState>,
}

/// The RPC client for one other replica.
pub struct Link {
    route: Route,
    /// Whether the last append got a response.
    is_responsive: bool,
}

/// The destination of a link. Cheap to clone, so that each call in flight owns one.
#[derive(Clone)]
pub(crate) struct Route {
    core: Arc<GroupState>,
    target: u64,
    node: NodeId,
    /// The lane for appends. Heartbeats have their own link and are coalesced with those of other groups.
    append_lane: Lane,
}

impl Network {
    pub(crate) fn new(core: Arc<GroupState>) -> Self {
        Network { core }
    }

    fn link(&self, target: u64, member: &Member, append_lane: Lane) -> Link {
        let route = Route { core: self.core.clone(), target, node: member.node, append_lane };
        Link { route, is_responsive: false }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &Member) -> Link {
        self.link(target, node, Lane::Data)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Link {
        self.link(target, node, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Member) -> Link {
        self.link(target, node, Lane::Bulk)
    }
}

impl Link {
    pub(crate) fn message(&self, lane: Lane, kind: MessageKind, payload: Bytes, timeout: Duration) -> Outgoing {
        self.route.message(lane, kind, payload, timeout)
    }

    pub(crate) fn core(&self) -> &Arc<GroupState> {
        &self.route.core
    }

    async fn call(&self, message: Outgoing, what: RPCTypes) -> Result<Bytes, RPCError<Types>> {
        let response = self.core().context.peers.call(message).await;
        self.route.map_call_error(response, what)
    }

    /// Sends a vote or pre-vote request. The timeout grows with the election's backoff, because a reply counts for as
    /// long as its election lasts. A vote request to an unreachable peer is repeated within that time, so that the
    /// candidate need not start another term.
    async fn request_vote(
        &self,
        kind: MessageKind,
        request: VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let log_term = request.last_log_id.map_or(0, |log_id| log_id.leader_id.term);
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        let payload =
            encode_vote_request(&RequestVote { vote, last_log_id, is_transfer: leadership_transfer_from.is_some() });
        let election_max = self.core().context.timing.election_max;
        let timeout = backoff_factor(self.core(), vote.leader_id.term) * election_max + sync_allowance(self.core());
        let message = self.message(Lane::Control, kind, payload, timeout);
        if kind == MessageKind::PreVote
            && let Some(lane) = self.core().progress.failed_lane(self.route.target, log_term)
        {
            return self.pre_vote_on_both_lanes(message, lane).await;
        }
        let deadline = Instant::now() + timeout;
        let mut response = self.call(message.clone(), RPCTypes::Vote).await;
        while kind == MessageKind::Vote && matches!(response, Err(RPCError::Unreachable(_))) {
            sleep(self.core().context.timing.heartbeat).await;
            if self.core().saved_vote() != Some(vote) || Instant::now() >= deadline {
                break;
            }
            response = self.call(message.clone(), RPCTypes::Vote).await;
        }
        decode_vote_reply(response?).map_err(decode_error)
    }

    /// Sends a pre-vote on its own lane, and on the one on which the last transfer to this voter failed. A former
    /// leader has the longest log. It must not win again through a voter that its entries cannot reach, nor start terms
    /// whose votes cannot reach it, because each vote resets the voter's election timer.
    async fn pre_vote_on_both_lanes(
        &self,
        message: Outgoing,
        failed_lane: Lane,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let ask = async |message| decode_vote_reply(self.call(message, RPCTypes::Vote).await?).map_err(decode_error);
        let probe = Outgoing { lane: failed_lane, ..message.clone() };
        let (response, probe_response) = try_join(ask(message), ask(probe)).await?;
        Ok(if response.vote_granted { probe_response } else { response })
    }
}

impl Route {
    fn message(&self, lane: Lane, kind: MessageKind, payload: Bytes, timeout: Duration) -> Outgoing {
        Outgoing {
            to: self.node,
            lane,
            group: self.core.group,
            from_replica: self.core.replica,
            to_replica: ReplicaId(self.target),
            kind,
            payload,
            timeout,
        }
    }

    /// The extra fields of an append.
    fn extras(&self, request: &AppendEntriesRequest<Types>) -> AppendExtras {
        let extras = self.core.append_extras(self.target);
        // Read after the quorum time, so that every write acknowledged before that time is applied.
        let applied = self.core.store.shard.watch_applied().borrow().map(|position| position.index);
        let has_current_commit = carries_current_commit(request, applied);
        AppendExtras {
            quorum_age: extras.quorum_age.filter(|_| has_current_commit),
            has_deletes_ahead: should_announce_deletes(&self.core, request),
            ..extras
        }
    }

    fn map_call_error(&self, response: Result<Bytes, CallError>, what: RPCTypes) -> Result<Bytes, RPCError<Types>> {
        response.map_err(|error| match error {
            // The timeout already served as the backoff.
            CallError::Timeout(timeout) => {
                RPCError::Timeout(Timeout { action: what, id: self.core.replica.0, target: self.target, timeout })
            }
            CallError::Unreachable(_) | CallError::Refused(_) => RPCError::Unreachable(Unreachable::new(&error)),
        })
    }

    /// A learner gets entries only once the leader has committed in its term. Until then a voter may hold an earlier
    /// leader's uncommitted promotion of that learner, and need its vote. With a newer log the learner would refuse
    /// it, and it cannot campaign itself.
    fn may_send_entries(&self, term: u64) -> bool {
        let may_send = self.core.with_metrics(|metrics| {
            metrics.cluster_committed.is_some_and(|log_id| log_id.leader_id.term >= term)
                || metrics.membership_config.voter_ids().any(|voter| voter == self.target)
        });
        may_send != Some(false)
    }

    async fn append(self, request: AppendEntriesRequest<Types>) -> Result<AppendReply, RPCError<Types>> {
        let term = request.vote.leader_id.term;
        if !request.entries.is_empty() && !self.may_send_entries(term) {
            return Err(RPCError::Unreachable(Unreachable::from_string("a learner waits for the term's first commit")));
        }
        self.core.commit_sent.fetch_max(request.leader_commit.map_or(0, |commit| commit.index), Ordering::SeqCst);
        let payload = encode_append(&request, &self.extras(&request));
        let timeout = self.core.context.timing.election_min;
        let message = self.message(self.append_lane, MessageKind::Append, payload, timeout);
        let peers = &self.core.context.peers;
        let sent = Instant::now();
        let response = match (request.entries.first(), request.entries.last()) {
            (Some(first), Some(last)) => {
                let trace = self.core.store.traces.first_of(first.log_id.index..=last.log_id.index);
                TRACE.scope(trace, peers.call(message)).await
            }
            // A commit notification must stay behind the entries it refers to.
            _ if self.append_lane == Lane::Data => peers.call(message).await,
            _ => peers.heartbeat(message).await,
        };
        match &response {
            Ok(_) if self.append_lane == Lane::Data => self.core.progress.clear_failure(self.target),
            Err(_) if !request.entries.is_empty() => self.core.progress.record_failure(self.target, term, Lane::Data),
            Ok(_) | Err(_) => {}
        }
        if let (Some(first), Some(last)) = (request.entries.first(), request.entries.last()) {
            match response {
                Ok(_) => self.core.progress.record_append(self.target, first.log_id),
                Err(_) => self.core.progress.record_slow(self.target, last.log_id),
            }
        }
        let response = self.map_call_error(response, RPCTypes::AppendEntries)?;
        let (reply, extras) = decode_append_reply(response).map_err(decode_error)?;
        self.core.record_reply(self.target, extras);
        // A conflict still acknowledges the leader; a higher vote does not.
        if !matches!(reply, AppendReply::HigherVote(_)) {
            let credited = if planted!("late-ack-confirms-read") { Instant::now() } else { sent };
            self.core.ack_times.record(self.target, term, credited);
            if let Some(promise) = extras.promise {
                self.core.lease.record_promise(self.target, term, sent, promise);
            }
        }
        if let (AppendReply::Success, Some(last)) = (&reply, request.entries.last()) {
            self.core.record_ack(self.target, last.log_id.index);
        }
        Ok(reply)
    }
}

/// Whether the append's commit index covers every write that a leader applied up to `applied` may have acknowledged.
/// openraft fixes the commit index when it builds a request, which may then be delayed. An outdated one proves nothing
/// about staleness.
fn carries_current_commit(request: &AppendEntriesRequest<Types>, applied: Option<u64>) -> bool {
    request
        .leader_commit
        .is_some_and(|commit| commit.leader_id.term == request.vote.leader_id.term && Some(commit.index) >= applied)
}

/// A peer whose response cannot be decoded counts as unreachable.
fn decode_error(error: StorageError) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetworkV2<Types> for Link {
    type SnapshotData = SnapshotBytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        to_append_result(self.route.clone().append(request).await?, prev, last)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let route = self.route.clone();
        let delay_max = route.core.context.timing.lazy_follower_delay_max;
        let batcher = route.core.batcher.clone();
        let lazy_stream = (route.append_lane == Lane::Data)
            .then(|| route.core.lazy_followers.stream(route.target, delay_max, batcher));
        let send = move |request| -> BoxFuture<'static, _> { Box::pin(route.clone().append(request)) };
        let results: BoxStream<'s, _> =
            Box::pin(Pipeline::new(input, &mut self.is_responsive, send).with_lazy_stream(lazy_stream).results());
        Box::pin(async move { Ok(results) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(MessageKind::Vote, request).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(MessageKind::PreVote, request).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<Types, SnapshotBytes>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let sending = SnapshotSender::new(self, option.hard_ttl()).send(vote, snapshot);
        tokio::select! {
            // A deposed leader stops sending, even if a response is ready.
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = sending => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let payload = encode_transfer(&request);
        let timeout = option.hard_ttl().max(self.core().context.timing.election_min);
        let message = self.message(Lane::Control, MessageKind::TransferLeader, payload, timeout);
        decode_transfer_reply(self.call(message, RPCTypes::TransferLeader).await?).map_err(decode_error)
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(self.core().context.timing.heartbeat)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cp::types::LogId;

    fn append(term: u64, commit: Option<(u64, u64)>) -> AppendEntriesRequest<Types> {
        AppendEntriesRequest {
            vote: Vote::new_committed(term, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: commit.map(|(term, index)| LogId::new_term_index(term, index)),
        }
    }

    /// The leader has acknowledged writes that the follower is not notified of.
    #[test]
    fn outdated_commit_index_gives_no_staleness_bound() {
        assert!(carries_current_commit(&append(3, Some((3, 7))), Some(7)));
        assert!(carries_current_commit(&append(3, Some((3, 8))), Some(7)), "committed and not applied here yet");
        assert!(!carries_current_commit(&append(3, Some((3, 6))), Some(7)));
        assert!(!carries_current_commit(&append(3, None), None));
    }

    /// Until an entry of its term is committed, a leader does not know what earlier leaders acknowledged.
    #[test]
    fn commit_of_earlier_term_gives_no_staleness_bound() {
        assert!(!carries_current_commit(&append(3, Some((2, 9))), Some(7)));
    }
}
