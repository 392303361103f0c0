//! Routing information about a shard, sent to a client that routes by itself: in a handshake, and when its epoch is
//! stale.
//!
//! **Invariant.** The bounds of range shards are cut from stored keys, so a client gets none outside its grants.

use crate::{
    error::Error,
    frontend::router::{Keyspace, RoutingTable, ShardRoute},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use kvorum_api::{KeyFilter, NodeId, PlacementRange, ReadError, ShardId, WriteError, proto};
use kvorum_consensus::{
    metadata::{NO_NODE, ReplicaRow, ShardStage},
    snapshot::SnapshotError,
};
use prost::Message as _;

/// The shards that can hold keys under `prefixes`, with their bounds cut to those keys.
///
/// Each range is a part of the shard's own, so a client whose grants widen finds gaps, but never a wrong shard.
#[must_use]
pub fn shards_under(table: &RoutingTable, keyspace: &Keyspace, prefixes: &[&[u8]]) -> Vec<proto::Shard> {
    let range_of =
        |prefix: &&[u8]| KeyFilter::new(Bytes::copy_from_slice(prefix), true).placement_range(keyspace.row.sharding);
    let granted: Vec<PlacementRange> = prefixes.iter().map(range_of).collect();
    let mut shards = Vec::new();
    for route in keyspace.shards() {
        if let Some(PlacementRange { start, end }) = granted_span(&route.row.range, &granted) {
            shards.push(proto::Shard { start, end, ..without_bounds(table, route) });
        }
    }
    shards
}

/// The part of `range` from its first to its last granted key; `None` if it has none.
fn granted_span(range: &PlacementRange, granted: &[PlacementRange]) -> Option<PlacementRange> {
    let parts = granted.iter().map(|grant| grant.intersection(range)).filter(|part| part.contains(&part.start));
    parts.reduce(|left, right| PlacementRange {
        start: left.start.min(right.start),
        end: left.end.zip(right.end).map(|(one, other)| one.max(other)),
    })
}

/// A shard, for a caller that may read all its keys.
#[must_use]
pub fn shard(table: &RoutingTable, route: &ShardRoute) -> proto::Shard {
    let PlacementRange { start, end } = route.row.range.clone();
    proto::Shard { start, end, ..without_bounds(table, route) }
}

fn without_bounds(table: &RoutingTable, route: &ShardRoute) -> proto::Shard {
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
        start: Bytes::new(),
        end: None,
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
/// client fetches the whole map, which it needs if the shard was sealed after `table` was built. The entry needs no
/// bounds, since those of a shard never change.
fn with_entry(error: Error, table: &RoutingTable, id: ShardId) -> Error {
    match table.route_to(id).filter(|route| route.row.children.is_none()) {
        Some(route) => error.with_detail("shard_entry", BASE64.encode(without_bounds(table, route).encode_to_vec())),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: Option<&'static str>) -> PlacementRange {
        PlacementRange { start: Bytes::from(start), end: end.map(Bytes::from) }
    }

    #[test]
    fn span_keeps_only_the_bounds_inside_a_grant() {
        let granted = [range("f", Some("g")), range("b", Some("c"))];
        assert_eq!(granted_span(&range("a1", Some("b1")), &granted), Some(range("b", Some("b1"))));
        assert_eq!(granted_span(&range("b1", None), &granted), Some(range("b1", Some("g"))));
        assert_eq!(granted_span(&range("c", Some("f")), &granted), None);
        assert_eq!(granted_span(&range("x", None), &[PlacementRange::all()]), Some(range("x", None)));
    }
}
