//! The read before a removal from a set or a reset of a counter, at the level of the write's acknowledgement.
//!
//! Such a write removes only what its coordinator has seen, and a replica that has just returned has not seen much.
//! Nothing is repaired here: the write builds on what was read, and replicates the whole state.
//!
//! **Invariant.** A removal covers every write that was acknowledged before it began by replicas that intersect its own
//! quorum. If too few replicas respond, it fails without effect.

use super::{
    queue::{ObservedEntries, WriteRequest},
    quorum_call,
};
use crate::ap::replica_core::ReplicaCore;
use bytes::Bytes;
use kvorum_api::{WriteAck, WriteError};
use kvorum_storage::{Condition, Operation};

/// Whether a request to a CRDT shard must read other replicas first.
pub(super) fn is_needed(request: &WriteRequest) -> bool {
    request.ack != WriteAck::One && removed_keys(request).next().is_some()
}

/// The keys of the removals that need a read. A delete of siblings needs none, because its causal context names what it
/// removes.
fn removed_keys(request: &WriteRequest) -> impl Iterator<Item = &Bytes> {
    let operations = request.commands.iter().flat_map(|command| &command.operations);
    operations.filter_map(|operation| match operation {
        Operation::Delete { condition: Condition::Seen(_), .. }
        | Operation::Put { .. }
        | Operation::Increment { .. }
        | Operation::Touch { .. } => None,
        Operation::Delete { key, .. } => Some(key),
    })
}

/// Reads the keys of the request's removals, and returns the merged entries of the other replicas that differ from the
/// coordinator's. Writes that are planned afterwards get stamps above all that was read.
pub(super) async fn read(core: &ReplicaCore, request: &WriteRequest) -> Result<ObservedEntries, WriteError> {
    // Keys outside this shard are skipped here, because the planner refuses them later.
    let keys = removed_keys(request).filter(|key| core.shard.spec().range.contains(key)).cloned().collect();
    let mut observed = ObservedEntries::new();
    quorum_call::read_keys(core, request.ack, keys, |key, entry| drop(observed.insert(key, entry))).await?;
    Ok(observed)
}
