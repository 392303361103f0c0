//! The Kvorum server, `kvd`: startup, listeners, request routing and peer transport.
//!
//! ```text
//!   main ──▶ config ──▶ run ──▶ startup · server ─┬─ datadir · peer ──▶ consensus::Node
//!                                                 ├─ grpc           client and admin services
//!                                                 ├─ frontend       admission, routing, dispatch
//!                                                 ├─ observability  /metrics /healthz /readyz
//!                                                 └─ gossip         advisory liveness
//! ```
//!
//! Start reading at `run`.
//!
//! **Invariant.** Every error returned to a client says whether the write may have been applied.
//!
//! This crate only wires, converts and serves; the semantics of writes and read levels are in `consensus` and
//! `storage`.

mod acceptor;
pub mod admin;
pub mod admission;
pub mod beginning;
mod cellar;
pub mod cluster_key;
pub mod config;
pub mod disk;
mod durable;
mod founding;
pub mod frontend;
pub mod gossip;
pub mod grpc;
mod house;
pub mod identity;
pub mod join;
mod listen;
pub mod metrics;
pub mod node;
pub mod open_files;
mod processor;
pub mod query;
pub mod reload;
pub mod router;
pub mod routing_copy;
mod row_cache;
pub mod rpc;
pub mod telemetry;
pub mod transport;
pub mod watch;

/// The build name reported in status and handshakes.
pub const BUILD: &str = concat!("kvd ", env!("CARGO_PKG_VERSION"));
