//! The store of one replica of an AP (leaderless) shard.
//!
//! Any replica accepts writes, and they arrive in any order. A replica consists of a log and the rows merged from it;
//! this module owns the rows:
//!
//! ```text
//!    records of the log ──▶ merge ─────────────────────────────────────┐
//!      (ApRecord)             │  the newer entry of each key wins      │ one batch, atomic
//!                                                                      ▼
//!                              ┌─────────────────────────────────────────────────────┐
//!    reads ──▶ entry, scan ───▶│ data     rows, tombstones among them                │
//!    repair ─▶ digests ───────▶│ meta     state: merged │ vector │ highest │ peers   │
//!    peers ──▶ hints ─────────▶│          hint keys                                  │
//!                              └─────────────────────────────────────────────────────┘
//! ```
//!
//! **Write path.** The coordinator assigns a version and a dot and logs an [`ApRecord`]; the other replicas log the
//! same bytes. Durable records are merged here in log order: [`Entry::merge`] resolves the stored entry against the
//! incoming one, and the dot joins the version vector. Replicas that merged the same records in any order hold the same
//! rows.
//!
//! **Crash recovery.** The engine returns to its last flush, where rows and state agree because they are written in one
//! batch. The log is replayed from `merged + 1`. It must retain everything after [`ApShard::flushed`], which also
//! covers writes that peers have not acknowledged.
//!
//! **Concurrency.** One writer holds a lock; readers do not take it. A batch is visible in the rows shortly before the
//! state is updated, so there are two version vectors:
//!
//! - [`ApShard::vector`] is published *after* its rows. Fetch it *before* a read, and the read sees all that it covers.
//! - [`ApShard::seen`] is published *before* its rows. Fetch it *after* a read, and it covers all that was read.
//!
//! **Invariant.** The vector covers a dot only if that entry, or a newer one of its key, is in the rows.
//!
//! **Garbage collection.** Tombstones and expired entries stay until the replicas agree on a GC watermark above them.
//! Then they are removed, and late writes from below the watermark are ignored.

mod changelog;
mod digest;
mod hints;
mod lost_updates;
mod overflow;
#[cfg(test)]
mod proptests;
mod record;
mod restore;
mod scan;
mod state;
#[cfg(any(test, feature = "suite"))]
pub mod suite;
mod tombstone_gc;

pub use digest::{RangeDigest, ReadablePage, ScanPage};
pub use hints::{FullRepair, HINTS_MAX};
pub use lost_updates::OverwrittenWrite;
pub use record::{ApRecord, ApWrite, DurableMarks};
pub use scan::ApScan;
pub use state::{ApShardSpec, ApShardState, PeerHints};
pub use tombstone_gc::{GcProgress, NEVER};

use crate::{
    changelog::{ChangeBatch, RingSlot},
    engine::{Batch, CachedRead, ColumnFamily, Engine, KeyRange, KeyspaceCache, View},
    entry::Entry,
    error::StorageError,
    keys::{self, MetaKind},
    planted, run,
};
use bytes::Bytes;
use changelog::{LogState, PendingChanges};
use hints::PendingHints;
use kvorum_api::{KeyspaceId, MergeRule, PlacementRange, ReplicaId, ShardId, Stamp, Version, VersionVector};
use overflow::Overflow;
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

/// The most runs of dots that a vector keeps per actor. Dots beyond that count as missing until repair hands them over.
pub const RUNS_MAX: usize = 256;

/// A write that had no effect because a newer entry was already stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SupersededWrite {
    /// The write's position in its record.
    pub position: u32,
    /// The stamp of the winning entry.
    pub by: Stamp,
    /// Whether the winner was coordinated here before this write arrived, and so without having seen it.
    pub is_concurrent: bool,
}

/// A write, with the engine key and the present entry of its row.
struct RowWrite<'a> {
    write: &'a ApWrite,
    key: Bytes,
    stored: Option<Entry>,
}

/// The result of a non-blocking lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApLookup {
    /// The entry as stored, if there is one.
    Known(Option<Entry>),
    /// The lookup needs disk I/O: retry with [`ApShard::entry`] on the blocking pool.
    WouldBlock,
}

impl ApLookup {
    fn of(found: CachedRead) -> Result<Self, StorageError> {
        match found {
            CachedRead::Known(stored) => Ok(ApLookup::Known(stored.map(Entry::decode).transpose()?)),
            CachedRead::WouldBlock => Ok(ApLookup::WouldBlock),
        }
    }
}

/// The in-memory state published to readers.
#[derive(Clone, Debug)]
struct PublishedState {
    merged: u64,
    vector: Arc<VersionVector>,
    /// Like `vector`, but includes the batch being written.
    seen: Arc<VersionVector>,
    logged: Arc<VersionVector>,
    highest: Stamp,
    marks: DurableMarks,
    gc_due: Stamp,
}

impl PublishedState {
    fn of(state: ApShardState) -> Self {
        let ApShardState { merged, vector, logged, highest, marks, gc_due, lost_updates: _, hints: _ } = state;
        PublishedState { merged, seen: vector.clone(), vector, logged, highest, marks, gc_due }
    }
}

/// One replica of a leaderless shard on this node.
pub struct ApShard {
    spec: ApShardSpec,
    engine: Arc<dyn Engine>,
    /// The writer lock.
    writer: Mutex<LogState>,
    ring: RingSlot,
    row_cache: Arc<KeyspaceCache>,
    published: RwLock<PublishedState>,
    hints: Mutex<BTreeMap<ReplicaId, PendingHints>>,
    overflow: Mutex<Overflow>,
    /// The lowest GC watermark at which an entry merged since the current sweep began can be collected.
    gc_due_since_sweep: Mutex<Stamp>,
    /// The limit of hints per peer.
    hints_max: u64,
    /// Persisted with the next batch.
    lost_updates: AtomicU64,
    overwritten: Mutex<Vec<OverwrittenWrite>>,
    is_removed: AtomicBool,
}

impl ApShard {
    /// Opens a shard from its stored state.
    ///
    /// # Errors
    /// An engine error or an unknown format.
    ///
    /// # Panics
    /// If the shard or keyspace id is the reserved maximum, or if the stored shard with this id has a different spec.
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
            overflow: Mutex::new(Overflow::after_open(&state)),
            published: RwLock::new(PublishedState::of(state)),
            hints: Mutex::new(hints),
            hints_max,
            is_removed: AtomicBool::new(false),
        }))
    }

    #[must_use]
    pub fn spec(&self) -> &ApShardSpec {
        &self.spec
    }

    /// Merges consecutive log records and writes them in one batch with the state. The records must be durable in the
    /// log. Returns the superseded writes of each record.
    ///
    /// # Errors
    /// An engine error, or `Installing`. Nothing is merged then.
    ///
    /// # Panics
    /// If a record is out of order or writes outside the shard's range. Check [`ApRecord::is_within`] before logging
    /// it.
    pub fn merge(&self, records: &[(u64, ApRecord)]) -> Result<Vec<Vec<SupersededWrite>>, StorageError> {
        self.merge_ingesting(records, false)
    }

    /// As [`ApShard::merge`]. If `may_ingest`, a single record whose writes are a run can become a table file.
    ///
    /// # Errors
    /// As [`ApShard::merge`].
    ///
    /// # Panics
    /// As [`ApShard::merge`].
    pub fn merge_ingesting(
        &self,
        records: &[(u64, ApRecord)],
        may_ingest: bool,
    ) -> Result<Vec<Vec<SupersededWrite>>, StorageError> {
        let mut log = self.begin_write()?;
        if records.is_empty() {
            return Ok(Vec::new());
        }
        for ((index, _), expected) in records.iter().zip(self.merged() + 1..) {
            assert_eq!(*index, expected, "a log is merged in order and without a gap");
        }
        let run = match records {
            [(_, record)] if may_ingest => record.run(),
            _ => None,
        };
        let is_ingesting = run.is_some_and(|run| run.can_be_ingested(&*self.engine, self.spec.keyspace));
        self.merge_onto(&mut log, Batch::new(), NEVER, records, is_ingesting)
    }

    /// Merges records on top of the edits in `batch`, whose rows can be collected from `gc_due` on.
    fn merge_onto(
        &self,
        log: &mut LogState,
        mut batch: Batch,
        mut gc_due: Stamp,
        records: &[(u64, ApRecord)],
        is_ingesting: bool,
    ) -> Result<Vec<Vec<SupersededWrite>>, StorageError> {
        let mut superseded = Vec::with_capacity(records.len());
        let mut state = self.state();
        let mut pending = (log.is_stored() || self.ring.get().is_some()).then(PendingChanges::default);
        let vector = Arc::make_mut(&mut state.vector);
        for (index, record) in records {
            assert!(record.is_within(&self.spec.range), "a record writes into its own shard");
            let mut losers = Vec::new();
            for (write, position) in record.writes.iter().zip(0..) {
                let pending = pending.as_mut().map(|pending| (pending, record.principal(position).map(|name| &**name)));
                let key = keys::data_key(self.spec.keyspace, &write.key);
                let stored = if is_ingesting { None } else { self.stored_entry(&batch, &key)? };
                let row = RowWrite { write, key, stored };
                if let Some(by) = self.merge_write(&mut batch, row, state.marks.gc_watermark, &mut gc_due, pending) {
                    let is_new = write.entry.dot().is_some_and(|dot| !vector.has(dot));
                    let is_concurrent = is_new && by.actor.node == self.spec.node;
                    losers.push(SupersededWrite { position, by: by.stamp, is_concurrent });
                }
                state.highest = state.highest.max(write.entry.last_write().stamp);
            }
            if record.marks.has_crdt_watermark() && !state.marks.has_crdt_watermark() {
                // Older builds did not track deleted CRDT values, so a sweep must look for them.
                gc_due = Stamp(0);
            }
            // A record's marks apply from the next record on, not to its own writes.
            state.marks.join(record.marks);
            state.highest = state.highest.max(record.marks.floor);
            superseded.push(losers);
            record.add_dots_to(vector);
            if record.first.is_some_and(|first| first.actor.node == self.spec.node) {
                record.add_dots_to(Arc::make_mut(&mut state.logged));
            } else if !record.covered.is_empty() {
                // Runs of this node that every replica has retired need no more hints.
                Arc::make_mut(&mut state.logged).join(&record.covered.retired_of(self.spec.node));
            }
            state.merged = *index;
        }
        log.note_overflow(vector);
        if vector.is_full(RUNS_MAX) {
            self.overflow.lock().trim(vector, state.merged, state.hints.keys().copied());
        }
        // Update a copy, which is adopted only if the engine accepts the batch.
        let appended = pending.map(|pending| {
            let mut after = log.clone();
            (after.append(&mut batch, self.spec.shard, pending, vector), after)
        });
        let (changes, log_after) = appended.unzip();
        state.gc_due = state.gc_due.min(gc_due);
        self.publish_seen(&state);
        self.write_with_changes(batch, state, changes, is_ingesting)?;
        self.overflow.lock().end_if_covered(&self.vector());
        if let Some(after) = log_after {
            *log = after;
        }
        let mut since_sweep = self.gc_due_since_sweep.lock();
        *since_sweep = gc_due.min(*since_sweep);
        Ok(superseded)
    }

    /// The entry under an engine key, as it is once `batch` is written.
    fn stored_entry(&self, batch: &Batch, key: &[u8]) -> Result<Option<Entry>, StorageError> {
        let stored = match batch.get(ColumnFamily::Data, key) {
            Some(batched) => batched.cloned(),
            None => self.engine.get(ColumnFamily::Data, key)?,
        };
        stored.map(Entry::decode).transpose()
    }

    /// Merges one write into the batch, where later writes see it. Returns the stored entry's version if that one wins.
    /// Lowers `gc_due` for the result: two CRDT states with values can merge into one without.
    fn merge_write(
        &self,
        batch: &mut Batch,
        RowWrite { write, key, stored }: RowWrite<'_>,
        gc_watermark: Stamp,
        gc_due: &mut Stamp,
        pending: Option<(&mut PendingChanges, Option<&str>)>,
    ) -> Option<Version> {
        let old = pending.as_ref().and_then(|_| stored.clone());
        let entry = match stored {
            Some(_) if planted!("last-come-wins") => write.entry.clone(),
            Some(stored) => {
                let version = stored.version;
                let digest = stored.digest();
                if planted!("tie-left-open") && version.stamp == write.entry.version.stamp {
                    return None;
                }
                self.record_overwritten(&stored, &write.entry);
                let winner = stored.merge(write.entry.clone());
                if winner.digest() == digest {
                    // A CRDT write never loses: its effect was merged already. A touch has no value to lose.
                    let is_put_or_delete = write.entry.rule == MergeRule::Lww && write.entry.touch.is_none();
                    let is_superseded = is_put_or_delete && version != write.entry.version;
                    return is_superseded.then_some(version);
                }
                winner
            }
            // The key was deleted or expired, and then garbage-collected. A later touch does not bring it back.
            None if write.entry.version.stamp <= gc_watermark => return None,
            None => write.entry.clone(),
        };
        *gc_due = entry.gc_due().min(*gc_due);
        if let Some(due) = entry.resets_due() {
            *gc_due = due.min(*gc_due);
        }
        batch.put(ColumnFamily::Data, key, entry.encode());
        if let Some((pending, principal)) = pending {
            pending.push(&write.key, old, &entry, principal);
        }
        None
    }

    /// The replica's state, including its hints per peer. No I/O.
    #[must_use]
    pub fn state(&self) -> ApShardState {
        let PublishedState { merged, vector, seen: _, logged, highest, marks, gc_due } = self.published.read().clone();
        let hints = self.hints.lock().iter().map(|(replica, pending)| (*replica, pending.peer_hints)).collect();
        let lost_updates = self.lost_updates.load(Ordering::Relaxed);
        ApShardState { merged, vector, logged, highest, marks, gc_due, lost_updates, hints }
    }

    /// The index of the last merged log record; 0 = none.
    #[must_use]
    pub fn merged(&self) -> u64 {
        self.published.read().merged
    }

    /// The version vector of the rows: an entry read *after* this call is at least as new. No I/O.
    #[must_use]
    pub fn vector(&self) -> Arc<VersionVector> {
        self.published.read().vector.clone()
    }

    /// Whether `vector` is precise. It may cover less than is stored if it has reached its limit of runs or a full
    /// repair is pending.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        let needs_repair = self.hints.lock().values().any(|pending| pending.peer_hints.needs_full_repair);
        !needs_repair && self.overflow.lock().is_empty() && !self.published.read().vector.is_full(RUNS_MAX)
    }

    /// A version vector that covers every entry read *before* this call. No I/O.
    #[must_use]
    pub fn seen(&self) -> Arc<VersionVector> {
        self.published.read().seen.clone()
    }

    /// The highest stamp of any merged entry, including those read before this call. A write with a higher stamp wins
    /// over all of them. No I/O.
    #[must_use]
    pub fn highest(&self) -> Stamp {
        self.published.read().highest
    }

    /// The replica's durable protocol state. No I/O.
    #[must_use]
    pub fn marks(&self) -> DurableMarks {
        self.published.read().marks
    }

    /// The stored entry of a key, even if it is a tombstone or expired. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, `Refused` for a key of another shard, or `Installing`.
    pub fn entry(&self, key: &[u8]) -> Result<Option<Entry>, StorageError> {
        let stored = self.engine.read_row(&self.data_key(key)?, &self.row_cache)?;
        self.require_present()?;
        stored.map(Entry::decode).transpose()
    }

    /// Like `entry`, but without disk I/O.
    ///
    /// # Errors
    /// As [`ApShard::entry`].
    pub fn entry_cached(&self, key: &[u8]) -> Result<ApLookup, StorageError> {
        let found = self.engine.read_row_cached(&self.data_key(key)?, &self.row_cache)?;
        self.require_present()?;
        ApLookup::of(found)
    }

    /// `entry_cached` for several keys, in order. All rows are located and prefetched before any is decoded, so that
    /// the cache misses overlap.
    ///
    /// # Errors
    /// As [`ApShard::entry`].
    pub fn entries_cached(&self, keys: &[Bytes]) -> Result<Vec<ApLookup>, StorageError> {
        for key in keys.iter() {
            self.require_own(key)?;
        }
        let mut buffer = Vec::new();
        let found =
            self.engine.read_rows_cached(&keys::data_keys(&mut buffer, self.spec.keyspace, keys), &self.row_cache)?;
        self.require_present()?;
        found.iter().for_each(CachedRead::prefetch);
        let mut entries = Vec::with_capacity(found.len());
        for found in found {
            entries.push(ApLookup::of(found)?);
        }
        Ok(entries)
    }

    /// The last log record that recovery would not need: merged, and acknowledged by or hinted for every peer, as of
    /// the last flush. The log must be kept from the next record on. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error or an unknown format.
    pub fn flushed(&self) -> Result<u64, StorageError> {
        let row = self.engine.get_persisted(ColumnFamily::Meta, &keys::meta_key(MetaKind::ApState, self.spec.shard))?;
        let Some(row) = row else { return Ok(0) };
        let (_, state) = state::decode(self.spec.shard, row)?;
        if planted!("hinted-log-purged") {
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

    /// Deletes all of the shard's data; durable with the engine's next flush. Idempotent, also after a crash. From the
    /// start of the call this handle always returns `Installing`; a shard opened afterwards is empty.
    ///
    /// # Errors
    /// An engine error; retry.
    pub fn remove(&self) -> Result<(), StorageError> {
        let _writer = self.writer.lock();
        self.is_removed.store(true, Ordering::SeqCst);
        if let Some(ring) = self.ring.get() {
            ring.close();
        }
        let mut batch = Batch::new();
        let rows = (ColumnFamily::Data, self.rows(&PlacementRange::all()));
        for (column, range) in std::iter::once(rows).chain(keys::own_ranges(self.spec.shard)) {
            batch.delete_range(column, range.start, range.end.expect("the last shard and keyspace are reserved"));
        }
        self.engine.write(&batch)
    }

    /// Publishes `seen` and `highest` for rows that are about to be written, before they can be read.
    fn publish_seen(&self, state: &ApShardState) {
        let mut published = self.published.write();
        published.seen = state.vector.clone();
        published.highest = state.highest;
    }

    fn encode_state(&self, state: &ApShardState) -> Bytes {
        let with_repairs = self.overflow.lock().as_full_repairs(state);
        state::encode(&self.spec, with_repairs.as_ref().unwrap_or(state))
    }

    /// Writes a batch together with the state, then publishes the state.
    fn write(&self, batch: Batch, state: ApShardState) -> Result<(), StorageError> {
        self.write_with_changes(batch, state, None, false)
    }

    fn write_with_changes(
        &self,
        mut batch: Batch,
        state: ApShardState,
        changes: Option<ChangeBatch>,
        is_ingesting: bool,
    ) -> Result<(), StorageError> {
        batch.put(ColumnFamily::Meta, keys::meta_key(MetaKind::ApState, self.spec.shard), self.encode_state(&state));
        run::write(&*self.engine, batch, is_ingesting)?;
        if let Some(changes) = changes
            && let Some(ring) = self.ring.get()
        {
            ring.push(changes);
        }
        *self.published.write() = PublishedState::of(state);
        Ok(())
    }

    fn begin_write(&self) -> Result<MutexGuard<'_, LogState>, StorageError> {
        let writer = self.writer.lock();
        self.require_present().map(|()| writer)
    }

    /// Call after a read: a row that is missing because the shard is being removed must not be reported as absent.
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
            false => Err(StorageError::Refused(format!("the key is outside shard {}", self.spec.shard))),
        }
    }

    /// The engine keys of the part of `range` that the shard owns.
    fn rows(&self, range: &PlacementRange) -> KeyRange {
        keys::data_range(self.spec.keyspace, &self.spec.range.intersection(range))
    }
}
