//! Asks as many replicas as must acknowledge a write, before anything is written.
//!
//! **Invariant.** Responses are counted as acknowledgements are: within one epoch, and in both sets of a joint quorum.

use super::coordinator::{REPLICATE_TIMEOUT, unrepaired_error};
use crate::{
    ap::{
        codec::{ReadRequest, ReadResponse, ReplyHeader},
        membership::joint_quorum::JointQuorum,
        replica_core::ReplicaCore,
    },
    net::{message::MessageKind, transport::Lane},
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream, stream::FuturesUnordered};
use kvorum_api::{Effect, WriteAck, WriteError};
use kvorum_storage::{Entry, codec::field::DecodeResult};
use std::collections::BTreeSet;

const CONCURRENT_READS_MAX: usize = 64;

/// Returns the responses of peers that form a quorum with this replica. Starts again if one has a newer map.
///
/// # Errors
/// Too few replicas responded, or this one awaits repair.
pub(super) async fn call<T>(
    core: &ReplicaCore,
    ack: WriteAck,
    kind: MessageKind,
    request_in_epoch: impl Fn(u64) -> Bytes,
    decode: impl Fn(Bytes) -> DecodeResult<(ReplyHeader, T)>,
) -> Result<Vec<T>, WriteError> {
    loop {
        let members = JointQuorum::of(&core.config(), core.id);
        // Eligibility is checked in every attempt, because a newer map may have added a member whose repair this
        // replica must await.
        if !core.is_quorum_eligible() {
            return Err(unrepaired_error(core));
        }
        let quorum = members.for_ack(ack);
        let request = request_in_epoch(quorum.epoch);
        let mut calls = FuturesUnordered::new();
        for peer in core.others() {
            if quorum.all().any(|replica| replica == peer.0) {
                let response = core.send(kind, Lane::Data, peer, request.clone(), REPLICATE_TIMEOUT);
                calls.push(async move { (peer.0, response.await) });
            }
        }
        let mut responses = Vec::new();
        let mut responders = BTreeSet::from([core.id]);
        let mut is_joint = core.is_joint_in(quorum.epoch);
        let mut newest_epoch = quorum.epoch;
        let mut uncounted = None;
        loop {
            if quorum.is_quorum(&responders, |replicas| ack.needs(replicas), is_joint) {
                return Ok(responses);
            }
            let Some((replica, response)) = calls.next().await else { break };
            let Ok(Ok((header, response))) = response.map(&decode) else { continue };
            newest_epoch = newest_epoch.max(header.epoch);
            if header.epoch == quorum.epoch {
                is_joint |= header.is_joint;
                responders.insert(replica);
                responses.push(response);
            } else {
                uncounted = Some((replica, header));
            }
        }
        if newest_epoch == quorum.epoch || !core.wait_for_epoch(newest_epoch, REPLICATE_TIMEOUT).await {
            let shard = core.shard_id();
            if let Some((replica, header)) = uncounted {
                let why = format!("too few replicas count for {ack}: replica {replica} {}", header.why_not_counted());
                return Err(WriteError::Stopped { shard, why, effect: Effect::None });
            }
            let living = quorum.count(&responders);
            return Err(WriteError::TooFewReplicas { shard, ack, living, replicas: quorum.len() });
        }
    }
}

/// Reads each key, and passes on the merge of the peers' entries if that adds to the local one. Writes that are planned
/// afterwards get stamps above all that was read.
pub(super) async fn read_keys(
    core: &ReplicaCore,
    ack: WriteAck,
    keys: BTreeSet<Bytes>,
    mut on_newer: impl FnMut(Bytes, Entry),
) -> Result<(), WriteError> {
    let mut reads = Vec::with_capacity(keys.len());
    for key in keys {
        reads.push(read_key(core, ack, key).boxed());
    }
    let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX);
    while let Some(read) = reads.next().await {
        if let Some((key, entry)) = read? {
            core.observe(entry.version.stamp);
            on_newer(key, entry);
        }
    }
    Ok(())
}

async fn read_key(core: &ReplicaCore, ack: WriteAck, key: Bytes) -> Result<Option<(Bytes, Entry)>, WriteError> {
    // A read error is ignored here, because the write reads the row again and reports the error.
    let known_digest = core.get_entry(key.clone()).await.ok().flatten().as_ref().map(Entry::digest);
    let request = |epoch| ReadRequest { epoch, known_digest, key: key.clone() }.encode();
    let decode = |bytes| ReadResponse::decode(bytes).map(|response| (response.header, response.newer));
    let entries = call(core, ack, MessageKind::Read, request, decode).await?;
    Ok(entries.into_iter().flatten().reduce(Entry::merge).map(|entry| (key, entry)))
}
