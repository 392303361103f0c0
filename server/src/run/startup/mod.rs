//! Startup: resolves the node's identity (bootstrap, join or restart) before storage is opened.
//!
//! ```text
//!   empty directory ─┬─ --join ─▶ persist directory number ─▶ join request ─▶ cluster id, node id, map
//!                    └─ else ───▶ bootstrap, with the listed nodes or alone
//!   a member ────────▶ load the map from disk; if it is lost, repeat the join request
//!        │
//!        ▼
//!   identity (start count incremented) · cluster keys · certificates · map
//! ```
//!
//! `discovery` runs first. It chooses between these paths by `cluster.peers`, and by what an empty node hears.
//!
//! **Invariant.** A failed start persists nothing that would block a retry with corrected settings.

pub mod discovery;
pub(crate) mod node_config;

use kvorum_api::{ClusterId, NodeId};
use kvorum_consensus::{Clock, metadata::ClusterMap};
use kvorum_server_core::{
    cluster_key::{self, ClusterKey, ClusterKeys, KeyError},
    config::{Config, FIRST_NODE},
    datadir::{
        identity::{DataDirectory, DirectoryState, Identity, IdentityClaim, StartupRole},
        map_file::MapFile,
    },
    peer::{
        join::JoinRequest,
        join_client::{self, JoinGrant},
    },
    tls::{ClientTls, NodeTls, PeerTls},
};
use rand::{TryRng as _, rngs::SysRng};
use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// How long a joining node retries its join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// An error that ends the process, as a one-line message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Fatal(String);

impl Fatal {
    /// Wraps any error, joining its lines.
    pub fn of(error: impl ToString) -> Self {
        Fatal(error.to_string().replace('\n', ", "))
    }
}

/// Command-line options that are not part of the configuration.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Peer addresses from `--join`; empty if the node is not joining.
    pub join: Vec<String>,
    /// Whether `--new-cluster` was given.
    pub new_cluster: bool,
    /// Path of the cluster key file.
    pub cluster_key: Option<PathBuf>,
}

impl Options {
    /// The key file of the command line or the configuration.
    #[must_use]
    pub fn key_file<'a>(&'a self, config: &'a Config) -> Option<&'a Path> {
        self.cluster_key.as_deref().or(config.key_file.as_deref())
    }
}

/// The resolved identity and addresses of this node.
pub struct StartupInfo {
    /// The data directory's identity, with this start counted.
    pub identity: Identity,
    pub keys: ClusterKeys,
    pub tls: NodeTls,
    /// Advertised client address.
    pub client: String,
    /// Advertised peer address.
    pub peer: String,
    /// The peer addresses of `--join` or `cluster.peers`.
    pub seeds: Vec<String>,
    /// The latest known cluster map; `None` while bootstrapping.
    pub map: Option<ClusterMap>,
}

/// Resolves the node's identity, joining a cluster if `--join` is given.
///
/// # Errors
/// A one-line message that states what to correct.
pub async fn resolve(
    config: &Config,
    options: &Options,
    directory: &DataDirectory,
    clock: &Clock,
) -> Result<StartupInfo, Fatal> {
    let state = directory.state().map_err(Fatal::of)?;
    let known_keys = known_keys(config, options, directory, &state)?;
    let is_key_generated = known_keys.is_none();
    let keys = known_keys.map_or_else(|| new_key().map(ClusterKeys::from), Ok)?;
    let (client, peer) = addresses(config);
    let client = without_wildcard(client, "node.advertise_client");
    let peer = without_wildcard(peer, "node.advertise_peer");
    let load = |files| ClientTls::load(files, config.tls.client_ca.clone(), client.clone()).map(Arc::new);
    let client_tls = config.tls.client.clone().map(load).transpose().map_err(Fatal::of)?;
    let peer_tls = |node| PeerTls::new(config.tls.peer.clone(), keys.clone(), node);
    let joiner_tls = peer_tls(None).map_err(Fatal::of)?;
    let (role, map) = match state {
        DirectoryState::Empty if options.join.is_empty() => (bootstrap_role(config)?, None),
        DirectoryState::Member { cluster, node, initial_member_count: count } => {
            let found = Member { cluster, node, is_initial_member: count > 0, initial_member_count: count };
            resume_member(config, options, directory, found, &joiner_tls, clock).await?
        }
        DirectoryState::Joining if options.join.is_empty() => (bootstrap_role(config)?, None),
        DirectoryState::Empty | DirectoryState::Joining => {
            join_cluster(config, options, directory, &joiner_tls, clock).await?
        }
    };
    let is_new = matches!(state, DirectoryState::Empty | DirectoryState::Joining);
    let claim = IdentityClaim {
        cluster: config.cluster,
        node: config.node.id,
        role,
        directory_if_new: random_number()?,
        now_ms: clock.now_ms(),
    };
    if is_key_generated {
        keys.store(&directory.files(), map.as_ref()).map_err(Fatal::of)?;
    }
    let identity = directory.record_start(&claim).map_err(Fatal::of)?;
    if let Some(configured) = config.key_file.as_deref().filter(|file| options.key_file(config) == Some(file)) {
        ClusterKeys::delete_stored(&directory.files(), configured).map_err(Fatal::of)?;
    } else if is_new && !options.join.is_empty() {
        // Store the key so that later starts need neither `--join` nor `--cluster-key`.
        keys.store(&directory.files(), map.as_ref()).map_err(Fatal::of)?;
    }
    let tls = NodeTls { peer: peer_tls(Some(identity.node)).map_err(Fatal::of)?, client: client_tls };
    tls.peer.set_map(Arc::new(map.clone().unwrap_or_default()));
    let seeds = if config.peers.is_empty() { options.join.clone() } else { config.other_peers() };
    Ok(StartupInfo { identity, keys, tls, client, peer, seeds, map })
}

/// The membership recorded in the data directory.
struct Member {
    cluster: ClusterId,
    node: NodeId,
    is_initial_member: bool,
    initial_member_count: usize,
}

fn bootstrap_role(config: &Config) -> Result<StartupRole, Fatal> {
    Ok(StartupRole::InitialMember {
        cluster_if_new: ClusterId(random_number()?.to_be_bytes()),
        node: config.node.id.unwrap_or(FIRST_NODE),
        members: listed_members(config),
    })
}

fn listed_members(config: &Config) -> BTreeSet<NodeId> {
    config.initial_members.iter().map(|member| member.id).collect()
}

/// Resolves the role and map of a directory that already belongs to a cluster.
async fn resume_member(
    config: &Config,
    options: &Options,
    directory: &DataDirectory,
    member: Member,
    tls: &PeerTls,
    clock: &Clock,
) -> Result<(StartupRole, Option<ClusterMap>), Fatal> {
    let map_file = MapFile::of(directory.files(), member.cluster);
    let map = map_file.load();
    if member.is_initial_member {
        refuse_other_cluster(config, options, directory, &member, map.as_ref())?;
        if map.is_none() && config.initial_members.is_empty() && member.initial_member_count > 1 {
            return Err(Fatal::of(format!(
                "data directory {}: no readable copy of the cluster map, and the configuration lists no nodes: \
                 restore [[cluster.nodes]] as at the first start",
                directory.path().display()
            )));
        }
        if map.is_none() {
            tracing::warn!(
                directory = %directory.path().display(),
                "no readable copy of the cluster map: if this node does not become ready because the metadata is now \
                 on nodes that joined later, stop it and copy the file `map` from another node's data directory. If \
                 that is encrypted, add that node's storage key as a further line for one start"
            );
        }
        let role = StartupRole::InitialMember {
            cluster_if_new: member.cluster,
            node: member.node,
            members: listed_members(config),
        };
        return Ok((role, map));
    }
    if !config.initial_members.is_empty() {
        return Err(Fatal::of(format!(
            "node {} joined its cluster and is not an initial member: remove [[cluster.nodes]]; the node finds its \
             peers in the cluster map",
            member.node
        )));
    }
    let role = StartupRole::Joined { cluster: member.cluster, node: member.node };
    match (map, options.join.is_empty()) {
        (Some(map), _) => Ok((role, Some(map))),
        (None, true) => Err(Fatal::of(format!(
            "data directory {}: no readable copy of the cluster map: start once with --join and the peer address of \
             any other node",
            directory.path().display()
        ))),
        (None, false) => {
            // Joining is idempotent per directory: the node keeps its id and only fetches the map.
            let grant = request_join(config, options, directory, tls, clock).await?;
            if (grant.cluster, grant.node) != (member.cluster, member.node) {
                return Err(Fatal::of(format!(
                    "data directory {} is node {} of cluster {}, but the --join nodes belong to cluster {}",
                    directory.path().display(),
                    member.node,
                    member.cluster,
                    grant.cluster
                )));
            }
            Ok((role, Some(decode_map(&grant)?)))
        }
    }
}

/// Refuses `--join` on an initial member unless it names a node of the same cluster; the flag would otherwise be
/// silently ignored.
fn refuse_other_cluster(
    config: &Config,
    options: &Options,
    directory: &DataDirectory,
    member: &Member,
    map: Option<&ClusterMap>,
) -> Result<(), Fatal> {
    let of_map = map.into_iter().flat_map(|map| map.nodes.values().map(|row| &row.peer));
    let mut known = of_map.chain(config.initial_members.iter().map(|initial| &initial.peer));
    if options.join.is_empty() || known.any(|peer| options.join.contains(peer)) {
        return Ok(());
    }
    Err(Fatal::of(format!(
        "data directory {}: node {} bootstrapped cluster {} here, and the --join nodes are not in it: omit --join, or \
         join with an empty data directory",
        directory.path().display(),
        member.node,
        member.cluster
    )))
}

/// Joins a cluster with a directory that has no identity yet.
async fn join_cluster(
    config: &Config,
    options: &Options,
    directory: &DataDirectory,
    tls: &PeerTls,
    clock: &Clock,
) -> Result<(StartupRole, Option<ClusterMap>), Fatal> {
    if !config.initial_members.is_empty() {
        return Err(Fatal::of(
            "--join and [[cluster.nodes]] exclude each other: initial members are listed, and a joining node is \
             assigned its id",
        ));
    }
    if config.node.id.is_some() {
        return Err(Fatal::of("--join and node.id exclude each other: a joining node is assigned its id"));
    }
    let grant = request_join(config, options, directory, tls, clock).await?;
    if let Some(wanted) = config.cluster.filter(|wanted| *wanted != grant.cluster) {
        return Err(Fatal::of(format!(
            "the --join nodes belong to cluster {}, but cluster.id is {wanted}: correct one of them",
            grant.cluster
        )));
    }
    let role = StartupRole::Joined { cluster: grant.cluster, node: grant.node };
    // Persist the map before the identity: a member without a map would need `--join` again.
    let map = decode_map(&grant)?;
    let map_file = MapFile::of(directory.files(), grant.cluster);
    map_file.save(&map).map_err(|error| Fatal::of(format!("cannot write the cluster map: {error}")))?;
    Ok((role, Some(map)))
}

async fn request_join(
    config: &Config,
    options: &Options,
    directory: &DataDirectory,
    tls: &PeerTls,
    clock: &Clock,
) -> Result<JoinGrant, Fatal> {
    let (client, peer) = addresses(config);
    for (field, address, listen_address) in [
        ("node.advertise_client", &client, config.node.listen_client),
        ("node.advertise_peer", &peer, config.node.listen_peer),
    ] {
        if listen_address.ip().is_unspecified() && *address == listen_address.to_string() {
            return Err(Fatal::of(format!(
                "{field} is missing: the wildcard address {address} cannot be advertised, write host:port"
            )));
        }
    }
    let number = directory.directory_number(random_number()?, clock.now_ms()).map_err(Fatal::of)?;
    let request = JoinRequest { directory: number, client, peer, zone: config.node.zone.clone() };
    tracing::info!(addresses = options.join.join(","), "requesting to join the cluster");
    join_client::request_join(&options.join, &request, tls, JOIN_TIMEOUT).await.map_err(Fatal::of)
}

fn decode_map(grant: &JoinGrant) -> Result<ClusterMap, Fatal> {
    let map = ClusterMap::decode(grant.map.clone());
    map.map_err(|error| {
        Fatal::of(format!("cannot decode the cluster map (is it from an incompatible build?): {error}"))
    })
}

/// Returns the advertised client and peer addresses.
fn addresses(config: &Config) -> (String, String) {
    let node = &config.node;
    let id = node.id.unwrap_or(FIRST_NODE);
    let entry = config.initial_members.iter().find(|member| member.id == id);
    let or_listed = |given: &Option<String>, listed_address: Option<&String>, listen_address: String| {
        given.clone().or_else(|| listed_address.cloned()).unwrap_or(listen_address)
    };
    (
        or_listed(&node.advertise_client, entry.map(|entry| &entry.client), node.listen_client.to_string()),
        or_listed(&node.advertise_peer, entry.map(|entry| &entry.peer), node.listen_peer.to_string()),
    )
}

/// Replaces `0.0.0.0` or `[::]` by the address of this host on its default route, or else by loopback.
fn without_wildcard(address: String, field: &str) -> String {
    let Some(mut socket) = address.parse::<SocketAddr>().ok().filter(|it| it.ip().is_unspecified()) else {
        return address;
    };
    // Connecting a UDP socket only looks up the route; these addresses are reserved for documentation.
    let routed = |(local, remote): (&str, &str)| {
        let probe = UdpSocket::bind(local).ok()?;
        probe.connect(remote).and_then(|()| probe.local_addr()).ok().map(|local| local.ip())
    };
    let v4 = ("0.0.0.0:0", "192.0.2.1:9");
    let v6 = ("[::]:0", "[2001:db8::1]:9");
    socket.set_ip(match socket {
        SocketAddr::V4(_) => routed(v4).unwrap_or(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => routed(v6).or_else(|| routed(v4)).unwrap_or(Ipv6Addr::LOCALHOST.into()),
    });
    tracing::warn!(advertised = %socket, "{address} cannot be advertised; set {field} to choose another address");
    socket.to_string()
}

/// Returns the cluster keys of the given file, or else the stored ones. `None` for a lone node, which generates a key.
fn known_keys(
    config: &Config,
    options: &Options,
    directory: &DataDirectory,
    state: &DirectoryState,
) -> Result<Option<ClusterKeys>, Fatal> {
    let files = directory.files();
    let stored = ClusterKeys::load_stored(&files).map_err(Fatal::of)?;
    if let Some(file) = options.key_file(config) {
        let given = ClusterKeys::read_with(file, &files).map_err(Fatal::of)?;
        if stored.is_some_and(|stored| !stored.has_key_in_common(&given)) {
            return Err(Fatal::of(KeyError::Mismatch {
                given: file.to_owned(),
                stored: directory.path().join(cluster_key::FILE),
            }));
        }
        return Ok(Some(given));
    }
    if stored.is_some() {
        return Ok(stored);
    }
    let has_peers = |cluster| MapFile::of(files.clone(), cluster).load().is_some_and(|map| map.nodes.len() > 1);
    let missing = || Fatal::of(KeyError::StoredKeyMissing(directory.path().join(cluster_key::FILE)));
    match state {
        DirectoryState::Empty | DirectoryState::Joining if !options.join.is_empty() => {
            Err(Fatal::of(KeyError::MissingToJoin))
        }
        DirectoryState::Member { initial_member_count: 0, .. } => Err(missing()),
        _ if config.initial_members.len() > 1 => Err(Fatal::of(KeyError::MissingForBootstrap)),
        DirectoryState::Member { cluster, .. } if has_peers(*cluster) => Err(missing()),
        DirectoryState::Empty | DirectoryState::Joining | DirectoryState::Member { .. } => Ok(None),
    }
}

/// Generates a random cluster key.
///
/// # Errors
/// The OS random source failed.
pub fn new_key() -> Result<ClusterKey, Fatal> {
    let mut bytes = [0; cluster_key::KEY_BYTES];
    SysRng.try_fill_bytes(&mut bytes).map_err(rng_error)?;
    Ok(ClusterKey::new(bytes))
}

/// Returns a random number from the OS.
///
/// # Errors
/// The OS random source failed.
pub fn random_number() -> Result<u128, Fatal> {
    let mut bytes = [0; 16];
    SysRng.try_fill_bytes(&mut bytes).map_err(rng_error)?;
    Ok(u128::from_be_bytes(bytes))
}

fn rng_error(error: impl ToString) -> Fatal {
    Fatal::of(format!("the OS random number source failed: {}", error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_is_replaced_and_other_addresses_stay() {
        for wildcard in ["0.0.0.0:7101", "[::]:7101"] {
            let advertised: SocketAddr = without_wildcard(wildcard.to_owned(), "field").parse().unwrap();
            assert!(!advertised.ip().is_unspecified() && advertised.port() == 7101, "{advertised}");
        }
        assert_eq!(without_wildcard("db1.example:7101".to_owned(), "field"), "db1.example:7101");
    }
}
