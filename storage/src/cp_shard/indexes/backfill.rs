//! The online backfill of a replica's indexes, and the removal of dropped ones.
//!
//! Both are local, as the sweep of the history is: they need no leader and wake no group.
//!
//! **Invariant.** A step holds the writer lock, and moves the stored cursor in one batch with the index rows that it
//! adds. Writes maintain the keys below the cursor.

use super::{IndexWriter, writer::Content};
use crate::{
    cp_shard::CpShard,
    engine::{Batch, ColumnFamily, Direction, View},
    entry::Entry,
    error::StorageError,
    index::state::Stage,
    keys,
};
use bytes::Bytes;
use kvorum_api::PlacementRange;

/// A step ends with the row that brings it to this many bytes.
const STEP_BYTES_MAX: usize = 1 << 20;

impl CpShard {
    /// Whether [`CpShard::remove_unused_indexes`] has anything to remove. No I/O.
    #[must_use]
    pub fn has_unused_indexes(&self) -> bool {
        !self.installs.is_writing() && !self.indexes.indexes.lock().unused.is_empty()
    }

    /// Deletes the stored indexes that [`CpShard::set_indexes`] did not name. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn remove_unused_indexes(&self) -> Result<(), StorageError> {
        let _writer = self.writer.lock();
        let (view, _) = self.pinned()?;
        let ids: Vec<u64> = self.indexes.indexes.lock().unused.iter().map(|state| state.id()).collect();
        let mut batch = Batch::new();
        for id in ids {
            self.delete_index_rows(&*view, &mut batch, id)?;
            batch.delete(ColumnFamily::Meta, keys::index_state_key(self.spec.shard, id));
        }
        self.batches.write(|_| {
            self.engine.write_consuming(batch)?;
            self.indexes.indexes.lock().unused.clear();
            Ok(())
        })
    }

    /// Whether [`CpShard::build_indexes`] has anything to do. No I/O.
    #[must_use]
    pub fn needs_index_build(&self) -> bool {
        let is_building = self.indexes.indexes.lock().maintained.iter().any(|index| index.state.stage != Stage::Ready);
        is_building && !self.installs.is_writing() && self.state.read().range().is_some()
    }

    /// Adds up to `rows_max` rows to the first index that is not ready. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn build_indexes(&self, rows_max: usize) -> Result<(), StorageError> {
        // Writes the buffer back now, so that little is left to write under the lock.
        drop(self.engine.view());
        let _writer = self.writer.lock();
        let (view, state) = self.pinned()?;
        let (Some(own), Some(mut writer)) = (state.range(), self.indexes.writer(self.spec.shard)) else {
            return Ok(());
        };
        let Some(at) = writer.indexes.iter().position(|index| index.state.stage != Stage::Ready) else { return Ok(()) };
        let mut batch = Batch::new();
        let mut rest = own.clone();
        match &writer.indexes[at].state.stage {
            Stage::Building(next) => rest.start = next.clone(),
            Stage::Clearing | Stage::Ready => {
                self.delete_index_rows(&*view, &mut batch, writer.indexes[at].state.id())?
            }
        }
        let mut step = Step { writer: &mut writer, at, batch: &mut batch, rows_max };
        let next = self.index_rows(&*view, &rest, &mut step)?;
        writer.indexes[at].state.stage = next.map_or(Stage::Ready, Stage::Building);
        writer.put_states(&mut batch, state.applied.position);
        // Published as by `apply`, so that a lookup that overlaps it notices.
        self.batches.write(|count| {
            self.engine.write_consuming(batch)?;
            self.indexes.publish(*writer, count);
            Ok(())
        })
    }

    /// Returns the first key of `range` that is left for the next step.
    fn index_rows(
        &self,
        view: &dyn View,
        range: &PlacementRange,
        step: &mut Step<'_>,
    ) -> Result<Option<Bytes>, StorageError> {
        let mut cursor =
            view.cursor(ColumnFamily::Data, keys::data_range(self.spec.keyspace, range), Direction::Forward);
        let mut rows = 0;
        let mut bytes = 0;
        while let Some((data_key, stored)) = cursor.next()? {
            let key = keys::placement_key(&data_key);
            if rows >= step.rows_max.max(1) || bytes >= STEP_BYTES_MAX {
                return Ok(Some(key));
            }
            rows += 1;
            bytes += data_key.len() + stored.len();
            let entry = Entry::decode(stored)?;
            step.writer.change_value(step.at, step.batch, &key, None, Content::of(&entry));
        }
        Ok(None)
    }

    /// An empty range is skipped, because a range delete writes the buffer of every shard back.
    fn delete_index_rows(&self, view: &dyn View, batch: &mut Batch, id: u64) -> Result<(), StorageError> {
        let range = keys::index_range(self.spec.shard, id);
        if view.cursor(ColumnFamily::Meta, range.clone(), Direction::Forward).next()?.is_some() {
            let end = range.end.expect("the key of an index row does not begin with 255");
            batch.delete_range(ColumnFamily::Meta, range.start, end);
        }
        Ok(())
    }
}

/// One step of a backfill.
struct Step<'a> {
    writer: &'a mut IndexWriter,
    /// The index of `writer` that is built.
    at: usize,
    batch: &'a mut Batch,
    rows_max: usize,
}
