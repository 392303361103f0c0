//! The log of one leaderless replica, and its way into the rows.
//!
//! ```text
//!   append ──▶ journal ──durable──▶ merged into the rows, many records at once ──▶ told
//! ```
//!
//! Whoever appends while nothing is under way begins a task that merges until nothing is left: a shard that nobody
//! writes costs none.
//!
//! Where a keyspace is answered from memory, records are merged at once and synced behind, all that came within half of
//! the interval together; whoever comes while older ones are still not durable waits for them.
//!
//! **Invariant.** Records are merged in the order of the log, and never before they are durable here (rule J2), or,
//! from memory, never while one is not durable that is older than the interval.

use crate::{
    durable::{poison_if_fatal, wait_durable},
    groups::NodeContext,
};
use bytes::Bytes;
use kvorum_api::GroupId;
use kvorum_storage::{
    StorageError,
    journal::{Completion, LogRecord, MetaRecord},
    merging::{ApRecord, ApShard, Superseded},
};
use std::{
    collections::VecDeque,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Mutex, oneshot},
    time::{Instant, sleep},
};

/// Records merged as one batch.
const BATCH_RECORDS_MAX: usize = 256;

/// Bytes merged as one batch (one larger record is merged alone).
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Fewer records than this are not worth looking whether the engine has flushed them, unless the journal is full.
const PURGE_RECORDS_MIN: u64 = 256;

/// What became of a record: those of its writes that changed nothing, because a newer entry was there.
pub(super) type ApplyResult = Result<Vec<Superseded>, StorageError>;

/// A record that was accepted.
pub(super) struct AppendedRecord {
    /// Its place in the log.
    pub(super) index: u64,
    /// Told once it is durable and merged.
    pub(super) applied: oneshot::Receiver<ApplyResult>,
}

impl AppendedRecord {
    /// Waits until it is durable and merged.
    pub(super) async fn applied(self) -> ApplyResult {
        self.applied.await.unwrap_or(Err(StorageError::Stopped))
    }
}

/// The log of one replica.
pub(super) struct ApLog {
    shared: Arc<NodeContext>,
    shard: Arc<ApShard>,
    /// Held while the journal takes a record, which may wait for room: whoever comes meanwhile blocks no thread.
    state: Mutex<State>,
    last: AtomicU64,
    /// For how long a record may be merged and not durable; zero = never.
    interval: Duration,
    /// Those that may not be durable, and when they came.
    unsynced: parking_lot::Mutex<VecDeque<(u64, Instant)>>,
    /// Why nothing is taken any more.
    ended: OnceLock<StorageError>,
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
}

impl ApLog {
    /// A log that goes on behind record `last`; everything up to it is merged.
    pub(super) fn new(shared: Arc<NodeContext>, shard: Arc<ApShard>, last: u64, interval: Duration) -> Arc<Self> {
        Arc::new(ApLog {
            shared,
            shard,
            state: Mutex::default(),
            last: AtomicU64::new(last),
            interval,
            unsynced: parking_lot::Mutex::default(),
            ended: OnceLock::new(),
        })
    }

    fn group(&self) -> GroupId {
        GroupId::from(self.shard.spec().shard)
    }

    /// Takes a record; `bytes` are those of `merge`.
    ///
    /// # Errors
    /// The journal's: then nothing was taken and never will be.
    pub(super) async fn append(
        self: &Arc<Self>,
        ap_record: ApRecord,
        bytes: Bytes,
    ) -> Result<AppendedRecord, StorageError> {
        let (done, applied) = oneshot::channel();
        let mut state = self.state.lock().await;
        if let Some(ended) = self.ended.get() {
            return Err(ended.clone());
        }
        let (index, weight) = (self.last() + 1, bytes.len());
        let record = LogRecord { index, term: 0, payload: bytes };
        let journal = &self.shared.env.journal;
        let queued = journal.append(self.group(), vec![record], Completion::None);
        queued.inspect_err(|error| poison_if_fatal(&self.shared.health, error))?;
        self.last.store(index, Ordering::Release);
        self.schedule_sync(index);
        state.waiting.push_back(PendingRecord { index, ap_record, bytes: weight, done });
        if !std::mem::replace(&mut state.is_applying, true) {
            self.shared.tasks.spawn(self.clone().apply_loop());
        }
        Ok(AppendedRecord { index, applied })
    }

    /// A record that is answered from memory is synced soon, with those that come meanwhile.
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

    /// Waits until everything that was taken is durable.
    ///
    /// # Errors
    /// The journal's.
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

    /// Waits until records up to `last` may be merged.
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

    /// The last record taken.
    pub(super) fn last(&self) -> u64 {
        self.last.load(Ordering::Acquire)
    }

    /// Takes nothing any more.
    pub(super) fn end(&self) {
        let _ = self.ended.set(StorageError::Stopped);
    }

    async fn apply_loop(self: Arc<Self>) {
        while let Some(batch) = self.take_batch().await {
            if let Err(error) = self.apply_batch(batch).await {
                // Whatever comes behind could not be merged in order.
                poison_if_fatal(&self.shared.health, &error);
                let _ = self.ended.set(error.clone());
                let mut state = self.state.lock().await;
                state.waiting.drain(..).for_each(|waiting| drop(waiting.done.send(Err(error.clone()))));
            }
        }
    }

    /// What is merged next; `None` = nothing waits, and the task ends.
    async fn take_batch(&self) -> Option<Vec<PendingRecord>> {
        let mut state = self.state.lock().await;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) = state.waiting.front() {
            bytes += next.bytes;
            if !batch.is_empty() && (batch.len() >= BATCH_RECORDS_MAX || bytes > BATCH_BYTES_MAX) {
                break;
            }
            batch.extend(state.waiting.pop_front());
        }
        state.is_applying = !batch.is_empty();
        state.is_applying.then_some(batch)
    }

    async fn apply_batch(&self, batch: Vec<PendingRecord>) -> Result<(), StorageError> {
        let last = batch.last().map_or(0, |waiting| waiting.index);
        let (records, senders): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|waiting| ((waiting.index, waiting.ap_record), waiting.done)).unzip();
        let applied = match self.wait_until_applicable(last).await {
            Ok(()) => {
                let shard = self.shard.clone();
                self.shared.env.blocking.run(move || shard.merge(&records)).await
            }
            Err(error) => Err(error),
        };
        match applied {
            Ok(superseded) => {
                senders.into_iter().zip(superseded).for_each(|(done, superseded)| drop(done.send(Ok(superseded))));
                Ok(())
            }
            Err(error) => {
                senders.into_iter().for_each(|done| drop(done.send(Err(error.clone()))));
                Err(error)
            }
        }
    }

    /// Lets the journal forget what a crash would not need (rule S2), and asks for a flush if the journal `is_over` its
    /// limit and this log is part of the reason.
    ///
    /// # Errors
    /// The engine's or the journal's.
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
                // What others have confirmed since the last write is said nowhere yet.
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
            // The next round says it again (rule S5).
            Ok(()) | Err(StorageError::DiskFull(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
