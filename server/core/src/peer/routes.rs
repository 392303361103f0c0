//! Routing around broken links: chooses the relay through which this node connects to one that it cannot reach.
//!
//! ```text
//!   direct ── lost; answers through a relay, and after that still not directly ──▶ relayed
//!      ▲                                                                              │
//!      └────── answers three direct probes in a row, or the relay fails as well ──────┘
//! ```
//!
//! The lanes and the embedded client follow the route, so it serves every kind of request. Probes run in the
//! background, so a dead node delays no call.
//!
//! **Invariant.** A change of route ends the connections that took the old one.

use super::{
    tcp,
    transport::CONNECT_TIMEOUT,
    tunnel::{self, Port},
};
use crate::{
    connection::{Connection, Revocation},
    tls::{PeerIdentity, PeerTls, Sessions},
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvorum_api::NodeId;
use kvorum_client::{Connector, Io};
use kvorum_consensus::net::liveness::Liveness;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};
use tokio::time::{sleep, timeout};

const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Three round trips: TCP, TLS, and the peer's acceptance of the lane.
pub(super) const DIRECT_TIMEOUT: Duration = CONNECT_TIMEOUT.saturating_mul(3);
pub(super) const RELAYED_TIMEOUT: Duration = DIRECT_TIMEOUT.saturating_mul(2);

/// How many direct probes in a row must succeed before a link counts as healed.
const HEALED_PROBES: u32 = 3;

/// How many relays are probed at a time.
const CANDIDATES_MAX: usize = 2;

/// How this node connects to each of the others.
pub struct Routes {
    tls: PeerTls,
    state: Mutex<State>,
}

struct State {
    /// The relay of each target that has one.
    relays: BTreeMap<NodeId, NodeId>,
    /// The open connections, each with its target.
    connections: Sessions<NodeId>,
}

impl Routes {
    pub(super) fn new(tls: PeerTls) -> Arc<Self> {
        Arc::new(Routes { tls, state: Mutex::new(State { relays: BTreeMap::new(), connections: Sessions::new() }) })
    }

    pub(super) fn relayed_nodes(&self) -> Vec<NodeId> {
        self.state.lock().relays.keys().copied().collect()
    }

    /// The relay for a new connection to `target`, if it needs one, and what ends it when the route changes.
    pub(super) fn choose(&self, target: NodeId) -> (Option<NodeId>, Arc<Revocation>) {
        let mut state = self.state.lock();
        (state.relays.get(&target).copied(), state.connections.add(target))
    }

    /// How the embedded client reaches the client ports of other nodes.
    #[must_use]
    pub fn connector(self: &Arc<Self>) -> Connector {
        let routes = self.clone();
        Connector::new(move |address| Box::pin(routes.clone().connect_client(address)))
    }

    async fn connect_client(self: Arc<Self>, address: String) -> io::Result<Box<dyn Io>> {
        let target = self.tls.map().nodes.values().find(|row| row.client == address).map(|row| row.node);
        let direct = self.tls.connector();
        let Some(target) = target else { return direct.connect(address).await };
        let (relay, revocation) = self.choose(target);
        let socket = match relay {
            Some(relay) => Box::new(Box::pin(tunnel::open(&self.tls, relay, target, Port::Client)).await?),
            None => direct.connect(address).await?,
        };
        Ok(Box::new(Connection::new(socket, ()).with_revocation(revocation)))
    }

    /// Keeps the routes of the node `me` current. Runs until aborted.
    pub async fn maintain(self: Arc<Self>, me: NodeId, liveness: Arc<Liveness>) {
        let mut targets = BTreeSet::new();
        let mut searches = FuturesUnordered::new();
        loop {
            let map = self.tls.map();
            for node in map.nodes.keys().copied() {
                if liveness.is_lost(node) && targets.insert(node) {
                    searches.push(self.route_around(me, node, &liveness));
                }
            }
            tokio::select! {
                biased;
                Some(target) = searches.next() => {
                    targets.remove(&target);
                }
                () = sleep(PROBE_INTERVAL) => {}
            }
        }
    }

    /// Looks for a relay and uses it, until `target` answers directly or has left the cluster. Returns `target`.
    async fn route_around(&self, me: NodeId, target: NodeId, liveness: &Liveness) -> NodeId {
        let mut turn = me.0 as usize;
        while liveness.is_lost(target) && self.tls.map().nodes.contains_key(&target) {
            let relayed = self.relayed_nodes();
            let mut candidates: Vec<NodeId> = self.tls.map().nodes.keys().copied().collect();
            candidates
                .retain(|node| ![me, target].contains(node) && liveness.is_alive(*node) && !relayed.contains(node));
            // In this order, a node that has just returned is not taken for one behind a broken link.
            if let Some(relay) = self.find_relay(target, candidates, turn).await
                && !self.probe(target, None).await
                && liveness.is_lost(target)
            {
                tracing::warn!(node = %target, %relay, "a node cannot be reached directly; connecting through a relay");
                self.set_relay(target, Some(relay));
                self.wait_while_useful(target, relay, liveness).await;
                self.set_relay(target, None);
                tracing::info!(node = %target, %relay, "no longer connecting through a relay");
            }
            turn += CANDIDATES_MAX;
            sleep(PROBE_INTERVAL).await;
        }
        target
    }

    /// Probes a few of the candidates, from the one at `turn`, and returns the first through which `target` answers.
    async fn find_relay(&self, target: NodeId, mut candidates: Vec<NodeId>, turn: usize) -> Option<NodeId> {
        let first = turn.checked_rem(candidates.len())?;
        candidates.rotate_left(first);
        let mut probes = FuturesUnordered::new();
        for relay in candidates.into_iter().take(CANDIDATES_MAX) {
            probes.push(async move { (relay, self.probe(target, Some(relay)).await) });
        }
        while let Some((relay, has_answered)) = probes.next().await {
            if has_answered {
                return Some(relay);
            }
        }
        None
    }

    /// Waits until the direct link has healed, or `relay` does not reach `target` either.
    async fn wait_while_useful(&self, target: NodeId, relay: NodeId, liveness: &Liveness) {
        let mut successes = 0;
        while successes < HEALED_PROBES {
            sleep(PROBE_INTERVAL).await;
            if liveness.is_lost(target) && (liveness.is_lost(relay) || !self.probe(target, Some(relay)).await) {
                return;
            }
            successes = if self.probe(target, None).await { successes + 1 } else { 0 };
        }
    }

    fn set_relay(&self, target: NodeId, relay: Option<NodeId>) {
        let mut state = self.state.lock();
        match relay {
            Some(relay) => state.relays.insert(target, relay),
            None => state.relays.remove(&target),
        };
        state.connections.revoke_if(|node| *node == target);
    }

    /// Whether `target` accepts a lane on this route.
    async fn probe(&self, target: NodeId, relay: Option<NodeId>) -> bool {
        let accepts = async {
            let connection = match relay {
                Some(relay) => tunnel::open(&self.tls, relay, target, Port::Peer).await,
                None => tunnel::dial(&self.tls, target).await,
            };
            let Ok(mut connection) = connection else { return false };
            let PeerIdentity::Node(named) = connection.info.identity else { return false };
            tcp::handshake(&mut connection).await && named.is_none_or(|named| named == target)
        };
        let time_limit = if relay.is_some() { RELAYED_TIMEOUT } else { DIRECT_TIMEOUT };
        timeout(time_limit, Box::pin(accepts)).await == Ok(true)
    }
}
