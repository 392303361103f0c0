//! The online backfill of a replica's indexes, and the removal of dropped ones.
//!
//! Both are local, as the sweep of the history is: they need no leader and wake no group.
//!
//! **Invariant.** A step holds the writer lock, and moves the stored cursor in one batch with the index rows that it
//! adds. Writes maintain the keys below the cursor.

use super::{IndexWriter, writer::Content};
use crate::{
    cp_shard::CpShard,
    engine::{Batch, ColumnFamily, Direction, KeyRange, View},
    entry::Entry,
    error::StorageError,
    index::state::Stage,
    keys,
};
use bytes::Bytes;
use kvorum_api::ShardId;

/// A step ends with the row that brings it to this many bytes.
const STEP_BYTES_MAX: usize = 1 << 20;

pub(crate) fn remove_unused(shard: &CpShard) -> Result<(), StorageError> {
    let _writer = shard.writer.lock();
    let (view, _) = shard.pinned()?;
    let ids: Vec<u64> = shard.indexes.indexes.lock().unused.iter().map(|state| state.id()).collect();
    let mut batch = Batch::new();
    for id in ids {
        delete_index_rows(&*view, shard.spec.shard, &mut batch, id)?;
        batch.delete(ColumnFamily::Meta, keys::index_state_key(shard.spec.shard, id));
    }
    shard.batches.write(|_| {
        shard.engine.write_consuming(batch)?;
        shard.indexes.indexes.lock().unused.clear();
        Ok(())
    })
}

pub(crate) fn build(shard: &CpShard, rows_max: usize) -> Result<(), StorageError> {
    // Writes the buffer back now, so that little is left to write under the lock.
    drop(shard.engine.view());
    let _writer = shard.writer.lock();
    let (view, state) = shard.pinned()?;
    let (Some(own), Some(mut writer)) = (state.range(), shard.indexes.writer(shard.spec.shard)) else {
        return Ok(());
    };
    let Some(at) = writer.indexes.iter().position(|index| index.state.stage != Stage::Ready) else { return Ok(()) };
    let mut batch = Batch::new();
    let mut rest = own.clone();
    match &writer.indexes[at].state.stage {
        Stage::Building(next) => rest.start = next.clone(),
        Stage::Clearing | Stage::Ready => {
            delete_index_rows(&*view, shard.spec.shard, &mut batch, writer.indexes[at].state.id())?
        }
    }
    let mut step = Step { writer: &mut writer, at, batch: &mut batch, rows_max };
    let next = step.index_rows(&*view, keys::data_range(shard.spec.keyspace, &rest))?;
    writer.indexes[at].state.stage = next.map_or(Stage::Ready, Stage::Building);
    writer.put_states(&mut batch, state.applied.position);
    // Published as by `apply`, so that a lookup that overlaps it notices.
    shard.batches.write(|count| {
        shard.engine.write_consuming(batch)?;
        shard.indexes.publish(*writer, count);
        Ok(())
    })
}

/// An empty range is skipped, because a range delete writes the buffer of every shard back.
fn delete_index_rows(view: &dyn View, shard: ShardId, batch: &mut Batch, id: u64) -> Result<(), StorageError> {
    let range = keys::index_range(shard, id);
    if view.cursor(ColumnFamily::Meta, range.clone(), Direction::Forward).next()?.is_some() {
        let end = range.end.expect("the key of an index row does not begin with 255");
        batch.delete_range(ColumnFamily::Meta, range.start, end);
    }
    Ok(())
}

/// One step of a backfill.
struct Step<'a> {
    writer: &'a mut IndexWriter,
    /// The index of `writer` that is built.
    at: usize,
    batch: &'a mut Batch,
    rows_max: usize,
}

impl Step<'_> {
    /// Returns the first key of `range` that is left for the next step.
    fn index_rows(&mut self, view: &dyn View, range: KeyRange) -> Result<Option<Bytes>, StorageError> {
        let mut cursor = view.cursor(ColumnFamily::Data, range, Direction::Forward);
        let mut rows = 0;
        let mut bytes = 0;
        while let Some((data_key, stored)) = cursor.next()? {
            let key = keys::placement_key(&data_key);
            if rows >= self.rows_max.max(1) || bytes >= STEP_BYTES_MAX {
                return Ok(Some(key));
            }
            rows += 1;
            bytes += data_key.len() + stored.len();
            let entry = Entry::decode(stored)?;
            self.writer.change_value(self.at, self.batch, &key, None, Content::of(&entry));
        }
        Ok(None)
    }
}
