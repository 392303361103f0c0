//! The read before a CRDT write, at the level of the write's acknowledgement.
//!
//! A write removes only what its coordinator has seen, and a replica that has just returned has not seen much. The same
//! holds for whether the key is present, and when it expires. Nothing is repaired here: the write builds on what was
//! read, and replicates the whole state.
//!
//! **Invariant.** A write builds on every write that was acknowledged before it began by replicas that intersect its
//! own quorum. If too few replicas respond, it fails without effect.

use super::{
    queue::{ObservedEntries, WriteRequest},
    quorum_call,
};
use crate::ap::replica_core::ReplicaCore;
use kvorum_api::{Feature, MergeRule, WriteError};
use kvorum_storage::{Condition, Operation, planted};
use std::collections::BTreeSet;

/// Whether an operation must read other replicas first. Once keys can expire, every write may start its key afresh, and
/// the coordinator's row cannot show that no other replica has a touch.
fn reads_first(operation: &Operation, rule: MergeRule, has_expiry: bool) -> bool {
    match (rule, operation) {
        // A touch has read its key, and a delete of siblings names what it removes.
        (_, Operation::Touch { .. } | Operation::Delete { condition: Condition::Seen(_), .. }) => false,
        // This is a restored value.
        (MergeRule::Typed | MergeRule::Counter, Operation::Put { condition: Condition::Seen(_), .. }) => false,
        (MergeRule::Typed, _) if planted!("typed-write-reads-locally") => false,
        (_, Operation::Delete { .. }) => true,
        (_, Operation::Put { .. } | Operation::Increment { .. } | Operation::Edit { .. }) => has_expiry,
    }
}

/// Returns the merged entries of the other replicas that differ from the coordinator's, for the keys that need them.
/// Writes that are planned afterwards get stamps above all that was read.
pub(super) async fn read(core: &ReplicaCore, request: &WriteRequest) -> Result<ObservedEntries, WriteError> {
    let config = core.config();
    let has_expiry = Feature::CrdtExpiry.is_in(config.settings.feature_version);
    let mut keys = BTreeSet::new();
    for operation in request.commands.iter().flat_map(|command| &command.operations) {
        // The planner refuses a key outside the range.
        if reads_first(operation, config.ap.rule, has_expiry) && core.shard.spec().range.contains(operation.key()) {
            keys.insert(operation.key().clone());
        }
    }
    let mut observed = ObservedEntries::new();
    quorum_call::read_keys(core, request.ack, keys, |key, entry| drop(observed.insert(key, entry))).await?;
    Ok(observed)
}
