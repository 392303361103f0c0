//! The interface through which CP and AP shards offer their changes (change data capture).

use super::{
    ChangesError,
    ring::{Changes, RingBudget, RingReader},
};
use crate::{
    cp_shard::{Row, RowPager, ScanRange},
    entry::Entry,
    error::StorageError,
};
use kvorum_api::{LogPosition, Stamp, VersionVector};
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
}

impl RowSnapshot {
    /// `open` pages through a range of one pinned view.
    pub(crate) fn new(
        point: Point,
        range: &ScanRange,
        open: impl Fn(&ScanRange) -> RowPager + Send + Sync + 'static,
    ) -> Self {
        RowSnapshot { point, rows: open(range), open: Box::new(open) }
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

    /// The row of a key now. In AP this includes tombstones and expired rows.
    fn current_row(&self, key: &[u8]) -> Result<Option<Entry>, StorageError>;

    /// A seq above every change whose row could be read before this call.
    fn next_seq(&self) -> u64;
}
