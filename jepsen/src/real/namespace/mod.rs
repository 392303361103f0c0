//! A test network of namespaces: each node has its own network namespace, and every packet passes through a user-space
//! switch in this process.
//!
//! Each namespace has a TUN device. The clients and the harness run in this process, so they stay in its namespace and
//! have a device there.
//!
//! Each device has addresses in two subnets. Nodes and clients use the faulty one. Readiness and status requests use
//! the monitoring one, which the switch always forwards, so a fault never hides a node's state.
//!
//! **Invariant.** Dropping the network removes its namespaces and devices. `leftovers` cleans up after a killed
//! harness.
//!
//! Throughput is bounded by the CPU, and there is no name resolution.

mod carrier;
mod host;
mod leftovers;
mod packet;
mod subnets;
mod switch;

use super::flows::Flows;
use super::{
    directory::ProcessIdentity,
    network::{Addresses, End, Link, LinkFaults, Network, NetworkStats},
};
use anyhow::{Context, Result, bail};
pub use host::Host;
use host::Ip;
pub use leftovers::{Cleanup, clean};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::Path,
    process::Command,
    sync::Arc,
};
use subnets::{Plane, Subnets};
use switch::Switch;
use tokio::task::JoinSet;
use tun_rs::{AsyncDevice, DeviceBuilder};

/// A typical message fits in one packet; a snapshot takes many.
const MTU_BYTES: u16 = 9_000;

/// Transmit queue length of a device.
const QUEUE_PACKETS: u32 = 2_000;

/// Fixed ports work because each node has its own namespace.
const CLIENT_PORT: u16 = 7_101;
const PEER_PORT: u16 = 7_201;
const ADMIN_PORT: u16 = 7_301;
const HTTP_PORT: u16 = 7_401;
const REDIS_PORT: u16 = 7_501;

/// A network with one namespace per node.
pub struct Namespaces {
    subnets: Subnets,
    switch: Arc<Mutex<Switch>>,
    flows: Arc<Flows>,
    // Declared before `resources`, so that devices close before their namespaces are deleted.
    _carrier: JoinSet<()>,
    resources: HostResources,
}

/// The namespaces and the device created on the host; removed on drop.
struct HostResources {
    ip: Ip,
    /// In node order.
    namespaces: Vec<String>,
    /// The clients' device.
    device: String,
}

impl Drop for HostResources {
    fn drop(&mut self) {
        // If this fails, `jepsen clean` removes them later.
        for namespace in &self.namespaces {
            let _ = self.ip.run(&["netns", "delete", namespace]);
        }
        let _ = self.ip.run(&["link", "delete", "dev", &self.device]);
    }
}

impl Namespaces {
    /// Creates and connects namespaces for nodes 1 to `nodes`. Must be called inside a Tokio runtime.
    ///
    /// # Errors
    /// A host requirement is missing, or `ip` failed.
    pub fn start(host: &Host, nodes: u64, seed: u64) -> Result<Self> {
        let ip = host.ip()?;
        let harness = ProcessIdentity::of(std::process::id()).context("/proc does not show this process")?;
        let (subnets, clients) = claim(&ip)?;
        let mut resources = HostResources { ip, namespaces: Vec::new(), device: device_name(subnets, End::Clients) };
        resources.ip.batch(None, &settings(subnets, End::Clients))?;
        let mut devices = BTreeMap::from([(End::Clients, clients)]);
        for node in 1..=nodes {
            let name = leftovers::name(harness, subnets.0, node);
            let end = End::Node(node);
            resources.ip.run(&["netns", "add", &name])?;
            resources.namespaces.push(name.clone());
            let device = open(&device_name(subnets, end))?;
            resources.ip.run(&["link", "set", "dev", &device_name(subnets, end), "netns", &name])?;
            resources.ip.batch(Some(&name), &settings(subnets, end))?;
            devices.insert(end, device);
        }
        let switch = Arc::new(Mutex::new(Switch::new(subnets, nodes, seed)));
        let flows = Arc::new(Flows::default());
        Ok(Namespaces {
            subnets,
            _carrier: carrier::carry(devices, switch.clone(), flows.clone()),
            switch,
            flows,
            resources,
        })
    }
}

/// Finds a free subnet pair and opens the clients' device. The device name contains the pair's number, so concurrent
/// runs cannot claim the same pair.
fn claim(ip: &Ip) -> Result<(Subnets, AsyncDevice)> {
    let routes = ip.run(&["-4", "-oneline", "route", "show", "table", "all"])?;
    // Concurrent runs start at different pairs.
    let begin = std::process::id() % u32::from(subnets::COUNT);
    let mut refused = None;
    for step in 0..subnets::COUNT {
        let subnets = Subnets((begin as u16 + step) % subnets::COUNT);
        if !subnets.is_free(&routes) {
            continue;
        }
        match open(&device_name(subnets, End::Clients)) {
            Ok(device) => return Ok((subnets, device)),
            Err(error) => refused = Some(error),
        }
    }
    match refused {
        Some(error) => Err(error),
        None => bail!("every subnet of 198.18.0.0/15 is in use: see `ip route show table all`"),
    }
}

fn open(name: &str) -> Result<AsyncDevice> {
    let device = DeviceBuilder::new().name(name).enable(false).build_async();
    device.with_context(|| format!("cannot create TUN device {name} (a container needs the capability NET_ADMIN)"))
}

/// Linux limits device names to 15 bytes.
fn device_name(subnets: Subnets, end: End) -> String {
    match end {
        End::Clients => format!("kvorum{}-c", subnets.0),
        End::Node(node) => format!("kvorum{}-n{node}", subnets.0),
    }
}

/// The `ip` commands that configure a device and bring it up.
fn settings(subnets: Subnets, end: End) -> Vec<String> {
    let name = device_name(subnets, end);
    let mut lines: Vec<String> = [Plane::Faulty, Plane::Monitoring]
        .into_iter()
        .map(|plane| format!("address add {}/{} dev {name}", subnets.address(plane, end), subnets::PREFIX))
        .collect();
    lines.push(format!("link set dev {name} mtu {MTU_BYTES} txqueuelen {QUEUE_PACKETS} up"));
    if end != End::Clients {
        lines.push("link set dev lo up".to_owned());
    }
    lines
}

impl Network for Namespaces {
    fn name(&self) -> &'static str {
        "network namespaces"
    }

    fn limitations(&self) -> Option<String> {
        None
    }

    fn unsupported_reason(&self, _faults: &LinkFaults) -> Option<String> {
        None
    }

    fn addresses(&self, node: u64) -> Addresses {
        let at = |plane, port| SocketAddr::from((self.subnets.address(plane, End::Node(node)), port));
        let client = at(Plane::Faulty, CLIENT_PORT);
        let peer = at(Plane::Faulty, PEER_PORT);
        Addresses {
            // Listen on both subnets: clients use one and the harness the other.
            listen_client: SocketAddr::from(([0, 0, 0, 0], CLIENT_PORT)),
            listen_peer: peer,
            listen_admin: at(Plane::Monitoring, ADMIN_PORT),
            listen_http: at(Plane::Monitoring, HTTP_PORT),
            listen_redis: at(Plane::Monitoring, REDIS_PORT),
            client,
            peer,
            watch: at(Plane::Monitoring, CLIENT_PORT),
        }
    }

    fn harness_address(&self) -> IpAddr {
        self.subnets.address(Plane::Monitoring, End::Clients).into()
    }

    fn command(&self, node: u64, program: &Path) -> Command {
        self.resources.ip.inside(&self.resources.namespaces[node as usize - 1], program)
    }

    fn started(&self, _node: u64, _process_id: u32) {}

    fn cut(&self, link: Link) {
        self.switch.lock().cut(link, true);
    }

    fn uncut(&self, link: Link) {
        self.switch.lock().cut(link, false);
    }

    fn degrade(&self, link: Link, faults: LinkFaults) {
        self.switch.lock().degrade(link, faults);
    }

    fn flows(&self) -> &Flows {
        &self.flows
    }

    fn heal(&self) {
        self.flows.release_all();
        self.switch.lock().heal();
    }

    fn stats(&self) -> NetworkStats {
        self.switch.lock().stats()
    }
}
