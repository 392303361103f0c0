//! The published consumer table of a CP shard, and what the leader asks of it.
//!
//! **Invariant.** The table is published after its batch is written and before the batch's position, so a task that
//! wakes at a position sees its table.

mod limit;
mod offsets;
#[cfg(test)]
mod proptests;
mod read;

pub(super) use read::BatchBuilder;

use super::{CpShard, ShardState};
use crate::{
    codec::consumer::decode_table,
    consumer::{ConsumerAction, ConsumerCommand, ConsumerTable, FullPolicy},
    engine::{ColumnFamily, View},
    error::StorageError,
    keys::{self, MetaKind},
};
use kvorum_api::ShardId;
use limit::BacklogLimit;
use offsets::ChangelogOffsets;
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
    /// `None` until a backlog is measured, so that a shard without consumers stays small.
    offsets: Mutex<Option<Box<ChangelogOffsets>>>,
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
        // A snapshot brings another changelog.
        *self.offsets.lock() = None;
        Ok(())
    }

    #[inline]
    pub(super) fn table(&self) -> Arc<ConsumerTable> {
        self.table.read().clone()
    }

    #[inline]
    pub(super) fn has_rows(&self) -> bool {
        self.has_rows.load(Ordering::SeqCst)
    }

    pub(super) fn measure_backlogs(&self, shard: &CpShard, bytes_max: u64) -> Result<(), StorageError> {
        if self.has_rows() {
            let state = shard.state();
            self.offsets.lock().get_or_insert_default().sample(&state, bytes_max);
        }
        self.limit.measure(shard, bytes_max)
    }

    pub(super) fn bytes_from(&self, seq: u64, state: &ShardState) -> u64 {
        self.offsets.lock().get_or_insert_default().bytes_from(seq, state)
    }

    pub(super) fn note_trimmed(&self, bytes: u64) {
        if let Some(offsets) = &mut *self.offsets.lock() {
            offsets.add_trimmed(bytes);
        }
    }

    /// The `MarkLost` commands that are due if the changelog begins at `oldest_seq`. The caller reads that first,
    /// because trimming may follow an acknowledgement that an older table lacks.
    pub(super) fn losses(&self, oldest_seq: u64) -> Vec<ConsumerCommand> {
        let mut commands = Vec::new();
        for (id, row) in self.table.read().iter() {
            if let Some(cause) = self.limit.loss_cause(row, oldest_seq) {
                commands.push(ConsumerCommand { id: *id, run: row.run, action: ConsumerAction::MarkLost(cause) });
            }
        }
        commands
    }

    /// The id of a consumer that is over the measured limit and refuses writes.
    #[inline]
    pub(super) fn refusing(&self) -> Option<u64> {
        let limit = &self.limit;
        if limit.all_fit() {
            return None;
        }
        let table = self.table.read();
        let (id, _) = table.iter().find(|(_, row)| row.when_full == FullPolicy::Refuse && limit.is_exceeded_by(row))?;
        Some(*id)
    }
}

/// Reads a shard's table from a view.
pub(super) fn table_in(view: &dyn View, shard: ShardId) -> Result<ConsumerTable, StorageError> {
    match view.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::Consumers, shard))? {
        Some(record) => decode_table(record),
        None => Ok(ConsumerTable::new()),
    }
}
