//! Coalesces the Raft heartbeats of many groups into one message per peer.

pub(crate) mod coalescer;
pub mod codec;
