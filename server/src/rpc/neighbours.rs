//! Peer liveness as text, for status output.

use kvorum_api::NodeId;
use kvorum_consensus::{Node, replicas::NodeLiveness};

/// Returns the liveness of `other` as seen from `node`.
#[must_use]
pub fn liveness(node: &Node, other: NodeId) -> &'static str {
    match node.liveness().of(other) {
        NodeLiveness::Alive { .. } => "alive",
        NodeLiveness::Lost => "lost",
        NodeLiveness::Unknown => "unknown",
    }
}
