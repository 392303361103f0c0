//! Removes the undo rows at or below the floor, found through their index by stamp.
//!
//! Sweeping is local to each replica, as trimming the changelog is: it needs no leader, and `apply` never reads what it
//! removes.
//!
//! The child of a split inherits undo rows without their index. An index row that lists no key stands for all undo rows
//! of the range up to its stamp, and these are found by a scan.
//!
//! **Invariant.** An index row goes in one batch with the undo rows that it lists, and only once no read can use them.

use crate::{
    codec::history::decode_undo_index,
    cp_shard::{CpShard, ShardState},
    engine::{Batch, ColumnFamily, Direction, KeyRange, View},
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::{ShardId, Stamp};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// A step ends with the index row that brings it to this many removed rows.
const SWEPT_MAX: usize = 4_096;

/// A step of a scan ends with the row that brings it to this many bytes, or to [`SWEPT_MAX`] rows.
const SCANNED_BYTES_MAX: usize = 4 << 20;

const NO_INDEX_ROW: u64 = u64::MAX;

/// A replica's sweep, and where its next step starts.
pub(crate) struct HistorySweeper {
    /// A lower bound of the stamps in the undo index, so that a sweep does not pass the tombstones of the last.
    oldest: AtomicU64,
    /// Changed only under the writer lock. Without it, a scan starts again.
    scan: Mutex<Option<ScanPosition>>,
}

/// How far the scan for the undo rows up to `stamp` has come.
#[derive(Clone)]
struct ScanPosition {
    stamp: Stamp,
    next_key: Bytes,
}

impl HistorySweeper {
    pub(crate) fn new() -> Self {
        HistorySweeper { oldest: AtomicU64::new(NO_INDEX_ROW), scan: Mutex::default() }
    }

    /// Notes an index row, which must be visible in the engine.
    pub(crate) fn lower(&self, stamp: Option<Stamp>) {
        if let Some(stamp) = stamp {
            self.oldest.fetch_min(stamp.0, Ordering::SeqCst);
        }
    }

    /// Notes the first index row of a view.
    pub(crate) fn load(&self, view: &dyn View, shard: ShardId) -> Result<(), StorageError> {
        let range = keys::undo_index_from(shard, Stamp::default());
        let first = view.cursor(ColumnFamily::Meta, range, Direction::Forward).next()?;
        *self.scan.lock() = None;
        self.lower(first.map(|(key, _)| keys::undo_index_stamp(&key)));
        Ok(())
    }

    pub(crate) fn is_due(&self, shard: &CpShard) -> bool {
        let oldest = self.oldest.load(Ordering::SeqCst);
        oldest != NO_INDEX_ROW && Stamp(oldest) <= sweep_limit(&shard.state.read())
    }

    /// Takes one step, and returns whether another is due.
    pub(crate) fn sweep(&self, shard: &CpShard) -> Result<bool, StorageError> {
        if !self.is_due(shard) {
            return Ok(false);
        }
        // Taken before the view is, so that an index row that the view lacks lowers the mark again.
        let from = Stamp(self.oldest.swap(NO_INDEX_ROW, Ordering::SeqCst));
        match self.sweep_from(shard, from) {
            Ok(next) => {
                self.lower(next);
                Ok(self.is_due(shard))
            }
            Err(error) => {
                self.lower(Some(from));
                Err(error)
            }
        }
    }

    /// Returns the stamp of the first index row that is left.
    fn sweep_from(&self, shard: &CpShard, from: Stamp) -> Result<Option<Stamp>, StorageError> {
        let installs = shard.installs.count();
        let (view, state) = shard.pinned()?;
        let Some(own) = state.range().map(|range| keys::placed_ranges(shard.spec.keyspace, range)) else {
            return Ok(None);
        };
        // Row by row: a range delete would write the buffer of every shard back.
        let mut batch = Batch::new();
        let mut next = None;
        let mut scan = self.scan.lock().clone();
        let mut index =
            view.cursor(ColumnFamily::Meta, keys::undo_index_from(shard.spec.shard, from), Direction::Forward);
        while let Some((key, value)) = index.next()? {
            let stamp = keys::undo_index_stamp(&key);
            if stamp > sweep_limit(&state) || batch.edits().len() >= SWEPT_MAX {
                next = Some(stamp);
                break;
            }
            let listed = decode_undo_index(value)?;
            if listed.is_empty() {
                let from = scan.filter(|scan| scan.stamp == stamp).map(|scan| scan.next_key).unwrap_or_default();
                let next_key = delete_unlisted(&*view, &own, &ScanPosition { stamp, next_key: from }, &mut batch)?;
                scan = next_key.map(|next_key| ScanPosition { stamp, next_key });
                if scan.is_none() {
                    batch.delete(ColumnFamily::Meta, key);
                }
                next = Some(stamp);
                break;
            }
            for undo_key in listed {
                // A key that has moved to another shard is that shard's to sweep.
                if own.iter().any(|(column, range)| *column == ColumnFamily::History && range.contains(&undo_key)) {
                    batch.delete(ColumnFamily::History, undo_key);
                }
            }
            batch.delete(ColumnFamily::Meta, key);
        }
        if !batch.is_empty() || scan.is_some() {
            let _writer = shard.writer.lock();
            if shard.installs.count() != installs {
                return Err(StorageError::Installing);
            }
            shard.engine.write_consuming(batch)?;
            *self.scan.lock() = scan;
        }
        Ok(next)
    }
}

/// The stamp up to which undo rows are of no use. Recording never starts again below the last version.
fn sweep_limit(state: &ShardState) -> Stamp {
    match &state.history {
        Some(history) => history.floor(),
        None => state.last_version.stamp,
    }
}

/// One step of a scan over the undo rows in a shard's ranges. Returns the key at which the next one starts.
fn delete_unlisted(
    view: &dyn View,
    ranges: &[(ColumnFamily, KeyRange)],
    from: &ScanPosition,
    batch: &mut Batch,
) -> Result<Option<Bytes>, StorageError> {
    let mut rows = 0;
    let mut bytes = 0;
    for (column, range) in ranges {
        let rest = KeyRange { start: range.start.clone().max(from.next_key.to_vec()), end: range.end.clone() };
        if *column != ColumnFamily::History || rest.is_empty() {
            continue;
        }
        let mut cursor = view.cursor(ColumnFamily::History, rest, Direction::Forward);
        while let Some((key, value)) = cursor.next()? {
            if rows == SWEPT_MAX || bytes >= SCANNED_BYTES_MAX {
                return Ok(Some(key));
            }
            rows += 1;
            bytes += value.len();
            if keys::undo_stamp(&key) <= from.stamp {
                batch.delete(ColumnFamily::History, key);
            }
        }
    }
    Ok(None)
}
