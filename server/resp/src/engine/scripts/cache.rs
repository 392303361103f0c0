//! The node's scripts. The least recently used of a class are evicted, and their clients load them again on `NOSCRIPT`.
//!
//! `SCRIPT FLUSH` raises its user's generation. When two caches meet, the scripts of the lower generation are dropped,
//! so a node that missed a flush cannot undo it.
//!
//! **Invariant.** A user finds and flushes only the scripts that it has loaded.

use super::wire::{Class, Position, SharedScript, Update};
use crate::reply::{Code, Error, Result};
use bytes::Bytes;
use kvorum_lua::{Digest, Script, digest};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::sync::Notify;

/// The size limit of each class of scripts.
const BYTES_MAX: [usize; 2] = [4 << 20, 28 << 20];
/// What an entry costs besides its script.
const ENTRY_BYTES: usize = 512;
/// An update ends with the script that reaches this size.
const UPDATE_BYTES: usize = 256 << 10;
const GENERATIONS_MAX: usize = 16_384;

pub const NO_SCRIPT: Error = Error::coded(Code::NoScript, "No matching script.");

/// A user's id space, and the script's digest.
type Name = (u128, Digest);

pub fn parse_digest(text: &[u8]) -> Option<Digest> {
    let mut digest = Digest::try_from(text).ok()?;
    digest.make_ascii_lowercase();
    Some(digest)
}

pub struct Cache {
    state: Mutex<State>,
    has_unsent: Notify,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Name, Entry>,
    /// The entries in order of last use. This and `bytes` are indexed by class.
    by_use: [BTreeMap<u64, Name>; 2],
    bytes: [usize; 2],
    uses: u64,
    by_change: BTreeMap<u64, Name>,
    /// The position of the last change to this cache, in the sequence of its changes that other nodes follow.
    position: Position,
    /// The entries that this node's clients have changed, until they are pushed.
    unsent: BTreeSet<Name>,
    generations: BTreeMap<u128, u64>,
}

struct Entry {
    source: Bytes,
    /// A script from another node is compiled on its first use.
    compiled: Option<Arc<Script>>,
    class: Class,
    last_use: u64,
    change: u64,
}

impl Entry {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.source.len() + self.compiled.as_ref().map_or(0, |script| script.bytes())
    }
}

/// What a merge does with a script for which there is no room.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WhenFull {
    Evict,
    Skip,
}

impl Cache {
    /// `run` differs with each start of the node.
    pub fn new(run: u64) -> Self {
        let state = State { position: Position { run, change: 0 }, ..State::default() };
        Cache { state: Mutex::new(state), has_unsent: Notify::new() }
    }

    /// `None` if the script is unknown.
    pub fn class_of(&self, user: u128, digest: Digest) -> Option<Class> {
        self.state.lock().entries.get(&(user, digest)).map(|entry| entry.class)
    }

    /// Returns a script, and keeps it in at least `class`. An unknown one needs its `source`. It may run the compiler,
    /// which needs a thread of the pool.
    pub fn compiled(&self, name: Name, class: Class, source: Option<&[u8]>) -> Result<Arc<Script>> {
        let mut state = self.state.lock();
        let stored = match state.touch(name) {
            Some(Entry { compiled: Some(script), class: known, .. }) if *known >= class => return Ok(script.clone()),
            entry => entry.map(|entry| entry.source.clone()),
        };
        let generation = state.generation(name.0);
        drop(state);
        let source = source.or(stored.as_deref()).ok_or(NO_SCRIPT)?;
        let script = Arc::new(Script::compile(source).map_err(|error| Error::new(error.0))?);
        let mut state = self.state.lock();
        if state.generation(name.0) == generation && state.insert(name, class, source, Some(script.clone())) {
            state.unsent.insert(name);
            self.has_unsent.notify_one();
        }
        Ok(script)
    }

    pub fn flush(&self, user: u128) -> Result<()> {
        let mut state = self.state.lock();
        let next = state.generation(user).saturating_add(1);
        state.raise_generation(user, next);
        if state.generation(user) < next {
            let message = format!("at most {GENERATIONS_MAX} users can flush scripts: leave yours to be evicted");
            return Err(Error::new(message));
        }
        Ok(())
    }

    /// Adds what another node has sent.
    pub fn merge(&self, update: &Update, when_full: WhenFull) {
        for (user, generation) in &update.generations {
            self.state.lock().raise_generation(*user, *generation);
        }
        for script in &update.scripts {
            let name = (script.user, digest(&script.source));
            let generation = update.generations.get(&script.user).copied().unwrap_or(0);
            let class = script.class as usize;
            let mut state = self.state.lock();
            let has_room = state.bytes[class] + ENTRY_BYTES + script.source.len() <= BYTES_MAX[class];
            if generation == state.generation(script.user) && (has_room || when_full == WhenFull::Evict) {
                state.insert(name, script.class, &script.source, None);
            }
        }
    }

    /// Returns a user's generation, and the scripts among `digests` that this cache has.
    pub fn select(&self, user: u128, digests: &[Digest]) -> Update {
        let state = self.state.lock();
        let mut update = state.update_of(digests.iter().map(|digest| (user, *digest)));
        update.generations.insert(user, state.generation(user));
        update
    }

    pub fn changes_after(&self, position: Position) -> Update {
        let state = self.state.lock();
        let first = if position.run == state.position.run { position.change.saturating_add(1) } else { 0 };
        let mut update = state.update_of(state.by_change.range(first..).map(|(_, name)| *name));
        if position != state.position {
            update.generations.clone_from(&state.generations);
        }
        if !update.has_more {
            update.position = state.position;
        }
        update
    }

    /// Waits for scripts that this node's clients have added, and returns each once.
    pub async fn next_unsent(&self) -> Update {
        self.has_unsent.notified().await;
        let mut state = self.state.lock();
        let update = state.update_of(state.unsent.iter().copied());
        for _ in &update.scripts {
            state.unsent.pop_first();
        }
        if update.has_more {
            self.has_unsent.notify_one();
        }
        update
    }
}

impl State {
    fn generation(&self, user: u128) -> u64 {
        self.generations.get(&user).copied().unwrap_or(0)
    }

    fn raise_generation(&mut self, user: u128, generation: u64) {
        let known = self.generation(user);
        if generation <= known || (known == 0 && self.generations.len() == GENERATIONS_MAX) {
            return;
        }
        self.generations.insert(user, generation);
        self.position.change += 1;
        let names: Vec<Name> = self.entries.range((user, [0; 40])..=(user, [255; 40])).map(|(name, _)| *name).collect();
        for name in names {
            self.remove(name);
        }
        self.report_size();
    }

    /// Counts a use.
    fn touch(&mut self, name: Name) -> Option<&Entry> {
        let entry = self.entries.get_mut(&name)?;
        if entry.last_use != self.uses {
            let by_use = &mut self.by_use[entry.class as usize];
            by_use.remove(&entry.last_use);
            self.uses += 1;
            entry.last_use = self.uses;
            by_use.insert(self.uses, name);
        }
        Some(entry)
    }

    /// Returns whether the script is new, or new in its class. It is not evicted to make room for itself.
    fn insert(&mut self, name: Name, class: Class, source: &[u8], compiled: Option<Arc<Script>>) -> bool {
        let is_change = self.entries.get(&name).is_none_or(|known| known.class < class);
        if !is_change && compiled.is_none() {
            return false;
        }
        let is_unsent = self.unsent.contains(&name);
        let mut entry = match self.remove(name) {
            Some(known) => Entry { compiled: compiled.or(known.compiled), ..known },
            None => Entry { source: Bytes::copy_from_slice(source), compiled, class, last_use: 0, change: 0 },
        };
        if is_change {
            self.position.change += 1;
            entry.change = self.position.change;
            entry.class = class;
        }
        let class = entry.class as usize;
        self.bytes[class] += entry.bytes();
        while self.bytes[class] > BYTES_MAX[class]
            && let Some((_, oldest)) = self.by_use[class].pop_first()
        {
            self.remove(oldest);
        }
        self.uses += 1;
        entry.last_use = self.uses;
        self.by_use[class].insert(entry.last_use, name);
        self.by_change.insert(entry.change, name);
        self.entries.insert(name, entry);
        if is_unsent {
            self.unsent.insert(name);
        }
        self.report_size();
        is_change
    }

    fn remove(&mut self, name: Name) -> Option<Entry> {
        let entry = self.entries.remove(&name)?;
        self.by_use[entry.class as usize].remove(&entry.last_use);
        self.bytes[entry.class as usize] -= entry.bytes();
        self.by_change.remove(&entry.change);
        self.unsent.remove(&name);
        Some(entry)
    }

    /// The first of the named scripts, and the position of the last one that fits.
    fn update_of(&self, names: impl Iterator<Item = Name>) -> Update {
        let mut update = Update::default();
        let mut bytes = 0;
        for name in names {
            let Some(entry) = self.entries.get(&name) else { continue };
            if bytes >= UPDATE_BYTES {
                update.has_more = true;
                break;
            }
            bytes += ENTRY_BYTES + entry.source.len();
            let user = name.0;
            update.generations.insert(user, self.generation(user));
            update.scripts.push(SharedScript { user, class: entry.class, source: entry.source.clone() });
            update.position = Position { run: self.position.run, change: entry.change };
        }
        update
    }

    fn report_size(&self) {
        metrics::gauge!("kv_server_redis_script_cache_bytes").set(self.bytes.iter().sum::<usize>() as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a script of user 1, which takes 200 KB.
    fn add(cache: &Cache, number: u32, class: Class) -> Digest {
        let source = format!("return {number}, '{}'", "x".repeat(100_000)).into_bytes();
        let name = digest(&source);
        cache.compiled((1, name), class, Some(&source[..])).unwrap();
        name
    }

    fn pull(to: &Cache, from: &Cache, mut position: Position) -> Position {
        loop {
            let update = from.changes_after(position);
            to.merge(&update, WhenFull::Skip);
            position = update.position;
            if !update.has_more {
                return position;
            }
        }
    }

    #[test]
    fn least_recently_used_script_of_a_class_is_evicted_and_users_are_apart() {
        let cache = Cache::new(1);
        let loaded = add(&cache, 0, Class::Loaded);
        let called = add(&cache, 1, Class::Evaluated);
        cache.compiled((1, called), Class::Loaded, None).unwrap();
        let evaluated: Vec<Digest> = (2..32).map(|number| add(&cache, number, Class::Evaluated)).collect();
        assert_eq!(cache.class_of(1, evaluated[0]), None);
        assert_eq!(cache.class_of(1, loaded), Some(Class::Loaded));
        for number in 32..200 {
            add(&cache, number, Class::Loaded);
            cache.compiled((1, called), Class::Loaded, None).unwrap();
        }
        assert_eq!(cache.class_of(1, loaded), None);
        assert!(cache.state.lock().bytes.iter().sum::<usize>() <= 32 << 20);
        assert_eq!(cache.class_of(2, called), None);
        cache.flush(2).unwrap();
        assert!(cache.class_of(1, called).is_some());
        cache.flush(1).unwrap();
        let state = cache.state.lock();
        assert_eq!((state.bytes, state.by_change.len(), state.unsent.len()), ([0, 0], 0, 0));
    }

    #[test]
    fn late_push_undoes_neither_a_flush_nor_a_later_load() {
        let first = Cache::new(1);
        let second = Cache::new(2);
        let name = add(&second, 0, Class::Loaded);
        let late_load = second.select(1, &[name]);
        first.flush(1).unwrap();
        let late_flush = first.select(1, &[]);
        first.merge(&late_load, WhenFull::Evict);
        assert_eq!(first.class_of(1, name), None);

        // Before a load, the node learns of the flush that it has missed.
        second.merge(&first.select(1, &[]), WhenFull::Evict);
        add(&second, 0, Class::Loaded);
        second.merge(&late_flush, WhenFull::Evict);
        first.merge(&second.select(1, &[name]), WhenFull::Evict);
        assert_eq!(first.class_of(1, name), Some(Class::Loaded));
    }

    #[test]
    fn pulls_copy_every_script_and_undo_no_flush() {
        let first = Cache::new(1);
        let second = Cache::new(2);
        let old: Vec<Digest> = (0..8).map(|number| add(&first, number, Class::Loaded)).collect();
        let position = pull(&second, &first, Position { run: 9, change: 99 });
        assert!(old.iter().all(|name| second.compiled((1, *name), Class::Loaded, None).is_ok()));
        pull(&first, &second, Position::default());
        assert_eq!(first.changes_after(position), Update { position, ..Update::default() });

        first.flush(1).unwrap();
        let new = add(&first, 8, Class::Evaluated);
        pull(&first, &second, Position::default());
        pull(&second, &first, position);
        for cache in [first, second] {
            assert_eq!((cache.class_of(1, old[0]), cache.class_of(1, new)), (None, Some(Class::Evaluated)));
        }
    }
}
