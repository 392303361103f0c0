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
//! **Invariant.** For the keys that its stage covers, an index has exactly one row for each stored row with a value.
//! Its state is written in every batch that changes either, so a crash leaves them in agreement.

pub(super) mod backfill;
mod buffered;
mod lookup;
#[cfg(test)]
mod tests;
mod writer;

pub(super) use lookup::IndexLookup;
pub use lookup::IndexScan;
pub(super) use writer::IndexWriter;

use crate::{
    engine::{ColumnFamily, Direction, View},
    error::StorageError,
    index::{
        IndexProgress, IndexSpec, Indexing, TermExtractor,
        state::{Definition, IndexState, Stage},
    },
    keys::{self, MetaKind},
    planted,
};
use buffered::BufferedTerms;
use kvorum_api::{LogPosition, ShardId};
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

    /// Whether `specs` is the argument of the last [`IndexTable::set`].
    #[inline]
    pub(super) fn is_set_to(&self, specs: &[IndexSpec]) -> bool {
        self.indexes.lock().desired == specs
    }

    /// Sets the maintained indexes. A stored index is reused only if it is at the applied `position`. The caller holds
    /// the writer lock.
    pub(super) fn set(&self, shard: ShardId, position: Option<LogPosition>, specs: &[IndexSpec], indexing: &Indexing) {
        let mut indexes = self.indexes.lock();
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
                None => IndexState::new(shard, spec, indexing),
            };
            maintained.push(LocalIndex { state, extractor: Arc::new(Mutex::new(extractor)) });
        }
        indexes.unused.extend(previous.into_iter().map(|index| index.state));
        indexes.unused.retain(|state| maintained.iter().all(|index| index.state.id() != state.id()));
        self.is_used.store(!maintained.is_empty(), Ordering::Relaxed);
        indexes.maintained = maintained;
        indexes.desired = specs.to_vec();
    }

    /// The definition of an index, if it is built.
    pub(super) fn ready(&self, spec: &IndexSpec) -> Option<Arc<Definition>> {
        self.indexes.lock().ready(spec).cloned()
    }

    pub(super) fn progress(&self, is_installing: bool) -> Vec<IndexProgress> {
        let progress = |index: &LocalIndex| IndexProgress {
            id: index.state.id(),
            is_ready: !is_installing && index.state.stage == Stage::Ready,
            counts: index.state.counts,
        };
        self.indexes.lock().maintained.iter().map(progress).collect()
    }

    pub(super) fn has_unused(&self) -> bool {
        !self.indexes.lock().unused.is_empty()
    }

    pub(super) fn is_building(&self) -> bool {
        self.indexes.lock().maintained.iter().any(|index| index.state.stage != Stage::Ready)
    }
}
