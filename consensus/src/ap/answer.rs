//! What a leaderless replica answers to the others.
//!
//! **Invariant.** What it says that it has is durable and merged here. A message it cannot read is refused, and nothing
//! of it is kept.

use super::{
    log::ApplyResult,
    message::{
        ReadRequest, ReadResponse, ReplicateResponse, ReplyHeader, decode_range_digests, decode_vector,
        decode_versions, encode_indexes, encode_vector,
    },
    replica::ApReplica,
};
use crate::{
    message::{Incoming, MessageKind},
    metadata::ReplicaState,
};
use bytes::Bytes;
use kvorum_api::{ReplicaId, Stamp};
use kvorum_storage::{Entry, StorageError, merging::ApRecord};
use std::{sync::Arc, time::Duration};

/// The epoch of who may lack what it has confirmed (rule W1).
const INELIGIBLE_EPOCH: u64 = 0;

/// How long who asks waits for the map that it speaks of to come here.
const MAP_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

impl ApReplica {
    /// Answers one message of another replica of this shard.
    ///
    /// # Errors
    /// Why it is refused, for people.
    pub(crate) async fn handle(&self, message: Incoming) -> Result<Bytes, String> {
        if let Some(why) = self.stop_reason() {
            return Err(why.to_owned());
        }
        let (from, payload) = (message.from_replica, message.payload);
        match message.kind {
            MessageKind::Replicate => self.handle_replicate(from, payload).await,
            MessageKind::Read => self.handle_read(payload).await,
            MessageKind::GetVector => {
                decode_vector(payload).map_err(|error| error.to_string())?;
                Ok(encode_vector(&self.shard.vector()))
            }
            MessageKind::Digest => {
                if self.replica_state() == ReplicaState::Joining {
                    self.reconfig.accept_source(from)?;
                }
                self.handle_digest(payload).await
            }
            MessageKind::Versions => self.handle_versions(payload).await,
            MessageKind::ScanDigest => self.handle_scan_digest(payload).await,
            MessageKind::DigestRead => self.handle_digest_read(payload).await,
            MessageKind::UncleanRestart => self.handle_unclean_restart(from, payload).await,
            MessageKind::EnterJoint => self.handle_enter_joint(from, payload).await,
            MessageKind::GcFence => self.handle_gc_fence(payload).await,
            MessageKind::Handshake
            | MessageKind::Append
            | MessageKind::Vote
            | MessageKind::PreVote
            | MessageKind::TransferLeader
            | MessageKind::SnapshotBegin
            | MessageKind::SnapshotChunk
            | MessageKind::SnapshotFinish
            | MessageKind::MetadataSync
            | MessageKind::MetadataCommand
            | MessageKind::Hibernate
            | MessageKind::Wake
            | MessageKind::ReadIndex
            | MessageKind::HashCheck
            | MessageKind::Recover
            | MessageKind::Heartbeats => Err(format!("{:?} is not for a replica of an ap shard", message.kind)),
        }
    }

    /// What an answer from here counts for, given after what it speaks of was done. Whoever is behind the asker's map
    /// waits for it a moment.
    pub(super) async fn reply_header(&self, epoch: u64) -> ReplyHeader {
        if epoch > 0 {
            self.wait_for_epoch(epoch, MAP_WAIT_TIMEOUT).await;
        }
        let epoch = if self.is_quorum_eligible() { self.config().settings.epoch } else { INELIGIBLE_EPOCH };
        ReplyHeader { epoch, is_joint: self.is_joint() }
    }

    async fn handle_replicate(&self, from: ReplicaId, payload: Bytes) -> Result<Bytes, String> {
        let record = ApRecord::decode(payload.clone()).map_err(|error| error.to_string())?;
        if !record.is_within(&self.shard.spec().range) {
            return Err("a key of the writes is not this shard's".to_owned());
        }
        // Rule F3: what is coordinated below the floor to be is not taken. Copies of what somebody has are.
        let gc_fence = self.shard.marks().gc_fence;
        if record.first.is_some() && record.writes.iter().any(|write| write.entry.version.stamp <= gc_fence) {
            return Err(format!("a write is not above {gc_fence}, below which nothing new is taken"));
        }
        if record.first.is_some_and(|first| self.shard.vector().is_retired(first.actor)) {
            return Err("it comes from a life that has ended, and was held up for very long".to_owned());
        }
        if self.is_shut_down() {
            return Err("the node is stopping".to_owned());
        }
        // Below a floor an entry of a key that is not there is not taken any more: who may lack something has none.
        if !record.covered.is_empty() || record.marks.gc_watermark > Stamp(0) {
            self.check_vector_handover(from, record.boot)?;
        }
        // Of a shard that was never written to it hands over nothing, and has told everything all the same.
        let (epoch, boot) = (record.epoch, record.boot);
        let is_vector_handover = record.first.is_none() && record.writes.is_empty();
        let superseded = self.persist_record(record, payload).await.map_err(|error| error.to_string())?;
        self.reconfig.record_source_activity(from, is_vector_handover);
        if is_vector_handover {
            self.record_full_repair(from, boot);
        }
        Ok(ReplicateResponse { header: self.reply_header(epoch).await, superseded }.encode())
    }

    /// Keeps what another replica coordinated, or copied: told once it is durable and merged. It is owed to nobody, the
    /// others hear of it from whoever coordinated it. On a full disk only what frees room is taken (rule S5).
    ///
    /// # Errors
    /// `DiskFull`, or the log's.
    pub(super) async fn persist_record(&self, record: ApRecord, bytes: Bytes) -> ApplyResult {
        let has_values = record.writes.iter().any(|write| !write.entry.is_deleted());
        if has_values && let Some(why) = self.shared.health.causes().disk_full {
            return Err(StorageError::DiskFull(why));
        }
        if let Some(highest) = record.writes.iter().map(|write| write.entry.version.stamp).max() {
            self.observe(highest);
        }
        let appended = self.log.append(record, bytes).await?;
        self.ack_for_all_peers(appended.index);
        appended.applied().await
    }

    async fn handle_read(&self, payload: Bytes) -> Result<Bytes, String> {
        let ReadRequest { epoch, known_digest: has, key } =
            ReadRequest::decode(payload).map_err(|error| error.to_string())?;
        if !self.is_ready() {
            return Err(format!("replica {} is still being made", self.id));
        }
        let covers = self.shard.vector();
        let entry = self.get_entry(key).await.map_err(|error| error.to_string())?;
        let digest = entry.as_ref().map(Entry::digest);
        let shown_vector = Arc::new(self.session_vector(&self.shard.seen(), entry.as_ref()));
        let newer = entry.filter(|entry| has.is_none_or(|has| !has.covers(&entry.digest())));
        let (is_same, reply_header) = (digest == has, self.reply_header(epoch).await);
        let response = ReadResponse { header: reply_header, is_same, newer, covers, shows: shown_vector };
        Ok(response.encode())
    }

    async fn handle_digest(&self, payload: Bytes) -> Result<Bytes, String> {
        let ranges = decode_range_digests(payload).map_err(|error| error.to_string())?;
        let shard = self.shard.clone();
        let differing = self.shared.env.blocking.run(move || {
            let mut differing = Vec::new();
            for (index, remote) in ranges.iter().enumerate() {
                // One row more is enough to differ.
                if shard.digest(&remote.range, remote.rows.saturating_add(1))? != (remote.rows, remote.digest) {
                    differing.push(index);
                }
            }
            Ok::<_, StorageError>(differing)
        });
        differing.await.map(|places| encode_indexes(&places)).map_err(|error| error.to_string())
    }

    async fn handle_versions(&self, payload: Bytes) -> Result<Bytes, String> {
        let offered = decode_versions(payload).map_err(|error| error.to_string())?;
        let shard = self.shard.clone();
        let wanted = self.shared.env.blocking.run(move || {
            let mut wanted = Vec::new();
            for (index, (key, digest)) in offered.iter().enumerate() {
                if shard.lacks(key, digest)? {
                    wanted.push(index);
                }
            }
            Ok::<_, StorageError>(wanted)
        });
        wanted.await.map(|places| encode_indexes(&places)).map_err(|error| error.to_string())
    }
}
