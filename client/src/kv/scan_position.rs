//! The position of a scan, and the order of keys in which it is valid.
//!
//! A conversion between range and hash sharding reorders the keys, so a scan that resumed after an old position would
//! skip and repeat rows. A position is only a key, so the client remembers the order for those at which its recent
//! scans stopped.

use super::get::ReadContext;
use crate::{client::Inner, failure::Failure};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, Sharding};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

/// Two for each scan.
const STOPS_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KeyOrder {
    keyspace: KeyspaceId,
    /// `None` if the client had no map of that keyspace.
    sharding: Option<Sharding>,
}

impl KeyOrder {
    fn continues(self, earlier: KeyOrder) -> bool {
        self.keyspace == earlier.keyspace || (self.sharding.is_some() && self.sharding == earlier.sharding)
    }
}

/// Where a client's scans stopped, oldest first, by a hash of the keyspace's name and the key.
#[derive(Debug, Default)]
pub(crate) struct ScanStops(Mutex<VecDeque<(u64, KeyOrder)>>);

#[derive(Debug)]
pub(crate) struct ScanPosition {
    inner: Arc<Inner>,
    keyspace: Arc<str>,
    /// That of the scan that is resumed until the first receipt, and then this scan's.
    order: Option<KeyOrder>,
    last: Option<Bytes>,
    /// The key before `last`, after which a caller resumes that reads one entry ahead.
    previous: Bytes,
}

fn hash_of(keyspace: &str, key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (keyspace, key).hash(&mut hasher);
    hasher.finish()
}

impl ScanPosition {
    /// `after` is empty unless the scan resumes another.
    pub(crate) fn new(context: &ReadContext, after: Bytes) -> Self {
        let mut order = None;
        if !after.is_empty() {
            let hash = hash_of(&context.keyspace, &after);
            order = context.inner.scan_stops.0.lock().iter().rfind(|stop| stop.0 == hash).map(|stop| stop.1);
        }
        ScanPosition {
            inner: context.inner.clone(),
            keyspace: context.keyspace.clone(),
            order,
            last: None,
            previous: after,
        }
    }

    /// Checks the keyspace that a receipt names. `planned` is the sharding by which the client chooses the shards.
    pub(crate) fn check(&mut self, keyspace: Option<KeyspaceId>, planned: Option<Sharding>) -> Result<(), Failure> {
        let Some(keyspace) = keyspace else { return Ok(()) };
        if self.order.is_some_and(|order| order.keyspace == keyspace) {
            return Ok(());
        }
        let cached = self.inner.pool.cache.id_and_sharding(&self.keyspace).filter(|(id, _)| *id == keyspace);
        let order = KeyOrder { keyspace, sharding: cached.map(|(_, sharding)| sharding) };
        let is_misplanned = planned.zip(order.sharding).is_some_and(|(planned, actual)| planned != actual);
        if is_misplanned || self.order.is_some_and(|earlier| !order.continues(earlier)) {
            return Err(Failure::reordered_scan(&self.keyspace));
        }
        self.order = Some(order);
        Ok(())
    }

    pub(crate) fn advance(&mut self, key: Bytes) {
        if let Some(previous) = self.last.replace(key) {
            self.previous = previous;
        }
    }

    /// The keyspace in whose order the position is, if that is known.
    pub(crate) fn keyspace(&self) -> Option<KeyspaceId> {
        self.order.map(|order| order.keyspace)
    }

    /// The last key returned.
    pub(crate) fn key(&self) -> Option<&Bytes> {
        self.last.as_ref()
    }

    /// Records that another scan may resume here.
    pub(crate) fn remember(&self) {
        let Some(order) = self.order else { return };
        let mut stops = self.inner.scan_stops.0.lock();
        for key in self.last.iter().chain([&self.previous]) {
            let stop = (hash_of(&self.keyspace, key), order);
            if key.is_empty() || stops.iter().rev().take(2).find(|known| known.0 == stop.0) == Some(&stop) {
                continue;
            }
            if stops.len() == STOPS_MAX {
                stops.pop_front();
            }
            stops.push_back(stop);
        }
    }
}

impl Drop for ScanPosition {
    fn drop(&mut self) {
        self.remember();
    }
}
