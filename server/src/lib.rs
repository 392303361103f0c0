//! The Kvorum server, `kvd`: startup, listeners, request routing and peer transport.
//!
//! ```text
//!   main ──▶ config ──▶ run ──▶ startup · server ─┬─ datadir · peer ──▶ consensus::Node
//!                                                 ├─ tls            certificates, handshakes
//!                                                 ├─ access         users, grants, quotas, audit log
//!                                                 ├─ grpc           client and admin services
//!                                                 ├─ http · resp    HTTP/JSON, the Redis protocol
//!                                                 ├─ flight         Arrow Flight
//!                                                 ├─ frontend       admission, routing, dispatch
//!                                                 ├─ watch · query  change streams, aggregates, mirrors
//!                                                 ├─ readiness      whether the node should get requests
//!                                                 ├─ observability  /metrics /healthz /readyz
//!                                                 ├─ events         recent changes and failures
//!                                                 └─ gossip · hints what nodes tell each other, and its use
//! ```
//!
//! Start reading at `run`.
//!
//! **Invariant.** Every error returned to a client states whether the write may have been applied.
//!
//! This crate only wires, converts and serves; the semantics of writes and read levels are in `consensus` and
//! `storage`.

mod acceptor;
pub mod access;
mod cgroup;
pub mod cluster_key;
pub mod config;
pub mod connection;
mod cpu_idle;
pub mod datadir;
mod descriptors;
pub mod events;
mod flight;
pub mod frontend;
pub mod gossip;
pub mod grpc;
mod hints;
mod http;
mod listen;
pub mod observability;
pub mod open_files;
pub mod peer;
mod process_cpu;
pub mod query;
pub mod readiness;
pub mod reload;
mod resp;
mod row_cache;
pub mod run;
mod server;
pub mod startup;
pub mod tls;
pub mod watch;

/// The build name reported in status and handshakes.
pub const BUILD: &str = concat!("kvd ", env!("CARGO_PKG_VERSION"));
