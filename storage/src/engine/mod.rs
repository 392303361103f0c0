//! # Engine: ordered bytes of one node
//!
//! A seam. `rocks` is RocksDB without its write-ahead log (the journal is the log); `mem` is ordered maps that can lose
//! power; `buffer` keeps the newest rows in memory in front of either. All pass [`suite`].
//!
//! ```text
//!   write ──▶ visible at once, in memory ──flush──▶ durable, all columns together
//! ```
//!
//! **Invariant.** A batch is visible wholly or not at all, and durable wholly or not at all: flushing is atomic over
//! all columns, so a position key that is durable proves that everything applied up to it is durable too.

pub mod batch;
pub mod buffer;
pub mod mem;
mod order;
#[cfg(feature = "rocks")]
pub mod rocks;
#[cfg(any(test, feature = "suite"))]
pub mod suite;

pub use batch::{Batch, Edit};
pub use buffer::{Buffer, BufferOptions, CacheUsage, KeyspaceCache, ReadSource, RowCache};

use crate::error::StorageError;
use bytes::Bytes;
use std::sync::Arc;

/// What a key of a column shall be; `None` = removed.
pub type RowRef<'a> = (ColumnFamily, &'a Bytes, Option<&'a Bytes>);

/// A column family. Numbers are on disk: append only, never reuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum ColumnFamily {
    /// The newest entry of each key.
    Data = 1,
    /// The diary.
    Changes = 2,
    /// Positions, replicated shard state, request outcomes, expiry index.
    Meta = 3,
    /// Reserved: older versions, for reads in the past.
    History = 4,
    /// Reserved: transactions.
    Locks = 5,
}

impl ColumnFamily {
    /// Every column, in number order.
    pub const ALL: [ColumnFamily; 5] =
        [ColumnFamily::Data, ColumnFamily::Changes, ColumnFamily::Meta, ColumnFamily::History, ColumnFamily::Locks];

    /// Its name in the engine.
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

    /// Its place in an array with one element a column.
    #[must_use]
    pub const fn slot(self) -> usize {
        self as usize - 1
    }
}

/// Keys from `start` (inclusive) to `end` (exclusive; `None` = to the end of the column).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// First key.
    pub start: Vec<u8>,
    /// First key beyond.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// From `start` (inclusive) to `end` (exclusive; `None` = to the end of the column).
    #[must_use]
    pub fn new(start: impl Into<Vec<u8>>, end: Option<impl Into<Vec<u8>>>) -> Self {
        KeyRange { start: start.into(), end: end.map(Into::into) }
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
        // The first key beyond: the prefix without its trailing 0xff bytes, its last byte one higher.
        let end = start.iter().rposition(|byte| *byte != 0xff).map(|last| {
            let mut end = start[..=last].to_vec();
            end[last] += 1;
            end
        });
        KeyRange { start, end }
    }

    /// Whether a key lies in it.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start.as_slice() <= key && self.end.as_deref().is_none_or(|end| key < end)
    }

    /// Whether no key can lie in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.end.as_deref().is_some_and(|end| end <= self.start.as_slice())
    }
}

/// Which way a cursor walks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Ascending keys.
    Forward,
    /// Descending keys.
    Reverse,
}

/// What a read that must not wait for the disk found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cached {
    /// The answer (which may be "nothing there").
    Known(Option<Bytes>),
    /// The disk would have to be asked: use the blocking pool.
    WouldBlock,
}

/// Bytes that a processor gets from memory at once.
const CACHE_LINE_BYTES: usize = 64;

/// Of a row these are asked for ahead; what follows comes by itself once it is read.
const PREFETCH_BYTES: usize = 8 * CACHE_LINE_BYTES;

/// Has a row brought from memory, without waiting for it: several that lie anywhere then come at the same time.
fn prefetch(row: &[u8]) {
    let head = &row[..row.len().min(PREFETCH_BYTES)];
    head.iter().step_by(CACHE_LINE_BYTES).chain(head.last()).for_each(|byte| _ = std::hint::black_box(*byte));
}

impl Cached {
    /// Has the row brought from memory, without waiting for it.
    pub fn prefetch(&self) {
        if let Cached::Known(Some(row)) = self {
            prefetch(row);
        }
    }
}

/// Files of sorted rows, written and synced, that can be taken into the engine as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StageManifest {
    /// Names the stage on this node, for ever.
    pub id: u64,
    /// Its files.
    pub files: Vec<StageFile>,
}

/// One file of a stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StageFile {
    /// Column its rows belong to.
    pub column: ColumnFamily,
    /// Its name inside the stage's directory.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// CRC-32 of its bytes.
    pub crc: u32,
}

/// Ordered bytes of one node. Every call may wait for the disk unless it says otherwise: callers on an async runtime go
/// through [`crate::Blocking`].
pub trait Engine: Send + Sync + 'static {
    /// The value of a key now.
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// The value of a key now, without waiting for the disk.
    fn get_cached(&self, column: ColumnFamily, key: &[u8]) -> Result<Cached, StorageError>;

    /// [`Engine::get`] of the `data` column on behalf of a read, which the row cache counts and may cache.
    fn read_row(&self, key: &[u8], _reader: &KeyspaceCache) -> Result<Option<Bytes>, StorageError> {
        self.get(ColumnFamily::Data, key)
    }

    /// [`Engine::read_row`] without waiting for the disk.
    fn read_row_cached(&self, key: &[u8], _reader: &KeyspaceCache) -> Result<Cached, StorageError> {
        self.get_cached(ColumnFamily::Data, key)
    }

    /// [`Engine::read_row_cached`] of each of `keys`, in their order.
    fn read_rows_cached(&self, keys: &[&[u8]], reader: &KeyspaceCache) -> Result<Vec<Cached>, StorageError> {
        keys.iter().map(|key| self.read_row_cached(key, reader)).collect()
    }

    /// The row cache, if this engine has one.
    fn row_cache(&self) -> Option<&RowCache> {
        None
    }

    /// The value of a key as of the last flush: what a crash now would leave behind.
    fn get_persisted(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Everything as of now, unmoved by later writes. Holding one keeps old bytes alive: give it a deadline.
    fn view(&self) -> Arc<dyn View>;

    /// Applies edits in their order: atomic, visible on return, *not* durable.
    fn write_edits(&self, edits: &[Edit]) -> Result<(), StorageError>;

    /// The same with a batch.
    fn write(&self, batch: &Batch) -> Result<(), StorageError> {
        self.write_edits(batch.edits())
    }

    /// The same with a batch that nobody needs afterwards: an engine that keeps rows in memory takes them as they are.
    fn write_consuming(&self, batch: Batch) -> Result<(), StorageError> {
        self.write(&batch)
    }

    /// Sets or removes each of these keys, all at once: as edits, and nobody has to own them.
    fn write_rows(&self, rows: &[RowRef<'_>]) -> Result<(), StorageError> {
        let edits = rows.iter().map(|&(column, key, value)| match value {
            Some(value) => Edit::Put(column, key.clone(), value.clone()),
            None => Edit::Delete(column, key.clone()),
        });
        self.write_edits(&edits.collect::<Vec<_>>())
    }

    /// Whether a write now would touch memory only, and be done in microseconds.
    fn can_write_inline(&self) -> bool {
        false
    }

    /// Makes everything written so far durable, all columns together. An engine that is behind with compaction catches
    /// up first, which may take minutes: no work for a thread that requests need.
    fn flush(&self) -> Result<(), StorageError>;

    /// Begins a stage: sorted files that [`Engine::ingest`] takes in. An existing stage of that id is replaced.
    fn stage(&self, id: u64) -> Result<Box<dyn IngestWriter>, StorageError>;

    /// Checks that every file of a stage is there with its size and checksum.
    fn verify_stage(&self, manifest: &StageManifest) -> Result<(), StorageError>;

    /// Takes the rows of a verified stage in, durably, and with them everything written before: no staged row is
    /// durable where an earlier write is not. Repeating it is harmless. The stage's files stay until
    /// [`Engine::discard_stage`].
    fn ingest(&self, manifest: &StageManifest) -> Result<(), StorageError>;

    /// The stages that lie on the disk.
    fn stages(&self) -> Result<Vec<u64>, StorageError>;

    /// Removes a stage; one that is not there is no error.
    fn discard_stage(&self, id: u64) -> Result<(), StorageError>;

    /// The first background failure (flush, compaction), if any: the node must poison itself.
    fn background_error(&self) -> Option<StorageError>;

    /// Disk space that the next flush and the next compaction may need, besides what is in use.
    fn scratch_space_bytes(&self) -> u64 {
        0
    }

    /// Starts a round of compaction in the background that frees the space of deleted and overwritten rows. Repeated
    /// calls finish the work, and then cost nothing.
    fn reclaim(&self) {}

    /// Figures for `/metrics` and status.
    fn stats(&self) -> EngineStats;

    /// About how many bytes lie in each of these ranges of a column, without reading them: good enough to weigh shards
    /// against each other, never to be decided on by a protocol.
    fn estimate(&self, column: ColumnFamily, ranges: &[KeyRange]) -> Vec<u64>;
}

/// An unmoving view of the engine.
pub trait View: Send + Sync {
    /// The value of a key in this view.
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Walks a range of this view. `fill_cache` is false for walks that touch much and come once.
    fn cursor(&self, column: ColumnFamily, range: KeyRange, direction: Direction) -> Box<dyn Cursor>;
}

/// Walks rows in key order. Owns its view.
pub trait Cursor: Send {
    /// The next row, or `None` at the end.
    fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, StorageError>;
}

/// Writes the files of one stage. Rows arrive in ascending key order within a column, one column after the other.
pub trait IngestWriter: Send {
    /// Adds one row.
    fn put(&mut self, column: ColumnFamily, key: &[u8], value: &[u8]) -> Result<(), StorageError>;

    /// Finishes and syncs all files and their directory.
    fn finish(self: Box<Self>) -> Result<StageManifest, StorageError>;
}

/// Figures of an engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Bytes written but not flushed.
    pub memory_bytes: u64,
    /// Bytes on disk.
    pub disk_bytes: u64,
    /// Bytes of the block cache in use.
    pub cache_bytes: u64,
    /// Whether writes are being slowed down.
    pub is_stalled: bool,
}
