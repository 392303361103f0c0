//! The simulated disk under a [`MemEngine`]: durable state and fault injection.
//!
//! **Invariant.** Only the latest boot can read or change the disk; earlier ones get `Stopped`.
//!
//! The disk never fails at random: the simulator chooses the faults and calls these methods.

use super::{Columns, MemEngine, ingest::MemFiles};
use crate::{
    engine::{ColumnFamily, KeyRange},
    error::StorageError,
};
use parking_lot::{Mutex, RwLock};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

/// The state that survives a power loss. Clones share the same disk.
#[derive(Clone, Default)]
pub struct MemDisk {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// Incremented by every open and every power loss. Atomic so that reads need no lock.
    boot: AtomicU64,
    state: Mutex<DiskState>,
}

/// The disk's contents and pending faults.
#[derive(Default)]
pub(super) struct DiskState {
    pub(super) flushed: Columns,
    /// The rows of the running engine.
    live: Weak<RwLock<Columns>>,
    pub(super) stages: BTreeMap<u64, MemFiles>,
    pub(super) flushes: u64,
    /// How many runs were ingested.
    pub(super) runs: u64,
    pub(super) run_bytes: u64,
    pub(super) refuses_runs: bool,
    /// The value of `flushes` when the last run was ingested.
    pub(super) flushes_before_run: Option<u64>,
    pub(super) background_error: Option<StorageError>,
    next_write_error: Option<StorageError>,
    next_flush_error: Option<StorageError>,
    /// Durable operations until the power fails.
    operations_left: Option<u64>,
    /// Becomes `operations_left` when the next snapshot install begins.
    operations_left_in_install: Option<u64>,
}

impl DiskState {
    /// Fails if a write fault is pending.
    pub(super) fn admit_write(&mut self) -> Result<(), StorageError> {
        if let Some(error) = &self.background_error {
            return Err(error.clone());
        }
        if self.operations_left == Some(0) {
            return Err(StorageError::Stopped);
        }
        match self.next_write_error.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Fails if a flush fault is pending. As in RocksDB, a failed flush becomes a sticky background error.
    pub(super) fn admit_flush(&mut self) -> Result<(), StorageError> {
        self.count_operation()?;
        if self.background_error.is_none() {
            self.background_error = self.next_flush_error.take();
        }
        match self.background_error.clone() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

impl DiskState {
    /// Starts the countdown set by `fail_in_installation`, if any.
    pub(super) fn begin_installation(&mut self) {
        self.operations_left = self.operations_left_in_install.take().or(self.operations_left);
    }

    /// Counts one durable operation; fails once the power is out.
    pub(super) fn count_operation(&mut self) -> Result<(), StorageError> {
        match &mut self.operations_left {
            Some(0) => Err(StorageError::Stopped),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl MemDisk {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        MemDisk::default()
    }

    /// Starts a new engine from the flushed state and stops all earlier ones.
    #[must_use]
    pub fn open(&self) -> Arc<MemEngine> {
        let mut state = self.shared.state.lock();
        state.background_error = None;
        state.operations_left = None;
        let boot = self.shared.boot.fetch_add(1, Ordering::SeqCst) + 1;
        let live = Arc::new(RwLock::new(state.flushed.clone()));
        state.live = Arc::downgrade(&live);
        Arc::new(MemEngine { disk: self.clone(), boot, live, unflushed_bytes: AtomicU64::new(0) })
    }

    /// Simulates a power loss: drops unflushed data and stops the running engine.
    pub fn lose_power(&self) {
        let mut state = self.shared.state.lock();
        state.next_write_error = None;
        state.next_flush_error = None;
        self.shared.boot.fetch_add(1, Ordering::SeqCst);
    }

    /// Another disk with the same flushed bytes and stages: a copy of the data directory.
    #[must_use]
    pub fn duplicate(&self) -> MemDisk {
        let state = self.shared.state.lock();
        let copy = MemDisk::new();
        let mut copied = copy.shared.state.lock();
        copied.flushed = state.flushed.clone();
        copied.stages = state.stages.clone();
        drop(copied);
        copy
    }

    /// Destroys the rows from `start` to `end`. Reads that look for them fail until the range is deleted.
    pub fn damage(&self, column: ColumnFamily, start: &[u8], end: &[u8]) {
        let mut state = self.shared.state.lock();
        let destroy = |columns: &mut Columns| {
            columns.delete_range(column, start, end);
            columns.holes.get_or_insert_default().0.push((column, KeyRange::new(start, Some(end))));
        };
        destroy(&mut state.flushed);
        if let Some(live) = state.live.upgrade() {
            destroy(&mut live.write());
        }
    }

    /// Whether it has damage that is not salvaged.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.shared.state.lock().flushed.holes.is_some()
    }

    /// The next write fails with `error` and changes nothing.
    pub fn fail_next_write(&self, error: StorageError) {
        self.shared.state.lock().next_write_error = Some(error);
    }

    /// The next flush or ingestion fails with `error` and changes nothing; the error stays as the background error.
    pub fn fail_next_flush(&self, error: StorageError) {
        self.shared.state.lock().next_flush_error = Some(error);
    }

    /// Cuts the power after this many flushes, ingests and stage changes. Writes then fail until the disk is reopened.
    pub fn fail_after_operations(&self, operations: u64) {
        self.shared.state.lock().operations_left = Some(operations);
    }

    /// Like `fail_after_operations`, but counts from the start of the next snapshot install (its `verify_stage`). The
    /// setting survives restarts.
    pub fn fail_in_installation(&self, operations: u64) {
        self.shared.state.lock().operations_left_in_install = Some(operations);
    }

    /// Whether [`MemDisk::fail_after_operations`] has cut the power since the last open.
    #[must_use]
    pub fn is_out_of_power(&self) -> bool {
        self.shared.state.lock().operations_left == Some(0)
    }

    /// Cancels any scheduled power loss.
    pub fn cancel_power_loss(&self) {
        let mut state = self.shared.state.lock();
        state.operations_left = None;
        state.operations_left_in_install = None;
    }

    /// Injects a background error: every write and flush fails with `error` until the disk is reopened.
    pub fn fail_in_background(&self, error: StorageError) {
        self.shared.state.lock().background_error = Some(error);
    }

    /// Has every run written row by row.
    pub fn refuse_runs(&self) {
        self.shared.state.lock().refuses_runs = true;
    }

    /// The number of ingested runs over all boots.
    #[must_use]
    pub fn runs(&self) -> u64 {
        self.shared.state.lock().runs
    }

    /// Whether a run was ingested after the last flush, so that a power loss undoes it.
    #[must_use]
    pub fn has_unflushed_run(&self) -> bool {
        let state = self.shared.state.lock();
        state.flushes_before_run == Some(state.flushes)
    }

    /// The number of flushes over all boots.
    #[must_use]
    pub fn flushes(&self) -> u64 {
        self.shared.state.lock().flushes
    }

    /// Corrupts a stage file. Returns whether it exists.
    pub fn damage_stage_file(&self, id: u64, name: &str, damage: impl FnOnce(&mut Vec<u8>)) -> bool {
        let mut state = self.shared.state.lock();
        let file = state.stages.get_mut(&id).and_then(|files| files.get_mut(name));
        file.map(damage).is_some()
    }

    /// Removes a stage file. Returns whether it existed.
    pub fn remove_stage_file(&self, id: u64, name: &str) -> bool {
        let mut state = self.shared.state.lock();
        state.stages.get_mut(&id).is_some_and(|files| files.remove(name).is_some())
    }

    pub(super) fn boot(&self) -> u64 {
        self.shared.boot.load(Ordering::SeqCst)
    }

    /// Runs `f` on the disk if `boot` is still the latest.
    pub(super) fn with_state<T>(
        &self,
        boot: u64,
        f: impl FnOnce(&mut DiskState) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut state = self.shared.state.lock();
        if self.boot() != boot {
            return Err(StorageError::Stopped);
        }
        f(&mut state)
    }
}
