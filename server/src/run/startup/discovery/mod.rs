//! Discovery: turns the list `cluster.peers` into the ids and addresses that the rest of startup needs.
//!
//! ```text
//!   no id yet ─▶ probe every listed node ─┬─ one runs a cluster ────────▶ join it, with a new id
//!                      ▲                  ├─ all answer, without one ───▶ initial member, by position in the list
//!                      └───── wait ───────┘
//!   a member ──▶ keeps its id and its name; the list only helps to find the others
//! ```
//!
//! A node finds its own name in the list by answering its own probe.
//!
//! **Invariant.** An empty data directory never gets an id that another directory has had.

mod decision;
mod probe;

pub use probe::DiscoveryService;

use super::{Fatal, Options, random_number, without_wildcard};
use decision::{Decision, decide, own_entry, with_port};
use futures::future::join_all;
use kvorum_api::{NodeId, backoff::Backoff, proto::ProbeReply};
use kvorum_consensus::{
    Clock,
    metadata::{ClusterMap, ClusterVersion},
};
use kvorum_server_core::{
    cluster_key::ClusterKeys,
    config::{Config, Member},
    datadir::{
        identity::{DataDirectory, DirectoryState},
        map_file::MapFile,
    },
    peer::{join::JoinRequest, join_client},
    tls::PeerTls,
};
use kvorum_storage::cp_shard::FEATURE_VERSION;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{net::TcpListener, time::sleep};

/// The delays between rounds of probes.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// How long a join is tried before the nodes are probed again.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Completes the settings as if `[[cluster.nodes]]` or `--join` had been given. Without `cluster.peers` they stay as
/// they are. A node without an id waits for the listed nodes without a time limit, and logs why.
///
/// # Errors
/// A one-line message that states what to correct.
pub async fn complete(
    mut config: Config,
    mut options: Options,
    directory: &DataDirectory,
    listener: &TcpListener,
    clock: &Clock,
) -> Result<(Config, Options), Fatal> {
    if config.peers.is_empty() {
        return Ok((config, options));
    }
    if let DirectoryState::Member { cluster, node, initial_member_count } = directory.state().map_err(Fatal::of)? {
        match MapFile::new(directory.path(), cluster).load() {
            Some(map) => resume(&mut config, directory, &map, node)?,
            None if initial_member_count > 0 => assume_members(&mut config, node),
            None => {
                advertise(&mut config, None);
                options.join = config.other_peers();
            }
        }
        return Ok((config, options));
    }
    let tls = probe_tls(&config, &options)?;
    let number = directory.directory_number(random_number()?, clock.now_ms()).map_err(Fatal::of)?;
    let own = probe::own_reply(&config, number);
    tokio::select! {
        biased;
        error = Box::pin(probe::serve(listener, tls.clone(), own.clone())) => Err(error),
        settings = Box::pin(discover(config, options, directory, number, &own, &tls)) => settings,
    }
}

fn probe_tls(config: &Config, options: &Options) -> Result<PeerTls, Fatal> {
    let file = options.key_file(config).ok_or_else(|| {
        Fatal::of(
            "cluster.peers needs cluster.key_file (or --cluster-key FILE), the same on all nodes: create it with `kvd \
             --new-cluster-key FILE`",
        )
    })?;
    let keys = ClusterKeys::read(file).map_err(Fatal::of)?;
    let tls = PeerTls::new(config.tls.peer.clone(), keys, None, false).map_err(Fatal::of)?;
    // At this feature version neither end falls back to plaintext.
    tls.set_map(Arc::new(ClusterMap { feature_version: ClusterVersion(FEATURE_VERSION), ..ClusterMap::default() }));
    Ok(tls)
}

/// Probes until this node is an initial member or has been admitted.
async fn discover(
    mut config: Config,
    mut options: Options,
    directory: &DataDirectory,
    number: u128,
    own: &ProbeReply,
    tls: &PeerTls,
) -> Result<(Config, Options), Fatal> {
    let mut backoff = BACKOFF;
    let mut logged = String::new();
    loop {
        let probes = join_all(own.peers.iter().map(|peer| probe::send(peer, tls))).await;
        let name = own_entry(own, &probes).map(|probe| probe.peer.clone());
        let is_listed = name.is_some();
        let why = match decide(own, &probes, config.cluster) {
            Decision::Bootstrap { cluster, node, members } => {
                let ids = members.iter().map(|member| member.id).collect();
                directory.record_initial_member(cluster, node, ids).map_err(Fatal::of)?;
                tracing::info!(%cluster, %node, "no listed node has a cluster: forming a new one");
                advertise(&mut config, name);
                config.node.id = Some(node);
                config.initial_members = members;
                return Ok((config, options));
            }
            Decision::Join(members) => {
                let mut joining = config.clone();
                advertise(&mut joining, name);
                let (client, peer) = super::addresses(&joining);
                let zone = joining.node.zone.clone();
                let request = JoinRequest { directory: number, client, peer, zone };
                // A refusal is retried too: the address of a wiped node is free once the cluster considers it down.
                match join_client::request_join(&members, &request, tls, JOIN_TIMEOUT).await {
                    Ok(_) => {
                        options.join = members;
                        return Ok((joining, options));
                    }
                    Err(error) => error.to_string(),
                }
            }
            Decision::Wait(why) => why,
        };
        if why != logged {
            let listen_peer = config.node.listen_peer;
            tracing::warn!(%why, is_listed, %listen_peer, "waiting for the nodes of cluster.peers");
            logged = why;
        }
        sleep(backoff.next_delay()).await;
    }
}

/// A member keeps the name under which the map knows it. An IP address outside the list is determined anew.
fn resume(config: &mut Config, directory: &DataDirectory, map: &ClusterMap, node: NodeId) -> Result<(), Fatal> {
    let mut known = map.nodes.values().map(|row| &row.peer).chain(&config.node.advertise_peer);
    if !known.any(|peer| config.peers.contains(peer)) {
        return Err(Fatal::of(format!(
            "data directory {} belongs to a cluster that has none of the nodes of cluster.peers: empty it to become \
             a new node, or, if the names have changed, set node.advertise_peer to this node's new one",
            directory.path().display()
        )));
    }
    let recorded = map.nodes.get(&node).map(|row| row.peer.clone());
    let name = recorded.filter(|peer| config.peers.contains(peer) || peer.parse::<SocketAddr>().is_err());
    advertise(config, name);
    Ok(())
}

/// For an initial member without a map. The client addresses and zones of the others are placeholders, which each node
/// corrects when it announces itself.
fn assume_members(config: &mut Config, node: NodeId) {
    let port = config.node.listen_client.port().into();
    let member = |(id, peer): (u64, &String)| Member {
        id: NodeId(id),
        client: with_port(peer, port),
        peer: peer.clone(),
        zone: String::new(),
    };
    config.initial_members = (1..).zip(&config.peers).map(member).collect();
    config.node.id = Some(node);
    let name = config.initial_members.iter().find(|member| member.id == node).map(|member| member.peer.clone());
    advertise(config, name);
}

/// Fills in the advertised addresses that are not configured: from this node's `name`, else from its listeners.
fn advertise(config: &mut Config, name: Option<String>) {
    let node = &mut config.node;
    let by_route = || without_wildcard(node.listen_peer.to_string(), "node.advertise_peer");
    let peer = node.advertise_peer.clone().or(name).unwrap_or_else(by_route);
    node.advertise_client.get_or_insert_with(|| with_port(&peer, node.listen_client.port().into()));
    node.advertise_peer = Some(peer);
}
