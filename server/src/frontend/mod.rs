//! What the protocol adapters share on the way to a shard.

pub mod forward;
