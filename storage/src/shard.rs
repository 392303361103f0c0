//! # Shard: the only door to user data
//!
//! A shard is a map from keys to entries that changes in one way: the group agrees on a log, and every replica applies
//! the log's entries in order. This file is the door; behind it:
//!
//! ```text
//!    log entries ──▶ apply ──────────────────────────────────────────────────────┐
//!                      │  run        entry by entry, command by command          │
//!                      │  clients    was this request here before?               │  one batch,
//!                      │  evaluate   what would it do? (pure)                    │  atomic
//!                      │  draft      the batch so far, over the engine           ▼
//!                                            ┌──────────────────────────────────────────────────┐
//!                                            │ data     rows                                    │
//!    reads ──▶ get, scan ───────────────────▶│ changes  the diary, a page for each entry        │
//!    watchers ──▶ changes ──────────────────▶│ meta     position │ replicated scalars │ expiry  │
//!    another replica ──▶ snapshot ──────────▶│          index │ clients │ outcomes │ diary ends │
//!                        receive ─▶ install ▶└──────────────────────────────────────────────────┘
//! ```
//!
//! **The story of one write.** The leader packs commands into a [`Proposal`](crate::command::Proposal) with its clock
//! and stamp, and the group agrees. [`CpShard::apply`] raises the shard's *logged time* to the proposal's, so that from
//! here on no clock is asked: what is due, what is too old, follows from the log. A command that names a request id is
//! first looked up: remembered, it gets the outcome it got then; too old or below the client's floor, it is refused;
//! else it goes on. `evaluate` judges its operations against the rows, later ones seeing earlier ones, and says what
//! would become of each row, or which operation failed, and then nothing happens. Each row that changes gets a version,
//! the proposer's stamp or one above the shard's last, whichever is larger, and a record in the diary. At the end of
//! the entry the *rolling hash* is chained over everything that was edited, and at the end of the run rows, records,
//! outcomes, hash and position go to the engine as one batch.
//!
//! **What a crash leaves.** The engine has no log of its own: a crash takes it back to its last flush, and there
//! position, rows, diary and hash agree, because they were one batch. The group then applies the log from that position
//! again, and comes out where it was, to the byte. [`CpShard::flushed`] says where that is.
//!
//! **Who may be here at once.** One writer (`apply`, `install`, trimming) under a lock, any number of readers beside
//! it. Readers take the published state before the engine is asked and look again afterwards: if a batch came between,
//! they read rows and state from one view, so that every answer is of exactly the position it names; if the shard was
//! being replaced under them, they are refused.
//!
//! **Invariant.** User data changes only here: through `apply`, and through its two chores, `install` and
//! `collect_changes`. `apply` sees the entry and the replicated state, nothing else.
//!
//! **Deliberately absent.** The network, clocks, chance, and any opinion on who may read: levels are the replicator's.

mod chunk;
mod clients;
mod collect;
mod draft;
mod evaluate;
mod install;
mod logged;
#[cfg(test)]
mod neighbours;
pub mod orphans;
#[cfg(test)]
mod properties;
mod receive;
mod remove;
mod run;
mod scan;
mod snapshot;
mod source;
#[cfg(test)]
mod spoiled;
mod state;
#[cfg(any(test, feature = "suite"))]
pub mod suite;

use collect::OldestPage;
pub use collect::TrimResult;
pub use logged::{LogPayload, LoggedEntry};
pub use receive::{SnapshotReceiver, StagedSnapshot};
pub use run::{EXPIRED_PER_COMMAND_MAX, FEATURE_VERSION};
pub(crate) use scan::RowPager;
pub use scan::{Row, Scan, ScanRange};
pub use snapshot::ShardSnapshot;
pub use state::{Applied, ShardSpec, ShardState};

use crate::{
    changelog::{Change, ChangeBatch, ChangeReader, RingSlot},
    command::{Command, Outcome, WriteCommand},
    engine::{Cached, ColumnFamily, Engine, KeyspaceCache, View},
    entry::Entry,
    error::StorageError,
    keys::{self, MetaKind},
};
use bytes::Bytes;
use clients::DedupTable;
use kvorum_api::{KeyspaceId, LogPosition, ShardId};
use parking_lot::{Mutex, RwLock};
use run::{ApplyContext, require_supported};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
use tokio::sync::watch;

/// Operations that are applied at once, by a thread that has others to serve.
const INLINE_OPERATIONS_MAX: usize = 64;

/// What a lookup found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GetResult {
    /// The entry, if there is one.
    pub entry: Option<Entry>,
    /// Where the replica stood: the answer holds everything decided up to here, and nothing beyond.
    pub position: Option<LogPosition>,
}

/// What a lookup that must not wait found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The answer.
    Known(GetResult),
    /// The disk would have to be asked, or a batch is being written: ask again on the blocking pool, with
    /// [`CpShard::get`].
    WouldBlock,
}

/// One shard on this node.
pub struct CpShard {
    spec: ShardSpec,
    engine: Arc<dyn Engine>,
    /// Held by whoever changes the shard, with what only a writer needs.
    writer: Mutex<DedupTable>,
    /// Held by whoever trims the diary, with what it knows of the oldest change.
    trim_lock: Mutex<OldestPage>,
    /// What the engine holds, as of the last batch.
    state: RwLock<ShardState>,
    /// Odd while everything is being replaced; another number afterwards than before.
    installs: AtomicU64,
    /// Odd while a batch is on its way from the engine to the published state; another number afterwards than before.
    batches: AtomicU64,
    applied: watch::Sender<Option<LogPosition>>,
    /// The seq the next change will get, for readers of the diary that wait.
    tail: watch::Sender<u64>,
    ring: RingSlot,
    row_cache: Arc<KeyspaceCache>,
}

impl CpShard {
    /// Opens a shard as the engine holds it.
    ///
    /// # Errors
    /// The engine's, or a format this build does not know.
    ///
    /// # Panics
    /// If the shard or the keyspace has the last number, which is reserved.
    pub fn open(engine: Arc<dyn Engine>, spec: ShardSpec) -> Result<Arc<CpShard>, StorageError> {
        let is_numbered = spec.shard < ShardId(u64::MAX) && spec.keyspace < KeyspaceId(u32::MAX);
        assert!(is_numbered, "the last shard and the last keyspace are reserved");
        let shard = CpShard {
            spec,
            row_cache: engine.row_cache().map(|cache| cache.keyspace(spec.keyspace)).unwrap_or_default(),
            ring: RingSlot::default(),
            engine,
            writer: Mutex::new(DedupTable::new(spec.shard)),
            trim_lock: Mutex::default(),
            state: RwLock::new(ShardState::default()),
            installs: AtomicU64::new(0),
            batches: AtomicU64::new(0),
            applied: watch::Sender::new(None),
            tail: watch::Sender::new(0),
        };
        shard.publish(shard.load()?);
        Ok(Arc::new(shard))
    }

    /// What it is.
    #[must_use]
    pub fn spec(&self) -> ShardSpec {
        self.spec
    }

    /// Applies entries of the log, in order, as one batch: entries, change records, outcomes, rolling hash, position.
    /// One list of outcomes per entry, one outcome per command. Entries at or below the position are refused by an
    /// assertion: the caller replays from `applied`.
    ///
    /// # Errors
    /// The engine's, `Installing`, or a behaviour version this build does not know. Nothing was applied then.
    ///
    /// # Panics
    /// If an entry was applied before, or a write comes before the founding `Configure` (rule C1).
    pub fn apply(&self, entries: &[LoggedEntry]) -> Result<Vec<Vec<Outcome>>, StorageError> {
        let mut dedup = self.writer.lock();
        let state = self.state();
        if state.is_installing {
            return Err(StorageError::Installing);
        }
        if let Some(settings) = &state.settings {
            require_supported(settings)?;
        }
        let applied = self.apply_to(state, entries, &mut dedup);
        if applied.is_err() {
            // They may remember what was never written.
            dedup.clear();
        }
        applied
    }

    /// Whether [`CpShard::apply`] would find everything in memory and be done with these in microseconds, so that a
    /// thread which must not wait can do it. Asked in vain it costs a lookup for each operation.
    #[must_use]
    pub fn can_apply_inline(&self, entries: &[LoggedEntry]) -> bool {
        let Some(dedup) = self.writer.try_lock() else { return false };
        if !self.engine.can_write_inline() {
            return false;
        }
        // To forget clients, or to find what expires next, an index is walked: that needs a view, which may wait.
        let state = self.state();
        let expires_next = |row: &Bytes| {
            state.next_expiry_ms.is_some()
                && Entry::decode(row.clone()).is_ok_and(|entry| entry.expires_ms == state.next_expiry_ms)
        };
        let (mut operations_left, mut data_key) = (INLINE_OPERATIONS_MAX, Vec::new());
        let mut is_cached = |write: &WriteCommand| {
            let Some(left) = operations_left.checked_sub(write.operations.len()) else { return false };
            operations_left = left;
            write.request.as_ref().is_none_or(|request| dedup.is_cached(request.client))
                && write.operations.iter().all(|operation| {
                    keys::write_data_key(&mut data_key, self.spec.keyspace, operation.key());
                    let found = self.engine.get_cached(ColumnFamily::Data, &data_key);
                    matches!(found, Ok(Cached::Known(row)) if !row.as_ref().is_some_and(expires_next))
                })
        };
        entries.iter().all(|entry| match &entry.payload {
            LogPayload::Blank | LogPayload::Membership(_) => true,
            LogPayload::Commands(proposal) if dedup.may_evict(&state, proposal.time_ms) => false,
            LogPayload::Commands(proposal) => proposal.commands.iter().all(|command| match command {
                Command::Write(write) => is_cached(write),
                Command::Expire { .. } | Command::Configure(_) => false,
            }),
        })
    }

    fn apply_to(
        &self,
        state: ShardState,
        entries: &[LoggedEntry],
        dedup: &mut DedupTable,
    ) -> Result<Vec<Vec<Outcome>>, StorageError> {
        let mut context = ApplyContext::new(&*self.engine, self.spec, state, dedup);
        if self.ring.get().is_some() {
            context.collect_changes();
        }
        let outcomes = entries.iter().map(|entry| context.entry(entry)).collect::<Result<_, _>>()?;
        let (batch, state, changes) = context.finish()?;
        self.batches.fetch_add(1, Ordering::SeqCst);
        let written = self.engine.write_consuming(batch).map(|()| {
            if let Some(changes) = changes {
                self.push_to_ring(changes, &state);
            }
            self.publish(state);
        });
        self.batches.fetch_add(1, Ordering::SeqCst);
        written.map(|()| outcomes)
    }

    /// Drops what it keeps in memory for writes to come; the next write reads it again. For a shard that has become
    /// idle: cheap, and nothing at all while somebody writes.
    pub fn release_caches(&self) {
        if let Some(mut dedup) = self.writer.try_lock() {
            dedup.clear();
        }
    }

    /// Where it stands and what it knows; from memory, never waits.
    #[must_use]
    pub fn state(&self) -> ShardState {
        let mut state = self.state.read().clone();
        state.is_installing = self.installs.load(Ordering::SeqCst) % 2 == 1;
        state
    }

    /// The last entry that was applied, and the rolling hash behind it.
    #[must_use]
    pub fn applied_hash(&self) -> Option<(u64, u128)> {
        let state = self.state.read();
        state.applied.position.map(|position| (position.index, state.rolling_hash))
    }

    /// Follows the applied position.
    #[must_use]
    pub fn watch_applied(&self) -> watch::Receiver<Option<LogPosition>> {
        self.applied.subscribe()
    }

    /// What a crash now would leave behind: the position key, read with the persisted read tier. May wait for the disk.
    ///
    /// # Errors
    /// The engine's.
    pub fn flushed(&self) -> Result<Applied, StorageError> {
        let key = keys::meta_key(MetaKind::Position, self.spec.shard);
        self.engine.get_persisted(ColumnFamily::Meta, &key)?.map_or_else(|| Ok(Applied::default()), Applied::decode)
    }

    /// The entry of a key, gone ones left out by the shard's logged time. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, `Installing`, or `OutOfRange` (rule C3).
    pub fn get(&self, key: &[u8]) -> Result<GetResult, StorageError> {
        let data_key = keys::data_key(self.spec.keyspace, key);
        let stable = self.unless_installing(|| {
            self.between_batches(|| {
                let Some(read_point) = self.read_point(key)? else { return Ok(GetResult::default()) };
                read_point.resolve(self.engine.read_row(&data_key, &self.row_cache)?)
            })
        })?;
        match stable {
            Some(result) => Ok(result),
            None => self.get_pinned(key, &data_key),
        }
    }

    /// The same without waiting for the disk.
    ///
    /// # Errors
    /// As [`CpShard::get`].
    pub fn get_cached(&self, key: &[u8]) -> Result<Lookup, StorageError> {
        let data_key = keys::data_key(self.spec.keyspace, key);
        let stable = self.unless_installing(|| {
            self.between_batches(|| {
                let Some(read_point) = self.read_point(key)? else { return Ok(Lookup::Known(GetResult::default())) };
                match self.engine.read_row_cached(&data_key, &self.row_cache)? {
                    Cached::Known(stored) => read_point.resolve(stored).map(Lookup::Known),
                    Cached::WouldBlock => Ok(Lookup::WouldBlock),
                }
            })
        })?;
        Ok(stable.unwrap_or(Lookup::WouldBlock))
    }

    /// Row and position from one view, while batches come and go.
    fn get_pinned(&self, key: &[u8], data_key: &[u8]) -> Result<GetResult, StorageError> {
        let (view, state) = self.pinned()?;
        match ReadPoint::of(&state, key)? {
            Some(read_point) => read_point.resolve(view.get(ColumnFamily::Data, data_key)?),
            None => Ok(GetResult::default()),
        }
    }

    /// A scan over one unmoving view, at one position; of what is asked for, the part that is the shard's own.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn scan(&self, range: ScanRange) -> Result<Scan, StorageError> {
        let (view, state) = self.pinned()?;
        Ok(Scan::over(&*view, self.spec, &state, &range))
    }

    /// Reads the diary from `next_seq` on; a seq that has not been given out yet is waited for.
    #[must_use]
    pub fn changes(self: &Arc<Self>, next_seq: u64) -> ChangeReader {
        ChangeReader::new(self.clone(), next_seq, self.tail.subscribe())
    }

    /// A pinned view of everything, its metadata taken from inside the view (rule S1).
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn snapshot(&self) -> Result<ShardSnapshot, StorageError> {
        self.unless_installing(|| ShardSnapshot::over(self.engine.view(), self.spec))
    }

    /// Begins to receive a snapshot of this shard into stage `stage` (rules S3, S4).
    ///
    /// # Errors
    /// The engine's.
    pub fn receive_snapshot(&self, stage: u64) -> Result<SnapshotReceiver, StorageError> {
        SnapshotReceiver::begin(&*self.engine, self.spec, stage)
    }

    /// Refuses reads and applies until [`CpShard::install`] has succeeded: a start found an open `InstallBegin`.
    pub fn begin_installing(&self) {
        self.installs.fetch_or(1, Ordering::SeqCst);
    }

    fn end_installing(&self) {
        self.installs.fetch_add(1, Ordering::SeqCst);
    }

    /// Whether the diary ends before `seq`, as published: who follows it need not ask the engine.
    pub(crate) fn has_no_change_from(&self, seq: u64) -> bool {
        let state = self.state();
        !state.is_installing && seq >= state.change_next_seq
    }

    /// A view, and the state inside it.
    pub(crate) fn pinned(&self) -> Result<(Arc<dyn View>, ShardState), StorageError> {
        self.unless_installing(|| {
            let view = self.engine.view();
            let state = ShardState::in_view(&*view, self.spec)?;
            Ok((view, state))
        })
    }

    /// Reads only while nothing is being installed.
    fn unless_installing<T>(&self, read: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        let installs = self.installs.load(Ordering::SeqCst);
        if installs % 2 == 1 {
            return Err(StorageError::Installing);
        }
        let result = read()?;
        if self.installs.load(Ordering::SeqCst) != installs {
            return Err(StorageError::Installing);
        }
        Ok(result)
    }

    /// Reads only if no batch comes between the published state and the rows; `None` = one did. A row may be read
    /// before the position that goes with it is published, and a session that saw the one must not be told the other.
    fn between_batches<T>(&self, read: impl FnOnce() -> Result<T, StorageError>) -> Result<Option<T>, StorageError> {
        let batches = self.batches.load(Ordering::SeqCst);
        if batches % 2 == 1 {
            return Ok(None);
        }
        let result = read()?;
        Ok((self.batches.load(Ordering::SeqCst) == batches).then_some(result))
    }

    /// What the row of a key is judged by, as published.
    fn read_point(&self, key: &[u8]) -> Result<Option<ReadPoint>, StorageError> {
        ReadPoint::of(&self.state.read(), key)
    }

    /// Everything the engine holds of the state.
    fn load(&self) -> Result<ShardState, StorageError> {
        let view = self.engine.view();
        let mut state = ShardState::in_view(&*view, self.spec)?;
        state.next_expiry_ms = ShardState::first_expiry(&*view, self.spec.shard)?;
        Ok(state)
    }

    fn push_to_ring(&self, changes: Vec<Change>, state: &ShardState) {
        if let Some(ring) = self.ring.get() {
            ring.push(ChangeBatch { changes, dots: Vec::new(), end: source::point_of(state) });
        }
    }

    /// Shows a state to readers, after the engine shows its rows.
    fn publish(&self, state: ShardState) {
        let (position, tail) = (state.applied.position, state.change_next_seq);
        *self.state.write() = state;
        self.applied.send_if_modified(|applied| std::mem::replace(applied, position) != position);
        self.tail.send_if_modified(|seen| std::mem::replace(seen, tail) != tail);
    }
}

/// What a row is judged by: logged time and position of one state.
struct ReadPoint {
    time_ms: u64,
    position: Option<LogPosition>,
}

impl ReadPoint {
    /// `None` = a pristine shard has no rows.
    fn of(state: &ShardState, key: &[u8]) -> Result<Option<Self>, StorageError> {
        let Some(settings) = &state.settings else { return Ok(None) };
        if !settings.range.contains(key) {
            return Err(StorageError::OutOfRange { epoch: settings.epoch });
        }
        Ok(Some(ReadPoint { time_ms: state.logged_time_ms, position: state.applied.position }))
    }

    /// What is stored, unless it is gone by then.
    fn resolve(&self, stored: Option<Bytes>) -> Result<GetResult, StorageError> {
        let entry = stored.map(Entry::decode).transpose()?;
        Ok(GetResult { entry: entry.filter(|entry| !entry.is_expired_at(self.time_ms)), position: self.position })
    }
}
