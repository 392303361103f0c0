//! The `Transport` trait: request-response exchange of envelopes between nodes.
//!
//! The server implements it over TCP, and the simulator with a seeded network.
//!
//! **Invariant.** A call that returns an error may still have been received; the layers above tolerate that. A
//! transaction call is never delivered twice, so a refusal proves that it had no effect.

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::NodeId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use thiserror::Error;

/// Messages of different urgency travel on different connections, so that a snapshot never delays a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Votes, heartbeats, handshakes.
    Control,
    /// Log entries.
    Data,
    /// Snapshot chunks.
    Bulk,
}

/// Why a call got no response.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TransportError {
    /// No connection could be made, or it broke.
    #[error("node {node} is unreachable: {why}")]
    Unreachable {
        /// The target node.
        node: NodeId,
        /// The network error.
        why: String,
    },
    /// No response in time.
    #[error("node {node} did not answer within {after:?}")]
    Timeout {
        /// The target node.
        node: NodeId,
        /// How long we waited.
        after: Duration,
    },
}

/// Called with a node that has refused a connection.
pub type RefusalListener = Arc<dyn Fn(NodeId) + Send + Sync>;

/// Sends envelopes to other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Sends one envelope and waits for the response.
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        envelope: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;

    /// Sets the peers' addresses (`host:port`; may include this node). Unlisted nodes become unreachable, and calls in
    /// flight to a moved or removed node fail as on a broken connection. A transport that routes by node id can ignore
    /// this.
    fn set_peers(&self, peers: &BTreeMap<NodeId, String>);

    /// The nodes that this one reaches only through a third.
    fn relayed_nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }

    /// Reports each node that refuses a connection at an address where it has responded before. Its process has most
    /// likely ended, but a firewall can look the same, so only liveness may depend on it.
    fn on_refused_connection(&self, _listener: RefusalListener) {}
}
