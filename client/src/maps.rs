//! The routing cache: one map per keyspace, refreshed only on mismatch.
//!
//! ```text
//!   not_leader, with a hint    the leader of one shard          an answer of the leader: likewise
//!   … where no replica was     a new greeting
//!   stale_epoch, with an entry that shard                       without one, or one that does not fit: a new greeting
//!   unknown keyspace           forgotten, a new greeting
//!   an answer of a keyspace of a higher number: the name was given anew: likewise
//! ```
//!
//! **Invariant.** A write is routed and its ticket placed in one step, and a changed map first unplaces the tickets of
//! its keyspace: so no shard hears a floor above a write that the new map sends to it (I2). Numbers of keyspaces grow:
//! a map never gives way to one of a lower number, which a node that lags behind still has.

use crate::{
    map::{Address, KeyspaceMap, Target},
    unanswered::{InflightWrites, Ticket, WindowFull},
};
use kvorum_api::{KeyspaceId, Mode, ReadLevel, ShardId, Sharding, proto};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// Where one call goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ShardRoute {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) shard: ShardId,
    pub(crate) epoch: u64,
    pub(crate) leader: Option<Address>,
    pub(crate) replicas: Arc<[Address]>,
}

/// What is known of all keyspaces.
#[derive(Debug)]
pub(crate) struct RoutingCache {
    known: Mutex<BTreeMap<String, KeyspaceMap>>,
    inflight: Arc<InflightWrites>,
}

impl RoutingCache {
    pub(crate) fn new(inflight: Arc<InflightWrites>) -> Self {
        RoutingCache { known: Mutex::default(), inflight }
    }

    /// Takes in what a handshake said. `requested` are the keyspaces it was asked about, none = all: of those it does not
    /// list, the maps are dropped.
    pub(crate) fn update(&self, keyspaces: &[proto::Keyspace], revision: u64, requested: Option<&str>) {
        let mut known = self.known.lock();
        for keyspace in keyspaces {
            let before = known.get(&keyspace.name);
            if before.is_some_and(|before| before.id > KeyspaceId(keyspace.id)) {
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

    /// Where a call about `target` goes.
    pub(crate) fn route(&self, keyspace: &str, target: &Target) -> Option<ShardRoute> {
        find_route(&self.known.lock(), keyspace, target)
    }

    /// The ticket of a write that is about to be sent for the first time.
    ///
    /// # Errors
    /// Too many writes lie between the oldest unanswered one of its shard and this one, or others wait for room there.
    pub(crate) fn open_write(&self, keyspace: &Arc<str>, target: &Target) -> Result<Ticket, WindowFull> {
        let known = self.known.lock();
        match find_route(&known, keyspace, target) {
            Some(route) => self.inflight.open_in(keyspace, route.shard),
            None => Ok(self.inflight.open_unassigned()),
        }
    }

    /// As [`RoutingCache::aim`], of a write that is about to be sent there.
    pub(crate) fn route_write(&self, keyspace: &Arc<str>, target: &Target, ticket: &Ticket) -> Option<ShardRoute> {
        let known = self.known.lock();
        let route = find_route(&known, keyspace, target);
        route.iter().for_each(|route| ticket.assign(keyspace, route.shard));
        route
    }

    /// An answer came from the keyspace of this number. `false`: the map was of one that was dropped, and is forgotten.
    pub(crate) fn confirm(&self, keyspace: &str, id: KeyspaceId) -> bool {
        let mut known = self.known.lock();
        let is_older = known.get(keyspace).is_some_and(|map| map.id < id);
        if is_older {
            known.remove(keyspace);
            self.inflight.unassign(keyspace);
        }
        !is_older
    }

    /// The node at `address` leads the shard, or is said to. `false`: the map places no replica there, so that it is of
    /// before one came. Nobody leads one of an AP keyspace.
    pub(crate) fn update_leader(&self, keyspace: &str, target: &Target, address: &str) -> bool {
        let mut known = self.known.lock();
        let Some(map) = known.get_mut(keyspace).filter(|map| map.mode == Mode::Cp) else { return true };
        let placement = target.placement(map.sharding);
        let Some(entry) = map.shard_of_mut(&placement) else { return true };
        if entry.leader.as_deref() != Some(address) {
            entry.leader = Some(address.into());
        }
        entry.replicas.iter().any(|replica| **replica == *address)
    }

    /// A server sent the entry of one shard. `false`: it does not fit, so the map is out of date.
    pub(crate) fn replace(&self, keyspace: &str, shard: &proto::Shard) -> bool {
        self.known.lock().get_mut(keyspace).is_some_and(|map| map.replace(shard))
    }

    /// Forgets a keyspace a node did not know.
    pub(crate) fn evict(&self, keyspace: &str) {
        let mut known = self.known.lock();
        if known.remove(keyspace).is_some() {
            self.inflight.unassign(keyspace);
        }
    }

    /// Level of a read that names none.
    pub(crate) fn default_level(&self, keyspace: &str) -> Option<ReadLevel> {
        self.known.lock().get(keyspace).and_then(|map| map.read_level)
    }

    /// The promise of the keyspace.
    pub(crate) fn mode(&self, keyspace: &str) -> Option<Mode> {
        self.known.lock().get(keyspace).map(|map| map.mode)
    }

    /// Bytes of a value the keyspace takes.
    pub(crate) fn value_bytes_max(&self, keyspace: &str) -> Option<u64> {
        self.known.lock().get(keyspace).map(|map| map.value_bytes_max).filter(|max| *max > 0)
    }

    /// Number and sharding of a keyspace.
    pub(crate) fn id_and_sharding(&self, keyspace: &str) -> Option<(KeyspaceId, Sharding)> {
        self.known.lock().get(keyspace).map(|map| (map.id, map.sharding))
    }

    /// Reads the map of one keyspace, if there is one with shards.
    pub(crate) fn read<T>(&self, keyspace: &str, read: impl FnOnce(&KeyspaceMap) -> T) -> Option<T> {
        self.known.lock().get(keyspace).filter(|map| map.has_shards()).map(read)
    }

    /// Every address that holds something.
    pub(crate) fn addresses(&self) -> Vec<Address> {
        self.known.lock().values().flat_map(KeyspaceMap::addresses).cloned().collect()
    }
}

fn find_route(known: &BTreeMap<String, KeyspaceMap>, keyspace: &str, target: &Target) -> Option<ShardRoute> {
    let map = known.get(keyspace)?;
    let entry = map.shard_of(&target.placement(map.sharding))?;
    Some(ShardRoute {
        keyspace: map.id,
        shard: entry.id,
        epoch: entry.epoch,
        leader: entry.leader.clone(),
        replicas: entry.replicas.clone(),
    })
}
