//! Pub/Sub across nodes. It stores nothing: a node knows its own subscribers, and which other nodes have none.
//!
//! ```text
//!   publish ─┬────────────────────────────────────┬─▶ registry ─▶ mailbox ─▶ engine::subscribe ─▶ the connection
//!            └─▶ outbound ══ peer call ══▶ inbound ┘
//! ```
//!
//! **Invariant.** A subscriber gets a message at most once, and those of one node in order. A node that learns that it
//! has missed a message closes its subscribers before it delivers a later one.

pub mod inbound;
pub mod mailbox;
mod outbound;
mod publish;
pub mod registry;
pub mod wire;

pub use publish::{Dispatcher, Receivers, authorize, publish, send};

use super::{
    databases::Databases,
    reply::{Error, Result},
};
use bytes::Bytes;
use inbound::Inbound;
use kvorum_api::NodeId;
use kvorum_consensus::{Node, net::peers::CallError, node::Topic};
use kvorum_server_core::{frontend::Frontend, services::ServerContext};
use mailbox::End;
use outbound::Outbound;
use registry::Registry;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};
use wire::Request;

/// The channel of client-side caching, to which only the server publishes.
pub const INVALIDATION_CHANNEL: &str = "__redis__:invalidate";
/// The longest name of a channel or a pattern.
pub const NAME_BYTES_MAX: usize = 1 << 10;
/// How long a command waits for another node.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node stops sending messages to another node that has reported that it has no subscribers.
const IDLE_LEASE: Duration = Duration::from_secs(1);
/// How long a task delivers messages before others get their turn.
const TURN_MAX: Duration = Duration::from_millis(2);
/// How long a node may be paused, or without a majority, before it closes its subscribers.
const ISOLATION_MAX: Duration = Duration::from_secs(5);
const ISOLATION_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The Pub/Sub state of one node.
pub struct Broker {
    frontend: Arc<Frontend>,
    pub registry: Registry,
    pub inbound: Inbound,
    outbound: Outbound,
    /// Whether the node was cut off at the last isolation check.
    was_cut_off: AtomicBool,
}

impl Broker {
    /// Starts to answer the requests of other nodes.
    pub fn serve(context: &ServerContext, databases: Arc<Databases>) -> Arc<Self> {
        let frontend = &context.frontend;
        let broker = Arc::new(Broker {
            frontend: frontend.clone(),
            registry: Registry::new(databases, frontend.memory.limit().map(|limit| limit.bytes_max())),
            inbound: Inbound::new(),
            outbound: Outbound::new(frontend, context.start),
            was_cut_off: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&broker);
        frontend.node.server_calls().serve(Topic::RedisPubSub, move |request| match weak.upgrade() {
            Some(broker) => broker.answer(request),
            None => Bytes::new(),
        });
        broker
    }

    fn answer(&self, request: Bytes) -> Bytes {
        match Request::decode(request) {
            Ok(Request::Deliver(batch)) => self.inbound.receive(&self.registry, &batch).encode(),
            Ok(Request::EndLease(node)) => self.outbound.end_lease(node).encode(),
            Ok(Request::List(query)) => self.registry.list(&query).encode(),
            Err(error) => {
                tracing::warn!(%error, "could not decode a Pub/Sub request");
                Bytes::from(error.to_string())
            }
        }
    }

    /// Closes the subscribers while this node is isolated, because no other node can report what they miss.
    pub async fn watch_isolation(self: Arc<Self>) {
        let mut connected_at = Instant::now();
        loop {
            let slept_at = Instant::now();
            sleep(ISOLATION_CHECK_INTERVAL).await;
            let was_paused = slept_at.elapsed() > ISOLATION_MAX && !self.other_nodes().is_empty();
            if self.frontend.node.cut_off_reason().is_none() {
                connected_at = Instant::now();
            }
            let is_cut_off = connected_at.elapsed() > ISOLATION_MAX;
            self.was_cut_off.store(is_cut_off, Ordering::Relaxed);
            if was_paused || is_cut_off {
                self.registry.close_all(&End::Missed);
            }
        }
    }

    /// Whether this node has had no majority for so long that it takes no subscribers and no messages.
    pub fn is_cut_off(&self) -> bool {
        self.was_cut_off.load(Ordering::Relaxed) && self.frontend.node.cut_off_reason().is_some()
    }

    pub fn other_nodes(&self) -> Vec<NodeId> {
        self.frontend.node.map().nodes.keys().copied().filter(|node| *node != self.frontend.id).collect()
    }
}

/// Sends a request to another node. `None` if that has no open Redis port, and so no subscribers.
pub async fn call(
    node: &Node,
    to: NodeId,
    request: &Request,
    timeout: Duration,
) -> std::result::Result<Option<Bytes>, CallError> {
    match node.server_calls().call(to, Topic::RedisPubSub, &request.encode(), timeout).await {
        Ok(answer) if answer.is_empty() => Ok(None),
        Ok(answer) => Ok(Some(answer)),
        Err(CallError::Refused(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

pub fn check_name(name: &[u8]) -> Result<()> {
    if name.len() > NAME_BYTES_MAX {
        return Err(Error::fixed("a channel or a pattern has at most 1,024 bytes: use a shorter one"));
    }
    Ok(())
}
