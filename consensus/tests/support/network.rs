//! An in-memory network with partitions, delays, message loss and counters.
//!
//! **Invariant.** A delivered message is handled to completion, even if its sender timed out or died.

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::NodeId;
use kvorum_consensus::{
    Lane, Node, Transport, TransportError,
    net::{envelope::Envelope, peers::MessageKind, transport::RefusalListener},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::sleep;

/// The one-way latency.
const ONE_WAY: Duration = Duration::from_micros(500);

/// The highest node id that a test may use.
const NODES_MAX: u64 = 9;

/// Handles the messages sent to one node.
pub trait Receiver: Send + Sync {
    /// `None` = no response is sent.
    fn receive(self: Arc<Self>, envelope: Bytes) -> BoxFuture<'static, Option<Bytes>>;
}

impl Receiver for Node {
    fn receive(self: Arc<Self>, envelope: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        Box::pin(async move { Some(self.handle(envelope).await) })
    }
}

/// Selects the next `count` messages of each kind.
#[derive(Default)]
struct MessageFilter(Mutex<BTreeMap<u8, u32>>);

impl MessageFilter {
    fn set(&self, kind: MessageKind, count: u32) {
        self.0.lock().insert(kind as u8, count);
    }

    /// Whether this message is selected. If so, it is counted.
    fn consume(&self, kind: u8) -> bool {
        match self.0.lock().get_mut(&kind) {
            Some(count) if *count > 0 => {
                *count -= 1;
                true
            }
            Some(_) | None => false,
        }
    }
}

/// The caller, the callee and the lane.
type Connection = (NodeId, NodeId, Lane);

/// The network of one test.
#[derive(Default)]
pub struct TestNetwork {
    receivers: Mutex<BTreeMap<NodeId, Arc<dyn Receiver>>>,
    /// Blocked (from, to) pairs.
    cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
    slow: Mutex<BTreeMap<(NodeId, NodeId), Duration>>,
    slow_lanes: Mutex<Vec<(Connection, Duration)>>,
    slow_replies: Mutex<BTreeMap<u8, Duration>>,
    /// Added to the timeouts of the data lane, as the real transport does behind a backlog.
    pub data_timeout_extension: Mutex<Duration>,
    slow_reply_links: Mutex<BTreeMap<(NodeId, NodeId), Duration>>,
    refusal_listeners: Mutex<BTreeMap<NodeId, RefusalListener>>,
    lost_requests: MessageFilter,
    lost_replies: MessageFilter,
    sent: Mutex<BTreeMap<(NodeId, NodeId), u64>>,
    departed: Mutex<BTreeMap<u8, u64>>,
    arrived: Mutex<BTreeMap<u8, u64>>,
    /// Messages on the control lane, which carries heartbeats, coalesced or not.
    pub on_control_lane: Mutex<u64>,
    /// Request bytes that all nodes have tried to send.
    pub request_bytes: Mutex<usize>,
    /// Response bytes received by each node.
    pub response_bytes: Mutex<BTreeMap<NodeId, usize>>,
    /// The peer addresses last set by each node.
    pub addresses: Mutex<BTreeMap<NodeId, BTreeMap<NodeId, String>>>,
}

impl TestNetwork {
    /// Attaches a receiver under `id`.
    pub fn connect(&self, id: NodeId, receiver: Arc<dyn Receiver>) {
        self.receivers.lock().insert(id, receiver);
    }

    pub fn disconnect(&self, id: NodeId) {
        self.receivers.lock().remove(&id);
    }

    /// Reports to each of `observers` that `node` refused a connection.
    pub fn refuse_connections(&self, node: u64, observers: &[u64]) {
        observers.iter().for_each(|observer| self.refusal_listeners.lock()[&NodeId(*observer)](NodeId(node)));
    }

    /// Isolates each of these nodes, replacing all earlier partitions.
    pub fn cut(&self, nodes: &[u64]) {
        self.cut_where(|from, to| nodes.contains(&from) || nodes.contains(&to));
    }

    /// Partitions these nodes from the rest, replacing all earlier partitions.
    pub fn split(&self, nodes: &[u64]) {
        self.cut_where(|from, to| nodes.contains(&from) != nodes.contains(&to));
    }

    fn cut_where(&self, is_cut: impl Fn(u64, u64) -> bool) {
        let pairs = (1..=NODES_MAX).flat_map(|from| (1..=NODES_MAX).map(move |to| (from, to)));
        let cut = pairs.filter(|(from, to)| is_cut(*from, *to));
        *self.cut.lock() = cut.map(|(from, to)| (NodeId(from), NodeId(to))).collect();
    }

    /// Isolates one more node.
    pub fn isolate(&self, node: u64) {
        (1..=NODES_MAX).for_each(|other| self.cut_pair(node, other));
    }

    /// Blocks both directions between two nodes.
    pub fn cut_pair(&self, one: u64, other: u64) {
        self.cut.lock().extend([(NodeId(one), NodeId(other)), (NodeId(other), NodeId(one))]);
    }

    /// Blocks the requests and the replies that `from` sends to `to`.
    pub fn cut_one_way(&self, from: u64, to: u64) {
        self.cut.lock().insert((NodeId(from), NodeId(to)));
    }

    /// Removes all partitions and delays.
    pub fn heal(&self) {
        self.cut.lock().clear();
        self.slow.lock().clear();
        self.slow_lanes.lock().clear();
        self.slow_reply_links.lock().clear();
        self.slow_replies.lock().clear();
    }

    /// Delays what `from` sends to `to`.
    pub fn delay(&self, from: u64, to: u64, by: Duration) {
        self.slow.lock().insert((NodeId(from), NodeId(to)), by);
    }

    /// Delays the requests that `from` sends to `to` on one lane.
    pub fn delay_lane(&self, from: u64, to: u64, lane: Lane, by: Duration) {
        self.slow_lanes.lock().push(((NodeId(from), NodeId(to), lane), by));
    }

    /// Delays the replies to messages of a kind that are handled from now on.
    pub fn delay_replies(&self, kind: MessageKind, by: Duration) {
        self.slow_replies.lock().insert(kind as u8, by);
    }

    fn latency(&self, from: NodeId, to: NodeId, lane: Lane) -> Duration {
        let slow_lanes = self.slow_lanes.lock();
        let of_lane: Duration =
            slow_lanes.iter().filter(|(link, _)| *link == (from, to, lane)).map(|(_, by)| *by).sum();
        ONE_WAY + of_lane + self.slow.lock().get(&(from, to)).copied().unwrap_or_default()
    }

    /// Delays the replies of `from` to the requests that `to` sends from now on.
    pub fn delay_replies_from(&self, from: u64, to: u64, by: Duration) {
        self.slow_reply_links.lock().insert((NodeId(from), NodeId(to)), by);
    }

    /// Drops the next `count` requests of a kind.
    pub fn lose_requests(&self, kind: MessageKind, count: u32) {
        self.lost_requests.set(kind, count);
    }

    /// Loses the replies to the next `count` messages of a kind.
    pub fn lose_replies(&self, kind: MessageKind, count: u32) {
        self.lost_replies.set(kind, count);
    }

    /// Messages `from` has tried to send to `to`.
    pub fn sent(&self, from: u64, to: u64) -> u64 {
        self.sent.lock().get(&(NodeId(from), NodeId(to))).copied().unwrap_or(0)
    }

    /// Messages of a kind sent to a reachable node.
    pub fn departed(&self, kind: MessageKind) -> u64 {
        self.departed.lock().get(&(kind as u8)).copied().unwrap_or(0)
    }

    /// Messages of a kind that arrived anywhere.
    pub fn arrived(&self, kind: MessageKind) -> u64 {
        self.arrived.lock().get(&(kind as u8)).copied().unwrap_or(0)
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.lock().contains(&(from, to))
    }

    fn receiver(&self, from: NodeId, to: NodeId) -> Option<Arc<dyn Receiver>> {
        self.receivers.lock().get(&to).cloned().filter(|_| !self.is_cut(from, to))
    }

    /// Delivers a request and returns its response.
    async fn round_trip(&self, latency: Duration, receiver: Arc<dyn Receiver>, envelope: Bytes) -> Option<Bytes> {
        let kind = Envelope::decode(&envelope).expect("nodes send envelopes").kind;
        *self.departed.lock().entry(kind).or_default() += 1;
        sleep(latency).await;
        *self.arrived.lock().entry(kind).or_default() += 1;
        if self.lost_requests.consume(kind) {
            return None;
        }
        let response = receiver.receive(envelope).await;
        let delay = self.slow_replies.lock().get(&kind).copied().unwrap_or_default();
        sleep(ONE_WAY + delay).await;
        response.filter(|_| !self.lost_replies.consume(kind))
    }
}

/// One process's transport on the network.
pub struct Port {
    pub network: Arc<TestNetwork>,
    pub from: NodeId,
    /// Cleared when the process ends, so that lingering tasks send nothing.
    pub is_alive: Arc<AtomicBool>,
}

impl Port {
    pub fn new(network: &Arc<TestNetwork>, from: u64) -> Self {
        Port { network: Arc::clone(network), from: NodeId(from), is_alive: Arc::new(AtomicBool::new(true)) }
    }
}

impl Transport for Port {
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        envelope: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let network = Arc::clone(&self.network);
        let from = self.from;
        let is_alive = Arc::clone(&self.is_alive);
        *network.sent.lock().entry((from, to)).or_default() += 1;
        *network.request_bytes.lock() += envelope.len();
        *network.on_control_lane.lock() += u64::from(lane == Lane::Control);
        let timeout = if lane == Lane::Data { timeout + *network.data_timeout_extension.lock() } else { timeout };
        Box::pin(async move {
            let unreachable = || TransportError::Unreachable { node: to, why: "connection refused".to_owned() };
            let receiver = network.receiver(from, to).filter(|_| is_alive.load(Ordering::Relaxed));
            let receiver = receiver.ok_or_else(unreachable)?;
            let latency = network.latency(from, to, lane);
            let delivery = {
                let network = Arc::clone(&network);
                let reply_delay = network.slow_reply_links.lock().get(&(to, from)).copied();
                async move {
                    let response = network.round_trip(latency, receiver, envelope).await;
                    if let Some(delay) = reply_delay {
                        sleep(delay).await;
                    }
                    response
                }
            };
            #[expect(clippy::disallowed_methods, reason = "a message in flight has no owner")]
            let delivery = tokio::spawn(delivery);
            let response = tokio::time::timeout(timeout, delivery).await;
            let response = response.map_err(|_| TransportError::Timeout { node: to, after: timeout })?;
            // A dead or partitioned node sends no response.
            let is_reachable = network.receivers.lock().contains_key(&to) && !network.is_cut(to, from);
            let response = response.ok().flatten().filter(|_| is_reachable).ok_or_else(unreachable)?;
            *network.response_bytes.lock().entry(from).or_default() += response.len();
            Ok(response)
        })
    }

    fn set_peers(&self, peers: &BTreeMap<NodeId, String>) {
        self.network.addresses.lock().insert(self.from, peers.clone());
    }

    fn on_refused_connection(&self, listener: RefusalListener) {
        self.network.refusal_listeners.lock().insert(self.from, listener);
    }
}
