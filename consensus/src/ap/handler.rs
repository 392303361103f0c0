//! Handles inbound RPCs from the other replicas of an AP shard.
//!
//! **Invariant.** Whatever the replica acknowledges is durable and applied. A malformed message is rejected without any
//! effect.

use super::{
    codec::{
        ReadRequest, ReadResponse, ReplicateResponse, ReplyHeader, decode_range_digests, decode_vector,
        decode_versions, encode_indexes, encode_vector,
    },
    log::ApplyResult,
    replica::ApReplica,
};
use crate::{
    metadata::ReplicaState,
    net::message::{Incoming, MessageKind},
};
use bytes::Bytes;
use kvorum_api::{ReplicaId, Stamp};
use kvorum_storage::{Entry, StorageError, ap_shard::ApRecord};
use std::{sync::Arc, time::Duration};

/// The epoch reported by a replica that may have lost acknowledged writes. It matches no real epoch, so the response
/// counts towards no quorum.
const INELIGIBLE_EPOCH: u64 = 0;

/// How long a request waits for the local map to reach the request's epoch.
const MAP_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

impl ApReplica {
    /// Handles one message from another replica of this shard.
    ///
    /// # Errors
    /// A human-readable reason for the rejection.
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

    /// Builds the header that decides which quorum a response counts towards. Call it after the operation completed.
    /// Waits briefly if the local map is older than `epoch`.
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
            return Err("a written key is outside this shard's range".to_owned());
        }
        // Reject newly coordinated writes at or below the GC fence (the next GC watermark). Repair copies of existing
        // entries are accepted.
        let gc_fence = self.shard.marks().gc_fence;
        if record.first.is_some() && record.writes.iter().any(|write| write.entry.version.stamp <= gc_fence) {
            return Err(format!("write rejected: its stamp is not above the GC fence {gc_fence}"));
        }
        if record.first.is_some_and(|first| self.shard.vector().is_retired(first.actor)) {
            return Err("write rejected: it was delayed in transit and comes from a retired boot".to_owned());
        }
        if self.is_shut_down() {
            return Err("the node is stopping".to_owned());
        }
        // Below the GC watermark, entries for absent keys are dropped, so a replica that may be missing writes must not
        // adopt a watermark.
        if !record.covered.is_empty() || record.marks.gc_watermark > Stamp(0) {
            self.check_vector_handover(from, record.boot)?;
        }
        // The handover for a never-written shard is empty, but still completes the repair.
        let (epoch, boot) = (record.epoch, record.boot);
        let is_vector_handover = record.first.is_none() && record.writes.is_empty();
        let superseded = self.persist_record(record, payload).await.map_err(|error| error.to_string())?;
        self.reconfig.record_source_activity(from, is_vector_handover);
        if is_vector_handover {
            self.record_full_repair(from, boot);
        }
        Ok(ReplicateResponse { header: self.reply_header(epoch).await, superseded }.encode())
    }

    /// Logs a record from a coordinator or from repair, and returns once it is durable and applied. Records no hints:
    /// the coordinator is responsible for the other replicas. On a full disk only deletes are accepted.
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
            return Err(format!("replica {} is still bootstrapping", self.id));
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
                // One extra row is enough to detect a difference.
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
