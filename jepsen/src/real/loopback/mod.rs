//! A test network of loopback proxies: every connection to a node passes through this process.
//!
//! Each node listens on one address and advertises that of its proxy. `pump` forwards TCP and `gossip` forwards UDP.
//! The source of a connection is the process that holds its other end (`dialler`); the source of a datagram is given by
//! its port.
//!
//! **Invariant.** Each direction of a connection obeys its own link: a cut from 1 to 2 blocks only what 1 sends to 2,
//! whichever side connected.
//!
//! Proxies do not see packets: a cut link still accepts connections, lost data arrives late, and nothing is reordered
//! within a connection. Every report states this ([`Network::limitations`]).

mod dialler;
mod gossip;
mod links;
mod pump;

use super::{
    flows::{Flow, Flows},
    network::{Addresses, End, Link, LinkFaults, LinkStats, Network, NetworkStats},
};
use anyhow::{Context, Result};
use kvorum_launcher::ports::{PORTS, PortRange};
use links::{Links, State};
use parking_lot::Mutex;
use std::{collections::BTreeMap, net::SocketAddr, path::Path, process::Command, sync::Arc};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

/// Connections per proxy. A node has three lanes to each peer, and a client a few.
const CONNECTIONS_MAX: usize = 1_024;

/// Node number by process id.
type Processes = Arc<Mutex<BTreeMap<u32, u64>>>;

/// The loopback proxies of all nodes.
pub struct LoopbackProxies {
    addresses: BTreeMap<u64, Addresses>,
    links: Arc<Links>,
    processes: Processes,
    // Dropping this closes the proxies.
    _proxies: JoinSet<()>,
}

impl LoopbackProxies {
    /// Starts the proxies of nodes 1 to `nodes`.
    pub async fn start(nodes: u64, seed: u64) -> Result<Self> {
        let mut ports = PortRange::new(PORTS);
        let links = Arc::new(Links::new(nodes, seed));
        let processes = Processes::default();
        let mut addresses = BTreeMap::new();
        let mut proxies = JoinSet::new();
        let mut gossip = BTreeMap::new();
        for node in 1..=nodes {
            let (client_listener, client) = ports.listen().await.context("cannot open a client proxy port")?;
            let (peer_listener, socket, peer) = ports.listen_both().await.context("cannot open a peer proxy port")?;
            let [listen_client, listen_peer, listen_admin] = [ports.free()?, ports.free()?, ports.free()?];
            let watch = listen_client;
            let listen_http = ports.free()?;
            let listen_redis = ports.free()?;
            addresses.insert(
                node,
                Addresses { listen_client, listen_peer, listen_admin, listen_http, listen_redis, client, peer, watch },
            );
            gossip.insert(node, Arc::new(socket));
            let resolver = SourceResolver { listener_at: client, processes: None };
            proxies.spawn(run_proxy(client_listener, resolver, node, listen_client, links.clone()));
            let resolver = SourceResolver { listener_at: peer, processes: Some(processes.clone()) };
            proxies.spawn(run_proxy(peer_listener, resolver, node, listen_peer, links.clone()));
        }
        let listens: BTreeMap<SocketAddr, u64> =
            addresses.iter().map(|(node, addresses)| (addresses.listen_peer, *node)).collect();
        for (node, addresses) in &addresses {
            proxies.spawn(gossip::relay(*node, addresses.listen_peer, gossip.clone(), listens.clone(), links.clone()));
        }
        Ok(LoopbackProxies { addresses, links, processes, _proxies: proxies })
    }
}

impl Network for LoopbackProxies {
    fn name(&self) -> &'static str {
        "loopback proxies"
    }

    fn limitations(&self) -> Option<String> {
        Some(
            "a cut link still accepts connections but forwards nothing; lost data arrives late or resets the \
             connection; nothing is reordered or duplicated within a connection"
                .to_owned(),
        )
    }

    fn unsupported_reason(&self, faults: &LinkFaults) -> Option<String> {
        let needs_packets = faults.duplicate_percent > 0.0 || faults.reorder_percent > 0.0;
        needs_packets.then(|| "proxies carry connections, whose bytes cannot be duplicated or reordered".to_owned())
    }

    fn addresses(&self, node: u64) -> Addresses {
        self.addresses[&node]
    }

    fn command(&self, _node: u64, program: &Path) -> Command {
        Command::new(program)
    }

    fn started(&self, node: u64, process_id: u32) {
        let mut processes = self.processes.lock();
        processes.retain(|_, other| *other != node);
        processes.insert(process_id, node);
    }

    fn cut(&self, link: Link) {
        self.links.change(link, |state| state.cuts += 1);
    }

    fn uncut(&self, link: Link) {
        self.links.change(link, |state| state.cuts = state.cuts.saturating_sub(1));
    }

    fn degrade(&self, link: Link, faults: LinkFaults) {
        self.links.change(link, |state| state.faults = faults);
    }

    fn flows(&self) -> &Flows {
        &self.links.flows
    }

    fn heal(&self) {
        self.links.flows.release_all();
        self.links.change_all(|state| *state = State::default());
    }

    fn stats(&self) -> NetworkStats {
        self.links.stats()
    }
}

/// Identifies the source of a proxy's connections.
struct SourceResolver {
    listener_at: SocketAddr,
    /// `None` for a client proxy.
    processes: Option<Processes>,
}

impl SourceResolver {
    fn source(&self, from: SocketAddr) -> Option<End> {
        let Some(processes) = &self.processes else { return Some(End::Clients) };
        let known: Vec<u32> = processes.lock().keys().copied().collect();
        let process = dialler::find_process(from, self.listener_at, &known)?;
        processes.lock().get(&process).map(|node| End::Node(*node))
    }
}

/// Accepts and proxies connections to one node.
async fn run_proxy(listener: TcpListener, resolver: SourceResolver, node: u64, target: SocketAddr, links: Arc<Links>) {
    let mut connections = JoinSet::new();
    loop {
        // Reap finished connections so that the set does not grow without bound.
        while connections.try_join_next().is_some() {}
        let Ok((stream, from)) = listener.accept().await else { continue };
        // Drop connections from unknown or exited processes.
        let Some(end) = resolver.source(from) else { continue };
        if connections.len() < CONNECTIONS_MAX {
            connections.spawn(connection(stream, end, node, target, links.clone()));
        }
    }
}

async fn connection(stream: TcpStream, from: End, node: u64, target: SocketAddr, links: Arc<Links>) {
    let forward = Link { from, to: End::Node(node) };
    let back = Link { from: End::Node(node), to: from };
    // A handshake needs both directions.
    for link in [forward, back] {
        links.until_open(link).await;
    }
    let Ok(upstream) = TcpStream::connect(target).await else {
        links.count(forward, |stats: &mut LinkStats| stats.resets += 1);
        return;
    };
    let Ok(dialler) = stream.peer_addr() else { return };
    let requests = Flow { link: forward, port: dialler.port(), is_replies: false };
    pump::join(stream, upstream, requests, &links).await;
}

#[cfg(test)]
mod tests;
