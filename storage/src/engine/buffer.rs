//! An in-memory write-back buffer and row cache in front of an engine.
//!
//! ```text
//!   write ─▶ active ──full──▶ frozen ──write-back: one batch, in key order──▶ engine
//!                               └─▶ stays readable until the next one is frozen ─▶ row cache
//!   get   ─▶ active, frozen, row cache, engine: the first that has the key
//!   view, flush, ingest, estimate, range deletes ─▶ everything is written back first
//! ```
//!
//! Inserting into the engine's sorted memtable is the main cost of applying a write, on every replica. With this buffer
//! a hot row (the applied position, a client's watermark) reaches the engine once per memtable instead of once per
//! batch, and a row that is created and deleted within one memtable never does.
//!
//! **Invariant.** A memtable holds whole batches and is written back atomically, so the engine, and therefore the state
//! after a crash, always holds a prefix of the batches.
//!
//! The buffer is not durable. Like the engine's own memtables, it is recovered from the journal.

mod memtable;
mod row_cache;
mod writeback;

pub use row_cache::{CacheUsage, KeyspaceCache, ReadSource, RowCache};

use super::{
    Batch, CachedRead, ColumnFamily, Cursor, Direction, Edit, Engine, EngineStats, IngestWriter, Integrity, KeyRange,
    StageManifest, View,
};
use crate::{error::StorageError, planted};
use bytes::Bytes;
use memtable::Memtables;
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use writeback::WritebackThread;

/// Backlog, in memtables, at which a writer does the write-back itself.
const BACKLOG_MAX: usize = 4;

/// An engine with a write-back buffer in front of it.
pub struct Buffer {
    shared: Arc<Shared>,
    /// `None`: writers do the write-back inline.
    writeback: Option<WritebackThread>,
}

struct Shared {
    engine: Arc<dyn Engine>,
    memtables: RwLock<Memtables>,
    rows: RowCache,
    /// Serializes writes to the engine.
    writeback_lock: Mutex<()>,
    /// Size limit of one memtable.
    bytes_max: usize,
}

/// Size limits of a buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BufferOptions {
    /// Size of one memtable. The buffer holds twice this, and up to five times when the engine is slow.
    pub memtable_bytes: usize,
    /// Capacity of the row cache.
    pub row_bytes: usize,
}

impl Buffer {
    /// A buffer whose writers write back a full memtable themselves. For simulation and tests.
    #[must_use]
    pub fn inline(engine: Arc<dyn Engine>, options: BufferOptions) -> Self {
        let memtables = RwLock::default();
        let writeback_lock = Mutex::default();
        let rows = RowCache::new(options.row_bytes);
        Buffer {
            shared: Arc::new(Shared { engine, memtables, rows, writeback_lock, bytes_max: options.memtable_bytes }),
            writeback: None,
        }
    }

    /// A buffer with a thread that writes back one memtable while the next fills.
    #[must_use]
    pub fn with_writeback_thread(engine: Arc<dyn Engine>, options: BufferOptions) -> Self {
        let mut buffer = Buffer::inline(engine, options);
        let shared = Arc::clone(&buffer.shared);
        // A failure is reported to a later writer, which retries the write-back.
        buffer.writeback = Some(WritebackThread::start(move || drop(shared.write_back())));
        buffer
    }

    /// Applies backpressure: writes back inline if the backlog is at its limit.
    fn admit(&self) -> Result<(), StorageError> {
        if let Some(error) = self.shared.engine.background_error() {
            return Err(error);
        }
        let backlog_max = if self.writeback.is_some() { BACKLOG_MAX } else { 1 };
        let bytes = self.shared.memtables.read().active.bytes();
        if bytes >= backlog_max * self.shared.bytes_max { self.shared.write_back() } else { Ok(()) }
    }

    fn write_owned(&self, edits: Vec<Edit>) -> Result<(), StorageError> {
        self.admit()?;
        if edits.iter().any(|edit| matches!(edit, Edit::DeleteRange(..))) {
            return self.shared.write_through(&edits);
        }
        let is_full = {
            let mut memtables = self.shared.memtables.write();
            for edit in edits {
                memtables.active.apply(edit);
            }
            memtables.active.bytes() >= self.shared.bytes_max
        };
        if let (true, Some(writeback)) = (is_full, &self.writeback) {
            writeback.wake();
        }
        Ok(())
    }
}

impl Shared {
    /// Writes all buffered rows to the engine. On failure they stay buffered and the next call retries.
    fn write_back(&self) -> Result<(), StorageError> {
        let _guard = self.writeback_lock.lock();
        self.write_back_locked()
    }

    fn write_back_locked(&self) -> Result<(), StorageError> {
        // Retry a failed write-back first.
        self.write_back_frozen()?;
        let frozen = {
            let memtables = self.memtables.read();
            if memtables.active.is_empty() {
                return Ok(());
            }
            memtables.frozen()
        };
        if let Some(frozen) = frozen {
            self.rows.take_over(&frozen);
        }
        let replaced = self.memtables.write().freeze();
        // Free the thousands of rows outside the lock.
        drop(replaced);
        self.write_back_frozen()
    }

    fn write_back_frozen(&self) -> Result<(), StorageError> {
        let Some(memtable) = self.memtables.read().pending_writeback() else { return Ok(()) };
        self.engine.write_rows(&memtable.sorted_rows())?;
        self.memtables.write().is_written_back = true;
        Ok(())
    }

    /// Writes edits that a memtable cannot hold (range deletes) straight to the engine, after everything buffered.
    /// The engine may stall, so the memtables are not locked meanwhile. Batches that they take are ordered after it.
    fn write_through(&self, edits: &[Edit]) -> Result<(), StorageError> {
        let _guard = self.writeback_lock.lock();
        self.write_back_locked()?;
        self.release_frozen();
        self.memtables.write().is_writing_through = true;
        self.rows.evict_edited(edits);
        let written = self.engine.write_edits(edits);
        let mut memtables = self.memtables.write();
        memtables.is_writing_through = false;
        // Advance the generation so that reads that overlapped the write do not fill the cache.
        memtables.drop_frozen();
        written
    }

    /// Drops the frozen memtable, which must be written back already, after updating the row cache from it.
    fn release_frozen(&self) {
        let frozen = self.memtables.read().frozen();
        if let Some(frozen) = frozen {
            self.rows.take_over(&frozen);
        }
        self.memtables.write().drop_frozen();
    }

    /// Looks a key up in the memtables and the row cache. A miss returns the current generation.
    fn get_buffered(&self, column: ColumnFamily, key: &[u8], reader: Reader<'_>) -> Result<Option<Bytes>, u64> {
        let generation = {
            let memtables = self.memtables.read();
            if let Some(value) = memtables.get(column, key) {
                count(reader, ReadSource::WriteBuffer);
                return Ok(value);
            }
            memtables.generation
        };
        self.in_row_cache(column, key, reader).ok_or(generation)
    }

    fn in_row_cache(&self, column: ColumnFamily, key: &[u8], reader: Reader<'_>) -> Option<Option<Bytes>> {
        let value = self.rows.get(column, key)?;
        count(reader, if value.is_some() { ReadSource::Cache } else { ReadSource::NegativeEntry });
        Some(value)
    }

    fn get(&self, column: ColumnFamily, key: &[u8], reader: Reader<'_>) -> Result<Option<Bytes>, StorageError> {
        self.get_buffered(column, key, reader).or_else(|generation| {
            let value = self.engine.get(column, key)?;
            // A write that finds no row is about to create it.
            if value.is_some() || reader.is_some() {
                self.fill_cache(column, key, value.as_ref(), generation, reader);
            }
            Ok(value)
        })
    }

    fn get_cached(&self, column: ColumnFamily, key: &[u8], reader: Reader<'_>) -> Result<CachedRead, StorageError> {
        match self.get_buffered(column, key, reader) {
            Ok(value) => Ok(CachedRead::Known(value)),
            Err(generation) => self.get_cached_from_engine(column, key, generation, reader),
        }
    }

    /// Looks in the engine's memory for a key that missed the buffer in `generation`. An absence is cached for a write
    /// too, which looks here before it is applied and needs the answer again then.
    fn get_cached_from_engine(
        &self,
        column: ColumnFamily,
        key: &[u8],
        generation: u64,
        reader: Reader<'_>,
    ) -> Result<CachedRead, StorageError> {
        let found = self.engine.get_cached(column, key)?;
        if let CachedRead::Known(value) = &found {
            self.fill_cache(column, key, value.as_ref(), generation, reader);
        }
        Ok(found)
    }

    /// Caches a value read from the engine, unless a memtable was dropped since `generation`: it may have held a newer
    /// value.
    fn fill_cache(&self, column: ColumnFamily, key: &[u8], value: Option<&Bytes>, generation: u64, reader: Reader<'_>) {
        count(reader, ReadSource::Engine);
        let memtables = self.memtables.read();
        let may_be_ingested = value.is_none() && memtables.ingestions > 0;
        if memtables.generation == generation && !memtables.is_writing_through && !may_be_ingested {
            self.rows.fill(column, key, value, reader);
        }
    }
}

/// The keyspace that a client read is accounted to; `None` for writes and internal reads.
type Reader<'a> = Option<&'a KeyspaceCache>;

fn count(reader: Reader<'_>, source: ReadSource) {
    if let Some(keyspace) = reader {
        keyspace.count(source, 1);
    }
}

impl Engine for Buffer {
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.shared.get(column, key, None)
    }

    fn get_many(&self, column: ColumnFamily, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StorageError> {
        let mut values = vec![None; keys.len()];
        let mut missed_keys = Vec::new();
        let mut misses = Vec::new();
        for (at, key) in keys.iter().copied().enumerate() {
            match self.shared.get_buffered(column, key, None) {
                Ok(value) => values[at] = value,
                Err(generation) => {
                    missed_keys.push(key);
                    misses.push((at, generation));
                }
            }
        }
        let found = self.shared.engine.get_many(column, &missed_keys)?;
        for ((at, generation), value) in misses.into_iter().zip(found) {
            if value.is_some() {
                self.shared.fill_cache(column, keys[at], value.as_ref(), generation, None);
            }
            values[at] = value;
        }
        Ok(values)
    }

    fn get_buffered(&self, column: ColumnFamily, key: &[u8]) -> Option<Option<Bytes>> {
        self.shared.get_buffered(column, key, None).ok()
    }

    fn get_cached(&self, column: ColumnFamily, key: &[u8]) -> Result<CachedRead, StorageError> {
        self.shared.get_cached(column, key, None)
    }

    fn read_row(&self, key: &[u8], reader: &KeyspaceCache) -> Result<Option<Bytes>, StorageError> {
        self.shared.get(ColumnFamily::Data, key, Some(reader))
    }

    fn read_row_cached(&self, key: &[u8], reader: &KeyspaceCache) -> Result<CachedRead, StorageError> {
        self.shared.get_cached(ColumnFamily::Data, key, Some(reader))
    }

    fn read_rows_cached(&self, keys: &[&[u8]], reader: &KeyspaceCache) -> Result<Vec<CachedRead>, StorageError> {
        let (newest, generation) = {
            let memtables = self.shared.memtables.read();
            (memtables.get_all(ColumnFamily::Data, keys), memtables.generation)
        };
        reader.count(ReadSource::WriteBuffer, newest.iter().flatten().count());
        let mut found = Vec::with_capacity(keys.len());
        for (newest, key) in newest.into_iter().zip(keys) {
            found.push(match newest.or_else(|| self.shared.in_row_cache(ColumnFamily::Data, key, Some(reader))) {
                Some(value) => CachedRead::Known(value),
                None => self.shared.get_cached_from_engine(ColumnFamily::Data, key, generation, Some(reader))?,
            });
        }
        Ok(found)
    }

    fn row_cache(&self) -> Option<&RowCache> {
        Some(&self.shared.rows)
    }

    fn get_persisted(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.shared.engine.get_persisted(column, key)
    }

    fn view(&self) -> Arc<dyn View> {
        match self.shared.write_back() {
            Ok(()) => self.shared.engine.view(),
            Err(why) => Arc::new(FailedView { why }),
        }
    }

    fn written_back_view(&self) -> Arc<dyn View> {
        self.shared.engine.view()
    }

    fn write_edits(&self, edits: &[Edit]) -> Result<(), StorageError> {
        self.write_owned(edits.to_vec())
    }

    fn write_consuming(&self, batch: Batch) -> Result<(), StorageError> {
        self.write_owned(batch.into_edits())
    }

    fn can_write_inline(&self) -> bool {
        self.shared.memtables.read().active.bytes() < self.shared.bytes_max
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.shared.write_back()?;
        self.shared.engine.flush()
    }

    fn stage(&self, id: u64) -> Result<Box<dyn IngestWriter>, StorageError> {
        self.shared.engine.stage(id)
    }

    fn verify_stage(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        self.shared.engine.verify_stage(manifest)
    }

    fn ingest(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        let _guard = self.shared.writeback_lock.lock();
        self.shared.write_back_locked()?;
        // Ingested rows supersede the frozen memtable. Other keys must keep reading their newest value, because
        // concurrent writers evaluate against it.
        self.shared.release_frozen();
        let ingested = self.shared.engine.ingest(manifest);
        // Advance the generation so that reads that overlapped the ingest do not fill the cache.
        self.shared.memtables.write().drop_frozen();
        self.shared.rows.clear();
        ingested
    }

    fn is_worth_ingesting(&self, bytes: usize) -> bool {
        self.shared.engine.is_worth_ingesting(bytes)
    }

    fn ingest_batch(&self, batch: &Batch) -> Result<bool, StorageError> {
        // The engine refuses such a batch, for which the whole row cache would be evicted below.
        if batch.run().is_none() {
            return Ok(false);
        }
        {
            // Earlier batches must reach the engine first, and their buffered rows must not hide those of this one. The
            // lock is not held while the file is written, because every view waits for it.
            let _guard = self.shared.writeback_lock.lock();
            self.shared.write_back_locked()?;
            self.shared.release_frozen();
        }
        self.shared.memtables.write().ingestions += 1;
        if !planted!("ingestion-keeps-cached-absence") {
            self.shared.rows.evict_edited(batch.edits());
        }
        let ingested = self.shared.engine.ingest_batch(batch);
        let mut memtables = self.shared.memtables.write();
        memtables.ingestions -= 1;
        // Advance the generation so that reads that overlapped the ingestion do not fill the cache.
        memtables.generation += 1;
        ingested
    }

    fn stages(&self) -> Result<Vec<u64>, StorageError> {
        self.shared.engine.stages()
    }

    fn discard_stage(&self, id: u64) -> Result<(), StorageError> {
        self.shared.engine.discard_stage(id)
    }

    fn background_error(&self) -> Option<StorageError> {
        self.shared.engine.background_error()
    }

    fn set_wait_for_space(&self, is_enabled: bool) {
        self.shared.engine.set_wait_for_space(is_enabled);
    }

    fn is_out_of_space(&self) -> bool {
        self.shared.engine.is_out_of_space()
    }

    fn scratch_space_bytes(&self) -> u64 {
        self.shared.engine.scratch_space_bytes() + self.shared.memtables.read().dirty_bytes() as u64
    }

    fn reclaim(&self) {
        self.shared.engine.reclaim();
    }

    fn integrity(&self) -> Option<Arc<dyn Integrity>> {
        self.shared.engine.integrity()
    }

    fn stats(&self) -> EngineStats {
        let stats = self.shared.engine.stats();
        EngineStats { memory_bytes: stats.memory_bytes + self.shared.memtables.read().dirty_bytes() as u64, ..stats }
    }

    fn estimate(&self, column: ColumnFamily, ranges: &[KeyRange]) -> Vec<u64> {
        // A write-back is cheaper than checking every buffered row against every range. If it fails, the estimate omits
        // those rows.
        let _ = self.shared.write_back();
        self.shared.engine.estimate(column, ranges)
    }
}

/// The view returned when write-back fails. Every read fails, since the engine's own view would be stale.
struct FailedView {
    why: StorageError,
}

impl View for FailedView {
    fn get(&self, _: ColumnFamily, _: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Err(self.why.clone())
    }

    fn cursor(&self, _: ColumnFamily, _: KeyRange, _: Direction) -> Box<dyn Cursor> {
        Box::new(FailedView { why: self.why.clone() })
    }
}

impl Cursor for FailedView {
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        Err(self.why.clone())
    }
}

#[cfg(test)]
mod tests;
