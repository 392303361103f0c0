//! Replication and cluster membership of a Kvorum node.
//!
//! - `node`: a node without its network listeners.
//! - `replicas`: the registry of local replicas, most of them hibernated.
//! - `cp`: one Raft group per shard.
//! - `ap`: leaderless replication with quorums and anti-entropy.
//! - `metadata`: the cluster map and the service that changes it.
//! - `recovery`: unsafe recovery after the loss of a majority.
//! - `net`: peer RPCs, handshakes and fencing.
//! - `clock`: the hybrid logical clock and skew detection.
//!
//! **Invariant.** This crate opens no files or sockets and uses no ambient wall clock or randomness. All of that comes
//! from [`Env`].

mod answers;
pub mod ap;
mod chores;
pub mod config;
pub mod cp;
mod durable;
pub mod env;
pub mod envelope;
pub mod feed;
pub mod gather;
pub mod groups;
pub mod health;
pub mod heartbeats;
pub mod hello;
pub mod hlc;
pub mod identity;
pub mod keeper;
pub mod message;
pub mod metadata;
pub mod node;
pub mod note;
pub mod peers;
pub mod recovery;
pub mod replicator;
mod rows;
pub mod status;
pub mod steady;
pub mod suspect;
pub mod transport;
pub mod worker;

pub use env::{Clock, Env, IdleProbe};
pub use node::{Node, NodeConfig};
pub use replicator::{Replicator, RequestContext, WriteResult};
pub use transport::{Lane, Transport, TransportError};
