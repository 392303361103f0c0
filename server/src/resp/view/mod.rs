//! The view that commands run against: it records the keys that they read, and buffers their writes. Pure.
//!
//! What has not been fetched reads as absent, and is noted in `missing`. The caller fetches it and runs again: all of
//! its commands, or in a script the last one, after a rollback.

use super::{
    pubsub::Publication,
    reply::{Error, Result},
    statistics::Lookups,
};
use bytes::Bytes;
use kvorum_api::{
    Expiry,
    frame::{Condition, Entry, Operation},
    limits::{EXPIRES_MS_MAX, KEY_BYTES_MAX},
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

/// Bytes that the commands of one view may allocate, which also bounds their time.
const WORK_BYTES_MAX: usize = 64 << 20;

/// A database number and a key.
pub type Key = (usize, Bytes);
/// Fetched keys; `None` for one that is absent.
pub type Entries = BTreeMap<Key, Option<Entry>>;

/// Stored state that a command needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fetch {
    Key(Key),
    /// The keys that start with this one.
    Prefix(Key),
}

/// The answers to fetches.
#[derive(Clone, Debug, Default)]
pub struct Fetched {
    pub entries: Entries,
    /// By prefix.
    pub listings: BTreeMap<Key, Listing>,
}

/// The keys with a prefix.
#[derive(Clone, Debug)]
pub struct Listing {
    pub keys: Vec<Bytes>,
    /// Shows a commit whether they are unchanged.
    pub fingerprint: Bytes,
}

impl Fetched {
    /// What was fetched before stays, because commands have seen it.
    pub fn extend(&mut self, more: Fetched) {
        for (key, entry) in more.entries {
            self.entries.entry(key).or_insert(entry);
        }
        for (prefix, listing) in more.listings {
            self.listings.entry(prefix).or_insert(listing);
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Value {
    pub bytes: Bytes,
    /// A time to live stays one until it is stored, so that it is counted on the shard's clock.
    pub expiry: Option<Expiry>,
}

/// What a rollback restores. Reads stay, because they have led to it.
#[derive(Debug)]
struct Savepoint {
    db: usize,
    lookups: Lookups,
    publications: usize,
    /// The keys that were written since.
    earlier: BTreeMap<Key, EarlierState>,
}

#[derive(Debug)]
struct EarlierState {
    write: Option<Option<Value>>,
    is_discarded: bool,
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
    /// What was read without being fetched.
    pub missing: Vec<Fetch>,
    pub publications: Vec<Publication>,
    pub lookups: Lookups,
    stored: Cow<'a, Entries>,
    listings: BTreeMap<Key, Listing>,
    savepoints: Vec<Savepoint>,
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
            missing: Vec::new(),
            publications: Vec::new(),
            lookups: Lookups::default(),
            stored: Cow::Borrowed(stored),
            listings: BTreeMap::new(),
            savepoints: Vec::new(),
            work_bytes: 0,
        }
    }

    /// Adds stored state, for a script that goes on after a fetch.
    pub fn add(&mut self, more: Fetched) {
        let entries = std::mem::take(self.stored.to_mut());
        let mut all = Fetched { entries, listings: std::mem::take(&mut self.listings) };
        all.extend(more);
        self.stored = Cow::Owned(all.entries);
        self.listings = all.listings;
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
        let Some(entry) = self.stored.get(&key) else {
            self.missing.push(Fetch::Key(key.clone()));
            self.reads.insert(key);
            return None;
        };
        self.reads.insert(key);
        let entry = entry.as_ref()?;
        // Another protocol's time to live can end later than any time that a write may name.
        let expiry = entry.expires_ms.map(|expires_ms| Expiry::At(expires_ms.min(EXPIRES_MS_MAX)));
        Some(Value { bytes: entry.value.clone(), expiry })
    }

    /// The keys that start with `prefix`, in order.
    pub fn keys_with_prefix(&mut self, prefix: Bytes) -> BTreeSet<Bytes> {
        let start = (self.db, prefix);
        let Some(listing) = self.listings.get(&start) else {
            self.missing.push(Fetch::Prefix(start));
            return BTreeSet::new();
        };
        let mut keys: BTreeSet<Bytes> = listing.keys.iter().cloned().collect();
        for ((db, key), value) in self.writes.range(&start..) {
            if *db != self.db || !key.starts_with(&start.1) {
                break;
            }
            if value.is_some() {
                keys.insert(key.clone());
            } else {
                keys.remove(key);
            }
        }
        keys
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
            self.save(&key);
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
        self.save(&key);
        if let Some(Some(_)) = self.writes.insert(key.clone(), None) {
            self.discarded.insert(key);
        }
    }

    /// Opens a savepoint, which [`View::keep`] or [`View::roll_back`] closes. Savepoints nest.
    pub fn begin(&mut self) {
        let publications = self.publications.len();
        self.savepoints.push(Savepoint { db: self.db, lookups: self.lookups, publications, earlier: BTreeMap::new() });
    }

    pub fn keep(&mut self) {
        self.savepoints.pop();
    }

    pub fn roll_back(&mut self) {
        let savepoint = self.savepoints.pop().expect("a savepoint is open");
        self.db = savepoint.db;
        self.lookups = savepoint.lookups;
        self.publications.truncate(savepoint.publications);
        for (key, earlier) in savepoint.earlier {
            if !earlier.is_discarded {
                self.discarded.remove(&key);
            }
            match earlier.write {
                Some(write) => self.writes.insert(key, write),
                None => self.writes.remove(&key),
            };
        }
    }

    /// Notes the state of a key that is about to be written.
    fn save(&mut self, key: &Key) {
        for savepoint in &mut self.savepoints {
            savepoint.earlier.entry(key.clone()).or_insert_with(|| EarlierState {
                write: self.writes.get(key).cloned(),
                is_discarded: self.discarded.contains(key),
            });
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
