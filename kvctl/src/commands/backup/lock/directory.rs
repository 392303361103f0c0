//! The lock of a directory: `flock` on a regular file in it, which NFS enforces across machines.
//!
//! **Invariant.** Only the holder removes the file, and a lock counts only while its file is the one under that name.

use super::{NAME, RENEW_INTERVAL, in_use};
use anyhow::Context as _;
use std::{
    fs::{self, File, TryLockError},
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};
use tokio::time::sleep;

/// An attempt is void if the last holder removes the file during it.
const ATTEMPTS_MAX: usize = 3;

pub struct DirectoryLock {
    directory: PathBuf,
    /// `None` while there is no space to create it, since `prune` must work then.
    file: Option<File>,
    /// The lock on the directory itself keeps other processes of this machine out while there is no `file`.
    _locked_directory: File,
}

impl DirectoryLock {
    pub fn acquire(directory: &Path) -> anyhow::Result<Self> {
        let opened = File::open(directory).with_context(|| format!("cannot open {}", directory.display()))?;
        if let Err(TryLockError::WouldBlock) = opened.try_lock() {
            return Err(in_use(directory.display()));
        }
        let file = lock_file(directory)?;
        Ok(DirectoryLock { directory: directory.to_owned(), file, _locked_directory: opened })
    }

    /// Locks again whenever the file was removed. Returns once that fails.
    pub async fn keep(self) -> anyhow::Error {
        let mut lock = self;
        loop {
            sleep(RENEW_INTERVAL).await;
            if lock.is_held() {
                continue;
            }
            let directory = lock.directory.clone();
            drop(lock);
            lock = match DirectoryLock::acquire(&directory) {
                Ok(lock) => lock,
                Err(error) => return error.context("the lock was removed"),
            };
        }
    }

    fn is_held(&self) -> bool {
        self.file.as_ref().is_some_and(|file| is_at(file, &self.directory.join(NAME)))
    }
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // A file that stays could belong to a user other than the next one.
        if self.is_held() {
            drop(fs::remove_file(self.directory.join(NAME)));
        }
    }
}

fn lock_file(directory: &Path) -> anyhow::Result<Option<File>> {
    let path = directory.join(NAME);
    for _ in 0..ATTEMPTS_MAX {
        let file = match File::options().write(true).create(true).truncate(false).open(&path) {
            Ok(file) => file,
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => return Ok(None),
            Err(error) => {
                let fix = "check its permissions and those of the directory";
                return Err(error).context(format!("cannot write {}: {fix}", path.display()));
            }
        };
        match file.try_lock() {
            Ok(()) if is_at(&file, &path) => return Ok(Some(file)),
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => break,
            Err(TryLockError::Error(error)) => {
                let fix = "use a file system that has locks, or mount NFS with its lock service";
                return Err(error).context(format!("cannot lock {}: {fix}", path.display()));
            }
        }
    }
    Err(in_use(directory.display()))
}

/// Opens the path, because NFS may answer a plain `stat` from its cache.
fn is_at(file: &File, path: &Path) -> bool {
    let identity = |file: &File| file.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    File::open(path).is_ok_and(|named| identity(&named) == identity(file))
}
