//! Pure conversions between the three forms of requests and responses: protobuf, frame and storage types.
//!
//! ```text
//!   unary   proto ──asked──▶ frame::Operation ──command──▶ storage::WriteCommand (checked, placement keys)
//!   stream  bytes ─────────▶
//!   unary   proto ◀──proto_out── frame::Outcome ◀──answer── storage::Outcome + receipt
//!   stream  bytes ◀─────────────
//! ```
//!
//! Unary and streamed calls share the same validation and response code.
//!
//! **Invariant.** A converted request is within its limits and unambiguous; anything else is rejected with the name of
//! the field.

pub mod answer;
pub mod asked;
pub mod command;
pub mod context;
pub mod merged;
pub mod proto_out;
#[cfg(test)]
mod tests;

use kvorum_api::Refused;

fn malformed(field: &'static str, problem: impl Into<String>) -> Refused {
    Refused::Malformed { field, problem: problem.into() }
}
