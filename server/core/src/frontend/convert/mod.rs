//! Pure conversions between the three forms of requests and responses: protobuf, frame and storage types.
//!
//! ```text
//!   unary   proto ──from_proto──▶ frame::Operation ──validate──▶ storage::WriteCommand (checked, placement keys)
//!   stream  bytes ──────────────▶
//!   unary   proto ◀──to_proto──── frame::Outcome ◀──response── storage::Outcome + receipt
//!   stream  bytes ◀──────────────
//! ```
//!
//! Unary and streamed calls share the same validation and response code.
//!
//! **Invariant.** A converted request is within its limits and unambiguous; anything else is refused with the name of
//! the field.

pub mod causal_context;
pub mod crdt;
pub mod from_proto;
pub mod response;
pub mod routing;
#[cfg(test)]
mod tests;
pub mod to_proto;
pub mod validate;

use kvorum_api::Refused;

pub fn malformed(field: &'static str, problem: impl Into<String>) -> Refused {
    Refused::Malformed { field, problem: problem.into() }
}
