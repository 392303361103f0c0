//! The CP shard as a source of changes.

use super::{CpShard, ScanRange, ShardState, scan::Scan};
use crate::{
    changelog::{
        ChangeBatch, ChangeReader, ChangeSource, Changes, ChangesError, Point, RingBudget, RingReader, RowSnapshot,
        SourceError,
    },
    engine::ColumnFamily,
    entry::Entry,
    error::StorageError,
    history::History,
    keys,
    pages::PageRead,
};
use bytes::Bytes;
use kvorum_api::VersionVector;
use std::sync::Arc;

pub(super) fn point_of(state: &ShardState) -> Point {
    Point {
        next_seq: state.change_next_seq,
        position: state.applied.position,
        time_ms: state.logged_time_ms,
        last_stamp: state.last_version.stamp,
        floor: state.history.as_ref().map(History::floor),
        is_sealed: state.sealed.is_some(),
        ..Point::default()
    }
}

impl ChangeSource for CpShard {
    fn try_attach(&self) -> Option<RingReader> {
        self.ring.get().map(RingReader::at_head)
    }

    fn attach(&self, budget: &Arc<RingBudget>) -> Result<RingReader, StorageError> {
        let _writer = self.writer.lock();
        self.unless_installing(|| Ok(self.ring.attach(budget, || point_of(&self.state()))))
    }

    fn row_snapshot(&self, range: &ScanRange, _now_ms: u64) -> Result<RowSnapshot, StorageError> {
        // The first view writes the node's buffer out, so that the second is quick under the lock. The lock keeps the
        // snapshot from being ahead of the ring.
        drop(self.engine.view());
        let _writer = self.writer.lock();
        let (view, state) = self.pinned_rows()?;
        let spec = self.spec;
        let point = point_of(&state);
        let rows = view.clone();
        let open = move |range: &ScanRange| Scan::over(&*rows, spec, &state, range).into_rows();
        Ok(RowSnapshot::new(point, range, open).with_pages(view, spec.keyspace))
    }

    fn read_stored(&self, from_seq: u64, until_seq: u64, bytes_max: usize) -> Result<Changes, SourceError> {
        let changes_max = usize::try_from(until_seq - from_seq).unwrap_or(usize::MAX);
        let changes = ChangeReader::read_from(self, from_seq, bytes_max, changes_max)?;
        let end = Point { next_seq: from_seq + changes.len() as u64, ..Point::default() };
        let batch = ChangeBatch { changes, dots: Vec::new(), end: end.clone() };
        Ok(Changes { first_seq: from_seq, batches: vec![Arc::new(batch)], end })
    }

    fn locate(&self, next_seq: u64, _delivered: &VersionVector) -> Result<Point, SourceError> {
        match self.state().change_oldest_seq {
            oldest if next_seq < oldest => Err(ChangesError::Truncated { oldest }.into()),
            _ => Ok(Point { next_seq, ..Point::default() }),
        }
    }

    fn current_row(&self, key: &[u8]) -> Result<Option<Entry>, StorageError> {
        match self.get(key) {
            Err(StorageError::OutOfRange { .. }) if self.sealed().is_some() => {
                let stored = self.engine.get(ColumnFamily::Data, &keys::data_key(self.spec.keyspace, key))?;
                stored.map(Entry::decode).transpose()
            }
            found => Ok(found?.entry),
        }
    }

    fn read_pages(&self, read: &PageRead) -> Result<Vec<Option<Bytes>>, StorageError> {
        match CpShard::read_pages(self, read) {
            Err(StorageError::OutOfRange { .. }) if self.sealed().is_some() => self.stored_pages(read),
            pages => pages,
        }
    }

    fn next_seq(&self) -> u64 {
        let _writer = self.writer.lock();
        self.state().change_next_seq
    }
}
