//! # Kvorum client library
//!
//! The client routes each key to its shard's leader, gives every write a request id, and reports with every error
//! whether the write may have happened.
//!
//! ```text
//!   Client ── keyspace("orders") ─▶ Keyspace<Cp> ── put · get · delete · compare_and_set · increment · batch · scan
//!     │                                │ leaderless() ─▶ Keyspace<Ap> ── put · get · delete · scan
//!     │                                │ counters() · sets() · siblings()
//!     │                                │ session()         │                get_many · put_many · write_many
//!     └─ admin() · auth() · …          ▼                retry/: the only place that retries
//!                                   Session<Cp>            │ routing/: key → shard → leader, replicas
//!                                                          ▼
//!                                 transport/: breaker · in-flight limit · frames ─▶ kv.v1.KvStream, else kv.v1.Kv
//! ```
//!
//! ```no_run
//! use kvorum_client::{Client, ClientError, Options};
//!
//! # async fn example() -> Result<(), ClientError> {
//! let client = Client::connect(["127.0.0.1:7101", "127.0.0.1:7102"], Options::default()).await?;
//! let orders = client.keyspace("orders");
//!
//! let written = orders.put("1001", "paid").await?;
//! println!("durable on {} replicas", written.receipt.durable_replicas);
//!
//! match orders.compare_and_set("1001", "paid", "shipped").await {
//!     Ok(written) => println!("now at {}", written.receipt.position),
//!     Err(ClientError::NotApplied(answer)) => println!("another writer was first: {answer}"),
//!     // The write may have happened. The handle retries with the same id: applied at most once.
//!     Err(ClientError::Unknown(unknown)) => drop(unknown.retry().await?),
//!     Err(error) => return Err(error),
//! }
//!
//! let mut scan = orders.scan().prefix("10").await?;
//! while let Some(entry) = scan.next().await? {
//!     println!("{:?} = {:?}", entry.key, entry.value);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! These examples are compiled but not run, because they need a cluster. `examples/tour.rs` has the same code, and
//! tests run it against a fake cluster and a real node.
//!
//! **Invariant.** Only safe requests are retried: those known to have had no effect, reads, and writes with the same
//! request id. A delayed copy of an abandoned write never overwrites a later acknowledged one: every write carries the
//! lowest unanswered sequence number, and the shard rejects anything below it.
//!
//! The client never uses the local wall clock; its stamps come from servers.

pub mod admin;
pub mod auth;
#[doc(hidden)]
pub mod bench;
pub mod cache;
#[doc(hidden)]
pub mod certificates;
mod client;
mod clock;
pub mod collections;
pub mod consumer;
mod error;
mod failure;
#[cfg(feature = "internal")]
#[doc(hidden)]
pub mod forward;
mod kv;
mod options;
pub mod query;
mod retry;
mod routing;
mod security;
pub mod snapshot;
mod trace;
mod transport;
pub mod txn;
pub mod watch;

pub use admin::operators::NodeState;
pub use admin::status::NodeReport;
pub use admin::{Admin, operators, recovery, repair, upgrade};
pub use client::Client;
pub use error::{ClientError, NotApplied};
pub use failure::{Failure, FailureKind};
pub use kv::crdt::{Counters, Element, Sets, Siblings};
#[doc(hidden)]
pub use kv::delete_range::{DELETE_PAGE_KEYS, check_deleted_range};
pub use kv::get::Get;
pub use kv::into_bytes::IntoBytes;
pub use kv::keyspace::{Ap, Cp, Keyspace};
pub use kv::operation::{Condition, Delete, Increment, Operation, Put, Touch};
pub use kv::reply::{Collection, Entry, GetReply, Incremented, OperationResult, OperationStatus, Touched, Written};
pub use kv::scan::{Scan, ScanStream};
pub use kv::session::Session;
pub use kv::write::{Batch, Write};
pub use kvorum_api::{
    Effect, KeyspaceId, LogPosition, NodeId, OperatorId, ReadAt, ReadLevel, Receipt, Refused, Retry, ShardId,
    SnapshotId, Stamp, Version, WriteAck, collection::Kind as CollectionKind,
};
pub use options::{Options, Routing, Transport};
pub use retry::request_id::{ParseRequestIdError, RequestId};
pub use retry::unknown_write::UnknownWrite;
pub use security::Security;
#[doc(hidden)]
pub use security::{Connector, Io};
pub use snapshot::{GetAt, GetAtReply, ReadScope};
pub use trace::with_traceparent;
#[doc(hidden)]
pub use transport::send_window::Pacer;
