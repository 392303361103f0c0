//! Zone options of a keyspace: how many replicas each zone holds, and whether reads stay in their zone.
//!
//! **Invariant.** The counts are positive, in the order of their zones, and add up to the keyspace's replicas.

use super::ClusterMap;
use kvorum_api::{NodeId, ShardId};
use kvorum_storage::record;

/// The zone options of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZoneOptions {
    /// The replicas of each shard by zone; empty = spread over all zones.
    pub replicas: Vec<(String, u32)>,
    /// Whether the default read level, which is `Quorum`, means `local_quorum`.
    pub reads_locally: bool,
    /// Whether the nodes of 0.1.1 keep pinned keys out of the lease table. Later nodes always do, and only store it.
    pub is_resident: bool,
}

record!(ZoneOptions { replicas, reads_locally, is_resident });

impl ZoneOptions {
    /// Whether the keyspace is set up for zones that serve on their own.
    #[must_use]
    pub fn is_zonal(&self) -> bool {
        self.reads_locally || !self.replicas.is_empty()
    }

    /// The count of a zone; 0 if it is not listed.
    #[must_use]
    pub fn replicas_in(&self, zone: &str) -> u32 {
        self.replicas.iter().find(|(own, _)| own == zone).map_or(0, |(_, count)| *count)
    }

    /// The counts as `--replicas` takes them: `eu=3,us=3`.
    #[must_use]
    pub fn replicas_text(&self) -> String {
        let counts: Vec<String> = self.replicas.iter().map(|(zone, count)| format!("{zone}={count}")).collect();
        counts.join(",")
    }
}

impl ClusterMap {
    /// The zone options of a shard's keyspace, if that counts its replicas by zone.
    pub(in crate::metadata) fn zone_counts_of(&self, shard: ShardId) -> Option<&ZoneOptions> {
        let zones = &self.keyspaces.get(&self.shards.get(&shard)?.keyspace)?.options.zones;
        if zones.replicas.is_empty() { None } else { Some(zones) }
    }

    /// Whether the counts by zone, if any, allow a replica on `to` once the one on `from` has left.
    pub(in crate::metadata) fn has_room_in_zone(&self, shard: ShardId, from: NodeId, to: NodeId) -> bool {
        let Some(zones) = self.zone_counts_of(shard) else { return true };
        let zone = self.zone_of(to);
        let staying = self.replicas_of(shard).iter().filter(|row| row.node != from && self.zone_of(row.node) == zone);
        staying.count() < zones.replicas_in(zone) as usize
    }

    /// Whether the replica on `node` is outside its region, or in a zone that has too many.
    pub(in crate::metadata) fn is_misplaced(&self, shard: ShardId, node: NodeId) -> bool {
        !self.may_hold(shard, node) || !self.has_room_in_zone(shard, node, node)
    }
}
