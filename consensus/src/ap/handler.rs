//! Handles inbound RPCs from the other replicas of an AP shard.
//!
//! **Invariant.** Whatever the replica acknowledges is durable and applied. A malformed message is refused without any
//! effect.

use super::{
    codec::{
        ReadRequest, ReadResponse, ReplicateResponse, ReplyHeader, StampRequest, StampResponse, decode_boot,
        decode_range_digests, decode_vector, decode_versions,
        digest_read::{DigestReadRequest, DigestReadResponse, digest_of},
        encode_indexes, encode_vector,
        scan_digest::{ScanDigestRequest, ScanDigestResponse},
    },
    error::ApError,
    read::replicated_dots::session_vector,
    replica::ApReplica,
    replica_core::ReplicaCore,
};
use crate::{
    metadata::ReplicaState,
    net::message::{Incoming, MessageKind},
};
use bytes::Bytes;
use kvorum_api::{ReplicaId, Stamp};
use kvorum_storage::{Entry, EntryDigest, StorageError, ap_shard::ApRecord};
use std::sync::Arc;
use tokio::time::Instant;

/// Limit on the rows listed in one scan digest response.
const LISTED_ROWS_MAX: usize = 4_096;

/// Handles one message from another replica of this shard.
pub(super) async fn handle(replica: &ApReplica, message: Incoming) -> Result<Bytes, ApError> {
    let core = &*replica.core;
    if let Some(why) = core.stop_reason() {
        return Err(ApError::Stopped(why.to_owned()));
    }
    let from = message.from_replica;
    if !core.config.load().ap.has_departed(from) {
        return respond(replica, message, false).await;
    }
    if !is_hand_over(core, &message) {
        return Err(ApError::Departed(from));
    }
    let response = Box::pin(respond(replica, message, true)).await?;
    // The log is synced before the response. A departed replica is not notified if this node loses power, so it must
    // not count on writes that are not yet durable here.
    core.log.sync().await?;
    Ok(response)
}

async fn respond(replica: &ApReplica, message: Incoming, is_from_departed: bool) -> Result<Bytes, ApError> {
    let core = &*replica.core;
    let from = message.from_replica;
    let payload = message.payload;
    match message.kind {
        MessageKind::Replicate => handle_replicate(replica, from, payload).await,
        MessageKind::Read => handle_read(core, from, payload).await,
        MessageKind::HighestStamp => handle_highest_stamp(core, payload).await,
        MessageKind::GetVector => {
            let own = core.shard.vector();
            if !is_from_departed {
                replica.lag.record(from, decode_vector(payload)?, &own, Instant::now());
            }
            Ok(encode_vector(&own))
        }
        MessageKind::Digest => {
            if core.replica_state() == ReplicaState::Joining {
                replica.reconfig.source.accept(from)?;
            }
            handle_digest(core, payload).await
        }
        MessageKind::Versions => handle_versions(core, payload).await,
        MessageKind::ScanDigest => handle_scan_digest(core, payload).await,
        MessageKind::DigestRead => handle_digest_read(core, payload).await,
        MessageKind::UncleanRestart => {
            replica.repairer.handle_unclean_restart(from, decode_boot(payload)?).await?;
            Ok(Bytes::new())
        }
        MessageKind::EnterJoint => replica.reconfig.handle_enter_joint(from, payload).await,
        MessageKind::GcFence => replica.gc.handle_gc_fence(payload).await,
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
        | MessageKind::Transaction
        | MessageKind::TermCheck
        | MessageKind::Server
        | MessageKind::Load
        | MessageKind::Consumer
        | MessageKind::FetchRows
        | MessageKind::Conversion
        | MessageKind::Recover
        | MessageKind::Heartbeats => Err(ApError::WrongKind(message.kind)),
    }
}

/// Whether a departed replica may send this message. Anything but anti-entropy would count towards a quorum of a
/// replica set that has ended.
fn is_hand_over(core: &ReplicaCore, message: &Incoming) -> bool {
    if message.kind != MessageKind::Replicate {
        return matches!(message.kind, MessageKind::GetVector | MessageKind::Digest | MessageKind::Versions);
    }
    let Ok(record) = ApRecord::decode(message.payload.clone()) else { return false };
    // Under interval durability, the departed replica's hints omit writes that this replica acknowledged and then lost.
    // Its dots are therefore accepted only at the end of a full repair, whose record carries an epoch.
    let has_unproven_dots = core.is_async_durable() && !record.covered.is_empty() && record.epoch == 0;
    record.first.is_none() && !has_unproven_dots
}

async fn handle_replicate(replica: &ApReplica, from: ReplicaId, payload: Bytes) -> Result<Bytes, ApError> {
    let ApReplica { core, restart, reconfig, .. } = replica;
    let record = ApRecord::decode(payload.clone())?;
    if !record.is_within(&core.shard.spec().range) {
        return Err(ApError::KeyOutOfRange);
    }
    // Refuse newly coordinated writes at or below the GC fence (the next GC watermark). Repair copies of existing
    // entries are accepted.
    let gc_fence = core.shard.marks().gc_fence;
    if record.first.is_some() && record.writes.iter().any(|write| write.entry.last_write().stamp <= gc_fence) {
        return Err(ApError::BelowGcFence(gc_fence));
    }
    if record.first.is_some_and(|first| core.shard.vector().is_retired(first.actor)) {
        return Err(ApError::RetiredActor);
    }
    if restart.is_shut_down() {
        return Err(ApError::ShuttingDown);
    }
    // Below the GC watermark, entries for absent keys are dropped, so a replica that may be missing writes must not
    // adopt a watermark.
    if !record.covered.is_empty() || record.marks.gc_watermark > Stamp(0) {
        restart.check_vector_handover(from, record.boot)?;
    }
    // The handover for a never-written shard is empty, but still completes the repair.
    let epoch = record.epoch;
    let boot = record.boot;
    let is_vector_handover = record.first.is_none() && record.writes.is_empty();
    let superseded = core.persist_record(record, payload).await?;
    reconfig.source.record_activity(from, is_vector_handover);
    if is_vector_handover {
        restart.record_full_repair(from, boot);
    }
    Ok(ReplicateResponse { header: core.reply_header(epoch).await, superseded }.encode())
}

/// A read on behalf of another replica. The response counts towards a quorum only if this replica was eligible both
/// before and after the read, because a read during its repair may miss acknowledged writes.
struct PeerRead<'a> {
    core: &'a ReplicaCore,
    was_eligible: bool,
}

impl<'a> PeerRead<'a> {
    fn begin(core: &'a ReplicaCore) -> Result<Self, ApError> {
        if !core.is_ready() {
            return Err(ApError::Bootstrapping(core.id));
        }
        Ok(PeerRead { core, was_eligible: core.is_quorum_eligible() })
    }

    async fn header(self, epoch: u64) -> ReplyHeader {
        let header = self.core.reply_header(epoch).await;
        if self.was_eligible { header } else { ReplyHeader { epoch: ReplyHeader::INELIGIBLE_EPOCH, ..header } }
    }
}

async fn handle_read(core: &ReplicaCore, from: ReplicaId, payload: Bytes) -> Result<Bytes, ApError> {
    let ReadRequest { epoch, known_digest: has, key } = ReadRequest::decode(payload)?;
    let read = PeerRead::begin(core)?;
    let has_overflow = core.shard.has_overflow_for(from);
    let covers = core.shard.vector();
    let entry = core.get_entry(key).await?;
    let digest = entry.as_ref().map(Entry::digest);
    let shown_vector = Arc::new(session_vector(core, &core.shard.seen(), entry.as_ref()));
    let newer = entry.filter(|entry| has.is_none_or(|has| !has.covers(&entry.digest())));
    let is_same = digest == has;
    let reply_header = read.header(epoch).await;
    let response = ReadResponse { header: reply_header, is_same, newer, covers, shows: shown_vector, has_overflow };
    Ok(response.encode())
}

/// Reports the highest stamp that this replica stores. A joining replica may answer before it has caught up, because
/// its answer counts only together with a quorum of the old set, which has every write up to this epoch.
async fn handle_highest_stamp(core: &ReplicaCore, payload: Bytes) -> Result<Bytes, ApError> {
    let StampRequest { epoch } = StampRequest::decode(payload)?;
    // The header is built before the stamp is read. Otherwise a replica that became eligible in between would count
    // towards the quorum with a stamp from before its repair.
    let header = core.reply_header(epoch).await;
    Ok(StampResponse { header, highest: core.shard.highest() }.encode())
}

async fn handle_digest(core: &ReplicaCore, payload: Bytes) -> Result<Bytes, ApError> {
    let ranges = decode_range_digests(payload)?;
    let differing = core.background(move |shard| {
        let mut differing = Vec::new();
        for (index, remote) in ranges.iter().enumerate() {
            // One extra row is enough to detect a difference.
            if shard.digest(&remote.range, remote.rows.saturating_add(1))? != (remote.rows, remote.digest) {
                differing.push(index);
            }
        }
        Ok::<_, StorageError>(differing)
    });
    Ok(encode_indexes(&differing.await?))
}

async fn handle_versions(core: &ReplicaCore, payload: Bytes) -> Result<Bytes, ApError> {
    let offered = decode_versions(payload)?;
    let wanted = core.background(move |shard| {
        let mut wanted = Vec::new();
        for (index, (key, digest)) in offered.iter().enumerate() {
            if shard.lacks(key, digest)? {
                wanted.push(index);
            }
        }
        Ok::<_, StorageError>(wanted)
    });
    Ok(encode_indexes(&wanted.await?))
}

async fn handle_digest_read(core: &ReplicaCore, payload: Bytes) -> Result<Bytes, ApError> {
    let DigestReadRequest { epoch, digests } = DigestReadRequest::decode(payload)?;
    let read = PeerRead::begin(core)?;
    let (keys, theirs): (Vec<Bytes>, Vec<EntryDigest>) = digests.into_iter().unzip();
    let entries = core.look_up_all(keys).await?;
    let pairs = entries.iter().zip(theirs).enumerate();
    let differing = pairs.filter(|(_, (entry, theirs))| digest_of(entry.as_ref()) != *theirs);
    let indexes = differing.map(|(index, _)| index).collect();
    Ok(DigestReadResponse { header: read.header(epoch).await, indexes }.encode())
}

async fn handle_scan_digest(core: &ReplicaCore, payload: Bytes) -> Result<Bytes, ApError> {
    let ScanDigestRequest { epoch, reverse, range_digest } = ScanDigestRequest::decode(payload)?;
    let read = PeerRead::begin(core)?;
    let differs = core.blocking(move |shard| {
        // One extra row is enough to detect a difference.
        if shard.digest(&range_digest.range, range_digest.rows.saturating_add(1))?
            == (range_digest.rows, range_digest.digest)
        {
            return Ok::<_, StorageError>(None);
        }
        let page = match shard.scan_page(&range_digest.range, reverse, LISTED_ROWS_MAX) {
            // Only a forward cursor can pass a bad block whose rows were restored, so the range is listed forwards.
            // That list is used only if it covers the whole range.
            Err(error @ StorageError::Damaged(_)) if reverse => {
                let page = shard.scan_page(&range_digest.range, false, LISTED_ROWS_MAX)?;
                if page.range != range_digest.range {
                    return Err(error);
                }
                page
            }
            page => page?,
        };
        let versions = page.rows.into_iter().map(|(key, entry)| (key, entry.digest()));
        Ok(Some((page.range, versions.collect())))
    });
    let differs = differs.await?;
    Ok(ScanDigestResponse { header: read.header(epoch).await, differs }.encode())
}
