//! Raft RPCs in both directions: append pipelining, lazy followers, heartbeat and election ticks.

pub(crate) mod ack_times;
pub(crate) mod full_follower;
pub(crate) mod handler;
pub(crate) mod lazy_follower;
pub(crate) mod network;
mod pipeline;
pub(crate) mod progress;
pub(crate) mod ticker;
pub(crate) mod trace_context;
