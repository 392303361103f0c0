//! The calls of one frame of a stream. Its writes and gets are batched per shard, except for gets that may have to wait
//! for a transaction. They are never forwarded: a client that sends frames routes by itself.
//!
//! ```text
//!   frame ─▶ start ───────────────▶ gets, writes ───▶ work ───────────▶ completion
//!            admit, route, group    submit a batch    wait, time out    record, respond
//! ```
//!
//! **Invariant.** Every call gets one response: it is refused immediately, completes, or times out. Its admission is
//! released at that point.

mod completion;
mod gets;
mod start;
mod work;
mod writes;

pub use completion::Completion;
pub use gets::GETS_MAX;
pub use start::{StartResult, start_calls, wait_for_table};
pub use work::{AdmittedCall, Work};
