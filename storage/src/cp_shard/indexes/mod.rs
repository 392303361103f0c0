//! The local indexes of a CP replica: which exist, and how far each is built.
//!
//! ```text
//!   set_indexes ─▶ clearing ─▶ building: a cursor moves over the rows ─▶ ready ─▶ lookup
//!                     ▲                                                    │
//!                     └── snapshot install, new range, new extractor ──────┘
//! ```
//!
//! `writer` maintains them in the batch of `apply`, `backfill` builds and removes them, and `lookup` reads them.
//!
//! **Invariant.** For the keys that its stage covers, an index has exactly one row for each stored row with a term. Its
//! state is written in every batch that changes either, so a crash leaves them in agreement.

mod backfill;
mod buffered;
mod lookup;
#[cfg(test)]
mod tests;
mod writer;

pub use lookup::IndexScan;
pub(super) use writer::IndexWriter;

use super::{CpShard, PastView, ScanRange};
use crate::{
    engine::{ColumnFamily, Direction, View},
    error::StorageError,
    index::{
        IndexProgress, IndexRefusal, IndexSpec, Indexing, TermExtractor,
        state::{Definition, IndexState, Stage},
    },
    keys::{self, MetaKind},
    planted,
};
use buffered::BufferedTerms;
use bytes::Bytes;
use kvorum_api::ShardId;
use lookup::IndexLookup;
use parking_lot::Mutex;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

/// An index that the shard maintains.
#[derive(Clone)]
struct LocalIndex {
    state: IndexState,
    /// Used only under the shard's writer lock.
    extractor: Arc<Mutex<Box<dyn TermExtractor>>>,
}

/// The indexes of one shard, as of its last written batch. They change only under the shard's writer lock.
#[derive(Default)]
pub(super) struct IndexTable {
    /// Whether any is maintained: all that a write to a shard without indexes reads.
    is_used: AtomicBool,
    indexes: Mutex<Indexes>,
}

#[derive(Default)]
struct Indexes {
    /// The argument of the last `set_indexes`.
    desired: Vec<IndexSpec>,
    maintained: Vec<LocalIndex>,
    /// Stored, but not desired. The backfill removes them.
    unused: Vec<IndexState>,
    buffered: BufferedTerms,
}

impl Indexes {
    fn ready(&self, spec: &IndexSpec) -> Option<&Arc<Definition>> {
        let index = self.maintained.iter().find(|index| index.state.definition.spec == *spec)?;
        if index.state.stage == Stage::Ready { Some(&index.state.definition) } else { None }
    }
}

impl IndexTable {
    /// Reads the stored states when the shard is opened, or after a snapshot install has replaced its rows.
    pub(super) fn load(&self, view: &dyn View, shard: ShardId) -> Result<(), StorageError> {
        let mut stored = Vec::new();
        let range = keys::meta_range(MetaKind::IndexState, shard);
        let mut cursor = view.cursor(ColumnFamily::Meta, range, Direction::Forward);
        while let Some((_, value)) = cursor.next()? {
            stored.push(IndexState::decode(value)?);
        }
        let mut indexes = self.indexes.lock();
        indexes.unused = stored;
        if !planted!("index-ready-after-install") {
            for index in &mut indexes.maintained {
                index.state.restart();
            }
        }
        Ok(())
    }

    /// The writer for one batch; `None` if the shard has no index.
    #[inline]
    pub(super) fn writer(&self, shard: ShardId) -> Option<Box<IndexWriter>> {
        if !self.is_used.load(Ordering::Relaxed) {
            return None;
        }
        Some(Box::new(IndexWriter::new(shard, self.indexes.lock().maintained.clone())))
    }

    /// Takes over the states of a batch that was written. `batch` is the shard's batch counter once it is complete.
    pub(super) fn publish(&self, writer: IndexWriter, batch: u64) {
        let mut indexes = self.indexes.lock();
        indexes.buffered.add(&writer.changed_hashes, batch);
        indexes.maintained = writer.indexes;
    }

    /// Frees the memory that only speeds up lookups.
    pub(super) fn release_caches(&self) {
        self.indexes.lock().buffered.forget();
    }
}

impl CpShard {
    /// Whether `specs` is what [`CpShard::set_indexes`] was last given; at first that is none. No I/O.
    #[must_use]
    pub fn has_indexes(&self, specs: &[IndexSpec]) -> bool {
        self.indexes.indexes.lock().desired == specs
    }

    /// Sets the indexes that the shard maintains. [`CpShard::build_indexes`] then builds new ones and removes the
    /// others. Call it before the first `apply`: a stored index that has missed one is built again. Waits for the
    /// writer lock, and writes nothing.
    pub fn set_indexes(&self, specs: &[IndexSpec], indexing: &Indexing) {
        let _writer = self.writer.lock();
        let position = self.state.read().applied.position;
        let mut indexes = self.indexes.indexes.lock();
        let mut previous = std::mem::take(&mut indexes.maintained);
        let mut maintained = Vec::new();
        for spec in specs {
            if let Some(at) = previous.iter().position(|index| index.state.definition.spec == *spec) {
                maintained.push(previous.swap_remove(at));
                continue;
            }
            let Some(extractor) = (indexing.new_extractor)(spec) else { continue };
            let stored = indexes.unused.iter().find(|state| {
                state.definition.spec == *spec
                    && state.definition.extractor_version == indexing.extractor_version
                    && state.position == position
            });
            let state = match stored {
                Some(state) => state.clone(),
                None => IndexState::new(self.spec.shard, spec, indexing),
            };
            maintained.push(LocalIndex { state, extractor: Arc::new(Mutex::new(extractor)) });
        }
        indexes.unused.extend(previous.into_iter().map(|index| index.state));
        indexes.unused.retain(|state| maintained.iter().all(|index| index.state.id() != state.id()));
        self.indexes.is_used.store(!maintained.is_empty(), Ordering::Relaxed);
        indexes.maintained = maintained;
        indexes.desired = specs.to_vec();
    }

    /// Whether a lookup would find this index built. No I/O.
    #[must_use]
    pub fn is_index_ready(&self, spec: &IndexSpec) -> bool {
        !self.installs.is_writing() && self.indexes.indexes.lock().ready(spec).is_some()
    }

    /// How far each maintained index is built. No I/O.
    #[must_use]
    pub fn index_progress(&self) -> Vec<IndexProgress> {
        let is_installing = self.installs.is_writing();
        let progress = |index: &LocalIndex| IndexProgress {
            id: index.state.id(),
            is_ready: !is_installing && index.state.stage == Stage::Ready,
            counts: index.state.counts,
        };
        self.indexes.indexes.lock().maintained.iter().map(progress).collect()
    }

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
        backfill::remove_unused(self)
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
        backfill::build(self, rows_max)
    }

    /// The rows of `range` that may have one of `terms`, with their values; `None` if this replica has not built the
    /// index. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange` if the shard has split.
    pub fn lookup(
        &self,
        spec: &IndexSpec,
        terms: &[Bytes],
        range: &ScanRange,
    ) -> Result<Option<IndexScan>, StorageError> {
        self.check_unsealed()?;
        let Some(definition) = self.indexes.indexes.lock().ready(spec).cloned() else { return Ok(None) };
        IndexLookup::new(self, definition, terms, range).run()
    }

    /// As [`CpShard::lookup`], at a moment of this shard. The index may be younger than the moment.
    ///
    /// # Errors
    /// An engine error.
    pub fn lookup_at(
        &self,
        past: &PastView,
        spec: &IndexSpec,
        terms: &[Bytes],
        range: &ScanRange,
    ) -> Result<Result<IndexScan, IndexRefusal>, StorageError> {
        let Some(definition) = self.indexes.indexes.lock().ready(spec).cloned() else {
            return Ok(Err(IndexRefusal::NotBuilt));
        };
        IndexLookup::new(self, definition, terms, range).run_at(past)
    }
}
