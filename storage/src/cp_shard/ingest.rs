//! Ingestion: a replica writes a sorted run of rows as a table file, without lookups, memtables or compaction.
//!
//! ```text
//!   no row in the run's range? ─▶ flush, if needed ─▶ apply ─┬─ rows ─▶ table file, durable at once
//!                                                            └─ the rest of the batch, with the position ─▶ buffer
//! ```
//!
//! Each replica decides for itself, since a run has the same effect if it goes through the write buffer.
//!
//! The file is durable before the position is. After a crash, and on a replica that installs a snapshot from that time,
//! the log is therefore replayed against rows that are ahead of it. The run itself takes its own rows for absent.
//!
//! **Invariant.** No entry between the flushed position and an ingested run reads a key of that run.

use super::{CpShard, LogPayload, LoggedEntry, ShardState};
use crate::{
    backup::{BackupCommand, Run},
    command::Command,
    engine::{Batch, ColumnFamily, Direction, Edit, Engine},
    error::StorageError,
    keys, planted,
};
use bytes::Bytes;
use kvorum_api::PlacementRange;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// With more keys than this, the next ingestion flushes instead of looking among them.
const READ_KEYS_MAX: usize = 8_192;

/// The keys that the entries since the shard's last flush for an ingestion have read; `None` if those may be any.
///
/// This saves most flushes while a conversion copies changes between its runs. Each flush makes a small file in every
/// column family, for all shards of the node.
#[derive(Default)]
pub(super) struct UnflushedReads(Mutex<Option<Box<ReadKeys>>>);

/// It is boxed, because few shards have it.
#[derive(Default)]
struct ReadKeys(BTreeSet<Bytes>);

impl UnflushedReads {
    /// Adds the reads of entries that are about to be written.
    #[inline]
    pub(super) fn add(&self, entries: &[LoggedEntry]) {
        let mut unflushed = self.0.lock();
        if let Some(keys) = unflushed.take() {
            *unflushed = with_reads_of(entries, keys);
        }
    }

    fn may_be_in(&self, range: &PlacementRange) -> bool {
        match &*self.0.lock() {
            Some(keys) => keys.0.range::<Bytes, _>(&range.start..).next().is_some_and(|key| range.contains(key)),
            None => true,
        }
    }
}

fn with_reads_of(entries: &[LoggedEntry], mut keys: Box<ReadKeys>) -> Option<Box<ReadKeys>> {
    for entry in entries {
        let LogPayload::Commands(proposal) = &entry.payload else { continue };
        for command in &proposal.commands {
            let Command::Backup(command) = command else { return None };
            let (rows, pages) = match &**command {
                BackupCommand::Copy { batch } => (&batch.rows[..], &batch.pages[..]),
                BackupCommand::LoadPages { pages } => (&[][..], &pages[..]),
                // Each key of a load has a row afterwards. A later run can have it only after an entry has deleted
                // that row, which counts as a read.
                BackupCommand::Ingest { .. } | BackupCommand::Load { .. } => continue,
                BackupCommand::Barrier | BackupCommand::Fence { .. } => continue,
            };
            for key in rows.iter().map(|row| &row.key).chain(pages.iter().map(|page| &page.key)) {
                // A slice would keep its whole log entry in memory.
                keys.0.insert(Bytes::copy_from_slice(key));
            }
        }
    }
    Some(keys).filter(|keys| keys.0.len() <= READ_KEYS_MAX)
}

impl CpShard {
    /// Whether the run of the next entry is to be ingested. The caller holds the writer lock, and has written every
    /// earlier entry.
    pub(super) fn prepare_ingestion(&self, state: &ShardState, run: &Run) -> Result<bool, StorageError> {
        let [first, .., last] = &run.rows[..] else { return Ok(false) };
        let bytes = run.rows.iter().map(|row| row.key.len() + row.entry.encoded_bytes()).sum();
        // A replay could not tell which rows the count of a bounded shard's bytes lacks.
        if state.usage.is_some()
            || !self.engine.is_worth_ingesting(bytes)
            || !run.rows.is_sorted_by(|row, next| row.key < next.key)
        {
            return Ok(false);
        }
        let range = PlacementRange { start: first.key.clone(), end: Some([&last.key[..], &[0]].concat().into()) };
        let rows = keys::data_range(self.spec.keyspace, &range);
        // After an error the rows are looked up, which fails only if they are unreadable themselves.
        if !matches!(self.engine.view().cursor(ColumnFamily::Data, rows, Direction::Forward).next(), Ok(None)) {
            return Ok(false);
        }
        if self.unflushed_reads.may_be_in(&range) && !planted!("ingest-without-flush") {
            // Shards begin together, and the flush of one serves the others.
            if self.flushed()?.position != state.applied.position {
                self.engine.flush()?;
            }
            *self.unflushed_reads.0.lock() = Some(Box::default());
        }
        Ok(true)
    }
}

/// Writes the batch of one run: first its rows as a table file, and then the rest.
pub(super) fn write_run(engine: &dyn Engine, batch: Batch) -> Result<(), StorageError> {
    let mut rows = Vec::with_capacity(batch.edits().len());
    let mut others = Vec::new();
    for edit in batch.edits() {
        match edit {
            Edit::Put(ColumnFamily::Data, key, value) => rows.push((key, value)),
            other => others.push(other.clone()),
        }
    }
    // A run that was refused has no rows.
    if !rows.is_empty() && engine.ingest_run(&rows)? { engine.write_edits(&others) } else { engine.write(&batch) }
}
