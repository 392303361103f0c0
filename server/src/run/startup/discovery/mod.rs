//! Discovery: turns the list `cluster.peers` into the ids and addresses that the rest of startup needs.
//!
//! ```text
//!   no id yet ─▶ probe every listed node ─┬─ one runs a cluster, or a claim comes ──▶ join it, with a new id
//!                      ▲                  ├─ all answer, and no cluster is heard ───▶ initial member, by position
//!                      └───── wait ───────┘
//!   a member ──▶ keeps its id and its name; the list only helps to find the others
//! ```
//!
//! A node finds its own name in the list by answering its own probe. One without a list only listens (`unlisted`).
//!
//! **Invariant.** An empty data directory never gets an id that another directory has had.

mod claim;
mod decision;
mod listening;
mod probe;
mod unlisted;

pub use claim::Claim;
pub use probe::{DiscoveryService, send_claim};

use super::{Fatal, Options, random_number, without_wildcard};
use decision::{Decision, decide, own_entry, with_port};
use futures::future::join_all;
use kvorum_api::{NodeId, backoff::Backoff};
use kvorum_consensus::{Clock, metadata::ClusterMap};
use kvorum_server_core::{
    cluster_key::ClusterKeys,
    config::{Config, Member},
    datadir::{
        identity::{DataDirectory, DirectoryState},
        map_file::MapFile,
    },
    peer::{
        join::JoinRequest,
        join_client::{self, JoinError},
    },
    tls::{ClientTls, PeerTls},
};
use listening::Listener;
use std::{net::SocketAddr, time::Duration};
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

/// The delays between rounds of probes.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// How long a join is tried before the nodes are probed again.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Completes the settings as if `[[cluster.nodes]]` or `--join` had been given. A node without an id waits for the
/// listed nodes, or for a cluster that has its address, without a time limit, and logs why.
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
    let state = directory.state().map_err(Fatal::of)?;
    let is_member = matches!(state, DirectoryState::Member { .. });
    if is_member && options.new_cluster {
        tracing::warn!("--new-cluster has no effect on a member: leave it out, so that a lost disk founds no cluster");
    }
    if config.peers.is_empty() {
        if is_member || !options.join.is_empty() {
            return Ok((config, options));
        }
        return Box::pin(unlisted::complete(config, options, directory, listener, clock)).await;
    }
    if let DirectoryState::Member { cluster, node, initial_member_count } = state {
        match MapFile::of(directory.files(), cluster).load() {
            Some(map) => resume(&mut config, directory, &map, node)?,
            None if initial_member_count > 0 => assume_members(&mut config, node),
            None => {
                advertise(&mut config, None);
                options.join = config.other_peers();
            }
        }
        return Ok((config, options));
    }
    let tls = discovery_tls(&config, listed_keys(&config, &options, directory)?)?;
    let number = directory.directory_number(random_number()?, clock.now_ms()).map_err(Fatal::of)?;
    let own = probe::own_reply(&config, number);
    let (claims, received) = watch::channel(None);
    let listening = Listener::new(&config, options.new_cluster, received, tls.foreign_dials());
    tokio::select! {
        biased;
        error = Box::pin(probe::serve(listener, tls.clone(), own, claims)) => Err(error),
        settings = Box::pin(discover(config, options, directory, number, &tls, listening)) => settings,
    }
}

fn listed_keys(config: &Config, options: &Options, directory: &DataDirectory) -> Result<ClusterKeys, Fatal> {
    let file = options.key_file(config).ok_or_else(|| {
        Fatal::of(
            "cluster.peers needs cluster.key_file (or --cluster-key FILE), the same on all nodes: create it with `kvd \
             --new-cluster-key FILE`",
        )
    })?;
    ClusterKeys::read_with(file, &directory.files()).map_err(Fatal::of)
}

fn discovery_tls(config: &Config, keys: ClusterKeys) -> Result<PeerTls, Fatal> {
    PeerTls::new(config.tls.peer.clone(), keys, None).map_err(Fatal::of)
}

/// Probes until this node is an initial member or has been admitted.
async fn discover(
    mut config: Config,
    mut options: Options,
    directory: &DataDirectory,
    number: u128,
    tls: &PeerTls,
    mut listener: Listener,
) -> Result<(Config, Options), Fatal> {
    let own = &probe::own_reply(&config, number);
    let mut backoff = BACKOFF;
    let mut logged = String::new();
    loop {
        let probes = join_all(own.peers.iter().map(|peer| probe::send(peer, tls))).await;
        let name = own_entry(own, &probes).map(|probe| probe.peer.clone());
        let is_listed = name.is_some();
        if !is_listed {
            // While its name does not lead to this node, as that of a new pod at first, no claim can reach it either.
            listener.restart();
        }
        let why = match decide(own, &probes, config.cluster, listener.heard()) {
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
                if !is_listed {
                    check_guessed_address(&config, &joining)?;
                }
                match try_join(&joining, number, &members, tls).await {
                    Ok(()) => {
                        options.join = members;
                        return Ok((joining, options));
                    }
                    Err(why) => why,
                }
            }
            Decision::Wait(why) => why,
            Decision::Listen => {
                // Another listed node may have listened long enough before that.
                sleep_until(listener.complete_at.min(Instant::now() + backoff.next_delay())).await;
                continue;
            }
        };
        if why != logged {
            let listen_peer = config.node.listen_peer;
            tracing::warn!(%why, is_listed, %listen_peer, "waiting for the nodes of cluster.peers");
            logged = why;
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Fails if `joining` advertises a client address that is not configured and that its certificate lacks. The node would
/// take replicas which no client can reach directly, as a backup must.
fn check_guessed_address(given: &Config, joining: &Config) -> Result<(), Fatal> {
    let is_chosen = given.node.advertise_client.is_some() || given.node.advertise_peer.is_some();
    let Some(files) = given.tls.client.as_ref().filter(|_| !is_chosen) else { return Ok(()) };
    let (client, _) = super::addresses(joining);
    match ClientTls::name_mismatch(files, &client).map_err(Fatal::of)? {
        None => Ok(()),
        Some(why) => Err(Fatal::of(format!(
            "this node would join as {client}, but {why}. Set node.advertise_peer to a name in the certificate, with \
             the peer port"
        ))),
    }
}

/// Asks `members` for an id. The caller also repeats a refusal, because the address of a wiped node is free once the
/// cluster considers it down.
async fn try_join(config: &Config, directory: u128, members: &[String], tls: &PeerTls) -> Result<(), String> {
    let (client, peer) = super::addresses(config);
    let request = JoinRequest { directory, client, peer, zone: config.node.zone.clone() };
    match join_client::request_join(members, &request, tls, JOIN_TIMEOUT).await {
        Ok(_) => Ok(()),
        Err(error @ JoinError::Refused { .. }) => Err(error.to_string()),
        Err(error @ JoinError::TimedOut { .. }) => Err(format!(
            "{error}. If that cluster has lost its majority, see `kvctl recover plan`; if it is given up, stop its \
             nodes, and restart this one"
        )),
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
