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
//! - `consumer`: delivery of the changelog to durable consumers.
//! - `conversion`: the online copy of a keyspace into another mode or sharding.
//! - `feed`: the change feed of a replica, for watches, caches and mirrors.
//! - `ordered_watch`: that feed in version order, for watches of whole transactions.
//! - `load`: request sampling, for hot keys and automatic splits.
//! - `net`: peer RPCs, handshakes and fencing.
//! - `clock`: the hybrid logical clock and skew detection.
//!
//! Imports point one way: `node`, then `conversion` and `snapshot`, then `consumer`, `recovery`, `txn` and `replicas`,
//! then `cp`, `ap`, `metadata` and `hard_state`, then `context`, `net`, `clock` and the other shared modules. The tidy
//! test checks this.
//!
//! **Invariant.** This crate opens no files or sockets and uses no ambient wall clock or randomness. All of that comes
//! from [`Env`].

pub mod ap;
pub mod backup;
pub mod batching;
pub mod clock;
pub mod config;
pub mod consumer;
pub mod context;
pub mod conversion;
pub mod cp;
mod demand;
mod disk_reserve;
mod dot_allocator;
mod durability;
pub mod env;
mod error;
pub mod feed;
pub mod hard_state;
pub mod health;
pub mod load;
pub mod metadata;
pub mod net;
pub mod node;
pub mod ordered_watch;
mod rate_limit;
pub mod recovery;
pub mod replicas;
pub mod replicator;
pub mod snapshot;
pub mod span;
pub mod status;
pub mod txn;
pub mod worker;

pub use cp::storage::destroy::NO_OWNER;
pub use env::{Clock, Env, IdleProbe};
pub use net::transport::{Lane, Transport, TransportError};
pub use node::{Node, NodeConfig};
pub use replicator::{Replicator, RequestContext, WriteResult};
