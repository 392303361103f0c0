//! A write batch overlaid on the engine, so that `apply` reads its own writes.
//!
//! ```text
//!   get, cursor ▶ batch so far ──▶ engine
//!   put, delete ─▶ batch, and the rolling hash of the current entry
//! ```
//!
//! **Invariant.** Reads do not depend on how log entries were split into batches: a pending edit and a stored row look
//! the same. Neither does the hash, which covers each entry's edits.

use crate::{
    engine::{Batch, ColumnFamily, Cursor, Direction, Engine, KeyRange, View},
    error::StorageError,
};
use bytes::Bytes;
use kvorum_api::LogPosition;
use std::sync::Arc;
use xxhash_rust::xxh3::Xxh3;

const BATCH_BYTES_MAX: usize = 32 << 20;

/// The engine as it will be once the batch is written.
pub(crate) struct BatchOverlay<'a> {
    engine: &'a dyn Engine,
    view: Option<Arc<dyn View>>,
    batch: Batch,
    hash: Xxh3,
}

impl<'a> BatchOverlay<'a> {
    pub(crate) fn new(engine: &'a dyn Engine) -> Self {
        BatchOverlay { engine, view: None, batch: Batch::new(), hash: Xxh3::new() }
    }

    /// Makes room for more edits. A batch hashes all its keys again whenever it grows.
    pub(crate) fn reserve(&mut self, edits: usize) {
        self.batch.reserve(edits);
    }

    /// Starts an entry's hash, chained to the previous one.
    pub(crate) fn begin_entry(&mut self, hash_before: u128, position: LogPosition) {
        self.hash.reset();
        self.hash.update(&hash_before.to_be_bytes());
        self.hash.update(&position.index.to_be_bytes());
    }

    /// Adds data that is not a row of its own to the entry's hash.
    pub(crate) fn hash(&mut self, bytes: &[u8]) {
        self.hash.update(&(bytes.len() as u64).to_be_bytes());
        self.hash.update(bytes);
    }

    /// The hash of the entry.
    pub(crate) fn end_entry(&self) -> u128 {
        self.hash.digest128()
    }

    pub(crate) fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match self.batch.get(column, key) {
            Some(pending) => Ok(pending.cloned()),
            None => self.engine.get(column, key),
        }
    }

    /// What [`BatchOverlay::get`] would return, if the batch, the write buffer or the row cache has the key.
    pub(crate) fn get_buffered(&self, column: ColumnFamily, key: &[u8]) -> Option<Option<Bytes>> {
        match self.batch.get(column, key) {
            Some(pending) => Some(pending.cloned()),
            None => self.engine.get_buffered(column, key),
        }
    }

    /// Whether the batch should take no further entry. Small entries can fill it, because splices expand.
    pub(crate) fn is_full(&self) -> bool {
        self.batch.bytes() >= BATCH_BYTES_MAX
    }

    /// Whether the batch so far edits a key.
    pub(crate) fn is_pending(&self, column: ColumnFamily, key: &[u8]) -> bool {
        self.batch.get(column, key).is_some()
    }

    pub(crate) fn put(&mut self, column: ColumnFamily, key: Bytes, value: Bytes) {
        self.hash.update(&[column as u8, 1]);
        self.hash(&key);
        self.hash(&value);
        self.batch.put(column, key, value);
    }

    /// Like [`BatchOverlay::put`], for a key that is not in the engine.
    pub(crate) fn put_new(&mut self, column: ColumnFamily, key: Bytes, value: Bytes) {
        self.hash.update(&[column as u8, 1]);
        self.hash(&key);
        self.hash(&value);
        self.batch.put_new(column, key, value);
    }

    pub(crate) fn delete(&mut self, column: ColumnFamily, key: Bytes) {
        self.hash.update(&[column as u8, 2]);
        self.hash(&key);
        self.batch.delete(column, key);
    }

    /// Adds a changelog page. It is not hashed, since the rows and the next seq determine it.
    pub(crate) fn put_change(&mut self, key: Bytes, value: Bytes) {
        self.batch.put_new(ColumnFamily::Changes, key, value);
    }

    /// The batch, for rows that are local to this replica and so stay out of the hash.
    pub(crate) fn unhashed(&mut self) -> &mut Batch {
        &mut self.batch
    }

    /// Iterates over a range in ascending order. The overlay may be edited between steps.
    pub(crate) fn cursor(&mut self, column: ColumnFamily, range: KeyRange) -> OverlayCursor {
        // Only this apply writes the shard's rows, so one view serves all its cursors.
        let view = self.view.get_or_insert_with(|| self.engine.view());
        let cursor = view.cursor(column, range.clone(), Direction::Forward);
        OverlayCursor { column, range, cursor, peeked: None, is_drained: false }
    }

    /// The batch, to be completed and written.
    pub(crate) fn into_batch(self) -> Batch {
        self.batch
    }
}

/// Merges the engine's rows with the pending edits.
pub(crate) struct OverlayCursor {
    column: ColumnFamily,
    range: KeyRange,
    cursor: Box<dyn Cursor>,
    peeked: Option<(Bytes, Bytes)>,
    is_drained: bool,
}

impl OverlayCursor {
    /// The next row, or `None` at the end.
    pub(crate) fn next(&mut self, overlay: &mut BatchOverlay<'_>) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        self.look_ahead(overlay)?;
        // The search of the pending edits stops at the next stored key. Otherwise every step would pass over all the
        // pending deletes that lie ahead.
        let next_stored = self.peeked.as_ref().map(|(key, _)| key);
        let pending = overlay
            .batch
            .point_edits(self.column, &self.range)
            .take_while(|(key, _)| next_stored.is_none_or(|stored| *key < stored))
            .find_map(|(key, value)| value.map(|value| (key.clone(), value.clone())));
        let row = match (self.peeked.take(), pending) {
            (Some(stored), Some(pending)) if pending.0 < stored.0 => {
                self.peeked = Some(stored);
                Some(pending)
            }
            (Some(stored), _) => Some(stored),
            (None, pending) => pending,
        };
        if let Some((key, _)) = &row {
            // The range continues at the smallest key above the returned one.
            self.range.start = [key.as_ref(), &[0]].concat();
        }
        Ok(row)
    }

    /// Advances to the next stored row that the batch does not override.
    fn look_ahead(&mut self, overlay: &BatchOverlay<'_>) -> Result<(), StorageError> {
        while !self.is_drained {
            if self.peeked.as_ref().is_some_and(|(key, _)| overlay.batch.get(self.column, key).is_none()) {
                return Ok(());
            }
            self.peeked = self.cursor.next()?;
            self.is_drained = self.peeked.is_none();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::mem::MemEngine;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn cursor_merges_stored_and_pending_rows(
            stored in proptest::collection::btree_map(0u8..20, any::<u8>(), 0..12),
            edits in proptest::collection::vec((0u8..20, any::<Option<u8>>()), 0..12),
            later in proptest::collection::vec((0u8..20, any::<Option<u8>>()), 0..12),
            from in 0u8..20,
        ) {
            let engine = MemEngine::fresh();
            let mut batch = Batch::new();
            for (key, value) in &stored {
                batch.put(ColumnFamily::Meta, vec![*key], vec![*value]);
            }
            engine.write(&batch).unwrap();
            let mut overlay = BatchOverlay::new(&*engine);
            let mut model: BTreeMap<u8, u8> = stored;
            let edit = |overlay: &mut BatchOverlay<'_>, model: &mut BTreeMap<u8, u8>, key: u8, value: Option<u8>|
                match value {
                Some(value) => {
                    overlay.put(ColumnFamily::Meta, Bytes::from(vec![key]), Bytes::from(vec![value]));
                    model.insert(key, value);
                }
                None => {
                    overlay.delete(ColumnFamily::Meta, Bytes::from(vec![key]));
                    model.remove(&key);
                }
            };
            for (key, value) in edits {
                edit(&mut overlay, &mut model, key, value);
            }
            let mut iter = overlay.cursor(ColumnFamily::Meta, KeyRange::new(vec![from], Some(vec![18u8])));
            let mut at = from;
            let mut later = later.into_iter();
            loop {
                let expected = model.range(at..18.max(at)).next().map(|(key, value)| (*key, *value));
                let row = iter.next(&mut overlay).unwrap().map(|(key, value)| (key[0], value[0]));
                prop_assert_eq!(row, expected);
                let Some((key, _)) = row else { break };
                at = key + 1;
                if let Some((key, value)) = later.next() {
                    edit(&mut overlay, &mut model, key, value);
                }
            }
        }
    }
}
