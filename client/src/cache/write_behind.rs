//! Write-behind: back-pressure on writers, and the task that flushes the buffer.

use super::{
    Backend, BackendError, CacheError, FailedWrite, WriteBehind,
    flush_queue::{FlushQueue, Job, Step},
    shared::{CacheCore, PendingFill},
    table::Table,
    write_buffer::Write,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use std::{fmt, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    task::coop::consume_budget,
    time::{Instant, sleep, timeout_at},
};

/// The wake-ups around the buffer of a table.
pub(super) struct Flusher {
    table: Arc<Table>,
    options: WriteBehind,
    /// The next batch is due earlier than it was.
    due_changed: Notify,
    /// Writes have left the buffer.
    writes_ended: Notify,
}

/// How the attempt of a job ended.
enum Outcome {
    Stored(PendingFill),
    Retry(BackendError, Duration),
    Failed(BackendError),
}

impl Outcome {
    /// The error, unless the backend stored or refused the write.
    fn outage(&self) -> Option<BackendError> {
        match self {
            Outcome::Retry(error, _) | Outcome::Failed(error) if !error.is_refusal() => Some(error.clone()),
            _ => None,
        }
    }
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
    pub(super) fn run<B: Backend>(self: Arc<Self>, shared: Arc<CacheCore<B>>) -> impl Future<Output = ()> + Send {
        let guard = CloseOnDrop(self);
        async move {
            let guard = guard;
            guard.0.flush_for_ever(&shared).await;
        }
    }

    async fn flush_for_ever<B: Backend>(&self, shared: &Arc<CacheCore<B>>) {
        let mut queue = FlushQueue::new(self.options.flush_concurrency, self.options.flush_timeout);
        let mut attempts = FuturesUnordered::new();
        // A write that pauses before a retry leaves its room to others.
        let mut pauses = FuturesUnordered::new();
        loop {
            consume_budget().await;
            let next_batch = self.start_batch_if_due(&mut queue);
            let mut has_failed_any = false;
            for step in queue.take_ready(Instant::now()) {
                match step {
                    Step::Attempt(job) => attempts.push(self.attempt(shared, job)),
                    Step::Fail(job, error) => {
                        self.finish(&mut queue, &job, Some(error));
                        has_failed_any = true;
                    }
                }
            }
            // The next write of such a key, or the next batch, may be ready now.
            if has_failed_any {
                continue;
            }
            tokio::select! {
                biased;
                Some(job) = pauses.next() => queue.push(job),
                Some((job, outcome)) = attempts.next() => {
                    queue.end_attempt(job.partition, outcome.outage(), Instant::now());
                    match outcome {
                        Outcome::Stored(written) => {
                            self.finish(&mut queue, &job, None);
                            shared.cache_written(written);
                        }
                        Outcome::Retry(_, pause) => pauses.push(after(pause, job)),
                        Outcome::Failed(error) => {
                            tracing::warn!(%error, "a write-behind write failed");
                            self.finish(&mut queue, &job, Some(error));
                        }
                    }
                }
                () = self.until_due(next_batch) => {}
            }
        }
    }

    /// Returns when the next batch is due, if one is being collected.
    fn start_batch_if_due(&self, queue: &mut FlushQueue) -> Option<Instant> {
        let mut state = self.table.lock();
        let due = state.buffer.due(&self.options)?;
        if due > Instant::now() {
            return Some(due);
        }
        let (jobs, replacements) = state.buffer.start_batch();
        state.stats.coalesced_writes += replacements;
        drop(state);
        for job in jobs {
            queue.push(job);
        }
        self.writes_ended.notify_waiters();
        None
    }

    async fn until_due(&self, due: Option<Instant>) {
        match due {
            Some(due) => drop(timeout_at(due, self.due_changed.notified()).await),
            None => self.due_changed.notified().await,
        }
    }

    async fn attempt<B: Backend>(&self, shared: &Arc<CacheCore<B>>, mut job: Job) -> (Job, Outcome) {
        loop {
            let Some(write) = self.table.lock().buffer.set_sent(&job.key, true) else {
                return (job, Outcome::Failed(BackendError::refused(CacheError::Stopped)));
            };
            let error = match shared.store(write, Some(job.time_left(Instant::now()))).await {
                Ok(written) => return (job, Outcome::Stored(written)),
                Err(error) => error,
            };
            let Some(pause) = job.pause_after(&error, self.options.flush_timeout, Instant::now()) else {
                return (job, Outcome::Failed(error));
            };
            self.table.lock().buffer.set_sent(&job.key, false);
            if !self.options.is_strictly_ordered() {
                return (job, Outcome::Retry(error, pause));
            }
            sleep(pause).await;
        }
    }

    fn finish(&self, queue: &mut FlushQueue, job: &Job, error: Option<BackendError>) {
        let next = self.table.lock().buffer.finish(&job.key, error);
        if let Some(next) = next {
            queue.push(next);
        }
        self.writes_ended.notify_waiters();
    }
}

async fn after(pause: Duration, job: Job) -> Job {
    sleep(pause).await;
    job
}

struct CloseOnDrop(Arc<Flusher>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The buffered writes that failed. The handle outlives its cache, so it also receives the writes that fail after
/// the cache was dropped, and those that are pending when its runtime ends.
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
