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
//! Routing does not enforce consistency; read levels and acknowledgements are implemented in `consensus`.

use arc_swap::ArcSwap;
use bytes::Bytes;
use kvorum_api::{NodeId, Refused, ShardId};
use kvorum_consensus::{
    Replicator,
    metadata::{ClusterMap, KeyspaceRow, METADATA_KEYSPACE, ShardRow},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

/// Looks up the local replica of a shard; `None` if it is not created yet or was removed.
pub type ReplicatorLookup = Arc<dyn Fn(ShardId) -> Option<Arc<dyn Replicator>> + Send + Sync>;

/// Maximum characters of an unknown keyspace name echoed in an error.
const NAME_CHARS_SHOWN_MAX: usize = 64;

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
    shards: Vec<Arc<ShardRoute>>,
}

/// Immutable routes of all keyspaces at one revision of the cluster map.
pub struct RoutingTable {
    /// The map it was built from.
    pub map: Arc<ClusterMap>,
    keyspaces: BTreeMap<String, Arc<Keyspace>>,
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

    /// Returns the shard that contains all the keys. A batch is atomic only within one shard.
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
    fn new(map: Arc<ClusterMap>, local_node: NodeId, replicator_of: &ReplicatorLookup) -> Self {
        let mut shards: BTreeMap<_, Vec<Arc<ShardRoute>>> = BTreeMap::new();
        for row in map.shards.values() {
            let is_local = map.replica_on(row.shard, local_node).is_some();
            let local_node = is_local.then(|| replicator_of(row.shard).map_or_else(OnceLock::new, OnceLock::from));
            let route = ShardRoute { row: row.clone(), local: local_node, replicator_of: replicator_of.clone() };
            shards.entry(row.keyspace).or_default().push(Arc::new(route));
        }
        let mut keyspaces = BTreeMap::new();
        for row in map.keyspaces.values().filter(|row| row.id != METADATA_KEYSPACE) {
            let mut shards = shards.remove(&row.id).unwrap_or_default();
            shards.sort_by(|left, right| left.row.range.start.cmp(&right.row.range.start));
            // A keyspace without its first shard is being created or dropped; do not route to it.
            if shards.first().is_some_and(|first| first.row.range.start.is_empty()) {
                keyspaces.insert(row.name.clone(), Arc::new(Keyspace { row: row.clone(), shards }));
            }
        }
        RoutingTable { map, keyspaces }
    }

    /// Looks up a keyspace by name.
    ///
    /// # Errors
    /// It does not exist; the error lists the known keyspaces.
    pub fn keyspace(&self, name: &str) -> Result<&Arc<Keyspace>, Refused> {
        self.keyspaces.get(name).ok_or_else(|| Refused::UnknownKeyspace {
            name: name.chars().take(NAME_CHARS_SHOWN_MAX).collect(),
            known: self.known_names(),
        })
    }

    fn known_names(&self) -> String {
        const NAMES_SHOWN_MAX: usize = 20;
        let names: Vec<&str> = self.keyspaces.keys().map(String::as_str).take(NAMES_SHOWN_MAX).collect();
        match (names.len(), self.keyspaces.len()) {
            (0, _) => "none yet".to_owned(),
            (shown, all) if shown < all => format!("{} and {} more", names.join(", "), all - shown),
            _ => names.join(", "),
        }
    }

    /// Every keyspace, by name.
    pub fn keyspaces(&self) -> impl Iterator<Item = &Arc<Keyspace>> {
        self.keyspaces.values()
    }

    /// The keyspace that a shard belongs to.
    #[must_use]
    pub fn keyspace_of(&self, shard: ShardId) -> Option<&KeyspaceRow> {
        self.map.keyspaces.get(&self.map.shards.get(&shard)?.keyspace)
    }

    /// Looks up a route by shard id.
    #[must_use]
    pub fn route_to(&self, shard: ShardId) -> Option<&Arc<ShardRoute>> {
        let row = self.map.shards.get(&shard)?;
        let keyspace = self.keyspaces.get(&self.map.keyspaces.get(&row.keyspace)?.name)?;
        Some(keyspace.shard_of(&row.range.start))
    }
}

impl Router {
    /// Creates a router with an empty table.
    #[must_use]
    pub fn new(local_node: NodeId, replicator_of: ReplicatorLookup) -> Self {
        let empty = RoutingTable { map: Arc::default(), keyspaces: BTreeMap::new() };
        Router { local_node, replicator_of, table: ArcSwap::from_pointee(empty), update_lock: Mutex::new(()) }
    }

    /// Rebuilds the table from `map`, unless the current one has the same or a newer revision.
    pub fn update(&self, map: &Arc<ClusterMap>) {
        let _guard = self.update_lock.lock();
        if map.revision <= self.table.load().map.revision {
            return;
        }
        self.table.store(Arc::new(RoutingTable::new(map.clone(), self.local_node, &self.replicator_of)));
    }

    /// Returns the current table. A request loads it once and keeps it until it completes.
    #[must_use]
    pub fn table(&self) -> Arc<RoutingTable> {
        self.table.load_full()
    }
}

#[cfg(test)]
#[path = "router_tests.rs"]
pub(crate) mod tests;
