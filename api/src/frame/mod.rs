//! Frames of the multiplexed client stream: many calls per message, with responses in any order.
//!
//! ```text
//!   request │ 1 │ stamp (8) │ client (16) │ lowest unanswered (8) │ keyspace │ traceparent │ token │ count (4) │ calls
//!   reply   │ 1 or 2 │ node (8) │ stamp (8) │ count (4) │ responses
//! ```
//!
//! A client states the newest reply version it supports in the stream's metadata ([`REPLIES`]). The default
//! is version 1.
//!
//! Integers are big-endian. Bytes and text have a 4-byte length prefix. An optional field has a bit in the preceding
//! flags. Decoded values share the frame's memory.
//!
//! **Invariant.** The first byte is the version, and numbers are append-only. Decoding never panics, and never
//! allocates for items that the input is too short to hold.
//!
//! Requests are not validated here. The server's frontend checks key sizes and levels and fails only that call; only a
//! malformed frame ends the stream.

mod answer;
#[doc(hidden)]
pub mod edit;
mod read;
mod reply;
mod request;
#[cfg(test)]
mod tests;
mod write;

pub use answer::{Entry, Failure, OperationResult, OperationStatus, Outcome, Previous, Response, WireReceipt};
pub use reply::{ReplyFormat, ReplyWriter, ResponseFrame};
pub use request::{Body, Call, Condition, Operation, Request, RequestIdSuffix};

use thiserror::Error;

/// The format version of requests.
pub const FORMAT: u8 = 1;

/// The stream metadata key for the newest reply version that the client supports, in decimal.
pub const REPLIES: &str = "kv-replies";

/// Maximum calls per frame.
pub const CALLS_MAX: usize = 1_024;

/// Maximum operations in all batches of one frame. It exceeds the batch limit, so that an oversized batch fails alone
/// instead of ending the stream.
pub const OPERATIONS_MAX: usize = 16 * crate::limits::BATCH_OPERATIONS_MAX;

/// Maximum bytes per frame. A larger call is sent in a frame of its own.
pub const BYTES_MAX: usize = 4 << 20;

/// A malformed frame.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("frame: {0}")]
pub struct FrameDecodeError(pub String);

fn decode_error<T>(why: impl Into<String>) -> Result<T, FrameDecodeError> {
    Err(FrameDecodeError(why.into()))
}
