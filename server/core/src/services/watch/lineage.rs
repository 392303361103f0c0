//! Finds the shard of a subscription, and tells a subscriber which shards follow one that was split.
//!
//! The answers are details of a `STALE_EPOCH` failure, as `watch.proto` describes. A client that does not know them
//! fetches the map, finds a later incarnation in the shard's range, and reports that.

use crate::{
    error::Error,
    frontend::{
        Frontend,
        convert::routing,
        router::{RoutingTable, ShardRoute},
    },
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use kvorum_api::{KeyFilter, KeyspaceId, PlacementRange, ReadError, ShardId, proto};
use kvorum_consensus::metadata::{ClusterMap, KeyspaceRow};
use prost::Message as _;
use std::{sync::Arc, time::Duration};

/// The detail that names the children of a shard whose changes were all sent.
const CHILDREN: &str = "children";

/// Stands for a whole keyspace, in the question for its oldest shards.
const WHOLE_KEYSPACE: ShardId = ShardId(0);

/// How long the routing map may take to show a split that a replica has applied.
const MAP_TIMEOUT: Duration = Duration::from_secs(1);

/// The route to a shard that serves, or that is retired and still has its changelog.
pub(super) fn route_to(table: &RoutingTable, shard: ShardId) -> Option<&Arc<ShardRoute>> {
    table.route_to(shard).or_else(|| table.retired_route(shard))
}

/// The route to the shard that a subscription names.
pub(super) fn find<'a>(
    table: &'a RoutingTable,
    keyspace: &KeyspaceRow,
    request: &proto::ShardSubscribe,
    filter: &KeyFilter,
) -> Result<&'a Arc<ShardRoute>, Error> {
    let shard = ShardId(request.shard);
    let stale = || {
        let why = format!("keyspace {} has no such shard in incarnation {}", keyspace.name, request.incarnation);
        routing::read_error(ReadError::StaleEpoch { shard, epoch: 0, why }, table)
    };
    if let Some(route) = route_to(table, shard).filter(|route| route.row.keyspace == keyspace.id) {
        if route.row.incarnation > request.incarnation {
            return Err(stale().with_detail("recovered", true));
        }
        return if route.row.incarnation == request.incarnation { Ok(route) } else { Err(stale()) };
    }
    let map = &table.map;
    let roots = match map.splits.get(&shard) {
        Some(split) if split.keyspace == keyspace.id => vec![shard],
        None if shard == WHOLE_KEYSPACE => original_shards(map, keyspace.id),
        Some(_) | None => return Err(stale()),
    };
    let watched = filter.placement_range(keyspace.sharding);
    Err(stale().with_detail("oldest", encode(keyspace.id, oldest_shards(map, roots), &watched)))
}

/// The end of a subscription that has sent everything of a sealed shard.
pub(super) async fn split(frontend: &Frontend, shard: ShardId, filter: &KeyFilter) -> Error {
    let table = frontend.routes_when(MAP_TIMEOUT, |map| map.was_split(shard)).await;
    let map = &table.map;
    let error = Error::from(routing::retired(&table, shard));
    let Some(split) = map.splits.get(&shard) else { return error };
    let Some(keyspace) = map.keyspaces.get(&split.keyspace) else { return error };
    let mut children = Vec::new();
    for child in split.children {
        let Some((_, range)) = map.extent_of(child) else { return error };
        // As it was created, so that a recovery since then is reported.
        children.push(entry(child, split.incarnation + 1, range));
    }
    error.with_detail(CHILDREN, encode(keyspace.id, children, &filter.placement_range(keyspace.sharding)))
}

/// Whether another node has answered as [`split`] does.
pub(super) fn names_children(failure: &kvorum_client::Failure) -> bool {
    failure.details().is_some_and(|(_, details)| details.contains_key(CHILDREN))
}

/// The shards that a keyspace was created with.
fn original_shards(map: &ClusterMap, keyspace: KeyspaceId) -> Vec<ShardId> {
    let mut shards = Vec::new();
    for split in map.splits.values().filter(|split| split.keyspace == keyspace && split.parent.is_none()) {
        shards.push(split.shard);
    }
    for row in map.serving_shards().filter(|row| row.keyspace == keyspace && row.parent.is_none()) {
        shards.push(row.shard);
    }
    shards
}

/// These shards, each replaced by its children for as long as it has left the map. In placement order.
fn oldest_shards(map: &ClusterMap, mut shards: Vec<ShardId>) -> Vec<proto::Shard> {
    let mut oldest = Vec::new();
    while let Some(shard) = shards.pop() {
        if let Some(row) = map.shards.get(&shard) {
            oldest.push(entry(shard, row.incarnation, &row.range));
        } else if let Some(split) = map.splits.get(&shard) {
            shards.extend(split.children);
        }
    }
    oldest.sort_by(|left, right| left.start.cmp(&right.start));
    oldest
}

fn entry(shard: ShardId, incarnation: u32, range: &PlacementRange) -> proto::Shard {
    proto::Shard { id: shard.0, incarnation, start: range.start.clone(), end: range.end.clone(), ..Default::default() }
}

/// The bounds are cut to the watched range, because the subscriber may have no grant on other keys.
fn encode(keyspace: KeyspaceId, mut shards: Vec<proto::Shard>, watched: &PlacementRange) -> String {
    shards.retain_mut(|shard| {
        let overlap = watched.intersection(&PlacementRange { start: shard.start.clone(), end: shard.end.clone() });
        let is_watched = overlap.contains(&overlap.start);
        shard.start = overlap.start;
        shard.end = overlap.end;
        is_watched
    });
    BASE64.encode(proto::Keyspace { id: keyspace.0, shards, ..Default::default() }.encode_to_vec())
}
