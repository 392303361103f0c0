//! The scan of a backup: the rows of one pinned view, each paged collection with its pages before it.
//!
//! **Invariant.** A scan that is continued in a later view misses no page that both views have. The changes since the
//! first view name every other page.

use super::{Coverage, PAGE_BYTES, Record, is_leased};
use bytes::Bytes;
use kvorum_api::{Mode, VersionVector, collection::PageId};
use kvorum_storage::{
    Entry, StorageError,
    changelog::RowSnapshot,
    cp_shard::{Row, ScanRange},
    pages::StoredPage,
};
use std::collections::VecDeque;

const PAGE_ROWS_MAX: usize = 4_096;

/// How far an unfinished scan is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPosition {
    /// Its last placement key.
    pub key: Bytes,
    /// The generation and id of its last page, if the row of `key` is still to come.
    pub page: Option<(u64, PageId)>,
    /// What will be covered once it ends.
    pub coverage: Coverage,
}

impl ScanPosition {
    /// The rows that are still to come.
    pub(super) fn rest(&self) -> ScanRange {
        let start = match self.page {
            Some(_) => self.key.clone(),
            None => [&self.key[..], &[0]].concat().into(),
        };
        ScanRange { start, ..ScanRange::default() }
    }
}

pub(super) struct Scan {
    pub(super) position: ScanPosition,
    snapshot: RowSnapshot,
    /// Read from the snapshot, and not yet returned.
    rows: VecDeque<Row>,
    mode: Mode,
    /// What the backup has already.
    covered: Coverage,
}

impl Scan {
    pub(super) fn new(mut snapshot: RowSnapshot, position: ScanPosition, mode: Mode, covered: Coverage) -> Self {
        // A transaction that was prepared in time can still give an expired collection a longer life.
        snapshot.keep_expired_roots();
        Scan { position, snapshot, rows: VecDeque::new(), mode, covered }
    }

    /// The next records; `None` at the end. May wait for the disk.
    pub(super) fn next(&mut self) -> Result<Option<Vec<Record>>, StorageError> {
        if self.rows.is_empty() {
            self.rows = self.snapshot.next(PAGE_BYTES, PAGE_ROWS_MAX)?.into();
        }
        if self.rows.is_empty() {
            return Ok(None);
        }
        let mut records = Vec::new();
        let mut page_bytes = 0;
        while page_bytes < PAGE_BYTES {
            let Some(row) = self.rows.pop_front() else { break };
            let is_covered = self.is_covered(&row.entry);
            let pages = if is_covered { Vec::new() } else { self.next_pages(&row)? };
            self.position.key = row.key.clone();
            self.position.page = pages.last().map(|page| (page.generation, page.id));
            if !pages.is_empty() {
                for page in pages {
                    page_bytes += page.key.len() + page.bytes.len();
                    records.push(Record::Page(page, row.entry.version));
                }
                self.rows.push_front(row);
            } else if !is_leased(self.mode, &row.entry) {
                records.push(if is_covered { Record::Unchanged(row.key) } else { Record::Present(row) });
            }
        }
        Ok(Some(records))
    }

    /// Some of the row's pages that follow the position.
    fn next_pages(&self, row: &Row) -> Result<Vec<StoredPage>, StorageError> {
        let Some(generation) = row.entry.generation() else { return Ok(Vec::new()) };
        let mut from = 0;
        if let Some((last_generation, last_id)) = self.position.page
            && last_generation == generation
            && self.position.key == row.key
        {
            let Some(next) = last_id.checked_add(1) else { return Ok(Vec::new()) };
            from = next;
        }
        let pages = self.snapshot.pages(&row.key, generation, from, PAGE_BYTES)?;
        Ok(pages.into_iter().map(|(id, bytes)| StoredPage { key: row.key.clone(), generation, id, bytes }).collect())
    }

    fn is_covered(&self, entry: &Entry) -> bool {
        let Coverage { stamp, vector } = &self.covered;
        if self.mode == Mode::Cp {
            return entry.version.stamp <= *stamp;
        }
        let mut dots = VersionVector::new();
        entry.add_dots_to(&mut dots);
        !dots.is_empty() && vector.covers(&dots)
    }
}
