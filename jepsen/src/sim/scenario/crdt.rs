//! The simulated CRDT keyspace, with its workload and checks.
//!
//! The seed selects siblings, a counter or a set. Clients add unique elements through any node and remove elements they
//! have read. At the end every acknowledged element must be present, unless a client that had seen it removed it.
//!
//! **Invariant.** The keyspace exists whenever the LWW keyspace does, with the same replication factor. Convergence is
//! checked for both together.

use crate::sim::env::rng::SimRng;
use bytes::Bytes;
use kvorum_api::MergeRule;
use kvorum_storage::crdt::{CrdtState, TypedValue};
use std::collections::BTreeSet;

/// Name of the CRDT keyspace.
pub const NAME: &str = "tallies";

/// The type of value that `seed` selects.
#[must_use]
pub fn rule_of(seed: u64) -> MergeRule {
    *SimRng::new(seed, "joined").pick(&[MergeRule::Siblings, MergeRule::Counter, MergeRule::Set])
}

/// The merge rule of the keyspace. Half of the counters and sets are keys of a typed one.
#[must_use]
pub fn keyspace_rule_of(seed: u64) -> MergeRule {
    match rule_of(seed) {
        MergeRule::Counter | MergeRule::Set if SimRng::new(seed, "typed").hits(500) => MergeRule::Typed,
        rule => rule,
    }
}

/// The elements of a set or the siblings, or the number of a counter.
#[must_use]
pub fn elements_of(state: &CrdtState, keyspace_rule: MergeRule) -> BTreeSet<Bytes> {
    if keyspace_rule != MergeRule::Typed {
        return state.visible_values(keyspace_rule).into_iter().collect();
    }
    let Some(TypedValue { kind, elements }) = state.typed_value() else { return BTreeSet::new() };
    elements.into_iter().map(|element| if kind.is_some() { element.name } else { element.value }).collect()
}
