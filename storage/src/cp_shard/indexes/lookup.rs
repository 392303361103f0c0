//! Index lookups: the rows that may have one of some terms, in placement order.
//!
//! A few rows of terms that were not just written are read as a get is: without a write-back of the buffer, and
//! validated as with a seqlock. Otherwise one engine view is pinned.
//!
//! An index holds only the present. A row that had a term at an earlier moment either still has it or has changed
//! since, so a lookup in the past adds the changed keys to those of the index, and reads them all at that moment.
//!
//! **Invariant.** All rows are from one log position or moment, and include every live row with one of the terms.
//! Others appear only through a collision of hashes, or because they have changed since the moment.

use crate::{
    cp_shard::{CpShard, PastView, Row, ScanRange, ShardSpec},
    engine::{ColumnFamily, Cursor, Direction, View},
    entry::Entry,
    error::StorageError,
    index::{
        IndexRefusal,
        state::{Definition, IndexState, Stage},
    },
    keys,
};
use bytes::Bytes;
use kvorum_api::{LogPosition, PlacementRange, ShardId};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

/// The most terms, and the most rows, that are read without pinning a view.
const UNPINNED_ROWS_MAX: usize = 64;
const UNPINNED_BYTES_MAX: usize = 1 << 20;

/// How often such a read is tried while batches overlap it.
const UNPINNED_ATTEMPTS: usize = 3;

/// A changed key is taken to cost as much as scanning this many rows.
const ROWS_PER_CHANGE: u64 = 4;

/// The changes that a lookup in the past accepts in the smallest shard, and in the largest.
const CHANGES_MIN: u64 = 4_096;
const CHANGES_MAX: u64 = 65_536;

/// The candidate rows of a lookup.
pub struct IndexScan {
    position: Option<LogPosition>,
    /// Rows that were read already.
    rows: VecDeque<Row>,
    rest: Option<PinnedRows>,
}

impl IndexScan {
    /// The applied position of all its rows.
    #[must_use]
    pub fn position(&self) -> Option<LogPosition> {
        self.position
    }

    /// The next rows, up to `bytes_max` and `rows_max` but at least one; empty at the end. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error.
    pub fn next(&mut self, bytes_max: usize, rows_max: usize) -> Result<Vec<Row>, StorageError> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        while rows.is_empty() || rows.len() < rows_max {
            let Some(row) = self.next_row()? else { break };
            bytes += row.bytes();
            if bytes > bytes_max && !rows.is_empty() {
                self.rows.push_front(row);
                break;
            }
            rows.push(row);
        }
        Ok(rows)
    }

    /// Skips the rows that come before `range`, which is what remains of the lookup's range. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error.
    pub fn seek(&mut self, range: &ScanRange) -> Result<(), StorageError> {
        let bounds = bounds_of(range);
        self.rows.retain(|row| bounds.contains(&row.key));
        match &mut self.rest {
            Some(rest) => rest.keys.seek(&*rest.view, &bounds),
            None => Ok(()),
        }
    }

    fn next_row(&mut self) -> Result<Option<Row>, StorageError> {
        if let Some(row) = self.rows.pop_front() {
            return Ok(Some(row));
        }
        let Some(rest) = &mut self.rest else { return Ok(None) };
        while let Some(key) = rest.keys.next()? {
            if let Some(row) = rest.row(key)? {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }
}

struct PinnedRows {
    view: Arc<dyn View>,
    spec: ShardSpec,
    keys: CandidateKeys,
    time: ReadTime,
}

enum ReadTime {
    Present { time_ms: u64 },
    Past(Box<PastView>),
}

impl PinnedRows {
    fn row(&self, key: Bytes) -> Result<Option<Row>, StorageError> {
        match &self.time {
            ReadTime::Present { time_ms } => {
                let stored = self.view.get(ColumnFamily::Data, &keys::data_key(self.spec.keyspace, &key))?;
                live_row(key, stored, *time_ms)
            }
            ReadTime::Past(past) => Ok(past.get(&key)?.map(|entry| Row { key, entry })),
        }
    }
}

/// One lookup in an index that is ready.
pub(crate) struct IndexLookup<'a> {
    shard: &'a CpShard,
    definition: Arc<Definition>,
    /// Sorted, each once.
    hashes: Vec<u64>,
    range: &'a ScanRange,
}

/// A merge of the keys that the index lists under each hash, and of the changed keys.
struct CandidateKeys {
    shard: ShardId,
    index: u64,
    direction: Direction,
    /// Each cursor, by its next key and its hash.
    heads: BTreeMap<(Bytes, u64), Box<dyn Cursor>>,
    /// Empty in a lookup of the present.
    changed: BTreeSet<Bytes>,
}

impl CandidateKeys {
    fn new(view: &dyn View, lookup: &IndexLookup<'_>) -> Result<Self, StorageError> {
        let mut candidates = CandidateKeys {
            shard: lookup.shard.spec.shard,
            index: lookup.definition.spec.id,
            direction: if lookup.range.reverse { Direction::Reverse } else { Direction::Forward },
            heads: BTreeMap::new(),
            changed: BTreeSet::new(),
        };
        let bounds = bounds_of(lookup.range);
        for hash in &lookup.hashes {
            candidates.open(view, *hash, &bounds)?;
        }
        Ok(candidates)
    }

    fn open(&mut self, view: &dyn View, hash: u64, bounds: &PlacementRange) -> Result<(), StorageError> {
        let range = keys::index_term_range(self.shard, self.index, hash, bounds);
        self.advance(hash, view.cursor(ColumnFamily::Meta, range, self.direction))
    }

    fn advance(&mut self, hash: u64, mut cursor: Box<dyn Cursor>) -> Result<(), StorageError> {
        if let Some((index_key, _)) = cursor.next()? {
            self.heads.insert((keys::indexed_key(&index_key), hash), cursor);
        }
        Ok(())
    }

    fn seek(&mut self, view: &dyn View, bounds: &PlacementRange) -> Result<(), StorageError> {
        self.changed.retain(|key| bounds.contains(key));
        let behind: Vec<(Bytes, u64)> = self.heads.keys().filter(|(key, _)| !bounds.contains(key)).cloned().collect();
        for head in behind {
            self.heads.remove(&head);
            self.open(view, head.1, bounds)?;
        }
        Ok(())
    }

    fn next(&mut self) -> Result<Option<Bytes>, StorageError> {
        let (head, changed) = match self.direction {
            Direction::Forward => (self.heads.first_entry(), self.changed.first()),
            Direction::Reverse => (self.heads.last_entry(), self.changed.last()),
        };
        let both = head.iter().map(|head| &head.key().0).chain(changed);
        let first = if self.direction == Direction::Forward { both.min() } else { both.max() };
        let Some(key) = first.cloned() else { return Ok(None) };
        if let Some(head) = head.filter(|head| head.key().0 == key) {
            let ((_, hash), cursor) = head.remove_entry();
            self.advance(hash, cursor)?;
        }
        self.changed.remove(&key);
        Ok(Some(key))
    }
}

fn bounds_of(range: &ScanRange) -> PlacementRange {
    PlacementRange { start: range.start.clone(), end: range.end.clone() }
}

/// The row, unless a scan at `time_ms` would hide it.
fn live_row(key: Bytes, stored: Option<Bytes>, time_ms: u64) -> Result<Option<Row>, StorageError> {
    let Some(stored) = stored else { return Ok(None) };
    let entry = Entry::decode(stored)?;
    if entry.is_deleted() || entry.is_expired_at(time_ms) {
        return Ok(None);
    }
    Ok(Some(Row { key, entry }))
}

impl<'a> IndexLookup<'a> {
    pub(crate) fn new(shard: &'a CpShard, definition: Arc<Definition>, terms: &[Bytes], range: &'a ScanRange) -> Self {
        let mut hashes: Vec<u64> = terms.iter().map(|term| definition.hash(term)).collect();
        hashes.sort_unstable();
        hashes.dedup();
        IndexLookup { shard, definition, hashes, range }
    }

    pub(crate) fn run(&self) -> Result<Option<IndexScan>, StorageError> {
        let shard = self.shard;
        for _ in 0..UNPINNED_ATTEMPTS {
            match shard.unless_installing(|| shard.between_batches(|| self.read_unpinned()))? {
                Some(Some(scan)) => return Ok(Some(scan)),
                Some(None) => break,
                // The next attempt starts right after a batch.
                None => drop(shard.writer.lock()),
            }
        }
        self.read_pinned()
    }

    /// `None` if the lookup needs a view. The result is valid only if no batch overlaps the call.
    fn read_unpinned(&self) -> Result<Option<IndexScan>, StorageError> {
        let shard = self.shard;
        {
            let indexes = shard.indexes.indexes.lock();
            let is_ready = indexes.ready(&self.definition.spec) == Some(&self.definition);
            let is_buffered = indexes.buffered.may_contain_any(&self.hashes);
            if !is_ready || is_buffered || self.hashes.len() > UNPINNED_ROWS_MAX {
                return Ok(None);
            }
        }
        let mut candidates = CandidateKeys::new(&*shard.engine.written_back_view(), self)?;
        let mut found = Vec::new();
        while let Some(key) = candidates.next()? {
            if found.len() == UNPINNED_ROWS_MAX {
                return Ok(None);
            }
            found.push(key);
        }
        let position = shard.state.read().applied.position;
        let time_ms = shard.state.read().logged_time_ms;
        let mut rows = VecDeque::with_capacity(found.len());
        let mut bytes = 0;
        for key in found {
            if bytes > UNPINNED_BYTES_MAX {
                return Ok(None);
            }
            let stored = shard.engine.read_row(&keys::data_key(shard.spec.keyspace, &key), &shard.row_cache)?;
            if let Some(row) = live_row(key, stored, time_ms)? {
                bytes += row.bytes();
                rows.push_back(row);
            }
        }
        Ok(Some(IndexScan { position, rows, rest: None }))
    }

    fn read_pinned(&self) -> Result<Option<IndexScan>, StorageError> {
        let shard = self.shard;
        let batches = shard.batches.count();
        let (view, state) = shard.pinned_rows()?;
        shard.indexes.indexes.lock().buffered.written_back(batches);
        let position = state.applied.position;
        if self.ready_state(&*view, position)?.is_none() {
            return Ok(None);
        }
        let keys = CandidateKeys::new(&*view, self)?;
        let time = ReadTime::Present { time_ms: state.logged_time_ms };
        let rest = PinnedRows { view, spec: shard.spec, keys, time };
        Ok(Some(IndexScan { position, rows: VecDeque::new(), rest: Some(rest) }))
    }

    pub(crate) fn run_at(&self, past: &PastView) -> Result<Result<IndexScan, IndexRefusal>, StorageError> {
        let view = past.view.clone();
        let position = past.position();
        let Some(state) = self.ready_state(&*view, position)? else { return Ok(Err(IndexRefusal::NotBuilt)) };
        let changes_max = (state.counts.rows / ROWS_PER_CHANGE).clamp(CHANGES_MIN, CHANGES_MAX);
        let changed = match past.changed_keys(&bounds_of(self.range), changes_max)? {
            Ok(changed) => changed,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let keys = CandidateKeys { changed, ..CandidateKeys::new(&*view, self)? };
        let rest = PinnedRows { view, spec: self.shard.spec, keys, time: ReadTime::Past(Box::new(past.clone())) };
        Ok(Ok(IndexScan { position, rows: VecDeque::new(), rest: Some(rest) }))
    }

    /// The state of the index in a view that is at `position`; `None` unless it covers the rows of that view.
    fn ready_state(&self, view: &dyn View, position: Option<LogPosition>) -> Result<Option<IndexState>, StorageError> {
        let state_key = keys::index_state_key(self.shard.spec.shard, self.definition.spec.id);
        let Some(stored) = view.get(ColumnFamily::Meta, &state_key)? else { return Ok(None) };
        let stored = IndexState::decode(stored)?;
        if stored.stage != Stage::Ready || stored.definition != self.definition || stored.position != position {
            return Ok(None);
        }
        Ok(Some(stored))
    }
}
