//! Scans of a CP shard: rows in placement order, from one engine snapshot.
//!
//! **Invariant.** All rows are from one log position and inside the shard's own range. At most one page of them is in
//! memory.
//!
//! There is no deadline: a scan pins old data, and its holder must end it.

use super::state::{AppliedState, ShardSpec, ShardState};
use crate::{
    engine::{ColumnFamily, Cursor, Direction, KeyRange, View},
    entry::Entry,
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::{LogPosition, MergeRule, PlacementRange};

/// The bounds and options of a scan, in placement keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanRange {
    /// First key, inclusive; empty = from the first.
    pub start: Bytes,
    /// End key, exclusive; `None` = to the last.
    pub end: Option<Bytes>,
    /// Whether to scan in descending order.
    pub reverse: bool,
    /// Whether to leave the values out: entries then carry an empty one, and keep their descriptors.
    pub keys_only: bool,
}

/// One row of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// Its placement key.
    pub key: Bytes,
    pub entry: Entry,
}

impl Row {
    /// Size of key, value and descriptor.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.entry.value_bytes()
    }
}

/// A scan over one engine snapshot.
pub struct Scan {
    rows: RowPager,
    applied: AppliedState,
    change_next_seq: u64,
}

impl Scan {
    pub(crate) fn over(view: &dyn View, spec: ShardSpec, state: &ShardState, range: &ScanRange) -> Self {
        let requested = PlacementRange { start: range.start.clone(), end: range.end.clone() };
        let bounds = match state.range() {
            Some(own) => keys::data_range(spec.keyspace, &own.intersection(&requested)),
            None => KeyRange::new([], Some([])),
        };
        Scan {
            rows: RowPager::over(view, bounds, range, state.logged_time_ms),
            applied: state.applied.clone(),
            change_next_seq: state.change_next_seq,
        }
    }

    pub(super) fn into_rows(self) -> RowPager {
        self.rows
    }

    /// The applied position of the scanned snapshot.
    #[must_use]
    pub fn position(&self) -> Option<LogPosition> {
        self.applied.position
    }

    /// The seq of the first change that these rows do not include. Continue from it with
    /// [`CpShard::changes`](super::CpShard::changes).
    #[must_use]
    pub fn change_next_seq(&self) -> u64 {
        self.change_next_seq
    }

    /// The next rows, up to `bytes_max` and `rows_max` but at least one; empty at the end. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error.
    pub fn next(&mut self, bytes_max: usize, rows_max: usize) -> Result<Vec<Row>, StorageError> {
        self.rows.next(bytes_max, rows_max)
    }
}

/// Pages through the live rows of a view.
pub(crate) struct RowPager {
    cursor: Box<dyn Cursor>,
    time_ms: u64,
    keys_only: bool,
    pub(crate) keeps_expired_roots: bool,
    /// A row that did not fit into the last page.
    peeked: Option<Row>,
}

impl RowPager {
    /// The rows within `bounds` that are live at `time_ms`, with the options of `range`.
    pub(crate) fn over(view: &dyn View, bounds: KeyRange, range: &ScanRange, time_ms: u64) -> Self {
        let direction = if range.reverse { Direction::Reverse } else { Direction::Forward };
        let cursor = view.cursor(ColumnFamily::Data, bounds, direction);
        RowPager { cursor, time_ms, keys_only: range.keys_only, keeps_expired_roots: false, peeked: None }
    }

    /// As [`Scan::next`].
    pub(crate) fn next(&mut self, bytes_max: usize, rows_max: usize) -> Result<Vec<Row>, StorageError> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        while rows.is_empty() || rows.len() < rows_max {
            let Some(row) = self.next_row()? else { break };
            bytes += row.bytes();
            if bytes > bytes_max && !rows.is_empty() {
                self.peeked = Some(row);
                break;
            }
            rows.push(row);
        }
        Ok(rows)
    }

    fn next_row(&mut self) -> Result<Option<Row>, StorageError> {
        if let Some(row) = self.peeked.take() {
            return Ok(Some(row));
        }
        while let Some((key, value)) = self.cursor.next()? {
            let mut entry = Entry::decode(value)?;
            if entry.is_deleted()
                || entry.is_expired_at(self.time_ms) && !(self.keeps_expired_roots && entry.paging().is_some())
            {
                continue;
            }
            if self.keys_only {
                entry.value = Some(Bytes::new());
                entry.rule = MergeRule::Lww;
            }
            return Ok(Some(Row { key: keys::placement_key(&key), entry }));
        }
        Ok(None)
    }
}
