//! The view that commands run against: it records the keys that they read, and buffers their writes. Pure.
//!
//! A row that has not been fetched reads as absent, and is noted in `missing`. The caller fetches it and runs again:
//! all of its commands, or in a script the last one, after a rollback. A page that has not been fetched fails its
//! command, and is noted in `missing_pages`. The caller rolls that command back, fetches the page and repeats it.

mod edit_log;
mod fetched;
mod item;

pub use edit_log::EditLog;
pub use fetched::{Entries, Fetch, Fetched, Key, Listing, MissingPages, PageMap};
pub use item::{Content, Head, Item, Typed, Value};

use super::{
    databases::Numbering,
    publication::Publication,
    reply::{Error, Reply, Result, WRONG_TYPE},
    statistics::Lookups,
};
use bytes::Bytes;
use fetched::PageSource;
use kvorum_api::{
    Expiry,
    collection::Kind,
    frame::{
        Condition, Entry, Operation,
        edit::{Action, Edit},
    },
    limits::{KEY_BYTES_MAX, TXN_BYTES_MAX},
};
use kvorum_collections::{Collection, ElementChange, NoPages, Pages};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

/// Bytes that the commands of one view may allocate, which also bounds their time.
const WORK_BYTES_MAX: usize = 64 << 20;
/// Unchanged collections that are kept decoded.
const OPENED_MAX: usize = 256;
/// About how much larger a collection is in memory than stored.
const DECODED_FACTOR: usize = 3;

/// What a rollback restores. The recorded reads are kept, because the decision to roll back depended on them and the
/// commit must check them.
#[derive(Debug)]
struct Savepoint {
    db: usize,
    lookups: Lookups,
    publications: usize,
    edit_log: usize,
    seed: u64,
    work_bytes: usize,
    /// The keys that were written since.
    earlier: BTreeMap<Key, EarlierState>,
}

#[derive(Debug)]
struct EarlierState {
    write: Option<Option<Item>>,
    is_discarded: bool,
}

/// Where a key's present value is.
enum Found<'a> {
    Written(&'a Item),
    Stored(&'a Entry),
}

#[derive(Debug)]
pub struct View<'a> {
    /// The selected database.
    pub db: usize,
    pub numbering: &'a Numbering,
    /// Unix milliseconds.
    pub now_ms: i64,
    /// The state of [`View::random`].
    pub seed: u64,
    /// The `max_bytes` and the eviction policy of each database, if a command needs them.
    pub bounds: BTreeMap<usize, (u64, &'static str)>,
    /// The size of the running command's longest argument, if it may become an element of a collection.
    pub argument_bytes: usize,
    /// Whether the running command needs neither the values nor the types of its keys.
    pub reads_only_heads: bool,
    /// The keys whose stored state was used.
    pub reads: BTreeSet<Key>,
    /// The keys that a test of their existence has found absent, as when a lock is taken.
    pub tested: BTreeSet<Key>,
    /// `None` deletes.
    pub writes: BTreeMap<Key, Option<Item>>,
    /// The keys that were put and then deleted.
    pub discarded: BTreeSet<Key>,
    /// What was read without being fetched.
    pub missing: Vec<Fetch>,
    pub missing_pages: MissingPages,
    /// `None` unless the keyspace merges by `typed`.
    pub edit_log: Option<EditLog>,
    /// A type of collection that a command has asked for: a list or a stream, if there was one.
    pub collection_kind: Option<Kind>,
    /// Whether a command that writes promises that its key did not change since it was read, as `SET NX` does.
    pub has_conditions: bool,
    pub publications: Vec<Publication>,
    pub lookups: Lookups,
    stored: Cow<'a, Entries>,
    /// As [`Fetched::heads`].
    heads: Entries,
    listings: BTreeMap<Key, Listing>,
    pub pages: PageMap,
    /// Collections as they are stored.
    opened: BTreeMap<Key, Item>,
    savepoints: Vec<Savepoint>,
    work_bytes: usize,
}

/// Whether Kvorum can store a key. Any other reads as absent, so that it does not fail the keys beside it.
pub fn can_exist(key: &[u8]) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len())
}

/// A count that falls only if an edit has added nothing. A stream's length will not do, since `XADD` may also trim.
fn added_count(collection: &Collection) -> u64 {
    match collection {
        Collection::Stream(stream) => stream.header().entries_added,
        other => other.len(),
    }
}

impl<'a> View<'a> {
    pub fn new(db: usize, numbering: &'a Numbering, now_ms: i64, stored: &'a Entries) -> Self {
        View {
            db,
            numbering,
            now_ms,
            seed: 0,
            bounds: BTreeMap::new(),
            argument_bytes: 0,
            reads_only_heads: false,
            reads: BTreeSet::new(),
            tested: BTreeSet::new(),
            writes: BTreeMap::new(),
            discarded: BTreeSet::new(),
            missing: Vec::new(),
            missing_pages: MissingPages::new(),
            edit_log: None,
            collection_kind: None,
            has_conditions: false,
            publications: Vec::new(),
            lookups: Lookups::default(),
            stored: Cow::Borrowed(stored),
            heads: Entries::new(),
            listings: BTreeMap::new(),
            pages: PageMap::new(),
            opened: BTreeMap::new(),
            savepoints: Vec::new(),
            work_bytes: 0,
        }
    }

    /// Adds stored state, for a script that goes on after a fetch.
    pub fn add(&mut self, more: Fetched) {
        let entries = std::mem::take(self.stored.to_mut());
        let heads = std::mem::take(&mut self.heads);
        let mut all = Fetched { entries, heads, listings: std::mem::take(&mut self.listings), pages: PageMap::new() };
        all.extend(more);
        self.stored = Cow::Owned(all.entries);
        self.heads = all.heads;
        self.listings = all.listings;
        self.add_pages(all.pages);
    }

    /// Whether a key was fetched without its value.
    pub fn has_only_head(&self, key: &Key) -> bool {
        self.heads.contains_key(key)
    }

    pub fn add_pages(&mut self, pages: PageMap) {
        self.pages.extend(pages);
    }

    /// The bound of the selected database in bytes, which is 0 if it has none, and its eviction policy.
    pub fn bound(&self) -> (u64, &'static str) {
        self.bounds.get(&self.db).copied().unwrap_or((0, "noeviction"))
    }

    pub fn random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(1);
        SmallRng::seed_from_u64(self.seed).random()
    }

    pub fn unix_ms(&self, expiry: Expiry) -> i64 {
        expiry.unix_ms(self.now_ms as u64) as i64
    }

    /// Records the read of a key.
    fn find(&mut self, key: &Key) -> Option<Found<'_>> {
        if let Some(written) = self.writes.get(key) {
            return written.as_ref().map(Found::Written);
        }
        if !can_exist(&key.1) {
            return None;
        }
        self.reads.insert(key.clone());
        let head = if self.reads_only_heads { self.heads.get(key) } else { None };
        let Some(entry) = self.stored.get(key).or(head) else {
            let key = key.clone();
            self.missing.push(if self.reads_only_heads { Fetch::Head(key) } else { Fetch::Key(key) });
            return None;
        };
        entry.as_ref().map(Found::Stored)
    }

    fn find_head(&mut self, key: &Key) -> Option<Head> {
        match self.find(key)? {
            Found::Written(item) => Some(item.head()),
            Found::Stored(entry) => Some(Head::of(entry)),
        }
    }

    fn find_item(&mut self, key: &Key) -> Result<Option<Item>> {
        match self.find(key) {
            Some(Found::Written(item)) => Ok(Some(item.clone())),
            Some(Found::Stored(entry)) => Item::open(entry).map(Some),
            None => Ok(None),
        }
    }

    fn count_lookup(&mut self, is_hit: bool) {
        if is_hit {
            self.lookups.hits += 1;
        } else {
            self.lookups.misses += 1;
        }
    }

    /// The string of a key.
    pub fn get(&mut self, key: &Bytes) -> Result<Option<Value>> {
        let value = match self.find(&(self.db, key.clone())) {
            Some(Found::Written(Item { content: Content::String(bytes), expiry, .. })) => {
                Some(Value { bytes: bytes.clone(), expiry: *expiry })
            }
            Some(Found::Stored(entry)) if entry.descriptor().is_none() => {
                Some(Value { bytes: entry.value.clone(), expiry: Head::of(entry).expiry })
            }
            Some(_) => return Err(WRONG_TYPE),
            None => None,
        };
        self.count_lookup(value.is_some());
        Ok(value)
    }

    pub fn bytes(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        Ok(self.get(key)?.map(|value| value.bytes))
    }

    /// Tests whether a key of any type exists.
    pub fn head(&mut self, key: &Bytes) -> Option<Head> {
        let head = self.head_in(self.db, key);
        self.count_lookup(head.is_some());
        head
    }

    pub fn head_in(&mut self, db: usize, key: &Bytes) -> Option<Head> {
        let key = (db, key.clone());
        let head = self.find_head(&key);
        if head.is_none() {
            self.tested.insert(key);
        }
        head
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

    /// Stores a string in place of whatever the key holds. An expiry of the value is the one that the key had.
    pub fn put(&mut self, key: &Bytes, value: Value) {
        if value.expiry.is_none()
            && let Some(log) = &mut self.edit_log
        {
            log.set_expiry(&(self.db, key.clone()));
        }
        self.put_keeping_expiry(key, value);
    }

    /// As [`View::put`], but a key without an expiry does not lose one that another client sets meanwhile.
    pub fn put_keeping_expiry(&mut self, key: &Bytes, value: Value) {
        let key = (self.db, key.clone());
        if let Some(log) = &mut self.edit_log {
            log.put_string(&key, &value.bytes);
        }
        self.write(key, Item::new(Content::String(value.bytes), value.expiry));
    }

    /// As [`View::put`], with a new expiry.
    pub fn put_expiring(&mut self, key: &Bytes, bytes: Bytes, expiry: Expiry) {
        let key = (self.db, key.clone());
        if let Some(log) = &mut self.edit_log {
            log.put_string(&key, &bytes);
        }
        self.write_expiring(key, Item::new(Content::String(bytes), Some(expiry)));
    }

    /// Stores the sum of an increment, which `addition` expresses as an edit.
    pub fn put_sum(&mut self, key: &Bytes, sum: Value, addition: impl FnOnce() -> Vec<Action>) {
        let key = (self.db, key.clone());
        if let Some(log) = &mut self.edit_log {
            log.add(&key, None, Bytes::new(), addition());
        }
        self.write(key, Item::new(Content::String(sum.bytes), sum.expiry));
    }

    /// Notes that the element which [`View::edit`] has just stored is the sum of an increment.
    pub fn note_sum(&mut self, addition: impl FnOnce() -> Vec<Action>) {
        if let Some(log) = &mut self.edit_log {
            log.restate_last(addition());
        }
    }

    /// Stores a new collection in place of whatever the key holds.
    pub fn replace(&mut self, key: &Bytes, collection: Collection) {
        self.note_kind(collection.kind());
        if collection.is_empty() {
            self.remove(key);
        } else {
            self.work_bytes = self.work_bytes.saturating_add(collection.bytes() as usize);
            self.write_whole((self.db, key.clone()), Item::new(Content::Collection(collection), None));
        }
    }

    /// Replaces both the value and the expiry of a key. A collection must refer to no stored page.
    fn write_whole(&mut self, key: Key, item: Item) {
        if let Some(log) = &mut self.edit_log {
            log.set_expiry(&key);
            match &item.content {
                Content::String(bytes) => log.put_string(&key, bytes),
                Content::Collection(collection) => {
                    let elements = collection.elements(&mut NoPages, 0..collection.len());
                    let elements = elements.expect("a new or detached collection has its elements in memory");
                    log.replace(&key);
                    log.add_changes(&key, collection.kind(), elements.into_iter().map(ElementChange::Put));
                }
            }
        }
        self.write(key, item);
    }

    fn note_kind(&mut self, kind: Kind) {
        if self.collection_kind.is_none_or(|earlier| Edit::KINDS.contains(&earlier)) {
            self.collection_kind = Some(kind);
        }
    }

    /// Deletes a key, and returns whether it existed.
    pub fn remove(&mut self, key: &Bytes) -> bool {
        let key = (self.db, key.clone());
        let exists = self.find(&key).is_some();
        if exists {
            self.delete_whole(key);
        }
        exists
    }

    /// Changes the expiry of a key, if it exists. It touches no page.
    pub fn set_expiry(&mut self, key: &Bytes, expiry: Option<Expiry>) -> Result<()> {
        let key = (self.db, key.clone());
        if let Some(item) = self.find_item(&key)? {
            let is_touch = item.is_touch || !self.writes.contains_key(&key);
            self.write_expiring(key, Item { expiry, is_touch, ..item });
        }
        Ok(())
    }

    /// Copies a key with its expiry over `target` in `db`. Returns false if it is absent.
    pub fn copy(&mut self, source: &Bytes, db: usize, target: &Bytes) -> Result<bool> {
        let source = (self.db, source.clone());
        let Some(mut item) = self.find_item(&source)? else { return Ok(false) };
        if let Content::Collection(collection) = &mut item.content {
            let generation = collection.generation();
            let missing = &mut self.missing_pages;
            let mut pages = PageSource { key: &source, generation, pages: &self.pages, missing };
            *collection = collection.detach(&mut pages, TXN_BYTES_MAX as u64)?;
            self.charge(collection.bytes() as usize)?;
        }
        self.write_whole((db, target.clone()), Item { is_touch: false, ..item });
        Ok(true)
    }

    /// Refuses a key of another type. Returns whether it exists.
    fn check_kind(&mut self, key: &Key, kind: Kind) -> Result<bool> {
        self.note_kind(kind);
        match self.find_head(key) {
            Some(head) if head.kind != Some(kind) => Err(WRONG_TYPE),
            head => Ok(head.is_some()),
        }
    }

    /// The number of elements of a collection; 0 if it is absent.
    pub fn len<T: Typed>(&mut self, key: &Bytes) -> Result<u64> {
        let key = (self.db, key.clone());
        if !self.check_kind(&key, T::KIND)? {
            return Ok(0);
        }
        Ok(match self.find(&key) {
            Some(Found::Written(item)) => item.collection().map_or(0, Collection::len),
            Some(Found::Stored(entry)) => entry.descriptor().map_or(0, |descriptor| descriptor.count),
            None => 0,
        })
    }

    /// Calls `read` with the collection of a key, which is empty if the key is absent.
    pub fn read<T: Typed, R>(&mut self, key: &Bytes, read: impl FnOnce(&T, &mut dyn Pages) -> Result<R>) -> Result<R> {
        let key = (self.db, key.clone());
        let exists = self.check_kind(&key, T::KIND)?;
        self.count_lookup(exists);
        if exists
            && !self.writes.contains_key(&key)
            && !self.opened.contains_key(&key)
            && let Some(item) = self.find_item(&key)?
        {
            self.keep_opened(key.clone(), item);
        }
        let item = match self.writes.get(&key) {
            Some(written) => written.as_ref(),
            None => self.opened.get(&key),
        };
        let collection = item.and_then(Item::collection);
        let generation = collection.and_then(Collection::generation);
        let mut pages = PageSource { key: &key, generation, pages: &self.pages, missing: &mut self.missing_pages };
        match collection.and_then(T::of) {
            Some(typed) => read(typed, &mut pages),
            None => read(&T::default(), &mut pages),
        }
    }

    /// As [`View::read`], and stores what `edit` changes. A collection that it empties is deleted.
    pub fn edit<T: Typed, R>(
        &mut self,
        key: &Bytes,
        edit: impl FnOnce(&mut T, &mut dyn Pages) -> Result<R>,
    ) -> Result<R> {
        let key = (self.db, key.clone());
        let exists = self.check_kind(&key, T::KIND)?;
        let was_written = exists && self.writes.contains_key(&key);
        self.save(&key);
        let mut item = self.take_collection(&key, T::KIND)?;
        let Content::Collection(collection) = &mut item.content else { unreachable!("its type was checked") };
        let generation = collection.generation();
        let count_before = added_count(collection);
        let mut pages = PageSource { key: &key, generation, pages: &self.pages, missing: &mut self.missing_pages };
        if self.edit_log.is_some() {
            collection.note_changes();
        }
        let result = edit(T::of_mut(collection).expect("its type was checked"), &mut pages);
        let changes = collection.take_changes();
        let has_changes = !changes.is_empty();
        if let Some(log) = &mut self.edit_log {
            log.add_changes(&key, T::KIND, changes);
        }
        if collection.is_empty() {
            if exists {
                self.delete(key);
            }
        } else if was_written || has_changes || collection.is_changed() {
            if exists && !was_written && generation.is_none() {
                self.work_bytes = self.work_bytes.saturating_add(DECODED_FACTOR * collection.bytes() as usize);
            }
            if added_count(collection) >= count_before {
                item.element_bytes = item.element_bytes.max(self.argument_bytes);
            }
            self.writes.insert(key, Some(Item { is_touch: false, ..item }));
        } else {
            self.keep_opened(key, item);
        }
        result
    }

    /// Moves a collection out of the view, so that an edit need not copy it. A new one if the key is absent.
    fn take_collection(&mut self, key: &Key, kind: Kind) -> Result<Item> {
        let item = match self.writes.get_mut(key) {
            Some(Some(item)) => Some(std::mem::replace(item, Item::new(Content::String(Bytes::new()), None))),
            Some(None) => None,
            None if self.opened.contains_key(key) => self.opened.remove(key),
            None => match self.stored.get(key) {
                Some(Some(entry)) => Some(Item::open(entry)?),
                _ => None,
            },
        };
        Ok(item.unwrap_or_else(|| Item::new(Content::Collection(Collection::new(kind)), None)))
    }

    fn keep_opened(&mut self, key: Key, item: Item) {
        if self.opened.len() == OPENED_MAX {
            self.opened.clear();
        }
        self.opened.insert(key, item);
    }

    fn write(&mut self, key: Key, item: Item) {
        self.save(&key);
        self.writes.insert(key, Some(item));
    }

    /// Writes an item whose expiry the command gives. A time that has passed deletes the key. An expiry that a key
    /// merely keeps is left to its shard.
    fn write_expiring(&mut self, key: Key, item: Item) {
        if item.expiry.is_some_and(|expiry| self.unix_ms(expiry) <= self.now_ms) {
            return self.delete_whole(key);
        }
        if let Some(log) = &mut self.edit_log {
            log.set_expiry(&key);
        }
        self.write(key, item);
    }

    /// Deletes a key with all its elements, and not because its last one was removed.
    fn delete_whole(&mut self, key: Key) {
        if let Some(log) = &mut self.edit_log {
            log.replace(&key);
        }
        self.delete(key);
    }

    fn delete(&mut self, key: Key) {
        if let Some(log) = &mut self.edit_log {
            log.set_expiry(&key);
        }
        self.save(&key);
        if let Some(Some(_)) = self.writes.insert(key.clone(), None) {
            self.discarded.insert(key);
        }
    }

    /// Opens a savepoint, which `keep`, `end_command`, `rewind` or `roll_back` closes. Savepoints nest.
    pub fn begin(&mut self) {
        self.savepoints.push(Savepoint {
            db: self.db,
            lookups: self.lookups,
            publications: self.publications.len(),
            edit_log: self.edit_log.as_ref().map_or(0, EditLog::position),
            seed: self.seed,
            work_bytes: self.work_bytes,
            earlier: BTreeMap::new(),
        });
    }

    pub fn keep(&mut self) {
        self.savepoints.pop();
    }

    /// Keeps the writes of a command, unless it has failed, which a damaged page can cause halfway.
    pub fn end_command(&mut self, reply: &Reply) {
        if matches!(reply, Reply::Error(_)) { self.roll_back() } else { self.keep() }
    }

    /// Rolls back a command that will be repeated. It gets the same random numbers, so that it needs the same pages.
    pub fn rewind(&mut self) {
        if let Some(savepoint) = self.savepoints.last() {
            self.seed = savepoint.seed;
            self.work_bytes = savepoint.work_bytes;
        }
        self.roll_back();
    }

    pub fn roll_back(&mut self) {
        let savepoint = self.savepoints.pop().expect("a savepoint is open");
        self.db = savepoint.db;
        self.lookups = savepoint.lookups;
        self.publications.truncate(savepoint.publications);
        if let Some(log) = &mut self.edit_log {
            log.roll_back(savepoint.edit_log);
        }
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
            return Err(Error::fixed("this needs more than 64 MiB of working memory: use shorter values, or a COUNT"));
        }
        Ok(())
    }
}

/// The operation that stores a buffered string, or else deletes the key.
pub fn operation(key: Bytes, write: Option<&Item>, condition: Condition) -> Operation {
    match write {
        Some(Item { content: Content::String(value), expiry, .. }) => {
            let ttl_ms = expiry.map(Expiry::ttl_ms);
            Operation::Put { key, value: value.clone(), ttl_ms, condition, return_previous: false }
        }
        _ => Operation::Delete { key, condition, return_previous: false },
    }
}
