//! The routing table: maps a key to its shard and the local replica.
//!
//! ```text
//!   cluster map ──on each revision──▶ RoutingTable (swapped atomically) ◀── each request loads the latest
//!
//!   keyspace name ──▶ Keyspace { row, shards } ──▶ placement key ──▶ ShardRoute { row, replica here or elsewhere }
//! ```
//!
//! **Invariant.** Every placement key of a keyspace lies in exactly one shard: the first starts at the empty key, and
//! each ends where the next starts. A request uses one revision of the map throughout.
//!
//! The table is built from the routing map, which shows a split as soon as this node knows of its seal. Keyspaces list
//! only the shards that serve. The target of a conversion is left out until the swap.
//!
//! Routing does not enforce consistency; read levels and acknowledgements are implemented in `consensus`.

use super::keyspace_stats::KeyspaceStats;
use arc_swap::ArcSwap;
use bytes::Bytes;
use kvorum_api::{KeyspaceId, Mode, NodeId, ReadLevel, Refused, ShardId};
use kvorum_consensus::{
    Replicator,
    metadata::{ClusterMap, KeyspaceRow, METADATA_KEYSPACE, ShardRow, ShardStage},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

/// Looks up the local replica of a shard; `None` if it is not created yet or was removed.
pub type ReplicatorLookup = Arc<dyn Fn(ShardId) -> Option<Arc<dyn Replicator>> + Send + Sync>;

/// Maximum characters of an unknown keyspace name echoed in an error.
pub(super) const NAME_CHARS_SHOWN_MAX: usize = 64;

/// The route to one shard.
pub struct ShardRoute {
    pub row: ShardRow,
    /// `None` if the map places no replica on this node. Filled once the replica exists.
    local: Option<OnceLock<Arc<dyn Replicator>>>,
    replicator_of: ReplicatorLookup,
}

/// Why a shard has no local replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotLocal {
    /// Its replicas are on other nodes.
    Elsewhere,
    /// The map places a replica here, but it is not created yet.
    NotCreatedYet,
}

/// A keyspace with the routes to its shards.
pub struct Keyspace {
    pub row: KeyspaceRow,
    /// Shared with the tables of other revisions.
    pub stats: Arc<KeyspaceStats>,
    /// Set while the default read level is `session`, if this node has seen a stronger one before.
    pub former_level: Option<FormerLevel>,
    shards: Vec<Arc<ShardRoute>>,
}

/// The read level that a session from before `until_revision` of the map needs in order to see what it has seen. Its
/// token does not cover that: either none was kept at that level, or it names the shards from before a conversion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormerLevel {
    pub level: ReadLevel,
    pub until_revision: u64,
}

impl FormerLevel {
    /// The former level of `row` at `revision`, given the keyspace of its name in the table before.
    fn of(row: &KeyspaceRow, before: &Keyspace, revision: u64) -> Option<Self> {
        let is_same = before.row.id == row.id;
        let level = match (row.mode, before.row.read_level) {
            _ if row.read_level != ReadLevel::Session => return None,
            (_, ReadLevel::Session) if is_same => return before.former_level,
            (Mode::Cp, _) => ReadLevel::Linearizable,
            // A conversion to AP has copied every row to all replicas.
            (Mode::Ap, level @ (ReadLevel::Quorum | ReadLevel::All)) if is_same => level,
            (Mode::Ap, _) => return None,
        };
        Some(FormerLevel { level, until_revision: revision })
    }
}

/// Immutable routes of all keyspaces at one revision of the cluster map.
pub struct RoutingTable {
    /// The map it was built from.
    pub map: Arc<ClusterMap>,
    /// The keyspaces that are being converted.
    pub converting: Vec<Arc<Keyspace>>,
    keyspaces: BTreeMap<String, Arc<Keyspace>>,
    /// The shards that were split and are still in the map.
    retired: BTreeMap<ShardId, Arc<ShardRoute>>,
}

/// Holds the current routing table.
pub struct Router {
    local_node: NodeId,
    replicator_of: ReplicatorLookup,
    table: ArcSwap<RoutingTable>,
    /// Serializes updates, so that the newest revision wins.
    update_lock: Mutex<()>,
}

impl ShardRoute {
    /// The replica on this node.
    ///
    /// # Errors
    /// The replica is on other nodes or not created yet.
    pub fn replicator(&self) -> Result<&Arc<dyn Replicator>, NotLocal> {
        let local = self.local.as_ref().ok_or(NotLocal::Elsewhere)?;
        if let Some(replicator) = local.get() {
            return Ok(replicator);
        }
        let created = (self.replicator_of)(self.row.shard).ok_or(NotLocal::NotCreatedYet)?;
        Ok(local.get_or_init(|| created))
    }

    /// Whether the map places a replica on this node.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// The shard's leader, as known to the local replica.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.replicator().ok()?.status().leader
    }
}

impl Keyspace {
    /// Whether the keyspace has a `max_bytes` bound.
    #[inline]
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        self.row.options.bound.bytes_max > 0
    }

    /// The keyspace's id, if the keyspace results from a conversion. A conversion may change the order of keys, so a
    /// scan cursor must include this id to be recognized as stale.
    #[must_use]
    pub fn converted_id(&self) -> Option<KeyspaceId> {
        self.row.options.convert.origin.map(|_| self.row.id)
    }

    /// Every shard, in placement order.
    #[must_use]
    pub fn shards(&self) -> &[Arc<ShardRoute>] {
        &self.shards
    }

    /// The shard of a placement key.
    #[must_use]
    pub fn shard_of(&self, placement: &[u8]) -> &Arc<ShardRoute> {
        let after = self.shards.partition_point(|shard| shard.row.range.start.as_ref() <= placement);
        &self.shards[after.checked_sub(1).expect("the first shard starts at the empty key")]
    }

    /// The shard of a user's key.
    #[must_use]
    pub fn shard_of_key(&self, key: &Bytes) -> ShardId {
        self.shard_of(&self.row.sharding.placement_key(key)).row.shard
    }

    /// Returns the shard that contains all the keys.
    ///
    /// # Errors
    /// The keys lie in different shards.
    pub fn shard_of_all<'a>(
        &self,
        placements: impl IntoIterator<Item = &'a Bytes>,
    ) -> Result<&Arc<ShardRoute>, Refused> {
        let mut placements = placements.into_iter();
        let first = placements.next().map_or(&self.shards[0], |key| self.shard_of(key));
        match placements.all(|key| first.row.range.contains(key)) {
            true => Ok(first),
            false => Err(Refused::Malformed {
                field: "operations",
                problem: "keys lie in different shards: a batch is atomic within one, send one batch per shard".into(),
            }),
        }
    }
}

impl RoutingTable {
    fn new(map: Arc<ClusterMap>, local_node: NodeId, replicator_of: &ReplicatorLookup, previous: &Self) -> Self {
        let mut shards: BTreeMap<_, Vec<Arc<ShardRoute>>> = BTreeMap::new();
        let mut retired = BTreeMap::new();
        for row in map.shards.values() {
            let is_local = map.replica_on(row.shard, local_node).is_some();
            let local_node = is_local.then(|| replicator_of(row.shard).map_or_else(OnceLock::new, OnceLock::from));
            let route = ShardRoute { row: row.clone(), local: local_node, replicator_of: replicator_of.clone() };
            if row.is_serving() {
                shards.entry(row.keyspace).or_default().push(Arc::new(route));
            } else if row.stage == ShardStage::Retired {
                retired.insert(row.shard, Arc::new(route));
            }
        }
        let mut keyspaces = BTreeMap::new();
        for row in map.keyspaces.values().filter(|row| row.id != METADATA_KEYSPACE && !row.is_dropped()) {
            if row.is_conversion_target() {
                continue;
            }
            let mut shards = shards.remove(&row.id).unwrap_or_default();
            shards.sort_by(|left, right| left.row.range.start.cmp(&right.row.range.start));
            // A keyspace without its first shard is being created or dropped; do not route to it.
            if shards.first().is_some_and(|first| first.row.range.start.is_empty()) {
                let before = previous.keyspaces.get(&row.name);
                let former_level = before.and_then(|before| FormerLevel::of(row, before, map.revision));
                let known = before.filter(|known| known.row.id == row.id);
                let stats = known.map(|known| known.stats.clone()).unwrap_or_default();
                keyspaces
                    .insert(row.name.clone(), Arc::new(Keyspace { row: row.clone(), stats, former_level, shards }));
            }
        }
        let converting = keyspaces.values().filter(|keyspace| keyspace.row.is_converting()).cloned().collect();
        RoutingTable { map, converting, keyspaces, retired }
    }

    #[must_use]
    pub fn has_keyspace(&self, name: &str) -> bool {
        self.keyspaces.contains_key(name)
    }

    /// Looks up a keyspace by name.
    ///
    /// # Errors
    /// It does not exist; the error lists the known keyspaces.
    pub fn keyspace(&self, name: &str) -> Result<&Arc<Keyspace>, Refused> {
        self.keyspaces.get(name).ok_or_else(|| Refused::UnknownKeyspace {
            name: name.chars().take(NAME_CHARS_SHOWN_MAX).collect(),
            known: self.known_names() + self.undrop_hint(name),
        })
    }

    fn undrop_hint(&self, name: &str) -> &'static str {
        let is_dropped = self.map.dropped_keyspaces().any(|(row, _)| row.name == name);
        // With access control, not every caller may see every name.
        if is_dropped && self.map.access.is_empty() {
            "; `kvctl keyspace undrop` brings the dropped one back"
        } else {
            ""
        }
    }

    fn known_names(&self) -> String {
        const NAMES_SHOWN_MAX: usize = 20;
        let names: Vec<&str> = self.keyspaces.keys().map(String::as_str).take(NAMES_SHOWN_MAX).collect();
        match (names.len(), self.keyspaces.len()) {
            (0, _) => "none yet".to_owned(),
            // With access control, not every caller may see every name.
            _ if !self.map.access.is_empty() => "others, which `kvctl keyspace list` shows".to_owned(),
            (shown, all) if shown < all => format!("{} and {} more", names.join(", "), all - shown),
            _ => names.join(", "),
        }
    }

    /// Every keyspace, by name.
    pub fn keyspaces(&self) -> impl Iterator<Item = &Arc<Keyspace>> {
        self.keyspaces.values()
    }

    /// The keyspace that a shard belongs to, which may be dropped.
    #[must_use]
    pub fn keyspace_of(&self, shard: ShardId) -> Option<&KeyspaceRow> {
        self.map.keyspaces.get(&self.map.shards.get(&shard)?.keyspace)
    }

    /// Looks up the route to a shard that serves.
    #[must_use]
    pub fn route_to(&self, shard: ShardId) -> Option<&Arc<ShardRoute>> {
        let row = self.map.shards.get(&shard).filter(|row| row.is_serving())?;
        let keyspace = self.keyspaces.get(&self.map.keyspaces.get(&row.keyspace)?.name)?;
        // A dropped keyspace may share its name with a live one.
        if keyspace.row.id == row.keyspace { Some(keyspace.shard_of(&row.range.start)) } else { None }
    }

    /// Looks up the route to a shard that was split and is still in the map.
    #[must_use]
    pub fn retired_route(&self, shard: ShardId) -> Option<&Arc<ShardRoute>> {
        self.retired.get(&shard)
    }

    /// The shards that serve the range of `shard`, in placement order: itself, or those that it was split into.
    #[must_use]
    pub fn successors(&self, shard: ShardId) -> Vec<&Arc<ShardRoute>> {
        self.map.serving_descendants(shard).into_iter().filter_map(|row| self.route_to(row.shard)).collect()
    }

    /// The revision that a client gets with the list of shards. A seal that the map has not recorded yet adds one, so
    /// that the client does not replace the children with their parent from another node's list. The sum cannot collide
    /// with a later revision, because every change of the map adds at least two.
    #[must_use]
    pub fn routing_revision(&self) -> u64 {
        let has_unrecorded_seal = self.map.splits.values().any(|split| split.sealed_ms == 0);
        self.map.revision + u64::from(has_unrecorded_seal)
    }
}

impl Router {
    /// Creates a router with an empty table.
    #[must_use]
    pub fn new(local_node: NodeId, replicator_of: ReplicatorLookup) -> Self {
        let empty = RoutingTable {
            map: Arc::default(),
            converting: Vec::new(),
            keyspaces: BTreeMap::new(),
            retired: BTreeMap::new(),
        };
        Router { local_node, replicator_of, table: ArcSwap::from_pointee(empty), update_lock: Mutex::new(()) }
    }

    /// Rebuilds the table from `map`, if that has a newer revision, or the same one and more seals.
    pub fn update(&self, map: &Arc<ClusterMap>) {
        let age = |map: &ClusterMap| (map.revision, map.splits.len());
        let _guard = self.update_lock.lock();
        if age(map) <= age(&self.table.load().map) {
            return;
        }
        self.table.store(Arc::new(RoutingTable::new(map.clone(), self.local_node, &self.replicator_of, &self.table())));
    }

    /// Returns the current table. A request loads it once and keeps it until it completes.
    #[must_use]
    pub fn table(&self) -> Arc<RoutingTable> {
        self.table.load_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::testing::maps::{LOCAL_NODE, UnusedReplicator, add, bytes, hashed, keyspace, map, table};
    use kvorum_api::{PlacementRange, Sharding};
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn every_key_has_one_shard() {
        let keyspace = keyspace();
        for (key, shard) in [("a", 1), ("g", 2), ("gg", 2), ("ozz", 2), ("p", 3), ("zz", 3)] {
            assert_eq!(keyspace.shard_of(key.as_bytes()).row.shard, ShardId(shard), "{key}");
        }
        let hashed = hashed(8);
        for number in 0..200 {
            let placement = Sharding::Hash.placement_key(&Bytes::from(format!("key {number}")));
            assert!(hashed.shard_of(&placement).row.range.contains(&placement));
        }
    }

    #[test]
    fn cross_shard_batch_is_rejected() {
        let keyspace = keyspace();
        let keys = |keys: &[&'static str]| keys.iter().map(|key| bytes(key)).collect::<Vec<_>>();
        assert_eq!(keyspace.shard_of_all(&keys(&["h", "i"])).unwrap().row.shard, ShardId(2));
        let refused = keyspace.shard_of_all(&keys(&["a", "z"])).err();
        assert!(matches!(refused, Some(Refused::Malformed { field: "operations", .. })));
    }

    #[test]
    fn unknown_keyspace_error_lists_known_ones() {
        let mut map = map();
        assert_eq!(
            table(map.clone()).keyspace("x").err().unwrap().to_string(),
            "unknown keyspace \"x\": this cluster has none yet"
        );
        for number in 0..22 {
            add(&mut map, &format!("k{number:02}"), Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
        }
        let refused = table(map).keyspace("k99").err().unwrap().to_string();
        assert!(refused.contains("k00, k01") && refused.ends_with("and 2 more"), "{refused}");
    }

    #[test]
    fn remote_shard_has_route_but_no_replicator() {
        let mut map = map();
        add(&mut map, "far", Sharding::Range, vec![(PlacementRange::all(), vec![2, 3])]);
        let table = table(map);
        let route = table.keyspace("far").unwrap().shard_of(b"k").clone();
        assert_eq!(route.replicator().err(), Some(NotLocal::Elsewhere));
        assert!(!route.is_local());
        assert_eq!(table.route_to(route.row.shard).unwrap().row, route.row);
        assert_eq!(table.keyspace_of(route.row.shard).unwrap().name, "far");
    }

    #[test]
    fn replica_created_after_the_table_is_found() {
        let is_created = Arc::new(AtomicBool::new(false));
        let flag = is_created.clone();
        let router = Router::new(
            LOCAL_NODE,
            Arc::new(move |_| flag.load(Ordering::Relaxed).then(|| Arc::new(UnusedReplicator) as Arc<dyn Replicator>)),
        );
        let mut map = map();
        add(&mut map, "new", Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
        router.update(&Arc::new(map));
        let table = router.table();
        let route = table.keyspace("new").unwrap().shard_of(b"k");
        assert_eq!(route.replicator().err(), Some(NotLocal::NotCreatedYet));
        is_created.store(true, Ordering::Relaxed);
        assert!(route.replicator().is_ok());
    }

    #[test]
    fn newer_map_replaces_table_and_older_is_ignored() {
        let router = Router::new(LOCAL_NODE, Arc::new(|_| Some(Arc::new(UnusedReplicator))));
        let mut newer = map();
        add(&mut newer, "orders", Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
        newer.revision = 7;
        router.update(&Arc::new(newer));
        let pinned = router.table();
        router.update(&Arc::new(ClusterMap { revision: 6, ..map() }));
        assert!(router.table().keyspace("orders").is_ok(), "an older map changes nothing");
        router.update(&Arc::new(ClusterMap { revision: 8, ..map() }));
        assert!(router.table().keyspace("orders").is_err(), "a dropped keyspace is gone");
        assert!(pinned.keyspace("orders").is_ok(), "a request keeps the table it loaded");
    }
}
