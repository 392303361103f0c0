//! The RocksDB engine. Its write-ahead log is disabled: the journal replaces it.
//!
//! ```text
//!   <dir>/db        RocksDB: all column families are flushed atomically
//!   <dir>/db.1      its copy during and after a salvage, until the next start
//!   <dir>/stage/7   files of stage 7: sorted, synced, with checksums; `ingest` hard-links them into db
//!   <dir>/runs/7    the same while a run is ingested; a start deletes what is left
//! ```
//!
//! **Invariant.** Only a flush makes data durable; closing does not flush. After the first failure of a write, flush or
//! background job, every write and flush fails with that error until restart, because a successful retry could hide
//! lost data. Only a flush or compaction that ran out of space is retried. An unreadable block is no such failure.
//!
//! RocksDB's recovery from other background errors, transactions and prefix extractors are not used. Shards are ranges
//! rather than prefixes, so every seek is in total order.

mod database;
mod encrypted_env;
mod error;
mod ffi;
mod file_cipher;
mod file_deleter;
mod ingest;
mod layout;
mod options;
mod salvage;
mod snapshot;
mod verify;

pub use options::RocksOptions;

use super::{
    CachedRead, ColumnFamily, Edit, Engine, EngineStats, IngestWriter, Integrity, KeyRange, RowRef, StageManifest, View,
};
use crate::{cipher::Cipher, error::StorageError};
use bytes::Bytes;
use database::Database;
use file_cipher::FileCipher;
use ingest::{RocksIngestWriter, StageDirectory};
use options::Tuning;
use rocksdb::{ErrorKind, ReadOptions, ReadTier, WriteBatch, properties};
use salvage::Databases;
use snapshot::RocksView;
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
};

/// Nothing may ever merge an ingested file with another, so a stream of small runs goes through the memtables. The last
/// run of a shard is often small, and is ingested nevertheless. Its flushed file would span the empty ranges of other
/// shards, and their runs could then no longer pass level 0. So each large run allows one more small one.
const LARGE_RUN_BYTES: usize = 512 << 10;
const INITIAL_SMALL_RUNS: i64 = 32;
const RUN_BYTES_MIN: usize = 32 << 10;

/// A run stays in level 0 if a compaction spans its keys, and too many files there stall the writes of all shards.
const RUN_LEVEL_ZERO_FILES_MAX: u64 = 12;

/// RocksDB recovers from a flush that finds the disk full, but not from every ingest that does.
const RUN_FREE_BYTES_MIN: u64 = 256 << 20;

/// Per-row overhead in a write batch: kind, column family, lengths.
const ROW_OVERHEAD_BYTES: usize = 12;

/// The bytes that an estimate reads to measure small ranges: in total, shared evenly, and of one range.
const COUNTED_BYTES_TOTAL: u64 = 2 << 20;
const COUNTED_BYTES_MAX: u64 = 64 << 10;

/// RocksDB as an [`Engine`]. Views and cursors keep the database open after the engine is dropped.
pub struct RocksEngine {
    databases: Arc<Databases>,
    stages: StageDirectory,
    runs: StageDirectory,
    next_run: AtomicU64,
    small_runs_left: AtomicI64,
    ingested_bytes: AtomicU64,
    read_all: ReadOptions,
    read_cached: ReadOptions,
    read_persisted: ReadOptions,
}

impl RocksEngine {
    /// Opens the engine in `directory`, creating it if needed.
    ///
    /// # Errors
    /// The directory is in use by another process, is not writable, or is corrupt.
    pub fn open(directory: &Path, options: &RocksOptions) -> Result<Self, StorageError> {
        RocksEngine::open_with(directory, options, None)
    }

    /// Like [`RocksEngine::open`]; with a cipher, every file but RocksDB's log of warnings is encrypted.
    ///
    /// # Errors
    /// Also if the engine was written with a cipher and is opened without one, or the reverse.
    pub fn open_with(directory: &Path, options: &RocksOptions, cipher: Option<&Cipher>) -> Result<Self, StorageError> {
        ffi::return_freed_memory();
        let env = cipher.map(FileCipher::new).map(encrypted_env::create);
        let stages = StageDirectory::open(directory, "stage")?;
        let runs = StageDirectory::open(directory, "runs")?;
        // The database is opened first, because its lock shows that no other process uses the runs.
        let databases = Arc::new(Databases::open(directory, Tuning::new(options, env))?);
        for id in runs.list()? {
            runs.discard(id)?;
        }
        Ok(RocksEngine {
            databases,
            stages,
            runs,
            next_run: AtomicU64::new(0),
            small_runs_left: AtomicI64::new(INITIAL_SMALL_RUNS),
            ingested_bytes: AtomicU64::new(0),
            read_all: ReadOptions::default(),
            read_cached: read_options(ReadTier::BlockCache),
            read_persisted: read_options(ReadTier::Persisted),
        })
    }

    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.databases.directory
    }

    fn read(&self, column: ColumnFamily, key: &[u8], options: &ReadOptions) -> Result<Option<Bytes>, StorageError> {
        let database = self.databases.current.load();
        database.get(column, key, options).map_err(|error| database.read_error(column, key, &error))
    }

    /// RocksDB consumes a batch, so `build` is called again for each attempt. `edits` must have its range deletes.
    fn write_batch(&self, edits: &[Edit], build: impl Fn(&Database) -> WriteBatch) -> Result<(), StorageError> {
        self.databases.health.run(|| self.databases.change(edits, |database| database.write(build(database))))
    }

    /// Adds the files of a stage in `directory` to the database, one column family at a time.
    fn ingest_files(&self, directory: &StageDirectory, manifest: &StageManifest) -> Result<(), StorageError> {
        for files in manifest.files.chunk_by(|file, next| file.column == next.column) {
            let part = StageManifest { id: manifest.id, files: files.to_vec() };
            let ingest = |database: &Database| {
                let links = directory.links(&part)?;
                database.ingest(files[0].column, links.into_iter().map(|(_, link)| link).collect())
            };
            self.databases.health.run(|| self.databases.ingest(ingest))?;
        }
        Ok(())
    }

    fn stage_run(&self, id: u64, rows: &[(&Bytes, &Bytes)]) -> Result<StageManifest, StorageError> {
        let mut writer = Box::new(RocksIngestWriter::begin(&self.runs, &self.databases.tuning, id)?);
        for (key, value) in rows {
            writer.put(ColumnFamily::Data, key, value)?;
        }
        writer.finish()
    }

    /// The bytes of the keys and values in a range. Stops once it has counted `bytes_max`.
    fn count_bytes(&self, column: ColumnFamily, range: &KeyRange, bytes_max: u64) -> Result<u64, rocksdb::Error> {
        if range.is_empty() {
            return Ok(0);
        }
        let mut options = ReadOptions::default();
        if let Some(end) = &range.end {
            options.set_iterate_upper_bound(end.clone());
        }
        let database = self.databases.current.load();
        let mut rows = database.db().raw_iterator_cf_opt(database.handle(column), options);
        rows.seek(&range.start);
        let mut bytes = 0;
        while let Some((key, value)) = rows.item() {
            bytes += (key.len() + value.len()) as u64;
            if bytes >= bytes_max {
                break;
            }
            rows.next();
        }
        rows.status().map(|()| bytes)
    }
}

/// The input size of a level 0 compaction, the only unbounded kind: level 0 plus the next non-empty level. `levels` is
/// RocksDB's table with the columns level, files and MiB.
fn level_zero_compaction_bytes(levels: &str) -> u64 {
    let row = |line: &str| <[u64; 3]>::try_from(line.split_whitespace().flat_map(str::parse).collect::<Vec<_>>()).ok();
    let mut in_use = levels.lines().filter_map(row).filter(|[_, files, _]| *files > 0);
    match in_use.next() {
        Some([0, _, mib]) => (mib + in_use.next().map_or(0, |[_, _, mib]| mib)) << 20,
        Some(_) | None => 0,
    }
}

fn read_options(tier: ReadTier) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(tier);
    options
}

impl Engine for RocksEngine {
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.read(column, key, &self.read_all)
    }

    fn get_many(&self, column: ColumnFamily, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StorageError> {
        if keys.len() < 2 {
            return keys.iter().map(|key| self.get(column, key)).collect();
        }
        let database = self.databases.current.load();
        let db = database.db();
        let handle = database.handle(column);
        let mut values = Vec::with_capacity(keys.len());
        for value in db.batched_multi_get_cf_opt(handle, keys.iter().copied(), keys.is_sorted(), &self.read_all) {
            let value = value.map_err(|error| database.read_error(column, keys[values.len()], &error))?;
            values.push(value.map(|value| Bytes::copy_from_slice(&value)));
        }
        Ok(values)
    }

    fn get_cached(&self, column: ColumnFamily, key: &[u8]) -> Result<CachedRead, StorageError> {
        let database = self.databases.current.load();
        match database.get(column, key, &self.read_cached) {
            Ok(value) => Ok(CachedRead::Known(value)),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(CachedRead::WouldBlock),
            Err(error) => Err(database.read_error(column, key, &error)),
        }
    }

    fn get_persisted(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.read(column, key, &self.read_persisted)
    }

    fn view(&self) -> Arc<dyn View> {
        Arc::new(RocksView::new(self.databases.current.load_full()))
    }

    fn write_edits(&self, edits: &[Edit]) -> Result<(), StorageError> {
        let bytes = edits.iter().map(|edit| edit.bytes() + ROW_OVERHEAD_BYTES).sum();
        self.write_batch(edits, |database| {
            let mut rows = WriteBatch::with_capacity_bytes(bytes);
            for edit in edits {
                match edit {
                    Edit::Put(column, key, value) | Edit::PutNew(column, key, value) => {
                        rows.put_cf(database.handle(*column), key, value);
                    }
                    Edit::Delete(column, key) => rows.delete_cf(database.handle(*column), key),
                    Edit::DeleteRange(column, start, end) => {
                        rows.delete_range_cf(database.handle(*column), start, end);
                    }
                }
            }
            rows
        })
    }

    fn write_rows(&self, rows: &[RowRef<'_>]) -> Result<(), StorageError> {
        let bytes =
            rows.iter().map(|(_, key, value)| key.len() + value.map_or(0, Bytes::len) + ROW_OVERHEAD_BYTES).sum();
        self.write_batch(&[], |database| {
            let mut batch = WriteBatch::with_capacity_bytes(bytes);
            for (column, key, value) in rows {
                let column = database.handle(*column);
                match value {
                    Some(value) => batch.put_cf(column, key, value),
                    None => batch.delete_cf(column, key),
                }
            }
            batch
        })
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.databases.health.run(|| self.databases.current.load_full().flush())?;
        self.databases.health.record_flush();
        Ok(())
    }

    fn stage(&self, id: u64) -> Result<Box<dyn IngestWriter>, StorageError> {
        Ok(Box::new(RocksIngestWriter::begin(&self.stages, &self.databases.tuning, id)?))
    }

    fn verify_stage(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        self.stages.verify(manifest)
    }

    fn ingest(&self, manifest: &StageManifest) -> Result<(), StorageError> {
        // Check for missing files before changing anything, so that they fail the ingest and not the engine.
        self.stages.paths(manifest)?;
        // Ingested rows are durable immediately, so earlier writes must be flushed first.
        self.flush()?;
        self.ingest_files(&self.stages, manifest)
    }

    fn is_worth_ingesting(&self, bytes: usize) -> bool {
        if bytes < RUN_BYTES_MIN || bytes < LARGE_RUN_BYTES && self.small_runs_left.load(Ordering::Relaxed) <= 0 {
            return false;
        }
        let database = self.databases.current.load();
        let level_zero = properties::num_files_at_level(0);
        let files = database.db().property_int_value_cf(database.handle(ColumnFamily::Data), level_zero);
        files.is_ok_and(|files| files.unwrap_or(0) < RUN_LEVEL_ZERO_FILES_MAX)
            && !database.is_stalled()
            && self.databases.free_bytes().is_ok_and(|free_bytes| free_bytes >= RUN_FREE_BYTES_MIN)
    }

    fn ingest_run(&self, rows: &[(&Bytes, &Bytes)]) -> Result<bool, StorageError> {
        let id = self.next_run.fetch_add(1, Ordering::Relaxed);
        let ingested = self.stage_run(id, rows).and_then(|manifest| self.ingest_files(&self.runs, &manifest));
        self.runs.discard(id)?;
        match ingested {
            Ok(()) => {
                let bytes: usize = rows.iter().map(|(key, value)| key.len() + value.len()).sum();
                self.small_runs_left.fetch_add(if bytes < LARGE_RUN_BYTES { -1 } else { 1 }, Ordering::Relaxed);
                self.ingested_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                Ok(true)
            }
            // An ordinary write needs no space at once, and reads no file.
            Err(StorageError::DiskFull(_) | StorageError::Damaged(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn stages(&self) -> Result<Vec<u64>, StorageError> {
        self.stages.list()
    }

    fn discard_stage(&self, id: u64) -> Result<(), StorageError> {
        self.stages.discard(id)
    }

    fn background_error(&self) -> Option<StorageError> {
        self.databases.health.check().err()
    }

    fn set_wait_for_space(&self, is_enabled: bool) {
        self.databases.health.set_wait_for_space(is_enabled);
    }

    fn is_out_of_space(&self) -> bool {
        self.databases.health.is_out_of_space()
    }

    fn scratch_space_bytes(&self) -> u64 {
        let database = self.databases.current.load();
        let of = |column| database.db().property_value_cf(database.handle(column), properties::LEVELSTATS);
        let levels = ColumnFamily::ALL.into_iter().filter_map(|column| of(column).ok().flatten());
        // One compaction runs at a time.
        let compaction = levels.map(|levels| level_zero_compaction_bytes(&levels)).max().unwrap_or(0);
        compaction + database.sum_over_columns(properties::CUR_SIZE_ALL_MEM_TABLES)
    }

    fn reclaim(&self) {
        let database = self.databases.current.load();
        for column in ColumnFamily::ALL {
            ffi::suggest_compaction(database.db(), database.handle(column));
        }
    }

    fn integrity(&self) -> Option<Arc<dyn Integrity>> {
        Some(self.databases.clone())
    }

    fn stats(&self) -> EngineStats {
        let database = self.databases.current.load();
        EngineStats {
            memory_bytes: database.sum_over_columns(properties::CUR_SIZE_ALL_MEM_TABLES),
            disk_bytes: database.sum_over_columns(properties::TOTAL_SST_FILES_SIZE),
            cache_bytes: self.databases.tuning.cache().get_usage() as u64,
            ingested_bytes: self.ingested_bytes.load(Ordering::Relaxed),
            is_stalled: database.is_stalled(),
        }
    }

    fn estimate(&self, column: ColumnFamily, ranges: &[KeyRange]) -> Vec<u64> {
        let database = self.databases.current.load();
        let mut sizes = ffi::estimate(database.db(), database.handle(column), ranges);
        // RocksDB measures in whole blocks and samples its memtables, so a range with few rows often comes out as 0.
        let bytes_max = (COUNTED_BYTES_TOTAL / ranges.len().max(1) as u64).clamp(1, COUNTED_BYTES_MAX);
        for (size, range) in sizes.iter_mut().zip(ranges) {
            if *size < bytes_max
                && let Ok(counted) = self.count_bytes(column, range, bytes_max)
            {
                *size = counted;
            }
        }
        sizes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_zero_is_compacted_with_the_next_level_in_use() {
        let table = |zero| format!("Level Files Size(MB)\n------\n  0 {zero}\n  4 0 0\n  5 3 90\n  6 40 1200\n");
        assert_eq!(level_zero_compaction_bytes(&table("4 200")), 290 << 20);
        assert_eq!(level_zero_compaction_bytes(&table("0 0")), 0);
    }
}
