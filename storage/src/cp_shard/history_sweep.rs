//! Removes the undo rows at or below the floor, found through their index by stamp.
//!
//! Sweeping is local to each replica, as trimming the changelog is: it needs no leader, and `apply` never reads what it
//! removes.
//!
//! **Invariant.** An index row goes in one batch with the undo rows that it lists, and only once no read can use them.

use super::{CpShard, ShardState};
use crate::{
    codec::history::decode_undo_index,
    engine::{Batch, ColumnFamily, Direction, View},
    error::StorageError,
    keys,
};
use kvorum_api::{ShardId, Stamp};
use std::sync::atomic::{AtomicU64, Ordering};

/// A step ends with the index row that brings it to this many removed rows.
const SWEPT_MAX: usize = 4_096;

const NO_INDEX_ROW: u64 = u64::MAX;

/// A lower bound of the stamps in a replica's undo index. A sweep starts there, and not at the tombstones of the last.
pub(super) struct SweepMark(AtomicU64);

impl SweepMark {
    pub(super) fn new() -> Self {
        SweepMark(AtomicU64::new(NO_INDEX_ROW))
    }

    /// Notes an index row, which must be visible in the engine.
    pub(super) fn lower(&self, stamp: Option<Stamp>) {
        if let Some(stamp) = stamp {
            self.0.fetch_min(stamp.0, Ordering::SeqCst);
        }
    }

    /// Notes the first index row of a view.
    pub(super) fn load(&self, view: &dyn View, shard: ShardId) -> Result<(), StorageError> {
        let range = keys::undo_index_from(shard, Stamp::default());
        let first = view.cursor(ColumnFamily::Meta, range, Direction::Forward).next()?;
        self.lower(first.map(|(key, _)| keys::undo_index_stamp(&key)));
        Ok(())
    }
}

/// The stamp up to which undo rows are of no use. Recording never starts again below the last version.
fn sweep_limit(state: &ShardState) -> Stamp {
    match &state.history {
        Some(history) => history.floor(),
        None => state.last_version.stamp,
    }
}

impl CpShard {
    /// Whether [`CpShard::sweep_history`] may find anything to remove. No I/O.
    #[must_use]
    pub fn needs_history_sweep(&self) -> bool {
        let oldest = self.sweep_mark.0.load(Ordering::SeqCst);
        oldest != NO_INDEX_ROW && Stamp(oldest) <= sweep_limit(&self.state.read())
    }

    /// Removes a bounded number of undo rows that no read can use, and returns whether more remain. May block on disk
    /// I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn sweep_history(&self) -> Result<bool, StorageError> {
        if !self.needs_history_sweep() {
            return Ok(false);
        }
        // Taken before the view is, so that an index row that the view lacks lowers the mark again.
        let from = Stamp(self.sweep_mark.0.swap(NO_INDEX_ROW, Ordering::SeqCst));
        match self.sweep_from(from) {
            Ok(next) => {
                self.sweep_mark.lower(next);
                Ok(self.needs_history_sweep())
            }
            Err(error) => {
                self.sweep_mark.lower(Some(from));
                Err(error)
            }
        }
    }

    /// Returns the stamp of the first index row that is left.
    fn sweep_from(&self, from: Stamp) -> Result<Option<Stamp>, StorageError> {
        let installs = self.installs.load(Ordering::SeqCst);
        let (view, state) = self.pinned()?;
        let Some(own) = state.range().map(|range| keys::placed_ranges(self.spec.keyspace, range)) else {
            return Ok(None);
        };
        // Row by row: a range delete would clear the row cache of every shard.
        let mut batch = Batch::new();
        let mut next = None;
        let mut index =
            view.cursor(ColumnFamily::Meta, keys::undo_index_from(self.spec.shard, from), Direction::Forward);
        while let Some((key, value)) = index.next()? {
            let stamp = keys::undo_index_stamp(&key);
            if stamp > sweep_limit(&state) || batch.edits().len() >= SWEPT_MAX {
                next = Some(stamp);
                break;
            }
            for undo_key in decode_undo_index(value)? {
                // A key that has moved to another shard is that shard's to sweep.
                if own.iter().any(|(column, range)| *column == ColumnFamily::History && range.contains(&undo_key)) {
                    batch.delete(ColumnFamily::History, undo_key);
                }
            }
            batch.delete(ColumnFamily::Meta, key);
        }
        if !batch.is_empty() {
            let _writer = self.writer.lock();
            if self.installs.load(Ordering::SeqCst) != installs {
                return Err(StorageError::Installing);
            }
            self.engine.write_consuming(batch)?;
        }
        Ok(next)
    }
}
