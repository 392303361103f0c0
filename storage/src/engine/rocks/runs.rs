//! Ingestion of runs: the sorted rows of a batch become a table file, without a memtable, a flush or a compaction.
//!
//! ```text
//!   rows ─────────▶ table file ─┬─ ingested together, durable at once
//!   their range ──▶ undo record ┘
//!   the batch's other edits, and the delete of the undo record ─▶ memtables, durable with the next flush
//! ```
//!
//! RocksDB makes an ingested file durable at once, ahead of all batches that are not flushed. So a start deletes the
//! range of every undo record that it finds. That removes exactly the run: its range had no row, and RocksDB refuses a
//! file whose range is empty only through deletes that are not flushed.
//!
//! **Invariant.** Neither a view nor the state after a crash has a run without the rest of its batch.

use super::{
    database::Database,
    error::engine_error,
    ingest::io_error,
    ingestion::{Ingestion, OnOverlap},
    layout,
    salvage::Databases,
};
use crate::{
    engine::{Batch, ColumnFamily, KeyRange},
    error::StorageError,
    planted,
};
use bytes::{Buf as _, Bytes};
use parking_lot::{RwLock, RwLockReadGuard};
use rocksdb::{DEFAULT_COLUMN_FAMILY_NAME, Options, ReadOptions, SstFileWriter, WriteBatch, properties};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
};

/// Nothing may ever merge an ingested file with another, so a stream of small runs goes through the memtables. The last
/// run of a shard is often small, and is ingested nevertheless. Its flushed file would span the empty ranges of other
/// shards, and their runs could then no longer pass level 0. So each large run allows one more small one.
const LARGE_RUN_BYTES: usize = 512 << 10;
const INITIAL_SMALL_RUNS: i64 = 32;
const RUN_BYTES_MIN: usize = 32 << 10;

/// A run stays in level 0 if a compaction spans its keys, and too many files there stall the writes of all shards.
const LEVEL_ZERO_FILES_MAX: u64 = 12;

/// Each flush, compaction and ingestion takes time for every table file of the column family.
const FILES_MAX: u64 = 16_384;
const LEVELS: usize = 7;

/// RocksDB recovers from a flush that finds the disk full, but not from every ingestion that does.
const FREE_BYTES_MIN: u64 = 256 << 20;

pub(super) struct Runs {
    /// Holds the files until they are ingested.
    directory: PathBuf,
    row_options: Options,
    undo_options: Options,
    next_id: AtomicU64,
    small_runs_left: AtomicI64,
    ingested_bytes: AtomicU64,
    /// Held exclusively from an ingestion until the rest of its batch is written.
    visibility: RwLock<()>,
}

impl Runs {
    /// Undoes the runs whose batches were not flushed.
    pub(super) fn open(databases: &Databases) -> Result<Self, StorageError> {
        let directory = databases.directory.join("runs");
        layout::remove(&directory)?;
        if !planted!("ingestion-not-undone") {
            undo(&databases.current.load())?;
        }
        Ok(Runs {
            directory,
            row_options: databases.tuning.column(ColumnFamily::Data),
            undo_options: databases.tuning.undo_column(),
            next_id: AtomicU64::new(0),
            small_runs_left: AtomicI64::new(INITIAL_SMALL_RUNS),
            ingested_bytes: AtomicU64::new(0),
            visibility: RwLock::new(()),
        })
    }

    pub(super) fn ingested_bytes(&self) -> u64 {
        self.ingested_bytes.load(Ordering::Relaxed)
    }

    /// Waits until no batch is half written. A view is taken under this guard.
    pub(super) fn between_ingestions(&self) -> RwLockReadGuard<'_, ()> {
        self.visibility.read()
    }

    pub(super) fn is_worth_ingesting(&self, databases: &Databases, bytes: usize) -> bool {
        if bytes < RUN_BYTES_MIN || bytes < LARGE_RUN_BYTES && self.small_runs_left.load(Ordering::Relaxed) <= 0 {
            return false;
        }
        let database = databases.current.load();
        let files_at = |level| {
            let column = database.handle(ColumnFamily::Data);
            let files = database.db().property_int_value_cf(column, properties::num_files_at_level(level));
            files.ok().flatten().unwrap_or(0)
        };
        files_at(0) < LEVEL_ZERO_FILES_MAX
            && (0..LEVELS).map(files_at).sum::<u64>() < FILES_MAX
            && !database.is_stalled()
            && database.damage.first.get().is_none()
            && !databases.health.is_out_of_space()
            && databases.free_bytes().is_ok_and(|free_bytes| free_bytes >= FREE_BYTES_MIN)
    }

    /// Implements [`crate::Engine::ingest_batch`].
    pub(super) fn ingest(&self, databases: &Databases, batch: &Batch) -> Result<bool, StorageError> {
        databases.health.check()?;
        let Some(rows) = batch.run() else { return Ok(false) };
        let range = KeyRange::through(rows[0].0, rows[rows.len() - 1].0);
        if !is_empty(&databases.current.load(), &range) {
            return Ok(false);
        }
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let files = RunFiles {
            undo_key: id.to_be_bytes(),
            rows: self.directory.join(format!("{id}.rows")),
            undo: self.directory.join(format!("{id}.undo")),
        };
        match self.write_files(&files, &rows, &range) {
            Ok(()) => {}
            // An ordinary write needs no space at once.
            Err(StorageError::DiskFull(_)) => return Ok(false),
            Err(error) => return Err(error),
        }
        let committed = databases.ingest_unless_copying(|database| self.commit(databases, database, &files, batch));
        if !committed.unwrap_or(Ok(false))? {
            return Ok(false);
        }
        let bytes: usize = rows.iter().map(|(key, value)| key.len() + value.len()).sum();
        self.small_runs_left.fetch_add(if bytes < LARGE_RUN_BYTES { -1 } else { 1 }, Ordering::Relaxed);
        self.ingested_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(true)
    }

    fn write_files(&self, files: &RunFiles, rows: &[(&Bytes, &Bytes)], range: &KeyRange) -> Result<(), StorageError> {
        fs::create_dir_all(&self.directory).map_err(|why| io_error("create", &self.directory, &why))?;
        write_table(&files.rows, &self.row_options, rows)?;
        write_table(&files.undo, &self.undo_options, &[(files.undo_key, encode_range(range))])
    }

    fn commit(
        &self,
        databases: &Databases,
        database: &Database,
        files: &RunFiles,
        batch: &Batch,
    ) -> Result<bool, StorageError> {
        let undo = database.undo_handle();
        let tables = [(database.handle(ColumnFamily::Data), files.rows.as_path()), (&undo, files.undo.as_path())];
        let prepared = Ingestion::prepare(database, &tables, OnOverlap::Refuse);
        // The commit and the write below would wait for the engine, and every view with them.
        if prepared.is_ok() && (database.is_stalled() || databases.health.is_out_of_space()) {
            return Ok(false);
        }
        let _no_view = self.visibility.write();
        match prepared.and_then(|prepared| prepared.commit(&databases.health)) {
            Ok(true) => {}
            // An ordinary write needs no space at once, and reads no file. It fails if the engine has failed.
            Ok(false) | Err(StorageError::DiskFull(_) | StorageError::Damaged(_)) => return Ok(false),
            Err(error) => return Err(databases.health.fail(error)),
        }
        databases.health.run(|| {
            let mut rest = database.batch_of(batch.edits().iter().filter(|edit| edit.column() != ColumnFamily::Data));
            rest.delete_cf(&undo, files.undo_key);
            database.write(rest)
        })?;
        Ok(true)
    }
}

/// The two files of one run, which are deleted unless RocksDB has taken them.
struct RunFiles {
    undo_key: [u8; 8],
    rows: PathBuf,
    undo: PathBuf,
}

impl Drop for RunFiles {
    fn drop(&mut self) {
        // The next start deletes a file that stays.
        drop(fs::remove_file(&self.rows));
        drop(fs::remove_file(&self.undo));
    }
}

/// RocksDB syncs the file as it finishes it, and its directory as it ingests it.
fn write_table(
    path: &Path,
    options: &Options,
    rows: &[(impl AsRef<[u8]>, impl AsRef<[u8]>)],
) -> Result<(), StorageError> {
    let failed = |error: rocksdb::Error| engine_error("stage", &error);
    let mut writer = SstFileWriter::create(options);
    writer.open(path).map_err(failed)?;
    for (key, value) in rows {
        writer.put(key, value).map_err(failed)?;
    }
    writer.finish().map_err(failed)
}

/// A range that cannot be read does not count as empty.
fn is_empty(database: &Database, range: &KeyRange) -> bool {
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(range.end.clone().unwrap_or_default());
    let mut rows = database.db().raw_iterator_cf_opt(database.handle(ColumnFamily::Data), options);
    rows.seek(&range.start);
    !rows.valid() && rows.status().is_ok()
}

/// The value of an undo record: the length of the start as a big-endian u32, the start, and the exclusive end.
fn encode_range(range: &KeyRange) -> Vec<u8> {
    let length = (range.start.len() as u32).to_be_bytes();
    [&length[..], &range.start, range.end.as_deref().unwrap_or_default()].concat()
}

fn decode_range(mut record: &[u8]) -> Option<(&[u8], &[u8])> {
    let length = record.try_get_u32().ok()?;
    record.split_at_checked(length as usize)
}

/// The deletes of the rows and of their records are one batch, so a crash before the next flush repeats both.
fn undo(database: &Database) -> Result<(), StorageError> {
    let failed = |error: rocksdb::Error| engine_error("open", &error);
    let undo = database.undo_handle();
    // The records are looked up, because a scan would also read those that are deleted, and fail if one is damaged.
    let mut ids = BTreeSet::new();
    for file in database.db().live_files().map_err(failed)? {
        let id_of = |key: Option<Vec<u8>>| Some(u64::from_be_bytes(key?.try_into().ok()?));
        if file.column_family_name == DEFAULT_COLUMN_FAMILY_NAME
            && let Some((first, last)) = id_of(file.start_key).zip(id_of(file.end_key))
        {
            ids.extend(first..=last);
        }
    }
    let mut batch = WriteBatch::default();
    for key in ids.into_iter().map(u64::to_be_bytes) {
        let Some(record) = database.db().get_cf(&undo, key).map_err(failed)? else { continue };
        let Some((start, end)) = decode_range(&record) else {
            return Err(StorageError::Engine("the undo record of an ingested run has no range".to_owned()));
        };
        batch.delete_range_cf(database.handle(ColumnFamily::Data), start, end);
        batch.delete_cf(&undo, key);
    }
    if batch.is_empty() { Ok(()) } else { database.write(batch) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undo_record_has_stable_bytes() {
        let record = encode_range(&KeyRange::through(b"a", b"bc"));
        assert_eq!(record, b"\0\0\0\x01abc\0");
        assert_eq!(decode_range(&record), Some((&b"a"[..], &b"bc\0"[..])));
        assert_eq!(decode_range(&record[..4]), None);
    }
}
