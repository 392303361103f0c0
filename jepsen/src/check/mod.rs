//! History checkers: decide whether a recorded history satisfies a consistency guarantee.
//!
//! - `registry` finds a check by name.
//! - `linearizable` looks for one order per key that explains every result.
//! - `set`, `counter`, `unique_ids`, `monotonic`, `sessions`, `hashes`, `versions`, `receipts` and the changelog
//!   checker take one pass each.
//! - `session_values` looks for a cycle in the orders in which sessions saw the values of a key.
//! - `watch`, `cache` and `aggregate` compare results with the history's writes.
//! - `txn` looks for cycles among transactions; `bank` and `mutex` check the invariants of transfers and locks.
//! - `snapshot` checks reads of one moment by the stamps of the writes.
//! - `expiry` checks times to live and deletes by the history's own clock.
//! - `progress` checks that operations succeed within their time limits.
//! - `pubsub` checks that messages arrive at most once and in order, and that delivery resumes.
//! - `queue` checks that no element of a queue is lost or delivered twice.
//! - `stream` checks the same for a stream and its consumer group, and that ids rise.
//! - `consumer` checks that every change is processed at least once, in the order of its key.
//! - `report` holds the verdict and findings, which `window` renders as text and `timeline` as HTML.
//!
//! The verdicts are **ok** (every result is explained), **violation** (proven), **unknown** (a limit was reached first)
//! and **vacuous** (nothing could have been answered wrongly). Only ok passes.
//!
//! **Invariant.** A violation is proven from the history alone, assuming the most favourable outcome for every
//! indeterminate operation. The reported excerpt is itself a violation.

mod aggregate;
mod bank;
mod budget;
mod cache;
mod changelog;
pub mod command;
mod consumer;
mod counter;
mod coverage;
mod cp_sessions;
mod expiry;
mod hashes;
mod linearizable;
mod monotonic;
mod mutex;
mod progress;
mod pubsub;
mod queue;
mod receipts;
mod registry;
mod report;
mod search;
mod session_values;
mod sessions;
mod set;
mod shrink;
mod snapshot;
mod stream;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod timeline;
mod txn;
mod unique_ids;
mod unique_writes;
mod versions;
mod watch;
pub(crate) mod window;
mod writes;

pub use coverage::Coverage;
pub use linearizable::{Method, linearizable, register};
pub use progress::ENDS_MAJORITY;
pub use registry::{Check, REGISTRY, UnknownModel, detect, find};
pub use report::{Finding, InvalidHistory, Options, Report, Role, Row, Verdict};
pub use timeline::timeline;
pub use txn::{Forbidden, KeyOrder, TxnOptions, UnknownName};
pub use window::window;
