//! The test network between real nodes and clients, with fault injection per directed link.
//!
//! **Invariant.** [`Network::heal`] undoes every link fault, and the statistics count only what really happened.
//!
//! Processes are managed by [`super::cluster`].

use super::{
    flows::Flows,
    loopback::LoopbackProxies,
    namespace::{Host, Namespaces},
};
use anyhow::{Result, bail};
use clap::ValueEnum;
use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    process::Command,
    sync::Arc,
    time::Duration,
};

/// One end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    /// All clients and the harness.
    Clients,
    /// A node, by its number.
    Node(u64),
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Clients => f.write_str("clients"),
            End::Node(node) => write!(f, "n{node}"),
        }
    }
}

/// One direction between two ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub from: End,
    pub to: End,
}

impl Link {
    /// From one node to another.
    #[must_use]
    pub fn between(from: u64, to: u64) -> Self {
        Link { from: End::Node(from), to: End::Node(to) }
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}→{}", self.from, self.to)
    }
}

/// Faults that a link applies to its traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LinkFaults {
    /// Added to every message.
    pub delay: Duration,
    /// Maximum random extra delay.
    pub jitter: Duration,
    pub loss_percent: f64,
    pub duplicate_percent: f64,
    /// Share of messages held back so that later ones overtake them.
    pub reorder_percent: f64,
    /// Bandwidth limit in Mbit/s; 0 is unlimited.
    pub bandwidth_mbit: f64,
}

impl LinkFaults {
    /// Time to send this many bytes under the bandwidth limit.
    #[must_use]
    pub fn transfer_time(&self, bytes: usize) -> Duration {
        match self.bandwidth_mbit > 0.0 {
            true => Duration::from_secs_f64(bytes as f64 * 8e-6 / self.bandwidth_mbit),
            false => Duration::ZERO,
        }
    }
}

/// A node's listen addresses and advertised addresses.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    pub listen_client: SocketAddr,
    pub listen_peer: SocketAddr,
    /// The admin listener, used for readiness checks. Not subject to faults.
    pub listen_admin: SocketAddr,
    /// Not subject to faults, as is `listen_redis`.
    pub listen_http: SocketAddr,
    pub listen_redis: SocketAddr,
    /// The address that clients connect to.
    pub client: SocketAddr,
    /// The address that peers connect to.
    pub peer: SocketAddr,
    /// The client listener as the harness reaches it. Not subject to faults.
    pub watch: SocketAddr,
}

/// Traffic and fault counters of one link since the network was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// Bytes delivered.
    pub passed_bytes: u64,
    /// Bytes held back by a cut; they may have been delivered later.
    pub held_bytes: u64,
    /// Bytes dropped.
    pub dropped_bytes: u64,
    /// Messages delayed or lost by link faults.
    pub disturbed: u64,
    /// Connections reset, by the network or by an endpoint.
    pub resets: u64,
    /// Messages duplicated.
    pub duplicated: u64,
    /// Messages that arrived out of order.
    pub overtaken: u64,
}

impl LinkStats {
    /// The difference from an earlier sample.
    #[must_use]
    pub fn since(&self, earlier: &LinkStats) -> LinkStats {
        LinkStats {
            passed_bytes: self.passed_bytes - earlier.passed_bytes,
            held_bytes: self.held_bytes - earlier.held_bytes,
            dropped_bytes: self.dropped_bytes - earlier.dropped_bytes,
            disturbed: self.disturbed - earlier.disturbed,
            resets: self.resets - earlier.resets,
            duplicated: self.duplicated - earlier.duplicated,
            overtaken: self.overtaken - earlier.overtaken,
        }
    }

    pub fn add(&mut self, other: &LinkStats) {
        self.passed_bytes += other.passed_bytes;
        self.held_bytes += other.held_bytes;
        self.dropped_bytes += other.dropped_bytes;
        self.disturbed += other.disturbed;
        self.resets += other.resets;
        self.duplicated += other.duplicated;
        self.overtaken += other.overtaken;
    }
}

/// The counters of every link.
pub type NetworkStats = BTreeMap<Link, LinkStats>;

/// A network whose directed links can be cut or degraded individually.
pub trait Network: Send + Sync {
    /// The name shown in reports.
    fn name(&self) -> &'static str;

    /// How this network falls short of a real one, if it matters for the report.
    fn limitations(&self) -> Option<String>;

    /// Why these faults cannot be injected here; `None` if they can.
    fn unsupported_reason(&self, faults: &LinkFaults) -> Option<String>;

    /// A node's addresses. The node must be one that the network was created for.
    fn addresses(&self, node: u64) -> Addresses;

    /// The address at which the nodes reach the harness. Not subject to faults.
    fn harness_address(&self) -> IpAddr {
        Ipv4Addr::LOCALHOST.into()
    }

    /// A command that runs `program` in a node's network environment.
    fn command(&self, node: u64, program: &Path) -> Command;

    /// Registers a node's current process id.
    fn started(&self, node: u64, process_id: u32);

    /// Blocks one direction. Faults may overlap, so cuts are counted and each must be undone.
    fn cut(&self, link: Link);

    /// Undoes one cut.
    fn uncut(&self, link: Link);

    /// Sets the faults of a link.
    fn degrade(&self, link: Link, faults: LinkFaults);

    /// The connections between nodes.
    fn flows(&self) -> &Flows;

    /// Removes all cuts, holds and faults.
    fn heal(&self);

    /// The current counters of every link.
    fn stats(&self) -> NetworkStats;
}

/// Which network an experiment requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum NetworkKind {
    /// Use namespaces if this machine allows it, otherwise proxies; the report gives the reason.
    #[default]
    Auto,
    /// Use network namespaces, or fail.
    Namespaces,
    /// Use proxies on loopback.
    Proxies,
}

/// A network, and the reason if it is the fallback.
pub struct CreatedNetwork {
    pub network: Arc<dyn Network>,
    /// Why proxies were used instead of namespaces.
    pub fallback_reason: Option<String>,
}

/// Creates a network for nodes numbered from 1.
///
/// # Errors
/// The requested kind is unavailable. The message states what is missing.
pub async fn create(choice: NetworkKind, nodes: u64, seed: u64) -> Result<CreatedNetwork> {
    create_on(&Host::here(), choice, nodes, seed).await
}

async fn create_on(host: &Host, choice: NetworkKind, nodes: u64, seed: u64) -> Result<CreatedNetwork> {
    let refused = match choice {
        NetworkKind::Proxies => None,
        NetworkKind::Auto | NetworkKind::Namespaces => match Namespaces::start(host, nodes, seed) {
            Ok(namespaces) => return Ok(CreatedNetwork { network: Arc::new(namespaces), fallback_reason: None }),
            Err(refused) => Some(refused),
        },
    };
    if let (NetworkKind::Namespaces, Some(refused)) = (choice, &refused) {
        bail!("cannot use network namespaces: {refused:#}; or use `--network proxies`, a less realistic network");
    }
    let network = Arc::new(LoopbackProxies::start(nodes, seed).await?);
    Ok(CreatedNetwork { network, fallback_reason: refused.map(|refused| format!("{refused:#}")) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_subtracts_an_earlier_sample() {
        let earlier = LinkStats { passed_bytes: 5, held_bytes: 1, ..LinkStats::default() };
        let now = LinkStats { passed_bytes: 9, held_bytes: 1, resets: 2, ..LinkStats::default() };
        assert_eq!(now.since(&earlier), LinkStats { passed_bytes: 4, resets: 2, ..LinkStats::default() });
        assert_eq!(Link::between(1, 2).to_string(), "n1→n2");
    }

    #[tokio::test]
    async fn auto_falls_back_to_proxies_without_root() {
        let host = Host { is_root: false, ..Host::here() };
        let created = create_on(&host, NetworkKind::Auto, 3, 1).await.unwrap();
        assert_eq!(created.network.name(), "loopback proxies");
        assert!(created.fallback_reason.unwrap().contains("need root"));
        let refused = create_on(&host, NetworkKind::Namespaces, 3, 1).await.err().unwrap().to_string();
        assert!(refused.contains("need root") && refused.contains("--network proxies"), "{refused}");
        let created = create_on(&host, NetworkKind::Proxies, 3, 1).await.unwrap();
        assert_eq!(created.fallback_reason, None, "proxies were requested");
    }
}
