//! Write-behind: back-pressure on writers, and the task that flushes the buffer batch by batch.

use super::{
    Backend, BackendError, CacheError, FailedWrite, WriteBehind, shared::Shared, table::Table, write_buffer::Write,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kvorum_api::backoff::Backoff;
use parking_lot::Mutex;
use std::{fmt, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    task::coop::consume_budget,
    time::{Instant, sleep_until, timeout_at},
};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// The wake-ups around the buffer of a table.
pub(super) struct Flusher {
    table: Arc<Table>,
    options: WriteBehind,
    /// The next batch is due earlier than it was.
    due_changed: Notify,
    /// Writes have left the buffer.
    writes_ended: Notify,
}

/// Whether the backend still takes the writes of a batch.
struct BatchHealth {
    last_success: Instant,
    /// Set once nothing was stored for `flush_timeout`. The rest of the batch then fails unsent, which bounds a flush.
    outage: Option<BackendError>,
}

impl Flusher {
    pub(super) fn new(table: Arc<Table>, options: WriteBehind) -> Self {
        Flusher { table, options, due_changed: Notify::new(), writes_ended: Notify::new() }
    }

    /// Buffers a write, waiting for room if there is none.
    pub(super) async fn enqueue(&self, write: Write) -> Result<(), CacheError> {
        // A loop of writes that never wait would keep the flush task from running.
        consume_budget().await;
        let deadline = Instant::now() + self.options.buffer_timeout;
        loop {
            let writes_ended = self.writes_ended.notified();
            match self.try_enqueue(&write) {
                Err(full @ CacheError::BufferFull { bytes, bytes_max, .. }) if bytes <= bytes_max => {
                    if Instant::now() >= deadline {
                        return Err(full);
                    }
                    let _ = timeout_at(deadline, writes_ended).await;
                }
                outcome => return outcome,
            }
        }
    }

    fn try_enqueue(&self, write: &Write) -> Result<(), CacheError> {
        let mut state = self.table.lock();
        let due = state.buffer.due(&self.options);
        let pushed = state.buffer.push(write, &self.options);
        if state.buffer.due(&self.options) != due {
            self.due_changed.notify_one();
        }
        state.stats.coalesced_writes += u64::from(pushed?);
        self.table.invalidate_own(&mut state, &write.key, None);
        Ok(())
    }

    /// Waits until every write that is pending now has ended.
    pub(super) async fn flush(&self) -> Result<(), CacheError> {
        let point = self.table.lock().buffer.request_flush();
        self.due_changed.notify_one();
        loop {
            let writes_ended = self.writes_ended.notified();
            if let Some(outcome) = self.table.lock().buffer.flush_outcome(&point) {
                return outcome;
            }
            writes_ended.await;
        }
    }

    /// Hands back every pending write.
    pub(super) fn close(&self) {
        self.table.lock().buffer.close();
        self.writes_ended.notify_waiters();
    }

    /// The flush task. However it ends, even unpolled, the pending writes are handed back.
    pub(super) fn run<B: Backend>(self: Arc<Self>, shared: Arc<Shared<B>>) -> impl Future<Output = ()> + Send {
        let guard = CloseOnDrop(self);
        async move {
            let guard = guard;
            let flusher = &*guard.0;
            loop {
                let keys = flusher.next_batch().await;
                let health = Mutex::new(BatchHealth { last_success: Instant::now(), outage: None });
                let flush = |key| flusher.flush_key(&shared, key, &health);
                stream::iter(keys).for_each_concurrent(flusher.options.flush_concurrency, flush).await;
            }
        }
    }

    async fn next_batch(&self) -> Vec<Bytes> {
        loop {
            let due = self.table.lock().buffer.due(&self.options);
            match due {
                Some(due) if due <= Instant::now() => return self.table.lock().buffer.start_batch(),
                Some(due) => drop(timeout_at(due, self.due_changed.notified()).await),
                None => self.due_changed.notified().await,
            }
        }
    }

    async fn flush_key<B: Backend>(&self, shared: &Arc<Shared<B>>, key: Bytes, health: &Mutex<BatchHealth>) {
        let (deadline, mut backoff) = (Instant::now() + self.options.flush_timeout, BACKOFF);
        let error = loop {
            if let Some(outage) = &health.lock().outage {
                break BackendError::unavailable(format!("nothing could be stored within flush_timeout: {outage}"));
            }
            let Some(write) = self.table.lock().buffer.set_sent(&key, true) else { return };
            match shared.store(write).await {
                Ok(stored) => {
                    health.lock().last_success = Instant::now();
                    self.finish(&key, None);
                    return shared.cache_written(stored);
                }
                Err(error) if error.is_retryable() && Instant::now() < deadline => {
                    self.table.lock().buffer.set_sent(&key, false);
                    sleep_until(deadline.min(Instant::now() + backoff.next_delay())).await;
                }
                Err(error) => {
                    tracing::warn!(?key, %error, "a write-behind write failed");
                    let mut health = health.lock();
                    if health.last_success.elapsed() >= self.options.flush_timeout {
                        health.outage = Some(error.clone());
                    }
                    break error;
                }
            }
        };
        self.finish(&key, Some(error));
    }

    fn finish(&self, key: &[u8], error: Option<BackendError>) {
        self.table.lock().buffer.finish(key, error);
        self.writes_ended.notify_waiters();
    }
}

struct CloseOnDrop(Arc<Flusher>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The buffered writes that failed. The handle outlives its cache, so it also receives the writes that were pending
/// when the cache was dropped.
#[derive(Clone)]
pub struct FailedWrites(pub(super) Option<Arc<Flusher>>);

impl FailedWrites {
    /// Collects them, in the order in which they failed, and frees their room in the buffer.
    #[must_use = "the cache keeps no copy of these writes"]
    pub fn take(&self) -> Vec<FailedWrite> {
        let Some(flusher) = &self.0 else { return Vec::new() };
        let failed = flusher.table.lock().buffer.take_failed();
        flusher.writes_ended.notify_waiters();
        failed
    }
}

impl fmt::Debug for FailedWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FailedWrites").finish_non_exhaustive()
    }
}
