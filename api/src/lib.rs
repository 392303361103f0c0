//! Types shared by all Kvorum crates: ids, stamps, versions, consistency levels, receipts, errors, limits, and the code
//! generated from the `.proto` files ([`proto`]).
//!
//! **Invariant.** Each type has one meaning throughout the project, and every write error states whether the write may
//! have happened ([`Effect`]).
//!
//! This crate does no I/O and needs no runtime.

#[doc(hidden)]
pub mod backoff;
#[doc(hidden)]
pub mod bound;
#[doc(hidden)]
pub mod byte_reader;
pub mod capabilities;
pub mod collection;
mod conditions;
pub mod consumer;
#[doc(hidden)]
pub mod decimal;
pub mod error;
mod eviction;
mod expiry;
#[doc(hidden)]
pub mod feature;
pub mod frame;
pub mod ids;
#[doc(hidden)]
pub mod keyspace_options;
pub mod level;
pub mod limits;
pub mod lock_keys;
pub mod merge;
#[doc(hidden)]
pub mod ordered_watch;
pub mod partition;
mod permission;
pub mod placement;
mod placement_modes;
pub mod receipt;
mod redis_numbers;
mod row_cache;
pub mod snapshot;
#[doc(hidden)]
pub mod text;
pub mod token;
#[doc(hidden)]
pub mod units;
mod update;
pub mod version;
pub mod version_vector;
mod watch;
mod write_order;
pub mod zone;

pub use conditions::Conditions;
pub use error::{AdminError, Effect, ReadError, Refused, Retry, WriteError};
pub use eviction::EvictionPolicy;
#[doc(hidden)]
pub use expiry::Expiry;
#[doc(hidden)]
pub use feature::Feature;
pub use ids::{Actor, ClusterId, ConsumerId, GroupId, KeyspaceId, NodeId, OperatorId, ReplicaId, ShardId, StartCount};
#[doc(inline)]
pub use keyspace_options::KeyspaceOptions;
pub use level::{Mode, ReadLevel, WriteAck};
pub use limits::Limits;
pub use merge::MergeRule;
pub use permission::Permission;
pub use placement::{PlacementRange, Sharding, prefix_end};
pub use placement_modes::{LeaderMode, SplitMode};
pub use receipt::Receipt;
pub use redis_numbers::RedisNumbers;
pub use row_cache::RowCachePolicy;
pub use snapshot::{ReadAt, SnapshotId};
pub use token::{SessionToken, ShardPosition};
pub use version::{LogPosition, Stamp, Version};
pub use version_vector::{Dot, VersionVector};
pub use watch::{KeyFilter, WatchPosition};
pub use write_order::WriteOrder;

/// The gRPC metadata that marks the repeat of a transaction whose outcome is unknown. An overloaded node runs it before
/// new ones.
pub const IN_DOUBT_HEADER: &str = "kv-in-doubt";

/// The messages and services of the `.proto` files. A message may gain fields, so end a struct literal with
/// `..Default::default()`.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
#[allow(rustdoc::broken_intra_doc_links, reason = "the comments of the protocol are not written in Markdown")]
pub mod proto {
    tonic::include_proto!("kv.v1");
    include!(concat!(env!("OUT_DIR"), "/servers/kv.v1.rs"));

    /// The compiled descriptors, for HTTP and gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
}
