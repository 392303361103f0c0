//! Evaluates the steps of a transaction against a shard's rows.
//!
//! **Invariant.** Evaluation edits nothing, and reads a bounded number of rows and bytes.

use super::{
    evaluate::{RowAction, WriteRules, evaluate_operation, previous, require, returns_previous},
    overlay::{BatchOverlay, OverlayCursor},
};
use crate::{
    codec::pages::decode_page,
    command::{Operation, Previous},
    cp_shard::{Row, ShardSpec, ShardState},
    engine::{ColumnFamily, KeyRange},
    entry::Entry,
    error::StorageError,
    keys::{self, MetaKind, pages::Generation},
    pages::{CollectionPut, PageRead, merge_edits},
    planted,
    splice::{CollectionSplice, PART_BYTES_MAX},
    txn::{
        Cause, Failure, Key, Span, Step, StepResult, Table, Target, Verdict, fingerprint, lease::LeaseId,
        table::Intent, watch::is_marker,
    },
};
use bytes::Bytes;
use kvorum_api::{
    Expiry, PlacementRange, Version,
    limits::{LARGE_TXN_STORED_BYTES_MAX, LEASES_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX, TXN_RANGE_ROWS_MAX},
};
use std::{collections::BTreeMap, sync::Arc};

/// What a part would do.
pub(crate) struct Evaluation {
    pub(crate) verdict: Verdict,
    /// The final state of each written row; empty if a step failed.
    pub(super) intents: Vec<Intent>,
    /// When the first entry that was read expires.
    pub(super) expires_ms: Option<u64>,
}

/// Why a step has no result.
enum Stop {
    Failed(Cause, Previous),
    Storage(StorageError),
}

impl From<StorageError> for Stop {
    fn from(error: StorageError) -> Self {
        Stop::Storage(error)
    }
}

/// The rows that steps read: those of the present, or of a moment in the past. They may have expired.
pub(crate) trait RowSource {
    type Cursor;

    fn row(&self, spec: ShardSpec, key: &Key) -> Result<Option<Entry>, StorageError>;

    fn pages(&self, spec: ShardSpec, read: &PageRead) -> Result<Vec<Option<Bytes>>, StorageError>;

    /// Starts iterating over a range of a table, in ascending order.
    fn rows(&mut self, spec: ShardSpec, table: Table, bounds: &PlacementRange) -> Self::Cursor;

    fn next_row(&mut self, cursor: &mut Self::Cursor) -> Result<Option<(Bytes, Entry)>, StorageError>;
}

impl RowSource for BatchOverlay<'_> {
    type Cursor = (Table, OverlayCursor);

    fn row(&self, spec: ShardSpec, key: &Key) -> Result<Option<Entry>, StorageError> {
        let (column, row) = engine_key(spec, key);
        self.get(column, &row)?.map(Entry::decode).transpose()
    }

    fn pages(&self, spec: ShardSpec, read: &PageRead) -> Result<Vec<Option<Bytes>>, StorageError> {
        let generation = Generation::of_read(spec.keyspace, read);
        read.answer(|id| self.get(ColumnFamily::Locks, &generation.page_key(id))?.map(decode_page).transpose())
    }

    fn rows(&mut self, spec: ShardSpec, table: Table, bounds: &PlacementRange) -> Self::Cursor {
        if table == Table::Data {
            return (table, self.cursor(ColumnFamily::Data, keys::data_range(spec.keyspace, bounds)));
        }
        let key = |key: &Bytes| keys::lease_key(spec.shard, key).to_vec();
        let end = bounds.end.as_ref().map(key).or(keys::meta_range(MetaKind::Lease, spec.shard).end);
        (table, self.cursor(ColumnFamily::Meta, KeyRange { start: key(&bounds.start), end }))
    }

    fn next_row(&mut self, cursor: &mut Self::Cursor) -> Result<Option<(Bytes, Entry)>, StorageError> {
        let (table, cursor) = cursor;
        let Some((key, value)) = cursor.next(self)? else { return Ok(None) };
        let key = if *table == Table::Data { keys::placement_key(&key) } else { keys::parse_lease_key(&key) };
        Ok(Some((key, Entry::decode(value)?)))
    }
}

struct Evaluator<'a, Source> {
    source: &'a mut Source,
    spec: ShardSpec,
    state: &'a ShardState,
    leases: usize,
    staged: BTreeMap<Key, Intent>,
    expires_ms: Option<u64>,
    rows_read: usize,
    bytes_read: usize,
    /// The user's stored rows that steps have named, even if expired, and the bytes of their values.
    stored_rows: usize,
    stored_bytes: usize,
    /// The total bytes to which the splices of these steps have expanded.
    expanded_bytes: usize,
}

/// The engine's key of a row.
pub(super) fn engine_key(spec: ShardSpec, Key(table, key): &Key) -> (ColumnFamily, Bytes) {
    match table {
        Table::Data => (ColumnFamily::Data, keys::data_key(spec.keyspace, key)),
        Table::Leases => (ColumnFamily::Meta, keys::lease_key(spec.shard, key)),
    }
}

/// Whether the shard owns every key that the steps name.
pub(crate) fn is_in_range(steps: &[(u32, Step)], range: &PlacementRange) -> bool {
    steps.iter().all(|(_, step)| match step.target() {
        Target::Row { table: Table::Data, key, .. } | Target::Pages(key) => range.contains(key),
        Target::Row { .. } | Target::Span(_) => true,
    })
}

/// Evaluates the steps in a shard that has `leases` leases.
pub(crate) fn evaluate_steps(
    source: &mut impl RowSource,
    spec: ShardSpec,
    state: &ShardState,
    leases: usize,
    steps: &[(u32, Step)],
) -> Result<Evaluation, StorageError> {
    let staged = BTreeMap::new();
    let mut evaluator = Evaluator {
        source,
        spec,
        state,
        leases,
        staged,
        expires_ms: None,
        rows_read: 0,
        bytes_read: 0,
        stored_rows: 0,
        stored_bytes: 0,
        expanded_bytes: 0,
    };
    let mut results = Vec::new();
    for (at, step) in steps {
        let mut result =
            StepResult { at: *at, found: Previous::NotRequested, number: None, rows: Vec::new(), pages: Vec::new() };
        match evaluator.step(step, &mut result) {
            Ok(()) if result.is_empty() => {}
            Ok(()) => results.push(result),
            Err(Stop::Storage(error)) => return Err(error),
            Err(Stop::Failed(cause, found)) => {
                let verdict = Err(Failure { at: *at, cause, found });
                return Ok(Evaluation { verdict, intents: Vec::new(), expires_ms: None });
            }
        }
    }
    let intents = evaluator.staged.into_values().collect();
    Ok(Evaluation { verdict: Ok(results), intents, expires_ms: evaluator.expires_ms })
}

impl<Source: RowSource> Evaluator<'_, Source> {
    fn step(&mut self, step: &Step, result: &mut StepResult) -> Result<(), Stop> {
        match step {
            Step::Write(table, operation) => self.write(*table, operation, result)?,
            Step::PutCollection(put) => {
                let found = self.find(&Key(Table::Data, put.key.clone()))?;
                self.put_collection(put, found)?;
            }
            Step::SpliceCollection(splice) => self.splice_collection(splice)?,
            Step::ReadPages(read) => result.pages = self.source.pages(self.spec, read)?,
            Step::Get(key) | Step::Inspect(key, true) => result.found = previous(self.find(key)?.as_ref()),
            Step::Head(key) | Step::Inspect(key, false) => {
                let head = self.find(key)?.map(|entry| Entry { value: Some(Bytes::new()), collection: None, ..entry });
                result.found = previous(head.as_ref());
            }
            Step::Check(key, condition) => {
                let found = self.find(key)?;
                require(condition, found.as_ref()).map_err(|_| failure(key, Cause::Condition, found.as_ref()))?;
            }
            Step::Touch(key) => {
                let found = self.find(key)?.ok_or_else(|| failure(key, Cause::Condition, None))?;
                let is_protected = self.rules(key.0).is_lock(Some(&found));
                self.stage_again(key.clone(), Entry { is_protected, ..found }, false);
            }
            Step::Ensure(key) => match self.find(key)? {
                Some(found) => result.found = Previous::VersionOnly(found.version),
                None => {
                    self.stage(Intent::plain(key.clone(), Some(Bytes::new()), None, false));
                    result.found = Previous::VersionOnly(Version::default());
                }
            },
            Step::Remove(key) => match self.find(key)? {
                Some(found) => {
                    self.stage_delete(key.clone());
                    result.found = Previous::VersionOnly(found.version);
                }
                None => result.found = Previous::Absent,
            },
            Step::DeleteVersion(key, version) => {
                if self.find(key)?.is_some_and(|found| found.version == *version) {
                    self.stage_delete(key.clone());
                }
            }
            Step::Attach(key, lease) => {
                if let Some(intent) = self.staged.get_mut(key) {
                    if intent.collection.is_some() {
                        return Err(failure(key, Cause::WrongType, intent.entry(Version::default()).as_ref()));
                    }
                    intent.lease = *lease;
                }
            }
            // A note is not evaluated here. The commit checks and stores it.
            Step::Note(_) => {}
            Step::Scan(span, limit) => result.rows = self.scan(span, *limit as usize)?,
            Step::CheckSpan(span, expected) => {
                let mut sum = 0u128;
                self.visit(span, |row| {
                    sum = sum.wrapping_add(fingerprint([&row]));
                    true
                })?;
                if sum != *expected && !planted!("range-check-skipped") {
                    return Err(Stop::Failed(Cause::Condition, Previous::NotRequested));
                }
            }
        }
        // Only a large transaction can name this many rows, so older replicas never decide otherwise.
        if self.stored_rows > TXN_OPERATIONS_MAX && self.stored_bytes > LARGE_TXN_STORED_BYTES_MAX {
            return Err(Stop::Failed(Cause::TooManyStoredBytes, Previous::NotRequested));
        }
        self.bytes_read += result.bytes();
        if self.bytes_read > TXN_BYTES_MAX {
            Err(Stop::Failed(Cause::TooManyBytes, Previous::NotRequested))
        } else {
            Ok(())
        }
    }

    fn write(&mut self, table: Table, operation: &Operation, result: &mut StepResult) -> Result<(), Stop> {
        let key = Key(table, operation.key().clone());
        let found = self.find(&key)?;
        let action = evaluate_operation(operation, found.as_ref(), self.state.logged_time_ms, &self.rules(table));
        match action.map_err(|status| failure(&key, status.into(), found.as_ref()))? {
            RowAction::Nothing => {}
            RowAction::Remove => self.stage_delete(key),
            RowAction::Put { value, expires_ms, number, is_protected } => {
                self.check_lease_count(&key, found.is_none())?;
                let has_ttl = match operation {
                    Operation::Put { ttl_ms, .. } => is_relative(*ttl_ms),
                    _ if found.is_none() && expires_ms.is_some() => true,
                    _ => self.staged.get(&key).is_some_and(|it| it.has_ttl),
                };
                self.stage(Intent { is_protected, ..Intent::plain(key, Some(value), expires_ms, has_ttl) });
                result.number = number;
            }
            RowAction::Touch(entry) => {
                let has_ttl = match operation {
                    Operation::Touch { ttl_ms: Some(ttl_ms), .. } => is_relative(Some(*ttl_ms)),
                    _ => entry.expires_ms.is_some(),
                };
                self.stage_again(key, entry, has_ttl);
            }
        }
        if returns_previous(operation) {
            result.found = previous(found.as_ref());
        }
        Ok(())
    }

    fn splice_collection(&mut self, splice: &CollectionSplice) -> Result<(), Stop> {
        self.expanded_bytes += splice.expanded_bytes();
        if self.expanded_bytes > PART_BYTES_MAX {
            return Err(Stop::Failed(Cause::TooManyBytes, Previous::NotRequested));
        }
        let key = Key(Table::Data, splice.key.clone());
        let found = self.find(&key)?;
        match splice.expand(found.as_ref(), |read| self.source.pages(self.spec, read))? {
            Some(put) => self.put_collection(&put, found),
            None => Err(failure(&key, Cause::Condition, found.as_ref())),
        }
    }

    fn put_collection(&mut self, put: &CollectionPut, found: Option<Entry>) -> Result<(), Stop> {
        let key = Key(Table::Data, put.key.clone());
        if require(&put.condition, found.as_ref()).is_err() || !self.edits_fit(put, &key, found.as_ref())? {
            return Err(failure(&key, Cause::Condition, found.as_ref()));
        }
        let generation = put.descriptor.paging.as_ref().map(|paging| paging.generation);
        let keeps_generation = found.is_some_and(|found| found.generation() == generation);
        let edits = match self.staged.get(&key).and_then(|staged| staged.edits.as_ref()) {
            Some(earlier) if keeps_generation => Arc::new(merge_edits(earlier, &put.edits)),
            Some(_) | None => put.edits.clone(),
        };
        let expires_ms = put.ttl_ms.map(|ttl_ms| Expiry::from_ttl_ms(ttl_ms).unix_ms(self.state.logged_time_ms));
        let plain = Intent::plain(key, Some(put.value.clone()), expires_ms, is_relative(put.ttl_ms));
        let edits = Some(edits).filter(|edits| !edits.is_empty());
        self.stage(Intent { collection: Some(put.descriptor.clone()), edits, ..plain });
        Ok(())
    }

    /// Whether a put edits the generation that it finds, or brings all pages of a new one. Any other put was computed
    /// from a row that is gone, and would leave a root without its pages.
    fn edits_fit(&self, put: &CollectionPut, key: &Key, found: Option<&Entry>) -> Result<bool, StorageError> {
        let Some(paging) = &put.descriptor.paging else { return Ok(put.edits.is_empty()) };
        let has_generation = |entry: &Entry| entry.generation() == Some(paging.generation);
        if found.is_some_and(has_generation) {
            return Ok(true);
        }
        let added_bytes: u64 = put.edits.added.iter().map(|(_, page)| page.len() as u64).sum();
        let is_whole = put.edits.removed.is_empty() && added_bytes == paging.page_bytes;
        Ok(is_whole && !self.source.row(self.spec, key)?.as_ref().is_some_and(has_generation))
    }

    /// The write rules for `table`. The shard's bounds do not apply to the lease table.
    fn rules(&self, table: Table) -> WriteRules {
        if table == Table::Data { WriteRules::of(self.state) } else { WriteRules::default() }
    }

    fn check_lease_count(&self, key: &Key, is_new: bool) -> Result<(), Stop> {
        let is_grant = is_new && key.0 == Table::Leases && matches!(LeaseId::of_row(&key.1), Some((_, true)));
        if is_grant && self.leases >= LEASES_MAX {
            return Err(Stop::Failed(Cause::TooManyLeases, Previous::NotRequested));
        }
        Ok(())
    }

    fn stage(&mut self, intent: Intent) {
        self.staged.insert(intent.key.clone(), intent);
    }

    /// Stages an entry that has the value of its row, so that edits of its pages which are staged already stay.
    fn stage_again(&mut self, key: Key, entry: Entry, has_ttl: bool) {
        let edits = self.staged.get(&key).and_then(|staged| staged.edits.clone());
        let plain = Intent::plain(key, entry.value, entry.expires_ms, has_ttl);
        self.stage(Intent { is_protected: entry.is_protected, collection: entry.collection, edits, ..plain });
    }

    fn stage_delete(&mut self, key: Key) {
        self.stage(Intent::plain(key, None, None, false));
    }

    fn find(&mut self, key: &Key) -> Result<Option<Entry>, StorageError> {
        if let Some(intent) = self.staged.get(key) {
            // A staged row can be expired already, because a put may name an absolute time of expiry that has passed.
            let is_alive = |entry: &Entry| intent.has_ttl || !entry.is_expired_at(self.state.logged_time_ms);
            return Ok(intent.entry(Version::default()).filter(is_alive));
        }
        let Some(entry) = self.source.row(self.spec, key)? else { return Ok(None) };
        if key.0 == Table::Data {
            self.stored_rows += 1;
            self.stored_bytes += entry.value_bytes();
        }
        if self.observe(&entry) { Ok(Some(entry)) } else { Ok(None) }
    }

    /// Notes an entry's expiry, and returns whether it is alive.
    fn observe(&mut self, entry: &Entry) -> bool {
        let is_alive = !entry.is_expired_at(self.state.logged_time_ms);
        if is_alive {
            self.expires_ms = self.expires_ms.into_iter().chain(entry.expires_ms).min();
        }
        is_alive
    }

    fn scan(&mut self, span: &Span, limit: usize) -> Result<Vec<Row>, Stop> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let mut rows = BTreeMap::new();
        let mut bytes = 0;
        self.visit(span, |row| {
            bytes += row.bytes();
            rows.insert(row.key.slice_ref(span.bounded_part(&row.key)), row);
            if rows.len() > limit {
                bytes -= rows.pop_last().map_or(0, |(_, row)| row.bytes());
            }
            // Hashed rows come in no useful order, so a later one may still be among the first.
            bytes <= TXN_BYTES_MAX && (rows.len() < limit || span.is_hashed)
        })?;
        Ok(rows.into_values().collect())
    }

    /// Passes the live rows of a span to `visitor` until it returns false.
    fn visit(&mut self, span: &Span, mut visitor: impl FnMut(Row) -> bool) -> Result<(), Stop> {
        let bounds = match (span.table, self.state.range(), span.is_hashed) {
            (Table::Leases, ..) => span.bounds.clone(),
            (Table::Data, Some(own), false) => own.intersection(&span.bounds),
            (Table::Data, Some(own), true) => own.clone(),
            (Table::Data, None, _) => return Ok(()),
        };
        let mut cursor = self.source.rows(self.spec, span.table, &bounds);
        while let Some((key, entry)) = self.source.next_row(&mut cursor)? {
            self.rows_read += 1;
            if self.rows_read > TXN_RANGE_ROWS_MAX {
                return Err(Stop::Failed(Cause::TooManyRows, Previous::NotRequested));
            }
            if !span.contains(&Key(span.table, key.clone())) {
                continue;
            }
            if self.observe(&entry) && !visitor(Row { key, entry }) {
                break;
            }
        }
        Ok(())
    }
}

/// Whether the expiry of a put counts from when it is applied.
fn is_relative(ttl_ms: Option<u64>) -> bool {
    !matches!(ttl_ms.map(Expiry::from_ttl_ms), Some(Expiry::At(_)))
}

/// The failure of a step on `key`. Only a data row is returned with it, because the rows of the lease table are
/// internal.
fn failure(key: &Key, cause: Cause, found: Option<&Entry>) -> Stop {
    match key.0 {
        Table::Data => Stop::Failed(cause, previous(found)),
        Table::Leases if is_marker(&key.1) => Stop::Failed(cause, Previous::NotRequested),
        Table::Leases => Stop::Failed(Cause::NoLease, Previous::NotRequested),
    }
}
