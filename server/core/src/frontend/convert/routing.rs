//! Routing information about a shard, sent to a client that routes by itself: in a handshake, and when its epoch is
//! stale.

use crate::{
    error::Error,
    frontend::router::{RoutingTable, ShardRoute},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use kvorum_api::{NodeId, ReadError, ShardId, WriteError, proto};
use kvorum_consensus::{
    metadata::{NO_NODE, ReplicaRow, ShardStage},
    snapshot::SnapshotError,
};
use prost::Message as _;

/// A shard, for clients.
#[must_use]
pub fn shard(table: &RoutingTable, route: &ShardRoute) -> proto::Shard {
    let row = &route.row;
    let replica = |replica: &ReplicaRow| proto::Replica {
        id: replica.replica.0,
        node: replica.node.0,
        address: table.map.nodes.get(&replica.node).map_or_else(String::new, |node| node.client.clone()),
    };
    proto::Shard {
        id: row.shard.0,
        epoch: row.epoch,
        leader: leader(route).map(|node| node.0),
        // Joining replicas do not serve requests yet.
        replicas: row.replicas.iter().filter(|replica| replica.is_member()).map(replica).collect(),
        start: row.range.start.clone(),
        end: row.range.end.clone(),
        incarnation: row.incarnation,
    }
}

/// The leader known to the local replica, or the map's preferred leader if the shard is not local or just starting.
fn leader(route: &ShardRoute) -> Option<NodeId> {
    let preferred = Some(route.row.preferred_leader).filter(|node| *node != NO_NODE);
    if route.is_local() && route.row.stage != ShardStage::Starting {
        return route.leader();
    }
    route.leader().or(preferred)
}

/// The error of a request that names a shard that was split.
#[must_use]
pub fn retired(table: &RoutingTable, shard: ShardId) -> ReadError {
    let epoch = table.successors(shard).iter().map(|route| route.row.epoch).min().unwrap_or_default();
    ReadError::StaleEpoch { shard, epoch, why: "it was split: a handshake lists the shards that serve now".to_owned() }
}

/// Converts a read error, attaching the shard's routing entry if the client's epoch is stale.
pub fn read_error(error: ReadError, table: &RoutingTable) -> Error {
    match error {
        ReadError::StaleEpoch { shard, .. } => with_entry(error.into(), table, shard),
        error => error.into(),
    }
}

/// As [`read_error`].
pub fn write_error(error: WriteError, table: &RoutingTable) -> Error {
    match error {
        WriteError::StaleEpoch { shard, .. } => with_entry(error.into(), table, shard),
        error => error.into(),
    }
}

/// As [`read_error`].
pub fn snapshot_error(error: SnapshotError, table: &RoutingTable) -> Error {
    match error {
        SnapshotError::Read(error) => read_error(error, table),
        error => error.into(),
    }
}

/// Attaches the shard's routing entry to `error`, unless the shard is unknown or has children. Without an entry the
/// client fetches the whole map, which it needs if the shard was sealed after `table` was built.
fn with_entry(error: Error, table: &RoutingTable, id: ShardId) -> Error {
    match table.route_to(id).filter(|route| route.row.children.is_none()) {
        Some(route) => error.with_detail("shard_entry", BASE64.encode(shard(table, route).encode_to_vec())),
        None => error,
    }
}
