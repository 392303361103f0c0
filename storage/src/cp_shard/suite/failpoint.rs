//! A fault-injecting engine wrapper: it fails after a number of mutations, as if power were lost, and runs hooks to
//! force races.

use crate::{
    engine::{
        Batch, CachedRead, ColumnFamily, Edit, Engine, EngineStats, IngestWriter, Integrity, KeyRange, StageManifest,
        View,
    },
    error::StorageError,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

type Hook = Box<dyn FnOnce() + Send>;

/// An engine that fails every mutation after a given number.
pub struct FaultyEngine {
    engine: Arc<dyn Engine>,
    steps: AtomicU64,
    after_read: Mutex<Option<Hook>>,
    before_write: Mutex<Option<Hook>>,
    after_write: Mutex<Option<Hook>>,
    while_ingesting: Mutex<Option<Hook>>,
}

impl FaultyEngine {
    /// Wraps `engine` and allows `steps` mutations.
    #[must_use]
    pub fn new(engine: Arc<dyn Engine>, steps: u64) -> Arc<Self> {
        Arc::new(FaultyEngine {
            engine,
            steps: AtomicU64::new(steps),
            after_read: Mutex::new(None),
            before_write: Mutex::new(None),
            after_write: Mutex::new(None),
            while_ingesting: Mutex::new(None),
        })
    }

    /// Allows `steps` more mutations from now on.
    pub fn fail_after(&self, steps: u64) {
        self.steps.store(steps, Ordering::SeqCst);
    }

    /// Runs `hook` once, after the next read has found its row and before it returns.
    pub fn after_read(&self, hook: impl FnOnce() + Send + 'static) {
        *self.after_read.lock() = Some(Box::new(hook));
    }

    /// Runs `hook` once, inside the next write and before its batch is visible.
    pub fn before_write(&self, hook: impl FnOnce() + Send + 'static) {
        *self.before_write.lock() = Some(Box::new(hook));
    }

    /// Runs `hook` once, after the next batch is visible and before the write returns.
    pub(crate) fn after_write(&self, hook: impl FnOnce() + Send + 'static) {
        *self.after_write.lock() = Some(Box::new(hook));
    }

    /// Runs `hook` once, during the next ingest.
    pub fn while_ingesting(&self, hook: impl FnOnce() + Send + 'static) {
        *self.while_ingesting.lock() = Some(Box::new(hook));
    }

    fn run_hook(slot: &Mutex<Option<Hook>>) {
        let hook = slot.lock().take();
        if let Some(hook) = hook {
            hook();
        }
    }

    fn step(&self) -> Result<(), StorageError> {
        let left = self.steps.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
        left.map(|_| ()).map_err(|_| StorageError::Stopped)
    }
}

impl Engine for FaultyEngine {
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let found = self.engine.get(column, key);
        Self::run_hook(&self.after_read);
        found
    }

    fn get_cached(&self, column: ColumnFamily, key: &[u8]) -> Result<CachedRead, StorageError> {
        let found = self.engine.get_cached(column, key);
        Self::run_hook(&self.after_read);
        found
    }

    fn get_persisted(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.engine.get_persisted(column, key)
    }

    fn view(&self) -> Arc<dyn View> {
        let view = self.engine.view();
        Self::run_hook(&self.after_read);
        view
    }

    fn write_edits(&self, edits: &[Edit]) -> Result<(), StorageError> {
        self.step()?;
        Self::run_hook(&self.before_write);
        let written = self.engine.write_edits(edits);
        Self::run_hook(&self.after_write);
        written
    }

    fn can_write_inline(&self) -> bool {
        self.engine.can_write_inline()
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.step()?;
        self.engine.flush()
    }

    fn stage(&self, id: u64) -> Result<Box<dyn IngestWriter>, StorageError> {
        self.engine.stage(id)
    }

    fn verify_stage(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        self.step()?;
        self.engine.verify_stage(manifest)
    }

    fn ingest(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        self.step()?;
        Self::run_hook(&self.while_ingesting);
        self.engine.ingest(manifest)
    }

    fn is_worth_ingesting(&self, bytes: usize) -> bool {
        self.engine.is_worth_ingesting(bytes)
    }

    fn ingest_batch(&self, batch: &Batch) -> Result<bool, StorageError> {
        self.step()?;
        Self::run_hook(&self.while_ingesting);
        self.engine.ingest_batch(batch)
    }

    fn stages(&self) -> Result<Vec<u64>, StorageError> {
        self.engine.stages()
    }

    fn discard_stage(&self, id: u64) -> Result<(), StorageError> {
        self.step()?;
        self.engine.discard_stage(id)
    }

    fn background_error(&self) -> Option<StorageError> {
        self.engine.background_error()
    }

    fn integrity(&self) -> Option<Arc<dyn Integrity>> {
        self.engine.integrity()
    }

    fn stats(&self) -> EngineStats {
        self.engine.stats()
    }

    fn estimate(&self, column: ColumnFamily, ranges: &[KeyRange]) -> Vec<u64> {
        self.engine.estimate(column, ranges)
    }
}
