//! Maps RocksDB errors to `StorageError` and latches the first one.
//!
//! **Invariant.** The first failure is never replaced or cleared. A node with a failed engine is poisoned until it
//! restarts. A flush without disk space is no failure while the engine waits for space: RocksDB keeps the memtables,
//! refuses writes whole, and resumes by itself.

use crate::error::StorageError;
use parking_lot::{Condvar, Mutex};
use std::{
    path::Path,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// The pause between attempts while the disk is full. RocksDB's C API does not report that it has resumed.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The first failure of an engine, and whether it waits for disk space.
#[derive(Debug, Default)]
pub(super) struct Health {
    first: OnceLock<StorageError>,
    is_out_of_space: AtomicBool,
    may_wait: Mutex<bool>,
    may_wait_changed: Condvar,
}

impl Health {
    /// Records a failure and returns the first one recorded.
    pub(super) fn fail(&self, error: StorageError) -> StorageError {
        let first = self.first.get_or_init(|| {
            tracing::error!(%error, "engine failed");
            error
        });
        first.clone()
    }

    /// The first failure, if any.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        match self.first.get().cloned() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    pub(super) fn set_wait_for_space(&self, is_enabled: bool) {
        *self.may_wait.lock() = is_enabled;
        self.may_wait_changed.notify_all();
    }

    pub(super) fn is_out_of_space(&self) -> bool {
        self.is_out_of_space.load(Ordering::Relaxed)
    }

    pub(super) fn record_out_of_space(&self, why: &str) {
        if !self.is_out_of_space.swap(true, Ordering::Relaxed) {
            tracing::warn!(why, "a flush ran out of disk space; the engine takes no writes until there is space");
        }
    }

    pub(super) fn record_flush(&self) {
        if self.is_out_of_space.swap(false, Ordering::Relaxed) {
            tracing::info!("the engine has disk space again");
        }
    }

    /// Runs a write or flush, and repeats it while RocksDB refuses it for lack of space. Any other error is latched,
    /// except for damage, which an ingest may meet before it has changed anything.
    pub(super) fn run(&self, mut attempt: impl FnMut() -> Result<(), StorageError>) -> Result<(), StorageError> {
        loop {
            // The listener latches a full disk that RocksDB does not recover from, such as one in the manifest.
            self.check()?;
            let Err(error) = attempt() else { return Ok(()) };
            let mut may_wait = self.may_wait.lock();
            match &error {
                StorageError::DiskFull(why) if *may_wait => self.record_out_of_space(why),
                StorageError::Damaged(_) => return Err(error),
                _ => return Err(self.fail(error)),
            }
            self.may_wait_changed.wait_for(&mut may_wait, RETRY_INTERVAL);
        }
    }
}

pub(super) fn engine_error(operation: &'static str, error: &rocksdb::Error) -> StorageError {
    from_message(operation, error.as_ref())
}

/// Maps an error from opening the database, most often a locked directory.
pub(super) fn open_error(path: &Path, error: &rocksdb::Error) -> StorageError {
    let message: &str = error.as_ref();
    let path = path.display();
    if message.contains("lock file") || message.contains("lock hold by current process") {
        return StorageError::Engine(format!("{path} is in use by another process: {message}"));
    }
    from_message("open", message)
}

/// RocksDB's errors are text: `kind: what: why`.
pub(super) fn from_message(operation: &'static str, message: &str) -> StorageError {
    if message.contains("No space left on device") || message.contains("Space limit reached") {
        return StorageError::DiskFull(format!("{operation} of the engine: {message}"));
    }
    if let Some(why) = message.strip_prefix("Corruption: ") {
        return StorageError::Corrupt { file: "engine".to_owned(), offset: 0, why: format!("{operation}: {why}") };
    }
    if let Some(why) = message.strip_prefix("IO error: ") {
        return StorageError::Io { operation, path: "engine".to_owned(), why: why.to_owned() };
    }
    StorageError::Engine(format!("{operation}: {message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enospc_maps_to_disk_full() {
        let message =
            "IO error: No space left on device: While appending to file: /x/000012.sst: No space left on device";
        assert!(matches!(from_message("flush", message), StorageError::DiskFull(_)));
    }

    #[test]
    fn corruption_and_io_keep_their_reason() {
        let corrupt = from_message("read", "Corruption: block checksum mismatch in /x/000012.sst offset 7");
        assert_eq!(
            corrupt.to_string(),
            "corruption in engine at byte 0: read: block checksum mismatch in /x/000012.sst offset 7"
        );
        let io = from_message("flush", "IO error: While open a file for appending: /x: Permission denied");
        assert_eq!(io.to_string(), "flush of engine: While open a file for appending: /x: Permission denied");
        assert_eq!(from_message("write", "Busy: "), StorageError::Engine("write: Busy: ".to_owned()));
    }

    #[test]
    fn first_failure_is_sticky() {
        let health = Health::default();
        health.check().unwrap();
        let first = health.fail(StorageError::Engine("first".to_owned()));
        assert_eq!(health.fail(StorageError::Engine("second".to_owned())), first);
        assert_eq!(health.check(), Err(first));
    }
}
