//! The write-behind buffer: the batch that is being collected, the one that is being flushed, and failed writes.
//!
//! **Invariant.** A write leaves only when it is stored, replaced by a later write of its key before its batch is
//! flushed, or collected as failed. A batch has one write per key, and starts only after the previous one has ended.

use super::{BackendError, CacheError, WriteBehind};
use bytes::Bytes;
use std::{collections::BTreeMap, io::Write as _, mem, time::Duration};
use tokio::time::Instant;

/// What a buffered write costs besides its key and value.
const WRITE_OVERHEAD_BYTES: usize = 192;

/// A put, or without a value a delete.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) key: Bytes,
    pub(super) value: Option<Bytes>,
    pub(super) ttl: Option<Duration>,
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
    /// With whether the write may have reached the backend.
    writes: BTreeMap<Bytes, (Write, bool)>,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct WriteBuffer {
    collecting: Batch,
    /// When the first write entered `collecting`.
    collecting_since: Option<Instant>,
    /// Whether a caller waits for `collecting` to be flushed.
    is_urgent: bool,
    flushing: Batch,
    started_batches: u64,
    failed: Vec<FailedWrite>,
    /// The places in `failed` of the writes that are not superseded.
    failed_by_key: BTreeMap<Bytes, usize>,
    failed_bytes: usize,
    failures: u64,
    last_error: Option<BackendError>,
    is_closed: bool,
}

/// What a call of `flush` waits for.
pub(super) struct FlushPoint {
    batch: u64,
    /// Failures that had been collected before the call.
    collected: u64,
}

impl WriteBuffer {
    /// The newest pending write of a key.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Write> {
        self.collecting.writes.get(key).or_else(|| self.flushing.writes.get(key)).map(|(write, _)| write)
    }

    pub(super) fn pending_writes(&self) -> usize {
        self.collecting.writes.len() + self.flushing.writes.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.collecting.bytes + self.flushing.bytes + self.failed_bytes
    }

    pub(super) fn failures(&self) -> u64 {
        self.failures
    }

    /// Accepts a write if it fits. Returns whether it replaced a pending one.
    pub(super) fn push(&mut self, write: &Write, options: &WriteBehind) -> Result<bool, CacheError> {
        if self.is_closed {
            return Err(CacheError::Stopped);
        }
        let replaced_bytes = self.collecting.writes.get(&write.key).map_or(0, |(old, _)| old.bytes());
        if self.bytes() - replaced_bytes + write.bytes() > options.buffer_bytes_max {
            self.is_urgent = self.collecting_since.is_some();
            let (bytes, bytes_max) = (write.bytes(), options.buffer_bytes_max);
            return Err(CacheError::BufferFull { bytes, bytes_max, failed: self.failed.len() });
        }
        if let Some(place) = self.failed_by_key.remove(&write.key) {
            self.failed[place].is_superseded = true;
        }
        self.collecting_since.get_or_insert_with(Instant::now);
        self.collecting.bytes = self.collecting.bytes - replaced_bytes + write.bytes();
        let is_replacement = self.collecting.writes.insert(write.key.clone(), (write.clone(), false)).is_some();
        if !is_replacement {
            self.collecting.order.push(write.key.clone());
        }
        Ok(is_replacement)
    }

    /// When the batch that is being collected must be flushed; `None` = it is empty.
    pub(super) fn due(&self, options: &WriteBehind) -> Option<Instant> {
        let is_due = self.is_urgent || self.collecting.bytes >= options.flush_bytes;
        self.collecting_since.map(|since| if is_due { since } else { since + options.flush_interval })
    }

    /// Starts flushing what was collected, and returns its keys in order.
    pub(super) fn start_batch(&mut self) -> Vec<Bytes> {
        debug_assert!(self.flushing.writes.is_empty());
        self.flushing = mem::take(&mut self.collecting);
        (self.collecting_since, self.is_urgent) = (None, false);
        self.started_batches += 1;
        self.flushing.order.clone()
    }

    /// Notes whether a write of the running batch may have reached the backend. `None` = it was handed back.
    pub(super) fn set_sent(&mut self, key: &[u8], is_sent: bool) -> Option<Write> {
        let (write, sent) = self.flushing.writes.get_mut(key)?;
        *sent = is_sent;
        Some(write.clone())
    }

    /// Ends a write of the running batch.
    pub(super) fn finish(&mut self, key: &[u8], error: Option<BackendError>) {
        let Some((write, _)) = self.flushing.writes.remove(key) else { return };
        self.flushing.bytes -= write.bytes();
        let Some(error) = error else { return };
        let is_superseded = self.collecting.writes.contains_key(key);
        if !is_superseded {
            self.failed_by_key.insert(write.key.clone(), self.failed.len());
        }
        self.failed_bytes += write.bytes();
        self.failures += 1;
        self.last_error = Some(error.clone());
        let Write { key, value, ttl } = write;
        self.failed.push(FailedWrite { key, value, ttl, error, is_superseded });
    }

    pub(super) fn request_flush(&mut self) -> FlushPoint {
        self.is_urgent = self.collecting_since.is_some();
        let batch = self.started_batches + u64::from(self.is_urgent);
        FlushPoint { batch, collected: self.failures - self.failed.len() as u64 }
    }

    /// The outcome of a flush, once its writes have ended.
    pub(super) fn flush_outcome(&self, point: &FlushPoint) -> Option<Result<(), CacheError>> {
        let is_flushing = !(self.flushing.writes.is_empty() || planted!("bug-flush-returns-early"));
        let ended_batches = self.started_batches - u64::from(is_flushing);
        let count = self.failures - point.collected;
        (ended_batches >= point.batch).then(|| match self.last_error.clone().filter(|_| count > 0) {
            Some(last) => Err(CacheError::Unflushed { count, last }),
            None => Ok(()),
        })
    }

    pub(super) fn take_failed(&mut self) -> Vec<FailedWrite> {
        self.failed_by_key.clear();
        self.failed_bytes = 0;
        mem::take(&mut self.failed)
    }

    /// Fails every pending write, and accepts no more.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        self.fail_running_batch();
        self.start_batch();
        self.fail_running_batch();
    }

    fn fail_running_batch(&mut self) {
        for key in mem::take(&mut self.flushing.order) {
            let is_sent = self.flushing.writes.get(&key).is_some_and(|(_, is_sent)| *is_sent);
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
             The first has key {:?}: {}",
            self.failed.len(),
            first.key,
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
