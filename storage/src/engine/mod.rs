//! The storage engine trait: a node's ordered key-value store.
//!
//! `rocks` is RocksDB with its write-ahead log disabled (the journal replaces it), `mem` is an in-memory engine that
//! simulates power loss, and `buffer` is a write-back buffer in front of either. `encrypted` encrypts the values of
//! another engine. All pass [`suite`].
//!
//! ```text
//!   write ──▶ visible at once, in memory ──flush──▶ durable, all columns together
//! ```
//!
//! **Invariant.** A batch becomes visible atomically and durable atomically. A flush covers all column families, so a
//! durable position key proves that everything applied up to it is durable.

pub mod batch;
pub mod buffer;
mod encrypted;
pub mod integrity;
pub mod mem;
mod order;
#[cfg(feature = "rocks")]
pub mod rocks;
#[cfg(any(test, feature = "suite"))]
pub mod suite;

pub use batch::{Batch, Edit};
pub use buffer::{Buffer, BufferOptions, CacheUsage, KeyspaceCache, ReadSource, RowCache};
pub use encrypted::Encrypted;
pub use integrity::Integrity;

use crate::error::StorageError;
use bytes::Bytes;
use std::sync::Arc;

/// A borrowed row to write; a `None` value deletes the key.
pub type RowRef<'a> = (ColumnFamily, &'a Bytes, Option<&'a Bytes>);

/// A column family. Numbers are on disk: append only, never reuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum ColumnFamily {
    /// The newest entry of each key.
    Data = 1,
    /// The changelog.
    Changes = 2,
    /// Positions, replicated shard state, request outcomes, expiry index.
    Meta = 3,
    /// Undo rows, for reads in the past.
    History = 4,
    /// The pages of collections, and their garbage marks. The name is stored on disk.
    Locks = 5,
}

impl ColumnFamily {
    /// Every column, in number order.
    pub const ALL: [ColumnFamily; 5] =
        [ColumnFamily::Data, ColumnFamily::Changes, ColumnFamily::Meta, ColumnFamily::History, ColumnFamily::Locks];

    /// The column family's name in the engine.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            ColumnFamily::Data => "data",
            ColumnFamily::Changes => "changes",
            ColumnFamily::Meta => "meta",
            ColumnFamily::History => "history",
            ColumnFamily::Locks => "locks",
        }
    }

    /// Zero-based index for per-column-family arrays.
    #[must_use]
    pub const fn slot(self) -> usize {
        self as usize - 1
    }
}

/// Keys from `start` (inclusive) to `end` (exclusive; `None` = to the end of the column).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    pub start: Vec<u8>,
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// From `start` (inclusive) to `end` (exclusive; `None` = to the end of the column).
    #[must_use]
    pub fn new(start: impl Into<Vec<u8>>, end: Option<impl Into<Vec<u8>>>) -> Self {
        KeyRange { start: start.into(), end: end.map(Into::into) }
    }

    /// From `first` to `last`, both inclusive.
    #[must_use]
    pub fn through(first: &[u8], last: &[u8]) -> Self {
        KeyRange { start: first.to_vec(), end: Some([last, &[0]].concat()) }
    }

    /// The whole column.
    #[must_use]
    pub fn all() -> Self {
        KeyRange { start: Vec::new(), end: None }
    }

    /// Every key that begins with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
        let start = prefix.into();
        let end = kvorum_api::prefix_end(&start);
        KeyRange { start, end }
    }

    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start.as_slice() <= key && self.end.as_deref().is_none_or(|end| key < end)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end.as_deref().is_some_and(|end| end <= self.start.as_slice())
    }

    /// The keys that are in both; it may be empty.
    #[must_use]
    pub fn intersection(&self, other: &KeyRange) -> KeyRange {
        let end = [&self.end, &other.end].into_iter().flatten().min();
        KeyRange { start: (&self.start).max(&other.start).clone(), end: end.cloned() }
    }
}

/// The iteration order of a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Ascending keys.
    Forward,
    /// Descending keys.
    Reverse,
}

/// The result of a non-blocking read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CachedRead {
    /// The value, or `None` if the key does not exist.
    Known(Option<Bytes>),
    /// The read needs disk I/O: retry on the blocking pool.
    WouldBlock,
}

const CACHE_LINE_BYTES: usize = 64;

/// How much of a row is prefetched. The hardware prefetcher handles the rest.
const PREFETCH_BYTES: usize = 8 * CACHE_LINE_BYTES;

/// Touches a row's cache lines, so that the cache misses of several rows overlap.
fn prefetch(row: &[u8]) {
    let head = &row[..row.len().min(PREFETCH_BYTES)];
    head.iter().step_by(CACHE_LINE_BYTES).chain(head.last()).for_each(|byte| _ = std::hint::black_box(*byte));
}

impl CachedRead {
    /// Prefetches the row into the CPU cache.
    pub fn prefetch(&self) {
        if let CachedRead::Known(Some(row)) = self {
            prefetch(row);
        }
    }
}

/// Describes a stage: a set of sorted, synced files that the engine can ingest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StageManifest {
    /// Unique on this node; never reused.
    pub id: u64,
    pub files: Vec<StageFile>,
}

/// One file of a stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StageFile {
    pub column: ColumnFamily,
    /// The file name inside the stage's directory.
    pub name: String,
    pub bytes: u64,
    /// CRC-32 of its bytes.
    pub crc: u32,
}

/// A node's ordered key-value store. Any call may block on disk I/O unless documented otherwise, so async callers go
/// through [`crate::Blocking`].
pub trait Engine: Send + Sync + 'static {
    /// The current value of a key.
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// [`Engine::get`] of each of `keys`, in their order. Fastest if they are sorted. Not a snapshot.
    fn get_many(&self, column: ColumnFamily, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StorageError> {
        keys.iter().map(|key| self.get(column, key)).collect()
    }

    /// What [`Engine::get`] would return, if a write buffer or row cache has the key.
    fn get_buffered(&self, _column: ColumnFamily, _key: &[u8]) -> Option<Option<Bytes>> {
        None
    }

    /// The current value of a key, without disk I/O.
    fn get_cached(&self, column: ColumnFamily, key: &[u8]) -> Result<CachedRead, StorageError>;

    /// [`Engine::get`] in the `data` column family for a client read, which the row cache counts and may cache.
    fn read_row(&self, key: &[u8], _reader: &KeyspaceCache) -> Result<Option<Bytes>, StorageError> {
        self.get(ColumnFamily::Data, key)
    }

    /// [`Engine::read_row`] without disk I/O.
    fn read_row_cached(&self, key: &[u8], _reader: &KeyspaceCache) -> Result<CachedRead, StorageError> {
        self.get_cached(ColumnFamily::Data, key)
    }

    /// [`Engine::read_row_cached`] of each of `keys`, in their order.
    fn read_rows_cached(&self, keys: &[&[u8]], reader: &KeyspaceCache) -> Result<Vec<CachedRead>, StorageError> {
        keys.iter().map(|key| self.read_row_cached(key, reader)).collect()
    }

    /// The row cache, if this engine has one.
    fn row_cache(&self) -> Option<&RowCache> {
        None
    }

    /// The value of a key as of the last flush, which is what a crash would leave.
    fn get_persisted(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// A point-in-time snapshot. It pins old data, so bound how long it is held.
    fn view(&self) -> Arc<dyn View>;

    /// A snapshot that costs no write-back. It may lack the newest batches, but none that an earlier view had.
    fn written_back_view(&self) -> Arc<dyn View> {
        self.view()
    }

    /// Applies edits in their order: atomic, visible on return, *not* durable.
    fn write_edits(&self, edits: &[Edit]) -> Result<(), StorageError>;

    /// `write_edits` for a batch.
    fn write(&self, batch: &Batch) -> Result<(), StorageError> {
        self.write_edits(batch.edits())
    }

    /// Like `write`, but consumes the batch so that a buffering engine can keep its rows without cloning them.
    fn write_consuming(&self, batch: Batch) -> Result<(), StorageError> {
        self.write(&batch)
    }

    /// Atomically sets or deletes borrowed rows.
    fn write_rows(&self, rows: &[RowRef<'_>]) -> Result<(), StorageError> {
        let edits = rows.iter().map(|&(column, key, value)| match value {
            Some(value) => Edit::Put(column, key.clone(), value.clone()),
            None => Edit::Delete(column, key.clone()),
        });
        self.write_edits(&edits.collect::<Vec<_>>())
    }

    /// Whether a write now would only touch memory and finish in microseconds.
    fn can_write_inline(&self) -> bool {
        false
    }

    /// Makes all earlier writes durable, atomically across column families. May stall for minutes if compaction is
    /// lagging, so never call it on a thread that serves requests.
    fn flush(&self) -> Result<(), StorageError>;

    /// Starts writing a stage: sorted files for [`Engine::ingest`]. Replaces an existing stage with the same id.
    fn stage(&self, id: u64) -> Result<Box<dyn IngestWriter>, StorageError>;

    /// Checks that every file of a stage exists with the right size and checksum.
    fn verify_stage(&self, manifest: &StageManifest) -> Result<(), StorageError>;

    /// Durably ingests a verified stage. Earlier writes become durable no later than any staged row. Idempotent. The
    /// stage's files remain until [`Engine::discard_stage`].
    fn ingest(&self, manifest: &StageManifest) -> Result<(), StorageError>;

    /// Whether a batch of this many bytes should go to [`Engine::ingest_batch`] now.
    fn is_worth_ingesting(&self, _bytes: usize) -> bool {
        false
    }

    /// As [`Engine::write`], but the rows of `data` become a table file of their own. For that they must be a
    /// [run](Batch::run) in a range that has no rows. Nothing else may write that range or the batch's other keys
    /// meanwhile. Returns `false`, and changes nothing, if the batch has to be written as usual.
    fn ingest_batch(&self, _batch: &Batch) -> Result<bool, StorageError> {
        Ok(false)
    }

    /// The ids of the stages on disk.
    fn stages(&self) -> Result<Vec<u64>, StorageError>;

    /// Removes a stage, if it exists.
    fn discard_stage(&self, id: u64) -> Result<(), StorageError>;

    /// The first background failure (flush, compaction), if any: the node must poison itself.
    fn background_error(&self) -> Option<StorageError>;

    /// Chooses what follows a flush that finds the disk full. If enabled, writes and flushes block until there is
    /// space again. Otherwise, as at first, they fail for good; disabling also ends the waits under way.
    fn set_wait_for_space(&self, _is_enabled: bool) {}

    /// Whether a flush found the disk full, and no call of [`Engine::flush`] has succeeded since.
    fn is_out_of_space(&self) -> bool {
        false
    }

    /// Disk space that the next flush and the next compaction may need, besides what is in use.
    fn scratch_space_bytes(&self) -> u64 {
        0
    }

    /// Starts a round of compaction in the background that frees the space of deleted and overwritten rows. Repeated
    /// calls finish the work, and then cost nothing.
    fn reclaim(&self) {}

    /// The detection and repair of damaged files, if this engine supports them.
    fn integrity(&self) -> Option<Arc<dyn Integrity>> {
        None
    }

    /// Statistics for `/metrics` and node status.
    fn stats(&self) -> EngineStats;

    /// Estimates the bytes in each range, and reads at most a few blocks of it. A range with a row is never 0. Good
    /// enough for balancing; never base a protocol decision on it.
    fn estimate(&self, column: ColumnFamily, ranges: &[KeyRange]) -> Vec<u64>;
}

/// A point-in-time snapshot of the engine.
pub trait View: Send + Sync {
    /// The value of a key in this view.
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Iterates over a range of this view.
    fn cursor(&self, column: ColumnFamily, range: KeyRange, direction: Direction) -> Box<dyn Cursor>;
}

/// An iterator over rows in key order. Keeps its view alive.
pub trait Cursor: Send {
    /// The next row, or `None` at the end.
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError>;
}

/// Writes the files of one stage. Rows arrive in ascending key order within a column, one column after the other.
pub trait IngestWriter: Send {
    fn put(&mut self, column: ColumnFamily, key: &[u8], value: &[u8]) -> Result<(), StorageError>;

    /// Finishes and syncs all files and their directory.
    fn finish(self: Box<Self>) -> Result<StageManifest, StorageError>;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Bytes written but not flushed.
    pub memory_bytes: u64,
    /// Bytes on disk.
    pub disk_bytes: u64,
    /// Bytes of the block cache in use.
    pub cache_bytes: u64,
    /// Bytes of the rows that [`Engine::ingest_batch`] has taken since the engine was opened. For metrics only.
    pub ingested_bytes: u64,
    /// Whether writes are throttled or stopped.
    pub is_stalled: bool,
}
