//! The write-behind buffer: the batch that is being collected, the writes that are being flushed, and failed writes.
//!
//! **Invariant.** A write leaves only when it is stored, replaced by a later write of its key before its first attempt,
//! or collected as failed. The first attempt of a write begins only after the previous write of its key has ended.

use super::{
    BackendError, CacheError, WriteBehind,
    flush_queue::Job,
    usage::{Partition, Usage},
};
use bytes::Bytes;
use std::{collections::BTreeMap, io::Write as _, mem, time::Duration};
use tokio::time::Instant;

/// A partition may hold this many times the bytes that are still free: four fifths of the buffer if it is alone. So
/// partitions that are down always leave room for the others.
const PARTITION_BYTES_PER_FREE_BYTE: usize = 4;

/// What a buffered write costs besides its key and value.
const WRITE_OVERHEAD_BYTES: usize = 192;

/// A put, or without a value a delete.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) key: Bytes,
    pub(super) value: Option<Bytes>,
    pub(super) ttl: Option<Duration>,
    pub(super) partition: Partition,
}

impl Write {
    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + WRITE_OVERHEAD_BYTES
    }
}

/// A buffered write that was not acknowledged.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FailedWrite {
    /// Its key.
    pub key: Bytes,
    /// `None` = a delete.
    pub value: Option<Bytes>,
    /// Its time to live.
    pub ttl: Option<Duration>,
    /// Why it failed; its effect states whether it may have been stored.
    pub error: BackendError,
    /// Whether the cache has accepted a later write of the key. Repeating this one would overwrite that.
    pub is_superseded: bool,
}

#[derive(Default)]
struct Batch {
    /// Keys in the order of their first write.
    order: Vec<Bytes>,
    writes: BTreeMap<Bytes, Write>,
    bytes: usize,
}

/// A write of a batch that was started.
struct BatchWrite {
    write: Write,
    /// Its place among all writes that were flushed, from 1.
    number: u64,
    due_at: Instant,
    /// Whether it may have reached the backend.
    is_sent: bool,
}

impl BatchWrite {
    fn job(&self) -> Job {
        Job::new(self.write.key.clone(), self.write.partition, self.due_at)
    }
}

#[derive(Default)]
pub(super) struct WriteBuffer {
    collecting: Batch,
    /// When the first write entered `collecting`.
    collecting_since: Option<Instant>,
    /// Whether a caller waits for `collecting` to be flushed.
    is_urgent: bool,
    /// Writes before their first attempt.
    waiting: BTreeMap<Bytes, BatchWrite>,
    attempted: BTreeMap<Bytes, BatchWrite>,
    /// The keys of `waiting` and `attempted`, by the number of their write.
    unfinished: BTreeMap<u64, Bytes>,
    last_number: u64,
    pending_bytes: Usage,
    failed: Vec<FailedWrite>,
    /// The places in `failed` of the writes that are not superseded.
    failed_by_key: BTreeMap<Bytes, usize>,
    failed_bytes: Usage,
    failures: u64,
    last_error: Option<BackendError>,
    is_closed: bool,
}

/// What a call of `flush` waits for.
pub(super) struct FlushPoint {
    /// The number of the last write.
    number: u64,
    /// Failures that had been collected before the call.
    collected: u64,
}

impl WriteBuffer {
    /// The newest pending write of a key.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Write> {
        let flushing = || self.waiting.get(key).or_else(|| self.attempted.get(key));
        self.collecting.writes.get(key).or_else(|| flushing().map(|flushing| &flushing.write))
    }

    pub(super) fn pending_writes(&self) -> usize {
        self.collecting.writes.len() + self.unfinished.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.pending_bytes.total() + self.failed_bytes.total()
    }

    pub(super) fn failures(&self) -> u64 {
        self.failures
    }

    /// Accepts a write if it fits. Returns whether it replaced a pending one.
    pub(super) fn push(&mut self, write: &Write, options: &WriteBehind) -> Result<bool, CacheError> {
        if self.is_closed {
            return Err(CacheError::Stopped);
        }
        if !self.has_room(write, options.buffer_bytes_max) {
            self.is_urgent = self.collecting_since.is_some();
            let bytes = write.bytes();
            let bytes_max = options.buffer_bytes_max;
            return Err(CacheError::BufferFull { bytes, bytes_max, failed: self.failed.len() });
        }
        if let Some(place) = self.failed_by_key.remove(&write.key) {
            self.failed[place].is_superseded = true;
        }
        self.collecting_since.get_or_insert_with(Instant::now);
        self.collecting.bytes += write.bytes();
        self.pending_bytes.add(write.partition, write.bytes());
        let Some(replaced) = self.collecting.writes.insert(write.key.clone(), write.clone()) else {
            self.collecting.order.push(write.key.clone());
            return Ok(false);
        };
        self.collecting.bytes -= replaced.bytes();
        self.pending_bytes.remove(replaced.partition, replaced.bytes());
        Ok(true)
    }

    fn has_room(&self, write: &Write, bytes_max: usize) -> bool {
        let replaced_bytes = self.collecting.writes.get(&write.key).map_or(0, Write::bytes);
        let Some(free) = bytes_max.checked_sub(self.bytes() - replaced_bytes + write.bytes()) else { return false };
        if write.partition.is_none() || write.bytes() <= replaced_bytes {
            return true;
        }
        let held = self.pending_bytes.of(write.partition) + self.failed_bytes.of(write.partition);
        held.saturating_sub(replaced_bytes) <= free.saturating_mul(PARTITION_BYTES_PER_FREE_BYTE)
    }

    /// When the batch that is being collected must be flushed; `None` = it is empty, or has to wait for the last one.
    pub(super) fn due(&self, options: &WriteBehind) -> Option<Instant> {
        if options.is_strictly_ordered() && !self.unfinished.is_empty() {
            return None;
        }
        let is_due = self.is_urgent || self.collecting.bytes >= options.flush_bytes;
        self.collecting_since.map(|since| if is_due { since } else { since + options.flush_interval })
    }

    /// Starts flushing what was collected. Returns a job for each key that has none yet, in order, and the number of
    /// waiting writes that were replaced.
    pub(super) fn start_batch(&mut self) -> (Vec<Job>, u64) {
        let mut batch = mem::take(&mut self.collecting);
        self.collecting_since = None;
        self.is_urgent = false;
        let due_at = Instant::now();
        let mut jobs = Vec::new();
        let mut replacements = 0;
        for key in batch.order {
            let Some(write) = batch.writes.remove(&key) else { continue };
            self.last_number += 1;
            if let Some(waiting) = self.waiting.get_mut(&key) {
                let replaced = mem::replace(&mut waiting.write, write);
                self.pending_bytes.remove(replaced.partition, replaced.bytes());
                replacements += 1;
                continue;
            }
            let flushing = BatchWrite { write, number: self.last_number, due_at, is_sent: false };
            if !self.attempted.contains_key(&key) {
                jobs.push(flushing.job());
            }
            self.unfinished.insert(flushing.number, key.clone());
            self.waiting.insert(key, flushing);
        }
        (jobs, replacements)
    }

    /// Notes whether the oldest write of a key may have reached the backend. `None` = it was handed back.
    pub(super) fn set_sent(&mut self, key: &Bytes, is_sent: bool) -> Option<Write> {
        if !self.attempted.contains_key(key) {
            let first = self.waiting.remove(key)?;
            self.attempted.insert(key.clone(), first);
        }
        let flushing = self.attempted.get_mut(key)?;
        flushing.is_sent = is_sent;
        Some(flushing.write.clone())
    }

    /// Ends the oldest write of a key. Returns the job for its next one, if that is waiting.
    pub(super) fn finish(&mut self, key: &[u8], error: Option<BackendError>) -> Option<Job> {
        let BatchWrite { write, number, .. } = self.attempted.remove(key).or_else(|| self.waiting.remove(key))?;
        self.unfinished.remove(&number);
        self.pending_bytes.remove(write.partition, write.bytes());
        if let Some(error) = error {
            self.keep_failed(write, error);
        }
        self.waiting.get(key).map(BatchWrite::job)
    }

    fn keep_failed(&mut self, write: Write, error: BackendError) {
        let is_superseded = self.get(&write.key).is_some();
        if !is_superseded {
            self.failed_by_key.insert(write.key.clone(), self.failed.len());
        }
        self.failed_bytes.add(write.partition, write.bytes());
        self.failures += 1;
        self.last_error = Some(error.clone());
        let Write { key, value, ttl, .. } = write;
        self.failed.push(FailedWrite { key, value, ttl, error, is_superseded });
    }

    pub(super) fn request_flush(&mut self) -> FlushPoint {
        self.is_urgent = self.collecting_since.is_some();
        let number = self.last_number + self.collecting.order.len() as u64;
        FlushPoint { number, collected: self.failures - self.failed.len() as u64 }
    }

    /// The outcome of a flush, once its writes have ended.
    pub(super) fn flush_outcome(&self, point: &FlushPoint) -> Option<Result<(), CacheError>> {
        let is_flushing = self.unfinished.first_key_value().is_some_and(|(oldest, _)| *oldest <= point.number);
        if self.last_number < point.number || is_flushing && !planted!("flush-returns-early") {
            return None;
        }
        let count = self.failures - point.collected;
        match &self.last_error {
            Some(last) if count > 0 => Some(Err(CacheError::Unflushed { count, last: last.clone() })),
            _ => Some(Ok(())),
        }
    }

    pub(super) fn take_failed(&mut self) -> Vec<FailedWrite> {
        self.failed_by_key.clear();
        self.failed_bytes = Usage::default();
        mem::take(&mut self.failed)
    }

    /// Fails every pending write, and accepts no more.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        self.fail_unfinished();
        self.start_batch();
        self.fail_unfinished();
    }

    fn fail_unfinished(&mut self) {
        for key in mem::take(&mut self.unfinished).into_values() {
            let is_sent = self.attempted.get(&key).is_some_and(|flushing| flushing.is_sent);
            let error = if is_sent { BackendError::unknown } else { BackendError::refused };
            self.finish(&key, Some(error(CacheError::Stopped)));
        }
    }
}

impl Drop for WriteBuffer {
    fn drop(&mut self) {
        let Some(first) = self.failed.first() else { return };
        let message = format!(
            "{} write-behind writes are lost: call flush() before dropping the cache, and collect failed_writes(). \
             The first failed with: {}",
            self.failed.len(),
            first.error
        );
        if tracing::enabled!(tracing::Level::ERROR) {
            tracing::error!("{message}");
        } else {
            // Lost writes must leave a trace also in a program without a logger.
            let _ = writeln!(std::io::stderr(), "kvorum-client: {message}");
        }
    }
}
