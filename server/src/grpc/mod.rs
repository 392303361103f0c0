//! The gRPC services of the client and peer listeners.
//!
//! ```text
//!   clients ──▶ decode error, access layers ─▶ kv · stream · admin · auth · health ──▶ frontend ─▶ shard
//!   nodes   ──▶ decode error layer ─▶ peer ──▶ lane ──▶ Node::handle
//! ```
//!
//! Unary and streamed calls share the same validation, dispatch and error mapping.
//!
//! **Invariant.** Malformed input gets an error response and never stops the node.

pub mod access_layer;
pub mod admin;
#[cfg(test)]
mod ap_tests;
pub mod auth;
pub mod backup;
pub mod deadline;
pub mod decode_error_layer;
pub mod error;
pub mod kv;
pub mod query;
pub mod scan;
pub mod stream;
pub mod txn;
pub mod watch;

use kvorum_api::limits;

/// Maximum size of a decoded client request: a value and a condition value of the largest size, or a whole batch, plus
/// framing. A value slightly over its limit is still decoded, so that the error can name the limit.
pub const REQUEST_BYTES_MAX: usize = 2 * limits::VALUE_BYTES_CEILING + (1 << 20);

/// Maximum size of an envelope between nodes.
pub const ENVELOPE_BYTES_MAX: usize = 64 << 20;
