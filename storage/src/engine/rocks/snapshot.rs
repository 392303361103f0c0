//! RocksDB snapshots and iterators that own the database they borrow from.
//!
//! ```text
//!   cursor ──owns──▶ pinned snapshot ──owns──▶ database and its column handles
//! ```
//!
//! **Invariant.** An iterator is released before its snapshot, and a snapshot before its database closes, because each
//! owns the next.
//!
//! There is no deadline: the holder of a view bounds its lifetime.

use super::{Database, error::engine_error};
use crate::{
    engine::{ColumnFamily, Cursor, Direction, KeyRange, View},
    error::StorageError,
};
use bytes::Bytes;
use rocksdb::{DB, DBRawIteratorWithThreadMode, ReadOptions, Snapshot};
use self_cell::self_cell;
use std::sync::Arc;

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
        owner: Arc<OwnedSnapshot>,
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
        let value = value.map_err(|error| engine_error("read", &error))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn cursor(&self, column: ColumnFamily, range: KeyRange, direction: Direction) -> Box<dyn Cursor> {
        if range.is_empty() {
            // RocksDB does not accept inverted bounds.
            return Box::new(RocksCursor { iter: None, direction });
        }
        let mut options = ReadOptions::default();
        // A scan reads each block once; do not let it evict the blocks of point reads.
        options.fill_cache(false);
        options.set_iterate_lower_bound(range.start);
        if let Some(end) = range.end {
            options.set_iterate_upper_bound(end);
        }
        let mut iter = OwnedIterator::new(Arc::clone(&self.snapshot), |snapshot| {
            snapshot.borrow_dependent().raw_iterator_cf_opt(snapshot.borrow_owner().handle(column), options)
        });
        iter.with_dependent_mut(|_, iterator| match direction {
            Direction::Forward => iterator.seek_to_first(),
            Direction::Reverse => iterator.seek_to_last(),
        });
        Box::new(RocksCursor { iter: Some(iter), direction })
    }
}

/// Iterates over one range of a snapshot.
struct RocksCursor {
    /// `None` after the end, so that a finished cursor holds nothing.
    iter: Option<OwnedIterator>,
    direction: Direction,
}

impl Cursor for RocksCursor {
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let Some(iter) = &mut self.iter else { return Ok(None) };
        let direction = self.direction;
        let step = iter.with_dependent_mut(|_, iterator| {
            let Some((key, value)) = iterator.item() else { return iterator.status().map(|()| None) };
            let row = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            match direction {
                Direction::Forward => iterator.next(),
                Direction::Reverse => iterator.prev(),
            }
            Ok(Some(row))
        });
        let row = step.map_err(|error| engine_error("scan", &error))?;
        if row.is_none() {
            self.iter = None;
        }
        Ok(row)
    }
}
