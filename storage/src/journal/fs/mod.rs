//! The file system interface of the journal.
//!
//! `file` implements it with real files and the simulated disk with sectors in memory, so all code above it is shared.
//!
//! **Invariant.** Data written before a successful `sync` survives a power loss; a rename survives once
//! `sync_directory` has returned.
//!
//! There is no append or truncate: a segment has its full size before its first record.

pub(crate) mod sim;

use std::io::{self, IoSlice};
use std::sync::Arc;

/// A directory that one journal owns exclusively.
pub(super) trait FileSystem: Send {
    /// Names of all files, in any order.
    fn names(&self) -> io::Result<Vec<String>>;

    /// Opens an existing file.
    fn open(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>>;

    /// Creates an empty file.
    fn create(&self, name: &str) -> io::Result<Arc<dyn SegmentFile>>;

    /// Renames a file, which may be open. The target must not exist.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all earlier creates, renames and removes durable.
    fn sync_directory(&self) -> io::Result<()>;

    /// A file's path, for error messages.
    fn path(&self, name: &str) -> String;
}

/// A segment file. Any thread may read it; only the journal's writer writes it.
pub(super) trait SegmentFile: Send + Sync {
    /// Its length in bytes.
    fn length(&self) -> io::Result<u64>;

    /// Reads from `offset` until `into` is full or the file ends. Returns the number of bytes read.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize>;

    /// Writes `parts` contiguously, in one system call where possible. May overwrite the bytes after them with zeros.
    fn write_at(&self, offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()>;

    /// Extends the file from `from`, its current end, to `to` by writing zeros, so that real blocks are allocated.
    fn preallocate(&self, from: u64, to: u64) -> io::Result<()>;

    /// Makes all earlier writes durable.
    fn sync(&self) -> io::Result<()>;
}
