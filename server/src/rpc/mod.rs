//! The gRPC services of the client and peer listeners.
//!
//! ```text
//!   clients ──▶ decode error layer ─▶ kv · stream · admin · health · reflection ──▶ frontend ─▶ shard
//!   nodes   ──▶ decode error layer ─▶ peer ──▶ lane ──▶ Node::handle
//! ```
//!
//! Unary and streamed calls share the same validation, dispatch and error mapping.
//!
//! **Invariant.** Malformed input gets an error response and never stops the node.

pub mod admin;
pub mod calls;
pub mod convert;
pub mod deadline;
pub mod describe;
pub mod door;
#[cfg(test)]
pub(crate) mod fake;
pub mod join;
pub mod kv;
pub mod lane;
#[cfg(test)]
mod leaderless_tests;
pub mod neighbours;
pub mod operate;
pub mod peer;
pub mod porch;
pub mod recover;
pub mod repair;
pub mod scan;
pub(crate) mod scan_plan;
pub mod status;
pub mod status_out;
pub mod stream;
pub mod undecodable;
pub mod upgrade;
pub(crate) mod wish;

use kvorum_api::limits;

/// Maximum size of a decoded client request: a value and a condition value of the largest size, or a whole batch, plus
/// framing. A value slightly over its limit is still decoded, so that the error can name the limit.
pub const REQUEST_BYTES_MAX: usize = 2 * limits::VALUE_BYTES_CEILING + (1 << 20);

/// Maximum size of an envelope between nodes.
pub const ENVELOPE_BYTES_MAX: usize = 64 << 20;
