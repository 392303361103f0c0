//! Binary formats of Raft log records and messages.
//!
//! Covers everything `cp` writes to the journal or sends to another replica. Integers are big-endian. Every record and
//! message starts with a format or kind byte, and these numbers are append-only.
//!
//! ```text
//!   entry payload   │ kind 1 │ body           kinds: 0x81 blank, 0x82 membership, below 0x80 a proposal of that format
//!   vote record     │ format 1 │ term 8 │ voted for 8 │ committed 1
//!   log id record   │ format 1 │ term 8 │ index 8
//!   membership      │ format 1 │ log id? │ configs │ members      stored with the applied position
//!   message         │ format 1 │ fields of its kind, see `message` and `snapshot`
//! ```
//!
//! **Invariant.** Decoding never panics, and allocations are bounded by the actual size of the input.

pub mod consistency_check;
pub mod message;
pub mod raft;
pub mod read_index;
pub mod snapshot;
pub mod term_check;

/// The format of records and messages that name no other.
pub(super) const FORMAT: u8 = 1;

/// The layout of openraft's types, and of log records in an append.
#[derive(Debug)]
pub enum Raft {}

#[cfg(test)]
mod tests;
