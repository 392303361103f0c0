//! The caller-side API that `file` and `mem` share: admission, reads and durability waits.
//!
//! **Invariant.** Completions never run under the state lock, so they may call back into the journal.

use super::{
    BatchNumber, Completion, GroupState, LogRecord, MetaRecord,
    format::{
        record::{self, RecordBody},
        segment::{Epoch, Role, Segment},
    },
    group_log::RecordLocation,
    index::EntrySource,
    state::{NoSpace, State, Waiter},
};
use crate::{
    cipher::{Cipher, Coverage, Place},
    error::StorageError,
};
use bytes::Bytes;
use kvorum_api::GroupId;
use parking_lot::{Mutex, MutexGuard};
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// Recovery advice appended to corruption errors.
pub(super) const CORRUPTION_ADVICE: &str = "if other nodes hold replicas of this data, run `kvctl node forget` to re-replicate this node's shards, then \
     start it as a new node with an empty directory, `--join` and `--cluster-key`";

/// The size limit of one coalesced read of nearby entries.
const READ_BYTES: u64 = 256 << 10;
/// The largest gap between two entries that a coalesced read spans.
const READ_GAP_BYTES: u64 = 16 << 10;

/// Gets more space preallocated, or fails. May release the state lock meanwhile.
type MakeSpace<'a> = &'a dyn Fn(&mut MutexGuard<'_, State>, NoSpace) -> Result<(), StorageError>;

/// The state shared between callers and the writer.
pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    /// The last durable batch, readable without the state lock.
    pub(super) last_synced: AtomicU64,
    /// The directory's path, for error messages.
    pub(super) directory: String,
    /// Encrypts entries on their way to the disk. The queue and the cache hold plaintext, so the reads that replicate
    /// and apply a new entry decrypt nothing.
    pub(super) cipher: Option<Arc<Cipher>>,
}

impl Shared {
    /// Turns a queued record into the one to write. Meta records stay as [`Shared::meta_body`] has made them.
    pub(super) fn encrypt(&self, group: GroupId, content: &mut RecordBody) {
        if let (Some(cipher), RecordBody::Entry(record) | RecordBody::EntryCopy(record)) = (&self.cipher, content) {
            record.payload = cipher.encrypt(Place::Entry(entry_id(group, record).as_flattened()), &record.payload);
        }
    }

    fn install_cipher(&self) -> Option<&Cipher> {
        self.cipher.as_deref().filter(|cipher| cipher.coverage() == Coverage::Files)
    }

    /// The record to queue. That of an install is the only meta record with keys of users, and is encrypted.
    pub(super) fn meta_body(&self, group: GroupId, record: MetaRecord) -> RecordBody {
        RecordBody::Meta(match (self.install_cipher(), record) {
            (Some(cipher), MetaRecord::InstallBegin(bytes)) => {
                MetaRecord::InstallBegin(cipher.encrypt(Place::Entry(&group.0.to_be_bytes()), &bytes))
            }
            (_, record) => record,
        })
    }

    /// An install that does not decrypt is returned without its bytes, so that its owner fails to decode it.
    pub(super) fn group(&self, group: GroupId) -> GroupState {
        let mut state = self.state.lock().index.state(group);
        if let Some(cipher) = self.install_cipher() {
            let decrypt = |bytes| cipher.decrypt(Place::Entry(&group.0.to_be_bytes()), bytes).unwrap_or_default();
            state.installing = state.installing.map(decrypt);
        }
        state
    }

    fn decrypt(&self, group: GroupId, record: LogRecord) -> Result<LogRecord, StorageError> {
        let Some(cipher) = &self.cipher else { return Ok(record) };
        let id = entry_id(group, &record);
        Ok(LogRecord { payload: cipher.decrypt(Place::Entry(id.as_flattened()), record.payload)?, ..record })
    }

    pub(super) fn last_synced(&self) -> BatchNumber {
        BatchNumber(self.last_synced.load(Ordering::Acquire))
    }

    /// Queues records of one group. Calls `make_space` until there is enough preallocated space or it fails.
    pub(super) fn submit(
        &self,
        group: GroupId,
        contents: Vec<RecordBody>,
        done: Completion,
        make_space: MakeSpace<'_>,
    ) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        let reservation = state.reservation_for(&contents)?;
        loop {
            state.check_open()?;
            let Err(no_space) = state.check_space(reservation) else { break };
            make_space(&mut state, no_space)?;
        }
        state.assert_follows(group, &contents);
        state.queue(group, contents, reservation, done);
        Ok(())
    }

    /// An empty append completes when the group's earlier records are durable.
    pub(super) fn submit_empty(&self, group: GroupId, done: Completion) -> Result<(), StorageError> {
        self.state.lock().check_open()?;
        match done {
            Completion::None => {}
            Completion::Watermark(callback) | Completion::Signal(callback) => {
                self.when_durable(group, u64::MAX, Box::new(move |result| callback(result.map(|_| ()))));
            }
        }
        Ok(())
    }

    pub(super) fn when_durable(&self, group: GroupId, index: u64, done: Waiter) {
        let mut state = self.state.lock();
        if let Some(why) = &state.poisoned {
            let refused = StorageError::Poisoned(why.clone());
            drop(state);
            return done(Err(refused));
        }
        let now = state.when_durable(group, index, done);
        drop(state);
        if let Some((done, number)) = now {
            done(Ok(number));
        }
    }

    pub(super) fn entries(
        &self,
        group: GroupId,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogRecord>, StorageError> {
        let state = self.state.lock();
        let found = state.index.find(group, range, bytes_max);
        // Hold the segments until the read is over, so that they are not recycled.
        let mut segments = BTreeMap::new();
        for location in found.iter().filter_map(EntrySource::location) {
            let Some(segment) = state.segments.get(&location.epoch) else { return Err(StorageError::Stopped) };
            segments.entry(location.epoch).or_insert_with(|| segment.clone());
        }
        drop(state);
        self.read(group, found, &segments)
    }

    fn read(
        &self,
        group: GroupId,
        found: Vec<EntrySource>,
        segments: &BTreeMap<Epoch, Segment>,
    ) -> Result<Vec<LogRecord>, StorageError> {
        let mut records = Vec::with_capacity(found.len());
        let mut buffer = ReadBuffer::default();
        for (position, wanted) in found.iter().enumerate() {
            let (index, location) = match wanted {
                EntrySource::Memory(record) => {
                    records.push(record.clone());
                    continue;
                }
                EntrySource::Disk { index, location } => (*index, *location),
            };
            let segment = &segments[&location.epoch];
            if !buffer.covers(location) {
                let path = self.path(location.epoch);
                let length =
                    coalesced_read_bytes(location, found[position + 1..].iter().filter_map(EntrySource::location));
                buffer =
                    ReadBuffer::read(segment, location, length).map_err(|why| StorageError::io("read", path, &why))?;
            }
            records.push(self.decode(group, index, location, &buffer.bytes(location))?);
        }
        Ok(records)
    }

    /// Reads one entry from disk.
    pub(super) fn read_one(
        &self,
        group: GroupId,
        index: u64,
        location: RecordLocation,
        segment: &Segment,
    ) -> Result<LogRecord, StorageError> {
        let buffer = ReadBuffer::read(segment, location, u64::from(location.bytes));
        let buffer = buffer.map_err(|why| StorageError::io("read", self.path(location.epoch), &why))?;
        self.decode(group, index, location, &buffer.bytes(location))
    }

    fn decode(
        &self,
        group: GroupId,
        index: u64,
        location: RecordLocation,
        bytes: &Bytes,
    ) -> Result<LogRecord, StorageError> {
        let why = match record::decode(bytes, location.epoch.seed()) {
            Ok(record::DecodedRecord {
                group: found,
                content: RecordBody::Entry(record) | RecordBody::EntryCopy(record),
                ..
            }) if found == group && record.index == index => {
                return self.decrypt(group, record);
            }
            Ok(_) => "found a different record at the entry's location",
            Err(bad) => bad.reason(),
        };
        let why = format!("{why}; {CORRUPTION_ADVICE}");
        Err(StorageError::Corrupt { file: self.path(location.epoch), offset: u64::from(location.offset), why })
    }

    /// Closes the files. Cached entries remain readable.
    pub(super) fn release(&self) {
        self.state.lock().segments.clear();
    }

    pub(super) fn path(&self, epoch: Epoch) -> String {
        format!("{}/{}", self.directory, Role::Segment.name(epoch))
    }
}

/// The associated data of an encrypted entry.
fn entry_id(group: GroupId, record: &LogRecord) -> [[u8; 8]; 3] {
    [group.0, record.index, record.term].map(u64::to_be_bytes)
}

impl EntrySource {
    fn location(&self) -> Option<&RecordLocation> {
        match self {
            EntrySource::Memory(_) => None,
            EntrySource::Disk { location, .. } => Some(location),
        }
    }
}

/// The length of one read that covers `first` and the entries of `next` that closely follow it.
fn coalesced_read_bytes<'a>(first: RecordLocation, next: impl Iterator<Item = &'a RecordLocation>) -> u64 {
    let start = u64::from(first.offset);
    let mut end = start + u64::from(first.bytes);
    for location in next {
        let from = u64::from(location.offset);
        let to = u64::from(location.offset) + u64::from(location.bytes);
        let is_close = location.epoch == first.epoch && from >= end && from - end <= READ_GAP_BYTES;
        if !is_close || to - start > READ_BYTES {
            break;
        }
        end = to;
    }
    end - start
}

/// A byte range read from a segment.
#[derive(Default)]
struct ReadBuffer {
    epoch: Epoch,
    start: u64,
    bytes: Bytes,
}

impl ReadBuffer {
    fn read(segment: &Segment, location: RecordLocation, length: u64) -> std::io::Result<ReadBuffer> {
        let mut bytes = vec![0; length as usize];
        let start = u64::from(location.offset);
        let read = segment.file.read_at(start, &mut bytes)?;
        bytes.truncate(read);
        Ok(ReadBuffer { epoch: location.epoch, start, bytes: bytes.into() })
    }

    fn covers(&self, location: RecordLocation) -> bool {
        let from = u64::from(location.offset);
        let end = self.start + self.bytes.len() as u64;
        self.epoch == location.epoch && from >= self.start && from + u64::from(location.bytes) <= end
    }

    /// The bytes of a record, or fewer where the file has ended.
    fn bytes(&self, location: RecordLocation) -> Bytes {
        let from = (u64::from(location.offset) - self.start) as usize;
        let to = (from + location.bytes as usize).min(self.bytes.len());
        self.bytes.slice(from.min(to)..to)
    }
}

pub(super) fn notify_waiters(waiters: Vec<Waiter>, result: &Result<BatchNumber, StorageError>) {
    for waiter in waiters {
        waiter(result.clone());
    }
}

impl Completion {
    /// Runs the callback, if there is one.
    pub(super) fn complete(self, result: Result<(), StorageError>) {
        match self {
            Completion::None => {}
            Completion::Watermark(callback) | Completion::Signal(callback) => callback(result),
        }
    }
}
