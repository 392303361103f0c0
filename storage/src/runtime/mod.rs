//! Threads for blocking work, and their scheduling priority.

pub mod blocking;
pub(crate) mod sched;
