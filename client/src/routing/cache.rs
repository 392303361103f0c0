//! The routing cache: one shard map per keyspace, refreshed on a mismatch, and by the `refresh` module.
//!
//! - A leader hint, or a response from the leader, updates that shard's leader.
//! - A hint that names an address without a replica triggers a new handshake.
//! - A stale epoch replaces the shard's entry if a matching one is attached, and otherwise triggers a handshake.
//! - An unknown keyspace, or a response with a higher keyspace id (the name was reused), evicts the map.
//!
//! **Invariant.** Routing a write and assigning its ticket to a shard are one step, and a map change first unassigns
//! the keyspace's tickets. So no shard receives an ack watermark above a write that the new map sends to it. Keyspace
//! ids only grow, so a lagging node's map with a lower id is ignored.

use super::{
    shard_map::{Address, KeyspaceMap, Target},
    zones::LocalDefaults,
};
use crate::retry::inflight::{InflightWrites, Ticket, WindowFull};
use kvorum_api::{KeyspaceId, Mode, ReadLevel, Receipt, ShardId, Sharding, proto};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// The shard, leader and replicas that a call goes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ShardRoute {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) shard: ShardId,
    pub(crate) epoch: u64,
    pub(crate) leader: Option<Address>,
    pub(crate) replicas: Arc<[Address]>,
}

/// The shard maps of all known keyspaces.
#[derive(Debug)]
pub(crate) struct RoutingCache {
    known: Mutex<BTreeMap<String, KeyspaceMap>>,
    inflight: Arc<InflightWrites>,
}

impl RoutingCache {
    pub(crate) fn new(inflight: Arc<InflightWrites>) -> Self {
        RoutingCache { known: Mutex::default(), inflight }
    }

    /// Applies a handshake response. If the `requested` keyspace is not in it, its map is dropped.
    pub(crate) fn update(&self, keyspaces: &[proto::Keyspace], revision: u64, requested: Option<&str>) {
        let mut known = self.known.lock();
        for keyspace in keyspaces {
            let before = known.get(&keyspace.name);
            // A lower id in a newer map is a keyspace that was undropped under this name.
            if before.is_some_and(|before| before.id > KeyspaceId(keyspace.id) && before.revision >= revision) {
                continue;
            }
            let after = KeyspaceMap::from_handshake(keyspace, revision, before);
            if before.is_some_and(|before| !before.routes_like(&after)) {
                self.inflight.unassign(&keyspace.name);
            }
            known.insert(keyspace.name.clone(), after);
        }
        if let Some(requested) = requested
            && !keyspaces.iter().any(|keyspace| keyspace.name == requested)
            && known.remove(requested).is_some()
        {
            self.inflight.unassign(requested);
        }
    }

    /// Whether calls to this keyspace can be routed.
    pub(crate) fn can_route(&self, keyspace: &str) -> bool {
        self.known.lock().get(keyspace).is_some_and(KeyspaceMap::has_shards)
    }

    pub(crate) fn route(&self, keyspace: &str, target: &Target) -> Option<ShardRoute> {
        find_route(&self.known.lock(), keyspace, target)
    }

    /// A target in the map: this one, or at a gap the start of the next shard. A caller's map lacks the shards, and the
    /// parts of shards, that are outside its grants.
    pub(crate) fn nearest_target(&self, keyspace: &str, target: &Target) -> Target {
        let start = self.read(keyspace, |map| map.shard_from(target).map(|shard| shard.range.start.clone()));
        start.flatten().map_or_else(|| target.clone(), Target::Placement)
    }

    /// Allocates the ticket of a write that is about to be sent for the first time.
    ///
    /// # Errors
    /// The shard's window of unanswered writes is full, or other writes are already waiting for it.
    pub(crate) fn open_write(&self, keyspace: &Arc<str>, target: &Target) -> Result<Ticket, WindowFull> {
        let known = self.known.lock();
        match find_route(&known, keyspace, target) {
            Some(route) => self.inflight.open_in(keyspace, route.shard),
            None => Ok(self.inflight.open_unassigned()),
        }
    }

    /// As [`RoutingCache::route`], and assigns the write's ticket to the shard.
    pub(crate) fn route_write(&self, keyspace: &Arc<str>, target: &Target, ticket: &Ticket) -> Option<ShardRoute> {
        let known = self.known.lock();
        let route = find_route(&known, keyspace, target)?;
        ticket.assign(keyspace, route.shard);
        Some(route)
    }

    /// Checks the keyspace id of a response. Returns `false`, and evicts the map, if it was of a dropped keyspace.
    pub(crate) fn confirm(&self, keyspace: &str, id: KeyspaceId) -> bool {
        let mut known = self.known.lock();
        let is_older = known.get(keyspace).is_some_and(|map| map.id < id);
        if is_older {
            known.remove(keyspace);
            self.inflight.unassign(keyspace);
        }
        !is_older
    }

    /// As [`KeyspaceMap::check_defaults`].
    pub(crate) fn check_defaults(&self, keyspace: &str, receipt: &Receipt) -> bool {
        self.known.lock().get_mut(keyspace).is_none_or(|map| map.check_defaults(receipt))
    }

    /// Records `address` as the shard's leader; does nothing for AP keyspaces. Returns `false` if the map has no
    /// replica there, or lacks the target because its caller's grants were narrower, which means it is stale.
    pub(crate) fn update_leader(&self, keyspace: &str, target: &Target, address: &str) -> bool {
        let mut known = self.known.lock();
        let Some(map) = known.get_mut(keyspace).filter(|map| map.mode == Mode::Cp) else { return true };
        let Some(entry) = map.shard_of_mut(target) else { return false };
        if entry.leader.as_deref() != Some(address) {
            entry.leader = Some(address.into());
        }
        entry.replicas.iter().any(|replica| **replica == *address)
    }

    /// Replaces one shard's entry with a server's. Returns `false` if it does not fit, which means the map is stale.
    pub(crate) fn replace(&self, keyspace: &str, shard: &proto::Shard) -> bool {
        self.known.lock().get_mut(keyspace).is_some_and(|map| map.replace(shard))
    }

    /// Drops a keyspace's map.
    pub(crate) fn evict(&self, keyspace: &str) {
        let mut known = self.known.lock();
        if known.remove(keyspace).is_some() {
            self.inflight.unassign(keyspace);
        }
    }

    pub(crate) fn default_level(&self, keyspace: &str) -> Option<ReadLevel> {
        self.known.lock().get(keyspace).and_then(|map| map.read_level)
    }

    /// `None` unless the keyspace is known to be AP.
    pub(crate) fn local_defaults(&self, keyspace: &str) -> Option<LocalDefaults> {
        self.known.lock().get(keyspace).filter(|map| map.mode == Mode::Ap).map(|map| map.local_defaults)
    }

    pub(crate) fn mode(&self, keyspace: &str) -> Option<Mode> {
        self.known.lock().get(keyspace).map(|map| map.mode)
    }

    pub(crate) fn value_bytes_max(&self, keyspace: &str) -> Option<u64> {
        self.known.lock().get(keyspace).map(|map| map.value_bytes_max).filter(|max| *max > 0)
    }

    pub(crate) fn id_and_sharding(&self, keyspace: &str) -> Option<(KeyspaceId, Sharding)> {
        self.known.lock().get(keyspace).map(|map| (map.id, map.sharding))
    }

    /// Reads the map of one keyspace, if there is one with shards.
    pub(crate) fn read<T>(&self, keyspace: &str, read: impl FnOnce(&KeyspaceMap) -> T) -> Option<T> {
        self.known.lock().get(keyspace).filter(|map| map.has_shards()).map(read)
    }

    /// The addresses of all known replicas.
    pub(crate) fn addresses(&self) -> Vec<Address> {
        self.known.lock().values().flat_map(KeyspaceMap::addresses).cloned().collect()
    }
}

fn find_route(known: &BTreeMap<String, KeyspaceMap>, keyspace: &str, target: &Target) -> Option<ShardRoute> {
    let map = known.get(keyspace)?;
    let entry = target.with_placement(map.sharding, |placement| map.shard_of(placement))?;
    Some(ShardRoute {
        keyspace: map.id,
        shard: entry.id,
        epoch: entry.epoch,
        leader: entry.leader.clone(),
        replicas: entry.replicas.clone(),
    })
}
