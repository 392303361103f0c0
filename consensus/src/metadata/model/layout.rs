//! Layout options of a keyspace: when it splits, where its boundaries may be, and in which zones its replicas live.
//!
//! **Invariant.** Regions do not overlap. A shard belongs to a region only if its whole range lies inside it.

use super::{ClusterMap, ShardRow};
use bytes::Bytes;
use kvorum_api::{
    KeyspaceId, LeaderMode, NodeId, PlacementRange, ShardId, SplitMode, partition::kept_prefix, placement::HASH_BYTES,
    prefix_end,
};
use kvorum_storage::{record, tagged};
use std::{collections::BTreeSet, fmt, ops::Range};

/// The size above which a shard splits automatically, unless its keyspace names another.
pub const SPLIT_BYTES_DEFAULT: u64 = 512 << 20;

/// The number of hash positions.
pub(in crate::metadata) const HASH_POSITIONS: u32 = 1 << (8 * HASH_BYTES);

/// Whether the nodes know that a keyspace may split. A node that does not know could answer a session read from a
/// parent that lacks the session's writes to a child.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SplitNotice {
    /// It does not split.
    #[default]
    None,
    /// It is in the map since the change with this serial.
    Given(u64),
    /// Every node with a replica of the keyspace has it.
    Known,
}

/// The keys with one prefix, and the zones that may hold their replicas. An empty prefix covers all keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Region {
    pub prefix: Bytes,
    pub zones: Vec<String>,
}

/// The layout options of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LayoutOptions {
    pub split: SplitMode,
    /// The size above which a shard splits automatically; 0 = the default.
    pub split_bytes: u64,
    pub notice: SplitNotice,
    /// Keys that are equal up to the first occurrence of this delimiter stay in one shard; empty = none. With hash
    /// sharding, it equals the delimiter in the keyspace's `sharding`.
    pub keep_together: Bytes,
    /// In the order of their prefixes.
    pub regions: Vec<Region>,
    /// The zone of the preferred leaders; empty = any.
    pub leader_zone: String,
    pub leaders: LeaderMode,
    /// Whether [`LeaderMode::Auto`] has spread the leaders; false in the other modes.
    pub is_spread_by_load: bool,
}

/// Requested changes to [`LayoutOptions`]. `None` keeps a value, and an empty one or 0 removes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LayoutSpec {
    pub split: Option<SplitMode>,
    pub split_bytes: Option<u64>,
    pub keep_together: Option<Bytes>,
    /// Replaces all regions.
    pub regions: Option<Vec<Region>>,
    pub leader_zone: Option<String>,
    pub leaders: Option<LeaderMode>,
}

/// A replica outside the zones of its region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MisplacedReplica {
    pub shard: ShardId,
    pub node: NodeId,
    /// The zone of that node.
    pub zone: String,
    pub region: Region,
}

tagged!(SplitNotice { 0 => None {}, 1 => Given { 0: serial }, 2 => Known {} });
record!(Region { prefix, zones });
record!(LayoutOptions { split, split_bytes, notice, keep_together, regions, leader_zone, leaders, is_spread_by_load });
record!(LayoutSpec { split, split_bytes, keep_together, regions, leader_zone, leaders });

impl Region {
    /// The keys that begin with its prefix.
    #[must_use]
    pub fn range(&self) -> PlacementRange {
        PlacementRange { start: self.prefix.clone(), end: prefix_end(&self.prefix).map(Bytes::from) }
    }

    #[must_use]
    pub fn has_zone(&self, zone: &str) -> bool {
        self.zones.iter().any(|own| own == zone)
    }

    /// Whether `other` allows each of its zones.
    #[must_use]
    pub fn is_within(&self, other: &Region) -> bool {
        self.zones.iter().all(|zone| other.has_zone(zone))
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.prefix.escape_ascii(), self.zones.join(","))
    }
}

impl LayoutOptions {
    /// Whether the keyspace has split, or may split at any time.
    #[must_use]
    pub fn allows_splits(&self) -> bool {
        self.notice != SplitNotice::None
    }

    /// `split_bytes` with the default applied.
    #[must_use]
    pub fn split_bytes_limit(&self) -> u64 {
        if self.split_bytes == 0 { SPLIT_BYTES_DEFAULT } else { self.split_bytes }
    }

    /// `keep_together` as `--keep-together` takes it.
    #[must_use]
    pub fn delimiter_text(&self) -> String {
        if self.keep_together.is_empty() { "off".to_owned() } else { self.keep_together.escape_ascii().to_string() }
    }

    /// The key, cut after its first delimiter: the nearest boundary that separates no keys which are kept together.
    #[must_use]
    pub fn boundary_at_or_before(&self, key: &Bytes) -> Bytes {
        key.slice(..kept_prefix(key, &self.keep_together).len())
    }

    /// The region that pins `key`.
    #[must_use]
    pub fn region_of_key(&self, key: &[u8]) -> Option<&Region> {
        self.regions.iter().find(|region| key.starts_with(&region.prefix))
    }

    /// The region that holds all of `range`.
    #[must_use]
    pub fn region_of(&self, range: &PlacementRange) -> Option<&Region> {
        let region = self.region_of_key(&range.start)?;
        if region.range().intersection(range) == *range { Some(region) } else { None }
    }

    /// The keys at which regions begin and end.
    pub(in crate::metadata) fn region_boundaries(&self) -> BTreeSet<Bytes> {
        let mut boundaries = BTreeSet::new();
        for range in self.regions.iter().map(Region::range) {
            boundaries.insert(range.start);
            boundaries.extend(range.end);
        }
        boundaries.remove(&Bytes::new());
        boundaries
    }

    /// Notes in the change with this serial that the keyspace may split.
    pub(in crate::metadata) fn allow_splits(&mut self, serial: u64) {
        if self.split == SplitMode::Off {
            self.split = SplitMode::Manual;
        }
        if self.notice == SplitNotice::None {
            self.notice = SplitNotice::Given(serial);
        }
    }
}

/// The hash position that a placement key begins with.
pub(in crate::metadata) fn hash_position(placement: &[u8]) -> u32 {
    let byte = |at: usize| u32::from(placement.get(at).copied().unwrap_or(0));
    (byte(0) << 8) | byte(1)
}

/// The hash positions of a hash shard.
pub(in crate::metadata) fn hash_positions(range: &PlacementRange) -> Range<u32> {
    hash_position(&range.start)..range.end.as_deref().map_or(HASH_POSITIONS, hash_position)
}

impl ClusterMap {
    /// The zone of a node; empty if the node is unknown.
    #[must_use]
    pub fn zone_of(&self, node: NodeId) -> &str {
        self.nodes.get(&node).map_or("", |row| row.zone.as_str())
    }

    /// The region of a shard, if it has one.
    #[must_use]
    pub fn region_of(&self, shard: ShardId) -> Option<&Region> {
        let row = self.shards.get(&shard)?;
        self.keyspaces.get(&row.keyspace)?.options.layout.region_of(&row.range)
    }

    /// Why the keyspace `target` must not store dead letters of the keys of `source` under `prefix`, and the fix.
    /// `None` if it would take none of them out of its region.
    #[must_use]
    pub fn dead_letter_region_problem(&self, source: KeyspaceId, prefix: &[u8], target: &str) -> Option<String> {
        let whole = self.keyspace(target)?.options.layout.region_of_key(b"");
        let regions = &self.keyspaces.get(&source)?.options.layout.regions;
        let left = regions.iter().find(|region| {
            let overlaps = prefix.starts_with(&region.prefix) || region.prefix.starts_with(prefix);
            overlaps && whole.is_none_or(|own| !own.is_within(region))
        })?;
        Some(format!(
            "keyspace {target:?} would store dead letters outside the region {left}: use one that is pinned as a \
             whole (`kvctl keyspace create NAME --region ={}`), and a consumer with a --prefix for each region",
            left.zones.join(",")
        ))
    }

    /// The zone in which a shard should be led. A region that excludes the keyspace's leader zone overrides it.
    #[must_use]
    pub fn leader_zone_of(&self, shard: ShardId) -> Option<&str> {
        let row = self.shards.get(&shard).filter(|row| row.is_serving())?;
        let zone = self.keyspaces.get(&row.keyspace)?.options.layout.leader_zone.as_str();
        if zone.is_empty() || self.region_of(shard).is_some_and(|region| !region.has_zone(zone)) {
            return None;
        }
        Some(zone)
    }

    /// Whether the shard's region or its counts by zone, if it has either, include the node's zone.
    #[must_use]
    pub fn may_hold(&self, shard: ShardId, node: NodeId) -> bool {
        self.region_of(shard).is_none_or(|region| region.has_zone(self.zone_of(node)))
            && self.zone_counts_of(shard).is_none_or(|zones| zones.replicas_in(self.zone_of(node)) > 0)
    }

    /// False if the node is outside the shard's leader zone while one of its replicas is inside.
    #[must_use]
    pub fn may_lead(&self, shard: ShardId, node: NodeId) -> bool {
        let Some(zone) = self.leader_zone_of(shard) else { return true };
        self.zone_of(node) == zone || self.replicas_of(shard).iter().all(|row| self.zone_of(row.node) != zone)
    }

    /// The replicas that hold keys of a region outside its zones, also those of a shard that is yet to be split at the
    /// region's boundary.
    #[must_use]
    pub fn misplaced_replicas(&self, keyspace: KeyspaceId) -> Vec<MisplacedReplica> {
        let mut misplaced = Vec::new();
        let Some(row) = self.keyspaces.get(&keyspace) else { return misplaced };
        for region in &row.options.layout.regions {
            let range = region.range();
            let overlaps = |shard: &&ShardRow| range.contains(&shard.range.start) || shard.range.contains(&range.start);
            for shard in self.shards_of(keyspace).into_iter().filter(overlaps) {
                for node in shard.replicas.iter().map(|replica| replica.node) {
                    let zone = self.zone_of(node).to_owned();
                    if !region.has_zone(&zone) {
                        misplaced.push(MisplacedReplica { shard: shard.shard, node, zone, region: region.clone() });
                    }
                }
            }
        }
        misplaced
    }
}
