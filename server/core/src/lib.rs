//! The core of the server: what a node has, the path of a request, and the services that every protocol shares.
//!
//! ```text
//!   services   scan · watch · query · txn · backup · admin …    what takes more than one get or write
//!   frontend   gate ─▶ resolve ─▶ local replica, or forward     the one path of every request
//!   node       access · peer · gossip · tls · datadir …         what a node has, whatever it serves
//!   base       error · limits · os …
//! ```
//!
//! A module imports only from below (`tools/tidy/tests/layers.rs`). Start reading at `frontend`.
//!
//! **Invariant.** Every error returned to a client states whether the write may have been applied.
//!
//! This crate decides who may do what, where a request goes and when it is repeated. What a write or a read level means
//! is decided in `consensus` and `storage`.

// Proving that a request's future is `Send` descends through every layer.
#![recursion_limit = "256"]

pub mod acceptor;
pub mod access;
pub mod build;
pub mod cluster_key;
pub mod config;
pub mod connection;
pub mod datadir;
pub mod descriptors;
pub mod error;
pub mod frontend;
pub mod gossip;
pub mod limits;
pub mod memory;
pub mod observability;
pub mod os;
pub mod peer;
pub mod services;
pub mod text;
pub mod tls;
