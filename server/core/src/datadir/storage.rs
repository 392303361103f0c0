//! Opens a data directory's storage: the engine first, then the write-ahead log (journal), whose batch numbers must
//! resume above any that the engine has applied.
//!
//! ```text
//!   engine ──▶ applied position of every shard ──▶ highest batch ──▶ journal resumes above it
//! ```

use super::{atomic_file, encryption, identity::DataDirectory};
use crate::config::Config;
use kvorum_api::ShardId;
use kvorum_consensus::{
    NO_OWNER,
    metadata::{ClusterMap, METADATA_KEYSPACE},
};
use kvorum_storage::{
    ColumnFamily, CpShard, Engine, Journal, StorageError,
    cipher::Cipher,
    cp_shard::ShardSpec,
    engine::{Direction, KeyRange},
    journal::{BatchNumber, FileJournal, JournalOptions},
    keys::MetaKind,
};
#[cfg(feature = "rocks")]
use kvorum_storage::{
    cipher::Coverage,
    engine::{
        Buffer, BufferOptions, Encrypted,
        rocks::{RocksEngine, RocksOptions},
    },
};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

pub(super) const ENGINE: &str = "engine";
pub(super) const JOURNAL: &str = "journal";

/// Divisors of `storage.engine_memory`: the share of one write-buffer layer, and of the row cache.
#[cfg(feature = "rocks")]
const LAYER_SHARE: usize = 32;
#[cfg(feature = "rocks")]
const ROW_CACHE_SHARE: usize = 8;

/// The engine and journal of one data directory.
pub struct Storage {
    pub engine: Arc<dyn Engine>,
    /// The write-ahead log.
    pub journal: Arc<dyn Journal>,
}

impl Storage {
    /// Opens both. Blocks during engine recovery and journal replay, and while existing data is encrypted, which can
    /// take long. `map` is the newest that the node has.
    ///
    /// # Errors
    /// An I/O error, corruption with its location, or a storage key that is missing or wrong.
    pub fn open(config: &Config, directory: &DataDirectory, map: Option<&ClusterMap>) -> Result<Self, StorageError> {
        let cipher = encryption::prepare(config, &directory.files(), map)?;
        let directory = directory.path();
        let storage = Storage::open_with(config, directory, cipher, BatchNumber(0))?;
        if storage.has_lost_engine()? {
            return Err(StorageError::Engine(format!(
                "{} is empty, but the journal continues from rows that were stored there: put that directory back, or \
                 replace the node",
                directory.join(ENGINE).display()
            )));
        }
        Ok(storage)
    }

    /// Whether the engine is empty although a log was purged, which happens only after a flush.
    fn has_lost_engine(&self) -> Result<bool, StorageError> {
        let mut states = self.engine.view().cursor(ColumnFamily::Meta, KeyRange::all(), Direction::Forward);
        if states.next()?.is_some() {
            return Ok(false);
        }
        for group in self.journal.groups() {
            let log = self.journal.group(group);
            // An erase and a snapshot install both remove a shard's state on purpose.
            let is_erased = log.replica == Some(NO_OWNER.0) || log.installing.is_some();
            if log.purged.is_some() && !is_erased {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Opens both as encrypted or not. New batches are numbered above `batch_min`.
    pub(super) fn open_with(
        config: &Config,
        directory: &Path,
        cipher: Option<Arc<Cipher>>,
        batch_min: BatchNumber,
    ) -> Result<Self, StorageError> {
        // Either may be a link or a mount point, which the mode of the data directory does not protect.
        for path in [ENGINE, JOURNAL].map(|name| directory.join(name)) {
            let failed = |why| StorageError::io("create", path.display().to_string(), &why);
            atomic_file::create_directory(&path).map_err(failed)?;
        }
        let engine = open_engine(config, &directory.join(ENGINE), cipher.clone())?;
        let options = JournalOptions {
            segment_bytes: config.storage.journal_segment,
            bytes_max: config.storage.journal_bytes_max,
            cache_bytes_max: config.storage.journal_cache as usize,
            resume_above: highest_batch(&engine)?.max(batch_min),
            ..JournalOptions::default()
        };
        let journal = FileJournal::open_with(&directory.join(JOURNAL), options, cipher)?;
        Ok(Storage { engine, journal })
    }
}

/// Whether storage was ever opened in `directory`, or that is unknown.
pub(super) fn has_data(directory: &Path) -> bool {
    let exists = |path: PathBuf| path.try_exists().unwrap_or(true);
    exists(directory.join(ENGINE).join("db")) || exists(directory.join(JOURNAL).join("lock"))
}

#[cfg(feature = "rocks")]
fn open_engine(
    config: &Config,
    directory: &Path,
    cipher: Option<Arc<Cipher>>,
) -> Result<Arc<dyn Engine>, StorageError> {
    let bytes = config.storage.engine_memory as usize;
    let buffer = BufferOptions { memtable_bytes: bytes / LAYER_SHARE, row_bytes: bytes / ROW_CACHE_SHARE };
    let memory_bytes = bytes - 2 * buffer.memtable_bytes - buffer.row_bytes;
    let buffer = BufferOptions {
        row_bytes: config.storage.row_cache.map_or(buffer.row_bytes, |bytes| bytes as usize),
        ..buffer
    };
    let open_files_max = crate::os::open_files::OpenFiles::of_process().tables;
    let options = RocksOptions { memory_bytes, open_files_max, ..RocksOptions::default() };
    let engine: Arc<dyn Engine> = match cipher {
        Some(cipher) if cipher.coverage() == Coverage::Values => {
            let engine = RocksEngine::open(directory, &RocksOptions { is_compressed: false, ..options })?;
            Arc::new(Encrypted::<Arc<dyn Engine>>::new(Arc::new(engine), cipher))
        }
        cipher => Arc::new(RocksEngine::open_with(directory, &options, cipher.as_deref())?),
    };
    Ok(Arc::new(Buffer::with_writeback_thread(engine, buffer)))
}

/// Lets the crate be compiled and linted without RocksDB. Such a build cannot start a node.
#[cfg(not(feature = "rocks"))]
fn open_engine(_: &Config, _: &Path, _: Option<Arc<Cipher>>) -> Result<Arc<dyn Engine>, StorageError> {
    Err(StorageError::Engine("this build has no RocksDB (feature rocks) and cannot store data".to_owned()))
}

/// Returns the highest journal batch in any shard's applied position. Scans the engine because the cached cluster map
/// may not list every stored shard.
fn highest_batch(engine: &Arc<dyn Engine>) -> Result<BatchNumber, StorageError> {
    let mut highest = BatchNumber(0);
    let positions = KeyRange::prefix([MetaKind::Position as u8]);
    let mut cursor = engine.view().cursor(ColumnFamily::Meta, positions, Direction::Forward);
    while let Some((key, _)) = cursor.next()? {
        let shard: [u8; 8] =
            key[1..].try_into().map_err(|_| StorageError::Engine("a position without shard".into()))?;
        // The position does not depend on the keyspace.
        let spec = ShardSpec { shard: ShardId(u64::from_be_bytes(shard)), keyspace: METADATA_KEYSPACE };
        highest = highest.max(CpShard::open(engine.clone(), spec)?.state().applied.batch);
    }
    Ok(highest)
}
