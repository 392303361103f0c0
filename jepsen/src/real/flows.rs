//! The connections between nodes, each direction of which can be held and released on its own.
//!
//! A lane is one TCP connection. Its bytes are encrypted, so the harness tells lanes apart only by port and traffic.
//!
//! **Invariant.** Held data arrives after its release, in order, unless a node has closed the connection meanwhile.

use super::network::Link;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};
use tokio::sync::watch;

/// One direction of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    pub link: Link,
    /// The port of the side that connected.
    pub port: u16,
    /// Whether it runs towards that side.
    pub is_replies: bool,
}

impl Flow {
    /// The other direction of its connection.
    #[must_use]
    pub fn reversed(self) -> Flow {
        Flow { link: Link { from: self.link.to, to: self.link.from }, port: self.port, is_replies: !self.is_replies }
    }
}

impl fmt::Display for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} of port {}", self.link, if self.is_replies { "replies" } else { "requests" }, self.port)
    }
}

/// The traffic of every flow, and which are held.
#[derive(Default)]
pub struct Flows {
    sent_bytes: Mutex<BTreeMap<Flow, u64>>,
    held: watch::Sender<BTreeSet<Flow>>,
}

impl Flows {
    /// Counts bytes that have entered the network.
    pub fn count(&self, flow: Flow, bytes: usize) {
        *self.sent_bytes.lock().entry(flow).or_default() += bytes as u64;
    }

    #[must_use]
    pub fn sent_bytes(&self) -> BTreeMap<Flow, u64> {
        self.sent_bytes.lock().clone()
    }

    /// The flows that have had traffic since a sample of [`Flows::sent_bytes`], with its amount.
    #[must_use]
    pub fn sent_since(&self, earlier: &BTreeMap<Flow, u64>) -> BTreeMap<Flow, u64> {
        let mut sent = self.sent_bytes();
        for (flow, bytes) in &mut sent {
            *bytes -= earlier.get(flow).copied().unwrap_or(0);
        }
        sent.retain(|_, bytes| *bytes > 0);
        sent
    }

    pub fn hold(&self, flow: Flow) {
        self.held.send_if_modified(|held| held.insert(flow));
    }

    pub fn release(&self, flow: Flow) {
        self.held.send_if_modified(|held| held.remove(&flow));
    }

    pub fn release_all(&self) {
        self.held.send_modify(BTreeSet::clear);
    }

    #[must_use]
    pub fn watch_held(&self) -> watch::Receiver<BTreeSet<Flow>> {
        self.held.subscribe()
    }
}
