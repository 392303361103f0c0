//! Index lookups: the rows that may have one of some terms, in placement order.
//!
//! A few rows of terms that were not just written are read as a get is: without a write-back of the buffer, and
//! validated as with a seqlock. Otherwise one engine view is pinned.
//!
//! **Invariant.** All rows are from one log position, and include every live row with one of the terms. Others appear
//! only through a collision of hashes.

use crate::{
    cp_shard::{CpShard, Row, ScanRange, ShardSpec},
    engine::{ColumnFamily, Cursor, Direction, View},
    entry::Entry,
    error::StorageError,
    index::state::{Definition, IndexState, Stage},
    keys,
};
use bytes::Bytes;
use kvorum_api::{LogPosition, PlacementRange};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

/// The most terms, and the most rows, that are read without pinning a view.
const UNPINNED_ROWS_MAX: usize = 64;
const UNPINNED_BYTES_MAX: usize = 1 << 20;

/// How often such a read is tried while batches overlap it.
const UNPINNED_ATTEMPTS: usize = 3;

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

    fn next_row(&mut self) -> Result<Option<Row>, StorageError> {
        if let Some(row) = self.rows.pop_front() {
            return Ok(Some(row));
        }
        let Some(rest) = &mut self.rest else { return Ok(None) };
        while let Some(key) = rest.keys.next()? {
            let stored = rest.view.get(ColumnFamily::Data, &keys::data_key(rest.spec.keyspace, &key))?;
            if let Some(row) = live_row(key, stored, rest.time_ms)? {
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
    time_ms: u64,
}

/// One lookup in an index that is ready.
pub(super) struct IndexLookup<'a> {
    shard: &'a CpShard,
    definition: Arc<Definition>,
    /// Sorted, each once.
    hashes: Vec<u64>,
    range: &'a ScanRange,
}

/// A merge of the keys that the index lists under each hash.
struct CandidateKeys {
    /// Each cursor, by its next key and its hash.
    heads: BTreeMap<(Bytes, u64), Box<dyn Cursor>>,
    is_reverse: bool,
}

impl CandidateKeys {
    fn new(view: &dyn View, lookup: &IndexLookup<'_>) -> Result<Self, StorageError> {
        let ScanRange { start, end, reverse, .. } = lookup.range;
        let range = PlacementRange { start: start.clone(), end: end.clone() };
        let direction = if *reverse { Direction::Reverse } else { Direction::Forward };
        let mut candidates = CandidateKeys { heads: BTreeMap::new(), is_reverse: *reverse };
        for hash in &lookup.hashes {
            let bounds = keys::index_term_range(lookup.shard.spec.shard, lookup.definition.spec.id, *hash, &range);
            candidates.advance(*hash, view.cursor(ColumnFamily::Meta, bounds, direction))?;
        }
        Ok(candidates)
    }

    fn advance(&mut self, hash: u64, mut cursor: Box<dyn Cursor>) -> Result<(), StorageError> {
        if let Some((index_key, _)) = cursor.next()? {
            self.heads.insert((keys::indexed_key(&index_key), hash), cursor);
        }
        Ok(())
    }

    fn next(&mut self) -> Result<Option<Bytes>, StorageError> {
        let head = if self.is_reverse { self.heads.pop_last() } else { self.heads.pop_first() };
        let Some(((key, hash), cursor)) = head else { return Ok(None) };
        self.advance(hash, cursor)?;
        Ok(Some(key))
    }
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
    pub(super) fn new(shard: &'a CpShard, definition: Arc<Definition>, terms: &[Bytes], range: &'a ScanRange) -> Self {
        let mut hashes: Vec<u64> = terms.iter().map(|term| definition.hash(term)).collect();
        hashes.sort_unstable();
        hashes.dedup();
        IndexLookup { shard, definition, hashes, range }
    }

    pub(super) fn run(&self) -> Result<Option<IndexScan>, StorageError> {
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
        let state_key = keys::index_state_key(shard.spec.shard, self.definition.spec.id);
        let Some(stored) = view.get(ColumnFamily::Meta, &state_key)? else { return Ok(None) };
        let stored = IndexState::decode(stored)?;
        let position = state.applied.position;
        if stored.stage != Stage::Ready || stored.definition != self.definition || stored.position != position {
            return Ok(None);
        }
        let keys = CandidateKeys::new(&*view, self)?;
        let rest = PinnedRows { view, spec: shard.spec, keys, time_ms: state.logged_time_ms };
        Ok(Some(IndexScan { position, rows: VecDeque::new(), rest: Some(rest) }))
    }
}
