//! Handler for inbound Raft RPCs from other replicas of the group.
//!
//! **Invariant.** A poisoned replica neither votes nor acknowledges. The vote in a message must belong to the replica
//! that sent it.

use super::full_follower::{admit_entries, admit_snapshot};
use crate::{
    cp::{
        codec::{
            message::{
                AppendReply, RequestVote, decode_append, decode_transfer, decode_vote_request, encode_append_reply,
                encode_transfer_reply, encode_vote_reply,
            },
            snapshot::{SnapshotBegin, SnapshotChunk, SnapshotFinish},
        },
        consistency_check::handle_hash_check,
        error::RpcError,
        group::Group,
        read::lease::OpenAppend,
        state::RaftRole,
        types::Vote,
    },
    net::peers::{Incoming, MessageKind},
    shared::span,
};
use bytes::Bytes;
use openraft::{
    EntryPayload,
    raft::{AppendError, VoteRequest},
};
use std::sync::atomic::Ordering;

/// Checks one message and passes it to openraft or the snapshot receiver.
pub(crate) async fn handle(group: &Group, message: Incoming) -> Result<Bytes, RpcError> {
    refuse_if_poisoned(group)?;
    if let RaftRole::Stopped { why } = group.core.role() {
        return Err(RpcError::Stopped(why));
    }
    let from = message.from_replica.0;
    let response = match message.kind {
        MessageKind::Append => handle_append(group, from, message.payload).await?,
        MessageKind::Vote => handle_vote(group, from, message.payload).await?,
        MessageKind::PreVote => {
            let request = decode_vote_request(message.payload).map_err(RpcError::Decode)?;
            check_sender(from, request.vote.leader_id.voted_for)?;
            group.core.lease.check_vote_allowed()?;
            let request = VoteRequest::new(request.vote, request.last_log_id);
            let reply = group.call_raft(|raft| async move { raft.pre_vote(request).await }).await.map_err(fatal)?;
            encode_vote_reply(&reply)
        }
        MessageKind::ReadIndex => group.reads.handle_read_index(from, message.payload).await?,
        MessageKind::HashCheck => handle_hash_check(&group.core, from, message.payload)?,
        MessageKind::TransferLeader => handle_transfer_leader(group, from, message.payload).await?,
        MessageKind::SnapshotBegin => {
            let begin = SnapshotBegin::decode(message.payload).map_err(RpcError::Decode)?;
            check_sender(from, begin.vote.leader_id.voted_for)?;
            admit_snapshot(&group.core, 0)?;
            group.snapshot_receiver.begin(from, begin).await?.encode()
        }
        MessageKind::SnapshotChunk => {
            let chunk = SnapshotChunk::decode(message.payload).map_err(RpcError::Decode)?;
            admit_snapshot(&group.core, chunk.bytes.len())?;
            group.snapshot_receiver.chunk(from, chunk).await?.encode()
        }
        MessageKind::SnapshotFinish => {
            let finish = SnapshotFinish::decode(message.payload).map_err(RpcError::Decode)?;
            group.snapshot_receiver.finish(from, finish, &group.raft).await?.encode()
        }
        MessageKind::Handshake
        | MessageKind::MetadataSync
        | MessageKind::MetadataCommand
        | MessageKind::Hibernate
        | MessageKind::Wake
        | MessageKind::Replicate
        | MessageKind::Read
        | MessageKind::GetVector
        | MessageKind::Digest
        | MessageKind::Versions
        | MessageKind::ScanDigest
        | MessageKind::DigestRead
        | MessageKind::HighestStamp
        | MessageKind::UncleanRestart
        | MessageKind::EnterJoint
        | MessageKind::GcFence
        | MessageKind::Heartbeats
        | MessageKind::Transaction
        | MessageKind::TermCheck
        | MessageKind::Server
        | MessageKind::Load
        | MessageKind::Consumer
        | MessageKind::FetchRows
        | MessageKind::Conversion
        | MessageKind::Recover => return Err(RpcError::WrongKind(message.kind)),
    };
    // If the node was poisoned meanwhile, the vote or acknowledgement may not be durable.
    refuse_if_poisoned(group)?;
    Ok(response)
}

async fn handle_append(group: &Group, from: u64, payload: Bytes) -> Result<Bytes, RpcError> {
    let (mut request, notes) = decode_append(payload).map_err(RpcError::Decode)?;
    if let Some(EntryPayload::Normal(proposal)) = request.entries.last_mut().map(|entry| &mut entry.payload) {
        // The trace context is kept for the span of the journal sync. It is copied, because the log store retains it,
        // and a slice would keep the whole received envelope in memory.
        proposal.trace = Bytes::copy_from_slice(&span::current());
    }
    check_sender(from, request.vote.leader_id.voted_for)?;
    // A rowless replica refuses entries from the start of the log, because applying them would store rows. Any other
    // append conflicts with its empty log, which makes the leader send a snapshot.
    if group.core.is_rowless && request.prev_log_id.is_none() && !request.entries.is_empty() {
        return Err(RpcError::Rowless);
    }
    admit_entries(&group.core, &request.entries, notes.has_deletes_ahead)?;
    if !request.entries.is_empty() {
        check_apply_backlog(group)?;
    }
    let _open_append = withhold_votes(group, request.vote.leader_id.term)?;
    let commit = request.leader_commit.map(|log_id| log_id.index);
    let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
    let result = group.call_raft(|raft| async move { raft.append_entries(request).await }).await.map_err(fatal)?;
    let reply = match result {
        Ok(matched) => {
            group.core.staleness.record(&notes, commit);
            group.core.keep_from.store(notes.keep_from, Ordering::Relaxed);
            if matched == last { AppendReply::Success } else { AppendReply::PartialSuccess(matched) }
        }
        Err(AppendError::Conflict { .. }) => AppendReply::Conflict,
        Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(vote),
    };
    Ok(encode_append_reply(&reply, &group.core.reply_extras()))
}

/// Refuses new entries while the committed but unapplied log exceeds twice what a leader may queue. openraft reads
/// committed entries into memory ahead of apply, and bounds only their number. Without this check, a follower whose
/// engine is slower than its journal could run out of memory.
fn check_apply_backlog(group: &Group) -> Result<(), RpcError> {
    let applied = group.core.applied().index;
    let backlog = group.core.store.with_bounds(|bounds| match bounds.committed {
        Some(committed) if committed.index > applied => {
            bounds.bytes.after(Some(applied)).saturating_sub(bounds.bytes.after(Some(committed.index)))
        }
        Some(_) | None => 0,
    });
    let backlog_max = 2 * group.core.context.size_limits.queue_bytes_max as u64;
    if backlog > backlog_max { Err(RpcError::ApplyBacklog(backlog)) } else { Ok(()) }
}

/// Starts the period in which this replica refuses votes, on which the leader's lease relies. Called before
/// openraft processes the append, so that no vote slips in between. Skipped for a leader with a stale term.
fn withhold_votes(group: &Group, term: u64) -> Result<Option<OpenAppend<'_>>, RpcError> {
    let is_stale_term = group.core.with_metrics(|metrics| metrics.current_term > term) == Some(true);
    if is_stale_term { Ok(None) } else { group.core.lease.promise(term).map(Some) }
}

/// Handles a vote request. The promise not to vote does not apply to an election that the leader of the previous term
/// wants, for a successor or for itself after hibernation. That is safe because this leader has given up its lease, and
/// earlier leases ended before it was elected.
async fn handle_vote(group: &Group, from: u64, payload: Bytes) -> Result<Bytes, RpcError> {
    let RequestVote { vote, last_log_id, is_transfer } = decode_vote_request(payload).map_err(RpcError::Decode)?;
    check_sender(from, vote.leader_id.voted_for)?;
    let term = vote.leader_id.term;
    let saved_vote = group.core.saved_vote();
    let is_from_leader = term > 0 && saved_vote == Some(Vote::new_committed(term - 1, from));
    let ends_promise = is_transfer || is_from_leader;
    let request = VoteRequest { vote, last_log_id, leadership_transfer_from: saved_vote.filter(|_| ends_promise) };
    let core = group.core.clone();
    let reply = group.call_raft(|raft| async move {
        let _open_vote = if ends_promise { None } else { Some(core.lease.begin_vote(term)?) };
        raft.vote(request).await.map_err(fatal)
    });
    Ok(encode_vote_reply(&reply.await?))
}

async fn handle_transfer_leader(group: &Group, from: u64, payload: Bytes) -> Result<Bytes, RpcError> {
    let request = decode_transfer(payload).map_err(RpcError::Decode)?;
    check_sender(from, request.from_leader().leader_id.voted_for)?;
    let is_for_us = *request.to_node_id() == group.core.replica.0;
    if is_for_us && !group.core.is_electable.load(Ordering::Relaxed) {
        return Err(RpcError::NotElectable);
    }
    let reply =
        group.call_raft(|raft| async move { raft.handle_transfer_leader(request).await }).await.map_err(fatal)?;
    Ok(encode_transfer_reply(&reply))
}

fn refuse_if_poisoned(group: &Group) -> Result<(), RpcError> {
    let health = &group.core.context.health;
    if health.is_poisoned() { Err(RpcError::Poisoned) } else { Ok(()) }
}

fn check_sender(from: u64, voted_for: u64) -> Result<(), RpcError> {
    if from == voted_for { Ok(()) } else { Err(RpcError::ForeignVote { from, voted_for }) }
}

fn fatal(error: impl std::fmt::Display) -> RpcError {
    RpcError::Raft(error.to_string())
}
