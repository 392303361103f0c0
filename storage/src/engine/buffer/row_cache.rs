//! The row cache: recently used rows of the `data` column, and keys known to be absent, within a byte budget.
//!
//! **Invariant.** For a key that no write layer holds, the cached entry equals the engine's. So, whatever the policy,
//! a layer's keys are updated or evicted here before the layer is dropped.

use super::memtable::{Memtable, ROW_OVERHEAD_BYTES};
use crate::{
    engine::{ColumnFamily, Edit},
    keys,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, RowCachePolicy};
use parking_lot::RwLock;
use quick_cache::{Weighter, sync::Cache};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
};

/// Larger rows are not cached: one of them would evict hundreds.
const ROW_BYTES_MAX: usize = 4 << 10;
/// Rows for which the table is allocated up front.
const ROWS_EXPECTED_MAX: usize = 1 << 14;

/// Where a read found its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadSource {
    /// A cached row.
    Cache,
    /// A cached absence.
    NegativeEntry,
    /// The write buffer.
    WriteBuffer,
    /// The engine: a cache miss.
    Engine,
}

/// The policy and read counters of one keyspace. Shards hold it, so that a read needs no lookup by keyspace.
#[derive(Debug, Default)]
pub struct KeyspaceCache {
    policy: AtomicU8,
    reads: [AtomicU64; 4],
}

impl KeyspaceCache {
    /// The policy in force.
    pub fn policy(&self) -> RowCachePolicy {
        RowCachePolicy::from_number(self.policy.load(Ordering::Relaxed)).unwrap_or_default()
    }

    /// Reads answered from `source` since the node started.
    pub fn reads(&self, source: ReadSource) -> u64 {
        self.reads[source as usize].load(Ordering::Relaxed)
    }

    pub(super) fn count(&self, source: ReadSource, reads: usize) {
        self.reads[source as usize].fetch_add(reads as u64, Ordering::Relaxed);
    }
}

/// How much of the cache is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheUsage {
    /// Rows and negative entries.
    pub entries: u64,
    /// Their bytes, with overhead.
    pub bytes: u64,
}

#[derive(Clone)]
struct RowWeigher;

impl Weighter<Bytes, Option<Bytes>> for RowWeigher {
    fn weight(&self, key: &Bytes, value: &Option<Bytes>) -> u64 {
        (key.len() + value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD_BYTES) as u64
    }
}

/// The row cache of one node.
pub struct RowCache {
    /// `None` = the budget is zero. A value of `None` is a negative entry.
    cache: Option<Cache<Bytes, Option<Bytes>, RowWeigher>>,
    keyspaces: RwLock<BTreeMap<KeyspaceId, Arc<KeyspaceCache>>>,
}

impl RowCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        let rows = (bytes_max / (4 * ROW_OVERHEAD_BYTES)).min(ROWS_EXPECTED_MAX);
        let cache = || Cache::with_weighter(rows, bytes_max as u64, RowWeigher);
        RowCache { cache: (bytes_max > 0).then(cache), keyspaces: RwLock::default() }
    }

    /// The policy and counters of a keyspace.
    pub fn keyspace(&self, keyspace: KeyspaceId) -> Arc<KeyspaceCache> {
        self.keyspaces.write().entry(keyspace).or_default().clone()
    }

    /// Sets the policy of every keyspace, and evicts the rows of those that were switched off.
    pub fn set_policies(&self, policies: &BTreeMap<KeyspaceId, RowCachePolicy>) {
        self.keyspaces.write().retain(|id, state| policies.contains_key(id) || Arc::strong_count(state) > 1);
        for (id, policy) in policies {
            let before = self.keyspace(*id).policy.swap(*policy as u8, Ordering::Relaxed);
            let is_switched_off = *policy == RowCachePolicy::Off && before != *policy as u8;
            if is_switched_off && let Some(cache) = &self.cache {
                cache.retain(|key, _| keyspace_of(key) != Some(*id));
            }
        }
    }

    /// The byte budget.
    pub fn bytes_max(&self) -> u64 {
        self.cache.as_ref().map_or(0, Cache::capacity)
    }

    /// Usage by all keyspaces.
    pub fn usage(&self) -> CacheUsage {
        let usage = |cache: &Cache<_, _, _>| CacheUsage { entries: cache.len() as u64, bytes: cache.weight() };
        self.cache.as_ref().map(usage).unwrap_or_default()
    }

    /// Usage by keyspace. Visits every entry, so it belongs on a blocking thread.
    pub fn usage_by_keyspace(&self) -> BTreeMap<KeyspaceId, CacheUsage> {
        let mut usages = BTreeMap::<_, CacheUsage>::new();
        for (key, value) in self.cache.iter().flat_map(Cache::iter) {
            let usage = usages.entry(keyspace_of(&key).unwrap_or_default()).or_default();
            usage.entries += 1;
            usage.bytes += RowWeigher.weight(&key, &value);
        }
        usages
    }

    pub(super) fn get(&self, column: ColumnFamily, key: &[u8]) -> Option<Option<Bytes>> {
        if column == ColumnFamily::Data { self.cache.as_ref()?.get(key) } else { None }
    }

    /// Caches what the engine returned for a key. The caller ensures that no layer was dropped since it checked the
    /// layers.
    pub(super) fn fill(&self, column: ColumnFamily, key: &[u8], value: Option<&Bytes>, reader: Option<&KeyspaceCache>) {
        let (Some(cache), ColumnFamily::Data) = (&self.cache, column) else { return };
        let is_wanted = match reader {
            Some(keyspace) => keyspace.policy() != RowCachePolicy::Off,
            None => is_write_through(&self.keyspaces.read(), key),
        };
        if is_wanted && value.is_none_or(|value| value.len() <= ROW_BYTES_MAX) {
            cache.insert(Bytes::copy_from_slice(key), value.cloned());
        }
    }

    /// Updates or evicts the keys of a layer that is about to be dropped.
    pub(super) fn take_over(&self, layer: &Memtable) {
        let Some(cache) = &self.cache else { return };
        let keyspaces = self.keyspaces.read();
        for (key, value) in layer.rows(ColumnFamily::Data) {
            match value {
                Some(value) if value.len() <= ROW_BYTES_MAX && is_write_through(&keyspaces, key) => {
                    cache.insert(key.clone(), Some(value.clone()));
                }
                _ => drop(cache.remove(key)),
            }
        }
    }

    /// Evicts the rows that edits change; all of them if one deletes a range of rows.
    pub(super) fn evict_edited(&self, edits: &[Edit]) {
        let Some(cache) = &self.cache else { return };
        for edit in edits {
            match edit {
                Edit::DeleteRange(ColumnFamily::Data, ..) => return cache.clear(),
                Edit::Put(ColumnFamily::Data, key, _)
                | Edit::PutNew(ColumnFamily::Data, key, _)
                | Edit::Delete(ColumnFamily::Data, key) => drop(cache.remove(key)),
                Edit::Put(..) | Edit::PutNew(..) | Edit::Delete(..) | Edit::DeleteRange(..) => {}
            }
        }
    }

    pub(super) fn clear(&self) {
        if let Some(cache) = &self.cache {
            cache.clear();
        }
    }
}

fn keyspace_of(key: &[u8]) -> Option<KeyspaceId> {
    (key.len() >= size_of::<KeyspaceId>()).then(|| keys::keyspace_of(key))
}

fn is_write_through(keyspaces: &BTreeMap<KeyspaceId, Arc<KeyspaceCache>>, key: &[u8]) -> bool {
    let keyspace = keyspace_of(key).and_then(|id| keyspaces.get(&id));
    keyspace.is_none_or(|keyspace| keyspace.policy() == RowCachePolicy::WriteThrough)
}
