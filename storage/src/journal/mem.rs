//! The journal on a simulated disk.
//!
//! It has the same code and format as `file`, but runs on the caller's thread. In *automatic* mode, `append` and
//! `append_meta` write, sync and run completions before they return. In *stepped* mode, records wait for
//! [`MemJournal::step`], so a simulator can advance time or cut the power between a write and its sync.
//!
//! **Invariant.** Deterministic: no threads, no randomness and only tokio's clock.

use super::{
    BatchNumber, Completion, GroupState, Journal, JournalOptions, JournalStatus, LogRecord, MetaRecord,
    format::record::RecordBody,
    fs::sim::MemDisk,
    handle::Shared,
    recovery,
    state::{NoSpace, State},
    write::{Step, Writer},
};
use crate::{cipher::Cipher, error::StorageError};
use kvorum_api::GroupId;
use parking_lot::{MutexGuard, ReentrantMutex};
use std::{cell::RefCell, ops::Range, sync::Arc};

/// A journal on a [`MemDisk`].
pub struct MemJournal {
    shared: Arc<Shared>,
    /// `None` once stopped. Other threads block on the mutex; a completion that re-enters on the same thread finds the
    /// cell borrowed.
    writer: ReentrantMutex<RefCell<Option<Writer>>>,
    disk: MemDisk,
    is_stepped: bool,
}

impl MemJournal {
    /// Opens the journal on `disk` in automatic mode: records are synced before the call that queued them returns. On a
    /// stalled disk they wait for [`MemJournal::run`] or the next call after the stall. Completions run on the caller's
    /// thread.
    ///
    /// # Errors
    /// The disk is in use or corrupt.
    pub fn open(disk: MemDisk, options: JournalOptions) -> Result<Arc<MemJournal>, StorageError> {
        MemJournal::open_with(disk, options, None)
    }

    /// Like [`MemJournal::open`]; with a cipher, entries are stored encrypted.
    ///
    /// # Errors
    /// Also if the journal was written with a cipher and is opened without one, or the reverse.
    pub fn open_with(
        disk: MemDisk,
        options: JournalOptions,
        cipher: Option<Arc<Cipher>>,
    ) -> Result<Arc<MemJournal>, StorageError> {
        let journal = MemJournal::make(disk, options, cipher, false)?;
        journal.run();
        Ok(journal)
    }

    /// Opens the journal on `disk`; records wait for [`MemJournal::step`].
    ///
    /// # Errors
    /// As [`MemJournal::open`].
    pub fn open_stepped(disk: MemDisk, options: JournalOptions) -> Result<Arc<MemJournal>, StorageError> {
        MemJournal::make(disk, options, None, true)
    }

    fn make(
        disk: MemDisk,
        options: JournalOptions,
        cipher: Option<Arc<Cipher>>,
        is_stepped: bool,
    ) -> Result<Arc<MemJournal>, StorageError> {
        let Some(fs) = disk.try_lock() else {
            let why = "another journal has it open".to_owned();
            return Err(StorageError::Io { operation: "lock", path: "memory".into(), why });
        };
        let writer = recovery::open(Box::new(fs), options, cipher)?;
        let shared = writer.shared.clone();
        Ok(Arc::new(MemJournal { shared, writer: ReentrantMutex::new(RefCell::new(Some(writer))), disk, is_stepped }))
    }

    #[must_use]
    pub fn disk(&self) -> &MemDisk {
        &self.disk
    }

    /// The term of a group's entry, if the log has that entry and has not synced it. Unlike [`Journal::when_durable`]
    /// it requests no sync, so a check of invariants changes nothing.
    #[must_use]
    pub fn unsynced_term(&self, group: GroupId, index: u64) -> Option<u64> {
        let state = self.shared.state.lock();
        let slot = state.index.group(group)?.slot(index)?;
        (slot.sync_state.location().is_none() && !slot.is_copy).then_some(slot.term)
    }

    /// Writes the queue as one batch, or syncs the written batch and runs its completions. A stalled disk does not
    /// sync.
    pub fn step(&self) -> Step {
        let guard = self.writer.lock();
        // Re-entered from a completion: the outer call does the work.
        let Ok(mut borrowed) = guard.try_borrow_mut() else { return Step::Idle };
        let Some(writer) = borrowed.as_mut() else { return Step::Idle };
        if writer.unsynced() > 0 && self.disk.is_stalled() {
            return Step::Idle;
        }
        let step = writer.step();
        if step == Step::Idle && writer.needs_spares() {
            writer.prepare(false);
        }
        step
    }

    /// Steps until nothing is left to do, or the disk is stalled.
    pub fn run(&self) {
        while self.step() != Step::Idle {}
    }

    fn submit(&self, group: GroupId, contents: Vec<RecordBody>, done: Completion) -> Result<(), StorageError> {
        self.shared.submit(group, contents, done, &|state, no_space| self.make_space(state, no_space))?;
        self.drive();
        Ok(())
    }

    fn drive(&self) {
        if !self.is_stepped {
            self.run();
        }
    }

    fn make_space(&self, state: &mut MutexGuard<'_, State>, no_space: NoSpace) -> Result<(), StorageError> {
        state.space.spares_wanted = no_space.spares;
        MutexGuard::unlocked(state, || {
            let guard = self.writer.lock();
            if let Ok(mut borrowed) = guard.try_borrow_mut() {
                borrowed.iter_mut().for_each(|writer| writer.prepare(false));
            }
        });
        if state.space.spares >= no_space.spares {
            return Ok(());
        }
        state.space.spares_wanted = 0;
        let why = state.space.full.clone();
        Err(StorageError::DiskFull(why.unwrap_or_else(|| "no preallocated journal segment is ready".to_owned())))
    }
}

impl Journal for MemJournal {
    fn append(&self, group: GroupId, entries: Vec<LogRecord>, done: Completion) -> Result<(), StorageError> {
        if entries.is_empty() {
            self.shared.submit_empty(group, done)?;
            self.drive();
            return Ok(());
        }
        self.submit(group, entries.into_iter().map(RecordBody::Entry).collect(), done)
    }

    fn append_meta(&self, group: GroupId, mark: MetaRecord, done: Completion) -> Result<(), StorageError> {
        self.submit(group, vec![self.shared.meta_body(group, mark)], done)
    }

    fn entries(&self, group: GroupId, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogRecord>, StorageError> {
        self.shared.entries(group, range, bytes_max)
    }

    fn group(&self, group: GroupId) -> GroupState {
        self.shared.group(group)
    }

    fn groups(&self) -> Vec<GroupId> {
        self.shared.state.lock().index.groups()
    }

    fn when_durable(
        &self,
        group: GroupId,
        index: u64,
        done: Box<dyn FnOnce(Result<BatchNumber, StorageError>) + Send>,
    ) {
        self.shared.when_durable(group, index, done);
        self.drive();
    }

    fn last_synced(&self) -> BatchNumber {
        self.shared.last_synced()
    }

    fn oldest_held_by(&self) -> Option<(GroupId, u64)> {
        self.shared.state.lock().oldest_held_by()
    }

    fn status(&self) -> JournalStatus {
        self.shared.state.lock().status()
    }

    fn stop(&self) {
        self.shared.state.lock().is_stopped = true;
        self.run();
        let guard = self.writer.lock();
        let Some(mut writer) = guard.try_borrow_mut().ok().and_then(|mut borrowed| borrowed.take()) else { return };
        if writer.unsynced() > 0 {
            writer.poison(&StorageError::Stopped);
        }
        writer.finish();
        drop(writer);
        self.shared.release();
    }
}
