//! Access paths: how a replica finds the rows of a task, by key, by ranges of keys, through an index, or by a scan.
//!
//! **Invariant.** Every path returns, in scan order and from one position, at least the rows that the plan selects and
//! its key limit leaves. The sinks apply the selection itself, so the path never changes an answer.

use super::{
    Pool,
    shard::{Job, LocalShard, Task},
    spans::{RepairingScan, SpanCursor},
};
use bytes::Bytes;
use kvorum_analytics::{
    keyspace::{KeyLimit, Plan},
    query::KeyRange,
};
use kvorum_api::{Mode, PlacementRange, ReadError, ReadLevel, Receipt, Sharding, limits::INDEX_TERMS_MAX};
use kvorum_consensus::{
    changes::feed::{FeedError, Point},
    replicator::Rows as _,
    snapshot::SnapshotReader,
};
use kvorum_storage::{
    StorageError,
    cp_shard::{Row, ScanRange},
    index::{IndexRefusal, IndexSpec, OTHER_TERM},
};
use std::sync::Arc;

/// Keys of one shard that are read as gets. More of them pin an engine view, which writes the node's buffer back.
const GETS_MAX: usize = 32;

/// How a replica found its rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AccessPath {
    /// It read the rows within the bounds of the request.
    #[default]
    Scan,
    /// It looked up single keys.
    Key,
    /// It read the ranges that conditions on the key, or its order and a limit, leave.
    Range,
    /// It looked up values in an index.
    Index,
}

impl AccessPath {
    const ALL: [AccessPath; 4] = [AccessPath::Scan, AccessPath::Key, AccessPath::Range, AccessPath::Index];

    /// Its name in reports and metrics.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            AccessPath::Scan => "scan",
            AccessPath::Key => "key",
            AccessPath::Range => "range",
            AccessPath::Index => "index",
        }
    }

    pub(super) fn from_word(word: &str) -> Option<AccessPath> {
        AccessPath::ALL.into_iter().find(|path| path.word() == word)
    }
}

/// The placement keys that the conditions on `_key` leave, ascending.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeySelection {
    All,
    Points(Vec<Bytes>),
    Ranges(Vec<PlacementRange>),
}

impl KeySelection {
    pub fn of(plan: &Plan, sharding: Sharding) -> KeySelection {
        let Some(ranges) = key_ranges(plan) else { return KeySelection::All };
        if ranges.iter().all(is_point) {
            let mut keys: Vec<Bytes> = ranges.iter().map(|range| sharding.placement_key(&range.start)).collect();
            keys.sort_unstable();
            return KeySelection::Points(keys);
        }
        let mut placed = Vec::new();
        for range in &ranges {
            match sharding.ordered_range(range) {
                Some(range) => placed.push(range),
                None if is_point(range) => placed.push(point(&sharding.placement_key(&range.start))),
                None => return KeySelection::All,
            }
        }
        placed.sort_unstable();
        KeySelection::Ranges(placed)
    }

    /// Its parts within `range`, in the direction of that.
    pub fn spans(&self, range: &ScanRange) -> Vec<ScanRange> {
        let bounds = PlacementRange { start: range.start.clone(), end: range.end.clone() };
        let parts: Vec<PlacementRange> = match self {
            KeySelection::All => return vec![range.clone()],
            KeySelection::Points(keys) => keys.iter().filter(|key| bounds.contains(key)).map(point).collect(),
            KeySelection::Ranges(ranges) => ranges.iter().map(|part| part.intersection(&bounds)).collect(),
        };
        let mut spans = Vec::new();
        for part in parts {
            if part.contains(&part.start) {
                spans.push(ScanRange { start: part.start, end: part.end, ..range.clone() });
            }
        }
        if range.reverse {
            spans.reverse();
        }
        spans
    }
}

/// The ranges of keys that the conditions on `_key` leave, ascending; `None` if they leave all.
fn key_ranges(plan: &Plan) -> Option<Vec<PlacementRange>> {
    let bounds = |range: KeyRange| PlacementRange { start: range.start.into(), end: range.end.map(Bytes::from) };
    Some(plan.key_ranges()?.into_iter().map(bounds).collect())
}

/// Whether each shard yields the rows that the plan selects within `bounds` in key order. With hash sharding, the
/// bounds or the conditions must lie within one partition.
pub(super) fn is_in_key_order(plan: &Plan, bounds: &PlacementRange, sharding: Sharding) -> bool {
    if sharding.ordered_range(bounds).is_some() {
        return true;
    }
    let ranges = key_ranges(plan).unwrap_or_default();
    let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else { return false };
    sharding.ordered_range(&PlacementRange { start: first.start.clone(), end: last.end.clone() }).is_some()
}

fn point(key: &Bytes) -> PlacementRange {
    PlacementRange { start: key.clone(), end: Some([&key[..], &[0]].concat().into()) }
}

fn is_point(range: &PlacementRange) -> bool {
    range.end.as_ref().is_some_and(|end| end.strip_suffix(&[0]) == Some(&range.start[..]))
}

/// Whether the plan names its rows by key or by an indexed value, so that it probably reads few.
pub(super) fn is_lookup(plan: &Plan) -> bool {
    // Whether the ranges are points does not depend on the sharding.
    !plan.index_lookups().is_empty() || matches!(KeySelection::of(plan, Sharding::Range), KeySelection::Points(_))
}

/// What a task may read once it has waited.
pub(super) enum Barrier {
    /// The local rows satisfy the level.
    Present(Receipt),
    /// The replica has everything up to the snapshot.
    Snapshot(Arc<SnapshotReader>),
    /// An AP replica cannot satisfy the level without read repair.
    NeedsRepair,
}

/// Reads the next page, on the calling thread; empty at the end.
pub(super) type Pager = Box<dyn FnMut() -> Result<Vec<Row>, ReadError> + Send>;

pub(super) enum Rows {
    /// All of them: at most one page.
    Fetched(Vec<Row>),
    /// From a pinned engine view.
    Pinned(Pager),
    Repairing(Box<dyn kvorum_consensus::replicator::Rows>),
}

/// The rows of one path.
pub(super) struct Source {
    pub rows: Rows,
    pub receipt: Receipt,
    pub path: AccessPath,
}

/// The outcome of looking for a path that is narrower than a scan.
#[derive(Default)]
pub(super) struct Narrowed {
    /// `None` if there is no such path.
    pub source: Option<Source>,
    /// Names the index that is used, or says why it is not.
    pub note: String,
}

/// Opens the paths of one task, behind its barrier.
pub(super) struct Paths<'a> {
    pub shard: &'a LocalShard,
    pub task: &'a Task,
    pub barrier: &'a Barrier,
    pub pool: &'a Pool,
    /// The plan's, unless all rows are needed for the types.
    pub key_limit: Option<&'a KeyLimit>,
}

impl Paths<'_> {
    /// The narrowest path: single keys, else an index, else ranges of keys.
    pub async fn narrow(&self) -> Result<Narrowed, ReadError> {
        let selection = KeySelection::of(&self.task.plan, self.shard.sharding);
        let spans = selection.spans(&self.range());
        if matches!(selection, KeySelection::Points(_)) {
            let source = match self.get(&spans).await? {
                Some(source) => source,
                None => Box::pin(self.prefetch(spans, AccessPath::Key)).await?,
            };
            return Ok(Narrowed { source: Some(source), note: String::new() });
        }
        let mut narrowed = self.look_up_index(self.hull(&spans)).await?;
        if narrowed.source.is_none() && (selection != KeySelection::All || self.key_limit.is_some()) {
            narrowed.source = Some(Box::pin(self.prefetch(spans, AccessPath::Range)).await?);
        }
        Ok(narrowed)
    }

    /// Every row within the bounds of the request.
    pub async fn scan(&self) -> Result<Source, ReadError> {
        self.open(vec![self.range()], AccessPath::Scan).await
    }

    fn range(&self) -> ScanRange {
        let keys_only = self.task.plan.reads_only_keys() && !matches!(self.task.job, Job::Filter { .. });
        let reverse = self.key_limit.map_or(self.shard.range.reverse, KeyLimit::is_descending);
        ScanRange { keys_only, reverse, ..self.shard.range.clone() }
    }

    /// Reads a few keys as gets; `None` if there are more, or a write came between two of them.
    async fn get(&self, points: &[ScanRange]) -> Result<Option<Source>, ReadError> {
        let shard = self.shard;
        if points.len() > GETS_MAX {
            return Ok(None);
        }
        let (mut receipt, level) = match (self.barrier, shard.mode) {
            (Barrier::Present(receipt), Mode::Cp) => (receipt.clone(), ReadLevel::Local),
            (Barrier::Present(receipt), Mode::Ap) => (receipt.clone(), ReadLevel::One),
            (Barrier::NeedsRepair, _) => {
                let before = shard.replicator.read_barrier(ReadLevel::One, shard.context.clone()).await?;
                (Receipt { level: Some(self.task.level), ..before }, self.task.level)
            }
            (Barrier::Snapshot(_), _) => return Ok(None),
        };
        let keys: Vec<Bytes> = points.iter().map(|span| span.start.clone()).collect();
        let mut rows = Vec::new();
        if !keys.is_empty() {
            let results = shard.replicator.get_many(keys.clone(), level, shard.context.clone()).await;
            for (index, (key, result)) in keys.into_iter().zip(results.into_per_key()).enumerate() {
                let result = result?;
                if index > 0 && result.receipt.position != receipt.position {
                    return Ok(None);
                }
                receipt.position = result.receipt.position;
                receipt.seen.join(&result.receipt.seen);
                if let Some(entry) = result.entry.filter(|entry| !entry.is_deleted()) {
                    rows.push(Row { key, entry });
                }
            }
        }
        Ok(Some(Source { rows: Rows::Fetched(rows), receipt, path: AccessPath::Key }))
    }

    /// The index of the condition with the fewest values, and those.
    fn best_index(&self) -> Option<(&IndexSpec, &[Vec<u8>])> {
        let usable = self.task.plan.index_lookups().iter().filter_map(|lookup| {
            let index = self.shard.indexes.iter().find(|index| index.field == lookup.field)?;
            Some((index, &lookup.terms[..]))
        });
        usable.min_by_key(|(_, terms)| terms.len())
    }

    async fn look_up_index(&self, range: ScanRange) -> Result<Narrowed, ReadError> {
        let Some((index, terms)) = self.best_index() else {
            let is_wanted = |index: &&IndexSpec| self.task.plan.condition_fields().any(|field| field == index.field);
            let unfit = self.shard.indexes.iter().find(is_wanted);
            let note =
                unfit.map(|it| format!("the index on `{}` is of {}, and the constants are not", it.field, it.kind));
            return Ok(Narrowed { source: None, note: note.unwrap_or_default() });
        };
        let name = format!("the index on `{}`", index.field);
        let unused = |why: &str| Ok(Narrowed { source: None, note: format!("{name} {why}") });
        let (receipt, snapshot) = match self.barrier {
            Barrier::Present(receipt) => (receipt, None),
            Barrier::Snapshot(reader) => (reader.receipt(), Some(reader.clone())),
            Barrier::NeedsRepair => return Ok(Narrowed::default()),
        };
        if terms.len() > INDEX_TERMS_MAX {
            return unused(&format!("serves at most {INDEX_TERMS_MAX} values"));
        }
        let Some(reader) = self.shard.replicator.index_reader() else {
            return unused(&IndexRefusal::NotBuilt.to_string());
        };
        let index = index.clone();
        let mut terms: Vec<Bytes> = terms.iter().map(|term| Bytes::copy_from_slice(term)).collect();
        // A value of another type may equal a constant, or fail the query as it would without the index.
        terms.push(Bytes::from_static(OTHER_TERM));
        let cursor = SpanCursor::new(vec![range.clone()], self.key_limit.cloned(), self.shard.sharding);
        let unreadable = self.unreadable();
        let job = move || {
            let found = match snapshot {
                Some(snapshot) => reader.lookup_at(snapshot.view(), &index, &terms, &range)?,
                None => reader.lookup(&index, &terms, &range)?.ok_or(IndexRefusal::NotBuilt),
            };
            let mut scan = match found {
                Ok(scan) => scan,
                Err(refusal) => return Ok(Err(refusal)),
            };
            let position = scan.position().unwrap_or_default();
            let pager = cursor.into_pager(move |span, bytes_max, rows_max| {
                if let Some(span) = span {
                    scan.seek(span).map_err(unreadable)?;
                }
                scan.next(bytes_max, rows_max).map_err(unreadable)
            });
            Ok::<_, ReadError>(Ok((first_pages(pager)?, position)))
        };
        let (rows, position) = match self.pool.run(job).await? {
            Ok(found) => found,
            Err(refusal) => return unused(&refusal.to_string()),
        };
        let source = Source { rows, receipt: Receipt { position, ..receipt.clone() }, path: AccessPath::Index };
        Ok(Narrowed { source: Some(source), note: name })
    }

    async fn prefetch(&self, spans: Vec<ScanRange>, path: AccessPath) -> Result<Source, ReadError> {
        let mut source = self.open(spans, path).await?;
        if let Rows::Pinned(pager) = source.rows {
            source.rows = self.pool.run(move || first_pages(pager)).await?;
        }
        Ok(source)
    }

    async fn open(&self, spans: Vec<ScanRange>, path: AccessPath) -> Result<Source, ReadError> {
        let shard = self.shard;
        let hull = self.hull(&spans);
        // Single keys are all read, as they are by gets.
        let limit = if path == AccessPath::Key { None } else { self.key_limit.cloned() };
        match self.barrier {
            Barrier::Present(receipt) => {
                // Unlike `Replicator::scan`, these rows can be read on the low-priority pool.
                let mut subscription = shard.replicator.subscribe().await?;
                let mut snapshot = subscription.snapshot(hull).await.map_err(|error| match error {
                    FeedError::Unavailable(error) => error,
                    FeedError::Split => {
                        ReadError::StaleEpoch { shard: shard.id, epoch: receipt.epoch + 1, why: error.to_string() }
                    }
                    error => ReadError::Storage { shard: shard.id, why: error.to_string() },
                })?;
                let receipt = receipt_at(receipt.clone(), snapshot.point.clone());
                let unreadable = self.unreadable();
                let pager =
                    SpanCursor::new(spans, limit, shard.sharding).into_pager(move |span, bytes_max, rows_max| {
                        if let Some(span) = span {
                            snapshot.seek(span);
                        }
                        snapshot.next(bytes_max, rows_max).map_err(unreadable)
                    });
                Ok(Source { rows: Rows::Pinned(pager), receipt, path })
            }
            Barrier::Snapshot(reader) => {
                let receipt = reader.receipt().clone();
                let reader = reader.clone();
                let mut scan = None;
                let pager =
                    SpanCursor::new(spans, limit, shard.sharding).into_pager(move |span, bytes_max, rows_max| {
                        if let Some(span) = span {
                            scan = Some(reader.scan(span));
                        }
                        scan.as_mut().map_or(Ok(Vec::new()), |scan| scan.next(bytes_max, rows_max))
                    });
                Ok(Source { rows: Rows::Pinned(pager), receipt, path })
            }
            Barrier::NeedsRepair => {
                let rows = Box::new(RepairingScan::open(shard, self.task.level, hull, limit).await?);
                let receipt = rows.receipt().clone();
                let path = if path == AccessPath::Key { AccessPath::Range } else { path };
                Ok(Source { rows: Rows::Repairing(rows), receipt, path })
            }
        }
    }

    /// The smallest range that covers the spans.
    fn hull(&self, spans: &[ScanRange]) -> ScanRange {
        let range = self.range();
        let (Some(first), Some(last)) = (spans.first(), spans.last()) else {
            return ScanRange { end: Some(range.start.clone()), ..range };
        };
        let (lowest, highest) = if range.reverse { (last, first) } else { (first, last) };
        ScanRange { start: lowest.start.clone(), end: highest.end.clone(), ..range }
    }

    fn unreadable(&self) -> impl Fn(StorageError) -> ReadError + Copy + Send + use<> {
        let shard = self.shard.id;
        move |error| ReadError::Storage { shard, why: error.to_string() }
    }
}

/// Reads ahead far enough to know whether the rows fit into one page.
fn first_pages(mut pager: Pager) -> Result<Rows, ReadError> {
    let first = pager()?;
    let second = if first.is_empty() { Vec::new() } else { pager()? };
    if second.is_empty() {
        return Ok(Rows::Fetched(first));
    }
    let mut ahead = [first, second].into_iter();
    Ok(Rows::Pinned(Box::new(move || ahead.next().map_or_else(&mut pager, Ok))))
}

pub(super) fn receipt_at(barrier: Receipt, point: Point) -> Receipt {
    Receipt { position: point.position.unwrap_or_default(), seen: point.vector, ..barrier }
}
