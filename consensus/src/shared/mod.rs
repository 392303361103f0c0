//! What all replicas and services of a node share: its environment, clock, settings, limits and health.
//!
//! These modules are in the lowest layer of the crate, so they know nothing of Raft, quorums or the cluster map.

pub mod batching;
pub mod clock;
pub mod config;
pub mod context;
pub(crate) mod demand;
pub(crate) mod disk_reserve;
pub(crate) mod dot_allocator;
pub(crate) mod durability;
pub mod env;
pub(crate) mod error;
pub mod health;
pub mod load;
pub(crate) mod rate_limit;
pub mod span;
pub mod status;
pub mod worker;
