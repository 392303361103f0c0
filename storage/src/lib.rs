//! A node's local storage: state machines, write-ahead log, engine and changelog.
//!
//! ```text
//!   cp_shard   the Raft state machine: apply(position, commands) makes every write
//!   txn        its transaction commands, locks and leases
//!   history    its undo rows, floor and holds, for snapshots and reads in the past
//!   pages      the pages of its large collections
//!   bounds     its byte count, default time to live and candidates for eviction
//!   eviction   its leader's counters of use, and the walk for the coldest rows
//!   split      the plan of its split, and the record that seals it
//!   consumer   the positions of its durable consumers
//!   index      the definitions and the stored state of its local indexes
//!   ap_shard   the store of a leaderless replica: merge(records)
//!   fence      whether a shard of either kind is open, read-only or closed
//!   journal    the write-ahead log of all groups, with group commit
//!   engine     the ordered key-value store: rocks or mem, and a write buffer in front of either
//!   changelog  each shard's changes in order; readers keep their own position
//!   cipher     encryption at rest of the journal's entries and the engine's values
//! ```
//!
//! Start reading at [`cp_shard`].
//!
//! **Invariant.** The engine is never ahead of the journal. Data, change records and the applied position are written
//! in one batch.
//!
//! This crate does no network I/O and reads no wall clock: time arrives in the commands.

pub mod ap_shard;
pub mod backup;
pub mod bounds;
pub mod changelog;
pub mod cipher;
pub mod codec;
pub mod command;
pub mod consumer;
pub mod copy;
pub mod cp_shard;
pub mod crdt;
pub mod engine;
pub mod entry;
pub mod error;
pub mod eviction;
pub mod fence;
#[cfg(any(test, feature = "suite"))]
pub mod golden;
pub mod history;
pub mod index;
pub mod journal;
pub mod keys;
#[cfg(any(test, feature = "suite"))]
pub mod mutate;
pub mod pages;
pub mod planted;
pub mod run;
pub mod runtime;
pub mod splice;
pub mod split;
pub mod txn;

pub use ap_shard::ApShard;
pub use command::{Command, Condition, Operation, OperationResult, Outcome, RequestId, WriteCommand};
pub use cp_shard::CpShard;
pub use engine::{ColumnFamily, Engine};
pub use entry::{Entry, EntryDigest};
pub use error::StorageError;
pub use journal::Journal;
pub use runtime::blocking::Blocking;
pub use runtime::sched::mark_thread_as_background;
