//! Reads a consumer's next batch: changes, and then rows of its scan.
//!
//! A view writes the node's buffer back, so a consumer that keeps up reads the newest pages by their keys instead.
//!
//! **Invariant.** Rows come from the view whose last change precedes them. So a row is never older than an event before
//! it, nor newer than a change after it.

use crate::{
    changelog::{Change, ChangeKind, ChangesError, page::PageReader},
    consumer::{Backlog, ConsumerBatch, ConsumerPosition, ConsumerRead, OLDEST_SEQ},
    cp_shard::{CpShard, Scan, ScanRange, ShardState},
    engine::{ColumnFamily, Direction, View},
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::{Sharding, prefix_end};

/// A batch ends after passing over this many changes and rows that the consumer does not want.
const SKIPPED_MAX: usize = 16_384;

/// A batch ends after passing over this many bytes.
const SKIPPED_BYTES_MAX: usize = 8 << 20;

impl CpShard {
    /// The batch that follows `read.from`. The caller checks that the consumer's row allows delivery. May block on disk
    /// I/O.
    ///
    /// # Errors
    /// [`ChangesError::Truncated`] if this replica lacks the first change, an engine error, or `Installing`.
    pub fn read_for_consumer(&self, read: &ConsumerRead) -> Result<ConsumerBatch, ChangesError> {
        let mut builder = BatchBuilder::new(read);
        if read.from.scan.is_none() || self.sealed().is_some() {
            let is_at_end = self.has_no_change_from(read.from.next_seq);
            if is_at_end || self.unless_installing(|| self.read_recent_pages(&mut builder))? {
                return Ok(builder.batch);
            }
        }
        let (view, state) = self.pinned()?;
        if read.from.next_seq == OLDEST_SEQ {
            builder.batch.end.next_seq = state.change_oldest_seq;
        }
        if builder.batch.end.next_seq < state.change_oldest_seq {
            return Err(ChangesError::Truncated { oldest: state.change_oldest_seq });
        }
        self.read_stored_pages(&*view, &mut builder)?;
        if builder.batch.end.next_seq == state.change_next_seq && state.range().is_some() {
            self.read_scan_page(&*view, &state, &mut builder)?;
        }
        Ok(builder.batch)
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

    /// Returns whether the newest pages had the first change.
    fn read_recent_pages(&self, builder: &mut BatchBuilder<'_>) -> Result<bool, StorageError> {
        let from_seq = builder.batch.end.next_seq;
        while !builder.is_full {
            let page_ends = self.consumers.page_ends.lock();
            let at = page_ends.partition_point(|end| *end < builder.batch.end.next_seq);
            let Some(last_seq) = page_ends.get(at).copied() else { break };
            drop(page_ends);
            let key = keys::change_key(self.spec.shard, last_seq);
            let Some(row) = self.engine.get(ColumnFamily::Changes, &key)? else { break };
            let page = PageReader::open(last_seq, row)?;
            if page.next_seq() > builder.batch.end.next_seq {
                break;
            }
            builder.add_page(page)?;
        }
        Ok(builder.batch.end.next_seq > from_seq)
    }

    fn read_stored_pages(&self, view: &dyn View, builder: &mut BatchBuilder<'_>) -> Result<(), StorageError> {
        let range = keys::changes_from(self.spec.shard, builder.batch.end.next_seq);
        let mut cursor = view.cursor(ColumnFamily::Changes, range, Direction::Forward);
        while !builder.is_full
            && let Some((key, row)) = cursor.next()?
        {
            let page = PageReader::open(keys::change_seq(&key), row)?;
            let expected = builder.batch.end.next_seq;
            if page.next_seq() > expected {
                let found = format!("seq {} where {expected} was expected", page.next_seq());
                return Err(StorageError::UnknownFormat { what: "changelog", found });
            }
            builder.add_page(page)?;
        }
        Ok(())
    }

    fn read_scan_page(
        &self,
        view: &dyn View,
        state: &ShardState,
        builder: &mut BatchBuilder<'_>,
    ) -> Result<(), StorageError> {
        let read = builder.read;
        let Some(start) = &read.from.scan else { return Ok(()) };
        let mut range = ScanRange { start: start.clone(), ..ScanRange::default() };
        if read.sharding == Sharding::Range {
            range.start = range.start.max(read.prefix.clone());
            range.end = prefix_end(&read.prefix).map(Bytes::from);
        }
        let mut scan = Scan::over(view, self.spec, state, &range);
        while let Some(row) = scan.next(usize::MAX, 1)?.pop() {
            let is_wanted = builder.has_prefix(&row.key);
            if !builder.admit(is_wanted, row.bytes()) {
                builder.batch.end.scan = Some(row.key);
                return Ok(());
            }
            if is_wanted {
                builder.batch.rows.push(row);
            }
        }
        builder.batch.end.scan = None;
        Ok(())
    }
}

/// A batch being filled.
struct BatchBuilder<'a> {
    read: &'a ConsumerRead,
    batch: ConsumerBatch,
    bytes: usize,
    skipped: usize,
    skipped_bytes: usize,
    is_full: bool,
}

impl<'a> BatchBuilder<'a> {
    fn new(read: &'a ConsumerRead) -> Self {
        let batch = ConsumerBatch { end: read.from.clone(), ..ConsumerBatch::default() };
        BatchBuilder { read, batch, bytes: 0, skipped: 0, skipped_bytes: 0, is_full: false }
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
            // Only `Begin` reaches back to when the shard kept no values.
            let lacks_value = matches!(change.kind, ChangeKind::Insert | ChangeKind::Modify) && change.new.is_none();
            let is_wanted = !lacks_value && self.has_prefix(&change.key);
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
