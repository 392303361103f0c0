//! The zone of a request at `local_quorum`: the one that its caller names, or else that of the node that it reached.
//!
//! **Invariant.** Only a node of that zone coordinates the request, because the quorums of two zones do not overlap.
//! The exception is a write for which neither the caller nor the keyspace names zones: such a write fails over to any
//! replica.

use super::{ResolvedRequest, convert::malformed, dispatch::RouteError, router::ShardRoute};
use kvorum_api::{Mode, NodeId, ReadLevel, WriteAck, proto, zone::LOCAL_QUORUM_LEVEL};
use kvorum_consensus::metadata::{ClusterMap, KeyspaceRow};
use std::sync::Arc;

/// Why a node neither serves nor forwards a request.
pub(super) const OTHER_ZONE: &str = "the request is for the local_quorum of another zone: send it to a node there";

const ZONE_CHARS_SHOWN_MAX: usize = 64;

/// What a request says about zones.
#[derive(Clone, Debug, Default)]
pub struct Locality {
    /// The caller's zone, if it names one.
    pub zone: Option<Arc<str>>,
    /// Whether the read level `quorum` stands for `local_quorum`.
    pub is_local_quorum: bool,
}

impl Locality {
    /// Labels the receipt of a read as `local_quorum` if the read ran at that level. The shard reports it as `quorum`.
    pub fn label(&self, receipt: Option<&mut proto::Receipt>) {
        if self.is_local_quorum
            && let Some(receipt) = receipt
        {
            LOCAL_QUORUM_LEVEL.clone_into(&mut receipt.level);
        }
    }
}

pub fn zone_of(map: &ClusterMap, node: NodeId) -> &str {
    map.nodes.get(&node).map_or("", |row| row.zone.as_str())
}

/// Whether a keyspace is set up for zones that serve on their own.
pub fn is_zonal(keyspace: &KeyspaceRow) -> bool {
    keyspace.options.zones.is_zonal()
}

/// Whether a read is at `local_quorum`. `None` is the keyspace's default level.
#[inline]
pub fn is_local_read(resolved: &ResolvedRequest, level: Option<ReadLevel>) -> bool {
    match level {
        None => resolved.keyspace.row.options.zones.reads_locally,
        Some(level) => resolved.locality.is_local_quorum && level == ReadLevel::Quorum,
    }
}

/// Whether a write must stay in its zone. `None` is the keyspace's default level.
#[inline]
pub(super) fn is_local_write(resolved: &ResolvedRequest, ack: Option<WriteAck>) -> bool {
    let row = &resolved.keyspace.row;
    row.mode == Mode::Ap
        && ack.unwrap_or(row.write_ack) == WriteAck::LocalQuorum
        && (resolved.locality.zone.is_some() || is_zonal(row))
}

/// Whether `node` is in the zone that a query from `here` prefers. Without zonal settings, all replicas share the work.
pub fn is_near(resolved: &ResolvedRequest, here: NodeId, node: NodeId) -> bool {
    let ResolvedRequest { table, keyspace, locality, .. } = resolved;
    let own = zone_of(&table.map, here);
    let has_preference = locality.zone.is_some() || locality.is_local_quorum || is_zonal(&keyspace.row);
    !has_preference || zone_of(&table.map, node) == locality.zone.as_deref().unwrap_or(own)
}

/// Checks that the request's zone has a replica of the shard, and is the zone of `here`.
pub(super) fn check(resolved: &ResolvedRequest, route: &ShardRoute, here: NodeId) -> Result<(), RouteError> {
    let map = &resolved.table.map;
    let own = zone_of(map, here);
    let zone = resolved.locality.zone.as_deref().unwrap_or(own);
    if !route.row.replicas.iter().any(|replica| replica.is_member() && zone_of(map, replica.node) == zone) {
        let shown: String = zone.chars().take(ZONE_CHARS_SHOWN_MAX).collect();
        let problem = format!(
            "{shown:?} has no replica of shard {} of keyspace {}, so it has no local_quorum: use another zone or level",
            route.row.shard, resolved.keyspace.row.name
        );
        return Err(RouteError::Refused(malformed("zone", problem)));
    }
    if zone == own { Ok(()) } else { Err(RouteError::OtherZone) }
}
