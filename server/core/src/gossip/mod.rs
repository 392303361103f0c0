//! Gossip: advisory liveness and status of the cluster's nodes, built on chitchat.
//!
//! ```text
//!   summary of this node ─▶ chitchat ◀─ encrypted datagrams ─▶ the nodes of the map
//!                              │
//!                              ▼
//!   view: node ─▶ alive? · start count · summary              read by `hints`, the frontend and status
//! ```
//!
//! A supervisor task publishes this node's summary every round, contacts nodes of the map that are not seen alive,
//! follows address changes, and restarts chitchat if it exits.
//!
//! **Invariant.** Consensus and write acknowledgement never depend on gossip. Only a node's latest boot counts; state
//! from earlier boots is ignored.
//!
//! Only summaries are gossiped; maps and rows use the peer connections.

pub mod crypto;
pub mod digest;
mod transport;
mod view;

pub use transport::EncryptedTransport;
pub use view::{Condition, GossipPeer, GossipView, Rank, Summary};

use crate::cluster_key::ClusterKeys;
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, Heartbeat, ProtocolVersion,
    transport::Transport,
};
use kvorum_api::{ClusterId, NodeId, StartCount};
use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};
use tokio::{
    net::{UdpSocket, lookup_host},
    sync::{Notify, watch},
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

/// Interval between gossip rounds.
const ROUND: Duration = Duration::from_millis(500);

/// Minimum interval for contacting silent nodes.
const CONTACT_INTERVAL: Duration = Duration::from_secs(1);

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
    /// For tests: all datagrams are dropped while this file exists.
    pub cut_by: Option<PathBuf>,
}

/// Returns the peer address of each node in the cluster map. Called every round.
pub type PeerAddressesFn = Box<dyn Fn() -> BTreeMap<NodeId, String> + Send + Sync>;

/// Returns this node's current summary. Called every round.
pub type SummaryFn = Box<dyn Fn() -> Summary + Send + Sync>;

/// Shared handle to the latest gossip view. Cheap to clone.
#[derive(Clone, Default)]
pub struct GossipState {
    view: watch::Sender<Arc<GossipView>>,
    announcements: Arc<Notify>,
}

impl GossipState {
    #[must_use]
    pub fn view(&self) -> Arc<GossipView> {
        self.view.borrow().clone()
    }

    /// The view after each round.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<GossipView>> {
        self.view.subscribe()
    }

    /// Sends this node's summary to every other node now, for a process that may end before the next round.
    pub fn announce(&self) {
        self.announcements.notify_one();
    }
}

/// Gossips until dropped.
pub struct Gossip {
    state: GossipState,
    // Dropping it aborts the supervisor, and with it chitchat.
    _task: JoinSet<()>,
}

impl Gossip {
    /// Starts gossiping, and publishes the view in `state`.
    #[must_use]
    pub fn start(
        config: GossipConfig,
        state: GossipState,
        keys: ClusterKeys,
        socket: UdpSocket,
        nodes: PeerAddressesFn,
        summary: SummaryFn,
    ) -> Self {
        let cipher = crypto::GossipCipher::new(keys, config.cluster);
        let transport = EncryptedTransport::new(Arc::new(socket), cipher).cut_by(config.cut_by.clone());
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
struct Supervisor<T> {
    config: GossipConfig,
    transport: T,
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

impl<T: Transport> Supervisor<T> {
    async fn run(self) {
        for restart in 0..u64::MAX {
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
        let mut heard = BTreeMap::new();
        let mut last_contact: Option<Instant> = None;
        let mut contacts: usize = 0;
        loop {
            // Check for termination first: a stopped chitchat has only stale state.
            let is_announcement = tokio::select! {
                biased;
                end = &mut ended => return end.err().map_or_else(|| "it stopped".to_owned(), |error| error.to_string()),
                () = self.state.announcements.notified() => true,
                _ = rounds.tick() => false,
            };
            let summary = (self.summary)();
            let mut chitchat = running.0.chitchat().lock_owned().await;
            publish(&mut chitchat, &summary);
            let nodes = (self.nodes)();
            let view = Arc::new(self.build_view(&chitchat, &nodes, &mut heard));
            drop(chitchat);
            self.state.view.send_replace(view.clone());
            if is_announcement {
                self.contact_nodes(&running.0, &nodes, |_| true).await;
            } else if last_contact.is_none_or(|at| at.elapsed() >= CONTACT_INTERVAL.min(4 * round)) {
                last_contact = Some(Instant::now());
                // This makes first contact, and finds a node whose address has changed.
                let is_silent = |node: NodeId| view.peers.get(&node).is_none_or(|peer| !peer.is_alive);
                self.contact_nodes(&running.0, &nodes, is_silent).await;
                contacts += 1;
                self.contact_by_name(&running.0, &nodes, contacts).await;
            }
        }
    }

    /// `heard` keeps each boot's last heartbeat and when it arrived, from one round to the next.
    fn build_view(
        &self,
        chitchat: &Chitchat,
        nodes: &BTreeMap<NodeId, String>,
        heard: &mut BTreeMap<ChitchatId, (Heartbeat, Instant)>,
    ) -> GossipView {
        let now = Instant::now();
        heard.retain(|id, (heartbeat, _)| chitchat.node_state(id).is_some_and(|state| state.heartbeat() == *heartbeat));
        let live: std::collections::BTreeSet<&ChitchatId> = chitchat.live_nodes().collect();
        let states = chitchat.node_states().iter().filter_map(|(id, state)| {
            let node = NodeId(id.node_id.parse().ok()?);
            let is_alive = live.contains(id);
            let start = StartCount(id.generation_id / RESTARTS_MAX);
            let summary = Summary::read(self.config.node, |name| state.get(name).map(str::to_owned));
            let (_, heard_at) = *heard.entry(id.clone()).or_insert((state.heartbeat(), now));
            let silence = now.duration_since(heard_at);
            Some((node, id.generation_id, GossipPeer { is_alive, silence, start, summary }))
        });
        GossipView::of(states, nodes.keys().copied())
    }

    /// Gossips to one of the nodes that have a name, in rotation. Chitchat itself uses the IP address that a node's
    /// name had when it started, which in a new pod can be that of the previous one.
    async fn contact_by_name(&self, handle: &ChitchatHandle, nodes: &BTreeMap<NodeId, String>, turn: usize) {
        let others = nodes.iter().filter(|(node, _)| **node != self.config.node).map(|(_, address)| address);
        let named: Vec<&String> = others.filter(|address| address.parse::<SocketAddr>().is_err()).collect();
        if let Some(name) = named.get(turn % named.len().max(1))
            && let Ok(Some(address)) = timeout(CONTACT_INTERVAL, resolve(name, self.config.advertised)).await
        {
            // If chitchat has exited, the termination watcher reports it.
            let _ = handle.gossip(address);
        }
    }

    /// Gossips to the chosen nodes of the map.
    async fn contact_nodes(
        &self,
        handle: &ChitchatHandle,
        nodes: &BTreeMap<NodeId, String>,
        is_chosen: impl Fn(NodeId) -> bool,
    ) {
        for (node, address) in nodes {
            if *node != self.config.node
                && is_chosen(*node)
                && let Ok(Some(address)) = timeout(CONTACT_INTERVAL, resolve(address, self.config.advertised)).await
                && handle.gossip(address).is_err()
            {
                // Chitchat has exited; the termination watcher reports it.
                return;
            }
        }
    }
}

/// Replaces this node's state. Chitchat sends only the keys that changed.
fn publish(chitchat: &mut Chitchat, summary: &Summary) {
    let pairs = summary.to_pairs();
    let state = chitchat.self_node_state();
    let names = state.key_values().map(|(name, _)| name.to_owned());
    let obsolete: Vec<String> = names.filter(|name| !pairs.contains_key(name)).collect();
    for name in obsolete {
        state.delete(&name);
    }
    for (name, value) in pairs {
        state.set(name, value);
    }
}

/// The socket address of a `host:port`, preferably one that a socket bound to `local` can reach.
pub async fn resolve(address: &str, local: SocketAddr) -> Option<SocketAddr> {
    match address.parse() {
        Ok(address) => Some(address),
        Err(_) => lookup_host(address).await.ok()?.min_by_key(|found| found.is_ipv4() != local.is_ipv4()),
    }
}

#[cfg(test)]
mod scale_tests;
#[cfg(test)]
mod tests;
