//! A replica's storage: its Raft log in the journal and its shard, kept consistent with each other.
//!
//! ```text
//!   journal   … │ purged │ entries …                 │ last
//!   shard         … flushed … applied ≤ durable here ┘
//! ```
//!
//! **Invariant.** The journal drops an entry only after the engine has flushed it. The shard applies an entry only
//! after it is durable in the journal.

pub mod apply_fence;
pub mod commit_timer;
pub(crate) mod destroy;
pub(crate) mod force_new_group;
mod log_size;
pub mod log_store;
pub mod state_machine;
#[cfg(any(test, feature = "suite"))]
pub mod suite;

use super::{
    codec::raft::{decode_log_id, decode_vote, encode_log_id},
    consistency_check::HashHistory,
    read::lease::log_enables_leases,
    replication::trace_context::TraceContexts,
    types::{LogId, Vote, log_id},
};
use crate::shared::{
    durability::{poison_if_fatal, wait_durable},
    health::Health,
};
use apply_fence::FenceToken;
use kvorum_api::{GroupId, LogPosition};
use kvorum_storage::{
    Blocking, CpShard, Engine, Journal, StorageError,
    journal::{BatchNumber, Completion, MetaRecord},
    planted,
};
use log_size::LogBytes;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

/// The retry interval while the disk is full.
const DISK_FULL_PAUSE: Duration = Duration::from_millis(100);

/// A stage id has the shard id in its high bits and a counter in these low bits.
const STAGE_COUNTER_BITS: u32 = 24;

/// One replica's log and shard, shared by openraft's log store and state machine.
pub struct ReplicaStore {
    pub(crate) group: GroupId,
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) blocking: Blocking,
    pub(crate) shard: Arc<CpShard>,
    pub(crate) health: Arc<Health>,
    /// Maximum bytes per log read for a follower that is catching up.
    pub(crate) read_bytes_max: usize,
    /// While the Raft instance is being created, snapshots are returned without data.
    pub(crate) is_starting: AtomicBool,
    pub(crate) traces: TraceContexts,
    pub(crate) hash_history: HashHistory,
    /// Whether the applied state or the log enabled leases when the store was opened, or an entry applied since found
    /// or left them enabled.
    pub(crate) has_had_leases: AtomicBool,
    /// Set when the Raft instance is stopping; ends all waits.
    is_stopping: AtomicBool,
    bounds: Mutex<LogBounds>,
    vote_write: Mutex<VoteWrite>,
    /// Incremented whenever the journal's end moves other than by an append.
    end_moves: watch::Sender<u64>,
    stage_counter: AtomicU64,
    /// The flushed index when the engine was last queried.
    cached_flushed_index: AtomicU64,
}

/// Where the log begins and ends, as openraft sees it.
pub(crate) struct LogBounds {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    /// The last entry that openraft purged. The journal may still hold it.
    pub(crate) purged: Option<LogId>,
    pub(crate) last: Option<LogId>,
    /// The next index that the journal accepts; `None` = any.
    journal_next: Option<u64>,
    pub(crate) bytes: LogBytes,
}

/// The state of a Raft instance's last write of its vote.
#[derive(Clone, Copy)]
pub(crate) enum VoteWrite {
    NotYet,
    Syncing,
    Synced { at: Instant, took: Duration },
}

/// The storage that all replicas of a node share.
pub struct NodeStorage {
    pub journal: Arc<dyn Journal>,
    pub engine: Arc<dyn Engine>,
    pub blocking: Blocking,
}

impl NodeStorage {
    pub(crate) fn of(env: &crate::Env) -> Self {
        NodeStorage { journal: env.journal.clone(), engine: env.engine.clone(), blocking: env.blocking.clone() }
    }
}

impl ReplicaStore {
    /// Opens the store and reads the bounds of the group's log.
    ///
    /// # Errors
    /// Journal errors, or metadata records in a format this build does not know.
    pub fn open(
        storage: NodeStorage,
        shard: Arc<CpShard>,
        health: Arc<Health>,
        read_bytes_max: usize,
    ) -> Result<Arc<Self>, StorageError> {
        let NodeStorage { journal, engine, blocking } = storage;
        let group = GroupId::from(shard.spec().shard);
        let state = journal.group(group);
        let purged = state.purged.map(|(_, bytes)| decode_log_id(bytes)).transpose()?;
        let last = match state.entries {
            Some((_, last)) => {
                let record = journal.entries(group, last..last + 1, usize::MAX)?.pop();
                record.map(|record| LogId::new_term_index(record.term, record.index))
            }
            None => None,
        };
        let last = last.max(purged);
        let bounds = LogBounds {
            vote: state.vote.map(decode_vote).transpose()?,
            // The commit record is not synced, but it is written after the entries it covers.
            committed: state.committed.map(decode_log_id).transpose()?.min(last),
            purged,
            last,
            journal_next: last.map(|last| last.index + 1),
            bytes: LogBytes::new(state.entries.map_or(0, |(first, last)| last + 1 - first), last),
        };
        let shard_state = shard.state();
        let applied = shard_state.applied.position.map(|position| position.index);
        let has_leases = shard_state.settings.is_some_and(|settings| settings.has_leases)
            || log_enables_leases(&*journal, group, applied)?;
        let flushed = shard.flushed()?.position;
        let applied_hash = shard.applied_hash();
        let stage_first = Self::own_stages(group, &engine.stages()?).max().map_or(0, |stage| stage + 1);
        Ok(Arc::new(ReplicaStore {
            group,
            journal,
            engine,
            blocking,
            shard,
            health,
            read_bytes_max,
            is_starting: AtomicBool::new(true),
            traces: TraceContexts::default(),
            hash_history: HashHistory::new(applied_hash),
            has_had_leases: AtomicBool::new(has_leases),
            is_stopping: AtomicBool::new(false),
            bounds: Mutex::new(bounds),
            vote_write: Mutex::new(VoteWrite::NotYet),
            end_moves: watch::Sender::new(0),
            stage_counter: AtomicU64::new(stage_first),
            cached_flushed_index: AtomicU64::new(flushed.map_or(0, |position| position.index)),
        }))
    }

    /// The counters of this group's stages among all the node's `stages`.
    pub(crate) fn own_stages(group: GroupId, stages: &[u64]) -> impl Iterator<Item = u64> {
        let own: Vec<u64> = stages.iter().copied().filter(|id| id >> STAGE_COUNTER_BITS == group.0).collect();
        own.into_iter().map(|id| id & ((1 << STAGE_COUNTER_BITS) - 1))
    }

    /// The full id of a stage of this group.
    pub(crate) fn stage_id(group: GroupId, counter: u64) -> u64 {
        assert!(group.0 < 1 << (64 - STAGE_COUNTER_BITS), "a shard id must leave room for the counter of its stages");
        group.0 << STAGE_COUNTER_BITS | (counter & ((1 << STAGE_COUNTER_BITS) - 1))
    }

    /// A stage id that is not in use.
    pub(crate) fn next_stage(&self) -> u64 {
        Self::stage_id(self.group, self.stage_counter.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn vote_write(&self) -> VoteWrite {
        *self.vote_write.lock()
    }

    pub(crate) fn with_bounds<T>(&self, read: impl FnOnce(&mut LogBounds) -> T) -> T {
        read(&mut self.bounds.lock())
    }

    /// Writes a metadata record and waits until it is durable. Fails if `token` is given and stale.
    pub(crate) async fn mark_durably(&self, mark: MetaRecord, token: Option<&FenceToken>) -> Result<(), StorageError> {
        loop {
            let (done, result_rx) = oneshot::channel();
            let done = Completion::Signal(Box::new(move |result| {
                let _ = done.send(result);
            }));
            match self.mark_fenced(mark.clone(), done, token) {
                Ok(()) => {
                    let result = result_rx.await.unwrap_or(Err(StorageError::Stopped));
                    return result.inspect_err(|error| self.poison_if_fatal(error));
                }
                Err(StorageError::DiskFull(why)) => self.wait_for_disk_space(&why).await?,
                Err(error) => {
                    self.poison_if_fatal(&error);
                    return Err(error);
                }
            }
        }
    }

    /// Queues a metadata record while holding the apply fence, so that it precedes everything written after the replica
    /// is reopened or removed.
    pub(crate) fn mark_fenced(
        &self,
        mark: MetaRecord,
        done: Completion,
        token: Option<&FenceToken>,
    ) -> Result<(), StorageError> {
        let _guard = token.map(|token| token.enter().ok_or(StorageError::Stopped)).transpose()?;
        self.journal.append_meta(self.group, mark, done)
    }

    /// Pauses before a retry on a full disk, because openraft treats any error as fatal. The replica makes no progress
    /// meanwhile, and another may become leader.
    ///
    /// # Errors
    /// The Raft instance is stopping.
    pub(crate) async fn wait_for_disk_space(&self, why: &str) -> Result<(), StorageError> {
        tracing::warn!(group = %self.group, why, "no disk space for the journal; retrying");
        tokio::time::sleep(DISK_FULL_PAUSE).await;
        self.check_not_stopping()
    }

    /// Ends all waits, which would otherwise block openraft's shutdown.
    pub(crate) fn begin_shutdown(&self) {
        self.is_stopping.store(true, Ordering::Release);
        self.end_moves.send_modify(|moves| *moves += 1);
    }

    fn check_not_stopping(&self) -> Result<(), StorageError> {
        if self.is_stopping.load(Ordering::Acquire) { Err(StorageError::Stopped) } else { Ok(()) }
    }

    /// Waits until the log up to `index` is durable on this node.
    pub(crate) async fn wait_durable(&self, index: u64) -> Result<BatchNumber, StorageError> {
        wait_durable(&*self.journal, self.group, index).await
    }

    /// Waits until the journal accepts `first` as its next index, which is delayed only by a snapshot install in
    /// progress.
    pub(crate) async fn wait_for_end(&self, first: u64) -> Result<(), StorageError> {
        let mut end_moves = self.end_moves.subscribe();
        while self.with_bounds(|bounds| bounds.journal_next.is_some_and(|next| next < first)) {
            end_moves.changed().await.map_err(|_| StorageError::Stopped)?;
            self.check_not_stopping()?;
        }
        Ok(())
    }

    pub(crate) fn record_append(&self, last: LogId, bytes: u64) {
        self.with_bounds(|bounds| {
            bounds.last = Some(last);
            bounds.journal_next = Some(last.index + 1);
            bounds.bytes.append(last.index, bytes);
        });
    }

    /// Truncates the log after `after`.
    ///
    /// # Errors
    /// Journal errors.
    pub(crate) fn truncate(&self, after: Option<LogId>) -> Result<(), StorageError> {
        let index = after.map(|log_id| log_id.index);
        self.journal.append_meta(self.group, MetaRecord::TruncatedAfter(index), Completion::None)?;
        self.with_bounds(|bounds| {
            bounds.last = bounds.last.min(after).max(bounds.purged);
            bounds.journal_next = index.map(|index| index + 1);
            bounds.bytes.truncate(index);
        });
        Ok(())
    }

    /// Purges the log up to `upto` in openraft's view, and durably as far as the engine has flushed.
    ///
    /// # Errors
    /// Journal or engine errors.
    pub(crate) async fn purge(&self, upto: LogId) -> Result<(), StorageError> {
        self.with_bounds(|bounds| {
            bounds.purged = bounds.purged.max(Some(upto));
            bounds.last = bounds.last.max(bounds.purged);
            bounds.bytes.purge(upto.index);
        });
        let flushed = self.flushed().await?;
        self.persist_purge(flushed)
    }

    /// Durably purges the entries that openraft has purged and the engine has flushed. A full disk defers this to the
    /// next call, because openraft treats any error as fatal.
    ///
    /// # Errors
    /// Journal errors.
    pub(crate) fn persist_purge(&self, flushed: Option<LogPosition>) -> Result<(), StorageError> {
        let Some(wanted) = self.with_bounds(|bounds| bounds.purged) else { return Ok(()) };
        let Some(flushed) = flushed.map(log_id) else { return Ok(()) };
        let upto = if flushed.index >= wanted.index { wanted } else { flushed };
        let durable_index = self.journal.group(self.group).purged.map(|(index, _)| index);
        if durable_index.is_some_and(|index| index >= upto.index) {
            return Ok(());
        }
        let mark = MetaRecord::Purged { index: upto.index, log_id: encode_log_id(&upto) };
        match self.journal.append_meta(self.group, mark, Completion::None) {
            Ok(()) => self.advance_past_purge(upto),
            Err(StorageError::DiskFull(why)) => {
                tracing::warn!(group = %self.group, why, "no disk space to record the log purge; deferred");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Updates the bounds after a purge record. If it is at or beyond the last entry, the log continues after it.
    pub(crate) fn advance_past_purge(&self, purged: LogId) {
        self.with_bounds(|bounds| {
            bounds.purged = bounds.purged.max(Some(purged));
            bounds.last = bounds.last.max(bounds.purged);
            if bounds.journal_next.is_none_or(|next| next <= purged.index) {
                bounds.journal_next = Some(purged.index + 1);
            }
        });
        self.end_moves.send_modify(|moves| *moves += 1);
    }

    /// The applied position that would survive a crash now.
    ///
    /// # Errors
    /// Engine errors.
    pub(crate) async fn flushed(&self) -> Result<Option<LogPosition>, StorageError> {
        let shard = self.shard.clone();
        let flushed = self.blocking.run(move || match planted!("purge-past-flushed") {
            true => Ok(shard.state().applied),
            false => shard.flushed(),
        });
        let flushed = flushed.await?.position;
        self.cached_flushed_index.store(flushed.map_or(0, |position| position.index), Ordering::Relaxed);
        Ok(flushed)
    }

    /// The flushed index when the engine was last queried. Never blocks.
    pub(crate) fn cached_flushed_index(&self) -> u64 {
        self.cached_flushed_index.load(Ordering::Relaxed)
    }

    /// See [`poison_if_fatal`].
    pub(crate) fn poison_if_fatal(&self, error: &StorageError) {
        poison_if_fatal(&self.health, error);
    }
}

/// Converts a storage error for openraft.
pub(crate) fn to_io(error: StorageError) -> std::io::Error {
    std::io::Error::other(error)
}
