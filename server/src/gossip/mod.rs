//! Gossip: advisory liveness and status of the cluster's nodes, built on chitchat.
//!
//! ```text
//!   summary of this node ─▶ chitchat ◀─ encrypted datagrams ─▶ the nodes of the map
//!                              │
//!                              ▼
//!   view: node ─▶ alive? · start count · summary              for status output and routing hints
//! ```
//!
//! A supervisor task publishes this node's summary when it changes (at most once a second), contacts nodes of the map
//! that are not seen alive, follows address changes, and restarts chitchat if it exits.
//!
//! **Invariant.** Consensus and write acknowledgement never depend on gossip. Only a node's latest boot counts; state
//! from earlier boots is ignored.
//!
//! Only summaries are gossiped; maps, log positions and digests use the peer connections.

pub mod crypto;
mod transport;
mod view;

pub use transport::EncryptedTransport;
pub use view::{GossipPeer, GossipView, Summary};

use crate::{cluster_key::ClusterKeys, listen::ListenError};
use arc_swap::ArcSwap;
use chitchat::{Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion};
use kvorum_api::{ClusterId, NodeId, StartCount};
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    net::{UdpSocket, lookup_host},
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

/// Interval between gossip rounds.
const ROUND: Duration = Duration::from_secs(1);

/// Minimum interval for publishing a changed summary (each change is sent to every node) and for contacting silent
/// nodes.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// Phi accrual threshold: a node is dead after this many mean heartbeat intervals without one.
const PHI_MAX: f64 = 8.0;

/// How long the state of a dead node is kept.
const DEAD_NODE_GRACE_PERIOD: Duration = Duration::from_secs(3_600);

/// Delay before chitchat is restarted.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Number of chitchat restarts per boot that the generation id can distinguish.
const RESTARTS_MAX: u64 = 1 << 16;

/// Gossip settings of one node.
pub struct GossipConfig {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub start: StartCount,
    /// The address at which peers reach this node.
    pub advertised: SocketAddr,
    /// Interval between rounds; `None` uses the default.
    pub round: Option<Duration>,
}

/// Returns the peer address of each node in the cluster map. Called every round.
pub type PeerAddressesFn = Box<dyn Fn() -> BTreeMap<NodeId, String> + Send + Sync>;

/// Returns this node's current summary. Called every round.
pub type SummaryFn = Box<dyn Fn() -> Summary + Send + Sync>;

/// Shared handle to the latest gossip view. Cheap to clone.
#[derive(Clone, Default)]
pub struct GossipState(Arc<ArcSwap<GossipView>>);

impl GossipState {
    #[must_use]
    pub fn view(&self) -> Arc<GossipView> {
        self.0.load_full()
    }
}

/// Gossips until dropped.
pub struct Gossip {
    state: GossipState,
    // Dropping it aborts the supervisor, and with it chitchat.
    _task: JoinSet<()>,
}

impl Gossip {
    #[must_use]
    pub fn start(
        config: GossipConfig,
        keys: ClusterKeys,
        socket: UdpSocket,
        nodes: PeerAddressesFn,
        summary: SummaryFn,
    ) -> Self {
        let transport = EncryptedTransport::new(Arc::new(socket), crypto::GossipCipher::new(keys, config.cluster));
        let state = GossipState::default();
        let supervisor = Supervisor { config, transport, nodes, summary, state: state.clone() };
        let mut task = JoinSet::new();
        task.spawn(supervisor.run());
        Gossip { state, _task: task }
    }

    #[must_use]
    pub fn state(&self) -> GossipState {
        self.state.clone()
    }
}

/// Drives chitchat and restarts it when it exits.
struct Supervisor {
    config: GossipConfig,
    transport: EncryptedTransport,
    nodes: PeerAddressesFn,
    summary: SummaryFn,
    state: GossipState,
}

/// Aborts chitchat's task on drop.
struct ChitchatGuard(ChitchatHandle);

impl Drop for ChitchatGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Supervisor {
    async fn run(self) {
        for restart in 0.. {
            match chitchat::spawn_chitchat(self.settings(restart), Vec::new(), &self.transport).await {
                Ok(handle) => {
                    let why = self.supervise(ChitchatGuard(handle)).await;
                    tracing::warn!(%why, "gossip stopped unexpectedly; restarting it");
                }
                Err(error) => tracing::warn!(%error, "cannot start gossip; retrying"),
            }
            sleep(RESTART_PAUSE).await;
        }
    }

    fn settings(&self, restart: u64) -> ChitchatConfig {
        let GossipConfig { cluster, node, start, advertised, .. } = &self.config;
        let round = self.config.round.unwrap_or(ROUND);
        // A restarted chitchat counts heartbeats from 0, so it needs a new generation or peers would consider it dead.
        let generation = start.0 * RESTARTS_MAX + restart.min(RESTARTS_MAX - 1);
        ChitchatConfig {
            chitchat_id: ChitchatId::new(node.to_string(), generation, *advertised),
            cluster_id: cluster.to_string(),
            gossip_interval: round,
            listen_addr: *advertised,
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig {
                phi_threshold: PHI_MAX,
                sampling_window_size: 1_000,
                max_interval: 10 * round,
                initial_interval: 2 * round,
                dead_node_grace_period: DEAD_NODE_GRACE_PERIOD,
            },
            marked_for_deletion_grace_period: DEAD_NODE_GRACE_PERIOD,
            catchup_callback: None,
            extra_liveness_predicate: None,
            protocol_version: ProtocolVersion::V1,
        }
    }

    /// Runs until chitchat exits, which only happens on failure, and returns the reason.
    async fn supervise(&self, running: ChitchatGuard) -> String {
        let ended = running.0.termination_watcher();
        tokio::pin!(ended);
        let round = self.config.round.unwrap_or(ROUND);
        let mut rounds = interval(round);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut published: Option<(Summary, Instant)> = None;
        let (mut last_contact, mut contacts): (Option<Instant>, usize) = (None, 0);
        loop {
            // Check for termination first: a stopped chitchat has only stale state.
            tokio::select! {
                biased;
                end = &mut ended => return end.err().map_or_else(|| "it stopped".to_owned(), |error| error.to_string()),
                _ = rounds.tick() => {}
            }
            let summary = (self.summary)();
            let is_due = |at: Instant| at.elapsed() >= PUBLISH_INTERVAL.min(4 * round);
            let should_publish = published.as_ref().is_none_or(|(before, at)| *before != summary && is_due(*at));
            let mut chitchat = running.0.chitchat().lock_owned().await;
            if should_publish {
                summary.write(|name, value| chitchat.self_node_state().set(name, value));
                published = Some((summary, Instant::now()));
            }
            let nodes = (self.nodes)();
            let view = self.build_view(&chitchat, &nodes);
            drop(chitchat);
            if last_contact.is_none_or(is_due) {
                last_contact = Some(Instant::now());
                self.contact_silent_nodes(&running.0, &nodes, &view).await;
                contacts += 1;
                self.contact_by_name(&running.0, &nodes, contacts).await;
            }
            self.state.0.store(Arc::new(view));
        }
    }

    fn build_view(&self, chitchat: &Chitchat, nodes: &BTreeMap<NodeId, String>) -> GossipView {
        let live: std::collections::BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();
        let states = chitchat.node_states().iter().filter_map(|(id, state)| {
            let node = NodeId(id.node_id.parse().ok()?);
            let is_alive = live.contains(id);
            let start = StartCount(id.generation_id / RESTARTS_MAX);
            let summary = Summary::read(|name| state.get(name).map(str::to_owned));
            Some((node, id.generation_id, GossipPeer { is_alive, start, summary }))
        });
        GossipView::of(states, nodes.keys().copied())
    }

    /// Gossips to one of the nodes that have a name, in rotation. Chitchat itself uses the IP address that a node's
    /// name had when it started, which in a new pod can be that of the previous one.
    async fn contact_by_name(&self, handle: &ChitchatHandle, nodes: &BTreeMap<NodeId, String>, turn: usize) {
        let others = nodes.iter().filter(|(node, _)| **node != self.config.node).map(|(_, address)| address);
        let named: Vec<&String> = others.filter(|address| address.parse::<SocketAddr>().is_err()).collect();
        if let Some(name) = named.get(turn % named.len().max(1))
            && let Ok(Some(address)) = timeout(ROUND, resolve(name, self.config.advertised)).await
        {
            // If chitchat has exited, the termination watcher reports it.
            let _ = handle.gossip(address);
        }
    }

    /// Gossips to every node of the map that is not seen alive. This makes first contact, and finds a node whose
    /// address has changed.
    async fn contact_silent_nodes(&self, handle: &ChitchatHandle, nodes: &BTreeMap<NodeId, String>, view: &GossipView) {
        let silent = |node: &NodeId| view.peers.get(node).is_none_or(|peer| !peer.is_alive);
        for (_, address) in nodes.iter().filter(|(node, _)| **node != self.config.node && silent(node)) {
            if let Some(address) = resolve(address, self.config.advertised).await
                && handle.gossip(address).is_err()
            {
                // Chitchat has exited; the termination watcher reports it.
                return;
            }
        }
    }
}

/// The socket address of a `host:port`, preferably one that a socket bound to `local` can reach.
pub async fn resolve(address: &str, local: SocketAddr) -> Option<SocketAddr> {
    match address.parse() {
        Ok(address) => Some(address),
        Err(_) => lookup_host(address).await.ok()?.min_by_key(|found| found.is_ipv4() != local.is_ipv4()),
    }
}

/// Binds the port gossip uses.
///
/// # Errors
/// A message that names the address.
pub async fn bind(address: SocketAddr) -> Result<UdpSocket, ListenError> {
    UdpSocket::bind(address).await.map_err(|error| match error.kind() {
        std::io::ErrorKind::AddrInUse => ListenError::GossipPortInUse(address),
        _ => ListenError::GossipBind { address, error },
    })
}

#[cfg(test)]
mod tests;
