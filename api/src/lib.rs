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
mod eviction;
mod expiry;
#[doc(hidden)]
pub mod feature;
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
mod write_order;
pub mod zone;

pub use error::{AdminError, Effect, ReadError, Refused, Retry, WriteError};
pub use eviction::EvictionPolicy;
#[doc(hidden)]
pub use expiry::Expiry;
#[doc(hidden)]
pub use feature::Feature;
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
pub use write_order::WriteOrder;

/// The gRPC metadata that marks the repeat of a transaction whose outcome is unknown. An overloaded node runs it before
/// new ones.
pub const IN_DOUBT_HEADER: &str = "kv-in-doubt";

/// The released protocol, whose types gain no fields. Used only by the server's gRPC layer and the client.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
#[allow(rustdoc::broken_intra_doc_links, reason = "the released comments are not written in Markdown")]
pub mod proto {
    tonic::include_proto!("kv.v1");

    /// The desired settings of a keyspace.
    pub use KeyspaceWish as KeyspaceSpec;

    /// The compiled descriptors, for gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!("../released.descriptors");
}

/// The protocol of `api/proto`: [`proto`], with other types in place of those that have grown. Not public API.
#[doc(hidden)]
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
pub mod live {
    // cargo-semver-checks reads rustdoc, and takes a trait that also has a hidden path for sealed.
    #[cfg(not(doc))]
    pub use crate::proto::*;

    include!(concat!(env!("OUT_DIR"), "/live/kv.v1.rs"));

    /// The compiled descriptors, for HTTP and gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/live/descriptors.bin"));

    /// Converts between the released and the live type of one message. The released one drops the new fields.
    pub fn convert<To: prost::Message + Default>(from: &impl prost::Message) -> To {
        To::decode(&from.encode_to_vec()[..]).expect("both types have the same bytes")
    }
}
