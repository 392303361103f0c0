//! RocksDB snapshots and iterators that own the database they borrow from.
//!
//! **Invariant.** Iterators and snapshots are released before their database closes, because each owns it.
//!
//! An iterator pins the files and memtables that it reads, and so needs its snapshot only to be created. A long forward
//! scan releases the snapshot, because RocksDB later rewrites every file that was ingested while one was held.
//!
//! There is no deadline: the holder of a view bounds its lifetime.

use super::database::Database;
use crate::{
    engine::{ColumnFamily, Cursor, Direction, KeyRange, View},
    error::StorageError,
};
use bytes::Bytes;
use rocksdb::{DB, DBRawIteratorWithThreadMode, ReadOptions, Snapshot};
use self_cell::self_cell;
use std::sync::Arc;

/// A cursor fills the block cache for this many bytes of rows. Short scans tend to be repeated. A long one reads each
/// block once, and must not evict the blocks of other reads.
const CACHED_BYTES_MAX: usize = 64 << 10;

type RawIterator<'view> = DBRawIteratorWithThreadMode<'view, DB>;

self_cell!(
    struct OwnedSnapshot {
        owner: Arc<Database>,
        #[covariant]
        dependent: Snapshot,
    }
);

self_cell!(
    struct OwnedIterator {
        owner: Arc<Database>,
        #[covariant]
        dependent: RawIterator,
    }
);

/// A snapshot of the database.
pub(super) struct RocksView {
    snapshot: Arc<OwnedSnapshot>,
}

impl RocksView {
    pub(super) fn new(database: Arc<Database>) -> Self {
        RocksView { snapshot: Arc::new(OwnedSnapshot::new(database, |database| database.db().snapshot())) }
    }
}

impl View for RocksView {
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let handle = self.snapshot.borrow_owner().handle(column);
        let value = self.snapshot.borrow_dependent().get_pinned_cf(handle, key);
        let value = value.map_err(|error| self.snapshot.borrow_owner().read_error(column, key, &error))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn cursor(&self, column: ColumnFamily, range: KeyRange, direction: Direction) -> Box<dyn Cursor> {
        let iter = open_iterator(&self.snapshot, column, range.clone(), direction, true);
        Box::new(RocksCursor {
            iter,
            snapshot: Some(Arc::clone(&self.snapshot)),
            column,
            range,
            direction,
            cached_bytes: 0,
        })
    }
}

/// An iterator at the first row of `range` in `direction`; `None` for an empty range.
fn open_iterator(
    snapshot: &Arc<OwnedSnapshot>,
    column: ColumnFamily,
    range: KeyRange,
    direction: Direction,
    fills_cache: bool,
) -> Option<OwnedIterator> {
    if range.is_empty() {
        // RocksDB does not accept inverted bounds.
        return None;
    }
    let mut options = ReadOptions::default();
    options.fill_cache(fills_cache);
    options.set_iterate_lower_bound(range.start);
    if let Some(end) = range.end {
        options.set_iterate_upper_bound(end);
    }
    options.set_snapshot(snapshot.borrow_dependent());
    let mut iter = OwnedIterator::new(Arc::clone(snapshot.borrow_owner()), |database| {
        database.db().raw_iterator_cf_opt(database.handle(column), options)
    });
    iter.with_dependent_mut(|_, iterator| match direction {
        Direction::Forward => iterator.seek_to_first(),
        Direction::Reverse => iterator.seek_to_last(),
    });
    Some(iter)
}

/// Iterates over one range of a snapshot.
struct RocksCursor {
    /// `None` after the end, so that a finished cursor holds nothing.
    iter: Option<OwnedIterator>,
    /// `None` once no further iterator is needed.
    snapshot: Option<Arc<OwnedSnapshot>>,
    column: ColumnFamily,
    range: KeyRange,
    direction: Direction,
    /// Bytes of the rows that were returned while the iterator filled the block cache.
    cached_bytes: usize,
}

impl RocksCursor {
    /// Seeks behind `last_key`, with an iterator that does not fill the block cache.
    fn stop_filling_cache(&mut self, last_key: &[u8]) {
        // The smallest key above.
        let above = [last_key, &[0]].concat();
        let Some(snapshot) = self.snapshot.take() else {
            if let Some(iter) = &mut self.iter {
                iter.with_dependent_mut(|_, iterator| iterator.seek(&above));
            }
            return;
        };
        let mut rest = self.range.clone();
        match self.direction {
            Direction::Forward => rest.start = above,
            Direction::Reverse => {
                rest.end = Some(last_key.to_vec());
                // No seek goes to the largest key below another, so a reverse scan may need a further iterator.
                self.snapshot = Some(Arc::clone(&snapshot));
            }
        }
        self.iter = open_iterator(&snapshot, self.column, rest, self.direction, false);
    }
}

impl Cursor for RocksCursor {
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let Some(iter) = &mut self.iter else { return Ok(None) };
        let direction = self.direction;
        let mut has_failed = false;
        let step = iter.with_dependent_mut(|_, iterator| {
            let Some((key, value)) = iterator.item() else { return iterator.status().map(|()| None) };
            let row = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            match direction {
                Direction::Forward => iterator.next(),
                Direction::Reverse => iterator.prev(),
            }
            has_failed = !iterator.valid() && iterator.status().is_err();
            Ok(Some(row))
        });
        let database = iter.borrow_owner();
        let row = step.map_err(|error| database.read_error(self.column, &self.range.start, &error))?;
        let Some((key, value)) = row else {
            self.iter = None;
            self.snapshot = None;
            return Ok(None);
        };
        if has_failed {
            // A step reads a bad block even if a range delete hides it. A seek skips it then, or else fails again.
            self.stop_filling_cache(&key);
        } else if self.cached_bytes < CACHED_BYTES_MAX {
            self.cached_bytes += key.len() + value.len();
            if self.cached_bytes >= CACHED_BYTES_MAX {
                self.stop_filling_cache(&key);
            }
        }
        Ok(Some((key, value)))
    }
}
