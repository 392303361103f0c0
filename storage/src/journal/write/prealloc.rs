//! Segment preallocation: the pool of spare segments.
//!
//! A segment is preallocated once, in pieces between batches so that no append waits for a whole one, and is later
//! recycled by renaming. One spare is always reserved for meta records, so that a purge fits on a full disk. A second
//! is prepared once the active segment is a quarter full.
//!
//! **Invariant.** A spare has its full length in real blocks. Its old contents never validate, because it gets a new
//! epoch before its first record.

use super::Writer;
use crate::{
    error::StorageError,
    journal::{
        JournalOptions,
        format::segment::{Epoch, Role, Segment},
        fs::{FileSystem, SegmentFile},
    },
};
use std::{io, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Spares beyond this many are removed, unless a caller is waiting for them.
const SPARES_MAX: u64 = 4;
/// Bytes preallocated in one step between batches. The next batch waits for it.
const PIECE_BYTES: u64 = 1 << 20;

/// The retry interval on a full disk, unless a caller is waiting.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A preallocated, unused segment file.
pub(crate) struct Spare {
    pub(crate) epoch: Epoch,
    pub(crate) role: Role,
    pub(crate) length: u64,
    pub(crate) file: Arc<dyn SegmentFile>,
}

impl Spare {
    /// Renames it into the log.
    pub(crate) fn activate(self, fs: &dyn FileSystem, epoch: Epoch) -> Result<Segment, StorageError> {
        rename(fs, &self.role.name(self.epoch), &Role::Segment.name(epoch))?;
        Ok(Segment { epoch, length: self.length, file: self.file })
    }

    /// Turns a segment into a spare, or removes it if it does not have the configured size.
    pub(crate) fn retire(
        segment: Segment,
        role: Role,
        fs: &dyn FileSystem,
        options: &JournalOptions,
    ) -> Result<Option<Spare>, StorageError> {
        let Segment { epoch, length, file } = segment;
        if length != options.segment_bytes {
            remove(fs, &role.name(epoch))?;
            return Ok(None);
        }
        rename(fs, &role.name(epoch), &Role::Spare.name(epoch))?;
        Ok(Some(Spare { epoch, role: Role::Spare, length, file }))
    }
}

/// Renames a file durably.
pub(crate) fn rename(fs: &dyn FileSystem, from: &str, to: &str) -> Result<(), StorageError> {
    let renamed = fs.rename(from, to).and_then(|()| fs.sync_directory());
    renamed.map_err(|why| StorageError::io("rename", fs.path(from), &why))
}

/// Removes a file durably.
pub(crate) fn remove(fs: &dyn FileSystem, name: &str) -> Result<(), StorageError> {
    let removed = fs.remove(name).and_then(|()| fs.sync_directory());
    removed.map_err(|why| StorageError::io("remove", fs.path(name), &why))
}

/// The spare that is being preallocated.
struct Preparing {
    epoch: Epoch,
    file: Arc<dyn SegmentFile>,
    written: u64,
}

/// The pool of spare segments.
#[derive(Default)]
pub(crate) struct SegmentPool {
    ready: Vec<Spare>,
    preparing: Option<Preparing>,
    /// When the last preallocation failed; `None` after a success.
    failed: Option<Instant>,
}

impl SegmentPool {
    pub(crate) fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    pub(crate) fn len(&self) -> u64 {
        self.ready.len() as u64
    }

    pub(crate) fn take(&mut self) -> Option<Spare> {
        self.ready.pop()
    }

    /// Keeps a retired segment.
    pub(crate) fn add(&mut self, spare: Spare) {
        self.ready.push(spare);
    }

    /// Preallocates the next piece of a spare. Returns true when the spare is complete.
    pub(crate) fn prepare_piece(
        &mut self,
        fs: &dyn FileSystem,
        bytes: u64,
        last_epoch: &mut Epoch,
    ) -> io::Result<bool> {
        let preparing = match &mut self.preparing {
            Some(preparing) => preparing,
            None => {
                let epoch = last_epoch.next();
                let file = fs.create(&Role::Preparing.name(epoch))?;
                *last_epoch = epoch;
                self.preparing.insert(Preparing { epoch, file, written: 0 })
            }
        };
        let to = (preparing.written + PIECE_BYTES).min(bytes);
        preparing.file.preallocate(preparing.written, to)?;
        preparing.written = to;
        if to < bytes {
            return Ok(false);
        }
        preparing.file.sync()?;
        let Preparing { epoch, file, .. } = self.preparing.take().expect("just worked on");
        fs.rename(&Role::Preparing.name(epoch), &Role::Spare.name(epoch))?;
        fs.sync_directory()?;
        self.ready.push(Spare { epoch, role: Role::Spare, length: bytes, file });
        Ok(true)
    }

    /// Removes an unfinished spare.
    pub(crate) fn abandon(&mut self, fs: &dyn FileSystem) {
        let Some(preparing) = self.preparing.take() else { return };
        if let Err(error) = remove(fs, &Role::Preparing.name(preparing.epoch)) {
            tracing::warn!(%error, "could not remove an unfinished journal segment");
        }
    }
}

impl Writer {
    /// The number of spares that should be ready now.
    fn spares_due(&self) -> u64 {
        let is_filling = self.active.offset > self.active.segment.length / 4;
        let wanted = self.shared.state.lock().space.spares_wanted;
        (1 + u64::from(is_filling)).max(wanted)
    }

    pub(crate) fn needs_spares(&self) -> bool {
        self.spares.len() < self.spares_due()
    }

    /// Preallocates one piece, or all missing spares if `is_urgent` or a caller is waiting.
    pub(crate) fn prepare(&mut self, is_urgent: bool) {
        loop {
            let due = self.spares_due().max(u64::from(is_urgent));
            if self.spares.len() >= due {
                return self.trim_spares(due);
            }
            let is_awaited = is_urgent || self.shared.state.lock().space.spares_wanted > 0;
            if !is_awaited && self.spares.failed.is_some_and(|failed| failed.elapsed() < RETRY_INTERVAL) {
                return;
            }
            let bytes = self.options.segment_bytes;
            match self.spares.prepare_piece(&*self.fs, bytes, &mut self.last_epoch) {
                Ok(is_ready) => {
                    self.shared.state.lock().space.spares = self.spares.len();
                    if !is_ready && !is_awaited {
                        return;
                    }
                }
                Err(why) => return self.record_disk_full(&why),
            }
        }
    }

    fn record_disk_full(&mut self, why: &io::Error) {
        self.spares.abandon(&*self.fs);
        self.spares.failed = Some(Instant::now());
        let bytes = self.options.segment_bytes;
        let mut state = self.shared.state.lock();
        if state.space.full.is_none() {
            tracing::warn!(%why, "no space for another journal segment");
        }
        state.space.full = Some(format!("no space for a journal segment of {bytes} bytes: {why}"));
        state.space.spares_wanted = 0;
    }

    /// Called when there are enough spares: removes the excess and clears the disk-full state.
    fn trim_spares(&mut self, due: u64) {
        while self.spares.len() > due.max(SPARES_MAX) {
            let Some(spare) = self.spares.take() else { break };
            if let Err(error) = remove(&*self.fs, &spare.role.name(spare.epoch)) {
                tracing::warn!(%error, "could not remove a spare journal segment");
            }
        }
        self.spares.failed = None;
        let mut state = self.shared.state.lock();
        state.space.full = None;
        state.space.spares_wanted = 0;
        state.space.spares = self.spares.len();
    }
}
