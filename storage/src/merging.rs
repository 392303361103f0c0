//! # Merging: the door to the data of a shard without a leader
//!
//! Any replica of such a shard takes writes, and they meet in any order. One replica is a log and the rows it makes of
//! it; this file is the door to the rows, and behind it:
//!
//! ```text
//!    records of the log ──▶ merge ─────────────────────────────────────┐
//!      (merge: their bytes)   │  the newer entry of each key wins      │ one batch, atomic
//!                                                                      ▼
//!                              ┌─────────────────────────────────────────────────────┐
//!    reads ──▶ entry, scan ───▶│ data     rows, tombstones among them                │
//!    walks ──▶ portions ──────▶│ meta     state: merged │ vector │ highest │ debts   │
//!    peers ──▶ debts ─────────▶│          dirty keys                                 │
//!                              └─────────────────────────────────────────────────────┘
//! ```
//!
//! **The story of one write.** The coordinator gives it a version and a dot and logs a [`Merge`], whose bytes go to the
//! other replicas and into their logs. What is durable in a log is merged here, in its order: of the entry held and the
//! entry that comes, [`Entry::merge`] keeps the newer one, and the dot joins the vector. Replicas that have merged the
//! same records in any order hold the same rows.
//!
//! **What a crash leaves.** The engine goes back to its last flush, and there rows and state agree, because they were
//! one batch. The log is merged again from `merged + 1` on; it must still have everything beyond
//! [`MergingShard::flushed`], which also waits for what others have not confirmed.
//!
//! **Who may be here at once.** One writer under a lock, any number of readers beside it. A batch is visible in the
//! rows a moment before the state says so, and therefore there are two vectors:
//!
//! - [`MergingShard::vector`] was published *after* its rows. Who looks at it *before* reading finds all it covers.
//! - [`MergingShard::seen`] was published *before* its rows. Who looks at it *after* reading has a vector that covers
//!   what was read.
//!
//! **Invariant.** The vector covers a dot only if the entry, or a newer one of its key, is in the rows (004).
//!
//! **What is forgotten.** Tombstones and expired entries stay until the replicas have agreed on a floor above them
//! (`floor`); then they go, and what comes late from below it is not taken.
//!
//! **Deliberately absent.** The log, clocks, other nodes, levels.

mod changelog;
mod debts;
mod floor;
mod merge;
mod portions;
#[cfg(test)]
mod properties;
mod replaced;
mod scan;
mod state;
#[cfg(any(test, feature = "suite"))]
pub mod suite;

pub use debts::{DIRTY_KEYS_MAX, Walk};
pub use floor::{NEVER, Swept};
pub use merge::{Marks, Merge, MergeWrite};
pub use portions::{Portion, Stretch};
pub use replaced::Replaced;
pub use scan::MergingScan;
pub use state::{Debt, MergingSpec, MergingState};

use crate::{
    changelog::{ChangeBatch, RingSlot},
    engine::{Batch, Cached, Column, Engine, KeyRange, KeyspaceCache, View},
    entry::Entry,
    error::StorageError,
    keys::{self, MetaKind},
    planted,
};
use bytes::Bytes;
use changelog::{LogState, PendingChanges};
use debts::Owing;
use kvorum_api::{KeyspaceId, MergeRule, PlacementRange, ReplicaId, ShardId, Stamp, Vector, Version};
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

/// How many runs of an actor's dots a vector keeps. Who misses more than that lacks them until it is handed over.
pub const RUNS_MAX: usize = 256;

/// A write that changed nothing, because an entry that wins was there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Beaten {
    /// Its place in its record.
    pub place: u32,
    /// The stamp of the entry that wins.
    pub by: Stamp,
    /// Whether that one was coordinated here before this one came by: whoever wrote it had not seen this one.
    pub is_unseen: bool,
}

/// What a lookup that must not wait found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergedLookup {
    /// The entry as stored, if there is one.
    Known(Option<Entry>),
    /// The disk would have to be asked: ask again on the blocking pool, with [`MergingShard::entry`].
    WouldBlock,
}

impl MergedLookup {
    fn of(found: Cached) -> Result<Self, StorageError> {
        match found {
            Cached::Known(stored) => Ok(MergedLookup::Known(stored.map(Entry::decode).transpose()?)),
            Cached::WouldBlock => Ok(MergedLookup::WouldBlock),
        }
    }
}

/// Where the rows stand.
#[derive(Clone, Debug)]
struct Standing {
    merged: u64,
    vector: Arc<Vector>,
    /// The vector of the batch that is being written, or the same.
    seen: Arc<Vector>,
    logged: Arc<Vector>,
    highest: Stamp,
    marks: Marks,
    due: Stamp,
}

impl Standing {
    fn of(state: MergingState) -> Self {
        let MergingState { merged, vector, logged, highest, marks, due, lost_updates: _, debts: _ } = state;
        Standing { merged, seen: vector.clone(), vector, logged, highest, marks, due }
    }
}

/// One replica of a leaderless shard on this node.
pub struct MergingShard {
    spec: MergingSpec,
    engine: Arc<dyn Engine>,
    /// Held by whoever changes rows.
    writer: Mutex<LogState>,
    ring: RingSlot,
    row_cache: Arc<KeyspaceCache>,
    standing: RwLock<Standing>,
    debts: Mutex<BTreeMap<ReplicaId, Owing>>,
    /// The lowest floor at which something may go that came since the last sweep began.
    due_meanwhile: Mutex<Stamp>,
    /// How many keys are noted for one replica.
    dirty_keys_max: u64,
    /// Rides along with the next batch.
    lost_updates: AtomicU64,
    replaced: Mutex<Vec<Replaced>>,
    is_removed: AtomicBool,
}

impl MergingShard {
    /// Opens a shard as the engine holds it.
    ///
    /// # Errors
    /// The engine's, or a format this build does not know.
    ///
    /// # Panics
    /// If the shard or the keyspace has the last number, which is reserved, or if the engine holds another shard of
    /// this number.
    pub fn open(engine: Arc<dyn Engine>, spec: MergingSpec) -> Result<Arc<Self>, StorageError> {
        Self::open_with(engine, spec, DIRTY_KEYS_MAX)
    }

    fn open_with(engine: Arc<dyn Engine>, spec: MergingSpec, dirty_keys_max: u64) -> Result<Arc<Self>, StorageError> {
        let is_numbered = spec.shard < ShardId(u64::MAX) && spec.keyspace < KeyspaceId(u32::MAX);
        assert!(is_numbered, "the last shard and the last keyspace are reserved");
        let row = engine.get(Column::Meta, &keys::meta_key(MetaKind::Merging, spec.shard))?;
        let state = match row.map(|row| state::decode(spec.shard, row)).transpose()? {
            Some((stored, state)) => {
                assert_eq!(stored, spec, "a leaderless shard keeps its keyspace and its range");
                state
            }
            None => MergingState::default(),
        };
        let debts = state.debts.iter().map(|(replica, debt)| (*replica, Owing::new(*debt, state.merged))).collect();
        Ok(Arc::new(MergingShard {
            writer: Mutex::new(LogState::load(&*engine, spec.shard, &state.vector)?),
            ring: RingSlot::default(),
            row_cache: engine.row_cache().map(|cache| cache.keyspace(spec.keyspace)).unwrap_or_default(),
            spec,
            engine,
            due_meanwhile: Mutex::new(state.due),
            lost_updates: AtomicU64::new(state.lost_updates),
            replaced: Mutex::default(),
            standing: RwLock::new(Standing::of(state)),
            debts: Mutex::new(debts),
            dirty_keys_max,
            is_removed: AtomicBool::new(false),
        }))
    }

    /// What it is.
    #[must_use]
    pub fn spec(&self) -> &MergingSpec {
        &self.spec
    }

    /// Merges records of the log, in order and without a gap, as one batch with the state. Only what is durable in the
    /// log may come here. Gives the writes of each record that were beaten.
    ///
    /// # Errors
    /// The engine's, or `Installing`. Nothing was merged then.
    ///
    /// # Panics
    /// If a record is not the next one, or writes beyond the range of the shard: who logs one has asked
    /// [`Merge::is_within`].
    pub fn merge(&self, records: &[(u64, Merge)]) -> Result<Vec<Vec<Beaten>>, StorageError> {
        let mut log = self.begin_write()?;
        if records.is_empty() {
            return Ok(Vec::new());
        }
        let mut beaten = Vec::with_capacity(records.len());
        let mut state = self.state();
        let (mut batch, mut due) = (Batch::new(), NEVER);
        let mut pending = (log.is_stored() || self.ring.get().is_some()).then(PendingChanges::default);
        let vector = Arc::make_mut(&mut state.vector);
        for (index, record) in records {
            assert_eq!(*index, state.merged + 1, "a log is merged in order and without a gap");
            assert!(record.is_within(&self.spec.range), "a record writes into its own shard");
            let mut losers = Vec::new();
            for (write, place) in record.writes.iter().zip(0..) {
                if let Some(by) = self.merge_write(&mut batch, write, state.marks.floor, pending.as_mut())? {
                    let is_new = write.entry.dot().is_some_and(|dot| !vector.has(dot));
                    let is_unseen = is_new && by.actor.node == self.spec.node;
                    losers.push(Beaten { place, by: by.stamp, is_unseen });
                }
                state.highest = state.highest.max(write.entry.version.stamp);
                if write.entry.version.stamp > state.marks.floor {
                    due = due.min(write.entry.due());
                }
            }
            // What it binds to counts from the next record on: its own writes are what it is about.
            state.marks.join(record.marks);
            beaten.push(losers);
            record.cover(vector);
            if record.first.is_some_and(|first| first.actor.node == self.spec.node) {
                record.cover(Arc::make_mut(&mut state.logged));
            } else if !record.covered.is_empty() {
                // Of lives that have ended for everybody nothing is owed to anybody.
                Arc::make_mut(&mut state.logged).join(&record.covered.ended_of(self.spec.node));
            }
            state.merged = *index;
        }
        log.note_overflow(vector);
        vector.trim(RUNS_MAX);
        // On a copy, which counts only if the engine takes the batch.
        let appended = pending.map(|pending| {
            let mut after = log.clone();
            (after.append(&mut batch, self.spec.shard, pending, vector), after)
        });
        let (changes, log_after) = appended.unzip();
        state.due = state.due.min(due);
        self.announce(&state);
        self.write_with_changes(batch, state, changes)?;
        if let Some(after) = log_after {
            *log = after;
        }
        let mut meanwhile = self.due_meanwhile.lock();
        *meanwhile = due.min(*meanwhile);
        Ok(beaten)
    }

    /// Puts an entry unless the one that is there wins: then gives its version. Later writes of a batch see the
    /// earlier ones.
    fn merge_write(
        &self,
        batch: &mut Batch,
        write: &MergeWrite,
        floor: Stamp,
        pending: Option<&mut PendingChanges>,
    ) -> Result<Option<Version>, StorageError> {
        let key = keys::data_key(self.spec.keyspace, &write.key);
        let held = match batch.get(Column::Data, &key) {
            Some(drafted) => drafted.cloned(),
            None => self.engine.get(Column::Data, &key)?,
        };
        let held = held.map(Entry::decode).transpose()?;
        let old = pending.as_ref().and_then(|_| held.clone());
        let entry = match held {
            Some(_) if planted!("bug-last-come-wins") => write.entry.clone(),
            Some(held) => {
                let (version, imprint) = (held.version, held.imprint());
                if planted!("bug-tie-left-open") && version.stamp == write.entry.version.stamp {
                    return Ok(None);
                }
                self.note_replaced(&held, &write.entry);
                let winner = held.merge(write.entry.clone());
                if winner.imprint() == imprint {
                    // Where writes are joined none is ever beaten: what it says was here before it came.
                    let is_beaten = write.entry.rule == MergeRule::Lww && version != write.entry.version;
                    return Ok(is_beaten.then_some(version));
                }
                winner
            }
            // It was deleted, or expired, and that was forgotten.
            None if write.entry.version.stamp <= floor => return Ok(None),
            None => write.entry.clone(),
        };
        batch.put(Column::Data, key, entry.encode());
        if let Some(pending) = pending {
            pending.push(&write.key, old, &entry);
        }
        Ok(None)
    }

    /// Where it stands and what it owes; from memory.
    #[must_use]
    pub fn state(&self) -> MergingState {
        let Standing { merged, vector, seen: _, logged, highest, marks, due } = self.standing.read().clone();
        let debts = self.debts.lock().iter().map(|(replica, owing)| (*replica, owing.debt)).collect();
        let lost_updates = self.lost_updates.load(Ordering::Relaxed);
        MergingState { merged, vector, logged, highest, marks, due, lost_updates, debts }
    }

    /// The last record of the log that was merged; 0 = none.
    #[must_use]
    pub fn merged(&self) -> u64 {
        self.standing.read().merged
    }

    /// What the rows cover: an entry read *after* this call is at least as new. From memory.
    #[must_use]
    pub fn vector(&self) -> Arc<Vector> {
        self.standing.read().vector.clone()
    }

    /// Whether that vector says all that it could: one with as many gaps as are kept may cover less than there is. Who
    /// is to be compared with another replica may as well.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        let is_compared = self.debts.lock().values().any(|owing| owing.debt.needs_walk);
        !is_compared && !self.standing.read().vector.is_full(RUNS_MAX)
    }

    /// What the rows may show: covers every entry that was read *before* this call. From memory.
    #[must_use]
    pub fn seen(&self) -> Arc<Vector> {
        self.standing.read().seen.clone()
    }

    /// The highest stamp of any entry that came by, those that were read before this call among them: whoever writes
    /// above it wins over all of them. From memory.
    #[must_use]
    pub fn highest(&self) -> Stamp {
        self.standing.read().highest
    }

    /// What it has bound itself to. From memory.
    #[must_use]
    pub fn marks(&self) -> Marks {
        self.standing.read().marks
    }

    /// The entry of a key as stored, be it a tombstone or expired. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, `Refused` for a key of another shard, or `Installing`.
    pub fn entry(&self, key: &[u8]) -> Result<Option<Entry>, StorageError> {
        let stored = self.engine.read_row(&self.data_key(key)?, &self.row_cache)?;
        self.require_present()?;
        stored.map(Entry::decode).transpose()
    }

    /// The same without waiting for the disk.
    ///
    /// # Errors
    /// As [`MergingShard::entry`].
    pub fn entry_cached(&self, key: &[u8]) -> Result<MergedLookup, StorageError> {
        let found = self.engine.read_row_cached(&self.data_key(key)?, &self.row_cache)?;
        self.require_present()?;
        MergedLookup::of(found)
    }

    /// The same for several keys, in their order. All are found before the first one is read: rows lie anywhere in
    /// memory, and so it is waited for several of them at a time.
    ///
    /// # Errors
    /// As [`MergingShard::entry`].
    pub fn entries_cached(&self, keys: &[Bytes]) -> Result<Vec<MergedLookup>, StorageError> {
        keys.iter().try_for_each(|key| self.require_own(key))?;
        let mut room = Vec::new();
        let found =
            self.engine.read_rows_cached(&keys::data_keys(&mut room, self.spec.keyspace, keys), &self.row_cache)?;
        self.require_present()?;
        found.iter().for_each(Cached::fetch);
        let mut entries = Vec::with_capacity(found.len());
        for found in found {
            entries.push(MergedLookup::of(found)?);
        }
        Ok(entries)
    }

    /// The last record of the log that a crash now would not need again: merged, and settled with every other replica,
    /// as of the last flush. The log is kept from the next one on. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, or a format this build does not know.
    pub fn flushed(&self) -> Result<u64, StorageError> {
        let row = self.engine.get_persisted(Column::Meta, &keys::meta_key(MetaKind::Merging, self.spec.shard))?;
        let Some(row) = row else { return Ok(0) };
        let (_, state) = state::decode(self.spec.shard, row)?;
        if planted!("bug-owed-log-purged") {
            return Ok(state.merged);
        }
        let debts = self.debts.lock();
        let unwritten = debts.iter().filter(|(replica, _)| !state.debts.contains_key(replica));
        let settled = state.debts.values().map(|debt| debt.settled).chain(unwritten.map(|(_, owing)| owing.began));
        Ok(settled.fold(state.merged, u64::min))
    }

    /// Removes everything of the shard from the engine, durably with the engine's next flush. Repeating it is harmless,
    /// also after a crash that interrupted it. From the moment it begins, the shard answers `Installing` for ever; one
    /// that is opened afterwards is pristine.
    ///
    /// # Errors
    /// The engine's: then it is to be repeated.
    pub fn remove(&self) -> Result<(), StorageError> {
        let _writer = self.writer.lock();
        self.is_removed.store(true, Ordering::SeqCst);
        self.ring.get().iter().for_each(|ring| ring.close());
        let mut batch = Batch::new();
        let rows = (Column::Data, self.rows(&PlacementRange::all()));
        for (column, range) in std::iter::once(rows).chain(keys::own_ranges(self.spec.shard)) {
            batch.delete_range(column, range.start, range.end.expect("the last shard and keyspace are reserved"));
        }
        self.engine.write(&batch)
    }

    /// Shows what rows that are about to be written may show: before anybody can read them.
    fn announce(&self, state: &MergingState) {
        let mut standing = self.standing.write();
        standing.seen = state.vector.clone();
        standing.highest = state.highest;
    }

    /// Writes a batch with the state that goes with it, and shows the state after the rows.
    fn write(&self, batch: Batch, state: MergingState) -> Result<(), StorageError> {
        self.write_with_changes(batch, state, None)
    }

    fn write_with_changes(
        &self,
        mut batch: Batch,
        state: MergingState,
        changes: Option<ChangeBatch>,
    ) -> Result<(), StorageError> {
        batch.put(Column::Meta, keys::meta_key(MetaKind::Merging, self.spec.shard), state::encode(&self.spec, &state));
        self.engine.take(batch)?;
        if let Some(changes) = changes
            && let Some(ring) = self.ring.get()
        {
            ring.push(changes);
        }
        *self.standing.write() = Standing::of(state);
        Ok(())
    }

    fn begin_write(&self) -> Result<MutexGuard<'_, LogState>, StorageError> {
        let writer = self.writer.lock();
        self.require_present().map(|()| writer)
    }

    /// Looked at after reading: what is gone because the shard is being removed is no answer.
    fn require_present(&self) -> Result<(), StorageError> {
        if self.is_removed.load(Ordering::SeqCst) { Err(StorageError::Installing) } else { Ok(()) }
    }

    fn view(&self) -> Result<Arc<dyn View>, StorageError> {
        let view = self.engine.view();
        self.require_present().map(|()| view)
    }

    fn data_key(&self, key: &[u8]) -> Result<Bytes, StorageError> {
        self.require_own(key)?;
        Ok(keys::data_key(self.spec.keyspace, key))
    }

    fn require_own(&self, key: &[u8]) -> Result<(), StorageError> {
        match self.spec.range.contains(key) {
            true => Ok(()),
            false => Err(StorageError::Refused(format!("the key is not one of shard {}", self.spec.shard))),
        }
    }

    /// The rows of a range, as far as it is the shard's own.
    fn rows(&self, range: &PlacementRange) -> KeyRange {
        keys::data_range(self.spec.keyspace, &self.spec.range.intersection(range))
    }
}
