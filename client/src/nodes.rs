//! The nodes this client can ask: one lazily connected channel each, and what handshakes taught.
//!
//! ```text
//!   endpoint ──▶ channel ──▶ handshake ──▶ stamp · cluster · nodes · maps of keyspaces ──▶ ready for requests
//!                   ▲                                                                   │
//!                   └───────── a broken connection is greeted again before it is used ◀─┘
//! ```
//!
//! **Invariant.** All nodes of one client belong to one cluster. A greeting asks about one keyspace, so that a large
//! cluster does not tell everything to everybody; it is repeated only for a keyspace not known yet, and after a
//! failure.
//!
//! **Deliberately absent.** Retrying: this file knows nodes, `retry.rs` decides.

use crate::{
    breaker::Trouble,
    clock::Stamps,
    failure::Failure,
    map::{Address, Target},
    maps::Maps,
    node::Node,
    options::{Options, Routing},
    reply::Delivered,
    routing::{Health, Knowledge, Look, Route, order},
    session::Memory,
    stream::{Stream, Words},
    unanswered::Unanswered,
    watch::connection::WatchConnection,
    write::timed,
};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use kvorum_api::{Effect, NodeId, ReadLevel, Refused, Retry, Stamp, proto};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tonic::transport::{Channel, Endpoint};

/// A connection with a stream on it that is silent for this long is asked for a sign of life, and given up after as
/// long again: else one that a partition swallowed would hang for minutes after the partition is over.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// How long a first handshake may take before other nodes are tried too.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

type Handshake = BoxFuture<'static, Result<proto::HandshakeReply, Failure>>;

#[derive(Debug, Default)]
struct Known {
    cluster: Option<String>,
    nodes: BTreeMap<Address, Arc<Node>>,
    /// Whom the cluster names as its nodes.
    members: BTreeMap<NodeId, Address>,
    routing: Routing,
}

/// All nodes of one cluster, as far as this client knows them.
#[derive(Debug)]
pub(crate) struct Nodes {
    pub(crate) maps: Maps,
    endpoints: Vec<Address>,
    known: Mutex<Known>,
    words: Arc<Words>,
    turn: AtomicUsize,
    /// False as long as no request can need forwarding, which spares each of them the check.
    may_forward: AtomicBool,
    options: Options,
    /// Streams and probes; they end with the client.
    tasks: Mutex<JoinSet<()>>,
}

impl Nodes {
    /// Reads the endpoints; connects to nobody.
    pub(crate) fn new(
        endpoints: &[String],
        options: &Options,
        client: u128,
        unanswered: Arc<Unanswered>,
    ) -> Result<Self, Refused> {
        let endpoints = endpoints.iter().map(|text| address_of(text)).collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            return Err(malformed("none given: name at least one node as host:port".to_owned()));
        }
        for address in &endpoints {
            endpoint_of(address)?;
        }
        let traceparent = options.traceparent.clone().unwrap_or_default();
        let words = Words {
            client,
            traceparent,
            operations_max: options.in_flight_operations_max.max(1),
            stamps: Arc::default(),
            unanswered: unanswered.clone(),
        };
        Ok(Nodes {
            maps: Maps::new(unanswered),
            endpoints: endpoints.into_iter().map(Address::from).collect(),
            known: Mutex::default(),
            words: Arc::new(words),
            turn: AtomicUsize::new(0),
            may_forward: AtomicBool::new(false),
            options: options.clone(),
            tasks: Mutex::default(),
        })
    }

    pub(crate) fn set_routing(&self, routing: Routing) {
        self.known.lock().routing = routing;
        self.may_forward.fetch_or(routing == Routing::Endpoints, Ordering::Relaxed);
    }

    /// Whether the node that is asked must forward a request, because the nodes that can serve it are out of reach.
    pub(crate) fn needs_forwarding(&self, keyspace: &str, target: &Target, route: impl FnOnce() -> Route) -> bool {
        if !self.may_forward.load(Ordering::Relaxed) {
            return false;
        }
        let (aim, needs_leader) = (self.maps.aim(keyspace, target), route() == Route::Leader);
        let known = self.known.lock();
        let is_unreachable = |address: &Address| known.nodes.get(address).is_some_and(|node| node.is_unreachable());
        match (known.routing, aim) {
            (Routing::Endpoints, _) => true,
            (Routing::Auto, Some(aim)) => match aim.leader.filter(|_| needs_leader) {
                Some(leader) => is_unreachable(&leader),
                None => aim.replicas.iter().all(is_unreachable),
            },
            (Routing::Auto | Routing::Direct, _) => false,
        }
    }

    /// Moves the nodes that have never answered to the end of a round.
    pub(crate) fn prefer_reached(&self, round: &mut VecDeque<Address>) {
        let known = self.known.lock();
        if known.routing == Routing::Auto {
            let was_reached = |address: &Address| known.nodes.get(address).is_some_and(|node| node.was_reached());
            round.make_contiguous().sort_by_cached_key(|address| !was_reached(address));
        }
    }

    /// Takes note that only the leader could give this answer. `asked` is the node it came from, unless that node may
    /// have forwarded the request.
    pub(crate) fn learn_leader(&self, keyspace: &str, target: &Target, asked: Option<&str>, served_by: NodeId) {
        let advertised = asked.is_none().then(|| self.known.lock().members.get(&served_by).cloned()).flatten();
        if let Some(leader) = asked.or(advertised.as_deref()) {
            self.maps.learn_leader(keyspace, target, leader);
        }
    }

    fn stamps(&self) -> &Stamps {
        &self.words.stamps
    }

    /// The stamp of a request sent now.
    pub(crate) fn stamp(&self) -> Stamp {
        self.stamps().at(Instant::now())
    }

    /// Takes note of a stamp a server gave.
    pub(crate) fn observe(&self, stamp: Stamp) {
        self.stamps().observe(stamp, Instant::now());
    }

    /// Where the answers about `keyspace` are noted: in its session; outside of one, in the memory of the handle, if
    /// the keyspace is read at level `session`.
    pub(crate) fn memory<'a>(
        &self,
        keyspace: &str,
        session: Option<&'a Arc<Memory>>,
        own: &'a Arc<Memory>,
    ) -> Option<&'a Memory> {
        let is_session = || self.maps.default_level(keyspace) == Some(ReadLevel::Session);
        session.or_else(|| is_session().then_some(own)).map(|memory| &**memory)
    }

    /// Takes note of what an answer about `keyspace` says: its stamp, its keyspace, what its session has seen. `false`:
    /// the map was of a dropped keyspace of that name.
    pub(crate) fn saw(&self, keyspace: &str, delivered: &Delivered, session: Option<&Memory>) -> bool {
        self.observe(delivered.receipt.stamp);
        let id = delivered.keyspace.or_else(|| self.maps.kind(keyspace).map(|(id, _)| id));
        if let Some((session, id)) = session.zip(id) {
            session.saw(id, &delivered.receipt);
        }
        delivered.keyspace.is_none_or(|id| self.maps.confirm(keyspace, id))
    }

    /// A server found our stamp ahead of its clock: forget it, and let the next greeting give another.
    pub(crate) fn forget_stamp(&self) {
        self.stamps().forget();
        self.forget_greetings();
    }

    /// As [`Nodes::greeted_alone`]. Before the first contact with the cluster, a slow node is raced against the other
    /// endpoints, and fails if one of them answers first.
    pub(crate) async fn greeted(
        &self,
        address: &str,
        keyspace: Option<&str>,
        within: Duration,
    ) -> Result<Arc<Node>, Failure> {
        let node = self.node(address)?;
        if self.is_greeted(&node, keyspace) {
            return Ok(node);
        }
        let others = async {
            if self.cluster().is_none() {
                sleep(HEDGE_DELAY).await;
                let others = self.endpoints.iter().filter(|other| ***other != *address);
                let mut greetings: FuturesUnordered<_> =
                    others.map(|other| self.greeted_alone(other, keyspace, within)).collect();
                while let Some(greeting) = greetings.next().await {
                    if greeting.is_ok() {
                        return;
                    }
                }
            }
            pending::<()>().await;
        };
        let race = async {
            tokio::select! {
                biased;
                greeting = self.greeted_alone(address, keyspace, within) => greeting,
                () = others => Err(without_effect(Failure::overtaken(address))),
            }
        };
        // Boxed, so that the future of every request stays small.
        Box::pin(race).await
    }

    /// As [`Nodes::greeted`], for a request that another node could forward. An advertised address may drop packets
    /// from here, so its first handshake is not waited for long: it goes on in the background.
    pub(crate) async fn greeted_soon(
        &self,
        address: &str,
        keyspace: &str,
        within: Duration,
    ) -> Result<Arc<Node>, Failure> {
        let node = self.node(address)?;
        if self.is_greeted(&node, Some(keyspace)) {
            return Ok(node);
        }
        let is_endpoint = self.endpoints.contains(&node.address);
        if is_endpoint || node.was_reached() || self.known.lock().routing != Routing::Auto {
            return Box::pin(self.greeted(address, Some(keyspace), within)).await;
        }
        let (wait, mut handshake) = (within.min(HEDGE_DELAY), None);
        let greeting = self.greet(&node, Some(keyspace), self.options.connect_timeout, &mut handshake);
        let outcome = Box::pin(timeout(wait, greeting)).await.unwrap_or_else(|_elapsed| {
            handshake.into_iter().for_each(|handshake| self.await_as_probe(node.clone(), handshake));
            Err(Failure::no_answer(address, wait))
        });
        outcome.map(|()| node).map_err(without_effect)
    }

    fn is_greeted(&self, node: &Node, keyspace: Option<&str>) -> bool {
        node.is_greeted() && keyspace.is_none_or(|keyspace| self.maps.knows(keyspace))
    }

    /// The node at `address`, greeted if it was not since it last failed, or not about this keyspace.
    pub(crate) async fn greeted_alone(
        &self,
        address: &str,
        keyspace: Option<&str>,
        within: Duration,
    ) -> Result<Arc<Node>, Failure> {
        let node = self.node(address)?;
        if self.is_greeted(&node, keyspace) {
            return Ok(node);
        }
        let within = within.min(self.options.connect_timeout);
        let outcome = timeout(within, self.greet(&node, keyspace, within, &mut None)).await;
        let outcome = outcome.unwrap_or_else(|_elapsed| Err(Failure::no_answer(address, within)));
        outcome.map(|()| node).map_err(without_effect)
    }

    /// Greets a node, unless another caller does so first. The call in `handshake` can outlast this future.
    async fn greet(
        &self,
        node: &Node,
        keyspace: Option<&str>,
        within: Duration,
        handshake: &mut Option<Handshake>,
    ) -> Result<(), Failure> {
        let _one_at_a_time = node.greeting.lock().await;
        if !self.is_greeted(node, keyspace) {
            let reply = handshake.insert(self.handshake(node, keyspace, within)).await?;
            self.learn(reply, &node.address, keyspace)?;
            node.greeted();
        }
        Ok(())
    }

    fn handshake(&self, node: &Node, keyspace: Option<&str>, within: Duration) -> Handshake {
        let keyspaces = keyspace.map(str::to_owned).into_iter().collect();
        let request = timed(proto::HandshakeRequest { stamp: self.stamp().0, keyspaces }, within);
        let (mut kv, address) = (node.kv(), node.address.clone());
        Box::pin(async move {
            match timeout(within, kv.handshake(request)).await {
                Ok(reply) => {
                    reply.map(tonic::Response::into_inner).map_err(|status| Failure::from_status(&status, &address))
                }
                Err(_elapsed) => Err(Failure::no_answer(&address, within)),
            }
        })
    }

    /// The stream of a greeted node, if it offers one.
    pub(crate) async fn stream(&self, node: &Node, within: Duration) -> Result<Option<Arc<Stream>>, Failure> {
        let spawn = |pump: crate::stream::Pump| self.spawn(pump.run());
        match timeout(within.min(self.options.connect_timeout), node.stream(&self.words, spawn)).await {
            Ok(stream) => stream,
            Err(_elapsed) => Err(without_effect(Failure::no_answer(&node.address, within))),
        }
    }

    /// The watch stream to a node, opened if need be.
    pub(crate) async fn watch_connection(&self, node: &Node) -> Result<Arc<WatchConnection>, Failure> {
        let mut slot = node.watches.lock().await;
        if let Some(connection) = slot.as_ref().filter(|connection| connection.is_open()) {
            return Ok(connection.clone());
        }
        let (connection, deliver) = WatchConnection::open(node.bulk_channel(), node.address.clone()).await?;
        self.spawn(deliver);
        Ok(slot.insert(connection).clone())
    }

    /// The cluster's id, once a node has answered.
    pub(crate) fn cluster(&self) -> Option<String> {
        self.known.lock().cluster.clone()
    }

    /// The channel to a node, for the other services.
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, Failure> {
        Ok(self.node(address)?.channel.clone())
    }

    /// The node at `address` did not answer, or only to say that it cannot.
    pub(crate) fn failed(&self, address: &str, failure: &Failure, asked: Instant) {
        let node = self.known.lock().nodes.get(address).cloned();
        if let Some((node, trouble)) = node.zip(failure.trouble()) {
            node.failed(trouble, asked);
            self.may_forward.store(true, Ordering::Relaxed);
        }
    }

    /// The same, but it had less time than it may take: once is no reason to leave it alone.
    pub(crate) fn cut_short(&self, address: &str, failure: &Failure, asked: Instant) {
        let node = self.known.lock().nodes.get(address).cloned();
        if let Some(node) = node.filter(|_| failure.trouble().is_some()) {
            node.failed(Trouble::Broken, asked);
            self.may_forward.store(true, Ordering::Relaxed);
        }
    }

    /// The node at `address` was asked that long ago, and another one has answered instead.
    pub(crate) fn overtaken(&self, address: &str, latency: Duration) {
        let node = self.known.lock().nodes.get(address).cloned();
        node.iter().for_each(|node| node.overtaken(latency));
    }

    /// How the node behaved when it was asked last.
    pub(crate) fn health(&self, address: &str) -> Health {
        look(&self.known.lock(), address).health
    }

    /// Greets this node again before the next use, to learn its map.
    pub(crate) fn forget_greeting(&self, address: &str) {
        let node = self.known.lock().nodes.get(address).cloned();
        node.iter().for_each(|node| node.forget_greeting());
    }

    /// Another node says that this one leads: if it is being left alone, that does not last as long as it might. It may
    /// be none of those whom the map places there, and whom every round probes.
    pub(crate) fn vouch(&self, address: &str, keyspace: &str) {
        let node = self.known.lock().nodes.get(address).cloned();
        if let Some(node) = node.filter(|node| node.takes_probe_as_leader()) {
            self.probe(node, keyspace);
        }
    }

    /// Greets everybody again before the next use, to learn stamps and leaders anew.
    pub(crate) fn forget_greetings(&self) {
        self.known.lock().nodes.values().for_each(|node| node.forget_greeting());
    }

    /// Whom to ask, in which order.
    pub(crate) fn round(&self, keyspace: &str, target: &Target, route: Route) -> VecDeque<Address> {
        let aim = self.maps.aim(keyspace, target);
        let nodes = self.known.lock();
        let is_direct = nodes.routing != Routing::Endpoints;
        let aim = aim.filter(|_| is_direct);
        let turn = if is_direct && route == Route::Leader { 0 } else { self.turn.fetch_add(1, Ordering::Relaxed) };
        let known = Knowledge {
            leader: aim.as_ref().and_then(|aim| aim.leader.as_ref()),
            replicas: aim.as_ref().map_or(&[], |aim| &aim.replicas),
            endpoints: &self.endpoints,
            turn,
        };
        let endpoints = if self.may_forward.load(Ordering::Relaxed) { known.endpoints } else { &[] };
        let resting = known.replicas.iter().chain(endpoints).filter_map(|address| nodes.nodes.get(address));
        let to_probe: Vec<Arc<Node>> = resting.filter(|node| node.takes_probe()).cloned().collect();
        let round = order(route, &known, |address| look(&nodes, address));
        drop(nodes);
        to_probe.into_iter().for_each(|node| self.probe(node, keyspace));
        round
    }

    /// Mean time to an answer of the replica that answered fastest lately; `None` = none was measured.
    pub(crate) fn usual_latency(&self, keyspace: &str, target: &Target) -> Option<Duration> {
        let aim = self.maps.aim(keyspace, target)?;
        let known = self.known.lock();
        aim.replicas.iter().filter_map(|address| look(&known, address).latency).min()
    }

    /// Finds out whether a node is back. Nobody waits for it.
    fn probe(&self, node: Arc<Node>, keyspace: &str) {
        let handshake = self.handshake(&node, Some(keyspace), self.options.connect_timeout);
        self.await_as_probe(node, handshake);
    }

    fn await_as_probe(&self, node: Arc<Node>, handshake: Handshake) {
        self.spawn(async move {
            // A refusal of its own shows that it is there.
            node.probed(handshake.await.err().and_then(|failure| failure.trouble()).map_or(Ok(()), Err));
        });
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// Every address known: the endpoints first, then the cluster's nodes, then whoever holds a shard.
    pub(crate) fn addresses(&self) -> Vec<Address> {
        let mut all = self.endpoints.clone();
        let members: Vec<Address> = self.known.lock().members.values().cloned().collect();
        for address in members.into_iter().chain(self.maps.addresses()) {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        all
    }

    /// The addresses that requests may be sent to.
    pub(crate) fn routable_addresses(&self) -> Vec<Address> {
        let routing = self.known.lock().routing;
        if routing == Routing::Endpoints { self.endpoints.clone() } else { self.addresses() }
    }

    /// The same for whoever asks one after the other.
    pub(crate) fn addresses_silent_last(&self) -> Vec<Address> {
        let mut all = self.addresses();
        all.sort_by_key(|address| self.health(address).max(Health::Slow));
        all
    }

    /// Whether the cluster named this address as a node's.
    pub(crate) fn is_member(&self, address: &str) -> bool {
        let is_named = self.known.lock().members.values().any(|known| **known == *address);
        is_named || self.maps.addresses().iter().any(|known| **known == *address)
    }

    fn node(&self, address: &str) -> Result<Arc<Node>, Failure> {
        let mut known = self.known.lock();
        if let Some(node) = known.nodes.get(address) {
            return Ok(node.clone());
        }
        let endpoint =
            endpoint_of(address).map_err(|refused| Failure::not_sent("ADDRESS", refused.to_string(), Some(address)))?;
        let endpoint = endpoint.http2_keep_alive_interval(KEEP_ALIVE).keep_alive_timeout(KEEP_ALIVE);
        let endpoint = endpoint.connect_timeout(self.options.connect_timeout);
        let address = Address::from(address);
        let node = Arc::new(Node::new(address.clone(), endpoint, &self.options));
        known.nodes.insert(address, node.clone());
        Ok(node)
    }

    fn learn(&self, reply: proto::HandshakeReply, address: &str, asked: Option<&str>) -> Result<(), Failure> {
        let mut known = self.known.lock();
        if let Some(cluster) = known.cluster.as_ref().filter(|cluster| **cluster != reply.cluster) {
            let text = format!(
                "node {} belongs to cluster {}, the others to {cluster}: give endpoints of one cluster",
                reply.node, reply.cluster
            );
            return Err(Failure::not_sent("WRONG_CLUSTER", text, Some(address)));
        }
        known.cluster = Some(reply.cluster);
        let named = reply.nodes.iter().filter(|node| !node.address.is_empty());
        known.members.extend(named.map(|node| (NodeId(node.id), Address::from(node.address.as_str()))));
        drop(known);
        self.maps.learn(&reply.keyspaces, reply.map_revision, asked);
        self.observe(Stamp(reply.stamp));
        Ok(())
    }
}

/// Greetings and openings change nothing, so their failures have no effect whatever the transport says.
fn without_effect(failure: Failure) -> Failure {
    Failure { effect: Effect::None, retry: Retry::Elsewhere, ..failure }
}

fn look(known: &Known, address: &str) -> Look {
    known.nodes.get(address).map(|node| node.look()).unwrap_or_default()
}

/// `host:port`, with or without `http://`.
fn address_of(text: &str) -> Result<String, Refused> {
    let address = text.trim().strip_prefix("http://").unwrap_or(text.trim()).trim_end_matches('/');
    let port = address.rsplit_once(':').and_then(|(host, port)| (!host.is_empty()).then(|| port.parse::<u16>()));
    match port {
        Some(Ok(port)) if port > 0 && !address.contains('/') => Ok(address.to_owned()),
        _ => Err(malformed(format!("{text:?} is not host:port, such as 127.0.0.1:7101"))),
    }
}

fn endpoint_of(address: &str) -> Result<Endpoint, Refused> {
    Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| malformed(format!("{address:?} is not host:port: {error}")))
}

fn malformed(problem: String) -> Refused {
    Refused::Malformed { field: "endpoints", problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_host_and_port() {
        for good in ["127.0.0.1:7101", "http://node-1:80", " [::1]:7101 ", "a:1/"] {
            assert!(address_of(good).is_ok(), "{good:?}");
        }
        for bad in ["", "a", ":7101", "a:", "a:0", "a:70000", "https://a:1", "a:1/b"] {
            let refused = address_of(bad).unwrap_err().to_string();
            assert!(refused.contains("is not host:port"), "{bad:?}: {refused}");
        }
    }
}
