//! Replication and cluster membership of a Kvorum node.
//!
//! - `node`: a node without its network listeners.
//! - `replicas`: the registry of local replicas, most of them hibernated.
//! - `cp`: one Raft group per shard.
//! - `ap`: leaderless replication with quorums and anti-entropy.
//! - `metadata`: the cluster map and the service that changes it.
//! - `recovery`: unsafe recovery after the loss of a majority.
//! - `txn`: transactions across CP shards, and leases.
//! - `snapshot`: snapshots of CP keyspaces, and reads in the past.
//! - `changes`: the change feed, watches and durable consumers.
//! - `copy`: backups, restores and conversions.
//! - `replicator`: the interface through which `cp` and `ap` serve reads and writes.
//! - `hard_state`: what a node must remember across restarts.
//! - `net`: peer RPCs, handshakes and fencing.
//! - `shared`: the environment, clock, settings and limits that all of these use.
//!
//! Imports point one way: `node`, then `copy::conversion` and `snapshot`, then `changes::consumer`, `recovery`, `txn`
//! and `replicas`, then `cp`, `ap`, `metadata` and `hard_state`, then `changes::feed`, `replicator`, `net` and
//! `shared`. The tidy test checks this.
//!
//! **Invariant.** This crate opens no files or sockets and uses no ambient wall clock or randomness. All of that comes
//! from [`Env`].

pub mod ap;
pub mod changes;
pub mod copy;
pub mod cp;
pub mod hard_state;
pub mod metadata;
pub mod net;
pub mod node;
pub mod recovery;
pub mod replicas;
pub mod replicator;
pub mod shared;
pub mod snapshot;
pub mod txn;

pub use cp::storage::destroy::NO_OWNER;
pub use net::transport::{Lane, Transport, TransportError};
pub use node::{Node, NodeConfig};
pub use replicator::{Replicator, RequestContext, WriteResult};
pub use shared::env::{Clock, Env, IdleProbe};
