//! Moves table files into a database, all or none, through the adapter in `ingestion.cc`.
//!
//! Preparing links the files into the database's directory and syncs them. Committing logs them in its manifest, and
//! makes their rows visible. If the manifest's sync fails, RocksDB deletes the links although the record may be on the
//! disk, and could then never open the database again. So the links are restored.
//!
//! **Invariant.** A prepared ingestion is committed or aborted once, before its database closes.

#![expect(unsafe_code, reason = "RocksDB's ingestion in two steps exists in C++ only")]

use super::{
    database::Database,
    error::{Health, from_message},
    ingest::sync_directory,
};
use crate::error::StorageError;
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _, BoundColumnFamily};
use std::{
    ffi::{CStr, CString, c_char, c_void},
    fs, io,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{DirEntryExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
    ptr,
    sync::Arc,
};

/// How RocksDB refuses a file whose range has a key in a memtable.
const NEEDS_FLUSH: &str = "External file requires flush";

unsafe extern "C" {
    fn kvorum_prepare_ingestion(
        db: *mut ffi::rocksdb_t,
        columns: *const *mut ffi::rocksdb_column_family_handle_t,
        paths: *const *const c_char,
        count: usize,
        may_flush: bool,
        prepared: *mut *mut c_void,
    ) -> *mut c_char;
    fn kvorum_commit_ingestion(db: *mut ffi::rocksdb_t, prepared: *mut c_void) -> *mut c_char;
    fn kvorum_abort_ingestion(prepared: *mut c_void);
}

/// A file, and the column family that it goes to.
pub(super) type TableFile<'a> = (&'a Arc<BoundColumnFamily<'a>>, &'a Path);

/// What an ingestion does if a memtable has a key in the range of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnOverlap {
    Flush,
    Refuse,
}

/// A prepared ingestion.
pub(super) struct Ingestion<'a> {
    database: &'a Database,
    /// Null once RocksDB has consumed it.
    prepared: *mut c_void,
    /// Each file, and its link in the database's directory.
    links: Vec<(&'a Path, PathBuf)>,
}

impl<'a> Ingestion<'a> {
    /// The files of one column family must be consecutive.
    pub(super) fn prepare(
        database: &'a Database,
        files: &[TableFile<'a>],
        on_overlap: OnOverlap,
    ) -> Result<Self, StorageError> {
        let columns: Vec<_> = files.iter().map(|(column, _)| column.inner()).collect();
        let c_path = |path: &Path| CString::new(path.as_os_str().as_bytes()).expect("a file has this path");
        let paths: Vec<CString> = files.iter().map(|(_, path)| c_path(path)).collect();
        let pointers: Vec<_> = paths.iter().map(|path| path.as_ptr()).collect();
        let may_flush = on_overlap == OnOverlap::Flush;
        let mut ingestion = Ingestion { database, prepared: ptr::null_mut(), links: Vec::new() };
        let prepared = &raw mut ingestion.prepared;
        // SAFETY: the database, the column families and the paths outlive this call, and both arrays have one element
        // for each file.
        let message = unsafe {
            let db = database.db().as_raw_ptr();
            take(kvorum_prepare_ingestion(db, columns.as_ptr(), pointers.as_ptr(), files.len(), may_flush, prepared))
        };
        if let Some(message) = message {
            return Err(ingestion.error(message));
        }
        // Without hard links RocksDB has copied the files, and there is nothing to restore.
        ingestion.links = links_in(database.db().path(), files).unwrap_or_default();
        Ok(ingestion)
    }

    /// Returns `false`, and changes nothing, if it is refused for an overlap.
    pub(super) fn commit(mut self, health: &Health) -> Result<bool, StorageError> {
        let prepared = std::mem::take(&mut self.prepared);
        // SAFETY: `prepared` is from this database, and is not used again.
        let message = unsafe { take(kvorum_commit_ingestion(self.database.db().as_raw_ptr(), prepared)) };
        let Some(message) = message else { return Ok(true) };
        // The listener records a failure of the manifest. A start deletes the links if that does not name them.
        if let Err(failure) = health.check() {
            for (file, link) in &self.links {
                drop(fs::hard_link(file, link));
            }
            drop(sync_directory(self.database.db().path()));
            return Err(failure);
        }
        if message.contains(NEEDS_FLUSH) { Ok(false) } else { Err(self.error(message)) }
    }

    /// RocksDB reads the files that the new ones overlap, and may meet damage there.
    fn error(&self, message: String) -> StorageError {
        if self.database.damage.record(&message) {
            return StorageError::Damaged(message);
        }
        from_message("ingest", &message)
    }
}

impl Drop for Ingestion<'_> {
    fn drop(&mut self) {
        // SAFETY: `prepared` is null or not yet consumed, and the database is still open.
        unsafe { kvorum_abort_ingestion(self.prepared) }
    }
}

/// Takes over the message of an adapter function.
///
/// # Safety
/// `message` is null, or a C string from `malloc` that nothing else uses.
unsafe fn take(message: *mut c_char) -> Option<String> {
    if message.is_null() {
        return None;
    }
    // SAFETY: the caller has promised that.
    unsafe {
        let text = CStr::from_ptr(message).to_string_lossy().into_owned();
        ffi::rocksdb_free(message.cast::<c_void>());
        Some(text)
    }
}

/// The hard links that these files have in `directory`.
fn links_in<'a>(directory: &Path, files: &[TableFile<'a>]) -> io::Result<Vec<(&'a Path, PathBuf)>> {
    let mut inodes = Vec::new();
    for (_, file) in files {
        inodes.push((*file, fs::metadata(file)?.ino()));
    }
    let mut links = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if let Some((file, _)) = inodes.iter().find(|(_, inode)| *inode == entry.ino()) {
            links.push((*file, entry.path()));
        }
    }
    Ok(links)
}
