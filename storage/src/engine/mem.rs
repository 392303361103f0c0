//! An in-memory engine that simulates power loss, for tests and the simulator.
//!
//! ```text
//!   write ──▶ MemEngine.live ──flush──▶ MemDisk.flushed       both are persistent maps with O(1) copies,
//!                  │                        │                 so a view is a copy and a flush is an assignment
//!               view()                  open() after a restart
//! ```
//!
//! [`MemDisk`] is the durable state; a [`MemEngine`] is one boot of a node on it. Reopening the disk or losing power
//! stops all earlier engines, which then fail every call as a killed process would.
//!
//! **Invariant.** `flushed` changes only by assignment of the whole `live` state, so a crash keeps or loses each batch
//! atomically across column families.
//!
//! There is no clock and no randomness: faults happen only when a test injects them.

mod damage;
mod disk;
mod ingest;

pub use disk::MemDisk;

use super::{
    Batch, CachedRead, ColumnFamily, Cursor, Direction, Edit, Engine, EngineStats, IngestWriter, Integrity, KeyRange,
    StageManifest, View, integrity::RangeSet,
};
use crate::error::StorageError;
use bytes::Bytes;
use parking_lot::RwLock;
use rpds::RedBlackTreeMapSync;
use std::{
    collections::VecDeque,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// Rows that a cursor fetches at a time, to amortize the seek.
const CURSOR_ROWS: usize = 64;

/// The rows of every column family. Clones are copy-on-write.
#[derive(Clone, Debug, Default)]
struct Columns {
    maps: [RedBlackTreeMapSync<Bytes, Bytes>; ColumnFamily::ALL.len()],
    bytes: u64,
    /// `None` unless a fault has damaged them.
    holes: Option<RangeSet>,
}

impl Columns {
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let value = self.maps[column.slot()].get(key).cloned();
        // A row that was written after the damage is in a newer file.
        if value.is_none() && self.holes.is_some() {
            self.check_readable(column, &KeyRange::new(key, Some([key, &[0]].concat())))?;
        }
        Ok(value)
    }

    fn check_readable(&self, column: ColumnFamily, range: &KeyRange) -> Result<(), StorageError> {
        match &self.holes {
            Some(holes) if !holes.within(&(column, range.clone())).is_empty() => {
                Err(StorageError::Damaged(damage::MESSAGE.to_owned()))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn put(&mut self, column: ColumnFamily, key: Bytes, value: Bytes) {
        self.delete(column, &key);
        self.bytes += (key.len() + value.len()) as u64;
        self.maps[column.slot()].insert_mut(key, value);
    }

    fn delete(&mut self, column: ColumnFamily, key: &[u8]) {
        let map = &mut self.maps[column.slot()];
        if let Some(value) = map.get(key) {
            self.bytes -= (key.len() + value.len()) as u64;
            map.remove_mut(key);
        }
    }

    fn delete_range(&mut self, column: ColumnFamily, start: &[u8], end: &[u8]) {
        if start >= end {
            return;
        }
        if let Some(holes) = &mut self.holes {
            holes.remove(&(column, KeyRange::new(start, Some(end))));
        }
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        let keys: Vec<Bytes> = self.maps[column.slot()].range::<[u8], _>(bounds).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.delete(column, &key);
        }
    }

    fn apply(&mut self, edits: &[Edit]) {
        for edit in edits {
            match edit {
                Edit::Put(column, key, value) | Edit::PutNew(column, key, value) => {
                    self.put(*column, key.clone(), value.clone());
                }
                Edit::Delete(column, key) => self.delete(*column, key),
                Edit::DeleteRange(column, start, end) => self.delete_range(*column, start, end),
            }
        }
    }
}

/// One boot of a node on a [`MemDisk`].
pub struct MemEngine {
    disk: MemDisk,
    boot: u64,
    live: Arc<RwLock<Columns>>,
    unflushed_bytes: AtomicU64,
}

impl MemEngine {
    /// A new engine on a disk of its own, for tests that never lose power.
    #[must_use]
    pub fn fresh() -> Arc<Self> {
        MemDisk::new().open()
    }

    /// The underlying disk, which outlives the engine.
    #[must_use]
    pub fn disk(&self) -> &MemDisk {
        &self.disk
    }

    fn ensure_running(&self) -> Result<(), StorageError> {
        if self.disk.boot() == self.boot { Ok(()) } else { Err(StorageError::Stopped) }
    }
}

impl Engine for MemEngine {
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.ensure_running()?;
        self.live.read().get(column, key)
    }

    fn get_cached(&self, column: ColumnFamily, key: &[u8]) -> Result<CachedRead, StorageError> {
        self.get(column, key).map(CachedRead::Known)
    }

    fn get_persisted(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.disk.with_state(self.boot, |state| state.flushed.get(column, key))
    }

    fn view(&self) -> Arc<dyn View> {
        Arc::new(MemView { columns: self.live.read().clone() })
    }

    fn write_edits(&self, edits: &[Edit]) -> Result<(), StorageError> {
        self.disk.with_state(self.boot, |state| {
            state.admit_write()?;
            self.live.write().apply(edits);
            self.unflushed_bytes.fetch_add(edits.iter().map(|edit| edit.bytes() as u64).sum(), Ordering::Relaxed);
            Ok(())
        })
    }

    fn can_write_inline(&self) -> bool {
        true
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.disk.with_state(self.boot, |state| {
            state.admit_flush()?;
            state.flushed = self.live.read().clone();
            state.flushes += 1;
            self.unflushed_bytes.store(0, Ordering::Relaxed);
            Ok(())
        })
    }

    fn stage(&self, id: u64) -> Result<Box<dyn IngestWriter>, StorageError> {
        ingest::MemIngestWriter::begin(self.disk.clone(), self.boot, id)
    }

    fn verify_stage(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        self.disk.with_state(self.boot, |state| {
            state.begin_installation();
            ingest::verify(&state.stages, manifest)
        })
    }

    fn ingest(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        self.disk.with_state(self.boot, |state| {
            let rows = ingest::rows(&state.stages, manifest)?;
            state.admit_flush()?;
            let mut live = self.live.write();
            for (column, key, value) in rows {
                live.put(column, key, value);
            }
            state.flushed = live.clone();
            state.flushes += 1;
            self.unflushed_bytes.store(0, Ordering::Relaxed);
            Ok(())
        })
    }

    fn is_worth_ingesting(&self, _bytes: usize) -> bool {
        self.disk.with_state(self.boot, |state| Ok(!state.refuses_runs)).unwrap_or(false)
    }

    fn ingest_batch(&self, batch: &Batch) -> Result<bool, StorageError> {
        let Some(run) = batch.run() else { return Ok(false) };
        self.write(batch)?;
        self.disk.with_state(self.boot, |state| {
            state.runs += 1;
            state.run_bytes += run.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>();
            state.flushes_before_run = Some(state.flushes);
            Ok(true)
        })
    }

    fn stages(&self) -> Result<Vec<u64>, StorageError> {
        self.disk.with_state(self.boot, |state| Ok(state.stages.keys().copied().collect()))
    }

    fn discard_stage(&self, id: u64) -> Result<(), StorageError> {
        self.disk.with_state(self.boot, |state| {
            state.count_operation()?;
            state.stages.remove(&id);
            Ok(())
        })
    }

    fn background_error(&self) -> Option<StorageError> {
        self.disk.with_state(self.boot, |state| Ok(state.background_error.clone())).ok().flatten()
    }

    fn integrity(&self) -> Option<Arc<dyn Integrity>> {
        Some(Arc::new(damage::MemIntegrity { disk: self.disk.clone(), boot: self.boot, live: self.live.clone() }))
    }

    fn stats(&self) -> EngineStats {
        let disk_bytes = self.disk.with_state(self.boot, |state| Ok(state.flushed.bytes)).unwrap_or_default();
        EngineStats {
            memory_bytes: self.unflushed_bytes.load(Ordering::Relaxed),
            disk_bytes,
            cache_bytes: 0,
            ingested_bytes: self.disk.with_state(self.boot, |state| Ok(state.run_bytes)).unwrap_or(0),
            is_stalled: false,
        }
    }

    fn estimate(&self, column: ColumnFamily, ranges: &[KeyRange]) -> Vec<u64> {
        let live = self.live.read().maps[column.slot()].clone();
        let bytes_in = |range: &KeyRange| {
            if range.is_empty() {
                return 0;
            }
            let end = range.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let rows = live.range::<[u8], _>((Bound::Included(range.start.as_slice()), end));
            rows.map(|(key, value)| (key.len() + value.len()) as u64).sum()
        };
        ranges.iter().map(bytes_in).collect()
    }
}

/// A copy-on-write snapshot of the maps.
struct MemView {
    columns: Columns,
}

impl View for MemView {
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.columns.get(column, key)
    }

    fn cursor(&self, column: ColumnFamily, range: KeyRange, direction: Direction) -> Box<dyn Cursor> {
        let map = self.columns.maps[column.slot()].clone();
        let readable = self.columns.check_readable(column, &range);
        Box::new(MemCursor { readable, map, range, direction, last: None, rows: VecDeque::new() })
    }
}

/// Iterates over its own copy of a map, a few rows at a time.
struct MemCursor {
    readable: Result<(), StorageError>,
    map: RedBlackTreeMapSync<Bytes, Bytes>,
    range: KeyRange,
    direction: Direction,
    last: Option<Bytes>,
    rows: VecDeque<(Bytes, Bytes)>,
}

impl MemCursor {
    /// Fetches the next rows after the last one returned.
    fn refill(&mut self) {
        let mut start = Bound::Included(self.range.start.as_slice());
        let mut end = self.range.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        match (self.direction, self.last.as_deref()) {
            (_, None) => {}
            (Direction::Forward, Some(last)) => start = Bound::Excluded(last),
            (Direction::Reverse, Some(last)) => end = Bound::Excluded(last),
        }
        let rows = self.map.range::<[u8], _>((start, end)).map(|(key, value)| (key.clone(), value.clone()));
        let mut rows_found: VecDeque<_> = match self.direction {
            Direction::Forward => rows.take(CURSOR_ROWS).collect(),
            Direction::Reverse => rows.rev().take(CURSOR_ROWS).collect(),
        };
        self.last = rows_found.back().map(|(key, _)| key.clone()).or_else(|| self.last.take());
        self.rows.append(&mut rows_found);
    }
}

impl Cursor for MemCursor {
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        self.readable.clone()?;
        if self.rows.is_empty() && !self.range.is_empty() {
            self.refill();
        }
        Ok(self.rows.pop_front())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{
        Batch,
        suite::{self, Fixture},
    };
    use proptest::prelude::*;

    struct MemFixture {
        disk: MemDisk,
        engine: Arc<MemEngine>,
    }

    impl MemFixture {
        fn new() -> Self {
            let engine = MemEngine::fresh();
            MemFixture { disk: engine.disk().clone(), engine }
        }
    }

    impl Fixture for MemFixture {
        fn engine(&self) -> &dyn Engine {
            self.engine.as_ref()
        }

        fn lose_power(&mut self) {
            self.disk.lose_power();
            self.engine = self.disk.open();
        }

        fn reopen(&mut self) {
            self.engine = self.disk.open();
        }

        fn break_disk(&mut self) {
            self.disk.fail_next_flush(StorageError::Engine("broken by a test".to_owned()));
        }

        fn damage_stage_file(&mut self, id: u64, name: &str, damage: suite::Damage<'_>) {
            assert!(self.disk.damage_stage_file(id, name, damage));
        }

        fn remove_stage_file(&mut self, id: u64, name: &str) {
            assert!(self.disk.remove_stage_file(id, name));
        }
    }

    fn put(key: &'static str) -> Batch {
        let mut batch = Batch::new();
        batch.put(ColumnFamily::Data, key, "value");
        batch
    }

    #[test]
    fn mem_engine_passes_the_engine_suite() {
        suite::run_cases(MemFixture::new);
    }

    proptest! {
        #[test]
        fn mem_engine_behaves_like_ordered_maps(script in proptest::collection::vec(any::<u8>(), 0..400)) {
            suite::run_script(&script, &mut MemFixture::new());
        }
    }

    #[test]
    fn engine_of_an_earlier_boot_fails_every_call() {
        let disk = MemDisk::new();
        let dead = disk.open();
        dead.write(&put("a")).unwrap();
        disk.lose_power();
        assert_eq!(dead.get(ColumnFamily::Data, b"a"), Err(StorageError::Stopped));
        let alive = disk.open();
        assert_eq!(dead.write(&put("b")), Err(StorageError::Stopped));
        assert_eq!(dead.flush(), Err(StorageError::Stopped));
        assert!(matches!(dead.stage(1), Err(StorageError::Stopped)));
        assert_eq!(alive.get(ColumnFamily::Data, b"a"), Ok(None));
        assert_eq!(disk.flushes(), 0);
    }

    #[test]
    fn a_failed_write_changes_nothing_and_the_next_one_succeeds() {
        let engine = MemEngine::fresh();
        engine.disk().fail_next_write(StorageError::DiskFull("by a test".to_owned()));
        assert_eq!(engine.write(&put("a")), Err(StorageError::DiskFull("by a test".to_owned())));
        assert_eq!(engine.get(ColumnFamily::Data, b"a"), Ok(None));
        engine.write(&put("a")).unwrap();
        assert_eq!(engine.background_error(), None);
    }

    #[test]
    fn power_loss_can_be_injected_during_an_install() {
        let disk = MemDisk::new();
        disk.fail_in_installation(1);
        let engine = disk.open();
        let mut stage = engine.stage(1).unwrap();
        stage.put(ColumnFamily::Data, b"a", b"value").unwrap();
        let manifest = stage.finish().unwrap();
        engine.flush().unwrap();
        assert!(!disk.is_out_of_power());
        engine.verify_stage(&manifest).unwrap();
        engine.flush().unwrap();
        assert!(disk.is_out_of_power());
        assert_eq!(engine.ingest(&manifest), Err(StorageError::Stopped));
        assert_eq!(disk.open().get(ColumnFamily::Data, b"a"), Ok(None));
    }

    #[test]
    fn background_error_is_cleared_by_restart() {
        let disk = MemDisk::new();
        let engine = disk.open();
        disk.fail_in_background(StorageError::Engine("compaction".to_owned()));
        assert_eq!(engine.write(&put("a")), Err(StorageError::Engine("compaction".to_owned())));
        assert_eq!(disk.open().background_error(), None);
    }

    #[test]
    fn duplicated_disk_has_flushed_data_and_is_independent() {
        let engine = MemEngine::fresh();
        engine.write(&put("a")).unwrap();
        engine.flush().unwrap();
        engine.write(&put("b")).unwrap();
        let copy = engine.disk().duplicate().open();
        assert_eq!(copy.get(ColumnFamily::Data, b"b"), Ok(None));
        copy.write(&put("c")).unwrap();
        copy.flush().unwrap();
        assert_eq!(engine.get_persisted(ColumnFamily::Data, b"c"), Ok(None));
        assert!(copy.get(ColumnFamily::Data, b"a").unwrap().is_some());
    }
}
