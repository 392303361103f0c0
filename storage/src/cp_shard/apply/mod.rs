//! Applies a batch of log entries to the state machine.
//!
//! ```text
//!   entry ─▶ raise the logged time ─▶ evict idle clients ─▶ each command:
//!            deduplicate ─▶ evaluate ─▶ find room ─▶ rows, pages, undo rows, indexes, changelog, outcome
//!   at the end ─▶ position, replicated state, changelog bounds ─▶ one batch
//! ```
//!
//! **Invariant.** An entry's effect depends only on the entry and the replicated state, never on batch boundaries:
//! replicas are byte-identical whether they apply one entry at a time or a thousand.

mod backup;
pub(super) mod bounds;
mod consumer;
pub(crate) mod dedup;
mod evaluate;
mod history;
pub(crate) mod log_entry;
pub(super) mod overlay;
pub(super) mod pages;
mod read_ahead;
mod rebuild;
mod split;
pub(super) mod steps;
mod txn;
mod undo;

use super::{
    CpShard, claims,
    consumers::ConsumerWriter,
    indexes::IndexWriter,
    state::{ShardSpec, ShardState},
};
use crate::{
    backup::BackupCommand,
    changelog::{Change, ChangeKind, page::Page, principal_bytes},
    command::{ChangeImages, Command, Outcome, Proposal, Settings, WriteCommand},
    engine::{Batch, ColumnFamily},
    entry::Entry,
    error::StorageError,
    history::{FloorCause, HistoryCommand},
    keys,
    pages::PageChange,
    planted,
    txn::{Footprint, TxnId, TxnOutcome, table::TxnTable, watch},
};
use bytes::Bytes;
use dedup::DedupTable;
use evaluate::{EvalContext, RowChange, WriteRules, evaluate};
use kvorum_api::{Stamp, Version};
use log_entry::{LogPayload, LoggedEntry};
use overlay::BatchOverlay;
use read_ahead::ReadAhead;
use std::sync::Arc;
use undo::UndoWriter;

/// The newest feature version of `apply` that this build supports; it supports all from 1 on.
///
/// - 2: applies like 1; every node of the cluster supports AP keyspaces.
/// - 3: the changelog has multi-change pages.
/// - 4: applies like 3; every node supports keyspace options, AP changelogs, writes with a principal
///   and transactions.
/// - 5: an expiry yields to an intent on its key; every node supports the formats that
///   `docs/internals/storage-format.md` lists for version 5.
/// - 6: `Maintain` leaves shrinking to `Evict` in a shard that evicts by use; every node reads the promises that
///   followers state for leader leases.
/// - 7: applies like 6; every node supports the formats and messages that `Feature` lists for version 7.
pub const FEATURE_VERSION: u32 = 7;

/// The feature version from which an expiry yields to an intent on its key. Log entries of a lower version are replayed
/// without that rule, as they were first applied.
const ORDERED_EXPIRY_VERSION: u32 = 5;

/// The most entries that one `Maintain` removes.
pub const EXPIRED_PER_COMMAND_MAX: u32 = 1_024;

/// The state of applying log entries into one batch.
pub(super) struct ApplyContext<'a> {
    spec: ShardSpec,
    overlay: BatchOverlay<'a>,
    read_ahead: ReadAhead<'a>,
    dedup: &'a mut DedupTable,
    txns: &'a TxnTable,
    state: ShardState,
    /// The log index of the current entry.
    index: u64,
    /// The index of the current command in its entry.
    command_at: usize,
    /// A lower bound of the next expiry; `None` if nothing expires.
    expiry_min_ms: Option<u64>,
    /// Whether the first entry of the expiry index may have been removed.
    is_expiry_head_moved: bool,
    /// Whether the shard may have watch markers.
    has_markers: bool,
    /// How many more rows the evictions of the current entry may pass over.
    skips_left: usize,
    /// A reusable buffer for key lookups.
    data_key: Vec<u8>,
    /// The current entry's changelog page.
    page: Page,
    undo: UndoWriter,
    /// `None` if the shard has no index.
    indexes: Option<Box<IndexWriter>>,
    /// `None` if the shard has no consumer, and the batch no consumer command.
    consumers: Option<Box<ConsumerWriter>>,
    /// The changes with full images, if the shard has subscribers.
    collected: Option<Vec<Change>>,
    /// Whether the batch is one run, in whose range the shard has no row, and which is to become a table file.
    pub(super) is_ingesting: bool,
}

impl<'a> ApplyContext<'a> {
    pub(super) fn new(shard: &'a CpShard, state: ShardState, dedup: &'a mut DedupTable) -> Self {
        let engine = &*shard.engine;
        let spec = shard.spec;
        let txns = &shard.txns;
        let has_markers = !txns.read().markers.is_empty();
        let expiry_min_ms = state.next_expiry_ms;
        let overlay = BatchOverlay::new(engine);
        let data_key = Vec::new();
        let page = Page::default();
        let undo = UndoWriter::new(spec, &state);
        ApplyContext {
            spec,
            overlay,
            read_ahead: ReadAhead::new(engine, spec.keyspace),
            dedup,
            txns,
            state,
            index: 0,
            command_at: 0,
            expiry_min_ms,
            is_expiry_head_moved: false,
            has_markers,
            skips_left: 0,
            data_key,
            page,
            undo,
            indexes: shard.indexes.writer(spec.shard),
            consumers: shard.consumers.writer(),
            collected: None,
            is_ingesting: false,
        }
    }

    pub(super) fn collect_changes(&mut self) {
        self.collected = Some(Vec::new());
    }

    /// The lowest stamp that the batch adds to the undo index.
    pub(super) fn oldest_undo_index(&self) -> Option<Stamp> {
        self.undo.oldest_index()
    }

    /// Whether the batch should be written before the next entry is applied.
    pub(super) fn is_full(&self) -> bool {
        self.undo.is_batch_full() || self.overlay.is_full()
    }

    /// Applies one entry. One outcome per command.
    pub(super) fn entry(&mut self, entry: &LoggedEntry) -> Result<Vec<Outcome>, StorageError> {
        let last = self.state.applied.position;
        assert!(
            last.is_none_or(|last| entry.position.index > last.index),
            "entries are applied once and in order: {} after {last:?}",
            entry.position,
        );
        self.overlay.begin_entry(self.state.rolling_hash, entry.position);
        self.index = entry.position.index;
        let outcomes = match &entry.payload {
            LogPayload::Blank => Vec::new(),
            LogPayload::Membership(members) => {
                self.overlay.hash(members);
                self.state.applied.membership = members.clone();
                Vec::new()
            }
            LogPayload::Commands(proposal) => self.proposal(proposal)?,
        };
        self.end_page();
        let replicated = self.state.encode_replicated();
        self.overlay.hash(&replicated);
        self.state.rolling_hash = self.overlay.end_entry();
        self.state.applied.position = Some(entry.position);
        self.state.applied.batch = entry.batch;
        Ok(outcomes)
    }

    /// Adds the states of the indexes to the batch, after its last entry, and returns them.
    pub(super) fn finish_indexes(&mut self) -> Option<Box<IndexWriter>> {
        let mut indexes = self.indexes.take()?;
        indexes.put_states(self.overlay.unhashed(), self.state.applied.position);
        Some(indexes)
    }

    /// The consumer table after the batch's last entry.
    pub(super) fn take_consumers(&mut self) -> Option<Box<ConsumerWriter>> {
        self.consumers.take()
    }

    /// The batch, the state once it is written, and the collected changes.
    pub(super) fn finish(mut self, shard: &CpShard) -> Result<(Batch, ShardState, Option<Vec<Change>>), StorageError> {
        self.state.next_expiry_ms = match self.expiry_min_ms {
            Some(min_ms) if self.is_expiry_head_moved => {
                let range = keys::expiry_range(self.spec.shard, min_ms, u64::MAX);
                let head = self.overlay.cursor(ColumnFamily::Meta, range).next(&mut self.overlay)?;
                head.map(|(key, _)| keys::parse_expiry_key(&key).0)
            }
            min_ms => min_ms,
        };
        let mut batch = self.overlay.into_batch();
        if planted!("position-outside-batch") {
            shard.state().put_into(&mut batch, self.spec.shard);
        } else {
            self.state.put_into(&mut batch, self.spec.shard);
        }
        Ok((batch, self.state, self.collected))
    }

    fn proposal(&mut self, proposal: &Proposal) -> Result<Vec<Outcome>, StorageError> {
        self.overlay.reserve(expected_edits(proposal));
        self.state.raise_time(proposal.time_ms);
        self.skips_left = bounds::SKIPPED_PER_ENTRY_MAX;
        if self.state.history.is_some() {
            history::begin_entry(&mut self.state, proposal);
        }
        if self.state.sealed.is_none() {
            self.dedup.evict_idle(&mut self.overlay, &self.state)?;
        }
        // Due markers are removed before the commands run, so that a new watcher of an idle shard gets no marker that
        // is already due.
        if self.has_markers {
            self.remove_due_markers();
        }
        let mut outcomes = Vec::with_capacity(proposal.commands.len());
        for command in &proposal.commands {
            self.command_at = outcomes.len();
            outcomes.push(self.command(proposal, command)?);
        }
        self.end_commands(proposal);
        Ok(outcomes)
    }

    /// Writes what the commands of the entry have so far changed only in memory: clients, the undo index and holds.
    #[inline]
    fn end_commands(&mut self, proposal: &Proposal) {
        self.dedup.end_entry(&mut self.overlay);
        if self.undo.is_active(&self.state) {
            self.undo.end_entry(&mut self.overlay, &mut self.state, proposal, self.index);
        }
    }

    fn command(&mut self, proposal: &Proposal, command: &Command) -> Result<Outcome, StorageError> {
        if self.state.sealed.is_some()
            && let Some(outcome) = split::answer_sealed(&mut self.state, command)?
        {
            return Ok(outcome);
        }
        if let Command::Configure(settings) = command {
            return self.configure(proposal, settings);
        }
        let images = self.state.settings.as_ref().map(|settings| settings.images);
        let mut images = images.expect("a group's first command must be Configure");
        // Consumers need the values, so the changelog keeps them even if a leader with an outdated map has turned them
        // off.
        if self.consumers.as_ref().is_some_and(|consumers| !consumers.table.is_empty()) && images == ChangeImages::Keys
        {
            images = ChangeImages::New;
        }
        if !matches!(command, Command::Write(_) | Command::Maintain { .. }) {
            txn::drop_old_aborts(self);
        }
        match command {
            Command::Write(write) => self.request(proposal, write, images),
            Command::Maintain { up_to_ms } => {
                let is_rebuilding = rebuild::step(self)?;
                let (removed, has_expired) = self.expire(proposal, *up_to_ms, images)?;
                let has_excess = bounds::maintain(self, proposal, images)?;
                let has_garbage = pages::sweep(self)?;
                Ok(Outcome::Maintained { removed, more: is_rebuilding || has_expired || has_excess || has_garbage })
            }
            Command::Evict(victims) => bounds::evict_chosen(self, proposal, victims, images),
            Command::Txn(command) => txn::apply(self, proposal, command, images),
            Command::Backup(command) => backup::apply(self, proposal, command, images),
            Command::History(HistoryCommand::Keep { .. } | HistoryCommand::AtLeast { .. })
                if self.state.fence().is_closed() =>
            {
                Ok(Outcome::Fenced(self.state.fence()))
            }
            Command::History(command) => {
                Ok(TxnOutcome::History(history::apply(&mut self.state, proposal, command)).into())
            }
            Command::Split(command) => split::apply(self, proposal, command).map(Outcome::from),
            Command::Consumer(command) => Ok(consumer::apply(self, command)),
            Command::Configure(_) => unreachable!("handled above"),
        }
    }

    /// Applies new settings. The epoch must not decrease, and one epoch has exactly one range.
    fn configure(&mut self, proposal: &Proposal, settings: &Settings) -> Result<Outcome, StorageError> {
        require_supported(settings)?;
        if let Some(Settings { epoch, range, .. }) = &self.state.settings
            && (settings.epoch < *epoch || settings.epoch == *epoch && settings.range != *range)
        {
            return Ok(Outcome::ConfigureRefused { epoch: *epoch });
        }
        if self.state.range() != Some(&settings.range) {
            // The history is discarded, because the keys that the shard gains with the new range have no undo rows.
            history::discard(&mut self.state, proposal, FloorCause::Start);
            if let Some(indexes) = &mut self.indexes {
                indexes.restart();
            }
            self.state.usage = None;
        }
        let mut settings = settings.clone();
        settings.fence = settings.fence.max(self.state.fence());
        if let Some(applied) = &self.state.settings
            && applied.history.changed_ms > settings.history.changed_ms
        {
            settings.history = applied.history;
        }
        if self.state.bound_settings().changed_ms > settings.bounds.changed_ms {
            settings.bounds = self.state.bound_settings();
        }
        if settings.history.keep_ms > 0 {
            history::start(&mut self.state, proposal);
        }
        if settings.feature_version >= crate::split::SPLIT_VERSION {
            claims::put_keyspace(self.overlay.unhashed(), self.spec);
        }
        let previous_policy = self.state.bound_settings().eviction;
        self.state.settings = Some(settings);
        bounds::configure(self, previous_policy)?;
        Ok(Outcome::Configured)
    }

    /// Applies a write with deduplication. The id is checked before the range, so that a retry gets its stored outcome
    /// even if its keys have moved to another shard.
    fn request(
        &mut self,
        proposal: &Proposal,
        write: &WriteCommand,
        images: ChangeImages,
    ) -> Result<Outcome, StorageError> {
        let Some(request) = &write.request else {
            return self.refusal(write).map_or_else(|| self.write(proposal, write, images), Ok);
        };
        if let Some(known_outcome) = self.dedup.admit(&mut self.overlay, &self.state, request)?
            && !planted!("request-ids-ignored")
        {
            return Ok(known_outcome);
        }
        if let Some(refused) = self.refusal(write) {
            return Ok(refused);
        }
        let outcome = self.write(proposal, write, images)?;
        let key = write.operations.first().map_or(&[][..], |operation| operation.key());
        self.dedup.record_outcome(&mut self.overlay, &self.state, request, key, &outcome);
        Ok(outcome)
    }

    /// Refuses the whole write if the shard is fenced, or any key is outside its range or locked.
    fn refusal(&self, write: &WriteCommand) -> Option<Outcome> {
        let Settings { range, epoch, fence, .. } = self.state.settings.as_ref()?;
        if !fence.is_open() {
            return Some(Outcome::Fenced(*fence));
        }
        if !write.operations.iter().all(|operation| range.contains(operation.key())) {
            return Some(Outcome::OutOfRange { epoch: *epoch });
        }
        let is_locked = self.txns.has_locks()
            && !planted!("write-ignores-lock")
            && self.txns.read().blocks(&Footprint::of_write(write), None, self.state.logged_time_ms);
        is_locked.then(|| Outcome::Locked(Box::new(write.clone())))
    }

    fn write(
        &mut self,
        proposal: &Proposal,
        write: &WriteCommand,
        images: ChangeImages,
    ) -> Result<Outcome, StorageError> {
        let context = EvalContext {
            time_ms: self.state.logged_time_ms,
            last_version: self.state.last_version,
            hint: proposal.stamp,
            actor: proposal.actor,
            rules: WriteRules::of(&self.state),
        };
        let overlay = &self.overlay;
        let keyspace = self.spec.keyspace;
        let data_key = &mut self.data_key;
        let evaluated = evaluate(write, context, |key| {
            if self.is_ingesting {
                return Ok(None);
            }
            keys::write_data_key(data_key, keyspace, key);
            let row = match overlay.get_buffered(ColumnFamily::Data, data_key) {
                Some(row) => row,
                None => {
                    let following = read_ahead::keys_after(key, &proposal.commands[self.command_at..]);
                    self.read_ahead.get(key, following, self.state.range())?
                }
            };
            row.map(Entry::decode).transpose()
        })?;
        let mut evicted = None;
        if self.state.usage.is_some() {
            let growth =
                evaluated.rows.iter().map(|row| bounds::growth(&row.key, row.stored.as_ref(), row.after.as_ref()));
            evicted = bounds::find_room(self, growth.fold(0, i64::saturating_add), || Footprint::of_write(write))?;
            if evicted.is_none() {
                return Ok(Outcome::OutOfMemory);
            }
        }
        self.state.last_version = evaluated.last_version;
        let request = write.request.map(|request| (request.client, request.sequence));
        let author = Author { request, principal: write.principal.as_deref(), transaction: None };
        self.record_undo(&evaluated.rows);
        self.change_rows(evaluated.rows, author, images);
        if let Some(evicted) = evicted {
            bounds::evict(self, proposal, evicted, images);
        }
        Ok(Outcome::Written { applied: evaluated.is_applied, repeated: false, results: evaluated.results })
    }

    /// The stored entry of a placement key, even if expired.
    fn stored(&self, key: &[u8]) -> Result<Option<Entry>, StorageError> {
        self.overlay.get(ColumnFamily::Data, &keys::data_key(self.spec.keyspace, key))?.map(Entry::decode).transpose()
    }

    /// Writes the undo rows of an atomic write, all under its last version, so that no moment splits it.
    fn record_undo(&mut self, rows: &[RowChange]) {
        let (Some(history), Some(last)) = (&self.state.history, rows.last()) else { return };
        // A transaction that is resolved late can commit below every moment that is kept. No read can need its undo
        // rows then.
        if last.version.stamp <= history.floor() {
            return;
        }
        for row in rows {
            if planted!("delete-without-undo") && row.after.is_none() {
                continue;
            }
            let version = if planted!("undo-under-own-version") { row.version } else { last.version };
            self.undo.record(&mut self.overlay, &row.key, version.stamp, row.stored.as_ref());
        }
    }

    fn change_rows(&mut self, rows: Vec<RowChange>, author: Author<'_>, images: ChangeImages) {
        let last = rows.len().saturating_sub(1);
        for (at, row) in rows.into_iter().enumerate() {
            self.change_row(row, author, images, at == last);
        }
    }

    /// Writes one row change and records it in the changelog.
    fn change_row(&mut self, row: RowChange, author: Author<'_>, images: ChangeImages, is_last_of_batch: bool) {
        let RowChange { key, stored, was_expired, after, version, pages } = row;
        if self.has_markers {
            self.remove_marker_of(&key);
        }
        self.store_row(&key, stored.as_ref(), after.as_ref());
        let old = match stored {
            // Changelog readers see the expiry before the write that replaces it.
            Some(expired) if was_expired => {
                self.record_change(PendingChange::expiry(key.clone(), expired, None), images, false);
                None
            }
            stored => stored,
        };
        let kind = match (&old, &after) {
            (None, _) => ChangeKind::Insert,
            (Some(_), Some(_)) => ChangeKind::Modify,
            (Some(_), None) => ChangeKind::Remove,
        };
        let pending = PendingChange { kind, key, version, author, new: after, old, pages, evicted: None };
        self.record_change(pending, images, is_last_of_batch);
    }

    /// Replaces a stored row, and keeps what depends on it in step: indexes, garbage marks and the byte count.
    fn store_row(&mut self, key: &Bytes, stored: Option<&Entry>, after: Option<&Entry>) {
        let data_key = keys::data_key(self.spec.keyspace, key);
        match after {
            Some(entry) => self.overlay.put(ColumnFamily::Data, data_key, entry.encode()),
            None => self.overlay.delete(ColumnFamily::Data, data_key),
        }
        if let Some(indexes) = &mut self.indexes {
            indexes.change_row(self.overlay.unhashed(), key, stored, after);
        }
        self.move_expiry(key, stored.and_then(|entry| entry.expires_ms), after.and_then(|entry| entry.expires_ms));
        if let Some(stored) = stored.filter(|entry| entry.collection.is_some()) {
            pages::mark_if_rootless(self, key, stored, after);
        }
        if let Some(usage) = &mut self.state.usage
            && let Some(settings) = &self.state.settings
        {
            usage.change_row(settings.bounds.eviction, key, stored, after);
        }
    }

    /// Removes a row that has expired, or that is evicted at a stamp. The caller writes its undo row.
    fn remove_expired(&mut self, key: Bytes, entry: Entry, evicted: Option<Stamp>, images: ChangeImages) {
        self.store_row(&key, Some(&entry), None);
        self.record_change(PendingChange::expiry(key, entry, evicted), images, true);
    }

    fn remove_marker_of(&mut self, key: &[u8]) {
        let row = watch::marker(key).1;
        let exists = self.txns.read().markers.contains(&row);
        if exists {
            self.remove_marker(row);
        }
    }

    fn remove_due_markers(&mut self) {
        let rows = self.txns.read().markers.due(self.state.logged_time_ms);
        for row in rows {
            self.remove_marker(row);
        }
    }

    fn remove_marker(&mut self, row: Bytes) {
        self.overlay.delete(ColumnFamily::Meta, keys::lease_key(self.spec.shard, &row));
        self.txns.write().markers.set(row, None);
    }

    /// Removes the entries that expire by `up_to_ms`, a bounded number at a time. Returns how many were removed, and
    /// whether more are due.
    fn expire(
        &mut self,
        proposal: &Proposal,
        up_to_ms: u64,
        images: ChangeImages,
    ) -> Result<(u32, bool), StorageError> {
        self.state.raise_time(up_to_ms);
        // Locked entries stay until their transactions are resolved.
        let up_to_ms = self.txns.read().first_locked_expiry().map_or(up_to_ms, |locked| up_to_ms.min(locked - 1));
        let mut scanned = 0;
        let mut removed = 0;
        let is_recorded = self.state.history.is_some() && !planted!("expiry-without-undo");
        let Some(from_ms) = self.expiry_min_ms.filter(|from_ms| *from_ms <= up_to_ms) else {
            return Ok((removed, false));
        };
        let mut cursor =
            self.overlay.cursor(ColumnFamily::Meta, keys::expiry_range(self.spec.shard, from_ms, up_to_ms));
        while let Some((index_key, _)) = cursor.next(&mut self.overlay)? {
            if scanned == EXPIRED_PER_COMMAND_MAX || self.undo.is_entry_full() {
                return Ok((removed, true));
            }
            scanned += 1;
            let (expires_ms, key) = keys::parse_expiry_key(&index_key);
            if !self.state.range().is_some_and(|range| range.contains(&key)) {
                // The key has moved to another shard since it was indexed, and that shard expires it.
                self.move_expiry(&key, Some(expires_ms), None);
                continue;
            }
            if self.must_wait_for_intent(&key) {
                break;
            }
            let expired = self.stored(&key)?.filter(|entry| entry.expires_ms == Some(expires_ms));
            let expired = expired.expect("the expiry index matches the stored entries");
            if is_recorded {
                let stamp = history::next_stamp(&mut self.state, proposal);
                self.undo.record(&mut self.overlay, &key, stamp, Some(&expired));
            }
            self.remove_expired(key, expired, None, images);
            removed += 1;
        }
        Ok((removed, false))
    }

    /// Whether an entry that expired before it was locked must stay. Its transaction may commit below the shard's last
    /// stamp, and the removal would then follow that write in the order of stamps.
    fn must_wait_for_intent(&self, key: &Bytes) -> bool {
        self.orders_expiry()
            && self.txns.has_locks()
            && self.txns.read().blocks(&Footprint::of_get(key.clone()), None, self.state.logged_time_ms)
    }

    /// Whether expiries must agree with the order of stamps, in which snapshots and watches show transactions.
    fn orders_expiry(&self) -> bool {
        self.state.history.is_some()
            || self.state.settings.as_ref().is_some_and(|it| it.feature_version >= ORDERED_EXPIRY_VERSION)
    }

    /// Keeps the expiry index in step with a row.
    fn move_expiry(&mut self, key: &Bytes, from_ms: Option<u64>, to_ms: Option<u64>) {
        if from_ms == to_ms {
            return;
        }
        if let Some(from_ms) = from_ms {
            self.overlay.delete(ColumnFamily::Meta, keys::expiry_key(self.spec.shard, from_ms, key));
            self.is_expiry_head_moved |= self.expiry_min_ms.is_some_and(|min_ms| from_ms <= min_ms);
        }
        if let Some(to_ms) = to_ms {
            let index_key = keys::expiry_key(self.spec.shard, to_ms, key);
            self.overlay.put(ColumnFamily::Meta, index_key, Bytes::from_static(keys::MARKER));
            self.expiry_min_ms = Some(self.expiry_min_ms.map_or(to_ms, |min_ms| min_ms.min(to_ms)));
        }
    }

    /// Appends a change to the changelog.
    fn record_change(&mut self, pending: PendingChange<'_>, images: ChangeImages, is_last_of_batch: bool) {
        let seq = self.state.change_next_seq;
        let change = Change {
            seq,
            is_last_of_batch,
            kind: pending.kind,
            key: pending.key,
            version: pending.version,
            request: pending.author.request,
            principal: principal_bytes(pending.author.principal),
            transaction: pending.author.transaction,
            time_ms: self.state.logged_time_ms,
            new: pending.new,
            old: pending.old,
            pages: pending.pages,
            evicted: pending.evicted,
            touch: None,
        };
        self.state.change_next_seq += 1;
        if let Some(collected) = &mut self.collected {
            collected.push(change.clone());
        }
        let feature_version = self.state.settings.as_ref().map_or(0, |settings| settings.feature_version);
        if self.page.add(&change.with_images(images), feature_version) {
            self.end_page();
        }
    }

    fn end_page(&mut self) {
        let Some(row) = self.page.finish() else { return };
        let key = keys::change_key(self.spec.shard, self.state.change_next_seq - 1);
        self.state.change_bytes += (key.len() + row.len()) as u64;
        self.overlay.put_change(key, row);
        if let Some(consumers) = &mut self.consumers {
            consumers.page_ends.push(self.state.change_next_seq - 1);
        }
    }
}

/// The origin of a change.
#[derive(Clone, Copy, Default)]
struct Author<'a> {
    request: Option<(u128, u64)>,
    principal: Option<&'a str>,
    transaction: Option<TxnId>,
}

/// A change before it gets its seq and time.
struct PendingChange<'a> {
    kind: ChangeKind,
    key: Bytes,
    version: Version,
    author: Author<'a>,
    new: Option<Entry>,
    old: Option<Entry>,
    pages: Option<Arc<PageChange>>,
    evicted: Option<Stamp>,
}

impl PendingChange<'_> {
    fn expiry(key: Bytes, expired: Entry, evicted: Option<Stamp>) -> Self {
        PendingChange {
            kind: ChangeKind::Expire,
            key,
            version: expired.version,
            author: Author::default(),
            new: None,
            old: Some(expired),
            pages: None,
            evicted,
        }
    }
}

/// About how many edits an entry makes. A request stores its outcome and deletes an earlier one.
fn expected_edits(proposal: &Proposal) -> usize {
    // The three state records, a changelog page and a client.
    let mut edits = 5;
    for command in &proposal.commands {
        edits += match command {
            Command::Write(write) => write.operations.len() + 2,
            Command::Backup(command) if let BackupCommand::Load { rows } = &**command => rows.len(),
            Command::Backup(command) if let BackupCommand::Copy { batch } = &**command => batch.rows.len(),
            _ => 3,
        };
    }
    edits
}

/// Fails if this build does not support the settings' feature version.
pub(super) fn require_supported(settings: &Settings) -> Result<(), StorageError> {
    if (1..=FEATURE_VERSION).contains(&settings.feature_version) {
        return Ok(());
    }
    Err(StorageError::UnknownFormat {
        what: "state machine feature version",
        found: format!("version {} (this build knows {FEATURE_VERSION})", settings.feature_version),
    })
}
