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
    codec::consumer::decode_table,
    consumer::{ConsumerPosition, ConsumerRow, ConsumerTable},
    engine::{ColumnFamily, View},
    error::StorageError,
    keys::{self, MetaKind},
};
use kvorum_api::ShardId;
use limit::BacklogLimit;
use parking_lot::{Mutex, RwLock};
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
}
