//! The write-ahead log of one AP replica, and the task that applies it.
//!
//! Records are appended to the journal and, once durable, applied in batches. The apply task exists only while records
//! are waiting, so an idle shard has none.
//!
//! With interval durability, records are applied at once and synced every half interval. Applying stalls while a record
//! older than the interval is not durable.
//!
//! A peer's record that writes to an unreadable row is refused and skipped, so that it blocks no other key, and the
//! peer keeps a hint for it. A record that was coordinated here cannot be skipped, because it is already on its way to
//! the peers. It waits until the row is rebuilt.
//!
//! **Invariant.** Records are applied in log order, and only once durable locally. With interval durability: only while
//! no record older than the interval is unsynced.

use crate::shared::{
    config::ApConfig,
    context::NodeContext,
    durability::{poison_if_fatal, wait_durable},
    span::{Kind, Span},
};
use bytes::Bytes;
use kvorum_api::GroupId;
use kvorum_storage::{
    StorageError,
    ap_shard::{ApRecord, ApShard, SupersededWrite},
    journal::{Completion, LogRecord, MetaRecord},
};
use std::{
    collections::VecDeque,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Mutex, oneshot},
    time::{Instant, sleep},
};

/// Records applied per batch.
const BATCH_RECORDS_MAX: usize = 256;

/// Bytes applied per batch; a larger record is applied alone.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// With fewer purgeable records than this, the flush check is skipped unless the journal is full.
const PURGE_RECORDS_MIN: u64 = 256;

const DAMAGE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The result of applying a record: the writes that were superseded by a newer entry.
pub(super) type ApplyResult = Result<Vec<SupersededWrite>, StorageError>;

/// A record that the log has accepted.
pub(super) struct AppendedRecord {
    /// Its log index.
    pub(super) index: u64,
    /// Resolves once the record is durable and applied.
    pub(super) applied: oneshot::Receiver<ApplyResult>,
}

impl AppendedRecord {
    /// Waits until the record is durable and applied.
    pub(super) async fn applied(self) -> ApplyResult {
        self.applied.await.unwrap_or(Err(StorageError::Stopped))
    }
}

/// The log of one replica.
pub(super) struct ApLog {
    shared: Arc<NodeContext>,
    shard: Arc<ApShard>,
    /// Held across a journal append, which may wait for space. An async mutex, so that other appenders block no thread.
    state: Mutex<State>,
    last: AtomicU64,
    /// How long a record may be applied without being durable; zero means never.
    interval: Duration,
    /// Whether records whose writes are a run are merged alone, so that they can become table files.
    ingests_runs: AtomicBool,
    /// Index and append time of the records that may not be durable.
    unsynced: parking_lot::Mutex<VecDeque<(u64, Instant)>>,
    /// Why the log accepts no more records.
    ended: OnceLock<StorageError>,
    /// Why the next record cannot be applied until its rows are restored. The log accepts no records meanwhile.
    damage: parking_lot::Mutex<Option<StorageError>>,
    /// Held while a batch is merged, and while rows are restored.
    pub(super) merge_lock: Mutex<()>,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<PendingRecord>,
    is_applying: bool,
}

struct PendingRecord {
    index: u64,
    ap_record: ApRecord,
    bytes: usize,
    done: oneshot::Sender<ApplyResult>,
    sync_span: Span,
}

impl ApLog {
    /// Continues the log after record `last`, up to which everything is applied.
    pub(super) fn new(shared: Arc<NodeContext>, shard: Arc<ApShard>, last: u64, config: &ApConfig) -> Arc<Self> {
        Arc::new(ApLog {
            shared,
            shard,
            state: Mutex::default(),
            last: AtomicU64::new(last),
            interval: config.interval,
            ingests_runs: AtomicBool::new(config.ingests_runs),
            unsynced: parking_lot::Mutex::default(),
            ended: OnceLock::new(),
            damage: parking_lot::Mutex::default(),
            merge_lock: Mutex::default(),
        })
    }

    pub(super) fn set_ingests_runs(&self, ingests_runs: bool) {
        self.ingests_runs.store(ingests_runs, Ordering::Relaxed);
    }

    fn group(&self) -> GroupId {
        GroupId::from(self.shard.spec().shard)
    }

    /// Appends a record; `bytes` is its encoding, and `trace` its trace context.
    ///
    /// # Errors
    /// A journal error, in which case the record was not appended and never will be.
    pub(super) async fn append(
        self: &Arc<Self>,
        ap_record: ApRecord,
        bytes: Bytes,
        mut trace: Bytes,
    ) -> Result<AppendedRecord, StorageError> {
        let (done, applied) = oneshot::channel();
        let mut state = self.state.lock().await;
        if let Some(ended) = self.ended.get() {
            return Err(ended.clone());
        }
        if let Some(damage) = self.damage() {
            return Err(damage);
        }
        let index = self.last() + 1;
        let weight = bytes.len();
        let record = LogRecord { index, term: 0, payload: bytes };
        let journal = &self.shared.env.journal;
        let queued = journal.append(self.group(), vec![record], Completion::None);
        queued.inspect_err(|error| poison_if_fatal(&self.shared.health, error))?;
        self.last.store(index, Ordering::Release);
        self.schedule_sync(index);
        // With interval durability, the write does not wait for the sync.
        let mut sync_span = match self.interval.is_zero() {
            true => Span::enter("journal.sync", Kind::Internal, &mut trace),
            false => Span::default(),
        };
        sync_span.number("kvorum.bytes", weight as u64);
        state.waiting.push_back(PendingRecord { index, ap_record, bytes: weight, done, sync_span });
        if !std::mem::replace(&mut state.is_applying, true) {
            self.shared.tasks.spawn(self.clone().apply_loop());
        }
        Ok(AppendedRecord { index, applied })
    }

    /// With interval durability, schedules one sync for this record and those that follow it.
    fn schedule_sync(self: &Arc<Self>, index: u64) {
        if self.interval.is_zero() {
            return;
        }
        let mut unsynced = self.unsynced.lock();
        unsynced.push_back((index, Instant::now()));
        if unsynced.len() == 1 {
            let me = self.clone();
            self.shared.tasks.spawn(async move {
                while !me.unsynced.lock().is_empty() {
                    sleep(me.interval / 2).await;
                    if let Err(error) = me.sync().await {
                        return poison_if_fatal(&me.shared.health, &error);
                    }
                }
            });
        }
    }

    /// Waits until all appended records are durable.
    pub(super) async fn sync(&self) -> Result<(), StorageError> {
        self.wait_for(self.last()).await
    }

    async fn wait_for(&self, index: u64) -> Result<(), StorageError> {
        wait_durable(&*self.shared.env.journal, self.group(), index).await?;
        let mut unsynced = self.unsynced.lock();
        while unsynced.front().is_some_and(|(synced, _)| *synced <= index) {
            unsynced.pop_front();
        }
        Ok(())
    }

    /// Waits until records up to `last` may be applied.
    async fn wait_until_applicable(&self, last: u64) -> Result<(), StorageError> {
        if self.interval.is_zero() {
            return self.wait_for(last).await;
        }
        let now = Instant::now();
        let is_old = |(_, appended_at): &&(u64, Instant)| now.duration_since(*appended_at) >= self.interval;
        let oldest = self.unsynced.lock().iter().take_while(is_old).last().map(|(index, _)| *index);
        match oldest {
            Some(index) => self.wait_for(index).await,
            None => Ok(()),
        }
    }

    /// Index of the last appended record.
    pub(super) fn last(&self) -> u64 {
        self.last.load(Ordering::Acquire)
    }

    /// Refuses further appends.
    pub(super) fn end(&self) {
        let _ = self.ended.set(StorageError::Stopped);
    }

    async fn apply_loop(self: Arc<Self>) {
        while let Some(batch) = self.take_batch().await {
            if let Err(error) = self.apply_batch(batch).await {
                // The log ends after a failed batch, because applying later records would break the log order.
                poison_if_fatal(&self.shared.health, &error);
                let _ = self.ended.set(error.clone());
                let mut state = self.state.lock().await;
                for waiting in state.waiting.drain(..) {
                    drop(waiting.done.send(Err(error.clone())));
                }
            }
        }
    }

    /// The next batch to apply. `None` ends the task.
    async fn take_batch(&self) -> Option<Vec<PendingRecord>> {
        let mut state = self.state.lock().await;
        let mut batch = Vec::new();
        let mut bytes = 0;
        let ingests_runs = self.ingests_runs.load(Ordering::Relaxed);
        while let Some(next) = state.waiting.front() {
            bytes += next.bytes;
            let is_run = ingests_runs && next.ap_record.run().is_some();
            if !batch.is_empty() && (is_run || batch.len() >= BATCH_RECORDS_MAX || bytes > BATCH_BYTES_MAX) {
                break;
            }
            batch.extend(state.waiting.pop_front());
            if is_run {
                break;
            }
        }
        state.is_applying = !batch.is_empty();
        state.is_applying.then_some(batch)
    }

    async fn apply_batch(&self, mut batch: Vec<PendingRecord>) -> Result<(), StorageError> {
        let last = batch.last().map_or(0, |waiting| waiting.index);
        let applicable = self.wait_until_applicable(last).await;
        for waiting in batch.iter_mut() {
            waiting.sync_span = Span::default();
        }
        let (records, senders): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|waiting| ((waiting.index, waiting.ap_record), waiting.done)).unzip();
        let applied = match applicable {
            Ok(()) => self.merge(Arc::new(records)).await,
            Err(error) => Err(error),
        };
        match applied {
            Ok(results) => {
                for (done, result) in senders.into_iter().zip(results) {
                    drop(done.send(result));
                }
                Ok(())
            }
            Err(error) => {
                for done in senders {
                    drop(done.send(Err(error.clone())));
                }
                Err(error)
            }
        }
    }

    /// Merges records, one at a time if they meet a damaged row. An error ends the log.
    async fn merge(&self, records: Arc<Vec<(u64, ApRecord)>>) -> Result<Vec<ApplyResult>, StorageError> {
        match self.merge_batch(records.clone()).await {
            Err(StorageError::Damaged(_)) => {}
            merged => return Ok(merged?.into_iter().map(Ok).collect()),
        }
        let mut results = Vec::with_capacity(records.len());
        for (index, record) in records.iter() {
            let result = Box::pin(self.merge_beside_damage(*index, record)).await;
            *self.damage.lock() = None;
            results.push(result?);
        }
        Ok(results)
    }

    async fn merge_beside_damage(&self, index: u64, record: &ApRecord) -> Result<ApplyResult, StorageError> {
        let is_own = record.first.is_some_and(|first| first.actor.node == self.shared.me());
        let alone = Arc::new(vec![(index, record.clone())]);
        loop {
            match self.merge_batch(alone.clone()).await {
                Err(damage @ StorageError::Damaged(_)) if !is_own => {
                    self.merge_batch(Arc::new(vec![(index, ApRecord::default())])).await?;
                    // The flush makes the skip durable. Otherwise a replay of the log would apply the record and hit
                    // the unreadable row. An error is ignored, because the next flush has the same effect.
                    let engine = self.shared.env.engine.clone();
                    drop(self.shared.env.blocking.run(move || engine.flush()).await);
                    return Ok(Err(damage));
                }
                Err(damage @ StorageError::Damaged(_)) if self.ended.get().is_none() => {
                    *self.damage.lock() = Some(damage);
                    sleep(DAMAGE_RETRY_INTERVAL).await;
                }
                merged => return Ok(Ok(merged?.concat())),
            }
        }
    }

    async fn merge_batch(&self, records: Arc<Vec<(u64, ApRecord)>>) -> Result<Vec<Vec<SupersededWrite>>, StorageError> {
        let shard = self.shard.clone();
        let _no_restore = self.merge_lock.lock().await;
        let blocking = &self.shared.env.blocking;
        if self.ingests_runs.load(Ordering::Relaxed) {
            // Writing a table file takes long, and the reads of other keyspaces must not queue behind that.
            return blocking.background().run(move || shard.merge_ingesting(&records, true)).await;
        }
        blocking.run(move || shard.merge(&records)).await
    }

    /// The damage that holds up this log, if any.
    pub(super) fn damage(&self) -> Option<StorageError> {
        self.damage.lock().clone()
    }

    /// Purges records that crash recovery no longer needs, because the engine has flushed them. Requests a flush if the
    /// journal `is_over` its limit and this log holds unflushed records.
    pub(super) async fn purge_flushed(&self, is_over: bool) -> Result<(), StorageError> {
        let journal = &self.shared.env.journal;
        let known = journal.group(self.group()).purged.map_or(0, |(index, _)| index);
        let purgeable = self.shard.merged() - known.min(self.shard.merged());
        if purgeable == 0 || (purgeable < PURGE_RECORDS_MIN && !is_over) {
            return Ok(());
        }
        let shard = self.shard.clone();
        let flushed = self.shared.env.blocking.run(move || {
            let flushed = shard.flushed()?;
            if is_over && flushed < shard.merged() {
                // Persist the acknowledgements that peers sent since the last write.
                shard.persist_hints()?;
            }
            Ok::<_, StorageError>(flushed)
        });
        let flushed = flushed.await?;
        if is_over && flushed < self.shard.merged() {
            self.shared.flush_requests.request();
        }
        if flushed <= known {
            return Ok(());
        }
        let mark = MetaRecord::Purged { index: flushed, log_id: Bytes::copy_from_slice(&flushed.to_be_bytes()) };
        match journal.append_meta(self.group(), mark, Completion::None) {
            // On a full disk, the next round retries.
            Ok(()) | Err(StorageError::DiskFull(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
