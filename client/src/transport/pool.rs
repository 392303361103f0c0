//! The connection pool: one lazily opened connection per node, and the state learned from handshakes.
//!
//! ```text
//!   endpoint ──▶ channel ──▶ handshake ──▶ stamp · cluster · nodes · maps of keyspaces ──▶ ready for requests
//!                   ▲                                                                   │
//!                   └───────── a broken connection needs a new handshake before reuse ◀─┘
//! ```
//!
//! **Invariant.** All nodes of one client belong to one cluster. A handshake requests one keyspace, to keep responses
//! small in a large cluster. It is repeated only for an unknown keyspace or after a failure or silence.
//!
//! Retry decisions are in the `retry` module.

use super::{
    breaker::BreakerFailure,
    channel::{Channel, ChannelFactory},
    connection::{Connection, Handshake},
    stream::{Stream, StreamContext},
    summaries::AcceptedSummaries,
    tasks::Tasks,
};
use crate::{
    clock::ClientClock,
    failure::Failure,
    kv::{reply::ResponseMeta, session::SessionState, write::with_timeout},
    options::{Options, Routing},
    retry::inflight::InflightWrites,
    routing::{
        cache::{RoutingCache, ShardRoute},
        selector::{Health, NodeStats, Route, SelectionInputs, first_of_healthy, order},
        shard_map::{Address, KeyspaceMap, Target},
        zones::Zones,
    },
    watch::connection::WatchConnection,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvorum_api::{NodeId, Refused, Stamp, proto};
use parking_lot::Mutex;
use std::{
    borrow::Cow,
    collections::{BTreeMap, VecDeque},
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};
use tonic::transport::Endpoint;

/// HTTP/2 keep-alive interval and timeout. Without it, a stream cut by a partition would hang for minutes after the
/// partition heals.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// How long a first handshake may take before other nodes are tried too.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// The delay of a poll for leaders. A large map costs more to send, so it is added again for each so many shards.
const POLL_DELAY: Duration = Duration::from_millis(100);
const SHARDS_PER_POLL_DELAY: usize = 256;

/// How long a node counts as poisoned. It may restart, or its address may be that of a load balancer.
const POISONED_FOR: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct PoolState {
    channels: ChannelFactory,
    cluster: Option<String>,
    endpoints: Arc<[Address]>,
    nodes: BTreeMap<Address, Arc<Connection>>,
    /// The cluster's members and their advertised addresses.
    members: BTreeMap<NodeId, Address>,
    /// The newest map revision that `members` has been updated from.
    members_revision: u64,
    /// When each node last reported that it is poisoned. Its cluster map is frozen until it restarts.
    poisoned: BTreeMap<Address, Instant>,
    routing: Routing,
    zones: Zones,
}

/// The open stream to the node that a call tries first.
#[derive(Clone)]
pub(crate) struct OpenStream {
    pub(crate) node: Arc<Connection>,
    pub(crate) stream: Arc<Stream>,
    /// As [`ConnectionPool::best_latency`].
    pub(crate) best_latency: Option<Duration>,
}

/// Connections to all known nodes of one cluster.
#[derive(Debug)]
pub(crate) struct ConnectionPool {
    pub(crate) cache: RoutingCache,
    known: Mutex<PoolState>,
    context: Arc<StreamContext>,
    /// How often the credentials were replaced.
    credential_changes: AtomicUsize,
    rotation: AtomicUsize,
    /// False as long as no request can need forwarding, which spares each of them the check.
    may_forward: AtomicBool,
    options: Options,
    tasks: Tasks,
}

impl ConnectionPool {
    /// Parses the endpoints without connecting.
    pub(crate) fn new(
        endpoints: &[String],
        options: &Options,
        channels: ChannelFactory,
        client: u128,
        inflight: Arc<InflightWrites>,
    ) -> Result<Self, Refused> {
        let endpoints = endpoints.iter().map(|text| address_of(text)).collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            return Err(malformed("none given: name at least one node as host:port".to_owned()));
        }
        for address in &endpoints {
            endpoint_of(address)?;
            channels.check(address)?;
        }
        let traceparent = options.traceparent.clone().unwrap_or_default();
        let context = StreamContext {
            client,
            traceparent,
            operations_max: options.in_flight_operations_max.clamp(1, Semaphore::MAX_PERMITS),
            clock: Arc::default(),
            inflight: inflight.clone(),
        };
        Ok(ConnectionPool {
            cache: RoutingCache::new(inflight),
            known: Mutex::new(PoolState {
                channels,
                cluster: None,
                endpoints: endpoints.into_iter().map(Address::from).collect(),
                nodes: BTreeMap::new(),
                members: BTreeMap::new(),
                members_revision: 0,
                poisoned: BTreeMap::new(),
                routing: Routing::default(),
                zones: Zones::default(),
            }),
            context: Arc::new(context),
            credential_changes: AtomicUsize::new(0),
            rotation: AtomicUsize::new(0),
            may_forward: AtomicBool::new(false),
            options: options.clone(),
            tasks: Tasks::default(),
        })
    }

    pub(crate) fn credential_changes(&self) -> usize {
        self.credential_changes.load(Ordering::Acquire)
    }

    /// Request ids are private to a user and scope, so a repeat under other credentials could be applied again.
    pub(crate) fn check_same_credentials(&self, changes_before: usize, node: &str) -> Result<(), Failure> {
        if changes_before == self.credential_changes() {
            return Ok(());
        }
        let text = "the client's credentials were replaced, so the write was not repeated".to_owned();
        Err(Failure { retry: kvorum_api::Retry::Never, ..Failure::not_sent("UNAVAILABLE", text, Some(node)) })
    }

    /// Replaces the TLS settings and credentials, and with them every connection: a stream keeps the identity that it
    /// was opened with. Calls in flight finish on the old connections.
    pub(crate) fn replace_channels(
        &self,
        replace: impl FnOnce(ChannelFactory) -> Result<ChannelFactory, Refused>,
    ) -> Result<(), Refused> {
        let mut known = self.known.lock();
        let mut channels = replace(known.channels.clone())?;
        channels.summaries = known.channels.summaries;
        channels.zone.clone_from(&known.channels.zone);
        for address in known.endpoints.iter() {
            channels.check(address)?;
        }
        self.credential_changes.fetch_add(1, Ordering::Release);
        known.channels = channels;
        known.nodes.clear();
        Ok(())
    }

    /// Asks for these summaries in every request. Replaces every connection, because a stream keeps the metadata that
    /// it was opened with.
    pub(crate) fn accept_summaries(&self, summaries: AcceptedSummaries) {
        let mut known = self.known.lock();
        if known.channels.summaries < summaries {
            known.channels.summaries = summaries;
            known.nodes.clear();
        }
    }

    pub(crate) fn accepts_collections(&self) -> bool {
        self.known.lock().channels.summaries >= AcceptedSummaries::Collections
    }

    #[cfg(feature = "internal")]
    pub(crate) fn prefer_zone(&self, zone: &str) {
        self.known.lock().zones.set_own(zone);
    }

    /// Also names the zone in every request. Replaces every connection, because a stream keeps the metadata that it
    /// was opened with.
    pub(crate) fn name_zone(&self, zone: &str) {
        let mut known = self.known.lock();
        known.zones.set_own(zone);
        known.channels.zone = Some(zone.to_owned());
        known.nodes.clear();
    }

    pub(crate) fn names_zone(&self) -> bool {
        self.known.lock().channels.zone.is_some()
    }

    /// Refuses a node of another zone for a call at `local_quorum`, unless the request names the zone. Then the node
    /// judges, which also knows whether that zone has replicas.
    pub(crate) fn check_local(&self, node: &Connection) -> Result<(), Failure> {
        let known = self.known.lock();
        if known.channels.zone.is_some() {
            return Ok(());
        }
        // The next handshake may bring a newer map, or reach another node behind a load balancer.
        known.zones.check_local(&node.address).inspect_err(|_| node.reset_handshake())
    }

    pub(crate) fn endpoints(&self) -> Arc<[Address]> {
        self.known.lock().endpoints.clone()
    }

    /// Replaces the endpoints, and has the shard maps fetched again if they differ.
    #[cfg(feature = "internal")]
    pub(crate) fn set_endpoints(&self, endpoints: Arc<[Address]>) {
        let previous = std::mem::replace(&mut self.known.lock().endpoints, endpoints.clone());
        if previous != endpoints {
            self.reset_handshakes();
        }
    }

    pub(crate) fn set_routing(&self, routing: Routing) {
        self.known.lock().routing = routing;
        self.may_forward.fetch_or(routing == Routing::Endpoints, Ordering::Relaxed);
    }

    /// Whether a request must be forwarded, because the nodes that can serve it are unreachable.
    pub(crate) fn needs_forwarding(&self, keyspace: &str, target: &Target, route: impl FnOnce() -> Route) -> bool {
        if !self.may_forward.load(Ordering::Relaxed) {
            return false;
        }
        let shard_route = self.cache.route(keyspace, target);
        let route = route();
        let known = self.known.lock();
        let is_unreachable = |address: &Address| known.nodes.get(address).is_some_and(|node| node.is_unreachable());
        match (known.routing, shard_route) {
            (Routing::Endpoints, _) => true,
            (Routing::Auto, Some(shard_route)) => match &shard_route.leader {
                Some(leader) if route == Route::Leader => is_unreachable(leader),
                _ if route == Route::Local => {
                    shard_route.replicas.iter().all(|it| known.zones.is_foreign(it) || is_unreachable(it))
                }
                _ => shard_route.replicas.iter().all(is_unreachable),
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

    /// Records the leader after a response that only the leader can give. `responder` is the node it came from, or
    /// `None` if that node may have forwarded the request.
    pub(crate) fn update_leader(&self, keyspace: &str, target: &Target, responder: Option<&str>, served_by: NodeId) {
        let advertised = if responder.is_none() { self.known.lock().members.get(&served_by).cloned() } else { None };
        if let Some(leader) = responder.or(advertised.as_deref()) {
            self.cache.update_leader(keyspace, target, leader);
        }
    }

    fn clock(&self) -> &ClientClock {
        &self.context.clock
    }

    /// The stamp of a request sent now.
    pub(crate) fn stamp(&self) -> Stamp {
        self.clock().at(Instant::now())
    }

    /// Advances the clock with a server's stamp.
    pub(crate) fn observe(&self, stamp: Stamp) {
        self.clock().observe_now(stamp);
    }

    /// Updates the clock, the session and the routing cache from a response. Returns `false` if the cached map was of a
    /// dropped keyspace with that name.
    pub(crate) fn observe_response(&self, keyspace: &str, delivered: &ResponseMeta, session: &SessionState) -> bool {
        self.observe(delivered.receipt.stamp);
        let id = delivered.keyspace.or_else(|| self.cache.id_and_sharding(keyspace).map(|(id, _)| id));
        if let Some(id) = id {
            session.observe(id, &delivered.receipt);
        }
        delivered.keyspace.is_none_or(|id| self.cache.confirm(keyspace, id))
    }

    /// A server rejected our stamp as too far ahead: resets the clock, so that the next handshake sets it.
    pub(crate) fn reset_clock(&self) {
        self.clock().reset();
        self.reset_handshakes();
    }

    /// As [`ConnectionPool::connect_single`]. Before the first contact with the cluster, a slow node is raced against
    /// the other endpoints, and fails if one of them answers first.
    pub(crate) async fn connect(
        &self,
        address: &str,
        keyspace: Option<&str>,
        time_limit: Duration,
    ) -> Result<Arc<Connection>, Failure> {
        let node = self.node(address)?;
        if self.has_handshake(&node, keyspace) {
            return Ok(node);
        }
        let others = async {
            if self.cluster().is_none() {
                sleep(HEDGE_DELAY).await;
                let endpoints = self.endpoints();
                let others = endpoints.iter().filter(|other| ***other != *address);
                let mut attempts: FuturesUnordered<_> =
                    others.map(|other| self.connect_single(other, keyspace, time_limit)).collect();
                while let Some(attempt) = attempts.next().await {
                    if attempt.is_ok() {
                        return;
                    }
                }
            }
            pending::<()>().await;
        };
        let race = async {
            tokio::select! {
                biased;
                attempt = self.connect_single(address, keyspace, time_limit) => attempt,
                () = others => Err(Failure::handshake_superseded(address).before_request()),
            }
        };
        // Boxed, so that the future of every request stays small.
        Box::pin(race).await
    }

    /// As [`ConnectionPool::connect`], for a request that another node could forward. An advertised address may drop
    /// our packets, so its first handshake gets only a short wait and then continues in the background.
    pub(crate) async fn connect_fast(
        &self,
        address: &str,
        keyspace: &str,
        time_limit: Duration,
    ) -> Result<Arc<Connection>, Failure> {
        let node = self.node(address)?;
        if self.has_handshake(&node, Some(keyspace)) {
            return Ok(node);
        }
        let is_endpoint = self.endpoints().contains(&node.address);
        if is_endpoint || node.was_reached() || self.known.lock().routing != Routing::Auto {
            return Box::pin(self.connect(address, Some(keyspace), time_limit)).await;
        }
        let wait = time_limit.min(HEDGE_DELAY);
        let handshake = self.handshake(&node, Some(keyspace));
        let attempt = self.finish_handshake(&node, Some(keyspace), handshake.clone());
        let outcome = Box::pin(timeout(wait, attempt)).await.unwrap_or_else(|_elapsed| {
            self.await_as_probe(node.clone(), handshake);
            Err(Failure::no_answer(address, wait))
        });
        outcome.map(|()| node).map_err(Failure::before_request)
    }

    fn has_handshake(&self, node: &Connection, keyspace: Option<&str>) -> bool {
        node.has_handshake() && keyspace.is_none_or(|keyspace| self.cache.can_route(keyspace))
    }

    /// The connection to `address`. Does a handshake first if there was none since the last failure, or if `keyspace`
    /// is not cached.
    pub(crate) async fn connect_single(
        &self,
        address: &str,
        keyspace: Option<&str>,
        time_limit: Duration,
    ) -> Result<Arc<Connection>, Failure> {
        let node = self.node(address)?;
        if self.has_handshake(&node, keyspace) {
            return Ok(node);
        }
        let time_limit = time_limit.min(self.options.connect_timeout);
        let handshake = self.handshake(&node, keyspace);
        let outcome = timeout(time_limit, self.finish_handshake(&node, keyspace, handshake)).await;
        let outcome = outcome.unwrap_or_else(|_elapsed| Err(Failure::no_answer(address, time_limit)));
        outcome.map(|()| node).map_err(Failure::before_request)
    }

    /// Waits for a handshake, and applies it unless another caller does so first.
    async fn finish_handshake(
        &self,
        node: &Connection,
        keyspace: Option<&str>,
        handshake: Handshake,
    ) -> Result<(), Failure> {
        let reply = handshake.await?;
        if !self.has_handshake(node, keyspace) {
            self.apply_handshake(Arc::unwrap_or_clone(reply), &node.address, keyspace)?;
            node.record_handshake();
        }
        Ok(())
    }

    /// Fetches a node's map, and applies it if it is newer than the cached one. Leaves the node's breaker alone.
    pub(crate) async fn refresh_map(&self, address: &str, keyspace: &str) -> Result<(), Failure> {
        let node = self.node(address)?;
        let reply = self.handshake(&node, Some(keyspace)).await?;
        let is_current = self.cache.read(keyspace, |map| map.shards_revision >= reply.map_revision);
        if is_current == Some(true) && self.cluster().as_ref() == Some(&reply.cluster) {
            return Ok(());
        }
        self.apply_handshake(Arc::unwrap_or_clone(reply), address, Some(keyspace))
    }

    /// A handshake after a delay, shared by all who ask meanwhile, which bounds the rate of polls. It changes neither
    /// the cache nor the breaker. `None` if the address is malformed.
    pub(crate) fn poll_leaders(&self, address: &str, keyspace: &str) -> Option<Handshake> {
        let node = self.node(address).ok()?;
        Some(node.leader_polls.join(keyspace.to_owned(), || {
            let shards = self.cache.read(keyspace, KeyspaceMap::shard_count).unwrap_or(0);
            let delay = POLL_DELAY * (1 + shards / SHARDS_PER_POLL_DELAY) as u32;
            let handshake = self.handshake(&node, Some(keyspace));
            async move {
                sleep(delay).await;
                handshake.await
            }
        }))
    }

    /// As [`Connection::last_heard`].
    pub(crate) fn last_heard(&self, address: &str) -> Option<Instant> {
        self.known.lock().nodes.get(address)?.last_heard()
    }

    /// Starts a handshake, or joins the one in flight.
    fn handshake(&self, node: &Connection, keyspace: Option<&str>) -> Handshake {
        let time_limit = self.options.connect_timeout;
        node.handshakes.join(keyspace.map(str::to_owned), || {
            let keyspaces = keyspace.map(str::to_owned).into_iter().collect();
            let request = with_timeout(proto::HandshakeRequest { stamp: self.stamp().0, keyspaces }, time_limit);
            let mut kv = node.kv();
            let address = node.address.clone();
            async move {
                match timeout(time_limit, kv.handshake(request)).await {
                    Ok(Ok(reply)) => Ok(Arc::new(reply.into_inner())),
                    Ok(Err(status)) => Err(Failure::from_status(&status, &address)),
                    Err(_elapsed) => Err(Failure::no_answer(&address, time_limit)),
                }
            }
        })
    }

    /// The stream of a connected node, if it supports one.
    pub(crate) async fn stream(
        &self,
        node: &Arc<Connection>,
        time_limit: Duration,
    ) -> Result<Option<Arc<Stream>>, Failure> {
        let stream = node.stream(&self.context, &self.tasks, self.options.connect_timeout);
        match timeout(time_limit, stream).await {
            Ok(stream) => stream,
            Err(_elapsed) => Err(Failure::no_answer(&node.address, time_limit).before_request()),
        }
    }

    /// The watch stream to a node, opened on demand.
    pub(crate) async fn watch_connection(&self, node: &Arc<Connection>) -> Result<Arc<WatchConnection>, Failure> {
        node.watch_connection(&self.options, &self.tasks).await
    }

    /// The cluster's id, once a node has answered.
    pub(crate) fn cluster(&self) -> Option<String> {
        self.known.lock().cluster.clone()
    }

    /// The channel to a node, for the other services.
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, Failure> {
        Ok(self.node(address)?.channel())
    }

    /// Counts a timeout or a broken connection against the node's breaker.
    pub(crate) fn record_failure(&self, address: &str, failure: &Failure, sent_at: Instant) {
        let node = self.known.lock().nodes.get(address).cloned();
        if let Some((node, kind)) = node.zip(failure.breaker_failure()) {
            node.record_failure(kind, sent_at);
            self.may_forward.store(true, Ordering::Relaxed);
        }
    }

    /// Records the failure of an attempt that had less than the usual time. One of these does not open the breaker.
    pub(crate) fn record_cut_short(&self, address: &str, failure: &Failure, sent_at: Instant) {
        let node = self.known.lock().nodes.get(address).cloned();
        if let Some(node) = node
            && failure.breaker_failure().is_some()
        {
            node.record_failure(BreakerFailure::Broken, sent_at);
            self.may_forward.store(true, Ordering::Relaxed);
        }
    }

    /// Another node responded first, while the one at `address` had been waiting for `latency`.
    pub(crate) fn record_overtaken(&self, address: &str, latency: Duration) {
        let node = self.known.lock().nodes.get(address).cloned();
        if let Some(node) = node {
            node.record_overtaken(latency);
        }
    }

    pub(crate) fn health(&self, address: &str) -> Health {
        node_stats(&self.known.lock(), address).health
    }

    /// Makes the listed nodes count as no healthier than stated, and removes earlier hints.
    #[cfg(feature = "internal")]
    pub(crate) fn set_hints(&self, hints: &BTreeMap<&str, Health>) {
        for address in hints.keys() {
            // A node that was never contacted needs an entry to hold its hint. One with a bad address is never tried.
            let _ = self.node(address);
        }
        for (address, node) in &self.known.lock().nodes {
            node.set_hint(hints.get(&**address).copied().unwrap_or_default());
        }
    }

    /// Requires a new handshake with this node, to refresh the map.
    pub(crate) fn reset_handshake(&self, address: &str) {
        let node = self.known.lock().nodes.get(address).cloned();
        if let Some(node) = node {
            node.reset_handshake();
        }
    }

    /// Another node named this one as leader: shortens its cooldown and probes it if due. It may not be among the
    /// cached replicas, which every round probes.
    pub(crate) fn record_leader_hint(&self, address: &str, keyspace: &str) {
        let node = self.known.lock().nodes.get(address).cloned();
        if let Some(node) = node.filter(|node| node.try_start_leader_probe()) {
            self.probe(node, keyspace);
        }
    }

    /// Requires new handshakes with all nodes, to refresh stamps and leaders.
    pub(crate) fn reset_handshakes(&self) {
        for node in self.known.lock().nodes.values() {
            node.reset_handshake();
        }
    }

    /// The nodes to try, in order. Also starts any probes that are due.
    pub(crate) fn round(&self, keyspace: &str, target: &Target, route: Route) -> VecDeque<Address> {
        // The lease table may be in a shard that the caller's map lacks, and any replica forwards to it.
        let nearest = || self.cache.route(keyspace, &self.cache.nearest_target(keyspace, target));
        let shard_route = self.cache.route(keyspace, target).or_else(nearest);
        let nodes = self.known.lock();
        let is_direct = nodes.routing != Routing::Endpoints;
        let shard_route = if is_direct { shard_route } else { None };
        let rotation =
            if is_direct && route == Route::Leader { 0 } else { self.rotation.fetch_add(1, Ordering::Relaxed) };
        let entry_points = entry_points(&nodes);
        let inputs = SelectionInputs {
            leader: shard_route.as_ref().and_then(|shard_route| shard_route.leader.as_ref()),
            replicas: shard_route.as_ref().map_or(&[], |shard_route| &shard_route.replicas),
            endpoints: &entry_points,
            rotation,
            foreign: nodes.zones.avoided(route, &nodes.endpoints),
        };
        let endpoints = if self.may_forward.load(Ordering::Relaxed) { inputs.endpoints } else { &[] };
        let candidates = inputs.replicas.iter().chain(endpoints).filter_map(|address| nodes.nodes.get(address));
        let to_probe: Vec<Arc<Connection>> = candidates.filter(|node| node.try_start_probe()).cloned().collect();
        let round = order(route, &inputs, |address| node_stats(&nodes, address));
        drop(nodes);
        for node in to_probe {
            self.probe(node, keyspace);
        }
        round
    }

    /// The first node of [`ConnectionPool::round`], if all replicas are healthy and its stream is open.
    pub(crate) fn open_stream(&self, shard_route: &ShardRoute, route: Route, now: Instant) -> Option<OpenStream> {
        let known = self.known.lock();
        let stats = |address: &str| known.nodes.get(address).map(|node| node.stats(now)).unwrap_or_default();
        if known.routing == Routing::Endpoints {
            return None;
        }
        let rotation = self.rotation.load(Ordering::Relaxed);
        let leader = shard_route.leader.as_ref();
        let replicas = &*shard_route.replicas;
        let foreign = known.zones.avoided(route, &known.endpoints);
        let inputs = SelectionInputs { leader, replicas, endpoints: &known.endpoints, rotation, foreign };
        let (address, best_latency) = first_of_healthy(route, &inputs, stats)?;
        let node = known.nodes.get(address).filter(|node| node.has_handshake())?;
        let stream = node.ready_stream()??;
        // Only now, or `round` would skip a node without a stream, and so never open one to it.
        self.rotation.fetch_add(usize::from(route != Route::Leader), Ordering::Relaxed);
        Some(OpenStream { stream, node: node.clone(), best_latency })
    }

    /// The lowest recent mean latency among the shard's replicas, or `None` without a sample.
    pub(crate) fn best_latency(&self, keyspace: &str, target: &Target) -> Option<Duration> {
        let shard_route = self.cache.route(keyspace, target)?;
        let known = self.known.lock();
        shard_route.replicas.iter().filter_map(|address| node_stats(&known, address).latency).min()
    }

    /// Checks in the background whether a node is back.
    fn probe(&self, node: Arc<Connection>, keyspace: &str) {
        let handshake = self.handshake(&node, Some(keyspace));
        self.await_as_probe(node, handshake);
    }

    fn await_as_probe(&self, node: Arc<Connection>, handshake: Handshake) {
        self.spawn(async move {
            // An error from the server itself shows that it is up.
            match handshake.await.err().and_then(|failure| failure.breaker_failure()) {
                Some(failure) => node.record_probe(Err(failure)),
                None => node.record_probe(Ok(())),
            }
        });
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Every known address: endpoints first, then members, then replicas.
    pub(crate) fn addresses(&self) -> Vec<Address> {
        let mut all = self.endpoints().to_vec();
        let members: Vec<Address> = self.known.lock().members.values().cloned().collect();
        for address in members.into_iter().chain(self.cache.addresses()) {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        all
    }

    /// The addresses that requests may be sent to.
    pub(crate) fn routable_addresses(&self) -> Vec<Address> {
        let routing = self.known.lock().routing;
        if routing == Routing::Endpoints { self.endpoints().to_vec() } else { self.addresses() }
    }

    /// The routable addresses, with failed and unresponsive nodes last, and otherwise the client's zone first.
    pub(crate) fn routable_addresses_best_first(&self) -> Vec<Address> {
        let mut all = self.routable_addresses();
        let known = self.known.lock();
        let foreign = known.zones.avoided(Route::Any, &known.endpoints);
        all.sort_by_cached_key(|it| (node_stats(&known, it).health.max(Health::Slow), foreign.contains(it)));
        all
    }

    /// The routable addresses, beginning with another at each turn, and with failed and unresponsive nodes last.
    pub(crate) fn routable_addresses_in_turn(&self, turn: usize) -> Vec<Address> {
        let mut all = self.routable_addresses();
        let first = turn.checked_rem(all.len()).unwrap_or(0);
        all.rotate_left(first);
        all.sort_by_key(|address| self.health(address).max(Health::Slow));
        all
    }

    /// Every known address, with poisoned, failed and unresponsive nodes last.
    pub(crate) fn addresses_unresponsive_last(&self) -> Vec<Address> {
        let mut all = self.addresses();
        let mut poisoned = self.known.lock().poisoned.clone();
        poisoned.retain(|_, reported| reported.elapsed() < POISONED_FOR);
        all.sort_by_key(|address| (self.health(address).max(Health::Slow), poisoned.contains_key(address)));
        all
    }

    pub(crate) fn note_poisoned(&self, address: &Address) {
        self.known.lock().poisoned.insert(address.clone(), Instant::now());
    }

    /// Whether the cluster lists this address for a node or replica.
    pub(crate) fn is_member(&self, address: &str) -> bool {
        let is_named = self.known.lock().members.values().any(|known| **known == *address);
        is_named || self.cache.addresses().iter().any(|known| **known == *address)
    }

    fn node(&self, address: &str) -> Result<Arc<Connection>, Failure> {
        let mut known = self.known.lock();
        if let Some(node) = known.nodes.get(address) {
            return Ok(node.clone());
        }
        let endpoint =
            endpoint_of(address).map_err(|refused| Failure::not_sent("ADDRESS", refused.to_string(), Some(address)))?;
        let endpoint = endpoint.http2_keep_alive_interval(KEEP_ALIVE).keep_alive_timeout(KEEP_ALIVE);
        let address = Address::from(address);
        let node = Arc::new(Connection::new(address.clone(), endpoint, known.channels.clone(), &self.options));
        known.nodes.insert(address, node.clone());
        Ok(node)
    }

    fn apply_handshake(
        &self,
        reply: proto::HandshakeReply,
        address: &str,
        requested: Option<&str>,
    ) -> Result<(), Failure> {
        let mut known = self.known.lock();
        if let Some(cluster) = known.cluster.as_ref().filter(|cluster| **cluster != reply.cluster) {
            let text = format!(
                "node {} belongs to cluster {}, the others to {cluster}: give endpoints of one cluster",
                reply.node, reply.cluster
            );
            return Err(Failure::not_sent("WRONG_CLUSTER", text, Some(address)));
        }
        known.cluster = Some(reply.cluster);
        known.zones.update(address, reply.node, &reply.nodes);
        let is_stale = reply.map_revision < known.members_revision;
        known.members_revision = known.members_revision.max(reply.map_revision);
        for node in reply.nodes.iter().filter(|node| !node.address.is_empty()) {
            // An older map may give the address that a node has left.
            if !is_stale || !known.members.contains_key(&NodeId(node.id)) {
                known.members.insert(NodeId(node.id), Address::from(node.address.as_str()));
            }
        }
        drop(known);
        self.cache.update(&reply.keyspaces, reply.map_revision, requested);
        self.observe(Stamp(reply.stamp));
        Ok(())
    }
}

/// The nodes to ask for a shard map: the endpoints, and the other members while every endpoint fails.
fn entry_points(known: &PoolState) -> Cow<'_, [Address]> {
    let mut addresses = Cow::Borrowed(&known.endpoints[..]);
    let has_failed = |address: &Address| node_stats(known, address).health >= Health::Failed;
    if known.routing != Routing::Endpoints && known.endpoints.iter().all(has_failed) {
        addresses.to_mut().extend(known.members.values().cloned());
    }
    addresses
}

fn node_stats(known: &PoolState, address: &str) -> NodeStats {
    known.nodes.get(address).map(|node| node.stats(Instant::now())).unwrap_or_default()
}

/// `host:port`, with or without `http://`.
fn address_of(text: &str) -> Result<String, Refused> {
    let address = text.trim().strip_prefix("http://").unwrap_or(text.trim()).trim_end_matches('/');
    let is_port = |port: &str| port.parse::<u16>().is_ok_and(|port| port > 0);
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && is_port(port) && !address.contains('/') => Ok(address.to_owned()),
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
    fn endpoint_must_be_host_and_port() {
        for good in ["127.0.0.1:7101", "http://node-1:80", " [::1]:7101 ", "a:1/"] {
            assert!(address_of(good).is_ok(), "{good:?}");
        }
        for bad in ["", "a", ":7101", "a:", "a:0", "a:70000", "https://a:1", "a:1/b"] {
            let refused = address_of(bad).unwrap_err().to_string();
            assert!(refused.contains("is not host:port"), "{bad:?}: {refused}");
        }
    }

    #[tokio::test]
    async fn older_map_does_not_replace_the_address_of_a_member() {
        let client = crate::Client::new(["127.0.0.1:1"], Options::default()).unwrap();
        let pool = &client.inner.pool;
        let apply = |map_revision, address: &str| {
            let nodes = vec![proto::Node { id: 2, address: address.to_owned(), ..Default::default() }];
            let reply = proto::HandshakeReply { nodes, map_revision, ..Default::default() };
            pool.apply_handshake(reply, "127.0.0.1:1", None).unwrap();
        };
        apply(9, "127.0.0.1:9");
        apply(7, "127.0.0.1:7");
        assert!(pool.is_member("127.0.0.1:9") && !pool.is_member("127.0.0.1:7"));
        apply(10, "127.0.0.1:10");
        assert!(pool.is_member("127.0.0.1:10") && !pool.is_member("127.0.0.1:9"));
    }
}
