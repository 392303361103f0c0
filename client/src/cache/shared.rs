//! What the handles and tasks of one cache share: the calls to the backend, and their effect on the table.

use super::{
    Backend, BackendError, Fill, Record, Stored,
    invalidator::Activity,
    table::{LoadJob, Table},
    usage::Partition,
    write_buffer::Write,
};
use futures::FutureExt as _;
use parking_lot::Mutex;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};
use tokio::task::JoinSet;

pub(super) struct CacheCore<B> {
    pub(super) backend: B,
    pub(super) table: Arc<Table>,
    pub(super) activity: Activity,
    /// `None` once the cache is dropped.
    tasks: Mutex<Option<JoinSet<()>>>,
}

/// An acknowledged write whose value can still be cached.
pub(super) struct PendingFill {
    fill: Fill,
    /// `None` = only a load shows what the key holds.
    record: Option<Record>,
    pub(super) was_hot: bool,
}

/// Invalidates the key of a write that fails or is cancelled: it may have happened.
struct InvalidateOnDrop<'a> {
    table: &'a Table,
    key: Option<&'a [u8]>,
}

impl Drop for InvalidateOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.table.invalidate_own(&mut self.table.lock(), key, None);
        }
    }
}

impl<B: Backend> CacheCore<B> {
    pub(super) fn new(backend: B, table: Arc<Table>) -> Self {
        CacheCore { backend, table, activity: Activity::default(), tasks: Mutex::new(Some(JoinSet::new())) }
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = &mut *self.tasks.lock() {
            while tasks.try_join_next().is_some() {}
            tasks.spawn(task);
        }
    }

    pub(super) fn abort_tasks(&self) {
        let tasks = self.tasks.lock().take();
        drop(tasks);
    }

    /// A panic must not end the task that asks.
    pub(super) fn partition(&self, key: &[u8]) -> Partition {
        catch_unwind(AssertUnwindSafe(|| self.backend.partition(key))).unwrap_or(None)
    }

    /// Runs a load as a task, so that it outlives a reader that is cancelled.
    pub(super) fn spawn_load(self: &Arc<Self>, LoadJob { fill, result }: LoadJob) {
        let shared = self.clone();
        self.spawn(async move {
            let loaded = shared.backend.load(fill.key().clone()).await;
            if let Ok(record) = &loaded {
                fill.insert(record);
            } else {
                drop(fill);
                shared.table.lock().stats.failed_loads += 1;
            }
            let _ = result.send(loaded);
        });
    }

    pub(super) fn refresh(self: &Arc<Self>, key: &[u8]) {
        if let Some(job) = self.table.refresh(key, self.partition(key)) {
            self.spawn_load(job);
        }
    }

    /// Sends a write, and invalidates what is older. `time_left` is given for a buffered write.
    pub(super) async fn store(&self, write: Write, time_left: Option<Duration>) -> Result<PendingFill, BackendError> {
        let Write { key, value, ttl, partition } = write;
        let fill = self.table.begin_write(key.clone(), partition);
        let mut guard = InvalidateOnDrop { table: &self.table, key: Some(&key) };
        let call = async {
            match (value.clone(), time_left) {
                (value, Some(time_left)) => self.backend.write_within(key.clone(), value, ttl, time_left).await,
                (Some(value), None) => self.backend.store(key.clone(), value, ttl).await,
                (None, None) => self.backend.delete(key.clone()).await,
            }
        };
        let outcome = AssertUnwindSafe(call).catch_unwind().await;
        let stored = outcome.map_err(|_panic| BackendError::unknown("the backend panicked during the write"))??;
        let record = match stored {
            Stored::Newest(version) => Some(Record { value, version, ttl }),
            Stored::Unordered => None,
        };
        let was_hot = fill.invalidate_others(record.as_ref().and_then(|record| record.version));
        guard.key = None;
        Ok(PendingFill { fill, record, was_hot })
    }

    /// Caches what a write has left under its key.
    pub(super) fn cache_written(self: &Arc<Self>, PendingFill { fill, record, .. }: PendingFill) {
        match record {
            Some(record) => drop(fill.insert(&record)),
            None => self.refresh(fill.key()),
        }
    }
}
