//! Reads a consumer's next batch: changes, and then rows of its scan.
//!
//! A view writes the node's buffer back, so a consumer that keeps up reads the newest pages by their keys instead.
//!
//! **Invariant.** Rows come from the view whose last change precedes them. So a row is never older than an event before
//! it, nor newer than a change after it.

use crate::{
    changelog::{Change, ChangeKind, ChangesError, page::PageReader},
    consumer::{ConsumerBatch, ConsumerRead, OLDEST_SEQ},
    cp_shard::{CpShard, Scan, ScanRange, ShardState},
    engine::{ColumnFamily, Direction, View},
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::PlacementRange;

/// A batch ends after passing over this many changes and rows that the consumer does not want.
const SKIPPED_MAX: usize = 16_384;

/// A batch ends after passing over this many bytes.
const SKIPPED_BYTES_MAX: usize = 8 << 20;

/// A batch being filled.
pub(crate) struct BatchBuilder<'a> {
    shard: &'a CpShard,
    read: &'a ConsumerRead,
    batch: ConsumerBatch,
    bytes: usize,
    skipped: usize,
    skipped_bytes: usize,
    is_full: bool,
    /// The seq of a wanted put that the changelog has without its value.
    without_value: Option<u64>,
}

impl<'a> BatchBuilder<'a> {
    pub(crate) fn new(shard: &'a CpShard, read: &'a ConsumerRead) -> Self {
        let batch = ConsumerBatch { end: read.from.clone(), ..ConsumerBatch::default() };
        BatchBuilder { shard, read, batch, bytes: 0, skipped: 0, skipped_bytes: 0, is_full: false, without_value: None }
    }

    pub(crate) fn fill(mut self) -> Result<ConsumerBatch, ChangesError> {
        self.read_events()?;
        match self.without_value {
            Some(seq) => Err(ChangesError::Truncated { oldest: seq + 1 }),
            None => Ok(self.batch),
        }
    }

    fn read_events(&mut self) -> Result<(), ChangesError> {
        let BatchBuilder { shard, read, .. } = *self;
        if read.from.scan.is_none() || shard.sealed().is_some() {
            let is_at_end = shard.has_no_change_from(read.from.next_seq);
            if is_at_end || shard.unless_installing(|| self.read_recent_pages())? {
                return Ok(());
            }
        }
        let (view, state) = shard.pinned()?;
        if read.from.next_seq == OLDEST_SEQ {
            self.batch.end.next_seq = state.change_oldest_seq;
        }
        if self.batch.end.next_seq < state.change_oldest_seq {
            return Err(ChangesError::Truncated { oldest: state.change_oldest_seq });
        }
        self.read_stored_pages(&*view)?;
        if self.batch.end.next_seq == state.change_next_seq && state.range().is_some() {
            self.read_scan_page(&*view, &state)?;
        }
        Ok(())
    }

    /// Returns whether the newest pages had the first change.
    fn read_recent_pages(&mut self) -> Result<bool, StorageError> {
        let from_seq = self.batch.end.next_seq;
        while !self.is_full {
            let page_ends = self.shard.consumers.page_ends.lock();
            let at = page_ends.partition_point(|end| *end < self.batch.end.next_seq);
            let Some(last_seq) = page_ends.get(at).copied() else { break };
            drop(page_ends);
            let key = keys::change_key(self.shard.spec.shard, last_seq);
            let Some(row) = self.shard.engine.get(ColumnFamily::Changes, &key)? else { break };
            let page = PageReader::open(last_seq, row)?;
            if page.next_seq() > self.batch.end.next_seq {
                break;
            }
            self.add_page(page)?;
        }
        Ok(self.batch.end.next_seq > from_seq)
    }

    fn read_stored_pages(&mut self, view: &dyn View) -> Result<(), StorageError> {
        let range = keys::changes_from(self.shard.spec.shard, self.batch.end.next_seq);
        let mut cursor = view.cursor(ColumnFamily::Changes, range, Direction::Forward);
        while !self.is_full
            && let Some((key, row)) = cursor.next()?
        {
            let page = PageReader::open(keys::change_seq(&key), row)?;
            let expected = self.batch.end.next_seq;
            if page.next_seq() > expected {
                let found = format!("seq {} where {expected} was expected", page.next_seq());
                return Err(StorageError::UnknownFormat { what: "changelog", found });
            }
            self.add_page(page)?;
        }
        Ok(())
    }

    fn read_scan_page(&mut self, view: &dyn View, state: &ShardState) -> Result<(), StorageError> {
        let read = self.read;
        let Some(start) = &read.from.scan else { return Ok(()) };
        let mut range = ScanRange { start: start.clone(), ..ScanRange::default() };
        if let Some(placed) = read.sharding.ordered_range(&PlacementRange::of_prefix(&read.prefix)) {
            range.start = range.start.max(placed.start);
            range.end = placed.end;
        }
        let mut scan = Scan::over(view, self.shard.spec, state, &range);
        while let Some(row) = scan.next(usize::MAX, 1)?.pop() {
            let is_wanted = self.has_prefix(&row.key);
            if !self.admit(is_wanted, row.bytes()) {
                self.batch.end.scan = Some(row.key);
                return Ok(());
            }
            if is_wanted {
                self.batch.rows.push(row);
            }
        }
        self.batch.end.scan = None;
        Ok(())
    }

    fn has_prefix(&self, key: &Bytes) -> bool {
        self.read.prefix.is_empty() || self.read.sharding.key(key).starts_with(&self.read.prefix)
    }

    /// Counts the next change or row, or returns `false` if the batch must end before it.
    fn admit(&mut self, is_wanted: bool, bytes: usize) -> bool {
        if is_wanted {
            let events = self.batch.changes.len() + self.batch.rows.len();
            self.bytes += bytes;
            self.is_full |= events > 0 && (events >= self.read.events_max || self.bytes > self.read.bytes_max);
        } else {
            self.is_full |= self.skipped >= SKIPPED_MAX || self.skipped_bytes >= SKIPPED_BYTES_MAX;
            self.skipped += 1;
            self.skipped_bytes += bytes;
        }
        !self.is_full
    }

    /// Adds the changes of a page that starts at or before the batch's end.
    fn add_page(&mut self, mut page: PageReader) -> Result<(), StorageError> {
        while let Some((seq, encoded)) = page.next()? {
            if seq < self.batch.end.next_seq {
                continue;
            }
            let bytes = encoded.len();
            let change = Change::decode(seq, encoded)?;
            let is_wanted = self.has_prefix(&change.key);
            // Only `Begin` reaches back to when the shard kept no values.
            if is_wanted && matches!(change.kind, ChangeKind::Insert | ChangeKind::Modify) && change.new.is_none() {
                self.without_value = Some(seq);
                self.is_full = true;
            }
            if !self.admit(is_wanted, bytes) {
                break;
            }
            if is_wanted {
                self.batch.changes.push(change);
            }
            self.batch.end.next_seq = seq + 1;
        }
        Ok(())
    }
}
