//! Leaderless (AP) replication: any replica of a shard coordinates writes, and replicas reconcile afterwards.
//!
//! - `write`: logs a write locally, sends it to all replicas and counts acknowledgements.
//! - `read`: local reads, and quorum reads with read repair.
//! - `repair`: hinted handoff, anti-entropy and tombstone garbage collection.
//! - `membership`: bootstrap of new replicas, joint quorums, and the hand-over of departed replicas.
//! - `async_durability`: acknowledging before fsync, for keyspaces that enable it.
//! - `load`: stores the rows that a conversion copies.
//! - `fence`: makes a replica read-only, or closes it.
//! - `handler`, `codec`: inbound RPCs and their wire format.
//!
//! [`ApReplica`] owns these parts, which share a `ReplicaCore`; `startup` replays the log. The design is in
//! `docs/internals/leaderless.md`. The replica registry decides which replicas a node holds.
//!
//! **Invariant.** An acknowledged write is durable on as many replicas as its receipt states. A version vector never
//! covers a write that its replica lacks. Only membership changes need the metadata service.

mod async_durability;
mod changelog;
mod codec;
mod error;
mod fence;
mod handler;
mod load;
mod log;
mod membership;
mod read;
mod repair;
mod replica;
mod replica_core;
mod startup;
mod write;

pub use load::LoadError;
pub use replica::ApReplica;
