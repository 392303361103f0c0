//! The CP write path: proposal queue, batching and group commit across shards.

pub(crate) mod cross_shard_batch;
pub(crate) mod evictor;
mod pacing;
pub(crate) mod path;
pub(crate) mod proposer;
pub(crate) mod queue;
pub(crate) mod reply_handle;
mod share_gate;
