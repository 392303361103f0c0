//! The simulated CRDT keyspace, with its workload and checks.
//!
//! The seed selects siblings, a counter or a set. Clients add unique elements through any node and remove elements they
//! have read. At the end every acknowledged element must be present, unless a client that had seen it removed it.
//!
//! **Invariant.** The keyspace exists whenever the LWW keyspace does, with the same replication factor. Convergence is
//! checked for both together.

use crate::sim::env::rng::SimRng;
use kvorum_api::MergeRule;

/// Name of the CRDT keyspace.
pub const NAME: &str = "tallies";

/// The merge rule that `seed` selects.
#[must_use]
pub fn rule_of(seed: u64) -> MergeRule {
    *SimRng::new(seed, "joined").pick(&[MergeRule::Siblings, MergeRule::Counter, MergeRule::Set])
}
