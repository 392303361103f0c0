//! Tests of nodes that hold many Raft groups, most of them hibernated.

mod cross_shard_batch;
pub(crate) mod fixture;
mod gc;
mod hibernate;
mod moving;
mod node_failure;
mod wake;
