//! Simulated network with message loss, delay, duplication and partitions.
//!
//! Each message is handled in its own task, so a caller that times out does not cancel the handler. A link belongs to
//! one boot of a node: once that boot ends, its requests and responses are no longer delivered.
//!
//! Messages on one lane arrive in order, as on a connection, except for late ones, which are overtaken as if by a new
//! connection. Connections are not modelled otherwise: faults hit each message independently, which is harsher.
//!
//! Half of the crashes and a quarter of the cuts are reported to the other side as a refused connection, as after a
//! killed process or behind a firewall that rejects.
//!
//! **Invariant.** The outcome of every message is drawn from the seed, in send order. A transaction message is never
//! duplicated: the real transport delivers a request at most once, and coordinators rely on that.

use super::rng::SimRng;
use crate::sim::{
    scenario::faults::{CutId, Links},
    trace::EventTrace,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{NodeId, StartCount};
use kvorum_consensus::{
    Lane, Node, Transport, TransportError,
    metadata::METADATA_SHARD,
    net::{
        envelope::{Envelope, EnvelopeForm},
        peers::MessageKind,
        transport::RefusalListener,
    },
};
use kvorum_storage::journal::BatchNumber;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout_at},
};

/// Rates of message faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkFaults {
    pub lost_per_mille: u32,
    /// Share of messages delivered twice.
    pub duplicated_per_mille: u32,
    /// Share of messages that take up to twenty times as long and are reordered.
    pub late_per_mille: u32,
    /// Maximum normal delay.
    pub delay_ms_max: u64,
}

impl LinkFaults {
    /// A healthy network.
    pub const NONE: LinkFaults =
        LinkFaults { lost_per_mille: 0, duplicated_per_mille: 0, late_per_mille: 0, delay_ms_max: 2 };
}

/// Kinds of messages that fail at once, while all others pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// The node that gets no AP write from its coordinator; hinted handoff still reaches it.
    pub misses_writes: Option<NodeId>,
    /// The node that exchanges nothing about the metadata.
    pub misses_map: Option<NodeId>,
}

impl Filter {
    fn stops(self, route: &Route) -> bool {
        let Some(message) = (self != Filter::default()).then(|| Envelope::decode(&route.envelope).ok()).flatten()
        else {
            return false;
        };
        let is = |kind: MessageKind| message.kind == kind as u8;
        let is_map = is(MessageKind::MetadataSync) || is(MessageKind::Append) && message.group == METADATA_SHARD.into();
        self.misses_writes == Some(route.to) && route.lane == Lane::Data && is(MessageKind::Replicate)
            || is_map && self.misses_map.is_some_and(|node| [route.from, route.to].contains(&node))
    }
}

/// The network of one simulation.
pub struct Network {
    trace: EventTrace,
    state: Mutex<State>,
    in_flight: Mutex<JoinSet<()>>,
    /// Paused machines. Messages to and from them are held until they resume.
    paused: watch::Sender<BTreeSet<NodeId>>,
}

struct State {
    rng: SimRng,
    refusal_rng: SimRng,
    refusal_listeners: BTreeMap<NodeId, RefusalListener>,
    link_faults: LinkFaults,
    filter: Filter,
    /// Share of transaction messages that arrive seconds late or lose their reply.
    stalled_per_mille: u32,
    nodes: BTreeMap<NodeId, (Arc<Node>, Boot)>,
    /// A link works unless one of these cuts contains it.
    cuts: BTreeMap<CutId, Links>,
    /// Arrival time of the last message on each lane; later messages do not overtake it.
    arrivals: BTreeMap<(NodeId, NodeId, Lane), Instant>,
    /// The latest progress of each node that a peer has seen.
    seen_progress: BTreeMap<NodeId, Progress>,
}

/// A node's start count and the last batch it is known to have synced.
pub type Progress = (StartCount, BatchNumber);

/// Tracks whether one run of a node's process is still alive. Clones share the state.
#[derive(Clone)]
pub struct Boot(Arc<watch::Sender<bool>>);

impl Boot {
    pub fn begin() -> Self {
        Boot(Arc::new(watch::Sender::new(true)))
    }

    pub fn end(&self) {
        self.0.send_replace(false);
    }

    pub fn is_running(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until the boot ends.
    pub async fn ended(&self) {
        let mut is_running = self.0.subscribe();
        is_running.wait_for(|is_running| !is_running).await.expect("this handle keeps the sender");
    }
}

/// What happens to one message.
struct Delivery {
    is_lost: bool,
    is_duplicated: bool,
    is_late: bool,
    delay: Duration,
}

impl Network {
    /// A network without faults.
    pub fn new(seed: u64, trace: EventTrace) -> Arc<Self> {
        Arc::new(Network {
            trace,
            state: Mutex::new(State {
                rng: SimRng::new(seed, "network"),
                refusal_rng: SimRng::new(seed, "refusals"),
                refusal_listeners: BTreeMap::new(),
                link_faults: LinkFaults::NONE,
                filter: Filter::default(),
                stalled_per_mille: 0,
                nodes: BTreeMap::new(),
                cuts: BTreeMap::new(),
                arrivals: BTreeMap::new(),
                seen_progress: BTreeMap::new(),
            }),
            in_flight: Mutex::new(JoinSet::new()),
            paused: watch::Sender::default(),
        })
    }

    pub fn set_link_faults(&self, link_faults: LinkFaults) {
        self.state.lock().link_faults = link_faults;
    }

    /// Sets the share of transaction messages that stall, which leaves transactions in doubt until they are resolved.
    pub fn stall_transactions(&self, per_mille: u32) {
        self.state.lock().stalled_per_mille = per_mille;
    }

    /// Replaces the filter.
    pub fn set_filter(&self, filter: Filter) {
        self.state.lock().filter = filter;
    }

    /// Cuts these directed links until they are healed.
    pub fn cut(&self, cut: CutId, links: Links) {
        self.refuse_connections(250, |from, to| links.contains(&(from, to)));
        self.state.lock().cuts.insert(cut, links);
    }

    /// With this probability, reports a refused connection on each of the selected links.
    fn refuse_connections(&self, per_mille: u32, is_selected: impl Fn(NodeId, NodeId) -> bool) {
        let mut state = self.state.lock();
        if !state.refusal_rng.hits(per_mille) {
            return;
        }
        let listeners = state.refusal_listeners.clone();
        drop(state);
        for (from, report) in &listeners {
            for to in listeners.keys().filter(|to| *to != from && is_selected(*from, **to)) {
                report(*to);
            }
        }
    }

    /// Removes one cut. A link stays down if another cut contains it.
    pub fn heal(&self, cut: CutId) {
        self.state.lock().cuts.remove(&cut);
    }

    pub fn heal_all(&self) {
        self.state.lock().cuts.clear();
    }

    /// Pauses or resumes a machine.
    pub fn set_paused(&self, id: NodeId, is_paused: bool) {
        self.paused.send_modify(|paused| {
            if is_paused {
                paused.insert(id)
            } else {
                paused.remove(&id)
            };
        });
    }

    /// Waits until a machine is not paused.
    pub async fn wait_unpaused(&self, id: NodeId) {
        let mut paused = self.paused.subscribe();
        paused.wait_for(|paused| !paused.contains(&id)).await.expect("the network keeps the sender");
    }

    /// Connects one boot of a node.
    pub fn connect(&self, id: NodeId, node: Arc<Node>, boot: Boot) {
        self.state.lock().nodes.insert(id, (node, boot));
    }

    /// Disconnects a node whose boot has ended.
    pub fn disconnect(&self, id: NodeId) {
        self.state.lock().nodes.remove(&id);
        self.refuse_connections(500, |_, to| to == id);
    }

    /// The node and its current boot, if it is connected.
    pub fn node(&self, id: NodeId) -> Option<(Arc<Node>, Boot)> {
        self.state.lock().nodes.get(&id).cloned()
    }

    /// The latest progress of a node that any peer has seen.
    pub fn progress_seen_by_peers(&self, id: NodeId) -> Option<Progress> {
        self.state.lock().seen_progress.get(&id).copied()
    }

    /// Records the sender's progress from a message that its receiver accepted.
    fn record_progress(&self, message: &Envelope) {
        let progress = (message.boot.start, message.boot.last_synced);
        let mut state = self.state.lock();
        let seen_progress = state.seen_progress.entry(message.from).or_insert(progress);
        *seen_progress = (*seen_progress).max(progress);
    }

    /// Drops all messages in flight.
    pub fn close(&self) {
        self.state.lock().nodes.clear();
        *self.in_flight.lock() = JoinSet::new();
    }

    /// Draws the outcome of one message. A message on a cut link consumes the same random numbers as any other.
    fn draw_delivery(&self, from: NodeId, to: NodeId) -> Delivery {
        let mut state = self.state.lock();
        let link_faults = state.link_faults;
        let is_cut = state.cuts.values().any(|links| links.contains(&(from, to)));
        let is_lost = state.rng.hits(link_faults.lost_per_mille);
        let is_duplicated = state.rng.hits(link_faults.duplicated_per_mille);
        let is_late = state.rng.hits(link_faults.late_per_mille);
        let factor = if is_late { 20 } else { 1 };
        let delay = state.rng.millis(0..link_faults.delay_ms_max * factor + 1);
        Delivery { is_lost: is_lost || is_cut, is_duplicated, is_late, delay }
    }

    /// Draws the outcome of a request, and whether its reply is lost.
    fn draw_request(&self, route: &Route) -> (Delivery, bool) {
        let delivery = self.draw_delivery(route.from, route.to);
        let mut state = self.state.lock();
        let State { rng, stalled_per_mille, .. } = &mut *state;
        let is_transaction =
            || Envelope::decode(&route.envelope).is_ok_and(|it| it.kind == MessageKind::Transaction as u8);
        if !delivery.is_duplicated && *stalled_per_mille == 0 || !is_transaction() {
            return (delivery, false);
        }
        let delivery = Delivery { is_duplicated: false, ..delivery };
        match (rng.hits(*stalled_per_mille), rng.hits(300)) {
            (true, false) => (Delivery { is_late: true, delay: rng.millis(500..5_000), ..delivery }, false),
            (is_stalled, _) => (delivery, is_stalled),
        }
    }

    /// Extends `delay` so that the message keeps its lane's order.
    fn in_order(&self, route: &Route, delay: Duration) -> Duration {
        let mut state = self.state.lock();
        let now = Instant::now();
        let arrival = state.arrivals.entry((route.from, route.to, route.lane)).or_insert(now);
        *arrival = (*arrival).max(now + delay);
        arrival.duration_since(now)
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut in_flight = self.in_flight.lock();
        while in_flight.try_join_next().is_some() {}
        in_flight.spawn(work);
    }

    /// Delivers one copy of a message and sends the response to `respond`.
    async fn deliver(self: Arc<Self>, route: Route, delay: Duration, respond: oneshot::Sender<Bytes>) {
        sleep(delay).await;
        self.wait_unpaused(route.to).await;
        let Some((node, boot)) = self.node(route.to) else { return };
        self.trace.event(route.arrow("▶"));
        let response = node.handle(route.envelope.clone()).await;
        let reply = Envelope::decode(&response).ok().filter(|response| response.form == EnvelopeForm::Reply);
        if let (Some(_), Ok(request)) = (&reply, Envelope::decode(&route.envelope)) {
            self.record_progress(&request);
        }
        self.wait_unpaused(route.to).await;
        // The receiver may have crashed meanwhile, and then sends no response.
        let delivery = self.draw_delivery(route.to, route.from);
        if !boot.is_running() || delivery.is_lost {
            return;
        }
        sleep(delivery.delay).await;
        self.wait_unpaused(route.from).await;
        if route.sender.is_running() {
            self.trace.event(route.arrow("◀"));
            if let Some(reply) = &reply {
                self.record_progress(reply);
            }
            // The caller may have timed out.
            let _ = respond.send(response);
        }
    }
}

/// A message with its sender, receiver and lane.
#[derive(Clone)]
struct Route {
    from: NodeId,
    to: NodeId,
    lane: Lane,
    envelope: Bytes,
    sender: Boot,
}

impl Route {
    fn arrow(&self, head: &str) -> String {
        let hash = xxhash_rust::xxh3::xxh3_64(&self.envelope) as u32;
        format!("{}{head}{} {:?} {} {hash:08x}", self.from, self.to, self.lane, self.envelope.len())
    }
}

/// The transport of one boot of a node.
pub struct Link {
    pub from: NodeId,
    pub boot: Boot,
    pub network: Arc<Network>,
}

impl Transport for Link {
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        envelope: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let route = Route { from: self.from, to, lane, envelope, sender: self.boot.clone() };
        let network = Arc::clone(&self.network);
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            let lost = Err(TransportError::Timeout { node: to, after: timeout });
            if timeout_at(deadline, network.wait_unpaused(route.from)).await.is_err() {
                return lost;
            }
            if network.state.lock().filter.stops(&route) {
                sleep(Duration::from_millis(1)).await;
                return Err(TransportError::Unreachable { node: to, why: "the connection broke".to_owned() });
            }
            let (delivery, loses_reply) = network.draw_request(&route);
            if !route.sender.is_running() || delivery.is_lost {
                sleep_until(deadline).await;
                return lost;
            }
            let delay = if delivery.is_late { delivery.delay } else { network.in_order(&route, delivery.delay) };
            let (respond, response) = oneshot::channel();
            network.spawn(Arc::clone(&network).deliver(route.clone(), delay, respond));
            if delivery.is_duplicated {
                // The response to the duplicate is discarded.
                let (discard, _) = oneshot::channel();
                network.spawn(Arc::clone(&network).deliver(route.clone(), delivery.delay * 3, discard));
            }
            if !loses_reply && let Ok(Ok(response)) = timeout_at(deadline, response).await {
                return Ok(response);
            }
            // The message was lost or the node is down: wait for the timeout, as on a real network.
            sleep_until(deadline).await;
            lost
        })
    }

    fn set_peers(&self, _peers: &BTreeMap<NodeId, String>) {}

    fn on_refused_connection(&self, listener: RefusalListener) {
        if self.boot.is_running() {
            self.network.state.lock().refusal_listeners.insert(self.from, listener);
        }
    }
}
