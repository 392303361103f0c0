//! Reads what a cluster file describes from the cluster.
//!
//! A node answers from its own copy of the map, which is stale if it is cut off. So the state is read from a node that
//! has just caught up with the metadata group.

use super::{ADMIN_ROLE, is_cluster_admin, settings::Settings};
use crate::{
    args::Globals,
    client, client_of,
    commands::{
        auth::stored_token::StoredToken,
        index::Definition,
        keyspace::{history, is_leaderless},
    },
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvorum_client::{
    Client, ClientError, FailureKind,
    admin::KeyspaceDescription,
    auth::{Grant, UserDescription, WhoAmIReply},
    consumer::ConsumerStatus,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

#[derive(Debug, Default)]
pub struct State {
    pub keyspaces: BTreeMap<String, Keyspace>,
    /// Without their shards.
    pub consumers: BTreeMap<String, ConsumerStatus>,
    /// The sinks that at least one node has. `None` unless they were read with [`sinks`].
    pub sinks: Option<BTreeSet<String>>,
    /// The names of the keyspaces that can be undropped.
    pub dropped: BTreeSet<String>,
    /// `None` if the caller may not read it.
    pub access: Option<Access>,
    pub caller: WhoAmIReply,
    /// By id. Empty unless they were read with [`catch_up`].
    pub tokens: BTreeMap<String, StoredToken>,
    pub active_nodes: usize,
    /// The zone of each active node.
    pub zones: Vec<String>,
}

#[derive(Debug, Default)]
pub struct Keyspace {
    pub settings: Settings,
    pub description: KeyspaceDescription,
    pub indexes: Vec<Definition>,
    /// Whether splits or regions have added to the shards that it was created with.
    pub has_grown: bool,
}

#[derive(Debug, Default)]
pub struct Access {
    /// Without the built-in role.
    pub roles: BTreeMap<String, Vec<Grant>>,
    pub users: BTreeMap<String, UserDescription>,
    /// Bytes by keyspace name. A quota outlives its keyspace.
    pub quotas: BTreeMap<String, u64>,
}

/// The result of [`catch_up`].
pub struct Current {
    /// Tries first the endpoint that was the fastest to catch up.
    pub client: Client,
    pub tokens: BTreeMap<String, StoredToken>,
}

/// Waits until one of the endpoints has caught up with the metadata group.
pub async fn catch_up(globals: &Globals, timeout: Duration) -> Result<Current, ClientError> {
    let attempts = globals.endpoints.iter().map(|endpoint| catch_up_at(globals, endpoint, timeout));
    let mut attempts: FuturesUnordered<_> = attempts.collect();
    let mut last_error = None;
    while let Some(attempt) = attempts.next().await {
        match attempt {
            Ok(current) => return Ok(current),
            Err(error) => last_error = Some(error),
        }
    }
    match last_error {
        Some(error) => Err(error),
        None => Ok(Current { client: client(globals, timeout)?, tokens: BTreeMap::new() }),
    }
}

/// The catalog is the one lookup for which a node must catch up.
async fn catch_up_at(globals: &Globals, endpoint: &str, timeout: Duration) -> Result<Current, ClientError> {
    let node = client_of(globals, vec![endpoint.to_owned()], timeout)?;
    let rules = match node.backups().catalog().await {
        Ok(catalog) => catalog.access,
        Err(error) if is_behind(&error) => return Err(error),
        Err(_) => Vec::new(),
    };
    let tokens = rules.iter().filter_map(|rule| StoredToken::of(rule));
    let tokens = tokens.map(|token| (token.description.id.clone(), token)).collect();
    let mut endpoints = globals.endpoints.clone();
    endpoints.sort_by_key(|other| other != endpoint);
    Ok(Current { client: client_of(globals, endpoints, timeout)?, tokens })
}

/// Whether the node could not catch up. It has other reasons to refuse the catalog: its clock, or a policy.
fn is_behind(error: &ClientError) -> bool {
    error.failure().is_some_and(|failure| failure.kind == FailureKind::Unavailable && failure.reason != "CLOCK_SUSPECT")
}

/// Whether the caller may do everything.
pub fn is_administrator(caller: &WhoAmIReply) -> bool {
    !caller.enabled || caller.grants.iter().any(is_cluster_admin)
}

pub async fn read(client: &Client, caller: WhoAmIReply) -> Result<State, ClientError> {
    let admin = client.admin();
    let drops = admin.drops().await?;
    let mut options = admin.keyspace_options().await?;
    let mut bounds = admin.bounds().await?;
    let mut placements = admin.placements().await?;
    let mut nodes = admin.nodes().await?;
    nodes.retain(|node| node.state == "active");
    let mut state = State {
        dropped: drops.dropped.into_iter().map(|keyspace| keyspace.name).collect(),
        active_nodes: nodes.len(),
        zones: nodes.into_iter().map(|node| node.zone).collect(),
        ..State::default()
    };
    let descriptions = admin.keyspaces(&[]).await?;
    let with_history = descriptions.iter().filter(|keyspace| !is_leaderless(keyspace));
    let names: Vec<&str> = with_history.map(|keyspace| keyspace.name.as_str()).collect();
    let mut histories = Box::pin(history::settings_of(&admin, &names)).await?;
    for description in descriptions {
        let placement = placements.remove(&description.name).unwrap_or_default();
        let has_grown = placement.splits > 0 || !placement.regions.is_empty();
        let settings = Settings {
            spec: description.spec.clone().unwrap_or_default(),
            options: options.remove(&description.name).unwrap_or_default(),
            protect: Some(drops.protected.contains(&description.name)),
            history: history::options_of(histories.remove(&description.name).unwrap_or_default()),
            bound: bounds.remove(&description.name).unwrap_or_default().to_options(),
            placement: placement.to_options(),
        };
        state
            .keyspaces
            .insert(description.name.clone(), Keyspace { settings, description, indexes: Vec::new(), has_grown });
    }
    for index in admin.index_definitions().await? {
        if let Some(keyspace) = state.keyspaces.get_mut(&index.keyspace) {
            keyspace.indexes.push(Definition::of(&index));
        }
    }
    for consumer in admin.consumer_definitions().await? {
        state.consumers.insert(consumer.spec.name.clone(), consumer);
    }
    if is_administrator(&caller) {
        state.access = Some(read_access(client).await?);
    }
    state.caller = caller;
    Ok(state)
}

/// The names of the sinks that at least one node has; `None` if no node reports its settings. Creating a consumer
/// checks its sink in any case.
pub async fn sinks(client: &Client) -> Option<BTreeSet<String>> {
    let sample = client.admin().sample(true).await.ok()?;
    if sample.nodes.iter().all(|node| node.settings.is_empty()) {
        return None;
    }
    let keys = sample.nodes.iter().flat_map(|node| node.settings.keys());
    Some(keys.filter_map(|key| key.strip_prefix("sinks.")).map(str::to_owned).collect())
}

async fn read_access(client: &Client) -> Result<Access, ClientError> {
    let all = client.auth().describe().await?;
    let mut access = Access::default();
    for mut role in all.roles.into_iter().filter(|role| role.name != ADMIN_ROLE) {
        role.grants.sort_by(super::grant_order);
        access.roles.insert(role.name, role.grants);
    }
    for mut user in all.users {
        user.roles.sort();
        access.users.insert(user.name.clone(), user);
    }
    access.quotas = all.keyspace_quotas.into_iter().map(|quota| (quota.keyspace, quota.bytes_max)).collect();
    Ok(access)
}
