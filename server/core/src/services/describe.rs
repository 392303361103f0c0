//! Converts the cluster map to the descriptions of the admin API.

use super::{bounds, context::ServerContext};
use crate::{
    frontend::router::{Keyspace, RoutingTable, ShardRoute},
    text::images_name,
};
use kvorum_api::{Mode, NodeId, ReadLevel, proto};
use kvorum_consensus::{
    Node,
    metadata::{KeyspaceRow, NodeState, ReplicaRow, ReplicaState, ShardRow, ShardStage},
    replicas::NodeLiveness,
    replicator::Role,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// Maximum under-replicated shards listed individually.
const UNDER_REPLICATED_SHOWN_MAX: usize = 20;

/// What stands for a key that the caller may not see.
const HIDDEN_KEY: &[u8] = b"(hidden)";

/// The named keyspaces; all if `names` is empty.
pub fn selected<'a>(table: &'a RoutingTable, names: &'a [String]) -> impl Iterator<Item = &'a Arc<Keyspace>> {
    table.keyspaces().filter(move |keyspace| names.is_empty() || names.contains(&keyspace.row.name))
}

/// A keyspace, for the admin API.
#[must_use]
pub fn description(table: &RoutingTable, keyspace: &Keyspace) -> proto::KeyspaceDescription {
    let row = &keyspace.row;
    proto::KeyspaceDescription {
        name: row.name.clone(),
        id: row.id.0,
        spec: Some(spec(keyspace)),
        created_ms: row.created_ms,
        shards: keyspace.shards().iter().map(|route| shard_description(route)).collect(),
        map_revision: table.map.revision,
        history: if row.mode == Mode::Cp { Some(history(row)) } else { None },
        bound: if row.options.bound.is_set() { Some(bounds::settings(row)) } else { None },
        protected: Some(row.options.drop.is_protected),
    }
}

#[must_use]
pub fn history(row: &KeyspaceRow) -> proto::HistorySettings {
    proto::HistorySettings { keep_ms: row.options.history.keep_ms, bytes_max: row.options.history.bytes_max }
}

/// Replaces a key that starts with none of the `granted` prefixes. An empty bound would read as no bound at all.
pub fn hide_key(key: &mut bytes::Bytes, granted: &[&[u8]]) {
    if !key.is_empty() && !granted.iter().any(|prefix| key.starts_with(prefix)) {
        *key = bytes::Bytes::from_static(HIDDEN_KEY);
    }
}

/// Applies [`hide_key`] to the bounds of range shards, which are keys.
pub fn hide_keys(keyspace: &mut proto::KeyspaceDescription, granted: &[&[u8]]) {
    let Some(spec) = keyspace.spec.as_mut().filter(|spec| !spec.split_at.is_empty()) else { return };
    let bounds = keyspace.shards.iter_mut().flat_map(|shard| [Some(&mut shard.start), shard.end.as_mut()]).flatten();
    for key in bounds.chain(&mut spec.split_at) {
        hide_key(key, granted);
    }
}

/// The settings that would create the keyspace again.
#[must_use]
pub fn spec(keyspace: &Keyspace) -> proto::KeyspaceSpec {
    let KeyspaceRow {
        mode, sharding, replicas, read_level, write_ack, limits, images, has_leases, interval_ms, ..
    } = &keyspace.row;
    let is_cp = *mode == Mode::Cp;
    let split_keys = keyspace.shards().iter().skip(1).map(|route| route.row.range.start.clone());
    proto::KeyspaceSpec {
        mode: mode.to_string(),
        shard_by: sharding.to_string(),
        shards: keyspace.shards().len() as u32,
        split_at: if sharding.is_hashed() { Vec::new() } else { split_keys.collect() },
        keep_together: sharding.delimiter(),
        replicas: *replicas,
        read_level: level_name(&keyspace.row).to_owned(),
        staleness_ms_max: match read_level {
            ReadLevel::Bounded(bound) => bound.as_millis() as u32,
            _ => 0,
        },
        value_bytes_max: limits.value_bytes_max as u64,
        changes: if is_cp || keyspace.row.options.ap_changelog {
            images_name(*images).to_owned()
        } else {
            String::new()
        },
        leases: is_cp.then_some(*has_leases),
        write_ack: if is_cp { String::new() } else { write_ack.to_string() },
        merge: merge_name(&keyspace.row),
        interval_ms: (!is_cp).then_some(*interval_ms),
    }
}

/// The default read level, without its bound.
#[must_use]
pub fn level_name(row: &KeyspaceRow) -> &'static str {
    if row.options.zones.reads_locally { "local_quorum" } else { row.read_level.as_str() }
}

/// How far each zone lags behind this node, in the AP shard where it lags most.
#[must_use]
pub fn zone_lag(node: &Node) -> BTreeMap<String, Duration> {
    let mut lags: BTreeMap<String, Duration> = BTreeMap::new();
    for replica in node.replicas().ap_replicas() {
        for (zone, lag) in replica.zone_lag() {
            let longest = lags.entry(zone).or_default();
            *longest = lag.max(*longest);
        }
    }
    lags.remove("");
    lags
}

/// Empty for CP keyspaces, which have no merge rule.
pub fn merge_name(row: &KeyspaceRow) -> String {
    if row.mode == Mode::Cp { String::new() } else { row.merge.to_string() }
}

fn shard_description(route: &ShardRoute) -> proto::ShardDescription {
    proto::ShardDescription { leader: route.leader().map(|node| node.0), ..shard_row(&route.row) }
}

/// A shard as the map has it, without its current leader.
#[must_use]
pub fn shard_row(row: &ShardRow) -> proto::ShardDescription {
    proto::ShardDescription {
        id: row.shard.0,
        start: row.range.start.clone(),
        end: row.range.end.clone(),
        epoch: row.epoch,
        incarnation: row.incarnation,
        state: match row.stage {
            ShardStage::Creating => "creating",
            ShardStage::Ready => "ready",
            ShardStage::Pending => "pending",
            ShardStage::Starting => "starting",
            ShardStage::Retired => "retired",
        }
        .to_owned(),
        replicas: row.replicas.iter().map(shard_replica).collect(),
        leader_wish: row.preferred_leader.0,
        leader: None,
    }
}

fn shard_replica(row: &ReplicaRow) -> proto::ShardReplica {
    let state = match row.state {
        ReplicaState::Member => "member",
        ReplicaState::Joining => "joining",
        ReplicaState::Leaving => "leaving",
    };
    proto::ShardReplica { id: row.replica.0, node: row.node.0, standing: state.to_owned() }
}

/// All nodes, as this one sees them.
#[must_use]
pub fn node_descriptions(context: &ServerContext, table: &RoutingTable) -> Vec<proto::NodeDescription> {
    let local_node = &context.frontend.node;
    let status = local_node.status();
    let describe = |row: &kvorum_consensus::metadata::NodeRow| {
        let peer = status.peers.iter().find(|peer| peer.node == row.node);
        proto::NodeDescription {
            id: row.node.0,
            client: row.client.clone(),
            peer: row.peer.clone(),
            zone: row.zone.clone(),
            metadata_voter: table.map.metadata.iter().any(|replica| replica.node == row.node && replica.is_member()),
            liveness: liveness(local_node, row.node).to_owned(),
            heard_ms_ago: peer.and_then(|peer| peer.heard_ago).map(|ago| ago.as_millis() as u64),
            replicas: replicas_on(table, row.node),
            start_count: match row.node == context.frontend.id {
                true => Some(context.start.count()),
                false => peer.and_then(|peer| peer.start).map(|start| start.count()),
            },
            state: node_state_name(row.state).to_owned(),
            behaviour: row.feature_version.0,
            build: row.build.clone(),
        }
    };
    table.map.nodes.values().map(describe).collect()
}

/// The API name of a node state.
pub fn node_state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Forgetting => "forgetting",
    }
}

/// When each keyspace was last backed up.
#[must_use]
pub fn last_backups(table: &RoutingTable) -> proto::LastBackupsReply {
    let mut reply = proto::LastBackupsReply::default();
    for row in table.keyspaces().map(|keyspace| &keyspace.row).filter(|row| row.options.backup_ms > 0) {
        reply.time_ms.insert(row.name.clone(), row.options.backup_ms);
        if row.options.is_backup_continuous {
            reply.continuous.push(row.name.clone());
        }
    }
    reply
}

/// Departed replicas count, so that a drain does not end before they have handed over their writes.
fn replicas_on(table: &RoutingTable, node: NodeId) -> u64 {
    let holds = |row: &&kvorum_consensus::metadata::ShardRow| {
        row.replicas.iter().any(|replica| replica.node == node) || row.departed_on(node).is_some()
    };
    table.map.shards.values().filter(holds).count() as u64
}

/// Counts the shards with fewer live replicas than configured, as seen from this node.
#[must_use]
pub fn under_replicated_count(table: &RoutingTable, local_node: &Node) -> usize {
    let shards = table.keyspaces().flat_map(|keyspace| keyspace.shards().iter().map(move |route| (keyspace, route)));
    shards.filter(|(keyspace, route)| live_replicas(&route.row, local_node) < keyspace.row.replicas as usize).count()
}

/// Describes up to [`UNDER_REPLICATED_SHOWN_MAX`] under-replicated shards, one message each.
#[must_use]
pub fn under_replicated(table: &RoutingTable, local_node: &Node) -> Vec<String> {
    let shards = table.keyspaces().flat_map(|keyspace| keyspace.shards().iter().map(move |route| (keyspace, route)));
    let is_under_replicated = |(keyspace, route): &(&Arc<Keyspace>, &Arc<ShardRoute>)| {
        live_replicas(&route.row, local_node) < keyspace.row.replicas as usize
    };
    let message = |(keyspace, route): (&Arc<Keyspace>, &Arc<ShardRoute>)| {
        let row = &route.row;
        let desired = keyspace.row.replicas;
        let lost = row.replicas.iter().filter(|replica| local_node.liveness().is_lost(replica.node));
        let lost: Vec<String> = lost.map(|replica| replica.node.to_string()).collect();
        let why = if lost.is_empty() { String::new() } else { format!(" (lost: node {})", lost.join(", ")) };
        let shard = row.shard;
        let name = &keyspace.row.name;
        let live_replicas = live_replicas(row, local_node);
        format!("shard {shard} of {name} has {live_replicas} of {desired} replicas{why}")
    };
    // Use a single pass, because liveness may change between two.
    let mut under_replicated = shards.filter(is_under_replicated);
    let mut messages: Vec<String> = under_replicated.by_ref().take(UNDER_REPLICATED_SHOWN_MAX).map(message).collect();
    let more = under_replicated.count();
    if more > 0 {
        messages.push(format!("and {more} shards more"));
    }
    messages
}

/// Counts the shard's member replicas on nodes that are not lost.
fn live_replicas(row: &ShardRow, local_node: &Node) -> usize {
    row.replicas.iter().filter(|replica| replica.is_member() && !local_node.liveness().is_lost(replica.node)).count()
}

/// The API name of a replica role.
#[must_use]
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Closed => "closed",
        Role::Replica => "replica",
        Role::Stopped => "stopped",
    }
}

/// Returns the liveness of `other` as seen from `node`.
fn liveness(node: &Node, other: NodeId) -> &'static str {
    match node.liveness().of(other) {
        NodeLiveness::Alive { .. } => "alive",
        NodeLiveness::Lost => "lost",
        NodeLiveness::Unknown => "unknown",
    }
}
