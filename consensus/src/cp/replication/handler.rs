//! Handler for inbound Raft RPCs from other replicas of the group.
//!
//! **Invariant.** A poisoned replica neither votes nor acknowledges. The vote in a message must belong to the replica
//! that sent it.

use crate::{
    codec::DecodeError,
    config::METADATA_SHARD,
    cp::{
        codec::{
            message::{
                decode_append, decode_transfer, decode_vote_request, encode_append_reply, encode_transfer_reply,
                encode_vote_reply,
            },
            snapshot::{SnapshotBegin, SnapshotChunk, SnapshotFinish},
        },
        group::Group,
        state::RaftRole,
    },
    net::peers::{Incoming, MessageKind},
};
use bytes::Bytes;
use openraft::raft::AppendEntriesResponse;
use std::sync::atomic::Ordering;

impl Group {
    /// Handles one message from another replica of this group.
    ///
    /// # Errors
    /// The reason for rejecting it, for the sender's log.
    pub async fn handle(&self, message: Incoming) -> Result<Bytes, String> {
        self.refuse_if_poisoned()?;
        if let RaftRole::Stopped { why } = self.core.role() {
            return Err(format!("this replica has stopped: {why}"));
        }
        let from = message.from_replica.0;
        let response = match message.kind {
            MessageKind::Append => self.handle_append(from, message.payload).await?,
            MessageKind::Vote => {
                let request = decode_vote_request(message.payload).map_err(decode_error)?;
                check_sender(from, request.vote.leader_id.voted_for)?;
                self.core.lease.check_vote_allowed(request.leadership_transfer)?;
                let reply = self.call_raft(|raft| async move { raft.vote(request).await }).await.map_err(fatal)?;
                encode_vote_reply(&reply)
            }
            MessageKind::PreVote => {
                let request = decode_vote_request(message.payload).map_err(decode_error)?;
                check_sender(from, request.vote.leader_id.voted_for)?;
                self.core.lease.check_vote_allowed(false)?;
                let reply = self.call_raft(|raft| async move { raft.pre_vote(request).await }).await.map_err(fatal)?;
                encode_vote_reply(&reply)
            }
            MessageKind::ReadIndex => self.handle_read_index(from, message.payload).await?,
            MessageKind::HashCheck => self.handle_hash_check(from, message.payload)?,
            MessageKind::TransferLeader => self.handle_transfer_leader(from, message.payload).await?,
            MessageKind::SnapshotBegin => {
                let begin = SnapshotBegin::decode(message.payload).map_err(decode_error)?;
                check_sender(from, begin.vote.leader_id.voted_for)?;
                self.refuse_if_full()?;
                self.snapshot_receiver.begin(from, begin).await?.encode()
            }
            MessageKind::SnapshotChunk => {
                let chunk = SnapshotChunk::decode(message.payload).map_err(decode_error)?;
                self.refuse_if_full()?;
                self.snapshot_receiver.chunk(from, chunk).await?.encode()
            }
            MessageKind::SnapshotFinish => {
                let finish = SnapshotFinish::decode(message.payload).map_err(decode_error)?;
                self.snapshot_receiver.finish(from, finish, &self.raft).await?.encode()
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
            | MessageKind::UncleanRestart
            | MessageKind::EnterJoint
            | MessageKind::GcFence
            | MessageKind::Heartbeats
            | MessageKind::Recover => return Err(format!("{:?} is not for a replica", message.kind)),
        };
        // If the node was poisoned meanwhile, the vote or acknowledgement may not be durable.
        self.refuse_if_poisoned()?;
        Ok(response)
    }

    async fn handle_append(&self, from: u64, payload: Bytes) -> Result<Bytes, String> {
        let (request, notes) = decode_append(payload).map_err(decode_error)?;
        check_sender(from, request.vote.leader_id.voted_for)?;
        if !request.entries.is_empty()
            && let Err(full) = self.refuse_if_full()
            && !self.must_accept_when_full()
        {
            return Err(full);
        }
        self.withhold_votes(request.vote.leader_id.term);
        let commit = request.leader_commit.map(|log_id| log_id.index);
        let reply = self.call_raft(|raft| async move { raft.append_entries(request).await }).await.map_err(fatal)?;
        match &reply {
            AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_) => {
                self.core.staleness.record(&notes, commit);
                self.core.keep_from.store(notes.keep_from, Ordering::Relaxed);
                self.on_leader_contact();
            }
            AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_) => {}
        }
        Ok(encode_append_reply(&reply, &self.core.reply_extras()))
    }

    /// Starts the period in which this replica rejects votes, on which the leader's lease relies. Called before
    /// openraft processes the append, so that no vote slips in between. Skipped for a leader with a stale term.
    fn withhold_votes(&self, term: u64) {
        let is_stale_term = self.core.with_metrics(|metrics| metrics.current_term > term) == Some(true);
        if !is_stale_term {
            self.core.lease.promise();
        }
    }

    async fn handle_transfer_leader(&self, from: u64, payload: Bytes) -> Result<Bytes, String> {
        let request = decode_transfer(payload).map_err(decode_error)?;
        check_sender(from, request.from_leader().leader_id.voted_for)?;
        let is_for_us = *request.to_node_id() == self.core.replica.0;
        if is_for_us && !self.core.is_electable.load(Ordering::Relaxed) {
            return Err("this replica is not eligible for election".to_owned());
        }
        let reply =
            self.call_raft(|raft| async move { raft.handle_transfer_leader(request).await }).await.map_err(fatal)?;
        Ok(encode_transfer_reply(&reply))
    }

    fn refuse_if_poisoned(&self) -> Result<(), String> {
        let health = &self.core.context.health;
        if health.is_poisoned() { Err("this node is poisoned".to_owned()) } else { Ok(()) }
    }

    /// Whether a follower with a full disk accepts entries anyway, so that deletes and drops can commit. A leader
    /// proposes no new data unless a majority has free space, so this adds at most the log it has retained.
    fn must_accept_when_full(&self) -> bool {
        self.core.shard_id() == METADATA_SHARD || self.core.no_space_reason().is_some()
    }

    /// A full disk rejects data but does not poison the node.
    fn refuse_if_full(&self) -> Result<(), String> {
        if self.core.context.health.is_clear() {
            return Ok(());
        }
        match self.core.context.health.causes().disk_full {
            Some(why) => Err(format!("disk_full: {why}")),
            None => Ok(()),
        }
    }
}

fn check_sender(from: u64, voted_for: u64) -> Result<(), String> {
    if from == voted_for { Ok(()) } else { Err(format!("replica {from} sent a vote of replica {voted_for}")) }
}

fn fatal(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn decode_error(error: DecodeError) -> String {
    error.to_string()
}
