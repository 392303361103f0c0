//! # The native module of the Python package `kvorum`
//!
//! ```text
//!   kvorum, kvorum.aio ─▶ client · keyspace · txn · cache ─▶ Op ─┬─ wait: blocks without the GIL
//!   (types, defaults)     (calls of the Rust client)             └─ poll: driven by an asyncio loop
//! ```
//!
//! `kvorum/_native.pyi` declares what this module exports.
//!
//! **Invariant.** No thread of the runtime calls into Python, so the interpreter can exit at any time.

mod cache;
mod client;
mod consumer;
mod convert;
mod error;
mod keyspace;
mod lease;
mod op;
mod runtime;
mod snapshot;
mod txn;
mod watch;

#[pyo3::pymodule(name = "_native")]
mod native {
    #[pymodule_export]
    use super::{
        cache::{Cache, Lookup},
        client::Client,
        consumer::Consumer,
        error::Unknown,
        keyspace::Keyspace,
        lease::Lease,
        op::{Op, Stream, Wakeups},
        snapshot::Snapshot,
        txn::{Attempt, Lock, Transaction},
    };
}
