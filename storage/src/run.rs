//! Runs: many rows in ascending order, which a replica can store as a table file if it has no row in their range.
//!
//! Each replica decides for itself, since a run has the same effect if it goes through the write buffer.

use crate::{
    engine::{Batch, ColumnFamily, Direction, Engine, KeyRange},
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::KeyspaceId;

/// The range and the size of a run.
#[derive(Clone, Copy, Debug)]
pub struct Run<'a> {
    first: &'a Bytes,
    last: &'a Bytes,
    pub(crate) bytes: usize,
}

impl<'a> Run<'a> {
    /// The run of these placement keys and sizes of values; `None` unless there are several keys, and they ascend.
    pub(crate) fn of(mut rows: impl Iterator<Item = (&'a Bytes, usize)>) -> Option<Self> {
        let (first, value_bytes) = rows.next()?;
        let mut run = Run { first, last: first, bytes: first.len() + value_bytes };
        for (key, value_bytes) in rows {
            if key <= run.last {
                return None;
            }
            run.last = key;
            run.bytes += key.len() + value_bytes;
        }
        if run.last == first { None } else { Some(run) }
    }

    /// Whether the engine would take the run now, and has no row in its range, so that no key needs a lookup. The
    /// caller holds the writer lock of the shard that owns the keys, and has written every earlier batch.
    pub(crate) fn can_be_ingested(&self, engine: &dyn Engine, keyspace: KeyspaceId) -> bool {
        if !engine.is_worth_ingesting(self.bytes) {
            return false;
        }
        let range = KeyRange::through(&keys::data_key(keyspace, self.first), &keys::data_key(keyspace, self.last));
        // After an error the rows are looked up, which fails only if they are unreadable themselves.
        matches!(engine.view().cursor(ColumnFamily::Data, range, Direction::Forward).next(), Ok(None))
    }
}

/// Writes a batch, as a table file if `is_ingested` and the engine agrees.
#[inline]
pub(crate) fn write(engine: &dyn Engine, batch: Batch, is_ingested: bool) -> Result<(), StorageError> {
    if is_ingested && engine.ingest_batch(&batch)? {
        return Ok(());
    }
    engine.write_consuming(batch)
}
