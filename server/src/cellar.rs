//! The cellar of this process: the engine and the journal of one data directory, opened in the order that lets each
//! know what the other holds.
//!
//! ```text
//!   engine ──▶ positions of every shard ──▶ highest batch they name ──▶ journal resumes above it (rule J2)
//! ```

use crate::config::Config;
use kvorum_api::ShardId;
use kvorum_consensus::metadata::METADATA_KEYSPACE;
#[cfg(feature = "rocks")]
use kvorum_storage::engine::{
    Buffer, BufferOptions,
    rocks::{RocksEngine, RocksOptions},
};
use kvorum_storage::{
    ColumnFamily, CpShard, Engine, Journal, StorageError,
    engine::{Direction, KeyRange},
    journal::{BatchNumber, FileJournal, JournalOptions},
    keys::MetaKind,
    shard::ShardSpec,
};
use std::{path::Path, sync::Arc};

/// Which part of the engine's memory a layer of the buffer in front of it has, and the rows kept there.
#[cfg(feature = "rocks")]
const LAYER_SHARE: usize = 32;
#[cfg(feature = "rocks")]
const ROW_CACHE_SHARE: usize = 8;

/// Engine and journal.
pub struct Storage {
    /// Ordered bytes.
    pub engine: Arc<dyn Engine>,
    /// The log.
    pub journal: Arc<dyn Journal>,
}

impl Storage {
    /// Opens both. May wait for the disk for long: the engine recovers, the journal is read.
    ///
    /// # Errors
    /// The disk's, or corruption with its place.
    pub fn open(config: &Config, directory: &Path) -> Result<Self, StorageError> {
        let engine = open_engine(config, &directory.join("engine"))?;
        let options = JournalOptions {
            segment_bytes: config.storage.journal_segment,
            bytes_max: config.storage.journal_bytes_max,
            cache_bytes_max: config.storage.journal_cache as usize,
            resume_above: highest_batch(&engine)?,
            ..JournalOptions::default()
        };
        let journal = FileJournal::open(&directory.join("journal"), options)?;
        Ok(Storage { engine, journal })
    }
}

#[cfg(feature = "rocks")]
fn open_engine(config: &Config, directory: &Path) -> Result<Arc<dyn Engine>, StorageError> {
    let bytes = config.storage.engine_memory as usize;
    let buffer = BufferOptions { memtable_bytes: bytes / LAYER_SHARE, row_bytes: bytes / ROW_CACHE_SHARE };
    let memory_bytes = bytes - 2 * buffer.memtable_bytes - buffer.row_bytes;
    let buffer = BufferOptions {
        row_bytes: config.storage.row_cache.map_or(buffer.row_bytes, |bytes| bytes as usize),
        ..buffer
    };
    let open_files_max = crate::open_files::OpenFiles::of_process().tables;
    let options = RocksOptions { memory_bytes, open_files_max, ..RocksOptions::default() };
    let engine = Arc::new(RocksEngine::open(directory, &options)?);
    Ok(Arc::new(Buffer::with_writeback_thread(engine, buffer)))
}

/// The doors compile and are linted without RocksDB; a process without an engine that keeps data serves nobody.
#[cfg(not(feature = "rocks"))]
fn open_engine(_: &Config, _: &Path) -> Result<Arc<dyn Engine>, StorageError> {
    Err(StorageError::Engine("this build leaves RocksDB out (feature rocks) and can keep no data".to_owned()))
}

/// The highest journal batch any position of the engine names. Asked of the engine itself: whatever map this node has
/// may be older than what it holds.
fn highest_batch(engine: &Arc<dyn Engine>) -> Result<BatchNumber, StorageError> {
    let mut highest = BatchNumber(0);
    let positions = KeyRange::prefix([MetaKind::Position as u8]);
    let mut cursor = engine.view().cursor(ColumnFamily::Meta, positions, Direction::Forward);
    while let Some((key, _)) = cursor.next()? {
        let shard: [u8; 8] =
            key[1..].try_into().map_err(|_| StorageError::Engine("a position without shard".into()))?;
        // Which keyspace it is of does not matter to its position.
        let spec = ShardSpec { shard: ShardId(u64::from_be_bytes(shard)), keyspace: METADATA_KEYSPACE };
        highest = highest.max(CpShard::open(engine.clone(), spec)?.state().applied.batch);
    }
    Ok(highest)
}
