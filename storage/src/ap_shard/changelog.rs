//! The changelog of an AP replica: the merges that changed a row, in this replica's own order.
//!
//! ```text
//!   meta     10 · shard        │ 1 │ images │ oldest seq │ next seq │ bytes │ vector │ overflow │
//!   changes  shard · last seq  │ 3 │ vector │ overflow │ count │ per change: dot number │ change │
//! ```
//!
//! A page holds one merged batch and the version vector after it; the bounds row holds the vector before the oldest
//! page. Seqs mean nothing to another replica, so a subscriber is located by its vector.
//!
//! **Invariant.** A page is written in the batch of its rows. Every change up to the end of a page is covered by that
//! page's vector and overflow.

use super::{ApShard, RUNS_MAX};
use crate::{
    changelog::{
        Change, ChangeBatch, ChangeKind, ChangeSource, Changes, Point, RingBudget, RingReader, RowSnapshot,
        SourceError, principal_bytes,
    },
    codec::{Reader, Writer},
    command::ChangeImages,
    cp_shard::{RowPager, ScanRange, TrimResult},
    engine::{Batch, ColumnFamily, Direction, Engine, View},
    entry::Entry,
    error::StorageError,
    keys::{self, MetaKind},
};
use bytes::Bytes;
use kvorum_api::{Dot, MergeRule, PlacementRange, ShardId, VersionVector};
use std::sync::Arc;

const BOUNDS_FORMAT: u8 = 1;
/// Distinct from the formats of CP pages, which share the column.
const PAGE_FORMAT: u8 = 3;
/// Pages that one call trims at most.
const TRIMMED_PAGES_MAX: usize = 1_024;

/// What a writer knows of the changelog.
#[derive(Clone, Debug)]
pub(super) struct LogState {
    next_seq: u64,
    overflow: VersionVector,
    /// `None` = changes are not stored.
    stored: Option<StoredBounds>,
    /// The time of the oldest page if it is known, so that trimming need not read it again.
    oldest_ms: u64,
}

#[derive(Clone, Debug)]
struct StoredBounds {
    images: ChangeImages,
    /// The point before the oldest page.
    oldest: Point,
    bytes: u64,
}

/// The changes of a batch that is being merged.
#[derive(Default)]
pub(super) struct PendingChanges {
    changes: Vec<Change>,
    dots: Vec<Dot>,
}

impl PendingChanges {
    pub(super) fn push(&mut self, key: &Bytes, old: Option<Entry>, new: &Entry, principal: Option<&str>) {
        let version = new.version;
        let touch = new.touch.clone();
        let time_ms = new.last_write().stamp.ms();
        let old = old.filter(|old| !old.is_deleted() && !old.is_expired_at(time_ms));
        let is_deleted = new.is_deleted();
        let kind = match (&old, is_deleted) {
            (Some(_), true) => ChangeKind::Remove,
            (None, true) => ChangeKind::RemoveAbsent,
            (Some(_), false) => ChangeKind::Modify,
            (None, false) => ChangeKind::Insert,
        };
        if new.rule == MergeRule::Lww {
            self.dots.push(Dot { actor: new.last_write().actor, number: new.number });
        }
        let key = key.clone();
        let new = (!is_deleted).then(|| new.clone());
        let request = None;
        let principal = principal_bytes(principal);
        self.changes.push(Change {
            seq: 0,
            is_last_of_batch: true,
            transaction: None,
            kind,
            key,
            version,
            request,
            principal,
            time_ms,
            new,
            old,
            pages: None,
            evicted: None,
            touch,
        });
    }
}

impl LogState {
    pub(super) fn load(engine: &dyn Engine, shard: ShardId, vector: &VersionVector) -> Result<Self, StorageError> {
        let row = engine.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::ApChangelog, shard))?;
        let mut state = LogState { next_seq: 1, overflow: VersionVector::new(), stored: None, oldest_ms: 0 };
        if let Some((bounds, next_seq)) = row.map(decode_bounds).transpose()? {
            state.stored = Some(bounds);
            state.next_seq = next_seq;
            let last = match Page::at(&*engine.view(), shard, next_seq - 1) {
                // The replica must open, so that it can reset its changelog.
                Err(StorageError::Damaged(_)) => None,
                last => last?,
            };
            state.overflow = last.map(|page| page.end.overflow).unwrap_or_default();
        }
        state.note_overflow(vector);
        Ok(state)
    }

    pub(super) fn is_stored(&self) -> bool {
        self.stored.is_some()
    }

    /// Call before `vector` is trimmed: remembers an upper bound on what trimming cuts off.
    pub(super) fn note_overflow(&mut self, vector: &VersionVector) {
        if !self.overflow.is_empty() && vector.covers(&self.overflow) {
            self.overflow = VersionVector::new();
        }
        if vector.is_full(RUNS_MAX) {
            for actor in vector.actors() {
                self.overflow.add_run(actor, 1, vector.last_of(actor));
            }
        }
    }

    fn point(&self, vector: &VersionVector) -> Point {
        Point { next_seq: self.next_seq, vector: vector.clone(), overflow: self.overflow.clone(), ..Point::default() }
    }

    /// Numbers the changes, and adds their page to `batch` if changes are stored.
    pub(super) fn append(
        &mut self,
        batch: &mut Batch,
        shard: ShardId,
        pending: PendingChanges,
        vector: &VersionVector,
    ) -> ChangeBatch {
        let PendingChanges { mut changes, dots } = pending;
        for change in &mut changes {
            change.seq = self.next_seq;
            self.next_seq += 1;
        }
        let changes = ChangeBatch { changes, dots, end: self.point(vector) };
        if !changes.changes.is_empty()
            && let Some(stored) = &mut self.stored
        {
            let key = keys::change_key(shard, self.next_seq - 1);
            let page = encode_page(&changes, stored.images);
            stored.bytes += (key.len() + page.len()) as u64;
            batch.put(ColumnFamily::Changes, key, page);
            self.put_bounds(batch, shard);
        }
        changes
    }

    /// Begins the stored changelog anew. `batch` must have deleted its pages.
    pub(super) fn reset(&mut self, batch: &mut Batch, shard: ShardId, vector: &VersionVector) {
        let oldest = self.point(vector);
        if let Some(stored) = &mut self.stored {
            stored.oldest = oldest;
            stored.bytes = 0;
        }
        self.put_bounds(batch, shard);
    }

    fn put_bounds(&self, batch: &mut Batch, shard: ShardId) {
        let key = keys::meta_key(MetaKind::ApChangelog, shard);
        let Some(stored) = &self.stored else { return batch.delete(ColumnFamily::Meta, key) };
        let mut writer = Writer::new(BOUNDS_FORMAT, 128);
        writer.u8(stored.images as u8);
        for number in [stored.oldest.next_seq, self.next_seq, stored.bytes] {
            writer.u64(number);
        }
        writer.vector(&stored.oldest.vector);
        writer.vector(&stored.oldest.overflow);
        batch.put(ColumnFamily::Meta, key, writer.finish());
    }
}

fn decode_bounds(row: Bytes) -> Result<(StoredBounds, u64), StorageError> {
    let mut reader = Reader::open("changelog bounds", row, BOUNDS_FORMAT)?;
    let number = reader.u8()?;
    let images = [ChangeImages::Keys, ChangeImages::New, ChangeImages::NewAndOld]
        .into_iter()
        .find(|images| *images as u8 == number);
    let images = images.ok_or_else(|| reader.format_error(format!("images {number}")))?;
    let oldest_seq = reader.u64()?;
    let next_seq = reader.u64()?;
    let bytes = reader.u64()?;
    if !(1..=next_seq).contains(&oldest_seq) {
        return Err(reader.format_error(format!("seqs {oldest_seq} to {next_seq}")));
    }
    let vector = reader.vector()?;
    let overflow = reader.vector()?;
    reader.end()?;
    let oldest = Point { next_seq: oldest_seq, vector, overflow, ..Point::default() };
    Ok((StoredBounds { images, oldest, bytes }, next_seq))
}

fn encode_page(batch: &ChangeBatch, images: ChangeImages) -> Bytes {
    let mut writer = Writer::new(PAGE_FORMAT, 128 + 96 * batch.changes.len());
    writer.vector(&batch.end.vector);
    writer.vector(&batch.end.overflow);
    writer.count(batch.changes.len());
    for (place, change) in batch.changes.iter().enumerate() {
        writer.u64(batch.dots.get(place).map_or(0, |dot| dot.number));
        writer.bytes(&change.clone().with_images(images).encode());
    }
    writer.finish()
}

/// A stored page whose changes are not decoded yet.
struct Page {
    end: Point,
    count: u64,
    bytes: usize,
    changes: Reader,
}

impl Page {
    fn open(key: &[u8], row: Bytes) -> Result<Self, StorageError> {
        let last_seq = keys::change_seq(key);
        let bytes = key.len() + row.len();
        let mut reader = Reader::open("changelog page", row, PAGE_FORMAT)?;
        let vector = reader.vector()?;
        let overflow = reader.vector()?;
        let count = reader.count(12)? as u64;
        if !(1..=last_seq).contains(&count) {
            return Err(reader.format_error(format!("{count} changes up to seq {last_seq}")));
        }
        let end = Point { next_seq: last_seq.saturating_add(1), vector, overflow, ..Point::default() };
        Ok(Page { end, count, bytes, changes: reader })
    }

    /// The page that holds `seq`.
    fn at(view: &dyn View, shard: ShardId, seq: u64) -> Result<Option<Self>, StorageError> {
        let row = view.cursor(ColumnFamily::Changes, keys::changes_from(shard, seq), Direction::Forward).next()?;
        row.map(|(key, row)| Page::open(&key, row)).transpose()
    }

    fn decode(mut self) -> Result<ChangeBatch, StorageError> {
        let mut batch = ChangeBatch { changes: Vec::new(), dots: Vec::new(), end: self.end };
        for seq in batch.end.next_seq - self.count..batch.end.next_seq {
            let number = self.changes.u64()?;
            let change = Change::decode(seq, self.changes.bytes()?)?;
            if number > 0 {
                let write = change.touch.as_deref().unwrap_or(&change.version);
                batch.dots.push(Dot { actor: write.actor, number });
            }
            batch.changes.push(change);
        }
        self.changes.end().map(|()| batch)
    }
}

impl ApShard {
    /// Stores changes with these images from now on; `None` deletes the changelog. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn set_changelog(&self, images: Option<ChangeImages>) -> Result<(), StorageError> {
        let mut current = self.begin_write()?;
        if current.stored.as_ref().map(|stored| stored.images) == images {
            return Ok(());
        }
        let mut log = current.clone();
        let mut batch = Batch::new();
        let shard = self.spec.shard;
        log.stored = match (log.stored.take(), images) {
            (Some(stored), Some(images)) => Some(StoredBounds { images, ..stored }),
            (None, Some(images)) => Some(StoredBounds { images, oldest: log.point(&self.vector()), bytes: 0 }),
            (_, None) => {
                let pages = keys::changes_from(shard, 0);
                batch.delete_range(ColumnFamily::Changes, pages.start, pages.end.expect("the last shard is reserved"));
                None
            }
        };
        log.put_bounds(&mut batch, shard);
        self.engine.write_consuming(batch)?;
        *current = log;
        Ok(())
    }

    /// Deletes the oldest pages: those written before `keep_from_ms`, and more until the changelog fits into
    /// `bytes_max`. A bounded number per call. May wait for the disk.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn trim_changelog(&self, keep_from_ms: u64, bytes_max: u64) -> Result<TrimResult, StorageError> {
        let before = self.begin_write()?.clone();
        let mut trimmed = TrimResult::default();
        let is_due =
            |stored: &StoredBounds| stored.bytes > bytes_max || stored.bytes > 0 && before.oldest_ms < keep_from_ms;
        let Some(stored) = before.stored.as_ref().filter(|stored| is_due(stored)) else { return Ok(trimmed) };
        let shard = self.spec.shard;
        let mut batch = Batch::new();
        let mut oldest = stored.oldest.clone();
        let mut oldest_ms = 0;
        let mut cursor =
            self.view()?.cursor(ColumnFamily::Changes, keys::changes_from(shard, oldest.next_seq), Direction::Forward);
        while let Some((key, row)) = cursor.next()? {
            let page = Page::open(&key, row)?;
            let bytes = page.bytes as u64;
            let page = page.decode()?;
            let time_ms = page.changes.iter().map(|change| change.time_ms).max().unwrap_or_default();
            if time_ms >= keep_from_ms && stored.bytes.saturating_sub(trimmed.bytes) <= bytes_max {
                oldest_ms = time_ms;
                break;
            }
            if batch.edits().len() == TRIMMED_PAGES_MAX {
                trimmed.more = true;
                break;
            }
            trimmed.changes += page.changes.len() as u64;
            trimmed.bytes += bytes;
            oldest = page.end;
            batch.delete(ColumnFamily::Changes, key);
        }
        let mut current = self.begin_write()?;
        let mut log = LogState { oldest_ms, ..current.clone() };
        // The changelog may have been dropped or trimmed meanwhile.
        let Some(now) = log.stored.as_mut().filter(|now| now.oldest == stored.oldest) else {
            return Ok(TrimResult::default());
        };
        now.oldest = oldest;
        now.bytes = now.bytes.saturating_sub(trimmed.bytes);
        log.put_bounds(&mut batch, shard);
        self.engine.write_consuming(batch)?;
        *current = log;
        Ok(trimmed)
    }

    /// A view and the bounds of the changelog in it, with its next seq.
    fn stored_changelog(&self) -> Result<(Arc<dyn View>, StoredBounds, u64), SourceError> {
        let view = self.view()?;
        let row = view.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::ApChangelog, self.spec.shard))?;
        let Some((bounds, next_seq)) = row.map(decode_bounds).transpose()? else {
            let log = self.begin_write()?;
            return Err(SourceError::Truncated(log.point(&self.vector())));
        };
        Ok((view, bounds, next_seq))
    }
}

impl ChangeSource for ApShard {
    fn try_attach(&self) -> Option<RingReader> {
        self.ring.get().map(RingReader::at_head)
    }

    fn attach(&self, budget: &Arc<RingBudget>) -> Result<RingReader, StorageError> {
        let log = self.begin_write()?;
        Ok(self.ring.attach(budget, || log.point(&self.vector())))
    }

    fn row_snapshot(&self, range: &ScanRange, now_ms: u64) -> Result<RowSnapshot, StorageError> {
        // The first view writes the node's buffer out, so that the second is quick under the lock.
        drop(self.engine.view());
        let log = self.begin_write()?;
        let view = self.view()?;
        let keyspace = self.spec.keyspace;
        let own = self.spec.range.clone();
        let open = move |range: &ScanRange| {
            let wanted = PlacementRange { start: range.start.clone(), end: range.end.clone() };
            RowPager::over(&*view, keys::data_range(keyspace, &own.intersection(&wanted)), range, now_ms)
        };
        Ok(RowSnapshot::new(log.point(&self.vector()), range, open))
    }

    fn read_stored(&self, from_seq: u64, until_seq: u64, bytes_max: usize) -> Result<Changes, SourceError> {
        let (view, bounds, _) = self.stored_changelog()?;
        if from_seq < bounds.oldest.next_seq {
            return Err(SourceError::Truncated(bounds.oldest));
        }
        let mut cursor =
            view.cursor(ColumnFamily::Changes, keys::changes_from(self.spec.shard, from_seq), Direction::Forward);
        let end = Point { next_seq: from_seq, ..Point::default() };
        let mut read = Changes { first_seq: from_seq, batches: Vec::new(), end };
        let mut bytes = 0;
        while bytes < bytes_max.max(1) && read.end.next_seq < until_seq {
            let page = cursor.next()?.map(|(key, row)| Page::open(&key, row)).transpose()?;
            let Some(page) = page.filter(|page| page.end.next_seq - page.count <= read.end.next_seq) else {
                let found = format!("no page with seq {}", read.end.next_seq);
                return Err(StorageError::UnknownFormat { what: "changelog", found }.into());
            };
            bytes += page.bytes;
            read.end = page.end.clone();
            read.batches.push(Arc::new(page.decode()?));
        }
        Ok(read)
    }

    fn locate(&self, _next_seq: u64, delivered: &VersionVector) -> Result<Point, SourceError> {
        let (view, bounds, mut above) = self.stored_changelog()?;
        let mut found = bounds.oldest;
        if !delivered.covers(&found.upper_bound()) {
            return Err(SourceError::Truncated(found));
        }
        // Vectors grow with seqs: a binary search finds the last page that was delivered completely.
        while found.next_seq < above {
            let Some(page) = Page::at(&*view, self.spec.shard, found.next_seq.midpoint(above))? else { break };
            match delivered.covers(&page.end.upper_bound()) {
                true => found = page.end,
                false => above = page.end.next_seq - page.count,
            }
        }
        Ok(found)
    }

    fn current_row(&self, key: &[u8]) -> Result<Option<Entry>, StorageError> {
        self.require_own(key)?;
        let row = self.engine.get(ColumnFamily::Data, &keys::data_key(self.spec.keyspace, key))?;
        self.require_present()?;
        row.map(Entry::decode).transpose()
    }

    fn next_seq(&self) -> u64 {
        self.writer.lock().next_seq
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{changelog::tests::sample, mutate::raw_and_mutated};

    fn page() -> ChangeBatch {
        let change = sample();
        let mut vector = VersionVector::new();
        let dot = Dot { actor: change.version.actor, number: 7 };
        vector.add(dot);
        ChangeBatch { changes: vec![change], dots: vec![dot], end: Point { next_seq: 10, vector, ..Point::default() } }
    }

    fn vector_bytes() -> Vec<u8> {
        [&[0, 1][..], &[0; 16], &[0, 1], &7_u64.to_be_bytes(), &7_u64.to_be_bytes()].concat()
    }

    #[test]
    fn page_and_bounds_golden_bytes() {
        let change = sample().with_images(ChangeImages::Keys).encode();
        let no_overflow = [0, 0];
        let count_and_dot = [0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7];
        let length = (change.len() as u32).to_be_bytes();
        let expected = [&[3], &vector_bytes()[..], &no_overflow, &count_and_dot, &length, &change].concat();
        assert_eq!(encode_page(&page(), ChangeImages::Keys), expected);

        let stored = Some(StoredBounds { images: ChangeImages::New, oldest: page().end, bytes: 5 });
        let mut batch = Batch::new();
        LogState { next_seq: 12, overflow: VersionVector::new(), stored, oldest_ms: 0 }
            .put_bounds(&mut batch, ShardId(3));
        let numbers = [10_u64, 12, 5].map(u64::to_be_bytes).concat();
        let expected = Bytes::from([&[1, 2], &numbers[..], &vector_bytes(), &no_overflow].concat());
        assert_eq!(batch.get(ColumnFamily::Meta, &[10, 0, 0, 0, 0, 0, 0, 0, 3]), Some(Some(&expected)));
        assert_eq!(decode_bounds(expected).unwrap().0.oldest, page().end);
    }

    #[test]
    fn fuzz_damaged_pages_never_panic() {
        let key = keys::change_key(ShardId(3), 9);
        let sound = encode_page(&page(), ChangeImages::NewAndOld);
        assert_eq!(Page::open(&key, sound.clone()).unwrap().decode().unwrap().changes, page().changes);
        bolero::check!().with_iterations(2_000).with_max_len(200).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&sound, input) {
                let _ = (Page::open(&key, bytes.clone()).and_then(Page::decode), decode_bounds(bytes));
            }
        });
    }
}
