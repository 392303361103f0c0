//! The RocksDB engine. Its write-ahead log is disabled: the journal replaces it.
//!
//! ```text
//!   <dir>/db        RocksDB: all column families are flushed atomically
//!   <dir>/db.1      its copy during and after a salvage, until the next start
//!   <dir>/stage/7   files of stage 7: sorted, synced, with checksums; `ingest` hard-links them into db
//!   <dir>/runs      the files of runs until they are ingested; a start deletes what is left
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
mod ingestion;
mod layout;
mod options;
mod runs;
mod salvage;
mod snapshot;
mod verify;

pub use options::RocksOptions;

use super::{
    Batch, CachedRead, ColumnFamily, Edit, Engine, EngineStats, IngestWriter, Integrity, KeyRange, RowRef,
    StageManifest, View,
};
use crate::{cipher::Cipher, error::StorageError};
use bytes::Bytes;
use database::{Database, ROW_OVERHEAD_BYTES};
use file_cipher::FileCipher;
use ingest::{RocksIngestWriter, StageDirectory};
use ingestion::{Ingestion, OnOverlap};
use options::Tuning;
use rocksdb::{ErrorKind, ReadOptions, ReadTier, WriteBatch, properties};
use runs::Runs;
use salvage::Databases;
use snapshot::RocksView;
use std::{path::Path, sync::Arc};

/// The bytes that an estimate reads to measure small ranges: in total, shared evenly, and of one range.
const COUNTED_BYTES_TOTAL: u64 = 2 << 20;
const COUNTED_BYTES_MAX: u64 = 64 << 10;

/// RocksDB as an [`Engine`]. Views and cursors keep the database open after the engine is dropped.
pub struct RocksEngine {
    databases: Arc<Databases>,
    stages: StageDirectory,
    runs: Runs,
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
        let stages = StageDirectory::open(directory)?;
        let databases = Arc::new(Databases::open(directory, Tuning::new(options, env))?);
        let runs = Runs::open(&databases)?;
        Ok(RocksEngine {
            databases,
            stages,
            runs,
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
        let _no_ingestion = self.runs.between_ingestions();
        Arc::new(RocksView::new(self.databases.current.load_full()))
    }

    fn write_edits(&self, edits: &[Edit]) -> Result<(), StorageError> {
        self.write_batch(edits, |database| database.batch_of(edits.iter()))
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
        for files in manifest.files.chunk_by(|file, next| file.column == next.column) {
            let part = StageManifest { id: manifest.id, files: files.to_vec() };
            let ingest = |database: &Database| {
                let links = self.stages.links(&part)?;
                let links: Vec<_> = links.iter().map(|(column, link)| (database.handle(*column), &**link)).collect();
                Ingestion::prepare(database, &links, OnOverlap::Flush)?.commit(&self.databases.health).map(drop)
            };
            self.databases.health.run(|| self.databases.ingest(ingest))?;
        }
        Ok(())
    }

    fn is_worth_ingesting(&self, bytes: usize) -> bool {
        self.runs.is_worth_ingesting(&self.databases, bytes)
    }

    fn ingest_batch(&self, batch: &Batch) -> Result<bool, StorageError> {
        self.runs.ingest(&self.databases, batch)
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
            ingested_bytes: self.runs.ingested_bytes(),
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
