//! The simulated LWW keyspace, with its workload and checks.
//!
//! Clients write, delete and read through any node, and their history is checked at the end. Dots, version vectors and
//! rows are checked at every step. After healing, all replicas must converge.
//!
//! **Invariant.** Its parameters use their own random stream, so they do not affect the rest of the scenario.
//!
//! Expiry and multiple shards are not simulated: every shard's replicas behave the same.

mod acks;
pub mod dots;
pub mod draw;
mod founding;
pub mod guests;
pub mod handoff;
mod nemesis;
mod together;
pub mod visits;

/// Name of the LWW keyspace.
pub const NAME: &str = "carts";
