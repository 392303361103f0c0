//! Integration tests of several replicas and nodes. They run in one thread, in paused time, on an in-memory network and
//! simulated disks, so they are deterministic and fast.
//!
//! ```text
//!   cp_group   one Raft group of three replicas, without whole nodes
//!   node       three whole nodes with one shard
//!   replicas   nodes that hold many shards, most of them hibernated
//!   ap         three nodes with one leaderless shard
//!   metadata   nodes with a real metadata group
//!   support    the cluster fixture, simulated machines and network
//! ```

mod ap;
mod cp_group;
mod metadata;
mod node;
mod replicas;
mod support;
