//! Integration tests of three whole nodes on an in-memory network, in paused time.

mod eligibility;
mod fencing;
mod heartbeats;
mod time;

use crate::support::SHARD;
use bytes::Bytes;
use kvorum_api::ReadLevel;
use kvorum_consensus::{Node, RequestContext, node::NodeStatus, replicator::Role};

/// One write, through this node alone.
async fn put(node: &Node, key: &'static str, value: &'static str) -> Result<(), String> {
    let replicator = node.replicator(SHARD).expect("every node holds the shard");
    let command = crate::support::put(key, value, None);
    replicator.write(command, context()).await.map(|_| ()).map_err(|error| error.to_string())
}

/// A read through this node alone.
async fn get(node: &Node, key: &'static str, level: ReadLevel) -> Result<Option<Bytes>, String> {
    let replicator = node.replicator(SHARD).expect("every node holds the shard");
    let found = replicator.get(Bytes::from_static(key.as_bytes()), level, context()).await;
    found.map(|found| found.entry.and_then(|entry| entry.value)).map_err(|error| error.to_string())
}

fn context() -> RequestContext {
    crate::support::context(2_000)
}

fn role(node: &Node) -> Role {
    node.status().replicas[0].role
}

fn refused(status: &NodeStatus) -> &str {
    status.refused.as_deref().unwrap_or("")
}
