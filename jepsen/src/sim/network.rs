//! # Network: messages that get lost, late, doubled and cut off
//!
//! ```text
//!   node 1 ──call──▶ Link ──weather──▶ Network ──▶ node 2 (its newest life)
//!              ◀────────── weather ◀── answer
//! ```
//!
//! A message is handled in a task of its own: a caller that gives up does not stop what it asked for. A link belongs to
//! one life of a node; when that life ends nothing it sends arrives any more, and nothing it answers.
//!
//! **Invariant.** Every fate is drawn from the seed, in the order in which messages are sent.
//!
//! Messages of one lane arrive in the order in which they were sent, as on a connection, except those that are late:
//! these are overtaken, as by what follows on the next connection.
//!
//! **Deliberately absent.** Connections. Every message meets its own weather, which is worse than any of them would be.

use super::{
    audit::EventTrace,
    chance::SimRng,
    faults::{CutId, Links},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{NodeId, StartCount};
use kvorum_consensus::{
    Lane, Node, Transport, TransportError,
    envelope::{Envelope, EnvelopeForm},
    metadata::METADATA_SHARD,
    peers::MessageKind,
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

/// How bad it is out there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkFaults {
    /// Messages lost, of a thousand.
    pub lost_per_mille: u32,
    /// Messages delivered twice, of a thousand.
    pub duplicated_per_mille: u32,
    /// Messages that take up to twenty times as long, of a thousand: they are overtaken.
    pub late_per_mille: u32,
    /// The usual time under way, milliseconds, at most.
    pub delay_ms_max: u64,
}

impl LinkFaults {
    /// A quiet day.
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

/// The network of one simulated world.
pub struct Network {
    trace: EventTrace,
    state: Mutex<State>,
    in_flight: Mutex<JoinSet<()>>,
    /// Machines that get no turns: nothing reaches them, and what they do is heard later.
    paused: watch::Sender<BTreeSet<NodeId>>,
}

struct State {
    rng: SimRng,
    link_faults: LinkFaults,
    filter: Filter,
    nodes: BTreeMap<NodeId, (Arc<Node>, Boot)>,
    /// A link is whole if none of them has cut it.
    cuts: BTreeMap<CutId, Links>,
    /// When the last message on a lane arrives: those after it do not overtake it.
    arrivals: BTreeMap<(NodeId, NodeId, Lane), Instant>,
    /// What others have heard of a node.
    seen_progress: BTreeMap<NodeId, Progress>,
}

/// How far a node has lived: the start count of a life, and the last batch of it that is known to be synced.
pub type Progress = (StartCount, BatchNumber);

/// Whether one life of a node goes on. Clones share it.
#[derive(Clone)]
pub struct Boot(Arc<watch::Sender<bool>>);

impl Boot {
    /// A life that has begun.
    pub fn begin() -> Self {
        Boot(Arc::new(watch::Sender::new(true)))
    }

    /// Ends it.
    pub fn end(&self) {
        self.0.send_replace(false);
    }

    /// Whether it goes on.
    pub fn is_running(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits for its end.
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
    /// A network on a quiet day.
    pub fn new(seed: u64, trace: EventTrace) -> Arc<Self> {
        Arc::new(Network {
            trace,
            state: Mutex::new(State {
                rng: SimRng::new(seed, "network"),
                link_faults: LinkFaults::NONE,
                filter: Filter::default(),
                nodes: BTreeMap::new(),
                cuts: BTreeMap::new(),
                arrivals: BTreeMap::new(),
                seen_progress: BTreeMap::new(),
            }),
            in_flight: Mutex::new(JoinSet::new()),
            paused: watch::Sender::default(),
        })
    }

    /// Changes the weather.
    pub fn set_link_faults(&self, link_faults: LinkFaults) {
        self.state.lock().link_faults = link_faults;
    }

    /// Replaces the filter.
    pub fn set_filter(&self, filter: Filter) {
        self.state.lock().filter = filter;
    }

    /// Cuts these directed links, until they are mended.
    pub fn cut(&self, cut: CutId, links: Links) {
        self.state.lock().cuts.insert(cut, links);
    }

    /// What was cut under this number is whole again, unless another cut goes through it.
    pub fn heal(&self, cut: CutId) {
        self.state.lock().cuts.remove(&cut);
    }

    /// All links are whole.
    pub fn heal_all(&self) {
        self.state.lock().cuts.clear();
    }

    /// From now on a machine gets no turns, or its turns again.
    pub fn set_paused(&self, id: NodeId, is_paused: bool) {
        self.paused.send_modify(|paused| {
            if is_paused {
                paused.insert(id)
            } else {
                paused.remove(&id)
            };
        });
    }

    /// Waits until a machine gets its turns.
    pub async fn wait_unpaused(&self, id: NodeId) {
        let mut paused = self.paused.subscribe();
        paused.wait_for(|paused| !paused.contains(&id)).await.expect("the network keeps the sender");
    }

    /// Connects a node in one of its lives.
    pub fn connect(&self, id: NodeId, node: Arc<Node>, boot: Boot) {
        self.state.lock().nodes.insert(id, (node, boot));
    }

    /// Disconnects a node: its life has ended.
    pub fn disconnect(&self, id: NodeId) {
        self.state.lock().nodes.remove(&id);
    }

    /// The newest life of a node, if it has one.
    pub fn node(&self, id: NodeId) -> Option<(Arc<Node>, Boot)> {
        self.state.lock().nodes.get(&id).cloned()
    }

    /// How far a node has lived, as far as anybody else was told.
    pub fn progress_seen_by_peers(&self, id: NodeId) -> Option<Progress> {
        self.state.lock().seen_progress.get(&id).copied()
    }

    /// A message has arrived, and whoever got it believes who sent it.
    fn record_progress(&self, message: &Envelope) {
        let progress = (message.boot.start, message.boot.last_synced);
        let mut state = self.state.lock();
        let seen_progress = state.seen_progress.entry(message.from).or_insert(progress);
        *seen_progress = (*seen_progress).max(progress);
    }

    /// Ends every message that is still under way.
    pub fn close(&self) {
        self.state.lock().nodes.clear();
        *self.in_flight.lock() = JoinSet::new();
    }

    /// Draws what happens to a message from one node to another. Cut links take no draw of the weather away: a message
    /// that is cut off was drawn like any other.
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

    /// How long a message is under way if it keeps the order of its lane.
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

    /// Carries one copy of a message to its addressee, and the answer back to `respond`.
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
        // The life that was asked may have ended meanwhile: the dead do not answer.
        let delivery = self.draw_delivery(route.to, route.from);
        if !boot.is_running() || delivery.is_lost {
            return;
        }
        sleep(delivery.delay).await;
        self.wait_unpaused(route.from).await;
        if route.sender.is_running() {
            self.trace.event(route.arrow("◀"));
            reply.iter().for_each(|reply| self.record_progress(reply));
            // A caller that gave up does not listen any more.
            let _ = respond.send(response);
        }
    }
}

/// One message and its way.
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

/// The network as one life of one node sees it.
pub struct Link {
    /// Whose.
    pub from: NodeId,
    /// Which of its lives.
    pub boot: Boot,
    /// The network.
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
            let delivery = network.draw_delivery(route.from, to);
            if !route.sender.is_running() || delivery.is_lost {
                sleep_until(deadline).await;
                return lost;
            }
            let delay = if delivery.is_late { delivery.delay } else { network.in_order(&route, delivery.delay) };
            let (respond, response) = oneshot::channel();
            network.spawn(Arc::clone(&network).deliver(route.clone(), delay, respond));
            if delivery.is_duplicated {
                // Nobody waits for the answer to the second copy.
                let (discard, _) = oneshot::channel();
                network.spawn(Arc::clone(&network).deliver(route.clone(), delivery.delay * 3, discard));
            }
            if let Ok(Ok(response)) = timeout_at(deadline, response).await {
                return Ok(response);
            }
            // Lost on the way, or nobody there: silence until the deadline, as in a real network.
            sleep_until(deadline).await;
            lost
        })
    }

    fn set_peers(&self, _peers: &BTreeMap<NodeId, String>) {}
}
