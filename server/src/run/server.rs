//! The composition root: builds and owns the components of a running server.
//!
//! ```text
//!   engine, journal ─▶ Node ─┬─▶ routing table ──▶ listeners
//!                            ├─▶ cached cluster map on disk
//!                            ├─▶ gossip ──▶ hints
//!                            └─▶ join handler
//! ```
//!
//! **Invariant.** Every task spawned here is aborted when the `Server` is dropped.

use super::{allocator, listen::ListenerGroup};
use crate::run::startup::{Fatal, StartupInfo, node_config::node_config, random_number};
use kvorum_api::{AdminError, Effect, Mode, feature::FEATURE_VERSION_MIN};
use kvorum_consensus::{
    Clock, Env, Node,
    metadata::{ClusterMap, ClusterVersion, MetadataCommand, build_too_old},
};
use kvorum_server_core::{
    access::{Access, Resource},
    config::{self, Config},
    datadir::{
        disk_monitor::DiskMonitor,
        identity::DataDirectory,
        map_file::{self, MapFile},
        storage::Storage,
    },
    frontend::{Frontend, FrontendParts, forward::Forwarder, router::Router},
    gossip::{self, Gossip, GossipConfig},
    memory::MemoryLimit,
    peer::{
        join::{AddNodeFn, JoinHandler, JoinRequest},
        transport::TcpTransport,
    },
    services::{
        ServerContext, bounds,
        events::{self, NodeObserver},
        hints, index,
        query::Queries,
        readiness::{Readiness, Reasons},
        sinks::Sinks,
        watch::Watches,
    },
    tls::PeerTls,
};
use kvorum_storage::{Blocking, cp_shard::FEATURE_VERSION};
use metrics_exporter_prometheus::PrometheusHandle;
use std::{sync::Arc, time::Duration};
use tokio::{
    net::UdpSocket,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tonic_health::{ServingStatus, server::HealthReporter};

/// Maximum jobs queued for the blocking pool.
const BLOCKING_QUEUE_MAX: usize = 1_024;

/// Interval between checks of readiness and of fatal conditions.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of the metadata join command, and again of the wait until the local map shows the new node.
const JOIN_TIMEOUT: Duration = Duration::from_secs(4);

/// Poll interval while waiting for requests in flight to finish.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A running server.
pub struct Server {
    context: Arc<ServerContext>,
    pub join_handler: Arc<JoinHandler>,
    // Held so that their tasks stop on drop.
    _gossip: Gossip,
    _tasks: JoinSet<()>,
}

/// What the process has set up before the node's identity is known.
pub struct Host<'a> {
    pub directory: &'a DataDirectory,
    pub disk: Arc<DiskMonitor>,
    pub gossip_port: UdpSocket,
    pub clock: Clock,
    pub recorder: PrometheusHandle,
    pub sinks: Sinks,
}

impl Server {
    /// Opens storage, starts the node and builds the routing table. The caller starts the listeners.
    ///
    /// # Errors
    /// A message that states what to correct.
    pub async fn build(config: Config, startup: StartupInfo, host: Host<'_>) -> Result<Server, Fatal> {
        let Host { directory, disk, gossip_port, clock, recorder, sinks } = host;
        let identity = &startup.identity;
        if let Some(why) = startup.map.as_ref().and_then(too_old) {
            return Err(Fatal::of(why));
        }
        let storage = Storage::open(&config, directory, startup.map.as_ref());
        let storage = storage.map_err(|error| Fatal::of(disk.explain(&error)))?;
        let listed = config.initial_members.iter().map(|member| (member.id, member.peer.clone()));
        let cluster_keys = startup.keys.clone();
        let peer_tls = &startup.tls.peer;
        let transport = TcpTransport::new(identity.cluster, listed.collect(), startup.seeds.clone(), peer_tls.clone());
        let routes = transport.routes();
        let env = Env {
            engine: storage.engine,
            journal: storage.journal,
            transport: Arc::new(transport),
            clock,
            blocking: Blocking::pool(config.storage.blocking_threads, BLOCKING_QUEUE_MAX),
            idle_probe: kvorum_server_core::os::cpu_idle::idle_probe(),
            seed: random_number()? as u64,
        };
        let node_config = node_config(&config, &startup)?;
        let indexing = index::indexing(random_number()?);
        let node = Node::start_with_indexing(env.clone(), node_config, indexing).await.map_err(Fatal::of)?;
        index::serve_progress(&node);
        bounds::serve_usage(&node);
        node.load().measure_cpu_with(kvorum_server_core::os::process::cpu_time_per_core());
        let env = Env { clock: node.clock(), ..env };
        let local_node = node.clone();
        let router = Router::new(identity.node, Arc::new(move |shard| local_node.replicator(shard)));
        router.update(&node.map());
        let keys = cluster_keys.clone();
        let access = Access::new(&config, &node, identity.node, env.clock.clone(), Box::new(move || keys.accepted()));
        let parts = FrontendParts {
            background: env.blocking.background(),
            access: access.map_err(Fatal::of)?,
            router,
            node,
            forwarder: Forwarder::new(identity.node, &config).with_connector(routes.connector()),
            cluster: identity.cluster,
            id: identity.node,
        };
        let frontend = Frontend::new(&config, parts);
        bounds::serve_lookups(&frontend);
        let gossip = gossip(&config, &startup, &frontend, gossip_port).await;
        let mut tasks = JoinSet::new();
        tasks.spawn(routes.clone().maintain(identity.node, frontend.node.liveness().clone()));
        hints::spawn_all(&frontend, &mut tasks);
        let map_file = MapFile::of(directory.files(), identity.cluster);
        tasks.spawn(map_file::persist_updates(map_file, frontend.node.watch_map(), env.blocking.clone()));
        spawn_map_followers(&frontend, &env, peer_tls, &mut tasks);
        tasks.spawn(frontend.memory.clone().close_slow_connections());
        if let Some(bytes_max) = config.limits.memory {
            MemoryLimit::enforce(&frontend.memory, bytes_max, allocator::release_freed).map_err(Fatal::of)?;
        }
        let sinks = Arc::new(sinks);
        tasks.spawn(run_sinks(sinks.clone(), frontend.clone()));
        tasks.spawn(sinks.clone().count_dead_letters(frontend.clone()));
        let queries = Arc::new(Queries::new(config.query, &env, frontend.clone()).map_err(Fatal::of)?);
        tasks.spawn(queries.clone().maintain_mirrors());
        let join_handler = JoinHandler::new(cluster_keys.clone(), identity.cluster, add_node_fn(frontend.node.clone()));
        let readiness = Readiness::new(frontend.clone(), env.journal.clone(), startup.tls.client.clone());
        tasks.spawn(readiness.clone().follow_catch_up());
        let context = Arc::new(ServerContext {
            readiness,
            sinks,
            queries,
            config,
            recorder,
            watches: Watches::new(frontend.clone()),
            events: events::spawn_all(&frontend, routes.connector(), &mut tasks),
            frontend,
            journal: env.journal.clone(),
            engine: env.engine.clone(),
            blocking: env.blocking.clone(),
            start: identity.start,
            started: Instant::now(),
        });
        // Check the disk before serving, so that a node started on a full disk accepts no new data.
        disk.check(&env, &context.frontend.node).await;
        tasks.spawn(disk.run(env, context.frontend.node.clone()));
        Ok(Server { context, join_handler: Arc::new(join_handler), _gossip: gossip, _tasks: tasks })
    }

    /// Keeps the gRPC health status current. Returns the reason when the node must stop: its peers refused it, or its
    /// build is too old.
    pub async fn monitor(&self, health: &HealthReporter, recorder: &PrometheusHandle) -> String {
        let mut drift_checked = false;
        let mut readiness = self.context.readiness.subscribe();
        let mut observer = NodeObserver::new(self.context.frontend.id, self.context.start);
        loop {
            let status = self.context.frontend.node.status();
            if let Some(why) = status.refused.clone().or_else(|| too_old(&self.context.frontend.node.map())) {
                return why;
            }
            self.warn_about_drift(&mut drift_checked);
            self.context.events.add(observer.observe(&self.context.frontend.node, &status));
            self.context.readiness.check(&status);
            let reasons = readiness.borrow_and_update().clone();
            set_serving_status(health, &reasons).await;
            recorder.run_upkeep();
            let _ = timeout(MONITOR_INTERVAL, readiness.changed()).await;
        }
    }

    /// Once per start, as soon as there is a map, warns about configured keyspace settings that the map overrides.
    fn warn_about_drift(&self, drift_checked: &mut bool) {
        let map = self.context.frontend.node.map();
        if *drift_checked || map.revision == 0 {
            return;
        }
        *drift_checked = true;
        for why in config::differences(&self.context.config, &map) {
            tracing::warn!(%why, "[[keyspaces]] differs from the cluster map and is ignored");
        }
    }

    /// Graceful shutdown: finishes requests, transfers leadership, stops the listeners and then the node.
    pub async fn shutdown(&self, health: &HealthReporter, mut adapter_ports: ListenerGroup, mut ports: ListenerGroup) {
        let drain_timeout = self.context.config.limits.drain_timeout;
        let deadline = Instant::now() + drain_timeout;
        tracing::info!(timeout_ms = drain_timeout.as_millis() as u64, "draining");
        self.context.readiness.announce_stop();
        let reasons = self.context.readiness.check(&self.context.frontend.node.status());
        set_serving_status(health, &reasons).await;
        // HTTP and Redis clients take DRAINING for an error, so they are sent away while the node still serves.
        adapter_ports.stop_by(Instant::now() + drain_timeout / 4).await;
        self.context.frontend.drain();
        self.context.frontend.gossip.announce();
        // Writes in flight finish in milliseconds; waiting for them first spares their clients an unknown outcome.
        self.finish_requests(Instant::now() + drain_timeout / 4).await;
        if self.context.frontend.router.table().map.nodes.len() > 1 {
            // An up-to-date follower takes over within one election; if there is none, waiting longer does not help.
            let transfer_timeout =
                (2 * self.context.config.raft.election_max).min(deadline.duration_since(Instant::now()));
            self.context.frontend.node.drain(transfer_timeout).await;
        }
        self.finish_requests(deadline).await;
        let have_ports_ended = ports.stop_by(deadline).await;
        if !adapter_ports.stop_by(deadline).await || !have_ports_ended {
            tracing::warn!("requests were cut off: the drain took longer than limits.drain_timeout");
        }
        self.context.frontend.node.stop().await;
        tracing::info!("node stopped");
    }

    /// Stops without transferring leadership, for a node that must not keep running.
    pub async fn stop_immediately(&self) {
        self.context.frontend.node.stop().await;
    }

    /// The state shared with the listeners.
    #[must_use]
    pub fn context(&self) -> Arc<ServerContext> {
        self.context.clone()
    }

    async fn finish_requests(&self, deadline: Instant) {
        let frontend = &self.context.frontend;
        while frontend.admission.used(Resource::Requests) + frontend.forwarder.in_flight() > 0
            && Instant::now() < deadline
        {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}

/// Returns the reason if this build does not support the cluster's feature version and so would apply entries
/// differently.
fn too_old(map: &ClusterMap) -> Option<String> {
    build_too_old(map, ClusterVersion(FEATURE_VERSION))
}

async fn set_serving_status(health: &HealthReporter, reasons: &Reasons) {
    for (service, mode) in [("", Mode::Cp), ("kv.v1.Kv", Mode::Cp), ("ap", Mode::Ap)] {
        let status = if reasons.of(mode).is_empty() { ServingStatus::Serving } else { ServingStatus::NotServing };
        health.set_service_status(service, status).await;
    }
}

/// Starts the tasks that keep routing, access control, peer connections and the row cache in step with the cluster map.
fn spawn_map_followers(frontend: &Arc<Frontend>, env: &Env, peer_tls: &PeerTls, tasks: &mut JoinSet<()>) {
    let node = &frontend.node;
    tasks.spawn(follow_map(frontend.clone(), peer_tls.clone()));
    tasks.spawn(frontend.access.clone().confirm_map(node.clone()));
    tasks.spawn(frontend.access.clone().count_keyspace_bytes(node.clone()));
    tasks.spawn(kvorum_server_core::services::row_cache::follow_policies(
        env.engine.clone(),
        env.blocking.clone(),
        node.watch_map(),
    ));
}

/// Rebuilds the routing table whenever the cluster map changes, and ends the connections that the map rules out.
async fn follow_map(frontend: Arc<Frontend>, tls: PeerTls) {
    let mut maps = frontend.node.metadata().watch_routing();
    maps.mark_changed();
    while maps.changed().await.is_ok() {
        let map = Arc::clone(&maps.borrow_and_update());
        frontend.router.update(&map);
        tls.set_map(map);
    }
}

/// Delivers to the sinks once the cluster has the minimum feature version. Before that it refuses their dead letters.
async fn run_sinks(sinks: Arc<Sinks>, frontend: Arc<Frontend>) {
    let mut maps = frontend.node.watch_map();
    let has_version = maps.wait_for(|map| map.feature_version.0 >= FEATURE_VERSION_MIN).await.is_ok();
    if has_version {
        sinks.run(frontend).await;
    }
}

/// Returns the join callback: it adds the node through the metadata service and returns a map that includes it.
fn add_node_fn(node: Arc<Node>) -> AddNodeFn {
    Box::new(move |request: JoinRequest| {
        let node = node.clone();
        Box::pin(async move {
            let JoinRequest { directory, client, peer, zone } = request;
            let command = MetadataCommand::Join { directory, client, peer, zone };
            let reply = node.change_metadata(command, JOIN_TIMEOUT).await?;
            let unknown = |why: &str| AdminError::Unavailable { why: why.to_owned(), effect: Effect::Unknown };
            let node_id = reply.node.ok_or_else(|| unknown("the metadata service returned no node id"))?;
            let mut maps = node.watch_map();
            let updated = timeout(JOIN_TIMEOUT, maps.wait_for(|map| map.nodes.contains_key(&node_id))).await;
            match updated {
                Ok(Ok(map)) => Ok((node_id, map.encode())),
                _ => Err(unknown("the local cluster map does not include the new node yet")),
            }
        })
    })
}

async fn gossip(config: &Config, startup: &StartupInfo, frontend: &Arc<Frontend>, port: UdpSocket) -> Gossip {
    let identity = &startup.identity;
    let listen_peer = config.node.listen_peer;
    let gossip = GossipConfig {
        cluster: identity.cluster,
        node: identity.node,
        start: identity.start,
        advertised: gossip::resolve(&startup.peer, listen_peer).await.unwrap_or(listen_peer),
        round: None,
        cut_by: config.fault.gossip_cut_by.clone(),
    };
    let maps = frontend.node.watch_map();
    let nodes = move || {
        let map = maps.borrow();
        map.nodes.values().map(|row| (row.node, row.peer.clone())).collect()
    };
    let summary = hints::summary_fn(frontend.clone(), config.node.zone.clone());
    Gossip::start(gossip, frontend.gossip.clone(), startup.keys.clone(), port, Box::new(nodes), summary)
}
