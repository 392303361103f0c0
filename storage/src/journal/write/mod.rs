//! The group-commit writer: one write and one sync per batch.
//!
//! ```text
//!   Idle ───due───▶ write batch n ──▶ Written ──▶ sync ──▶ Synced: notify, recycle, prepare spares
//!    ▲                                                        │
//!    └──────── nothing due: sync marker "n is synced" ◀───────┘
//!              (the next batch header records that too, so a driver may wait briefly for one)
//! ```
//!
//! The driver (a thread in `file`, the caller in `mem`) owns the writer and calls [`Writer::step`] repeatedly. Between
//! steps a simulator can advance time or cut the power. There is no timer: records that arrive during a sync join the
//! next batch.
//!
//! **Invariant.** Batch n + 1 is written only after batch n is synced. Nothing is written after a failed write or sync.

pub(crate) mod prealloc;
mod recycle;

use super::{
    BatchNumber, Completion, JournalOptions,
    format::{
        record::BatchBuffer,
        segment::{BATCH_HEADER_BYTES, BatchHeader, Epoch, SEGMENT_HEADER_BYTES, Segment, SegmentHeader},
    },
    fs::FileSystem,
    group_log::RecordLocation,
    handle::{Shared, notify_waiters},
    state::{IndexUpdate, QueuedRecord, RESERVE_BYTES, WrittenRecord},
};
use crate::{error::StorageError, planted};
use prealloc::SegmentPool;
use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, atomic::Ordering},
};
use tokio::time::Instant;

/// The unit in which a disk loses data.
const DISK_BLOCK_BYTES: u64 = 4_096;

/// What a step did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// No sync is due, or the journal is poisoned.
    Idle,
    /// A batch was written. It is lost if the power fails now.
    Written,
    /// The batch was synced and its completions ran.
    Synced,
}

/// The segment that is being written.
pub(super) struct ActiveSegment {
    pub(super) segment: Segment,
    /// Offset of the next batch; 0 if the segment header is not written yet.
    pub(super) offset: u64,
}

impl ActiveSegment {
    /// Bytes available for the records of the next batch.
    pub(super) fn free(&self) -> u64 {
        let header = if self.offset == 0 { SEGMENT_HEADER_BYTES as u64 } else { 0 };
        self.segment.length.saturating_sub(self.offset + header + BATCH_HEADER_BYTES as u64 + RESERVE_BYTES)
    }
}

/// The half of the journal that owns the files.
pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) fs: Box<dyn FileSystem>,
    pub(super) options: JournalOptions,
    pub(super) active: ActiveSegment,
    pub(super) spares: SegmentPool,
    pub(super) last_epoch: Epoch,
    pub(super) last_batch: BatchNumber,
    pub(super) last_synced: BatchNumber,
    pub(super) backlog: VecDeque<QueuedRecord>,
    pub(super) unsynced: Option<Vec<WrittenRecord>>,
    /// No header records yet that the last batch is synced.
    pub(super) needs_sync_marker: bool,
    pub(super) buffer: BatchBuffer,
    /// A read for copying forward failed: the oldest segment stays as it is.
    pub(super) is_copying_blocked: bool,
}

impl Writer {
    /// Writes the next batch, or syncs the one that was written.
    pub(super) fn step(&mut self) -> Step {
        if self.shared.state.lock().poisoned.is_some() {
            return Step::Idle;
        }
        let done = match self.unsynced.take() {
            Some(written) => self.sync(written).map(|()| Step::Synced),
            None => self.write(),
        };
        done.unwrap_or_else(|error| {
            self.poison(&error);
            Step::Idle
        })
    }

    /// Whether records that did not fit are waiting for the next batch.
    pub(super) fn has_more(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// The number of records in the written but unsynced batch.
    pub(super) fn unsynced(&self) -> usize {
        self.unsynced.as_ref().map_or(0, Vec::len)
    }

    fn write(&mut self) -> Result<Step, StorageError> {
        if self.backlog.is_empty() {
            let mut state = self.shared.state.lock();
            self.backlog.extend(state.take_due());
            if self.backlog.is_empty() {
                drop(state);
                return self.write_sync_marker().map(|()| Step::Idle);
            }
        }
        if u64::from(self.backlog[0].bytes) > self.active.free() {
            self.rotate()?;
        }
        self.shared.state.lock().sync_began.get_or_insert_with(Instant::now);
        let number = BatchNumber(self.last_batch.0 + 1);
        let written = self.build(number);
        // Store the records before writing, so that `poison` finds them if the write fails.
        self.unsynced = Some(written);
        let mut slices = self.buffer.slices();
        let file = &self.active.segment.file;
        file.write_at(self.active.offset, &mut slices).map_err(|why| self.io("write", &why))?;
        self.active.offset += self.buffer.len() as u64;
        self.last_batch = number;
        self.needs_sync_marker = false;
        let records = self.unsynced.as_ref().expect("just set");
        self.shared.state.lock().written(records, self.active.free());
        Ok(Step::Written)
    }

    /// Encodes as much of the backlog as fits into one batch and the active segment.
    fn build(&mut self, number: BatchNumber) -> Vec<WrittenRecord> {
        let epoch = self.active.segment.epoch;
        let start = self.active.offset;
        let bytes_max = self.active.free().min(self.options.batch_bytes_max as u64);
        self.buffer.clear();
        if start == 0 {
            self.buffer.put(&self.segment_header().encode());
        }
        let header_at = self.buffer.len();
        let records_at = header_at + BATCH_HEADER_BYTES;
        self.buffer.put(&[0; BATCH_HEADER_BYTES]);
        let mut written = Vec::new();
        while let Some(queued) = self.backlog.front() {
            let bytes = (self.buffer.len() - records_at) as u64 + u64::from(queued.bytes);
            if bytes > bytes_max && !written.is_empty() {
                break;
            }
            let mut queued = self.backlog.pop_front().expect("the backlog is not empty");
            self.shared.encrypt(queued.group, &mut queued.content);
            let offset = (start + self.buffer.len() as u64) as u32;
            let location = RecordLocation { epoch, offset, bytes: queued.bytes, batch: number };
            self.buffer.put_record(queued.group, &queued.content, epoch.seed());
            let update = IndexUpdate::of(&queued.content);
            let QueuedRecord { ticket, group, done, .. } = queued;
            written.push(WrittenRecord { ticket, group, update, location, done });
        }
        let header = BatchHeader {
            number,
            previous: self.last_batch,
            synced: self.last_synced,
            offset: start + header_at as u64,
            records: written.len() as u32,
            bytes: (self.buffer.len() - records_at) as u32,
        };
        self.buffer.patch(header_at, &header.encode(epoch));
        written
    }

    fn segment_header(&self) -> SegmentHeader {
        let Segment { epoch, length, .. } = self.active.segment;
        let is_encrypted = self.shared.cipher.is_some();
        SegmentHeader { epoch, replaces: None, length, previous: self.last_batch, is_encrypted }
    }

    fn sync(&mut self, written: Vec<WrittenRecord>) -> Result<(), StorageError> {
        if let Err(why) = self.active.segment.file.sync() {
            self.unsynced = Some(written);
            return Err(self.io("sync", &why));
        }
        let number = self.last_batch;
        self.last_synced = number;
        self.needs_sync_marker = true;
        // Publish before running completions, so that a notified caller sees at least this batch number.
        self.shared.last_synced.store(number.0, Ordering::Release);
        let waiters = {
            let mut state = self.shared.state.lock();
            let waiters = state.batch_synced(number, &written);
            if !self.backlog.is_empty() {
                state.sync_began.get_or_insert_with(Instant::now);
            }
            waiters
        };
        for done in completions_to_run(written) {
            done.complete(Ok(()));
        }
        notify_waiters(waiters, &Ok(number));
        self.recycle()?;
        self.prepare(false);
        Ok(())
    }

    /// If no batch follows, writes an empty one whose header shows recovery that the last batch is synced. It is not
    /// synced itself. A copy goes to the end of the segment, so that one lost block does not take both a batch and the
    /// proof of its sync.
    fn write_sync_marker(&mut self) -> Result<(), StorageError> {
        let end = self.active.offset + BATCH_HEADER_BYTES as u64;
        if !std::mem::take(&mut self.needs_sync_marker) || self.active.offset == 0 || end > self.active.segment.length {
            return Ok(());
        }
        let number = BatchNumber(self.last_batch.0 + 1);
        let previous = self.last_batch;
        let synced = self.last_synced;
        let offset = self.active.offset;
        let header = BatchHeader { number, previous, synced, offset, records: 0, bytes: 0 };
        self.write_header(header)?;
        let copy_offset = self.active.segment.length - RESERVE_BYTES;
        if copy_offset >= end.next_multiple_of(DISK_BLOCK_BYTES) && !planted!("sync-marker-not-copied") {
            self.write_header(BatchHeader { offset: copy_offset, ..header })?;
        }
        self.active.offset = end;
        self.last_batch = number;
        self.shared.state.lock().space.active_free = self.active.free();
        Ok(())
    }

    fn write_header(&mut self, header: BatchHeader) -> Result<(), StorageError> {
        self.buffer.clear();
        self.buffer.put(&header.encode(self.active.segment.epoch));
        let file = &self.active.segment.file;
        file.write_at(header.offset, &mut self.buffer.slices()).map_err(|why| self.io("write", &why))
    }

    /// Switches to a spare segment. The rename is durable before its first record can be acknowledged.
    fn rotate(&mut self) -> Result<(), StorageError> {
        if self.last_synced < self.last_batch {
            // Sync the trailing sync marker: a segment must be fully synced before the next one is written.
            self.active.segment.file.sync().map_err(|why| self.io("sync", &why))?;
            self.last_synced = self.last_batch;
        }
        if self.spares.is_empty() {
            self.prepare(true);
        }
        let Some(spare) = self.spares.take() else {
            let why = "no preallocated segment is left".to_owned();
            return Err(StorageError::Io { operation: "rotate", path: self.fs.path("."), why });
        };
        self.last_epoch = self.last_epoch.next();
        let segment = spare.activate(&*self.fs, self.last_epoch)?;
        tracing::debug!(epoch = segment.epoch.0, "a journal segment begins");
        let mut state = self.shared.state.lock();
        state.segments.insert(segment.epoch, segment.clone());
        self.active = ActiveSegment { segment, offset: 0 };
        state.space.active_free = self.active.free();
        state.space.spares = self.spares.len();
        Ok(())
    }

    /// Stops accepting records and fails every pending completion and waiter.
    pub(super) fn poison(&mut self, error: &StorageError) {
        let why = error.to_string();
        tracing::error!(why, "the journal is poisoned");
        let (queue, waiters) = self.shared.state.lock().poison(&why);
        let refused = StorageError::Poisoned(why);
        for record in self.unsynced.take().unwrap_or_default() {
            record.done.complete(Err(refused.clone()));
        }
        for queued in self.backlog.drain(..).chain(queue) {
            queued.done.complete(Err(refused.clone()));
        }
        notify_waiters(waiters, &Err(refused));
    }

    /// At shutdown: writes and syncs the last sync marker.
    pub(super) fn finish(&mut self) {
        if self.shared.state.lock().poisoned.is_some() {
            return;
        }
        if let Err(error) = self.write_sync_marker() {
            tracing::warn!(%error, "could not write the journal's final sync marker");
        }
        if let Err(why) = self.active.segment.file.sync() {
            tracing::warn!(%why, "could not sync the journal's final sync marker");
        }
    }

    fn io(&self, operation: &'static str, why: &std::io::Error) -> StorageError {
        StorageError::io(operation, self.shared.path(self.active.segment.epoch), why)
    }
}

/// The completions to run on success, oldest first. Of a group's watermarks only the newest is kept.
fn completions_to_run(written: Vec<WrittenRecord>) -> Vec<Completion> {
    let mut seen = BTreeSet::new();
    let mut completions = Vec::new();
    for record in written.into_iter().rev() {
        match record.done {
            Completion::None => {}
            Completion::Watermark(_) if !seen.insert(record.group) => {}
            done => completions.push(done),
        }
    }
    completions.reverse();
    completions
}
