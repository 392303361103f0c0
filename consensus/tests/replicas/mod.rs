//! Tests of nodes that hold many Raft groups, most of them hibernated.

mod cross_shard_batch;
mod failover;
mod fence;
mod gc;
mod hibernate;
mod moving;
mod node_failure;
mod shared_rounds;
mod wake;

use kvorum_consensus::{RequestContext, WriteResult};
use kvorum_storage::Outcome;

fn is_written(written: &WriteResult) -> bool {
    matches!(written.outcome, Outcome::Written { .. })
}

fn context() -> RequestContext {
    crate::support::context(5_000)
}
