//! Snapshot producer: streams a whole shard at one log position to another replica.
//!
//! ```text
//!   pin a view (O(1)) ─▶ head ─▶ data rows … ─▶ undo rows … ─▶ pages … ─▶ replicated meta rows …
//!                     ─▶ unacknowledged changelog pages … ─▶ end, with totals
//! ```
//!
//! **Invariant.** The position is read from the same view as the rows, so head and rows match. At most one chunk is in
//! memory.
//!
//! A snapshot is just a pinned view, with no file. Of the changelog it carries only what consumers need, and the
//! sender's journal batch number means nothing to the receiver. That of a sealed shard has no rows.

mod chunk;
#[cfg(test)]
mod corruption_tests;
mod install;
pub(crate) mod receive;

use super::{
    consumers::table_in,
    state::{AppliedState, ShardSpec, ShardState},
};
use crate::{
    consumer::first_needed_seq,
    engine::{ColumnFamily, Cursor, Direction, KeyRange, View},
    error::StorageError,
    keys, planted,
};
use bytes::Bytes;
use chunk::{Head, RowsWriter, Totals};
use std::{collections::VecDeque, sync::Arc};

/// The most bytes preallocated for a chunk; a larger one grows.
const CHUNK_CAPACITY_MAX: usize = 1 << 20;

/// A pinned view of a whole shard, to be sent to another replica. Cheap to create, but it keeps old data alive.
pub struct ShardSnapshot {
    spec: ShardSpec,
    view: Arc<dyn View>,
    head: Head,
    sequence: u64,
    /// The range being read.
    cursor: Option<(ColumnFamily, Box<dyn Cursor>)>,
    /// The ranges after it.
    ranges: VecDeque<(ColumnFamily, KeyRange)>,
    /// A row that did not fit into the last chunk.
    peeked: Option<(ColumnFamily, Bytes, Bytes)>,
    totals: Totals,
    is_ended: bool,
}

impl ShardSnapshot {
    pub(super) fn over(view: Arc<dyn View>, spec: ShardSpec) -> Result<Self, StorageError> {
        let state = ShardState::in_view(&*view, spec)?;
        let range = state.range().cloned();
        let mut applied = state.applied;
        if planted!("snapshot-one-off")
            && let Some(position) = &mut applied.position
        {
            position.index = position.index.saturating_sub(1);
        }
        let mut ranges: VecDeque<_> = keys::snapshot_ranges(spec, range.as_ref()).collect();
        if planted!("history-not-in-snapshot") {
            ranges.retain(|(column, _)| *column != ColumnFamily::History);
        }
        if let Some(seq) = first_needed_seq(&table_in(&*view, spec.shard)?)
            && !planted!("snapshot-omits-backlog")
        {
            ranges.push_back((ColumnFamily::Changes, keys::changes_from(spec.shard, seq)));
        }
        Ok(ShardSnapshot {
            spec,
            view,
            sequence: 0,
            cursor: None,
            ranges,
            head: Head { applied, range },
            peeked: None,
            totals: Totals::default(),
            is_ended: false,
        })
    }

    /// The snapshot's applied position.
    #[must_use]
    pub fn applied(&self) -> &AppliedState {
        &self.head.applied
    }

    /// The next chunk (self-describing, checksummed, about `bytes_max`), or `None` after the last. May block on disk
    /// I/O.
    ///
    /// # Errors
    /// An engine error.
    pub fn next_chunk(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StorageError> {
        if self.is_ended {
            return Ok(None);
        }
        let sequence = self.sequence;
        self.sequence += 1;
        if sequence == 0 {
            return Ok(Some(chunk::encode_head(self.spec, sequence, &self.head)));
        }
        let Some((column, key, value)) = self.next_row()? else {
            self.is_ended = true;
            return Ok(Some(chunk::encode_end(self.spec, sequence, self.totals)));
        };
        let mut writer = RowsWriter::new(self.spec, sequence, column, bytes_max.min(CHUNK_CAPACITY_MAX));
        self.put(&mut writer, &key, &value);
        while let Some((next_column, key, value)) = self.next_row()? {
            if next_column != column || writer.bytes() + key.len() + value.len() > bytes_max {
                self.peeked = Some((next_column, key, value));
                break;
            }
            self.put(&mut writer, &key, &value);
        }
        self.totals.chunks += 1;
        Ok(Some(writer.finish()))
    }

    fn put(&mut self, writer: &mut RowsWriter, key: &[u8], value: &[u8]) {
        writer.put(key, value);
        self.totals.add_row(key, value);
    }

    fn next_row(&mut self) -> Result<Option<(ColumnFamily, Bytes, Bytes)>, StorageError> {
        if let Some(row) = self.peeked.take() {
            return Ok(Some(row));
        }
        loop {
            if let Some((column, cursor)) = &mut self.cursor
                && let Some((key, value)) = cursor.next()?
            {
                return Ok(Some((*column, key, value)));
            }
            let Some((column, range)) = self.ranges.pop_front() else { return Ok(None) };
            self.cursor = Some((column, self.view.cursor(column, range, Direction::Forward)));
        }
    }
}
