//! The journal's queue and space accounting, shared by callers and the writer.
//!
//! ```text
//!   callers ──▶ admission (space) ─▶ index: readable ──▶ queue ─┐
//!                                                               ▼ writer: one batch, one sync
//!   callers ◀── completions, waiters ◀── index: located ◀───────┘
//! ```
//!
//! **Invariant.** Accepted records always fit into preallocated space, so a full disk refuses writes and never poisons
//! the journal. The last spare segment is reserved for meta records, so a purge always fits. After the first failed
//! write or sync, nothing is accepted or reported durable.

use super::{
    BatchNumber, Completion, JournalOptions, JournalStatus, LogRecord, MetaRecord,
    format::{
        record::{RecordBody, total_bytes},
        segment::{BATCH_HEADER_BYTES, Epoch, SEGMENT_HEADER_BYTES, Segment},
    },
    group_log::{GroupLog, MetaRecordKind, RecordLocation, SyncState, Ticket},
    index::Index,
};
use crate::{cipher, error::StorageError};
use kvorum_api::GroupId;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// A callback that gets the number of the batch that made a record durable.
pub(super) type Waiter = Box<dyn FnOnce(Result<BatchNumber, StorageError>) + Send>;

/// A record waiting to be written.
pub(super) struct QueuedRecord {
    pub(super) ticket: Ticket,
    pub(super) group: GroupId,
    pub(super) content: RecordBody,
    /// Bytes of the record.
    pub(super) bytes: u32,
    pub(super) done: Completion,
}

/// Worst-case header overhead per record: its own batch header and the sync marker after it.
const OVERHEAD_BYTES: u64 = 2 * BATCH_HEADER_BYTES as u64;
/// Bytes at the end of a segment reserved for a sync marker.
pub(super) const RESERVE_BYTES: u64 = BATCH_HEADER_BYTES as u64;

/// The preallocated space that a submission needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reservation {
    records: u64,
    bytes: u64,
    largest: u64,
    is_meta: bool,
}

/// A submission does not fit yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NoSpace {
    /// The number of spare segments with which it would fit.
    pub(super) spares: u64,
}

/// Deferrable records are written anyway once the queue is this long.
const DEFERRED_RECORDS_MAX: usize = 1_024;

/// Whether these records can wait for a sync that something else triggers. That holds for commit positions without a
/// completion: each is only slightly newer than the last, and its own sync would delay the next append.
fn is_deferrable(contents: &[RecordBody], done: &Completion) -> bool {
    let is_unwaited = matches!(done, Completion::None);
    is_unwaited && contents.iter().all(|content| matches!(content, RecordBody::Meta(MetaRecord::Committed(_))))
}

/// The preallocated space and how much of it queued records have reserved.
#[derive(Debug, Default)]
pub(super) struct SpaceAccounting {
    /// Bytes left for records in the active segment.
    pub(super) active_free: u64,
    pub(super) spares: u64,
    /// The number of spares that a blocked caller needs.
    pub(super) spares_wanted: u64,
    /// Bytes of records that fit into a spare.
    pub(super) spare_capacity: u64,
    /// Why the last attempt to prepare a spare failed.
    pub(super) full: Option<String>,
    queued: Reservation,
}

impl SpaceAccounting {
    pub(super) fn new(options: &JournalOptions) -> Self {
        let taken = SEGMENT_HEADER_BYTES as u64 + RESERVE_BYTES;
        SpaceAccounting { spare_capacity: options.segment_bytes.saturating_sub(taken), ..SpaceAccounting::default() }
    }

    /// Records are written in order and never split, so each segment may waste up to the largest record's size.
    fn check(&self, reservation: Reservation) -> Result<(), NoSpace> {
        let bytes = self.queued.bytes + reservation.bytes;
        let reserve = u64::from(!reservation.is_meta);
        if bytes <= self.active_free {
            // If the reserve spare became the active segment, refuse entries until there is a new reserve.
            return if self.spares >= reserve { Ok(()) } else { Err(NoSpace { spares: reserve }) };
        }
        let largest = self.queued.largest.max(reservation.largest);
        let overflow = bytes - self.active_free.saturating_sub(largest).min(bytes);
        let by_bytes = overflow.div_ceil((self.spare_capacity - largest).max(1));
        let spares = by_bytes.min(self.queued.records + reservation.records) + reserve;
        if spares <= self.spares { Ok(()) } else { Err(NoSpace { spares }) }
    }

    fn add(&mut self, reservation: Reservation) {
        self.queued.records += reservation.records;
        self.queued.bytes += reservation.bytes;
        self.queued.largest = self.queued.largest.max(reservation.largest);
    }

    /// Releases the reservation of records that were written.
    fn release(&mut self, records: u64, bytes: u64) {
        self.queued.records -= records;
        self.queued.bytes -= bytes;
        if self.queued.records == 0 {
            self.queued = Reservation::default();
        }
    }
}

/// The journal's mutable state, under one lock.
pub(super) struct State {
    pub(super) index: Index,
    pub(super) queue: Vec<QueuedRecord>,
    /// Whether the queue holds a record that cannot be deferred.
    is_awaited: bool,
    pub(super) space: SpaceAccounting,
    /// The log, oldest first; the last one is being written.
    pub(super) segments: BTreeMap<Epoch, Segment>,
    pub(super) bytes_max: u64,
    last_ticket: Ticket,
    pub(super) synced: Ticket,
    waiters: BTreeMap<Ticket, Vec<Waiter>>,
    pub(super) last_synced: BatchNumber,
    pub(super) sync_began: Option<Instant>,
    syncs: u64,
    records: u64,
    pub(super) poisoned: Option<String>,
    pub(super) is_stopped: bool,
    is_encrypted: bool,
}

impl State {
    pub(super) fn new(options: &JournalOptions, index: Index, last_synced: BatchNumber, is_encrypted: bool) -> Self {
        State {
            index,
            queue: Vec::new(),
            is_awaited: false,
            space: SpaceAccounting::new(options),
            segments: BTreeMap::new(),
            bytes_max: options.bytes_max,
            last_ticket: Ticket(0),
            synced: Ticket(0),
            waiters: BTreeMap::new(),
            last_synced,
            sync_began: None,
            syncs: 0,
            records: 0,
            poisoned: None,
            is_stopped: false,
            is_encrypted,
        }
    }

    /// Fails if the journal is poisoned or stopped.
    pub(super) fn check_open(&self) -> Result<(), StorageError> {
        match &self.poisoned {
            Some(why) => Err(StorageError::Poisoned(why.clone())),
            None if self.is_stopped => Err(StorageError::Stopped),
            None => Ok(()),
        }
    }

    /// The bytes that a queued record will take in a segment.
    fn stored_bytes(&self, content: &RecordBody) -> usize {
        let is_encrypted = self.is_encrypted && !matches!(content, RecordBody::Meta(_));
        total_bytes(content, if is_encrypted { cipher::OVERHEAD_BYTES } else { 0 })
    }

    /// The space that `contents` needs. Fails if a record is larger than a segment.
    pub(super) fn reservation_for(&self, contents: &[RecordBody]) -> Result<Reservation, StorageError> {
        let mut reservation = Reservation::default();
        for content in contents {
            let bytes = self.stored_bytes(content) as u64 + OVERHEAD_BYTES;
            reservation.records += 1;
            reservation.bytes += bytes;
            reservation.largest = reservation.largest.max(bytes);
            reservation.is_meta = matches!(content, RecordBody::Meta(_));
        }
        if reservation.largest > self.space.spare_capacity {
            let why = format!("{} bytes exceed record_bytes_max {}", reservation.largest, self.space.spare_capacity);
            return Err(StorageError::Io { operation: "append", path: "journal".into(), why });
        }
        Ok(reservation)
    }

    /// Checks that the reservation fits into preallocated space.
    pub(super) fn check_space(&self, reservation: Reservation) -> Result<(), NoSpace> {
        self.space.check(reservation)
    }

    /// Queues records of one group. `done` runs when all of them are durable.
    pub(super) fn queue(
        &mut self,
        group: GroupId,
        contents: Vec<RecordBody>,
        reservation: Reservation,
        mut done: Completion,
    ) {
        self.space.add(reservation);
        self.records += reservation.records;
        let count = contents.len();
        self.is_awaited |= !is_deferrable(&contents, &done);
        for (position, content) in contents.into_iter().enumerate() {
            self.last_ticket.0 += 1;
            let ticket = self.last_ticket;
            match &content {
                RecordBody::Entry(record) => self.index.append(group, record, ticket),
                RecordBody::EntryCopy(_) => unreachable!("copies are queued by `queue_copy`"),
                RecordBody::Meta(meta) => self.index.meta(group, meta, ticket),
            }
            let bytes = self.stored_bytes(&content) as u32;
            let is_last = position + 1 == count;
            let done = if is_last { std::mem::replace(&mut done, Completion::None) } else { Completion::None };
            self.queue.push(QueuedRecord { ticket, group, content, bytes, done });
        }
        self.start_stall_timer();
    }

    /// Starts the stall timer as soon as a sync is due, even if the writer is busy with something else.
    pub(super) fn start_stall_timer(&mut self) {
        if self.is_due() && self.sync_began.is_none() {
            self.sync_began = Some(Instant::now());
        }
    }

    /// Panics unless these entries may be appended to `group`.
    pub(super) fn assert_follows(&self, group: GroupId, contents: &[RecordBody]) {
        let indexes = contents.iter().filter_map(|content| match content {
            RecordBody::Entry(record) => Some(record.index),
            RecordBody::EntryCopy(_) | RecordBody::Meta(_) => None,
        });
        self.index.assert_follows(group, indexes);
    }

    /// Whether there is space to re-queue records of these sizes.
    pub(super) fn has_space_to_copy(&self, sizes: impl IntoIterator<Item = u64>) -> bool {
        let mut reservation = Reservation::default();
        for size in sizes {
            reservation.records += 1;
            reservation.bytes += size + OVERHEAD_BYTES;
            reservation.largest = reservation.largest.max(size + OVERHEAD_BYTES);
        }
        reservation.largest <= self.space.spare_capacity && self.space.check(reservation).is_ok()
    }

    /// Re-queues a live meta record so that its segment can be recycled. Returns false if there is no space.
    pub(super) fn requeue_meta(&mut self, group: GroupId, meta: MetaRecord) -> bool {
        let contents = vec![RecordBody::Meta(meta)];
        let Some(reservation) =
            self.reservation_for(&contents).ok().filter(|reservation| self.space.check(*reservation).is_ok())
        else {
            return false;
        };
        self.queue(group, contents, reservation, Completion::None);
        // Sync soon: its old segment is waiting to be recycled.
        self.is_awaited = true;
        true
    }

    /// Re-queues an entry if it is still at `location` and there is space.
    pub(super) fn queue_copy(&mut self, group: GroupId, record: LogRecord, location: RecordLocation) {
        let ticket = Ticket(self.last_ticket.0 + 1);
        let content = RecordBody::EntryCopy(record);
        let Ok(reservation) = self.reservation_for(std::slice::from_ref(&content)) else { return };
        let RecordBody::EntryCopy(record) = &content else { return };
        if self.space.check(reservation).is_err() || !self.index.copy_queued(group, record, location, ticket) {
            return;
        }
        self.last_ticket = ticket;
        self.is_awaited = true;
        self.space.add(reservation);
        let bytes = self.stored_bytes(&content) as u32;
        self.queue.push(QueuedRecord { ticket, group, content, bytes, done: Completion::None });
    }

    /// Keeps `done` until `group` is synced up to entry `index`. If it is already, returns `done` for the caller to
    /// run.
    pub(super) fn when_durable(&mut self, group: GroupId, index: u64, done: Waiter) -> Option<(Waiter, BatchNumber)> {
        let log = self.index.group(group);
        let sync_state = log.and_then(|log| log.slot(index)).map(|slot| slot.sync_state);
        let pending = match sync_state {
            Some(SyncState::Synced(location)) => return Some((done, location.batch)),
            Some(SyncState::Pending(ticket)) => Some(ticket),
            // Purged or beyond the end: wait for everything queued for the group.
            None => log.and_then(GroupLog::last_pending),
        };
        let Some(ticket) = pending else { return Some((done, self.last_synced)) };
        self.waiters.entry(ticket).or_default().push(done);
        self.is_awaited = true;
        self.start_stall_timer();
        None
    }

    /// Whether the queue needs a sync now. Deferrable records alone do not trigger one.
    pub(super) fn is_due(&self) -> bool {
        let is_full = self.queue.len() >= DEFERRED_RECORDS_MAX;
        !self.queue.is_empty() && (self.is_awaited || self.is_stopped || is_full)
    }

    /// Takes the queue if a sync is due.
    pub(super) fn take_due(&mut self) -> Vec<QueuedRecord> {
        if !self.is_due() {
            return Vec::new();
        }
        self.is_awaited = false;
        std::mem::take(&mut self.queue)
    }

    /// Accounts for records written to the active segment, which has `active_free` bytes left.
    pub(super) fn written(&mut self, records: &[WrittenRecord], active_free: u64) {
        let bytes = records.iter().map(|record| u64::from(record.location.bytes) + OVERHEAD_BYTES).sum();
        self.space.release(records.len() as u64, bytes);
        self.space.active_free = active_free;
    }

    /// Records the locations of a synced batch in the index and returns the waiters to notify.
    pub(super) fn batch_synced(&mut self, number: BatchNumber, records: &[WrittenRecord]) -> Vec<Waiter> {
        self.last_synced = number;
        self.syncs += 1;
        self.sync_began = None;
        self.start_stall_timer();
        for record in records {
            match record.update {
                IndexUpdate::Entry(index) => {
                    self.index.entry_synced(record.group, index, record.ticket, record.location)
                }
                IndexUpdate::Meta(kind) => self.index.meta_synced(record.group, kind, record.ticket, record.location),
                IndexUpdate::Untracked => {}
            }
        }
        if let Some(last) = records.last() {
            self.synced = last.ticket;
        }
        let later = self.waiters.split_off(&Ticket(self.synced.0 + 1));
        std::mem::replace(&mut self.waiters, later).into_values().flatten().collect()
    }

    /// Poisons the journal. Returns the queued records and the waiters, for the caller to fail.
    pub(super) fn poison(&mut self, why: &str) -> (Vec<QueuedRecord>, Vec<Waiter>) {
        self.poisoned.get_or_insert_with(|| why.to_owned());
        self.sync_began = None;
        let waiters = std::mem::take(&mut self.waiters).into_values().flatten().collect();
        (std::mem::take(&mut self.queue), waiters)
    }

    pub(super) fn oldest_held_by(&self) -> Option<(GroupId, u64)> {
        let (oldest, _) = self.segments.first_key_value().filter(|_| self.segments.len() > 1)?;
        self.index.holder(*oldest)
    }

    pub(super) fn status(&self) -> JournalStatus {
        JournalStatus {
            segments: self.segments.len() as u64,
            bytes: self.segments.values().map(|segment| segment.length).sum(),
            last_synced: self.last_synced,
            syncs: self.syncs,
            records: self.records,
            sync_pending_us: self.sync_began.map_or(0, |began| (began.elapsed().as_micros() as u64).max(1)),
            poisoned: self.poisoned.clone(),
        }
    }
}

/// A written record that waits for its sync.
pub(super) struct WrittenRecord {
    pub(super) ticket: Ticket,
    pub(super) group: GroupId,
    pub(super) update: IndexUpdate,
    pub(super) location: RecordLocation,
    pub(super) done: Completion,
}

/// The index update to make when a record is synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IndexUpdate {
    Entry(u64),
    Meta(MetaRecordKind),
    /// The record took effect when it was queued and needs no location.
    Untracked,
}

impl IndexUpdate {
    pub(super) fn of(content: &RecordBody) -> Self {
        match content {
            RecordBody::Entry(record) | RecordBody::EntryCopy(record) => IndexUpdate::Entry(record.index),
            RecordBody::Meta(MetaRecord::Vote(_)) => IndexUpdate::Meta(MetaRecordKind::Vote),
            RecordBody::Meta(MetaRecord::Committed(_)) => IndexUpdate::Meta(MetaRecordKind::Committed),
            RecordBody::Meta(MetaRecord::Purged { .. }) => IndexUpdate::Meta(MetaRecordKind::Purged),
            RecordBody::Meta(MetaRecord::InstallBegin(_)) => IndexUpdate::Meta(MetaRecordKind::Installing),
            RecordBody::Meta(MetaRecord::NodeState(_)) => IndexUpdate::Meta(MetaRecordKind::NodeState),
            RecordBody::Meta(MetaRecord::Replica(_)) => IndexUpdate::Meta(MetaRecordKind::Replica),
            RecordBody::Meta(MetaRecord::TruncatedAfter(_) | MetaRecord::InstallDone | MetaRecord::ReplicaRemoved) => {
                IndexUpdate::Untracked
            }
        }
    }
}
