//! The read before a removal from a set or a reset of a counter, at the level of the write's acknowledgement.
//!
//! Such a write removes only what its coordinator has seen, and a replica that has just returned has not seen much.
//! Nothing is repaired here: the write builds on what was read, and replicates the whole state.
//!
//! **Invariant.** A removal covers every write that was acknowledged before it began by replicas that intersect its own
//! quorum. If too few replicas respond, it fails without effect.

use super::queue::WriteRequest;
use crate::{
    ap::{
        codec::{ReadRequest, ReadResponse},
        membership::joint_quorum::JointQuorum,
        replica_core::ReplicaCore,
    },
    net::{message::MessageKind, transport::Lane},
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream, stream::FuturesUnordered};
use kvorum_api::{WriteAck, WriteError};
use kvorum_storage::{Condition, Entry, Operation};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

const CONCURRENT_READS_MAX: usize = 64;

/// By key, the merged entries of the other replicas that differ from the coordinator's.
#[derive(Debug, Default)]
pub(crate) struct ObservedEntries(BTreeMap<Bytes, Entry>);

impl ObservedEntries {
    pub(super) fn get(&self, key: &Bytes) -> Option<&Entry> {
        self.0.get(key)
    }
}

/// Whether a request to a CRDT shard must read other replicas first.
pub(super) fn is_needed(request: &WriteRequest) -> bool {
    request.ack != WriteAck::One && removed_keys(request).next().is_some()
}

/// A delete of siblings names what it removes, so it needs no read.
fn removed_keys(request: &WriteRequest) -> impl Iterator<Item = &Bytes> {
    let operations = request.commands.iter().flat_map(|command| &command.operations);
    operations.filter_map(|operation| match operation {
        Operation::Delete { condition: Condition::Seen(_), .. }
        | Operation::Put { .. }
        | Operation::Increment { .. } => None,
        Operation::Delete { key, .. } => Some(key),
    })
}

/// Reads the keys of the request's removals. Writes that are planned afterwards get stamps above all that was read.
pub(super) async fn read(
    core: &ReplicaCore,
    request: &WriteRequest,
    timeout: Duration,
) -> Result<ObservedEntries, WriteError> {
    let deadline = Instant::now() + timeout;
    // The planner refuses a key of another shard.
    let keys: BTreeSet<Bytes> =
        removed_keys(request).filter(|key| core.shard.spec().range.contains(key)).cloned().collect();
    let mut reads = Vec::with_capacity(keys.len());
    for key in keys {
        reads.push(read_key(core, key, request.ack, deadline).boxed());
    }
    let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX);
    let mut observed = ObservedEntries::default();
    while let Some(read) = reads.next().await {
        if let Some((key, entry)) = read? {
            core.observe(entry.version.stamp);
            observed.0.insert(key, entry);
        }
    }
    Ok(observed)
}

/// Counts responses as a write counts acknowledgements, and starts again if a replica has a newer map.
async fn read_key(
    core: &ReplicaCore,
    key: Bytes,
    ack: WriteAck,
    deadline: Instant,
) -> Result<Option<(Bytes, Entry)>, WriteError> {
    // If the row cannot be read, the planner reports it.
    let known_digest = core.get_entry(key.clone()).await.ok().flatten().as_ref().map(Entry::digest);
    let time_left = || deadline.saturating_duration_since(Instant::now());
    let mut found = Vec::new();
    loop {
        let quorum = JointQuorum::of(&core.config(), core.id).for_ack(ack).into_owned();
        let request = ReadRequest { epoch: quorum.epoch, known_digest, key: key.clone() }.encode();
        let mut responses = FuturesUnordered::new();
        for peer in core.others() {
            let response = core.send(MessageKind::Read, Lane::Data, peer, request.clone(), time_left());
            responses.push(async move { (peer.0, response.await) });
        }
        let mut responders = BTreeSet::from([core.id]);
        let mut is_joint = core.is_joint();
        let mut newest_epoch = quorum.epoch;
        loop {
            if quorum.is_quorum(&responders, |replicas| ack.needs(replicas), is_joint) {
                return Ok(found.into_iter().reduce(Entry::merge).map(|entry| (key, entry)));
            }
            let Ok(Some((replica, response))) = timeout_at(deadline, responses.next()).await else { break };
            let Ok(Ok(response)) = response.map(ReadResponse::decode) else { continue };
            newest_epoch = newest_epoch.max(response.header.epoch);
            if response.header.epoch == quorum.epoch {
                is_joint |= response.header.is_joint;
                responders.insert(replica);
                found.extend(response.newer);
            }
        }
        if newest_epoch == quorum.epoch || !core.wait_for_epoch(newest_epoch, time_left()).await {
            let living = quorum.count(&responders);
            return Err(WriteError::TooFewReplicas { shard: core.shard_id(), ack, living, replicas: quorum.len() });
        }
    }
}
