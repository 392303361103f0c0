//! Scans in the past: merges the current rows with the undo rows, in either direction.
//!
//! ```text
//!   data      a        b                 d
//!   history            b·5 b·9   c·8     d·3          at 7:  a, what b·9 replaced, what c·8 replaced, d
//! ```
//!
//! **Invariant.** A key costs a bounded number of reads however many versions it has, and so does a page however few
//! of its keys existed at the moment.

use super::PastView;
use crate::{
    codec::history::decode_undo,
    cp_shard::Row,
    engine::{ColumnFamily, Cursor, Direction, KeyRange},
    entry::Entry,
    error::StorageError,
    keys,
};
use bytes::Bytes;
use kvorum_api::PlacementRange;
use std::cmp::Ordering;

/// Undo rows of one key that are stepped over. Beyond this, seeking is cheaper.
const STEPS_MAX: usize = 8;

/// A page ends once it has read this much, whatever it has found.
const PAGE_COST_MAX: usize = 8 << 20;

/// The cost of reading a row, besides its bytes.
const ROW_COST: usize = 128;

/// A scan of a [`PastView`].
pub struct PastScan {
    cursor: PastCursor,
    keys_only: bool,
    /// A row that did not fit into the last page.
    peeked: Option<Row>,
}

impl PastScan {
    pub(super) fn new(cursor: PastCursor, keys_only: bool) -> Self {
        PastScan { cursor, keys_only, peeked: None }
    }

    /// The next rows, up to `bytes_max` and `rows_max`, though one row may exceed them; `None` at the end. A page is
    /// empty if it met only keys that did not exist at the moment. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error.
    pub fn next(&mut self, bytes_max: usize, rows_max: usize) -> Result<Option<Vec<Row>>, StorageError> {
        let time_ms = self.cursor.past.stamp.ms();
        let mut rows = Vec::from_iter(self.peeked.take());
        let mut bytes: usize = rows.iter().map(Row::bytes).sum();
        self.cursor.cost = 0;
        while rows.len() < rows_max.max(1) && self.cursor.cost < PAGE_COST_MAX {
            let Some((key, stored)) = self.cursor.next()? else {
                return Ok(if rows.is_empty() { None } else { Some(rows) });
            };
            let Some(mut entry) = stored.filter(|entry| !entry.is_expired_at(time_ms)) else { continue };
            if self.keys_only {
                entry.value = Some(Bytes::new());
            }
            let row = Row { key, entry };
            bytes += row.bytes();
            if bytes > bytes_max && !rows.is_empty() {
                self.peeked = Some(row);
                break;
            }
            rows.push(row);
        }
        Ok(Some(rows))
    }
}

/// Iterates over the keys that have a row or an undo row.
pub(crate) struct PastCursor {
    past: PastView,
    direction: Direction,
    data: Box<dyn Cursor>,
    history: Box<dyn Cursor>,
    /// The bounds of `history`.
    history_range: KeyRange,
    /// The next row of `data`, by placement key.
    next_row: Option<(Bytes, Bytes)>,
    /// The next placement key in `history`, with its first undo row above the moment.
    next_undo: Option<(Bytes, Option<Bytes>)>,
    /// The row of `history` that follows those of `next_undo`.
    peeked: Option<(Bytes, Bytes)>,
    /// What was read, in bytes and [`ROW_COST`]s.
    cost: usize,
}

impl PastCursor {
    pub(super) fn new(past: &PastView, bounds: &PlacementRange, direction: Direction) -> Self {
        let keyspace = past.spec.keyspace;
        let history_range =
            if past.has_changed() { keys::history_range(keyspace, bounds) } else { KeyRange::new([], Some([])) };
        PastCursor {
            past: past.clone(),
            direction,
            data: past.view.cursor(ColumnFamily::Data, keys::data_range(keyspace, bounds), direction),
            history: past.view.cursor(ColumnFamily::History, history_range.clone(), direction),
            history_range,
            next_row: None,
            next_undo: None,
            peeked: None,
            cost: 0,
        }
    }

    /// The next placement key, with the row that it had at the moment, even if expired.
    pub(super) fn next(&mut self) -> Result<Option<(Bytes, Option<Entry>)>, StorageError> {
        if self.next_row.is_none()
            && let Some((key, value)) = self.data.next()?
        {
            self.cost += ROW_COST + value.len();
            self.next_row = Some((keys::placement_key(&key), value));
        }
        if self.next_undo.is_none() {
            self.next_undo = self.next_in_history()?;
        }
        let order = match (&self.next_row, &self.next_undo, self.direction) {
            (Some(row), Some(undo), Direction::Forward) => row.0.cmp(&undo.0),
            (Some(row), Some(undo), Direction::Reverse) => undo.0.cmp(&row.0),
            _ => Ordering::Equal,
        };
        let row = self.next_row.take_if(|_| order.is_le());
        let undo = self.next_undo.take_if(|_| order.is_ge());
        Ok(match (row, undo) {
            (_, Some((key, Some(replaced)))) => Some((key, decode_undo(replaced)?)),
            (Some((key, current)), _) => Some((key, Some(Entry::decode(current)?))),
            (None, Some((key, None))) => Some((key, None)),
            (None, None) => None,
        })
    }

    /// Passes the undo rows of the next key.
    fn next_in_history(&mut self) -> Result<Option<(Bytes, Option<Bytes>)>, StorageError> {
        let first = match self.peeked.take() {
            Some(row) => Some(row),
            None => self.history.next()?,
        };
        let Some((mut undo_key, mut value)) = first else { return Ok(None) };
        let key =
            keys::undo_placement_key(&undo_key).expect("keys from other nodes are checked before they are stored");
        let prefix = keys::undo_prefix(&undo_key);
        let mut first_above = None;
        for _ in 0..STEPS_MAX {
            self.cost += ROW_COST + value.len();
            let is_older = first_above.is_none() || self.direction == Direction::Reverse;
            if is_older && keys::undo_stamp(&undo_key) > self.past.stamp {
                first_above = Some(value);
            }
            match self.history.next()? {
                Some(next) if next.0.starts_with(&prefix) => (undo_key, value) = next,
                other => {
                    self.peeked = other;
                    return Ok(Some((key, first_above)));
                }
            }
        }
        let versions = KeyRange::prefix(prefix);
        match self.direction {
            Direction::Forward => self.history_range.start = versions.end.expect("the prefix ends with a 1"),
            Direction::Reverse => self.history_range.end = Some(versions.start),
        }
        self.history = self.past.view.cursor(ColumnFamily::History, self.history_range.clone(), self.direction);
        let first_above = self.past.first_undo_above(&key)?;
        Ok(Some((key, first_above)))
    }
}
