//! The view that commands run against: it records the keys that they read, and buffers their writes. Pure.
//!
//! A key that has not been fetched reads as absent. The caller fetches what was read and runs the commands again.

use super::{
    reply::{Error, Result},
    statistics::Lookups,
};
use bytes::Bytes;
use kvorum_api::{
    Expiry,
    frame::{Condition, Entry, Operation},
    limits::{EXPIRES_MS_MAX, KEY_BYTES_MAX},
};
use std::collections::{BTreeMap, BTreeSet};

/// Bytes that the commands of one view may allocate, which also bounds their time.
const WORK_BYTES_MAX: usize = 64 << 20;

/// A database number and a key.
pub type Key = (usize, Bytes);
/// Fetched keys; `None` for one that is absent.
pub type Entries = BTreeMap<Key, Option<Entry>>;

#[derive(Clone, Debug, Default)]
pub struct Value {
    pub bytes: Bytes,
    /// A time to live stays one until it is stored, so that it is counted on the shard's clock.
    pub expiry: Option<Expiry>,
}

#[derive(Debug)]
pub struct View<'a> {
    /// The selected database.
    pub db: usize,
    pub databases: usize,
    /// Unix milliseconds.
    pub now_ms: i64,
    /// The keys whose stored state was used.
    pub reads: BTreeSet<Key>,
    /// `None` deletes.
    pub writes: BTreeMap<Key, Option<Value>>,
    /// The keys that were put and then deleted.
    pub discarded: BTreeSet<Key>,
    pub lookups: Lookups,
    stored: &'a Entries,
    work_bytes: usize,
}

/// Whether Kvorum can store a key. Any other reads as absent, so that it does not fail the keys beside it.
pub fn can_exist(key: &[u8]) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len())
}

impl<'a> View<'a> {
    pub fn new(db: usize, databases: usize, now_ms: i64, stored: &'a Entries) -> Self {
        View {
            db,
            databases,
            now_ms,
            reads: BTreeSet::new(),
            writes: BTreeMap::new(),
            discarded: BTreeSet::new(),
            lookups: Lookups::default(),
            stored,
            work_bytes: 0,
        }
    }

    pub fn get(&mut self, key: &Bytes) -> Option<Value> {
        let value = self.get_in(self.db, key);
        match value {
            Some(_) => self.lookups.hits += 1,
            None => self.lookups.misses += 1,
        }
        value
    }

    pub fn get_in(&mut self, db: usize, key: &Bytes) -> Option<Value> {
        let key = (db, key.clone());
        if let Some(written) = self.writes.get(&key) {
            return written.clone();
        }
        if !can_exist(&key.1) {
            return None;
        }
        let entry = self.stored.get(&key).and_then(Option::as_ref);
        self.reads.insert(key);
        // Another protocol's time to live can end later than any time that a write may name.
        let expiry = entry?.expires_ms.map(|expires_ms| Expiry::At(expires_ms.min(EXPIRES_MS_MAX)));
        Some(Value { bytes: entry?.value.clone(), expiry })
    }

    pub fn unix_ms(&self, expiry: Expiry) -> i64 {
        expiry.unix_ms(self.now_ms as u64) as i64
    }

    pub fn bytes(&mut self, key: &Bytes) -> Option<Bytes> {
        self.get(key).map(|value| value.bytes)
    }

    pub fn put(&mut self, key: &Bytes, value: Value) {
        self.put_in(self.db, key, value);
    }

    /// A value whose time has passed deletes the key.
    pub fn put_in(&mut self, db: usize, key: &Bytes, value: Value) {
        let key = (db, key.clone());
        if value.expiry.is_some_and(|expiry| self.unix_ms(expiry) <= self.now_ms) {
            self.delete(key);
        } else {
            self.writes.insert(key, Some(value));
        }
    }

    /// Deletes a key, and returns what it held.
    pub fn take(&mut self, key: &Bytes) -> Option<Value> {
        let value = self.get(key)?;
        self.delete((self.db, key.clone()));
        Some(value)
    }

    fn delete(&mut self, key: Key) {
        if let Some(Some(_)) = self.writes.insert(key.clone(), None) {
            self.discarded.insert(key);
        }
    }

    /// Accounts for memory that a command is about to allocate. After one error, every call fails.
    pub fn charge(&mut self, bytes: usize) -> Result<()> {
        self.work_bytes = self.work_bytes.saturating_add(bytes);
        if self.work_bytes > WORK_BYTES_MAX {
            return Err(Error::fixed("this needs more than 64 MiB of working memory: use shorter values"));
        }
        Ok(())
    }
}

/// The operation that stores a buffered write.
pub fn operation(key: Bytes, value: Option<Value>, condition: Condition) -> Operation {
    match value {
        Some(Value { bytes, expiry }) => {
            Operation::Put { key, value: bytes, ttl_ms: expiry.map(Expiry::ttl_ms), condition, return_previous: false }
        }
        None => Operation::Delete { key, condition, return_previous: false },
    }
}
