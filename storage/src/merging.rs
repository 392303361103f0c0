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
//! **The story of one write.** The coordinator gives it a version and a dot and logs a [`ApRecord`], whose bytes go to the
//! other replicas and into their logs. What is durable in a log is merged here, in its order: of the entry held and the
//! entry that comes, [`Entry::merge`] keeps the newer one, and the dot joins the vector. Replicas that have merged the
//! same records in any order hold the same rows.
//!
//! **What a crash leaves.** The engine goes back to its last flush, and there rows and state agree, because they were
//! one batch. The log is merged again from `merged + 1` on; it must still have everything beyond
//! [`ApShard::flushed`], which also waits for what others have not confirmed.
//!
//! **Who may be here at once.** One writer under a lock, any number of readers beside it. A batch is visible in the
//! rows a moment before the state says so, and therefore there are two vectors:
//!
//! - [`ApShard::vector`] was published *after* its rows. Who looks at it *before* reading finds all it covers.
//! - [`ApShard::seen`] was published *before* its rows. Who looks at it *after* reading has a vector that covers
//!   what was read.
//!
//! **Invariant.** The vector covers a dot only if the entry, or a newer one of its key, is in the rows (004).
//!
//! **What is forgotten.** Tombstones and expired entries stay until the replicas have agreed on a floor above them
//! (`gc_watermark`); then they go, and what comes late from below it is not taken.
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

pub use debts::{FullRepair, HINTS_MAX};
pub use floor::{GcProgress, NEVER};
pub use merge::{ApRecord, ApWrite, DurableMarks};
pub use portions::{RangeDigest, ScanPage};
pub use replaced::OverwrittenWrite;
pub use scan::ApScan;
pub use state::{ApShardSpec, ApShardState, PeerHints};

use crate::{
    changelog::{ChangeBatch, RingSlot},
    engine::{Batch, Cached, ColumnFamily, Engine, KeyRange, KeyspaceCache, View},
    entry::Entry,
    error::StorageError,
    keys::{self, MetaKind},
    planted,
};
use bytes::Bytes;
use changelog::{LogState, PendingChanges};
use debts::PendingHints;
use kvorum_api::{KeyspaceId, MergeRule, PlacementRange, ReplicaId, ShardId, Stamp, Version, VersionVector};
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
pub struct Superseded {
    /// Its place in its record.
    pub position: u32,
    /// The stamp of the entry that wins.
    pub by: Stamp,
    /// Whether that one was coordinated here before this one came by: whoever wrote it had not seen this one.
    pub is_concurrent: bool,
}

/// What a lookup that must not wait found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApLookup {
    /// The entry as stored, if there is one.
    Known(Option<Entry>),
    /// The disk would have to be asked: ask again on the blocking pool, with [`ApShard::entry`].
    WouldBlock,
}

impl ApLookup {
    fn of(found: Cached) -> Result<Self, StorageError> {
        match found {
            Cached::Known(stored) => Ok(ApLookup::Known(stored.map(Entry::decode).transpose()?)),
            Cached::WouldBlock => Ok(ApLookup::WouldBlock),
        }
    }
}

/// Where the rows stand.
#[derive(Clone, Debug)]
struct Published {
    merged: u64,
    vector: Arc<VersionVector>,
    /// The vector of the batch that is being written, or the same.
    seen: Arc<VersionVector>,
    logged: Arc<VersionVector>,
    highest: Stamp,
    marks: DurableMarks,
    gc_due: Stamp,
}

impl Published {
    fn of(state: ApShardState) -> Self {
        let ApShardState { merged, vector, logged, highest, marks, gc_due, lost_updates: _, hints: _ } = state;
        Published { merged, seen: vector.clone(), vector, logged, highest, marks, gc_due }
    }
}

/// One replica of a leaderless shard on this node.
pub struct ApShard {
    spec: ApShardSpec,
    engine: Arc<dyn Engine>,
    /// Held by whoever changes rows.
    writer: Mutex<LogState>,
    ring: RingSlot,
    row_cache: Arc<KeyspaceCache>,
    published: RwLock<Published>,
    hints: Mutex<BTreeMap<ReplicaId, PendingHints>>,
    /// The lowest floor at which something may go that came since the last sweep began.
    gc_due_since_sweep: Mutex<Stamp>,
    /// How many keys are noted for one replica.
    hints_max: u64,
    /// Rides along with the next batch.
    lost_updates: AtomicU64,
    overwritten: Mutex<Vec<OverwrittenWrite>>,
    is_removed: AtomicBool,
}

impl ApShard {
    /// Opens a shard as the engine holds it.
    ///
    /// # Errors
    /// The engine's, or a format this build does not know.
    ///
    /// # Panics
    /// If the shard or the keyspace has the last number, which is reserved, or if the engine holds another shard of
    /// this number.
    pub fn open(engine: Arc<dyn Engine>, spec: ApShardSpec) -> Result<Arc<Self>, StorageError> {
        Self::open_with(engine, spec, HINTS_MAX)
    }

    fn open_with(engine: Arc<dyn Engine>, spec: ApShardSpec, hints_max: u64) -> Result<Arc<Self>, StorageError> {
        let is_numbered = spec.shard < ShardId(u64::MAX) && spec.keyspace < KeyspaceId(u32::MAX);
        assert!(is_numbered, "the last shard and the last keyspace are reserved");
        let row = engine.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::ApState, spec.shard))?;
        let state = match row.map(|row| state::decode(spec.shard, row)).transpose()? {
            Some((stored, state)) => {
                assert_eq!(stored, spec, "a leaderless shard keeps its keyspace and its range");
                state
            }
            None => ApShardState::default(),
        };
        let hints =
            state.hints.iter().map(|(replica, peer)| (*replica, PendingHints::new(*peer, state.merged))).collect();
        Ok(Arc::new(ApShard {
            writer: Mutex::new(LogState::load(&*engine, spec.shard, &state.vector)?),
            ring: RingSlot::default(),
            row_cache: engine.row_cache().map(|cache| cache.keyspace(spec.keyspace)).unwrap_or_default(),
            spec,
            engine,
            gc_due_since_sweep: Mutex::new(state.gc_due),
            lost_updates: AtomicU64::new(state.lost_updates),
            overwritten: Mutex::default(),
            published: RwLock::new(Published::of(state)),
            hints: Mutex::new(hints),
            hints_max,
            is_removed: AtomicBool::new(false),
        }))
    }

    /// What it is.
    #[must_use]
    pub fn spec(&self) -> &ApShardSpec {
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
    /// [`ApRecord::is_within`].
    pub fn merge(&self, records: &[(u64, ApRecord)]) -> Result<Vec<Vec<Superseded>>, StorageError> {
        let mut log = self.begin_write()?;
        if records.is_empty() {
            return Ok(Vec::new());
        }
        let mut superseded = Vec::with_capacity(records.len());
        let mut state = self.state();
        let (mut batch, mut gc_due) = (Batch::new(), NEVER);
        let mut pending = (log.is_stored() || self.ring.get().is_some()).then(PendingChanges::default);
        let vector = Arc::make_mut(&mut state.vector);
        for (index, record) in records {
            assert_eq!(*index, state.merged + 1, "a log is merged in order and without a gap");
            assert!(record.is_within(&self.spec.range), "a record writes into its own shard");
            let mut losers = Vec::new();
            for (write, position) in record.writes.iter().zip(0..) {
                if let Some(by) = self.merge_write(&mut batch, write, state.marks.gc_watermark, pending.as_mut())? {
                    let is_new = write.entry.dot().is_some_and(|dot| !vector.has(dot));
                    let is_concurrent = is_new && by.actor.node == self.spec.node;
                    losers.push(Superseded { position, by: by.stamp, is_concurrent });
                }
                state.highest = state.highest.max(write.entry.version.stamp);
                if write.entry.version.stamp > state.marks.gc_watermark {
                    gc_due = gc_due.min(write.entry.gc_due());
                }
            }
            // What it binds to counts from the next record on: its own writes are what it is about.
            state.marks.join(record.marks);
            superseded.push(losers);
            record.add_dots_to(vector);
            if record.first.is_some_and(|first| first.actor.node == self.spec.node) {
                record.add_dots_to(Arc::make_mut(&mut state.logged));
            } else if !record.covered.is_empty() {
                // Of lives that have ended for everybody nothing is owed to anybody.
                Arc::make_mut(&mut state.logged).join(&record.covered.retired_of(self.spec.node));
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
        state.gc_due = state.gc_due.min(gc_due);
        self.publish_seen(&state);
        self.write_with_changes(batch, state, changes)?;
        if let Some(after) = log_after {
            *log = after;
        }
        let mut since_sweep = self.gc_due_since_sweep.lock();
        *since_sweep = gc_due.min(*since_sweep);
        Ok(superseded)
    }

    /// Puts an entry unless the one that is there wins: then gives its version. Later writes of a batch see the
    /// earlier ones.
    fn merge_write(
        &self,
        batch: &mut Batch,
        write: &ApWrite,
        gc_watermark: Stamp,
        pending: Option<&mut PendingChanges>,
    ) -> Result<Option<Version>, StorageError> {
        let key = keys::data_key(self.spec.keyspace, &write.key);
        let stored = match batch.get(ColumnFamily::Data, &key) {
            Some(batched) => batched.cloned(),
            None => self.engine.get(ColumnFamily::Data, &key)?,
        };
        let stored = stored.map(Entry::decode).transpose()?;
        let old = pending.as_ref().and_then(|_| stored.clone());
        let entry = match stored {
            Some(_) if planted!("bug-last-come-wins") => write.entry.clone(),
            Some(stored) => {
                let (version, digest) = (stored.version, stored.digest());
                if planted!("bug-tie-left-open") && version.stamp == write.entry.version.stamp {
                    return Ok(None);
                }
                self.record_overwritten(&stored, &write.entry);
                let winner = stored.merge(write.entry.clone());
                if winner.digest() == digest {
                    // Where writes are joined none is ever beaten: what it says was here before it came.
                    let is_superseded = write.entry.rule == MergeRule::Lww && version != write.entry.version;
                    return Ok(is_superseded.then_some(version));
                }
                winner
            }
            // It was deleted, or expired, and that was forgotten.
            None if write.entry.version.stamp <= gc_watermark => return Ok(None),
            None => write.entry.clone(),
        };
        batch.put(ColumnFamily::Data, key, entry.encode());
        if let Some(pending) = pending {
            pending.push(&write.key, old, &entry);
        }
        Ok(None)
    }

    /// Where it stands and what it owes; from memory.
    #[must_use]
    pub fn state(&self) -> ApShardState {
        let Published { merged, vector, seen: _, logged, highest, marks, gc_due } = self.published.read().clone();
        let hints = self.hints.lock().iter().map(|(replica, pending)| (*replica, pending.peer_hints)).collect();
        let lost_updates = self.lost_updates.load(Ordering::Relaxed);
        ApShardState { merged, vector, logged, highest, marks, gc_due, lost_updates, hints }
    }

    /// The last record of the log that was merged; 0 = none.
    #[must_use]
    pub fn merged(&self) -> u64 {
        self.published.read().merged
    }

    /// What the rows cover: an entry read *after* this call is at least as new. From memory.
    #[must_use]
    pub fn vector(&self) -> Arc<VersionVector> {
        self.published.read().vector.clone()
    }

    /// Whether that vector says all that it could: one with as many gaps as are kept may cover less than there is. Who
    /// is to be compared with another replica may as well.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        let needs_repair = self.hints.lock().values().any(|pending| pending.peer_hints.needs_full_repair);
        !needs_repair && !self.published.read().vector.is_full(RUNS_MAX)
    }

    /// What the rows may show: covers every entry that was read *before* this call. From memory.
    #[must_use]
    pub fn seen(&self) -> Arc<VersionVector> {
        self.published.read().seen.clone()
    }

    /// The highest stamp of any entry that came by, those that were read before this call among them: whoever writes
    /// above it wins over all of them. From memory.
    #[must_use]
    pub fn highest(&self) -> Stamp {
        self.published.read().highest
    }

    /// What it has bound itself to. From memory.
    #[must_use]
    pub fn marks(&self) -> DurableMarks {
        self.published.read().marks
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
    /// As [`ApShard::entry`].
    pub fn entry_cached(&self, key: &[u8]) -> Result<ApLookup, StorageError> {
        let found = self.engine.read_row_cached(&self.data_key(key)?, &self.row_cache)?;
        self.require_present()?;
        ApLookup::of(found)
    }

    /// The same for several keys, in their order. All are found before the first one is read: rows lie anywhere in
    /// memory, and so it is waited for several of them at a time.
    ///
    /// # Errors
    /// As [`ApShard::entry`].
    pub fn entries_cached(&self, keys: &[Bytes]) -> Result<Vec<ApLookup>, StorageError> {
        keys.iter().try_for_each(|key| self.require_own(key))?;
        let mut buffer = Vec::new();
        let found =
            self.engine.read_rows_cached(&keys::data_keys(&mut buffer, self.spec.keyspace, keys), &self.row_cache)?;
        self.require_present()?;
        found.iter().for_each(Cached::prefetch);
        let mut entries = Vec::with_capacity(found.len());
        for found in found {
            entries.push(ApLookup::of(found)?);
        }
        Ok(entries)
    }

    /// The last record of the log that a crash now would not need again: merged, and settled with every other replica,
    /// as of the last flush. The log is kept from the next one on. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, or a format this build does not know.
    pub fn flushed(&self) -> Result<u64, StorageError> {
        let row = self.engine.get_persisted(ColumnFamily::Meta, &keys::meta_key(MetaKind::ApState, self.spec.shard))?;
        let Some(row) = row else { return Ok(0) };
        let (_, state) = state::decode(self.spec.shard, row)?;
        if planted!("bug-owed-log-purged") {
            return Ok(state.merged);
        }
        let hints = self.hints.lock();
        let unwritten = hints.iter().filter(|(replica, _)| !state.hints.contains_key(replica));
        let acked = state
            .hints
            .values()
            .map(|peer| peer.acked_index)
            .chain(unwritten.map(|(_, pending)| pending.initial_acked_index));
        Ok(acked.fold(state.merged, u64::min))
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
        let rows = (ColumnFamily::Data, self.rows(&PlacementRange::all()));
        for (column, range) in std::iter::once(rows).chain(keys::own_ranges(self.spec.shard)) {
            batch.delete_range(column, range.start, range.end.expect("the last shard and keyspace are reserved"));
        }
        self.engine.write(&batch)
    }

    /// Shows what rows that are about to be written may show: before anybody can read them.
    fn publish_seen(&self, state: &ApShardState) {
        let mut published = self.published.write();
        published.seen = state.vector.clone();
        published.highest = state.highest;
    }

    /// Writes a batch with the state that goes with it, and shows the state after the rows.
    fn write(&self, batch: Batch, state: ApShardState) -> Result<(), StorageError> {
        self.write_with_changes(batch, state, None)
    }

    fn write_with_changes(
        &self,
        mut batch: Batch,
        state: ApShardState,
        changes: Option<ChangeBatch>,
    ) -> Result<(), StorageError> {
        batch.put(
            ColumnFamily::Meta,
            keys::meta_key(MetaKind::ApState, self.spec.shard),
            state::encode(&self.spec, &state),
        );
        self.engine.write_consuming(batch)?;
        if let Some(changes) = changes
            && let Some(ring) = self.ring.get()
        {
            ring.push(changes);
        }
        *self.published.write() = Published::of(state);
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
