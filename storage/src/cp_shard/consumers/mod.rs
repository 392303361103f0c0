//! The published consumer table of a CP shard, and what the leader asks of it.
//!
//! **Invariant.** The table is published after its batch is written and before the batch's position, so a task that
//! wakes at a position sees its table.

mod limit;
#[cfg(test)]
mod proptests;
mod read;

use super::CpShard;
use crate::{
    changelog::ChangesError,
    codec::consumer::decode_table,
    consumer::{
        Backlog, ConsumerAction, ConsumerBatch, ConsumerCommand, ConsumerPosition, ConsumerRead, ConsumerRow,
        ConsumerTable, FullPolicy,
    },
    engine::{ColumnFamily, View},
    error::StorageError,
    keys::{self, MetaKind},
};
use bytes::Bytes;
use kvorum_api::{ShardId, Sharding};
use limit::BacklogLimit;
use parking_lot::{Mutex, RwLock};
use read::BatchBuilder;
use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// How many of the newest changelog pages can be read without a view.
const RECENT_PAGES_MAX: usize = 1_024;

/// What a replica keeps in memory for its consumers.
#[derive(Default)]
pub(super) struct Consumers {
    has_rows: AtomicBool,
    table: RwLock<Arc<ConsumerTable>>,
    /// The last seqs of the newest pages, which are their keys. Ascending, but with a gap after a snapshot install.
    page_ends: Mutex<VecDeque<u64>>,
    limit: BacklogLimit,
}

/// The table while a batch is applied.
#[derive(Default)]
pub(super) struct ConsumerWriter {
    pub(super) table: Arc<ConsumerTable>,
    /// The last seqs of the batch's pages.
    pub(super) page_ends: Vec<u64>,
}

impl Consumers {
    /// `None` if the table is empty.
    #[inline]
    pub(super) fn writer(&self) -> Option<Box<ConsumerWriter>> {
        if !self.has_rows.load(Ordering::SeqCst) {
            return None;
        }
        Some(Box::new(ConsumerWriter { table: self.table.read().clone(), page_ends: Vec::new() }))
    }

    pub(super) fn publish(&self, writer: ConsumerWriter) {
        let has_rows = !writer.table.is_empty();
        *self.table.write() = writer.table;
        self.has_rows.store(has_rows, Ordering::SeqCst);
        let mut page_ends = self.page_ends.lock();
        if !has_rows {
            *page_ends = VecDeque::new();
            return;
        }
        page_ends.extend(writer.page_ends);
        let excess = page_ends.len().saturating_sub(RECENT_PAGES_MAX);
        page_ends.drain(..excess);
    }

    pub(super) fn load(&self, view: &dyn View, shard: ShardId) -> Result<(), StorageError> {
        self.publish(ConsumerWriter { table: Arc::new(table_in(view, shard)?), page_ends: Vec::new() });
        Ok(())
    }
}

/// Reads a shard's table from a view.
pub(super) fn table_in(view: &dyn View, shard: ShardId) -> Result<ConsumerTable, StorageError> {
    match view.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::Consumers, shard))? {
        Some(record) => decode_table(record),
        None => Ok(ConsumerTable::new()),
    }
}

impl CpShard {
    /// The consumer table as of the last applied entry. No I/O.
    #[must_use]
    pub fn consumers(&self) -> Arc<ConsumerTable> {
        self.consumers.table.read().clone()
    }

    /// Whether the consumer table has a row. One atomic load.
    #[must_use]
    pub fn has_consumers(&self) -> bool {
        self.consumers.has_rows.load(Ordering::SeqCst)
    }

    /// Whether a read from `position` would advance. No I/O.
    #[must_use]
    pub fn has_backlog(&self, position: &ConsumerPosition) -> bool {
        let state = self.state.read();
        position.next_seq < state.change_next_seq || position.scan.is_some() && state.sealed.is_none()
    }

    /// Whether the shard has split, and the consumer has acknowledged all changes of it and of its ancestors. No I/O.
    #[must_use]
    pub fn is_drained(&self, row: &ConsumerRow) -> bool {
        self.sealed().is_some() && row.lost.is_none() && !row.waits_for_parent && !self.has_backlog(&row.position)
    }

    /// The batch that follows `read.from`. The caller checks that the consumer's row allows delivery. May block on disk
    /// I/O.
    ///
    /// # Errors
    /// [`ChangesError::Truncated`] if this replica lacks the first change, an engine error, or `Installing`.
    pub fn read_for_consumer(&self, read: &ConsumerRead) -> Result<ConsumerBatch, ChangesError> {
        BatchBuilder::new(self, read).fill()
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

    /// Finds out which positions have more than `bytes_max` of changelog after them. Call it after trimming: it reads
    /// the pages that are over the limit. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
    pub fn measure_backlogs(&self, bytes_max: u64) -> Result<(), StorageError> {
        self.consumers.limit.measure(self, bytes_max)
    }

    /// The `MarkLost` commands for the consumers that are over the measured limit and do not refuse writes, and for
    /// those whose next change this replica lacks. No I/O.
    #[must_use]
    pub fn consumers_to_lose(&self) -> Vec<ConsumerCommand> {
        // The table of an older snapshot lacks acknowledgements.
        self.unless_installing(|| Ok(self.losses_in_table())).unwrap_or_default()
    }

    fn losses_in_table(&self) -> Vec<ConsumerCommand> {
        // Before the table is read: trimming may follow an acknowledgement that an older table lacks.
        let oldest_seq = self.state.read().change_oldest_seq;
        let mut commands = Vec::new();
        for (id, row) in self.consumers.table.read().iter() {
            if let Some(cause) = self.consumers.limit.loss_cause(row, oldest_seq) {
                commands.push(ConsumerCommand { id: *id, run: row.run, action: ConsumerAction::MarkLost(cause) });
            }
        }
        commands
    }

    /// The id of a consumer that is over the measured limit and refuses writes. One atomic load if the changelog fits.
    #[inline]
    #[must_use]
    pub fn refusing_consumer(&self) -> Option<u64> {
        let limit = &self.consumers.limit;
        if limit.all_fit() {
            return None;
        }
        let table = self.consumers.table.read();
        let (id, _) = table.iter().find(|(_, row)| row.when_full == FullPolicy::Refuse && limit.is_exceeded_by(row))?;
        Some(*id)
    }
}
