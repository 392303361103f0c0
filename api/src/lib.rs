//! Types shared by all Kvorum crates: ids, stamps, versions, consistency levels, receipts, errors, limits, and the code
//! generated from the `.proto` files ([`proto`]).
//!
//! **Invariant.** Each type has one meaning throughout the project, and every write error states whether the write may
//! have happened ([`Effect`]).
//!
//! This crate does no I/O and needs no runtime.

pub mod version_vector;
/// Alias of [`version_vector`], kept for compatibility.
pub use version_vector as vector;
#[doc(hidden)]
pub mod backoff;
#[doc(hidden)]
pub mod bound;
#[doc(hidden)]
pub mod byte_reader;
pub mod capabilities;
pub mod collection;
pub mod consumer;
pub mod error;
mod expiry;
pub mod frame;
pub mod ids;
pub mod level;
pub mod limits;
pub mod merge;
#[doc(hidden)]
pub mod ordered_watch;
mod permission;
pub mod placement;
pub mod receipt;
mod row_cache;
pub mod snapshot;
#[doc(hidden)]
pub mod text;
pub mod token;
#[doc(hidden)]
pub mod units;
pub mod version;
mod watch;

pub use error::{AdminError, Effect, ReadError, Refused, Retry, WriteError};
#[doc(hidden)]
pub use expiry::Expiry;
pub use ids::{Actor, ClusterId, ConsumerId, GroupId, KeyspaceId, NodeId, OperatorId, ReplicaId, ShardId, StartCount};
pub use level::{Mode, ReadLevel, WriteAck};
pub use limits::Limits;
pub use merge::MergeRule;
pub use permission::Permission;
pub use placement::{PlacementRange, Sharding, prefix_end};
pub use receipt::Receipt;
pub use row_cache::RowCachePolicy;
pub use snapshot::{ReadAt, SnapshotId};
pub use token::{Seen, SessionToken, ShardPosition};
pub use version::{LogPosition, Stamp, Version};
pub use version_vector::{Dot, Vector, VersionVector};
pub use watch::{KeyFilter, WatchPosition};

/// Generated from `api/proto`. Used only by the server's gRPC layer and the client.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
pub mod proto {
    tonic::include_proto!("kv.v1");

    /// The desired settings of a keyspace.
    pub use KeyspaceWish as KeyspaceSpec;

    /// The compiled descriptors, for gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
}
