//! # Gossip: who is there, as a hint
//!
//! ```text
//!   summary of this node ─▶ chitchat ◀─ sealed datagrams ─▶ the nodes of the map
//!                              │
//!                              ▼
//!   board: node ─▶ alive? · which life · summary              for people, status and hints
//! ```
//!
//! A task looks after chitchat's: it tells the summary when it changed, at most once a second, calls on nodes of the
//! map that are not heard, follows the map's addresses, and starts chitchat again if it ended.
//!
//! **Invariant.** Nothing that agrees or acknowledges looks at the board (invariant 7 of ARCHITECTURE.md). A node is
//! judged by its newest life: what an older one is said to do counts for nothing.
//!
//! **Deliberately absent.** Anything larger than a summary: maps, positions and digests travel on the lanes.

pub mod seal;
mod transport;
mod view;

pub use transport::EncryptedTransport;
pub use view::{GossipPeer, GossipView, Summary};

use crate::cluster_key::ClusterKey;
use arc_swap::ArcSwap;
use chitchat::{Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion};
use kvorum_api::{ClusterId, NodeId, StartCount};
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    net::{UdpSocket, lookup_host},
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep},
};

/// Between two rounds.
const ROUND: Duration = Duration::from_secs(1);

/// How often a changed summary is told, and nodes that are not heard are called on: each change travels to every node.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// Silence of this many mean intervals between heartbeats is death.
const PHI_MAX: f64 = 8.0;

/// How long the dead are remembered.
const DEAD_NODE_GRACE_PERIOD: Duration = Duration::from_secs(3_600);

/// Before chitchat is started again after it ended by itself.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Restarts of chitchat within one life of the process that its number tells apart.
const RESTARTS_MAX: u64 = 1 << 16;

/// Who gossips, and with whom.
pub struct GossipConfig {
    /// The cluster.
    pub cluster: ClusterId,
    /// This node.
    pub node: NodeId,
    /// Which of its lives this is.
    pub start: StartCount,
    /// Where the others reach it.
    pub advertised: SocketAddr,
    /// Between two rounds; `None` = as usual.
    pub round: Option<Duration>,
}

/// Peer addresses of the nodes of the map, by node; asked again and again.
pub type PeerAddressesFn = Box<dyn Fn() -> BTreeMap<NodeId, String> + Send + Sync>;

/// What this node says of itself; asked again and again.
pub type SummaryFn = Box<dyn Fn() -> Summary + Send + Sync>;

/// Where the newest view hangs. Cheap to clone.
#[derive(Clone, Default)]
pub struct GossipState(Arc<ArcSwap<GossipView>>);

impl GossipState {
    /// What gossip says now.
    #[must_use]
    pub fn view(&self) -> Arc<GossipView> {
        self.0.load_full()
    }
}

/// Gossips until dropped.
pub struct Gossip {
    state: GossipState,
    // Aborted when dropped, and the chitchat it holds with it.
    _task: JoinSet<()>,
}

impl Gossip {
    /// Begins.
    #[must_use]
    pub fn start(
        config: GossipConfig,
        key: &ClusterKey,
        socket: UdpSocket,
        nodes: PeerAddressesFn,
        summary: SummaryFn,
    ) -> Self {
        let transport = EncryptedTransport::new(Arc::new(socket), seal::GossipCipher::new(key, config.cluster));
        let state = GossipState::default();
        let supervisor = Supervisor { config, transport, nodes, summary, state: state.clone() };
        let mut task = JoinSet::new();
        task.spawn(supervisor.run());
        Gossip { state, _task: task }
    }

    /// Where its view hangs.
    #[must_use]
    pub fn state(&self) -> GossipState {
        self.state.clone()
    }
}

/// Looks after chitchat.
struct Supervisor {
    config: GossipConfig,
    transport: EncryptedTransport,
    nodes: PeerAddressesFn,
    summary: SummaryFn,
    state: GossipState,
}

/// Stops chitchat's task when it is let go.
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
                    tracing::warn!(%why, "gossip ended by itself and is started again");
                }
                Err(error) => tracing::warn!(%error, "gossip cannot start and tries again"),
            }
            sleep(RESTART_PAUSE).await;
        }
    }

    fn settings(&self, restart: u64) -> ChitchatConfig {
        let GossipConfig { cluster, node, start, advertised, .. } = &self.config;
        let round = self.config.round.unwrap_or(ROUND);
        // A restarted chitchat counts its heartbeats from 0: without a number of its own it would be taken for dead.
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

    /// Until chitchat ends, which it does not do in order.
    async fn supervise(&self, running: ChitchatGuard) -> String {
        let ended = running.0.termination_watcher();
        tokio::pin!(ended);
        let round = self.config.round.unwrap_or(ROUND);
        let mut rounds = interval(round);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut published: Option<(Summary, Instant)> = None;
        let mut last_contact: Option<Instant> = None;
        loop {
            // The end first: a chitchat that is gone shows nothing new.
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

    /// Calls on every node of the map that is not heard: that is how the first contact is made, and how a node is found
    /// again that has another address now.
    async fn contact_silent_nodes(&self, handle: &ChitchatHandle, nodes: &BTreeMap<NodeId, String>, view: &GossipView) {
        let silent = |node: &NodeId| view.peers.get(node).is_none_or(|peer| !peer.is_alive);
        for (_, address) in nodes.iter().filter(|(node, _)| **node != self.config.node && silent(node)) {
            if let Some(address) = resolve(address, self.config.advertised).await
                && handle.gossip(address).is_err()
            {
                // It ended: the watcher says so next.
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
/// One sentence that names the port.
pub async fn bind(address: SocketAddr) -> Result<UdpSocket, String> {
    UdpSocket::bind(address).await.map_err(|error| match error.kind() {
        std::io::ErrorKind::AddrInUse => format!(
            "cannot gossip on {address} (UDP): the port is in use, stop who has it or choose another node.listen_peer"
        ),
        _ => format!("cannot gossip on {address} (UDP, node.listen_peer): {error}"),
    })
}

#[cfg(test)]
mod tests;
