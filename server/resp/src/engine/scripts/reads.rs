//! What one attempt at a script has fetched, and whether that was one state of the database.

use crate::{
    Server,
    engine::{
        evaluation::{Evaluation, run_pure},
        large_reads::{are_few_and_small, fetch_heads},
        leaderless::ONE_DATABASE,
        table::{Command, Handler},
        transaction::{fetch_each, needs_cp},
    },
    reply::{ELEMENT_BYTES, Error, REPLY_BYTES_MAX, REPLY_TOO_LARGE, Result},
    store::{Store, level_of_deletes},
    view::{Entries, Fetch, Fetched, Key, Listing, View, can_exist},
};
use bytes::Bytes;
use kvorum_api::{
    Mode, ReadLevel,
    limits::{LARGE_TXN_OPERATIONS_MAX, TXN_BYTES_MAX},
};
use kvorum_server_core::{
    access::{Caller, Need},
    frontend::{KeyRange, MultiGetRequest, RequestHeader, convert::from_proto},
    services::txn::{Step, check_count},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    slice,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::runtime::Handle;

/// What a script's thread reads before it leaves a fetch to its supervisor, which checks the limits.
const LOCAL_BYTES_MAX: usize = 1 << 20;
/// Until a script has read this much, it also gets the values of a few keys whose heads would do. That saves a fetch
/// where `GET` follows `EXISTS`.
const SPARE_BYTES_MAX: usize = 1 << 20;
/// Values of this size fit in one transaction, however many they are.
const SMALL_VALUE_BYTES_MAX: usize = TXN_BYTES_MAX / LARGE_TXN_OPERATIONS_MAX;

const READ_TOO_MUCH: Error = Error::fixed("a script may read at most 64 MiB: read fewer values");

pub struct Reads {
    /// The mode that the script was planned for. It may use no keyspace of another.
    pub mode: Mode,
    pub fetched: Fetched,
    /// The keys and prefixes that were asked for. `fetched` also has the entries that came with a listing.
    wanted: BTreeSet<Fetch>,
    /// Whether all of it was read at one point in time.
    is_snapshot: bool,
    /// Whether rows that this node leads are read without a read round.
    may_be_local: bool,
    /// Whether a row was read without a read round, and so may be stale.
    has_local: bool,
    bytes: usize,
}

/// Lets one run read the rows that this node leads on its own thread. Handing each key to the supervisor would cost far
/// more than reading it.
pub struct LocalReader {
    server: Arc<Server>,
    caller: Arc<Caller>,
    runtime: Handle,
    /// What [`Reads`] does not have yet, and its size.
    unreported: Mutex<(Entries, usize)>,
    /// What [`Reads`] had when the run began, and the values that this reader has read since.
    bytes: AtomicUsize,
}

impl LocalReader {
    /// Reads one key on the calling thread, and blocks meanwhile. Returns `None` if the supervisor must fetch the rows
    /// instead, which also reports any error.
    pub fn read(&self, wanted: &[Fetch]) -> Option<Fetched> {
        let (first, rest) = wanted.split_first()?;
        let key = match first {
            Fetch::Key(key) => key,
            Fetch::Head(key) if self.bytes.load(Ordering::Relaxed) < SPARE_BYTES_MAX => key,
            Fetch::Head(_) | Fetch::Prefix(_) => return None,
        };
        if rest.iter().any(|other| other != first)
            || self.unreported.lock().1 > LOCAL_BYTES_MAX
            || !self.server.can_read_locally(&BTreeSet::from([key.clone()]))
        {
            return None;
        }
        let header = RequestHeader::of(&self.server.databases[key.0]);
        let request = MultiGetRequest { header, keys: slice::from_ref(&key.1), level: Some(ReadLevel::Local) };
        let reply = self.runtime.block_on(Box::pin(self.server.frontend.get_many(&self.caller, request)));
        let entry = reply.ok()?.entries.pop()?;
        let value_bytes = entry.as_ref().map_or(0, |entry| entry.value.len());
        self.bytes.fetch_add(value_bytes, Ordering::Relaxed);
        let mut unreported = self.unreported.lock();
        unreported.1 += ELEMENT_BYTES + key.1.len() + value_bytes;
        unreported.0.insert(key.clone(), entry.clone());
        Some(Fetched { entries: Entries::from([(key.clone(), entry)]), ..Fetched::default() })
    }
}

/// The keys that commands are likely to read: the `KEYS` of scripts, and what the others read first.
pub async fn likely_keys(store: &Store, db: usize, commands: &[Command], mode: Mode) -> Result<BTreeSet<Key>> {
    let nothing = Entries::new();
    let mut view = View::new(db, &store.numbering, store.now_ms(), &nothing);
    let mut databases = BTreeSet::new();
    let mut keys = BTreeSet::new();
    for command in commands {
        if command.spec.is_eval() {
            databases.insert(view.db);
            keys.extend(command.spec.keys_in(&command.args).map(|key| (view.db, key.clone())));
        } else if !matches!(command.spec.handler, Handler::Script(_)) {
            run_pure(&mut view, command);
        }
    }
    for db in databases {
        read_level(store, db, mode).await?;
    }
    // Keys that the caller may not read are not prefetched. A script may only write such a key, or use it as a pattern,
    // and must not be denied for a read that it never makes.
    let authorizer = store.caller.authorizer()?;
    keys.retain(|(db, key)| can_exist(key) && authorizer.allows(Need::read(&store.server.databases[*db], key)));
    keys.extend(view.reads);
    Ok(keys)
}

/// The level at which a script reads a database; `None` for the keyspace's own.
async fn read_level(store: &Store, db: usize, mode: Mode) -> Result<Option<ReadLevel>> {
    let keyspace = store.keyspace(db).await?;
    match (mode, keyspace.row.mode) {
        (Mode::Cp, Mode::Cp) => Ok(Some(ReadLevel::Linearizable)),
        (Mode::Ap, Mode::Ap) => Ok(level_of_deletes(&keyspace)),
        (Mode::Cp, Mode::Ap) => Err(needs_cp("a script", &keyspace.row.name)),
        (Mode::Ap, Mode::Cp) => Err(ONE_DATABASE),
    }
}

fn bytes_of(fetched: &Fetched) -> usize {
    let rows = fetched.entries.iter().chain(&fetched.heads);
    rows.map(|((_, key), entry)| key.len() + entry.as_ref().map_or(0, |entry| entry.value.len())).sum()
}

impl Reads {
    pub fn new(mode: Mode, may_be_local: bool) -> Reads {
        Reads {
            mode,
            fetched: Fetched::default(),
            wanted: BTreeSet::new(),
            is_snapshot: false,
            may_be_local: may_be_local && mode == Mode::Cp,
            has_local: false,
            bytes: 0,
        }
    }

    pub fn local_reader(&self, store: &Store) -> Option<Arc<LocalReader>> {
        if !self.may_be_local {
            return None;
        }
        let server = store.server.clone();
        let caller = store.new_caller();
        let bytes = AtomicUsize::new(self.bytes);
        Some(Arc::new(LocalReader { server, caller, runtime: Handle::current(), unreported: Mutex::default(), bytes }))
    }

    /// Adds what a run has read by itself. This must precede any use of its events.
    pub fn add_local(&mut self, reader: &LocalReader) {
        let (entries, bytes) = std::mem::take(&mut *reader.unreported.lock());
        self.bytes += bytes - ELEMENT_BYTES * entries.len();
        self.has_local |= !entries.is_empty();
        self.wanted.extend(entries.keys().cloned().map(Fetch::Key));
        self.fetched.extend(Fetched { entries, ..Fetched::default() });
    }

    pub fn check_limits(&self) -> Result<()> {
        check_count(self.wanted.len())?;
        if self.bytes > REPLY_BYTES_MAX {
            return Err(READ_TOO_MUCH);
        }
        Ok(())
    }

    /// Fetches the keys that are likely to be read. If their values are too large, it fetches only their heads, since
    /// the scripts may only delete them.
    pub async fn prefetch(&mut self, store: &mut Store, keys: BTreeSet<Key>) -> Result<()> {
        match self.fetch(store, keys.iter().cloned().map(Fetch::Key).collect(), None).await {
            Err(error) if error == READ_TOO_MUCH || error == REPLY_TOO_LARGE => {}
            result => return result.map(drop),
        }
        self.bytes = 0;
        self.fetch(store, keys.into_iter().map(Fetch::Head).collect(), None).await.map(drop)
    }

    /// Fetches more, and returns what was added. `None` if a key has changed since its head was fetched, so that the
    /// scripts must start again.
    pub async fn fetch(
        &mut self,
        store: &mut Store,
        wanted: Vec<Fetch>,
        reservation: Option<Bytes>,
    ) -> Result<Option<Fetched>> {
        let databases: BTreeSet<usize> = wanted.iter().map(|fetch| fetch.key().0).collect();
        let mut keys = BTreeSet::new();
        let mut heads = BTreeSet::new();
        let mut prefixes = Vec::new();
        for fetch in wanted {
            match fetch {
                Fetch::Key(key) => drop(keys.insert(key)),
                Fetch::Head(key) => drop(heads.insert(key)),
                prefix @ Fetch::Prefix(_) => prefixes.push(prefix),
            }
        }
        self.wanted.extend(keys.iter().chain(&heads).cloned().map(Fetch::Key));
        self.wanted.extend(prefixes.iter().cloned());
        check_count(self.wanted.len())?;
        self.is_snapshot = self.wanted.len() <= 1;
        if self.bytes < SPARE_BYTES_MAX && are_few_and_small(store, &heads) {
            keys.append(&mut heads);
        }
        let mut level = None;
        for db in databases {
            level = read_level(store, db, self.mode).await?;
        }
        if self.mode == Mode::Ap && !prefixes.is_empty() {
            return Err(Error::fixed(
                "KEYS in a script needs consensus: call it outside, or select a database that is CP",
            ));
        }
        let is_local = self.may_be_local && store.server.can_read_locally(if keys.is_empty() { &heads } else { &keys });
        if is_local {
            level = Some(ReadLevel::Local);
        }
        let entries = fetch_each(store, keys, level).await.map_err(Error::without_effect)?;
        let mut more = Fetched { entries, ..Fetched::default() };
        for (key, head) in Box::pin(fetch_heads(store, heads, level)).await.map_err(Error::without_effect)? {
            more.add_head(key, head);
        }
        if !prefixes.is_empty() {
            more.extend(read_together(store, prefixes, reservation.as_ref()).await?);
        }
        self.bytes += bytes_of(&more);
        self.check_limits()?;
        self.has_local |= is_local;
        let old = &self.fetched;
        let is_outdated = |key: &Key| old.heads.contains_key(key) && old.version_of(key) != more.version_of(key);
        let has_outdated = more.entries.keys().any(is_outdated);
        self.fetched.extend(more.clone());
        Ok(if has_outdated { None } else { Some(more) })
    }

    /// What the scripts have seen, for their commit. That needs only the version of a head.
    pub fn into_fetched(self) -> Fetched {
        let mut fetched = self.fetched;
        fetched.entries.append(&mut fetched.heads);
        fetched
    }

    /// Whether the result of a run is valid without a commit that checks its reads. `None` if the run has failed.
    pub fn is_consistent(&self, evaluation: Option<&Evaluation>) -> bool {
        let has_one_read = evaluation.is_some_and(|it| it.reads.len() <= 1) && self.fetched.listings.is_empty();
        !self.has_local && (self.is_snapshot || has_one_read)
    }

    /// Reads everything again, at one point in time. Returns whether it was unchanged.
    pub async fn confirm(&mut self, store: &mut Store, reservation: Option<&Bytes>) -> Result<bool> {
        let wanted = self.wanted.iter().map(|fetch| self.to_confirm(fetch)).collect();
        let mut snapshot = read_together(store, wanted, reservation).await?;
        let old = std::mem::take(&mut self.fetched);
        let is_unchanged = self.wanted.iter().all(|fetch| match fetch {
            Fetch::Key(key) | Fetch::Head(key) => old.version_of(key) == snapshot.version_of(key),
            Fetch::Prefix(prefix) => {
                old.listings.get(prefix).is_none_or(|it| it.fingerprint == snapshot.listings[prefix].fingerprint)
            }
        });
        // A value that the snapshot has left out is kept if its version is the same.
        for (key, entry) in old.entries {
            if snapshot.heads.contains_key(&key) && snapshot.version_of(&key) == entry.as_ref().map(|it| it.version) {
                snapshot.heads.remove(&key);
                snapshot.entries.insert(key, entry);
            }
        }
        // The values that have changed are dropped, and must not count again when they are fetched again.
        self.bytes = bytes_of(&snapshot);
        self.fetched = snapshot;
        self.is_snapshot = true;
        self.has_local = false;
        Ok(is_unchanged)
    }

    /// The read that confirms an earlier one. It leaves out large values if together they exceed a transaction.
    fn to_confirm(&self, fetch: &Fetch) -> Fetch {
        let Fetch::Key(key) = fetch else { return fetch.clone() };
        let is_head = match self.fetched.entries.get(key) {
            Some(Some(entry)) => self.bytes > TXN_BYTES_MAX && entry.value.len() > SMALL_VALUE_BYTES_MAX,
            Some(None) => false,
            None => true,
        };
        if is_head { Fetch::Head(key.clone()) } else { fetch.clone() }
    }

    /// Forgets what a failed fetch has asked for, which no script has seen.
    pub fn drop_unanswered(&mut self) {
        self.wanted.retain(|fetch| match fetch {
            Fetch::Key(key) | Fetch::Head(key) => {
                self.fetched.entries.contains_key(key) || self.fetched.heads.contains_key(key)
            }
            Fetch::Prefix(prefix) => self.fetched.listings.contains_key(prefix),
        });
        self.is_snapshot |= self.wanted.len() <= 1;
    }
}

/// Reads at one point in time. Only a read of prefixes alone leaves its reservation in place.
async fn read_together(store: &mut Store, wanted: Vec<Fetch>, reservation: Option<&Bytes>) -> Result<Fetched> {
    let mut operations = Vec::with_capacity(wanted.len());
    for fetch in &wanted {
        operations.push(match fetch.clone() {
            Fetch::Key((db, key)) => store.operation(db, Step::Get(key)),
            Fetch::Head((db, key)) => store.operation(db, Step::Head(key)),
            Fetch::Prefix((db, key)) => store.operation(db, Step::Scan { range: KeyRange::of_prefix(key), limit: 0 }),
        });
    }
    let reply = store.read_in_transaction(operations, reservation).await.map_err(Error::without_effect)?;
    let mut fetched = Fetched::default();
    for (fetch, result) in wanted.into_iter().zip(reply.results) {
        match fetch {
            Fetch::Key(key) => drop(fetched.entries.insert(key, result.entry.map(from_proto::entry))),
            Fetch::Head(key) => fetched.add_head(key, result.entry.map(from_proto::entry)),
            Fetch::Prefix((db, prefix)) => {
                let mut keys = Vec::with_capacity(result.entries.len());
                for entry in result.entries {
                    keys.push(entry.key.clone());
                    let key = (db, entry.key.clone());
                    fetched.heads.remove(&key);
                    fetched.entries.insert(key, Some(from_proto::entry(entry)));
                }
                let fingerprint = result.range_check.unwrap_or_default().fingerprint;
                fetched.listings.insert((db, prefix), Listing { keys, fingerprint });
            }
        }
    }
    Ok(fetched)
}
