//! CP replication: one Raft group per shard, built on openraft.
//!
//! ```text
//!   write ─▶ queue ─▶ proposer ─▶ openraft ─▶ log_store ─▶ journal
//!                     (batcher)      │  ▲
//!                         network ◀──┘  └── handler     (other replicas, through the node's peers)
//!                                    ▼
//!                              state_machine ─▶ shard
//!   read  ─▶ level ─▶ lease, read_index, staleness ─▶ shard
//! ```
//!
//! [`group`] assembles the parts, [`serve`] is the interface to the router, and [`duties`] is background maintenance.
//! Only this module uses openraft.
//!
//! **Invariant.** An acknowledged write is durable on a majority and applied here. A linearizable read is confirmed by
//! a majority after it arrived, or covered by the leader lease.
//!
//! The replica registry decides which groups exist, which are hibernated, and the next step of a membership change.

mod answered;
mod answers;
mod asking;
pub(crate) mod close;
pub mod codec;
mod convoy;
mod core;
pub mod door;
pub mod duties;
mod figures;
pub mod group;
mod install;
mod lease;
mod levels;
mod likeness;
mod log_bytes;
pub mod log_store;
mod members;
pub(crate) mod membership;
mod network;
mod pace;
mod pipeline;
mod proposer;
mod pulse;
mod queue;
mod read_index;
pub(crate) mod refound;
pub(crate) mod removal;
pub mod serve;
mod snapshot_receive;
mod snapshot_send;
mod staleness;
pub mod state_machine;
pub mod store;
#[cfg(any(test, feature = "suite"))]
pub mod suite;
mod thrift;
mod ticket;
mod traces;
pub mod types;

pub use convoy::CrossShardBatcher;
pub use group::{Addresses, Group, GroupContext};
pub use members::Members;
pub use pace::RateLimiter;
