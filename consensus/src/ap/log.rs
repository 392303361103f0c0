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
    groups::Shared,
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
const RUN_RECORDS_MAX: usize = 256;

/// Bytes merged as one batch (one larger record is merged alone).
const RUN_BYTES_MAX: usize = 4 << 20;

/// Fewer records than this are not worth looking whether the engine has flushed them, unless the journal is full.
const FORGET_RECORDS_MIN: u64 = 256;

/// What became of a record: those of its writes that changed nothing, because a newer entry was there.
pub(super) type Merged = Result<Vec<Superseded>, StorageError>;

/// A record that was accepted.
pub(super) struct Appended {
    /// Its place in the log.
    pub(super) index: u64,
    /// Told once it is durable and merged.
    pub(super) merged: oneshot::Receiver<Merged>,
}

impl Appended {
    /// Waits until it is durable and merged.
    pub(super) async fn merged(self) -> Merged {
        self.merged.await.unwrap_or(Err(StorageError::Stopped))
    }
}

/// The log of one replica.
pub(super) struct Log {
    shared: Arc<Shared>,
    shard: Arc<ApShard>,
    /// Held while the journal takes a record, which may wait for room: whoever comes meanwhile blocks no thread.
    state: Mutex<State>,
    last: AtomicU64,
    /// For how long a record may be merged and not durable; zero = never.
    interval: Duration,
    /// Those that may not be durable, and when they came.
    behind: parking_lot::Mutex<VecDeque<(u64, Instant)>>,
    /// Why nothing is taken any more.
    ended: OnceLock<StorageError>,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Waiting>,
    is_merging: bool,
}

struct Waiting {
    index: u64,
    merge: ApRecord,
    bytes: usize,
    done: oneshot::Sender<Merged>,
}

impl Log {
    /// A log that goes on behind record `last`; everything up to it is merged.
    pub(super) fn new(shared: Arc<Shared>, shard: Arc<ApShard>, last: u64, interval: Duration) -> Arc<Self> {
        Arc::new(Log {
            shared,
            shard,
            state: Mutex::default(),
            last: AtomicU64::new(last),
            interval,
            behind: parking_lot::Mutex::default(),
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
    pub(super) async fn append(self: &Arc<Self>, merge: ApRecord, bytes: Bytes) -> Result<Appended, StorageError> {
        let (done, merged) = oneshot::channel();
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
        self.sync_behind(index);
        state.waiting.push_back(Waiting { index, merge, bytes: weight, done });
        if !std::mem::replace(&mut state.is_merging, true) {
            self.shared.tasks.spawn(self.clone().merge_all());
        }
        Ok(Appended { index, merged })
    }

    /// A record that is answered from memory is synced soon, with those that come meanwhile.
    fn sync_behind(self: &Arc<Self>, index: u64) {
        if self.interval.is_zero() {
            return;
        }
        let mut behind = self.behind.lock();
        behind.push_back((index, Instant::now()));
        if behind.len() == 1 {
            let me = self.clone();
            self.shared.tasks.spawn(async move {
                while !me.behind.lock().is_empty() {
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
        let mut behind = self.behind.lock();
        while behind.front().is_some_and(|(synced, _)| *synced <= index) {
            behind.pop_front();
        }
        Ok(())
    }

    /// Waits until records up to `last` may be merged.
    async fn may_merge(&self, last: u64) -> Result<(), StorageError> {
        if self.interval.is_zero() {
            return self.wait_for(last).await;
        }
        let now = Instant::now();
        let is_old = |(_, came): &&(u64, Instant)| now.duration_since(*came) >= self.interval;
        let oldest = self.behind.lock().iter().take_while(is_old).last().map(|(index, _)| *index);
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

    async fn merge_all(self: Arc<Self>) {
        while let Some(run) = self.take_run().await {
            if let Err(error) = self.merge_run(run).await {
                // Whatever comes behind could not be merged in order.
                poison_if_fatal(&self.shared.health, &error);
                let _ = self.ended.set(error.clone());
                let mut state = self.state.lock().await;
                state.waiting.drain(..).for_each(|waiting| drop(waiting.done.send(Err(error.clone()))));
            }
        }
    }

    /// What is merged next; `None` = nothing waits, and the task ends.
    async fn take_run(&self) -> Option<Vec<Waiting>> {
        let mut state = self.state.lock().await;
        let (mut run, mut bytes) = (Vec::new(), 0);
        while let Some(next) = state.waiting.front() {
            bytes += next.bytes;
            if !run.is_empty() && (run.len() >= RUN_RECORDS_MAX || bytes > RUN_BYTES_MAX) {
                break;
            }
            run.extend(state.waiting.pop_front());
        }
        state.is_merging = !run.is_empty();
        state.is_merging.then_some(run)
    }

    async fn merge_run(&self, run: Vec<Waiting>) -> Result<(), StorageError> {
        let last = run.last().map_or(0, |waiting| waiting.index);
        let (records, told): (Vec<_>, Vec<_>) =
            run.into_iter().map(|waiting| ((waiting.index, waiting.merge), waiting.done)).unzip();
        let merged = match self.may_merge(last).await {
            Ok(()) => {
                let shard = self.shard.clone();
                self.shared.env.blocking.run(move || shard.merge(&records)).await
            }
            Err(error) => Err(error),
        };
        match merged {
            Ok(beaten) => {
                told.into_iter().zip(beaten).for_each(|(done, beaten)| drop(done.send(Ok(beaten))));
                Ok(())
            }
            Err(error) => {
                told.into_iter().for_each(|done| drop(done.send(Err(error.clone()))));
                Err(error)
            }
        }
    }

    /// Lets the journal forget what a crash would not need (rule S2), and asks for a flush if the journal `is_over` its
    /// limit and this log is part of the reason.
    ///
    /// # Errors
    /// The engine's or the journal's.
    pub(super) async fn forget_flushed(&self, is_over: bool) -> Result<(), StorageError> {
        let journal = &self.shared.env.journal;
        let known = journal.group(self.group()).purged.map_or(0, |(index, _)| index);
        let behind = self.shard.merged() - known.min(self.shard.merged());
        if behind == 0 || (behind < FORGET_RECORDS_MIN && !is_over) {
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
            self.shared.flushing.want();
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
