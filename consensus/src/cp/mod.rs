//! CP replication: one Raft group per shard, built on openraft.
//!
//! ```text
//!   write ─▶ queue ─▶ proposer ─▶ openraft ─▶ log_store ─▶ journal
//!                                    │  ▲
//!                         network ◀──┘  └── handler     (other replicas, through the node's peers)
//!                                    ▼
//!                              state_machine ─▶ shard
//!   read  ─▶ lease, shared_round, read_index, staleness ─▶ shard
//! ```
//!
//! [`group`] assembles the parts, and [`service`] is the interface to the router. `election`, `check_quorum`,
//! `leadership`, `failover`, `membership`, `hibernate`, `split`, `fence` and `maintenance` act on a running group.
//! Only this module uses openraft.
//!
//! **Invariant.** An acknowledged write is durable on a majority and applied here. A linearizable read is confirmed by
//! a majority after it arrived, or covered by the leader lease.
//!
//! The replica registry decides which groups exist, which are hibernated, and the next step of a membership change.

mod check_quorum;
pub mod codec;
mod consistency_check;
mod detached_call;
pub(crate) mod election;
pub mod error;
pub(crate) mod failover;
pub(crate) mod fence;
pub mod group;
pub(crate) mod hibernate;
pub(crate) mod leadership;
pub(crate) mod lock_wait;
pub(crate) mod maintenance;
pub(crate) mod membership;
mod metrics;
mod read;
mod replication;
pub(crate) mod reservations;
pub mod service;
mod snapshot;
pub(crate) mod split;
mod state;
pub mod storage;
pub mod types;
mod write;

pub use group::{Group, GroupContext};
pub use membership::{Members, MembershipView};
pub(crate) use read::lease::PROMISE_VERSION;
pub use read::shared_round::SharedRounds;
pub(crate) use snapshot::offline::{install_offline, log_start};
pub use split::SealSignal;
pub use write::cross_shard_batch::CrossShardBatcher;
