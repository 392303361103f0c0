//! The Raft state machine of a CP shard.
//!
//! A shard is a map from keys to entries. The group agrees on a log, and every replica applies its entries in order:
//!
//! ```text
//!    log entries ──▶ apply ──────────────────────────────────────────────────────┐
//!                      │  apply      entry by entry, command by command          │
//!                      │  dedup      is this request a duplicate?               │  one batch,
//!                      │  evaluate   what would it do? (pure)                    │  atomic
//!                      │  overlay    the batch so far, over the engine           ▼
//!                                            ┌──────────────────────────────────────────────────┐
//!                                            │ data     rows                                    │
//!    reads of pages ──▶ read_pages ─────────▶│ locks    the pages of large collections          │
//!    reads ──▶ get, scan ───────────────────▶│ changes  the changelog, a page for each entry     │
//!    reads in the past ──▶ read_at ─────────▶│ history  undo rows, while the shard records      │
//!    watchers ──▶ changes ──────────────────▶│ meta     position │ replicated scalars │ expiry  │
//!    another replica ──▶ snapshot ──────────▶│          index │ dedup table │ changelog bounds  │
//!                        receive ─▶ install ▶└──────────────────────────────────────────────────┘
//! ```
//!
//! **Write path.** The leader packs commands into a [`Proposal`](crate::command::Proposal) with its clock and stamp,
//! and the group commits it. [`CpShard::apply`] advances the shard's *logged time* to the proposal's; expiry and
//! request ages use only that time, never a clock. A command with a request id is first deduplicated: a duplicate gets
//! its stored outcome, and an id that is too old or below the client's ack watermark is refused. `evaluate` then
//! computes the row changes, with later operations seeing earlier ones; if one fails, nothing changes. Each changed row
//! gets a changelog record and a version: the proposer's stamp or one above the shard's last, whichever is larger.
//! After each entry the *rolling hash* is chained over its edits. Finally rows, change records, outcomes, hash and
//! position go to the engine as one batch.
//!
//! **Crash recovery.** The engine has no log of its own and returns to its last flush, where position, rows, changelog
//! and hash agree because they are written in one batch. The group replays the log from that position,
//! [`CpShard::flushed`], and reaches a byte-identical state.
//!
//! **Concurrency.** One writer (`apply`, `install`, trimming, backfill) holds a lock; readers do not. They read
//! the published state, read the engine, and validate as with a seqlock. If a batch came between twice, they read rows
//! and state from one view, so every result matches the position that it reports. If a snapshot install came between,
//! they fail.
//!
//! **Invariant.** User data changes only here: through `apply`, `install` and `collect_changes`. `apply` depends only
//! on the entry and the replicated state, with no network, clock or randomness. Consistency levels are the replicator's
//! job.

mod apply;
mod change_source;
mod changelog_retention;
pub mod claims;
#[cfg(test)]
mod collection_proptests;
mod consumers;
mod conversion;
mod destroy;
mod facade;
pub mod fill;
#[cfg(test)]
mod history_proptests;
mod indexes;
#[cfg(test)]
mod isolation_tests;
pub mod kept_rows;
mod locks;
pub mod orphans;
mod past;
#[cfg(test)]
mod proptests;
mod scan;
mod seqlock;
mod snapshot;
mod split_point;
#[cfg(test)]
mod split_proptests;
mod state;
#[cfg(any(test, feature = "suite"))]
pub mod suite;
mod txn_history;
mod uses;

use crate::{
    changelog::{Change, ChangeBatch, ChangeReader, RingSlot},
    codec::pages::decode_page,
    command::{Command, Outcome, RequestId},
    engine::{CachedRead, ColumnFamily, Engine, KeyspaceCache, View},
    entry::Entry,
    error::StorageError,
    keys::{self, MetaKind, pages::Generation},
    pages::PageRead,
    run,
    splice::CollectionSplice,
    split::{Sealed, SplitCommand},
    txn::{
        Step, Table, Target, TxnCommand,
        table::{Records, TxnTable},
    },
};
pub use apply::bounds::commands_growth_max;
pub use apply::log_entry::{LogPayload, LoggedEntry};
use apply::{ApplyContext, bounds::growth_max, dedup::DedupTable, require_supported};
pub use apply::{EXPIRED_PER_COMMAND_MAX, FEATURE_VERSION, bounds::BOUND_STEP_ROWS_MAX, pages::SWEPT_PER_COMMAND_MAX};
use bytes::Bytes;
use changelog_retention::ChangelogTrimmer;
pub use changelog_retention::TrimResult;
use consumers::Consumers;
pub use indexes::IndexScan;
use indexes::IndexTable;
use kvorum_api::{Feature, KeyspaceId, LogPosition, ShardId, collection::PageEdits};
use parking_lot::{Mutex, RwLock};
use past::HistorySweeper;
pub use past::{KeyVersion, KeyVersions, PastScan, PastView, VersionsPage};
pub(crate) use scan::RowPager;
pub use scan::{Row, Scan, ScanRange};
use seqlock::SeqLock;
pub use snapshot::ShardSnapshot;
pub use snapshot::receive::{SnapshotReceiver, StagedSnapshot};
pub use state::{AppliedState, ShardSpec, ShardState};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
use tokio::sync::watch;
pub use uses::Room;
use uses::UseSummary;

/// The most operations that are applied inline on an async runtime thread.
const INLINE_OPERATIONS_MAX: usize = 64;
/// The most bytes that splices expand to in an inline apply.
const INLINE_EXPANDED_BYTES_MAX: usize = 64 << 10;

/// A view and the state read from it.
type Pinned = (Arc<dyn View>, ShardState);

/// The result of a get.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GetResult {
    pub entry: Option<Entry>,
    /// The applied position: the result reflects all entries up to it and none after.
    pub position: Option<LogPosition>,
}

/// The result of a non-blocking get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    Known(GetResult),
    /// The read needs disk I/O, or a batch is being written: retry with [`CpShard::get`] on the blocking pool.
    WouldBlock,
}

/// One replica's state machine for a CP shard.
pub struct CpShard {
    spec: ShardSpec,
    engine: Arc<dyn Engine>,
    /// The writer lock, which also guards the deduplication cache.
    writer: Mutex<DedupTable>,
    txns: TxnTable,
    trimmer: ChangelogTrimmer,
    sweeper: HistorySweeper,
    indexes: IndexTable,
    consumers: Consumers,
    uses: UseSummary,
    /// The state as of the last written batch.
    state: RwLock<ShardState>,
    /// The fence of `state`, which every read asks for.
    fence: AtomicU64,
    /// Written while a snapshot is being installed.
    installs: SeqLock,
    /// Reads fail while the applied index is below this.
    readable_index_min: AtomicU64,
    /// Written from the start of a batch's write until its state is published.
    batches: SeqLock,
    applied: watch::Sender<Option<LogPosition>>,
    /// The seq of the next change, which changelog readers wait on.
    tail: watch::Sender<u64>,
    ring: RingSlot,
    row_cache: Arc<KeyspaceCache>,
}

impl CpShard {
    /// Opens a shard from its stored state.
    ///
    /// # Errors
    /// An engine error or an unknown format.
    ///
    /// # Panics
    /// If the shard or keyspace id is the reserved maximum.
    pub fn open(engine: Arc<dyn Engine>, spec: ShardSpec) -> Result<Arc<CpShard>, StorageError> {
        let is_numbered = spec.shard < ShardId(u64::MAX) && spec.keyspace < KeyspaceId(u32::MAX);
        assert!(is_numbered, "the last shard and the last keyspace are reserved");
        let shard = CpShard {
            spec,
            row_cache: engine.row_cache().map(|cache| cache.keyspace(spec.keyspace)).unwrap_or_default(),
            ring: RingSlot::default(),
            engine,
            writer: Mutex::new(DedupTable::new(spec.shard)),
            txns: TxnTable::default(),
            trimmer: ChangelogTrimmer::default(),
            sweeper: HistorySweeper::new(),
            indexes: IndexTable::default(),
            consumers: Consumers::default(),
            uses: UseSummary::default(),
            state: RwLock::new(ShardState::default()),
            fence: AtomicU64::new(0),
            installs: SeqLock::default(),
            readable_index_min: AtomicU64::new(0),
            batches: SeqLock::default(),
            applied: watch::Sender::new(None),
            tail: watch::Sender::new(0),
        };
        shard.publish(shard.load()?);
        Ok(Arc::new(shard))
    }

    #[must_use]
    pub fn spec(&self) -> ShardSpec {
        self.spec
    }

    /// Applies log entries in order and writes rows, change records, outcomes, rolling hash and position as one batch.
    /// Large undo rows make it several, each of whole entries. Returns one outcome per command for each entry. The
    /// caller replays from `applied`.
    ///
    /// # Errors
    /// An engine error, `Installing`, or an unsupported feature version. Nothing of that batch is applied then.
    ///
    /// # Panics
    /// If an entry was applied before, or a write precedes the group's first `Configure`.
    pub fn apply(&self, entries: &[LoggedEntry]) -> Result<Vec<Vec<Outcome>>, StorageError> {
        self.apply_awaited_from(entries, 0)
    }

    /// As [`CpShard::apply`], without the outcomes of the entries before `first_awaited`. Outcomes may hold many rows,
    /// which must not pile up while a log is replayed.
    ///
    /// # Errors
    /// As [`CpShard::apply`].
    pub fn apply_awaited_from(
        &self,
        entries: &[LoggedEntry],
        first_awaited: usize,
    ) -> Result<Vec<Vec<Outcome>>, StorageError> {
        let mut dedup = self.writer.lock();
        let state = self.state();
        if state.is_installing {
            return Err(StorageError::Installing);
        }
        if let Some(settings) = &state.settings {
            require_supported(settings)?;
        }
        if state.applied.position.is_none() && self.kept_state()?.is_some() {
            // Only a shard that was restarted empty has a log from the start.
            self.remove_rows(None, &[])?;
            self.load()?;
        }
        let applied = self.apply_to(state, entries, first_awaited, &mut dedup);
        if applied.is_err() {
            // The cache and the lock table may hold changes that were never written.
            dedup.clear();
            match Records::in_view(&*self.engine.view(), self.spec.shard) {
                // Nothing may be applied on top of this table, so the error must stop the node.
                Err(error @ StorageError::Damaged(_)) => return Err(StorageError::Poisoned(error.to_string())),
                records => self.txns.replace(records?),
            }
        }
        applied
    }

    /// Whether [`CpShard::apply`] would find everything in memory and finish in microseconds, so that it can run on a
    /// thread that must not block. Costs one lookup per operation.
    ///
    /// It looks up in the caches each row and client that the entries name, and rules out whatever makes `apply` scan:
    /// an eviction, idle clients, or a change to the row that expires next.
    #[must_use]
    pub fn can_apply_inline(&self, entries: &[LoggedEntry]) -> bool {
        let Some(dedup) = self.writer.try_lock() else { return false };
        if !self.engine.can_write_inline() || plain_operations(entries) > INLINE_OPERATIONS_MAX {
            return false;
        }
        // Evicting clients or finding the next expiry scans an index. That needs a view, which may block.
        let state = self.state();
        // So does an eviction.
        if let Some(usage) = &state.usage {
            let added = self.txns.read().reserved_bytes + growth_max(entries);
            let is_full = usage.bytes.saturating_add(added) > state.bound_settings().bytes_max;
            if is_full || usage.beyond_allowance(added) > 0 {
                return false;
            }
        }
        // The undo row of a page is read from the page.
        let reads_pages = |edits: &PageEdits| state.history.is_some() && !edits.removed.is_empty();
        let expires_next = |row: &Bytes| {
            state.next_expiry_ms.is_some()
                && Entry::decode(row.clone()).is_ok_and(|entry| entry.expires_ms == state.next_expiry_ms)
        };
        let mut operations_left = INLINE_OPERATIONS_MAX;
        let mut data_key = Vec::new();
        let mut is_cached = |key: &Bytes| {
            let Some(left) = operations_left.checked_sub(1) else { return false };
            operations_left = left;
            keys::write_data_key(&mut data_key, self.spec.keyspace, key);
            let found = self.engine.get_cached(ColumnFamily::Data, &data_key);
            matches!(found, Ok(CachedRead::Known(row)) if !row.as_ref().is_some_and(expires_next))
        };
        let mut expanded_bytes = 0;
        let mut expands_inline = |splice: &CollectionSplice| {
            expanded_bytes += splice.expanded_bytes();
            let generation = Generation { keyspace: self.spec.keyspace, key: &splice.key, number: splice.generation };
            let mut pages = splice.base_pages.iter().map(|id| generation.page_key(*id));
            expanded_bytes <= INLINE_EXPANDED_BYTES_MAX
                && (state.history.is_none() || splice.generation == 0)
                && pages.all(|page| self.engine.get_buffered(ColumnFamily::Locks, &page).is_some())
        };
        let is_known = |request: &Option<RequestId>| request.is_none_or(|request| dedup.is_cached(request.client));
        entries.iter().all(|entry| match &entry.payload {
            LogPayload::Blank | LogPayload::Membership(_) => true,
            LogPayload::Commands(proposal) if dedup.may_evict(&state, proposal.time_ms) => false,
            LogPayload::Commands(proposal) => proposal.commands.iter().all(|command| match command {
                Command::Write(write) => {
                    is_known(&write.request) && write.operations.iter().all(|operation| is_cached(operation.key()))
                }
                Command::Txn(command) => match &**command {
                    TxnCommand::Commit(commit) if !is_known(&commit.request) => false,
                    TxnCommand::Resolve { id, .. } => self.txns.read().get(*id).is_none_or(|prepared| {
                        prepared.intents.iter().all(|intent| {
                            intent.key.0 == Table::Data
                                && is_cached(&intent.key.1)
                                && !intent.edits.as_deref().is_some_and(reads_pages)
                        })
                    }),
                    other => other.part().iter().flat_map(|part| &part.steps).all(|(_, step)| {
                        if let Step::Note(note) = step {
                            return is_known(&Some(note.request));
                        }
                        matches!(step.target(), Target::Row { table: Table::Data, key, .. } if is_cached(key))
                            && !matches!(step, Step::PutCollection(put) if reads_pages(&put.edits))
                            && !matches!(step, Step::SpliceCollection(splice) if !expands_inline(splice))
                    }),
                },
                Command::Backup(command) => !command.is_load(),
                Command::Split(command) => matches!(**command, SplitCommand::CancelSplit { .. }),
                Command::History(_) | Command::Consumer(_) => true,
                Command::Maintain { .. } | Command::Evict(_) | Command::Configure(_) => false,
            }),
        })
    }

    fn apply_to(
        &self,
        mut state: ShardState,
        entries: &[LoggedEntry],
        first_awaited: usize,
        dedup: &mut DedupTable,
    ) -> Result<Vec<Vec<Outcome>>, StorageError> {
        let mut outcomes = Vec::with_capacity(entries.len());
        loop {
            let first = outcomes.len();
            let run = entries.get(first).and_then(LoggedEntry::run);
            let is_ingesting = run
                .is_some_and(|run| allows_ingestion(&state) && run.can_be_ingested(&*self.engine, self.spec.keyspace));
            let mut context = ApplyContext::new(self, state, dedup);
            context.is_ingesting = is_ingesting;
            if self.ring.get().is_some() {
                context.collect_changes();
            }
            while let Some(entry) = entries.get(outcomes.len())
                && !context.is_full()
            {
                // A run begins a batch, and one that is ingested also ends it.
                if outcomes.len() > first && (is_ingesting || entry.run().is_some()) {
                    break;
                }
                let applied = context.entry(entry)?;
                outcomes.push(if outcomes.len() < first_awaited { Vec::new() } else { applied });
            }
            self.write_batch(context)?;
            if outcomes.len() == entries.len() {
                return Ok(outcomes);
            }
            state = self.state();
        }
    }

    /// Whether applying these entries may write a table file, which takes long. May block on disk I/O.
    #[must_use]
    pub fn may_ingest(&self, entries: &[LoggedEntry]) -> bool {
        let mut runs = entries.iter().filter_map(LoggedEntry::run);
        runs.any(|run| allows_ingestion(&self.state.read()) && self.engine.is_worth_ingesting(run.bytes))
    }

    /// Writes the batch of `context`, and publishes its state.
    fn write_batch(&self, mut context: ApplyContext<'_>) -> Result<(), StorageError> {
        let oldest_undo = context.oldest_undo_index();
        let indexes = context.finish_indexes();
        let consumers = context.take_consumers();
        let is_ingesting = context.is_ingesting;
        let (batch, state, changes) = context.finish(self)?;
        self.batches.write(|count| {
            run::write(&*self.engine, batch, is_ingesting)?;
            if let Some(changes) = changes {
                self.push_to_ring(changes, &state);
            }
            self.sweeper.lower(oldest_undo);
            if let Some(indexes) = indexes {
                self.indexes.publish(*indexes, count);
            }
            if let Some(consumers) = consumers {
                self.consumers.publish(*consumers);
            }
            self.publish(state);
            self.txns.end_batch();
            Ok(())
        })
    }

    /// Drops the deduplication cache of an idle shard; the next write reloads it. Does nothing during a write.
    pub fn release_caches(&self) {
        if let Some(mut dedup) = self.writer.try_lock() {
            dedup.clear();
            self.indexes.release_caches();
        }
    }

    /// The current state. No I/O.
    #[must_use]
    pub fn state(&self) -> ShardState {
        let mut state = self.state.read().clone();
        state.is_installing = self.installs.is_writing();
        state
    }

    /// The record of the shard's split, if it has split. No I/O.
    #[must_use]
    pub fn sealed(&self) -> Option<Arc<Sealed>> {
        self.state.read().sealed.clone()
    }

    /// Checks that the shard has not split. No I/O.
    ///
    /// # Errors
    /// `OutOfRange`, with the epoch of its children.
    pub fn check_unsealed(&self) -> Result<(), StorageError> {
        self.state.read().check_unsealed()
    }

    /// The last applied index and the rolling hash at that index.
    #[must_use]
    pub fn applied_hash(&self) -> Option<(u64, u128)> {
        let state = self.state.read();
        state.applied.position.map(|position| (position.index, state.rolling_hash))
    }

    /// Subscribes to the applied position.
    #[must_use]
    pub fn watch_applied(&self) -> watch::Receiver<Option<LogPosition>> {
        self.applied.subscribe()
    }

    /// The applied position as of the last flush, which is what a crash would leave. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error.
    pub fn flushed(&self) -> Result<AppliedState, StorageError> {
        let key = keys::meta_key(MetaKind::Position, self.spec.shard);
        self.engine
            .get_persisted(ColumnFamily::Meta, &key)?
            .map_or_else(|| Ok(AppliedState::default()), AppliedState::decode)
    }

    /// The entry of a key, unless it has expired by the shard's logged time. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange`.
    pub fn get(&self, key: &[u8]) -> Result<GetResult, StorageError> {
        let data_key = keys::data_key(self.spec.keyspace, key);
        // A read from disk is slow enough to overlap a batch. Its repetition finds the row cached, and costs less than
        // a view, which writes the node's buffer back.
        for _ in 0..2 {
            let stable = self.unless_installing(|| {
                self.between_batches(|| {
                    let Some(read_point) = self.read_point(key)? else { return Ok(GetResult::default()) };
                    self.resolve(key, &read_point, self.engine.read_row(&data_key, &self.row_cache)?)
                })
            })?;
            if let Some(result) = stable {
                return Ok(result);
            }
        }
        self.get_pinned(key, &data_key)
    }

    /// Like `get`, but without disk I/O.
    ///
    /// # Errors
    /// As [`CpShard::get`].
    pub fn get_cached(&self, key: &[u8]) -> Result<Lookup, StorageError> {
        let data_key = keys::data_key(self.spec.keyspace, key);
        let stable = self.unless_installing(|| {
            self.between_batches(|| {
                let Some(read_point) = self.read_point(key)? else { return Ok(Lookup::Known(GetResult::default())) };
                match self.engine.read_row_cached(&data_key, &self.row_cache)? {
                    CachedRead::Known(stored) => self.resolve(key, &read_point, stored).map(Lookup::Known),
                    CachedRead::WouldBlock => Ok(Lookup::WouldBlock),
                }
            })
        })?;
        Ok(stable.unwrap_or(Lookup::WouldBlock))
    }

    /// Reads row and position from one view: the fallback when a batch is written concurrently.
    fn get_pinned(&self, key: &[u8], data_key: &[u8]) -> Result<GetResult, StorageError> {
        let (view, state) = self.pinned()?;
        let Some(read_point) = ReadPoint::of(&state, key)? else { return Ok(GetResult::default()) };
        let entry = view.get(ColumnFamily::Data, data_key)?.map(Entry::decode).transpose()?;
        if entry.as_ref().is_some_and(|entry| entry.is_expired_at(read_point.time_ms)) {
            // A lock may keep it alive, and the lock table is not part of the view.
            let _writer = self.writer.lock();
            return self.get(key);
        }
        Ok(GetResult { entry, position: read_point.position })
    }

    /// Decodes the stored entry and drops it if it has expired.
    fn resolve(&self, key: &[u8], point: &ReadPoint, stored: Option<Bytes>) -> Result<GetResult, StorageError> {
        let is_alive = |entry: &Entry| {
            entry.expires_ms.is_none_or(|at_ms| at_ms > point.time_ms || self.txns.read().delays_expiry(key, at_ms))
        };
        Ok(GetResult { entry: stored.map(Entry::decode).transpose()?.filter(is_alive), position: point.position })
    }

    /// Scans the part of `range` that the shard owns, at one log position.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange` if the shard has split.
    pub fn scan(&self, range: ScanRange) -> Result<Scan, StorageError> {
        let (view, state) = match self.pinned_if_written_back()? {
            Some(pinned) => pinned,
            None => self.pinned()?,
        };
        state.check_unsealed()?;
        Ok(Scan::over(&*view, self.spec, &state, &range))
    }

    /// The pages that this replica has now. A page never changes, so the read needs neither a lock nor a position. May
    /// block on disk I/O.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange`.
    pub fn read_pages(&self, read: &PageRead) -> Result<Vec<Option<Bytes>>, StorageError> {
        self.unless_installing(|| {
            self.state.read().check_owns(&read.key)?;
            let pages = self.stored_pages(read)?;
            // A child of a split may have removed pages meanwhile.
            self.check_unsealed()?;
            Ok(pages)
        })
    }

    /// The pages that the engine has, whichever shard owns them.
    fn stored_pages(&self, read: &PageRead) -> Result<Vec<Option<Bytes>>, StorageError> {
        let generation = Generation::of_read(self.spec.keyspace, read);
        read.answer(|id| self.engine.get(ColumnFamily::Locks, &generation.page_key(id))?.map(decode_page).transpose())
    }

    /// A changelog reader that starts at `next_seq`, which need not exist yet.
    #[must_use]
    pub fn changes(self: &Arc<Self>, next_seq: u64) -> ChangeReader {
        ChangeReader::new(self.clone(), next_seq, self.tail.subscribe())
    }

    /// A snapshot of the whole shard. Its metadata is read from the same view as its rows.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn snapshot(&self) -> Result<ShardSnapshot, StorageError> {
        self.between_installs(|| ShardSnapshot::over(self.engine.view(), self.spec))
    }

    /// Starts receiving a snapshot of this shard into stage `stage`.
    ///
    /// # Errors
    /// An engine error.
    pub fn receive_snapshot(&self, stage: u64) -> Result<SnapshotReceiver, StorageError> {
        SnapshotReceiver::begin(&*self.engine, self.spec, stage)
    }

    /// Refuses reads and applies until [`CpShard::install`] succeeds. Called when startup finds an open `InstallBegin`.
    pub fn begin_installing(&self) {
        self.installs.begin_write();
    }

    /// Prepares the install of an older snapshot: reads then fail with `Installing` until the log is replayed up to the
    /// present position. A reader may have proved its consistency level at this position, and not have read yet. The
    /// ring of changes stays at this position meanwhile.
    pub fn keep_reads_monotonic(&self) {
        self.readable_index_min.fetch_max(self.applied_index(), Ordering::SeqCst);
    }

    fn applied_index(&self) -> u64 {
        self.state.read().applied.position.map_or(0, |position| position.index)
    }

    /// The install count for a read of several steps, which compares it with [`CpShard::install_count`] at its end. If
    /// they are equal, no step has seen a state from before an earlier read.
    ///
    /// # Errors
    /// `Installing`, also while the log is replayed after an older snapshot.
    pub fn begin_read(&self) -> Result<u64, StorageError> {
        self.unless_installing(|| Ok(self.install_count()))
    }

    /// Whether the published changelog ends before `seq`, so that a reader can skip the engine.
    pub(crate) fn has_no_change_from(&self, seq: u64) -> bool {
        self.unless_installing(|| Ok(seq >= self.state.read().change_next_seq)).unwrap_or(false)
    }

    /// A view and the state read from it.
    pub(crate) fn pinned(&self) -> Result<(Arc<dyn View>, ShardState), StorageError> {
        self.unless_installing(|| {
            let view = self.engine.view();
            let state = ShardState::in_view(&*view, self.spec)?;
            Ok((view, state))
        })
    }

    /// As [`CpShard::pinned`] without a write-back, unless the shard's last batch is still buffered. The engine holds a
    /// prefix of the batches, so a view with the published state has all of its rows. It may lack index rows.
    fn pinned_if_written_back(&self) -> Result<Option<Pinned>, StorageError> {
        self.unless_installing(|| {
            let published = self.state();
            let view = self.engine.written_back_view();
            let mut state = ShardState::in_view(&*view, self.spec)?;
            // It is not stored.
            state.next_expiry_ms = published.next_expiry_ms;
            Ok((state == published).then_some((view, state)))
        })
    }

    /// As [`CpShard::pinned`], for a read of rows. In a view that has the seal, they are those of the children.
    fn pinned_rows(&self) -> Result<(Arc<dyn View>, ShardState), StorageError> {
        let (view, state) = self.pinned()?;
        state.check_unsealed()?;
        Ok((view, state))
    }

    /// As [`CpShard::between_installs`], and also fails while the log is replayed after an older snapshot.
    fn unless_installing<T>(&self, read: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        self.between_installs(|| {
            let index_min = self.readable_index_min.load(Ordering::SeqCst);
            if index_min > 0 && self.applied_index() < index_min {
                return Err(StorageError::Installing);
            }
            read()
        })
    }

    /// Runs `read`; fails with `Installing` if a snapshot install overlaps it.
    fn between_installs<T>(&self, read: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        let Some(installs) = self.installs.begin_read() else { return Err(StorageError::Installing) };
        let result = read()?;
        if self.installs.count() != installs {
            return Err(StorageError::Installing);
        }
        Ok(result)
    }

    /// Runs `read`; returns `None` if a batch overlaps it. A row becomes readable before its position is published, and
    /// a session must not get the new row with the old position.
    fn between_batches<T>(&self, read: impl FnOnce() -> Result<T, StorageError>) -> Result<Option<T>, StorageError> {
        let Some(batches) = self.batches.begin_read() else { return Ok(None) };
        let result = read()?;
        Ok((self.batches.count() == batches).then_some(result))
    }

    /// The read point of the published state.
    fn read_point(&self, key: &[u8]) -> Result<Option<ReadPoint>, StorageError> {
        ReadPoint::of(&self.state.read(), key)
    }

    /// Loads the state, the lock table and the consumer table from the engine.
    fn load(&self) -> Result<ShardState, StorageError> {
        let view = self.engine.view();
        let mut state = ShardState::in_view(&*view, self.spec)?;
        state.next_expiry_ms = ShardState::first_expiry(&*view, self.spec.shard)?;
        self.txns.replace(match state.applied.position {
            Some(_) => Records::in_view(&*view, self.spec.shard)?,
            None => Records::default(),
        });
        self.sweeper.load(&*view, self.spec.shard)?;
        self.indexes.load(&*view, self.spec.shard)?;
        self.consumers.load(&*view, self.spec.shard)?;
        Ok(state)
    }

    /// The replay after an older snapshot adds nothing that the ring has had, so its batch boundaries stay.
    fn push_to_ring(&self, mut changes: Vec<Change>, state: &ShardState) {
        let Some(ring) = self.ring.get() else { return };
        let index_min = self.readable_index_min.load(Ordering::SeqCst);
        if index_min > 0 {
            if state.applied.position.is_none_or(|position| position.index < index_min) {
                return;
            }
            let head_seq = ring.head_seq();
            changes.retain(|change| change.seq >= head_seq);
        }
        ring.push(ChangeBatch { changes, dots: Vec::new(), end: change_source::point_of(state) });
    }

    /// Publishes a state to readers. Its rows must already be visible in the engine.
    fn publish(&self, state: ShardState) {
        let position = state.applied.position;
        let tail = state.change_next_seq;
        self.uses.follow(&state);
        self.fence.store(state.fence().0, Ordering::SeqCst);
        *self.state.write() = state;
        self.applied.send_if_modified(|applied| std::mem::replace(applied, position) != position);
        self.tail.send_if_modified(|seen| std::mem::replace(seen, tail) != tail);
    }
}

/// The last release would not undo an ingestion after a crash, so there is none while a rollback is possible.
fn allows_ingestion(state: &ShardState) -> bool {
    state.settings.as_ref().is_some_and(|settings| Feature::IngestedRuns.is_in(settings.feature_version))
}

/// How many operations the writes of `entries` have, without those of transactions.
fn plain_operations(entries: &[LoggedEntry]) -> usize {
    let mut operations = 0;
    for entry in entries {
        let LogPayload::Commands(proposal) = &entry.payload else { continue };
        for command in &proposal.commands {
            if let Command::Write(write) = command {
                operations += write.operations.len();
            }
        }
    }
    operations
}

/// The logged time and position at which a read happens.
struct ReadPoint {
    time_ms: u64,
    position: Option<LogPosition>,
}

impl ReadPoint {
    /// `None` if the shard is not configured yet and so has no rows.
    fn of(state: &ShardState, key: &[u8]) -> Result<Option<Self>, StorageError> {
        if state.settings.is_none() {
            return Ok(None);
        }
        state.check_owns(key)?;
        Ok(Some(ReadPoint { time_ms: state.logged_time_ms, position: state.applied.position }))
    }
}
