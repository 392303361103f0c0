//! Simulated network with message loss, delay, duplication, partitions, held lanes and bandwidth limits.
//!
//! Each message is handled in its own task, so a caller that times out does not cancel the handler. A link belongs to
//! one boot of a node: once that boot ends, its requests and responses are no longer delivered.
//!
//! Messages on one lane arrive in order, as on a connection, except for late ones, which are overtaken as if by a new
//! connection. Connections are not modelled otherwise: faults hit each message independently, which is harsher.
//! Calls time out by the code of the real transport.
//!
//! Half of the crashes and a quarter of the cuts are reported to the other side as a refused connection, as after a
//! killed process or behind a firewall that rejects.
//!
//! **Invariant.** The outcome of every message is drawn from the seed, in send order. Where transactions run, their
//! messages are never duplicated: the real transport delivers a request at most once, and coordinators rely on that.

use super::{
    answers::{Answer, Answers, SendTime},
    holds::{Direction, Flow, Holds, Traffic},
    journal::SlowJournal,
    rng::SimRng,
    synced_acks::AckCheck,
};
use crate::sim::{
    rare_states::RareState,
    scenario::faults::{CutId, Links},
    trace::EventTrace,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{GroupId, NodeId, ReplicaId, StartCount};
use kvorum_consensus::{
    Lane, Node, Transport, TransportError,
    metadata::METADATA_SHARD,
    net::{
        envelope::{Envelope, EnvelopeForm},
        peers::MessageKind,
        transport::RefusalListener,
    },
};
use kvorum_server_core::peer::backlog::{Backlog, PROGRESS_INTERVAL};
use kvorum_storage::journal::BatchNumber;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep},
};

/// A limited link sends this much at a time, so that a large message notices the end of the limit.
const PIECE_BYTES: usize = 16 << 10;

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
    /// Share of transaction and conversion messages that arrive seconds late or lose their reply.
    stalled_per_mille: u32,
    /// Share of the same messages that arrive a second time, after later ones.
    replayed_per_mille: u32,
    nodes: BTreeMap<NodeId, (Arc<Node>, Boot)>,
    /// The journal of each node's latest boot.
    journals: BTreeMap<NodeId, Arc<SlowJournal>>,
    /// Nodes whose requests for the rows of a rebuild fail.
    failing_rebuilds: BTreeSet<NodeId>,
    /// Acknowledgements of unsynced entries that the invariants have not seen yet.
    early_acks: Vec<String>,
    /// A link works unless one of these cuts contains it.
    cuts: BTreeMap<CutId, Links>,
    holds: Holds,
    /// Links with their bytes per second. Each flow on a link gets the whole rate.
    bandwidths: BTreeMap<CutId, (Links, u64)>,
    /// Locked by the message that a flow is sending under a bandwidth limit.
    transmitters: BTreeMap<Flow, Arc<tokio::sync::Mutex<()>>>,
    requests: u64,
    answers: Answers,
    /// Requests for a leader transfer that the invariants have not seen yet.
    transfers: Vec<(Instant, Envelope)>,
    /// Replicas that still act as leaders although a successor has committed.
    deposed: BTreeSet<(NodeId, GroupId)>,
    /// Arrival time of the last message on each lane; later messages do not overtake it.
    arrivals: BTreeMap<(NodeId, NodeId, Lane), Instant>,
    /// The latest progress of each node that a peer has seen.
    seen_progress: BTreeMap<NodeId, Progress>,
}

impl State {
    fn is_cut(&self, link: (NodeId, NodeId)) -> bool {
        self.cuts.values().any(|links| links.contains(&link))
    }

    fn stops(&self, route: &Route) -> bool {
        let is_fetch = || Envelope::decode(&route.envelope).is_ok_and(|it| it.kind == MessageKind::FetchRows as u8);
        self.filter.stops(route) || self.failing_rebuilds.contains(&route.from) && is_fetch()
    }

    /// Bytes per second; `None` is unlimited.
    fn bandwidth(&self, link: (NodeId, NodeId)) -> Option<u64> {
        self.bandwidths.values().filter(|(links, _)| links.contains(&link)).map(|(_, rate)| *rate).min()
    }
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

    /// Runs `work`; `None` if the boot ends first.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.ended() => None,
            done = work => self.is_running().then_some(done),
        }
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
                replayed_per_mille: 0,
                nodes: BTreeMap::new(),
                journals: BTreeMap::new(),
                failing_rebuilds: BTreeSet::new(),
                early_acks: Vec::new(),
                cuts: BTreeMap::new(),
                holds: Holds::default(),
                bandwidths: BTreeMap::new(),
                transmitters: BTreeMap::new(),
                requests: 0,
                answers: Answers::default(),
                transfers: Vec::new(),
                deposed: BTreeSet::new(),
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

    /// Delivers a share of a conversion's requests again later, like an attempt that its retry has overtaken. Only for
    /// runs without transactions, whose kind of message the copied batches share.
    pub fn replay_conversions(&self, per_mille: u32) {
        self.state.lock().replayed_per_mille = per_mille;
    }

    /// Replaces the filter.
    pub fn set_filter(&self, filter: Filter) {
        self.state.lock().filter = filter;
    }

    /// Sets whether every attempt of a node to rebuild a damaged replica fails.
    pub fn fail_rebuilds(&self, id: NodeId, is_failing: bool) {
        let mut state = self.state.lock();
        if is_failing {
            state.failing_rebuilds.insert(id);
        } else {
            state.failing_rebuilds.remove(&id);
        }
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

    /// Holds traffic on the connections of these (caller, callee) pairs until it is released or healed.
    pub fn hold(&self, id: CutId, pairs: Links, traffic: Traffic) {
        self.state.lock().holds.begin(id, pairs, traffic);
    }

    /// See [`Holds::release`].
    pub fn release(&self, id: CutId, draw: u64) {
        self.state.lock().holds.release(id, draw);
    }

    /// Limits the bandwidth of these directed links until they are healed.
    pub fn throttle(&self, id: CutId, links: Links, bytes_per_second: u64) {
        self.state.lock().bandwidths.insert(id, (links, bytes_per_second));
    }

    /// Ends the cut, hold or bandwidth limit with this id. Others on the same links stay.
    pub fn heal(&self, id: CutId) {
        let mut state = self.state.lock();
        state.cuts.remove(&id);
        state.holds.end(id);
        state.bandwidths.remove(&id);
    }

    pub fn heal_all(&self) {
        let mut state = self.state.lock();
        state.cuts.clear();
        state.holds = Holds::default();
        state.bandwidths.clear();
        state.failing_rebuilds.clear();
    }

    /// Whether any link is cut, held or limited.
    pub fn has_faulty_link(&self) -> bool {
        let state = self.state.lock();
        !(state.cuts.is_empty() && state.holds.is_empty() && state.bandwidths.is_empty())
    }

    /// Whether nothing between two nodes is cut, held or limited, in either direction.
    pub fn connects(&self, one: NodeId, other: NodeId) -> bool {
        let state = self.state.lock();
        [(one, other), (other, one)]
            .into_iter()
            .all(|link| !state.is_cut(link) && !state.holds.affects(link.0, link.1) && state.bandwidth(link).is_none())
    }

    pub fn link_faults(&self) -> LinkFaults {
        self.state.lock().link_faults
    }

    /// A time after that of every request so far, and before that of every later one.
    pub fn next_send_time(&self) -> SendTime {
        let mut state = self.state.lock();
        state.requests += 1;
        SendTime { number: state.requests, at: Instant::now() }
    }

    /// The last request of the node `leader` that a replica has answered.
    pub fn last_answer(&self, leader: NodeId, group: GroupId, replica: ReplicaId) -> Option<Answer> {
        self.state.lock().answers.last(leader, group, replica)
    }

    /// The requests for a leader transfer since the last call, with their send times.
    pub fn take_transfers(&self) -> Vec<(Instant, Envelope)> {
        std::mem::take(&mut self.state.lock().transfers)
    }

    /// The acknowledgements since the last call that a node gave before its journal's sync.
    pub fn take_early_acks(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().early_acks)
    }

    /// Names the replicas that still act as leaders although a successor has committed.
    pub fn set_deposed(&self, deposed: BTreeSet<(NodeId, GroupId)>) {
        self.state.lock().deposed = deposed;
    }

    pub fn is_deposed(&self, node: NodeId, group: GroupId) -> bool {
        self.state.lock().deposed.contains(&(node, group))
    }

    pub fn is_paused(&self, id: NodeId) -> bool {
        self.paused.borrow().contains(&id)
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
    pub fn connect(&self, id: NodeId, node: Arc<Node>, journal: Arc<SlowJournal>, boot: Boot) {
        let mut state = self.state.lock();
        state.nodes.insert(id, (node, boot));
        state.journals.insert(id, journal);
    }

    /// The journal of a node's latest boot.
    pub fn journal(&self, id: NodeId) -> Option<Arc<SlowJournal>> {
        self.state.lock().journals.get(&id).cloned()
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
        let is_cut = state.is_cut((from, to));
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
        if !delivery.is_duplicated && *stalled_per_mille == 0 {
            return (delivery, false);
        }
        let delivery = match Envelope::decode(&route.envelope) {
            Ok(it) if it.kind == MessageKind::Transaction as u8 => Delivery { is_duplicated: false, ..delivery },
            Ok(it) if it.kind == MessageKind::Conversion as u8 => delivery,
            _ => return (delivery, false),
        };
        match (rng.hits(*stalled_per_mille), rng.hits(300)) {
            (true, false) => (Delivery { is_late: true, delay: rng.millis(500..5_000), ..delivery }, false),
            (is_stalled, _) => (delivery, is_stalled),
        }
    }

    /// Draws when a request arrives again, if it does.
    fn draw_replay(&self, route: &Route) -> Option<Duration> {
        let mut state = self.state.lock();
        let per_mille = state.replayed_per_mille;
        if per_mille == 0 || !state.rng.hits(per_mille) {
            return None;
        }
        let kind = Envelope::decode(&route.envelope).ok()?.kind;
        let is_replayed = kind == MessageKind::Transaction as u8 || kind == MessageKind::Conversion as u8;
        if is_replayed { Some(state.rng.millis(20..500)) } else { None }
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

    /// Waits until a message has passed its link's bandwidth limit. False if the caller gave up before its turn.
    async fn transmit(
        &self,
        flow: Flow,
        mut bytes: usize,
        backlog: &Backlog,
        respond: &oneshot::Sender<Bytes>,
    ) -> bool {
        let transmitter = Arc::clone(self.state.lock().transmitters.entry(flow).or_default());
        let queued_at = Instant::now();
        let _turn = transmitter.lock().await;
        if respond.is_closed() && !queued_at.elapsed().is_zero() {
            return false;
        }
        let started = Instant::now();
        while bytes > 0 {
            let Some(rate) = self.state.lock().bandwidth(flow.link()) else { break };
            let piece = bytes.min(PIECE_BYTES);
            sleep(Duration::from_millis(piece as u64 * 1_000 / rate)).await;
            bytes -= piece;
            if bytes > 0 && started.elapsed() >= PROGRESS_INTERVAL {
                backlog.record_progress();
            }
        }
        true
    }

    /// Waits until every hold on its way has released a message.
    async fn pass_holds(&self, flow: Flow) {
        let mut first = 0;
        loop {
            let Some((id, released)) = self.state.lock().holds.enter(flow, first) else { return };
            let _ = released.await;
            first = id + 1;
        }
    }

    /// Sends a request and waits for its response, for ever if either is lost.
    async fn exchange(self: Arc<Self>, route: Route) -> Result<Bytes, TransportError> {
        self.wait_unpaused(route.from).await;
        if self.state.lock().stops(&route) {
            sleep(Duration::from_millis(1)).await;
            return Err(TransportError::Unreachable { node: route.to, why: "the connection broke".to_owned() });
        }
        let (delivery, loses_reply) = self.draw_request(&route);
        if !route.sender.is_running() || delivery.is_lost {
            return pending().await;
        }
        let delay = if delivery.is_late { delivery.delay } else { self.in_order(&route, delivery.delay) };
        let (respond, response) = oneshot::channel();
        self.spawn(Arc::clone(&self).deliver(route.clone(), delay, respond));
        if delivery.is_duplicated {
            // The response to the duplicate is discarded.
            let (discard, _) = oneshot::channel();
            self.spawn(Arc::clone(&self).deliver(route.clone(), delivery.delay * 3, discard));
        }
        if let Some(later) = self.draw_replay(&route) {
            let (discard, _) = oneshot::channel();
            self.spawn(Arc::clone(&self).deliver(route.clone(), delay + later, discard));
        }
        match response.await {
            Ok(response) if !loses_reply => Ok(response),
            _ => pending().await,
        }
    }

    /// Records a reply that its caller was still waiting for.
    fn record_reply(&self, route: &Route, reply: &Envelope) {
        let Ok(request) = Envelope::decode(&route.envelope) else { return };
        self.record_progress(reply);
        self.state.lock().answers.record(&request, reply, route.sent);
        if route.sent.at.elapsed() > route.timeout {
            self.trace.reach(RareState::ReplyInExtendedTimeout);
        }
        if request.kind == MessageKind::Append as u8 && self.is_deposed(route.from, request.group) {
            self.trace.reach(RareState::ReplyToDeposedLeader);
        }
        if request.kind == MessageKind::SnapshotFinish as u8 {
            self.trace.reach(RareState::SnapshotInstall);
        }
    }

    /// Delivers one copy of a message and sends the response to `respond`.
    async fn deliver(self: Arc<Self>, route: Route, delay: Duration, mut respond: oneshot::Sender<Bytes>) {
        let requests = Flow { caller: route.from, callee: route.to, lane: route.lane, direction: Direction::Requests };
        let replies = Flow { direction: Direction::Replies, ..requests };
        sleep(delay).await;
        if !self.transmit(requests, route.envelope.len(), &route.backlog, &respond).await {
            return;
        }
        self.pass_holds(requests).await;
        self.wait_unpaused(route.to).await;
        let Some((node, boot)) = self.node(route.to) else { return };
        self.trace.event(route.arrow("▶"));
        let request = Envelope::decode(&route.envelope).ok();
        let check = self.journal(route.to).zip(request.clone()).map(|(journal, it)| AckCheck::begin(journal, it));
        let response = node.handle(route.envelope.clone()).await;
        let reply = Envelope::decode(&response).ok().filter(|response| response.form == EnvelopeForm::Reply);
        if let (Some(reply), Some(request)) = (&reply, &request) {
            self.record_progress(request);
            let violation = check.filter(|_| boot.is_running()).and_then(|check| check.violation(&node, reply));
            self.state.lock().early_acks.extend(violation);
        }
        self.wait_unpaused(route.to).await;
        // The receiver may have crashed meanwhile, and then sends no response.
        let delivery = self.draw_delivery(route.to, route.from);
        if !boot.is_running() || delivery.is_lost {
            return;
        }
        sleep(delivery.delay).await;
        if !self.transmit(replies, response.len(), &route.backlog, &respond).await {
            return;
        }
        tokio::select! {
            biased;
            () = respond.closed() => return,
            () = self.pass_holds(replies) => {}
        }
        self.wait_unpaused(route.from).await;
        if route.sender.is_running() && respond.send(response).is_ok() {
            self.trace.event(route.arrow("◀"));
            if let Some(reply) = &reply {
                self.record_reply(&route, reply);
            }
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
    sent: SendTime,
    backlog: Backlog,
    /// As the caller gave it, without the time for the backlog.
    timeout: Duration,
}

impl Route {
    fn arrow(&self, head: &str) -> String {
        let hash = xxhash_rust::xxh3::xxh3_64(&self.envelope) as u32;
        format!("{}{head}{} {:?} {} {hash:08x}", self.from, self.to, self.lane, self.envelope.len())
    }
}

/// The transport of one boot of a node.
pub struct Link {
    from: NodeId,
    boot: Boot,
    network: Arc<Network>,
    backlogs: Mutex<BTreeMap<(NodeId, Lane), Backlog>>,
}

impl Link {
    pub fn new(from: NodeId, boot: Boot, network: Arc<Network>) -> Self {
        Link { from, boot, network, backlogs: Mutex::default() }
    }
}

impl Transport for Link {
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        envelope: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let backlog = self.backlogs.lock().entry((to, lane)).or_default().clone();
        let timer = backlog.add(envelope.len(), timeout);
        let sent = self.network.next_send_time();
        if let Ok(request) = Envelope::decode(&envelope)
            && request.kind == MessageKind::TransferLeader as u8
            && self.boot.is_running()
        {
            self.network.state.lock().transfers.push((sent.at, request));
        }
        let route = Route { from: self.from, to, lane, envelope, sender: self.boot.clone(), sent, backlog, timeout };
        let response = Arc::clone(&self.network).exchange(route);
        Box::pin(async move { timer.wait(to, response).await? })
    }

    fn set_peers(&self, _peers: &BTreeMap<NodeId, String>) {}

    fn on_refused_connection(&self, listener: RefusalListener) {
        if self.boot.is_running() {
            self.network.state.lock().refusal_listeners.insert(self.from, listener);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_grows_with_the_backlog_of_its_lane() {
        let link = Link::new(NodeId(1), Boot::begin(), Network::new(1, EventTrace::new(false)));
        let call = |lane, bytes| link.call(NodeId(2), lane, vec![0; bytes].into(), Duration::from_secs(1));
        let after = |seconds| Err(TransportError::Timeout { node: NodeId(2), after: Duration::from_secs(seconds) });
        let large = call(Lane::Data, 1 << 20);
        assert_eq!(call(Lane::Data, 1).await, after(3));
        assert_eq!(call(Lane::Control, 1).await, after(1));
        drop(large);
        assert_eq!(call(Lane::Data, 1).await, after(1));
    }
}
