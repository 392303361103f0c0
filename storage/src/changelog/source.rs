//! The interface through which CP and AP shards offer their changes (change data capture).

use super::{
    ChangesError,
    ring::{Changes, RingBudget, RingReader},
};
use crate::{
    codec::pages::decode_page,
    cp_shard::{Row, RowPager, ScanRange},
    engine::{ColumnFamily, Direction, View},
    entry::Entry,
    error::StorageError,
    keys::pages::{Generation, page_id},
    pages::PageRead,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, LogPosition, Stamp, VersionVector, collection::PageId};
use std::sync::Arc;

/// A replica's position between two batches of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Point {
    /// The seq of the next change. In CP it is the same on every replica. In AP it is local to one replica and one run
    /// of its process.
    pub next_seq: u64,
    /// CP: the applied log position. Unknown for changes read from the stored changelog.
    pub position: Option<LogPosition>,
    /// CP: the logged time, at which expired rows are hidden.
    pub time_ms: u64,
    /// CP: the shard's last stamp, which no undo row so far exceeds. 0 for changes read from the stored changelog.
    pub last_stamp: Stamp,
    /// CP: the oldest stamp that can be read; `None` if the shard records no history.
    pub floor: Option<Stamp>,
    /// CP: whether the shard has split, so that no change follows. Unknown for changes read from the stored changelog.
    pub is_sealed: bool,
    /// AP: the writes that the rows cover.
    pub vector: VersionVector,
    /// AP: an upper bound on writes that are in the rows but were cut from `vector` to bound its size. Usually empty.
    pub overflow: VersionVector,
}

impl Point {
    /// AP: covers every write that the rows may show.
    #[must_use]
    pub fn upper_bound(&self) -> VersionVector {
        let mut bound = self.vector.clone();
        if !self.overflow.is_empty() {
            bound.join(&self.overflow);
        }
        bound
    }
}

/// Why stored changes cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// They were trimmed; the changelog starts at this point.
    #[error("the changelog no longer reaches back that far")]
    Truncated(Point),
    /// The storage's own.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<ChangesError> for SourceError {
    fn from(error: ChangesError) -> Self {
        match error {
            ChangesError::Truncated { oldest } => {
                SourceError::Truncated(Point { next_seq: oldest, ..Point::default() })
            }
            ChangesError::Storage(error) => SourceError::Storage(error),
        }
    }
}

/// The live rows of a shard at one point.
pub struct RowSnapshot {
    /// The point; the changes that follow start at its seq.
    pub point: Point,
    rows: RowPager,
    open: Box<dyn Fn(&ScanRange) -> RowPager + Send + Sync>,
    /// CP: the view of the rows, and their keyspace.
    page_source: Option<(Arc<dyn View>, KeyspaceId)>,
}

impl RowSnapshot {
    /// `open` pages through a range of one pinned view.
    pub(crate) fn new(
        point: Point,
        range: &ScanRange,
        open: impl Fn(&ScanRange) -> RowPager + Send + Sync + 'static,
    ) -> Self {
        RowSnapshot { point, rows: open(range), open: Box::new(open), page_source: None }
    }

    /// Lets [`RowSnapshot::pages`] read from the view of the rows.
    pub(crate) fn with_pages(self, view: Arc<dyn View>, keyspace: KeyspaceId) -> Self {
        RowSnapshot { page_source: Some((view, keyspace)), ..self }
    }

    /// Until the next seek, also returns large collections that have expired but are still stored. A transaction that
    /// was prepared before the expiry may yet keep their pages.
    pub fn keep_expired_roots(&mut self) {
        self.rows.keeps_expired_roots = true;
    }

    /// The pages of one of its rows with ids from `from` on, ascending: at least one unless at the end, then up to
    /// `bytes_max`. May wait for the disk.
    ///
    /// # Errors
    /// The engine's.
    pub fn pages(
        &self,
        key: &[u8],
        generation: u64,
        from: PageId,
        bytes_max: usize,
    ) -> Result<Vec<(PageId, Bytes)>, StorageError> {
        let Some((view, keyspace)) = &self.page_source else { return Ok(Vec::new()) };
        let range = Generation { keyspace: *keyspace, key, number: generation }.pages_from(from);
        let mut cursor = view.cursor(ColumnFamily::Locks, range, Direction::Forward);
        let mut pages = Vec::new();
        let mut bytes = 0;
        while let Some((page_key, value)) = cursor.next()? {
            let page = decode_page(value)?;
            bytes += page.len();
            if bytes > bytes_max && !pages.is_empty() {
                break;
            }
            pages.push((page_id(&page_key), page));
        }
        Ok(pages)
    }

    /// Continues with the rows of another range, at the same point. May wait for the disk.
    pub fn seek(&mut self, range: &ScanRange) {
        self.rows = (self.open)(range);
    }

    /// The next rows: at least one unless at the end, then up to the limits. May wait for the disk.
    ///
    /// # Errors
    /// The engine's.
    pub fn next(&mut self, bytes_max: usize, rows_max: usize) -> Result<Vec<Row>, StorageError> {
        self.rows.next(bytes_max, rows_max)
    }
}

/// A shard as a source of changes. Every method but [`ChangeSource::try_attach`] may wait for the disk, and fails with
/// the engine's errors or `Installing`.
pub trait ChangeSource: Send + Sync {
    /// A reader at the head of the ring, if the ring exists already.
    fn try_attach(&self) -> Option<RingReader>;

    /// A reader at the head of the ring, which is created if needed.
    fn attach(&self, budget: &Arc<RingBudget>) -> Result<RingReader, StorageError>;

    /// The rows of a range. AP leaves out those expired at `now_ms`; CP goes by its logged time.
    fn row_snapshot(&self, range: &ScanRange, now_ms: u64) -> Result<RowSnapshot, StorageError>;

    /// Stored changes from `from_seq` on, about `bytes_max` of them, with the images that the keyspace keeps.
    /// `until_seq` is a batch boundary above `from_seq`, at or below the head.
    fn read_stored(&self, from_seq: u64, until_seq: u64, bytes_max: usize) -> Result<Changes, SourceError>;

    /// Where a subscriber that has everything in `delivered` (AP) or below `next_seq` (CP) continues.
    fn locate(&self, next_seq: u64, delivered: &VersionVector) -> Result<Point, SourceError>;

    /// The row of a key now. In AP this includes tombstones and expired rows. A shard that has split returns what its
    /// child has stored on this node, so the caller must compare versions.
    fn current_row(&self, key: &[u8]) -> Result<Option<Entry>, StorageError>;

    /// The pages of a collection now. Only a CP shard has any.
    fn read_pages(&self, read: &PageRead) -> Result<Vec<Option<Bytes>>, StorageError> {
        read.answer(|_| Ok(None))
    }

    /// A seq above every change whose row could be read before this call.
    fn next_seq(&self) -> u64;
}
