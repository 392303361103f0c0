//! Buffer: the newest rows, in memory, in front of an engine.
//!
//! ```text
//!   write ─▶ open ──full──▶ settling ──one batch, in key order──▶ engine
//!                               └─▶ former: read until the next layer takes its place ─▶ rows: read while in use
//!   get   ─▶ open, settling or former, rows, engine: the first that knows the key
//!   view, flush, ingest, estimate, range removals ─▶ everything settles first
//! ```
//!
//! A row that is written again and again, a position, a client's floor, reaches the engine once a layer instead of once
//! a batch, and one that is written and removed meanwhile never does. Inserting into an engine's sorted memory is what
//! applying a write costs most, three times over in a cluster.
//!
//! **Invariant.** A layer ends between two batches and settles as one: what the engine holds, and so what a crash
//! leaves, is always a state between two batches, with all their predecessors in it.
//!
//! **Deliberately absent.** Durability: like the memory of the engine behind it, this is what the journal makes good.

mod layer;
mod row_cache;
mod settler;

pub use row_cache::{CacheUsage, KeyspaceCache, ReadSource, RowCache};

use super::{
    Batch, Cached, Column, Cursor, Direction, Edit, Engine, EngineStats, KeyRange, Stage, StageManifest, View,
};
use crate::error::StorageError;
use bytes::Bytes;
use layer::{Layer, Layers};
use parking_lot::{Mutex, RwLock};
use settler::Settler;
use std::sync::Arc;

/// Layers that may have gathered before a writer settles them itself.
const BEHIND_MAX: usize = 4;

/// An engine with a buffer in front of it.
pub struct Buffer {
    shared: Arc<Shared>,
    /// `None` = whoever fills a layer settles it.
    settler: Option<Settler>,
}

struct Shared {
    engine: Arc<dyn Engine>,
    layers: RwLock<Layers>,
    rows: RowCache,
    /// Held by whoever takes rows to the engine.
    turn: Mutex<()>,
    /// Of one layer.
    bytes_max: usize,
}

/// How much a buffer holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BufferOptions {
    /// Bytes of one layer: there are two, and up to five of them when an engine is slow.
    pub layer_bytes: usize,
    /// Bytes of rows that are kept because they were read or written lately.
    pub row_bytes: usize,
}

impl Buffer {
    /// A buffer whose writers settle a layer once it is full: for simulation and tests.
    #[must_use]
    pub fn inline(engine: Arc<dyn Engine>, options: BufferOptions) -> Self {
        let (layers, turn, rows) = (RwLock::default(), Mutex::default(), RowCache::new(options.row_bytes));
        Buffer {
            shared: Arc::new(Shared { engine, layers, rows, turn, bytes_max: options.layer_bytes }),
            settler: None,
        }
    }

    /// A buffer with a thread that settles a layer while the next one fills.
    #[must_use]
    pub fn settled_by_a_thread(engine: Arc<dyn Engine>, options: BufferOptions) -> Self {
        let mut buffer = Buffer::inline(engine, options);
        let shared = Arc::clone(&buffer.shared);
        // What fails here is told to whoever writes next.
        buffer.settler = Some(Settler::start(move || drop(shared.settle())));
        buffer
    }

    /// Makes room for a batch, if there is none.
    fn admit(&self) -> Result<(), StorageError> {
        if let Some(error) = self.shared.engine.background_error() {
            return Err(error);
        }
        let behind_max = if self.settler.is_some() { BEHIND_MAX } else { 1 };
        let bytes = self.shared.layers.read().open.bytes();
        if bytes >= behind_max * self.shared.bytes_max { self.shared.settle() } else { Ok(()) }
    }

    fn write_owned(&self, edits: Vec<Edit>) -> Result<(), StorageError> {
        self.admit()?;
        if edits.iter().any(|edit| matches!(edit, Edit::DeleteRange(..))) {
            return self.shared.write_through(&edits);
        }
        let is_full = {
            let mut layers = self.shared.layers.write();
            edits.into_iter().for_each(|edit| layers.open.take(edit));
            layers.open.bytes() >= self.shared.bytes_max
        };
        if let (true, Some(settler)) = (is_full, &self.settler) {
            settler.wake();
        }
        Ok(())
    }
}

impl Shared {
    /// Takes everything written so far to the engine. What it refuses stays, and is tried again with the next.
    fn settle(&self) -> Result<(), StorageError> {
        let _turn = self.turn.lock();
        self.settle_in_turn()
    }

    fn settle_in_turn(&self) -> Result<(), StorageError> {
        // One that was refused comes first.
        self.settle_former()?;
        let former = {
            let layers = self.layers.read();
            if layers.open.is_empty() {
                return Ok(());
            }
            layers.former()
        };
        if let Some(former) = former {
            self.rows.take_over(&former);
        }
        let replaced = self.layers.write().turn_over();
        // Thousands of rows are let go of here, and not while others wait for the layers.
        drop(replaced);
        self.settle_former()
    }

    fn settle_former(&self) -> Result<(), StorageError> {
        let Some(layer) = self.layers.read().unsettled() else { return Ok(()) };
        self.engine.write_rows(&layer.in_order())?;
        self.layers.write().is_settled = true;
        Ok(())
    }

    /// Edits that no layer can hold, with nothing between them and what was written before.
    fn write_through(&self, edits: &[Edit]) -> Result<(), StorageError> {
        let _turn = self.turn.lock();
        self.settle_in_turn()?;
        let mut layers = self.layers.write();
        if !layers.open.is_empty() {
            self.engine.write_rows(&layers.open.in_order())?;
            layers.open = Layer::default();
        }
        // In one moment: some of the rows are older than what the layer said that hides them.
        layers.forget_former();
        self.rows.clear();
        self.engine.write_edits(edits)
    }

    /// Lets a former layer go that the engine has.
    fn let_former_go(&self) {
        let former = self.layers.read().former();
        if let Some(former) = former {
            self.rows.take_over(&former);
        }
        self.layers.write().forget_former();
    }

    /// What the layers or the row cache know of a key, or else the current turn.
    fn known(&self, column: Column, key: &[u8], reader: Reader<'_>) -> Result<Option<Bytes>, u64> {
        let turn = {
            let layers = self.layers.read();
            if let Some(value) = layers.get(column, key) {
                count(reader, ReadSource::WriteBuffer);
                return Ok(value);
            }
            layers.turn
        };
        self.in_row_cache(column, key, reader).ok_or(turn)
    }

    fn in_row_cache(&self, column: Column, key: &[u8], reader: Reader<'_>) -> Option<Option<Bytes>> {
        let value = self.rows.get(column, key)?;
        count(reader, if value.is_some() { ReadSource::Cache } else { ReadSource::NegativeEntry });
        Some(value)
    }

    fn get(&self, column: Column, key: &[u8], reader: Reader<'_>) -> Result<Option<Bytes>, StorageError> {
        self.known(column, key, reader).or_else(|turn| {
            let value = self.engine.get(column, key)?;
            self.keep(column, key, value.as_ref(), turn, reader);
            Ok(value)
        })
    }

    fn get_cached(&self, column: Column, key: &[u8], reader: Reader<'_>) -> Result<Cached, StorageError> {
        match self.known(column, key, reader) {
            Ok(value) => Ok(Cached::Known(value)),
            Err(turn) => self.cached_behind(column, key, turn, reader),
        }
    }

    /// What the engine has in memory of a key that nothing in front of it knew in `turn`.
    fn cached_behind(&self, column: Column, key: &[u8], turn: u64, reader: Reader<'_>) -> Result<Cached, StorageError> {
        let found = self.engine.get_cached(column, key)?;
        if let Cached::Known(value) = &found {
            self.keep(column, key, value.as_ref(), turn, reader);
        }
        Ok(found)
    }

    /// Keeps what the engine said, unless a layer has gone since `turn`: it may have hidden something newer.
    fn keep(&self, column: Column, key: &[u8], value: Option<&Bytes>, turn: u64, reader: Reader<'_>) {
        if value.is_none() && reader.is_none() {
            return;
        }
        count(reader, ReadSource::Engine);
        let layers = self.layers.read();
        if layers.turn == turn {
            self.rows.fill(column, key, value, reader);
        }
    }
}

/// The keyspace on whose behalf a read looks a row up; `None` = a write or the node itself does.
type Reader<'a> = Option<&'a KeyspaceCache>;

fn count(reader: Reader<'_>, source: ReadSource) {
    if let Some(keyspace) = reader {
        keyspace.count(source, 1);
    }
}

impl Engine for Buffer {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.shared.get(column, key, None)
    }

    fn get_cached(&self, column: Column, key: &[u8]) -> Result<Cached, StorageError> {
        self.shared.get_cached(column, key, None)
    }

    fn read_row(&self, key: &[u8], reader: &KeyspaceCache) -> Result<Option<Bytes>, StorageError> {
        self.shared.get(Column::Data, key, Some(reader))
    }

    fn read_row_cached(&self, key: &[u8], reader: &KeyspaceCache) -> Result<Cached, StorageError> {
        self.shared.get_cached(Column::Data, key, Some(reader))
    }

    fn read_rows_cached(&self, keys: &[&[u8]], reader: &KeyspaceCache) -> Result<Vec<Cached>, StorageError> {
        let (newest, turn) = {
            let layers = self.shared.layers.read();
            (layers.get_all(Column::Data, keys), layers.turn)
        };
        reader.count(ReadSource::WriteBuffer, newest.iter().flatten().count());
        let mut found = Vec::with_capacity(keys.len());
        for (newest, key) in newest.into_iter().zip(keys) {
            found.push(match newest.or_else(|| self.shared.in_row_cache(Column::Data, key, Some(reader))) {
                Some(value) => Cached::Known(value),
                None => self.shared.cached_behind(Column::Data, key, turn, Some(reader))?,
            });
        }
        Ok(found)
    }

    fn row_cache(&self) -> Option<&RowCache> {
        Some(&self.shared.rows)
    }

    fn get_persisted(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.shared.engine.get_persisted(column, key)
    }

    fn view(&self) -> Arc<dyn View> {
        match self.shared.settle() {
            Ok(()) => self.shared.engine.view(),
            Err(why) => Arc::new(NoView { why }),
        }
    }

    fn write_edits(&self, edits: &[Edit]) -> Result<(), StorageError> {
        self.write_owned(edits.to_vec())
    }

    fn take(&self, batch: Batch) -> Result<(), StorageError> {
        self.write_owned(batch.into_edits())
    }

    fn writes_at_once(&self) -> bool {
        self.shared.layers.read().open.bytes() < self.shared.bytes_max
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.shared.settle()?;
        self.shared.engine.flush()
    }

    fn stage(&self, id: u64) -> Result<Box<dyn Stage>, StorageError> {
        self.shared.engine.stage(id)
    }

    fn verify_stage(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        self.shared.engine.verify_stage(manifest)
    }

    fn ingest(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        let _turn = self.shared.turn.lock();
        self.shared.settle_in_turn()?;
        // The rows that come are newer than what it says of them. Of all others the newest are kept: whoever writes
        // meanwhile decides by them.
        self.shared.let_former_go();
        let taken = self.shared.engine.ingest(manifest);
        // Another turn: whoever read while they came keeps nothing.
        self.shared.layers.write().forget_former();
        self.shared.rows.clear();
        taken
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

    fn work_bytes(&self) -> u64 {
        self.shared.engine.work_bytes() + self.shared.layers.read().unsettled_bytes() as u64
    }

    fn reclaim(&self) {
        self.shared.engine.reclaim();
    }

    fn stats(&self) -> EngineStats {
        let stats = self.shared.engine.stats();
        EngineStats { memory_bytes: stats.memory_bytes + self.shared.layers.read().unsettled_bytes() as u64, ..stats }
    }

    fn estimate(&self, column: Column, ranges: &[KeyRange]) -> Vec<u64> {
        // Cheaper than a look at every row for every range. What cannot settle is left out: it is an estimate.
        let _ = self.shared.settle();
        self.shared.engine.estimate(column, ranges)
    }
}

/// Of an engine that does not take its newest rows: an older view would pass for one of now.
struct NoView {
    why: StorageError,
}

impl View for NoView {
    fn get(&self, _: Column, _: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Err(self.why.clone())
    }

    fn cursor(&self, _: Column, _: KeyRange, _: Direction) -> Box<dyn Cursor> {
        Box::new(NoView { why: self.why.clone() })
    }
}

impl Cursor for NoView {
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        Err(self.why.clone())
    }
}

#[cfg(test)]
mod tests;
