//! The facade of a CP shard's components: retention, consumers, indexes, history, bounds, split points and kept rows.
//!
//! A method here takes the shard's locks or pins a view, and passes them to the component that has the logic.

use super::{
    CpShard, IndexScan, KeyVersions, PastView, Room, ScanRange, ShardState, TrimResult, VersionsPage,
    changelog_retention::KeepFor,
    consumers::BatchBuilder,
    fill::{AgeRange, Headroom, ShardFill},
    indexes::{IndexLookup, backfill},
    kept_rows,
    past::versions,
    split_point::SplitSearch,
    txn_history, uses,
};
use crate::{
    changelog::{Change, ChangesError},
    command::Command,
    consumer::{Backlog, ConsumerBatch, ConsumerCommand, ConsumerPosition, ConsumerRead, ConsumerRow, ConsumerTable},
    error::StorageError,
    eviction::UseTable,
    history::{HistoryRefusal, Moment},
    index::{IndexProgress, IndexRefusal, IndexSpec, Indexing},
    txn::{Step, Table, Target},
};
use bytes::Bytes;
use kvorum_api::{LogPosition, Sharding};
use std::{
    ops::{ControlFlow, RangeInclusive},
    sync::Arc,
};

impl CpShard {
    /// Removes the oldest pages: those whose last change is older than `age_ms_max` in logged time, and as many as
    /// needed to fit into `bytes_max`. A page that a consumer needs stays. Bounded per call. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn trim_changelog(&self, age_ms_max: u64, bytes_max: u64) -> Result<TrimResult, StorageError> {
        self.trimmer.trim(self, age_ms_max, bytes_max, KeepFor::AllConsumers)
    }

    /// For a full disk: trims to `bytes_max`, also past the consumers with the policy `Lose`. Such a consumer is lost
    /// only if this replica leads while it still needs those changes. Bounded per call. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn trim_backlogs(&self, bytes_max: u64) -> Result<TrimResult, StorageError> {
        self.trimmer.trim(self, u64::MAX, bytes_max, KeepFor::RefusingConsumers)
    }

    /// Shows `visit` the changes within `times_ms`, newest first, until it breaks. Returns the logged time from which
    /// on it has seen every change; 0 if there are none before. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error.
    pub fn visit_changes_backwards(
        &self,
        times_ms: RangeInclusive<u64>,
        visit: impl FnMut(Change) -> ControlFlow<()>,
    ) -> Result<u64, StorageError> {
        let state = self.state();
        txn_history::visit_changes_backwards(&*self.engine.view(), self.spec.shard, &state, times_ms, visit)
    }

    /// The consumer table as of the last applied entry. No I/O.
    #[must_use]
    pub fn consumers(&self) -> Arc<ConsumerTable> {
        self.consumers.table()
    }

    /// Whether the consumer table has a row. One atomic load.
    #[must_use]
    pub fn has_consumers(&self) -> bool {
        self.consumers.has_rows()
    }

    /// Whether a read from `position` would advance. No I/O.
    #[must_use]
    pub fn has_backlog(&self, position: &ConsumerPosition) -> bool {
        let state = self.state.read();
        position.next_seq < state.change_next_seq || position.scan.is_some() && state.sealed.is_none()
    }

    /// Whether the shard has split, and the consumer has acknowledged all changes of it and of its ancestors. No I/O.
    #[must_use]
    pub fn is_drained(&self, row: &ConsumerRow) -> bool {
        self.sealed().is_some() && row.lost.is_none() && !row.waits_for_parent && !self.has_backlog(&row.position)
    }

    /// The batch that follows `read.from`. The caller checks that the consumer's row allows delivery. May block on disk
    /// I/O.
    ///
    /// # Errors
    /// [`ChangesError::Truncated`] if this replica lacks the first change or a value, an engine error, or `Installing`.
    pub fn read_for_consumer(&self, read: &ConsumerRead) -> Result<ConsumerBatch, ChangesError> {
        BatchBuilder::new(self, read).fill()
    }

    /// The changes from `position` on. May block on disk I/O.
    ///
    /// # Errors
    /// As [`CpShard::read_for_consumer`].
    pub fn backlog(&self, position: &ConsumerPosition) -> Result<Backlog, ChangesError> {
        let from = ConsumerPosition { next_seq: position.next_seq, scan: None };
        let read = ConsumerRead { from, sharding: Sharding::Range, prefix: Bytes::new(), events_max: 1, bytes_max: 0 };
        let batch = self.read_for_consumer(&read)?;
        let first = batch.changes.first();
        let first_seq = first.map_or(batch.end.next_seq, |change| change.seq);
        let changes = self.state.read().change_next_seq.saturating_sub(first_seq);
        Ok(Backlog { changes, oldest_time_ms: first.map(|change| change.time_ms) })
    }

    /// About how many bytes of the changelog lie from `position` on. No I/O.
    #[must_use]
    pub fn backlog_bytes(&self, position: &ConsumerPosition) -> u64 {
        self.consumers.bytes_from(position.next_seq, &self.state())
    }

    /// Finds out which positions have more than `bytes_max` of changelog after them. Call it after trimming: it reads
    /// the pages that are over the limit. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn measure_backlogs(&self, bytes_max: u64) -> Result<(), StorageError> {
        self.consumers.measure_backlogs(self, bytes_max)
    }

    /// The `MarkLost` commands for the consumers that are over the measured limit and do not refuse writes, and for
    /// those whose next change this replica lacks. No I/O.
    #[must_use]
    pub fn consumers_to_lose(&self) -> Vec<ConsumerCommand> {
        // The table of an older snapshot lacks acknowledgements.
        self.unless_installing(|| {
            let oldest_seq = self.state.read().change_oldest_seq;
            Ok(self.consumers.losses(oldest_seq))
        })
        .unwrap_or_default()
    }

    /// The id of a consumer that is over the measured limit and refuses writes. One atomic load if the changelog fits.
    #[inline]
    #[must_use]
    pub fn refusing_consumer(&self) -> Option<u64> {
        self.consumers.refusing()
    }

    /// Whether `specs` is what [`CpShard::set_indexes`] was last given; at first that is none. No I/O.
    #[must_use]
    pub fn has_indexes(&self, specs: &[IndexSpec]) -> bool {
        self.indexes.is_set_to(specs)
    }

    /// Sets the indexes that the shard maintains. [`CpShard::build_indexes`] then builds new ones and removes the
    /// others. Call it before the first `apply`: a stored index that has missed one is built again. Waits for the
    /// writer lock, and writes nothing.
    pub fn set_indexes(&self, specs: &[IndexSpec], indexing: &Indexing) {
        let _writer = self.writer.lock();
        let position = self.state.read().applied.position;
        self.indexes.set(self.spec.shard, position, specs, indexing);
    }

    /// Whether a lookup would find this index built. No I/O.
    #[must_use]
    pub fn is_index_ready(&self, spec: &IndexSpec) -> bool {
        !self.installs.is_writing() && self.indexes.ready(spec).is_some()
    }

    /// How far each maintained index is built. No I/O.
    #[must_use]
    pub fn index_progress(&self) -> Vec<IndexProgress> {
        self.indexes.progress(self.installs.is_writing())
    }

    /// Whether [`CpShard::remove_unused_indexes`] has anything to remove. No I/O.
    #[must_use]
    pub fn has_unused_indexes(&self) -> bool {
        !self.installs.is_writing() && self.indexes.has_unused()
    }

    /// Deletes the stored indexes that [`CpShard::set_indexes`] did not name. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn remove_unused_indexes(&self) -> Result<(), StorageError> {
        backfill::remove_unused(self)
    }

    /// Whether [`CpShard::build_indexes`] has anything to do. No I/O.
    #[must_use]
    pub fn needs_index_build(&self) -> bool {
        self.indexes.is_building() && !self.installs.is_writing() && self.state.read().range().is_some()
    }

    /// Adds up to `rows_max` rows to the first index that is not ready. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn build_indexes(&self, rows_max: usize) -> Result<(), StorageError> {
        backfill::build(self, rows_max)
    }

    /// The rows of `range` that may have one of `terms`, with their values; `None` if this replica has not built the
    /// index. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange` if the shard has split.
    pub fn lookup(
        &self,
        spec: &IndexSpec,
        terms: &[Bytes],
        range: &ScanRange,
    ) -> Result<Option<IndexScan>, StorageError> {
        self.check_unsealed()?;
        let Some(definition) = self.indexes.ready(spec) else { return Ok(None) };
        IndexLookup::new(self, definition, terms, range).run()
    }

    /// As [`CpShard::lookup`], at a moment of this shard. The index may be younger than the moment.
    ///
    /// # Errors
    /// An engine error.
    pub fn lookup_at(
        &self,
        past: &PastView,
        spec: &IndexSpec,
        terms: &[Bytes],
        range: &ScanRange,
    ) -> Result<Result<IndexScan, IndexRefusal>, StorageError> {
        let Some(definition) = self.indexes.ready(spec) else {
            return Ok(Err(IndexRefusal::NotBuilt));
        };
        IndexLookup::new(self, definition, terms, range).run_at(past)
    }

    /// The shard at a moment, or why this replica cannot show it. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange` if the shard has split.
    pub fn read_at(&self, at: Moment) -> Result<Result<PastView, HistoryRefusal>, StorageError> {
        let (view, state) = self.pinned_rows()?;
        Ok(PastView::new(view, self.spec, state, at))
    }

    /// The versions of a placement key that are kept; only the current one if the shard records nothing. May block on
    /// disk I/O.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange`.
    pub fn key_versions(&self, key: &[u8], page: VersionsPage) -> Result<KeyVersions, StorageError> {
        let (view, state) = self.pinned()?;
        state.check_owns(key)?;
        versions::list(&*view, &state, self.spec.keyspace, key, page)
    }

    /// Whether [`CpShard::sweep_history`] may find anything to remove. No I/O.
    #[must_use]
    pub fn needs_history_sweep(&self) -> bool {
        self.sweeper.is_due(self)
    }

    /// Removes a bounded number of undo rows that no read can use, and returns whether more remain. May block on disk
    /// I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn sweep_history(&self) -> Result<bool, StorageError> {
        self.sweeper.sweep(self)
    }

    /// Its use of the bound, with the bytes that prepared transactions have reserved.
    #[must_use]
    pub fn bound_fill(&self) -> ShardFill {
        let reserved_bytes = self.txns.read().reserved_bytes;
        ShardFill::of_bound(&self.state.read(), reserved_bytes, &self.uses)
    }

    /// Its use of the history limit.
    #[must_use]
    pub fn history_fill(&self) -> ShardFill {
        ShardFill::of_history(&self.state.read())
    }

    /// For the bound, then for history. `None` if it has no such limit, or no other shard to get room from.
    #[must_use]
    pub fn headroom(&self) -> [Option<Headroom>; 2] {
        let [mut bound, history] = Headroom::of(&self.state.read());
        if let Some(bound) = &mut bound {
            bound.free = bound.free.saturating_sub(self.txns.read().reserved_bytes);
        }
        [bound, history]
    }

    /// As [`Settings::evicts_by_use`](crate::command::Settings::evicts_by_use). One atomic load.
    #[inline]
    #[must_use]
    pub fn evicts_by_use(&self) -> bool {
        self.uses.is_enabled()
    }

    /// `None` unless it evicts by use, has counted its rows, and may have some to evict.
    #[must_use]
    pub fn room(&self) -> Option<Room> {
        if !self.evicts_by_use() {
            return None;
        }
        let reserved_bytes = self.txns.read().reserved_bytes;
        Room::of(&self.state.read(), reserved_bytes)
    }

    /// Counts a use of a placement key.
    pub fn record_use(&self, table: &UseTable, key: &[u8], now_ms: u64) {
        self.uses.record_use(now_ms);
        table.record(self.spec.keyspace, key, now_ms);
    }

    /// Counts a use of the row that a step names. A scan or an inspection uses none.
    pub fn record_step(&self, table: &UseTable, step: &Step, now_ms: u64) {
        if let Target::Row { table: Table::Data, key, .. } = step.target()
            && !matches!(step, Step::Inspect(..))
        {
            self.record_use(table, key, now_ms);
        }
    }

    /// Notes what a walk has found, for [`CpShard::bound_fill`].
    pub fn set_measured_ages(&self, now_ms: u64, ages: Option<AgeRange>) {
        self.uses.set_measured(now_ms, ages);
    }

    /// When the ages in [`CpShard::bound_fill`] were measured; 0 if they were not.
    #[must_use]
    pub fn ages_measured_ms(&self) -> u64 {
        self.uses.measured_ms()
    }

    /// [`commands_growth_max`](super::commands_growth_max) without the values that the commands would replace now.
    /// May block on disk I/O.
    ///
    /// # Errors
    /// As [`CpShard::get`].
    pub fn net_growth(&self, commands: &[Command]) -> Result<u64, StorageError> {
        uses::net_growth(commands, |key| self.get(key))
    }

    /// The best key to split at, or `None` if no allowed boundary has rows on both sides. `round` returns the greatest
    /// allowed boundary at or below a placement key. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, `Installing`, or `OutOfRange` if the shard has split.
    pub fn split_point(&self, round: &dyn Fn(&[u8]) -> Bytes) -> Result<Option<Bytes>, StorageError> {
        let (view, state) = self.pinned_rows()?;
        let Some(range) = state.range() else { return Ok(None) };
        let search = SplitSearch { engine: &*self.engine, view, keyspace: self.spec.keyspace, range };
        search.split_point(round)
    }

    /// The shortest prefix of `point` that is above every stored key below it, or `None` if there is no such key. It
    /// divides the rows as `point` does, and shows less of a key to those who see the bounds of shards.
    ///
    /// # Errors
    /// As [`CpShard::split_point`].
    pub fn shortest_separator(&self, point: &Bytes) -> Result<Option<Bytes>, StorageError> {
        let (view, state) = self.pinned_rows()?;
        let Some(range) = state.range() else { return Ok(None) };
        let search = SplitSearch { engine: &*self.engine, view, keyspace: self.spec.keyspace, range };
        search.shortest_separator(point)
    }

    /// The state of the ancestor whose rows this empty replica keeps, if it keeps any. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error or an unknown format.
    pub fn kept_state(&self) -> Result<Option<ShardState>, StorageError> {
        kept_rows::kept_state(&*self.engine, self.spec.shard, &self.state())
    }

    /// For an unsafe recovery: durably makes the kept rows the shard's state at `position`, with no members, history
    /// or open transactions. Does nothing if it keeps none.
    ///
    /// # Errors
    /// An engine error; retry.
    pub fn adopt_kept_rows(&self, position: LogPosition) -> Result<(), StorageError> {
        let _writer = self.writer.lock();
        let Some(kept) = self.kept_state()? else { return Ok(()) };
        if kept_rows::adopt(&*self.engine, self.spec, kept, position)? {
            self.publish(self.load()?);
        }
        Ok(())
    }
}
