//! Decides how a data directory is encrypted, and copies its data when that changes.
//!
//! ```text
//!   plain data ────────copy──▶ encrypting/ ───┬─rename─▶ encrypted/ ──▶ replace keyring, engine and journal
//!   encrypted values ──copy──▶ reencrypting/ ─┘
//!   └──── a start can go back to the originals ────┘     └───────────── every start goes on ─────────────┘
//! ```
//!
//! A copy leaves nothing readable behind in table files, logs or recycled segments, which rewriting rows in place
//! would.
//!
//! **Invariant.** An engine and its journal have one [`Coverage`] throughout, or no encryption. The originals stay
//! until the rename.

use super::{
    atomic_file,
    identity::{self, DataDirectory, IdentityError},
    keyring::{self, Keyring, KeyringError},
    map_file,
    small_files::{CLUSTER_KEY, SmallFiles},
    storage::{ENGINE, JOURNAL, Storage, has_data},
    storage_key::{StorageKey, StorageKeyError, StorageKeys},
};
use crate::config::Config;
use kvorum_consensus::metadata::ClusterMap;
use kvorum_storage::{
    StorageError,
    cipher::{Cipher, Coverage},
    copy,
    journal::BatchNumber,
};
use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// The copy of plain data while it is written.
const COPYING: &str = "encrypting";
/// The copy of encrypted values while it is written.
const RECOPYING: &str = "reencrypting";
/// A file in that copy, with the number of the last run that has opened the originals for it.
const SOURCE_RUN: &str = "source-run";
/// The complete copy, until its parts are in their places.
const COPIED: &str = "encrypted";

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Why a directory cannot be opened as configured.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    #[error(transparent)]
    Key(#[from] StorageKeyError),
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("data directory {} is encrypted: set encryption.key_file or encryption.key_command", .0.display())]
    NoKey(PathBuf),
    #[error("this node stopped while it installed a snapshot: let it finish that with the settings of its last start")]
    Installing,
    #[error(
        "{} is a link or a mount point, which an encrypted copy cannot replace: move it into the data directory \
         for one start", .0.display()
    )]
    Elsewhere(PathBuf),
}

impl From<EncryptionError> for StorageError {
    fn from(error: EncryptionError) -> Self {
        match error {
            EncryptionError::Storage(error) => error,
            error => StorageError::Encryption(error.to_string()),
        }
    }
}

/// Reads the storage keys, and checks them before the node reads any encrypted file.
///
/// # Errors
/// The directory is encrypted, and the configuration gives no key that fits.
pub fn unlock(directory: DataDirectory, config: &Config) -> Result<DataDirectory, EncryptionError> {
    let keys = StorageKeys::read(config)?;
    let path = directory.path();
    if keys.0.is_empty() && is_encrypted(path)? {
        return Err(EncryptionError::NoKey(path.to_owned()));
    }
    if exists(&path.join(keyring::FILE))? {
        Keyring::load(path, &keys.0)?;
    }
    Ok(directory.with_storage_keys(keys))
}

/// Whether only the values in `directory` are encrypted. May block.
#[must_use]
pub fn has_readable_keys(directory: &Path) -> bool {
    keyring::coverage(directory) == Some(Coverage::Values)
}

fn is_encrypted(directory: &Path) -> Result<bool, EncryptionError> {
    // The identity is marked from the start of the copy, and still tells if the keyring is lost.
    Ok(exists(&directory.join(keyring::FILE))?
        || exists(&directory.join(COPIED))?
        || identity::is_encrypted(directory)? && !exists(&directory.join(COPYING))?)
}

/// Returns the cipher of this run, or `None` if encryption is off. Blocks while existing data is copied.
pub(super) fn prepare(
    config: &Config,
    files: &SmallFiles,
    map: Option<&ClusterMap>,
) -> Result<Option<Arc<Cipher>>, EncryptionError> {
    let directory = files.directory();
    let keys = &*files.keys.0;
    let coverage = files.coverage(map);
    match (keys.first(), is_encrypted(directory)?) {
        (None, true) => return Err(EncryptionError::NoKey(directory.to_owned())),
        (None, false) => return abandon_copy(directory).map(|()| None),
        (Some(_), true) => {}
        (Some(_), false) if has_data(directory) => switch_on(config, directory, keys, coverage)?,
        (Some(key), false) => {
            abandon_copy(directory)?;
            Keyring::new(coverage).begin_run(directory, key)?;
        }
    }
    replace_originals(directory, keys)?;
    if has_readable_keys(directory) && coverage == Coverage::Files {
        match copy_to_encrypted_files(config, directory, keys) {
            Ok(()) => commit(directory, RECOPYING).and_then(|()| replace_originals(directory, keys))?,
            // The operator has only restarted the node, and a running node can repair damage and free space.
            Err(error) => tracing::warn!(%error, "keys stay readable on this disk; the next start tries again"),
        }
    }
    remove(&directory.join(RECOPYING))?;
    let cipher = Keyring::load(directory, keys)?.begin_run(directory, &keys[0])?;
    identity::set_encrypted(directory, true)?;
    for name in [CLUSTER_KEY, map_file::FILE, map_file::FILE_PREVIOUS] {
        let encrypted = atomic_file::remove_temporary(directory, name).and_then(|_| files.encrypt_anew(name));
        encrypted.map_err(failed("encrypt", &directory.join(name)))?;
    }
    let earlier_storage_keys = keys.len() - 1;
    tracing::info!(earlier_storage_keys, coverage = ?cipher.coverage(), "encryption at rest is on");
    Ok(Some(cipher))
}

/// Writes the encrypted copy of plain data, or continues with it, and commits to it.
fn switch_on(
    config: &Config,
    directory: &Path,
    keys: &[StorageKey],
    coverage: Coverage,
) -> Result<(), EncryptionError> {
    let copying = directory.join(COPYING);
    check_replaceable(directory)?;
    // Only while the identity is marked is it certain that the originals have not changed.
    let keyring = if identity::is_encrypted(directory)? && exists(&copying.join(keyring::FILE))? {
        Keyring::load(&copying, keys)?
    } else {
        abandon_copy(directory)?;
        atomic_file::create_directory(&copying).map_err(failed("create", &copying))?;
        Keyring::new(coverage)
    };
    let copy = || {
        identity::set_encrypted(directory, true)?;
        let cipher = keyring.begin_run(&copying, &keys[0])?;
        write_copy(config, &Storage::open_with(config, directory, None, BatchNumber(0))?, &copying, cipher)
    };
    // Give the space back: a full disk is the likeliest failure. The next start repeats a removal that fails.
    copy().inspect_err(|_| drop(abandon_copy(directory)))?;
    commit(directory, COPYING)
}

/// Writes the copy of a directory whose values are encrypted, or continues with it.
fn copy_to_encrypted_files(config: &Config, directory: &Path, keys: &[StorageKey]) -> Result<(), EncryptionError> {
    let copying = directory.join(RECOPYING);
    check_replaceable(directory)?;
    let source = Keyring::load(directory, keys)?;
    let runs = source.runs();
    // Every start of every release adds a key, so only with this count is it certain that none has changed the rows.
    let is_current = fs::read(copying.join(SOURCE_RUN)).is_ok_and(|bytes| bytes == runs.to_string().as_bytes());
    let keyring = if is_current {
        Keyring::load(&copying, keys)?
    } else {
        remove(&copying)?;
        atomic_file::create_directory(&copying).map_err(failed("create", &copying))?;
        Keyring::new(Coverage::Files)
    };
    let cipher = keyring.begin_run(&copying, &keys[0])?;
    let source_cipher = source.begin_run(directory, &keys[0])?;
    atomic_file::replace(&copying, SOURCE_RUN, (runs + 1).to_string().as_bytes()).map_err(failed("write", &copying))?;
    write_copy(config, &Storage::open_with(config, directory, Some(source_cipher), BatchNumber(0))?, &copying, cipher)
}

/// Fails unless a rename can put a copy in the place of the engine and of the journal.
fn check_replaceable(directory: &Path) -> Result<(), EncryptionError> {
    let device = fs::metadata(directory).map_err(failed("stat", directory))?.dev();
    for path in [ENGINE, JOURNAL].map(|name| directory.join(name)) {
        if fs::symlink_metadata(&path).is_ok_and(|found| found.is_symlink() || found.dev() != device) {
            return Err(EncryptionError::Elsewhere(path));
        }
    }
    Ok(())
}

fn write_copy(config: &Config, from: &Storage, copying: &Path, cipher: Arc<Cipher>) -> Result<(), EncryptionError> {
    // The journal names the staged files by their checksums, so they cannot be encrypted.
    if from.journal.groups().into_iter().any(|group| from.journal.group(group).installing.is_some()) {
        return Err(EncryptionError::Installing);
    }
    // Unlike the rows, the journal is small enough to begin again.
    remove(&copying.join(JOURNAL))?;
    // Peers would take lower batch numbers for a restored directory.
    let to = Storage::open_with(config, copying, Some(cipher), from.journal.last_synced())?;
    copy::records(&*from.journal, &*to.journal)?;
    let compressed_bytes = from.engine.stats().disk_bytes;
    tracing::info!(compressed_bytes, "encrypting the existing data; the node serves when that is done");
    let mut copied_bytes = 0;
    let mut logged = Instant::now();
    copy::rows(&*from.engine, &*to.engine, &mut |bytes| {
        copied_bytes += bytes;
        if logged.elapsed() >= PROGRESS_INTERVAL {
            logged = Instant::now();
            tracing::info!(copied_bytes, compressed_bytes, "encrypting the existing data");
        }
    })?;
    Ok(())
}

/// Makes the complete copy in `name` the one that every start goes on with.
fn commit(directory: &Path, name: &str) -> Result<(), EncryptionError> {
    let copying = directory.join(name);
    sync(&copying)?;
    atomic_file::rename(directory, name, COPIED).map_err(failed("rename", &copying))?;
    Ok(sync(directory)?)
}

/// Removes an unfinished copy of plain data, which is useless once the originals change.
fn abandon_copy(directory: &Path) -> Result<(), EncryptionError> {
    let copying = directory.join(COPYING);
    if exists(&copying)? {
        // Without its keyring the copy is never continued, and on a full disk the identity needs its space.
        for name in [keyring::FILE, ENGINE, JOURNAL] {
            remove(&copying.join(name))?;
            sync(&copying)?;
        }
        identity::set_encrypted(directory, false)?;
        remove(&copying)?;
    }
    Ok(())
}

/// Puts the complete copy in place, if there is one. Repeated after a crash, it does the rest.
fn replace_originals(directory: &Path, keys: &[StorageKey]) -> Result<(), EncryptionError> {
    let copied = directory.join(COPIED);
    if !exists(&copied)? {
        return Ok(());
    }
    // Without a usable keyring for the copy, the originals are the last way to the data.
    if exists(&copied.join(keyring::FILE))? {
        Keyring::load(&copied, keys)?;
        move_out(directory, keyring::FILE)?;
    }
    Keyring::load(directory, keys)?;
    for name in [ENGINE, JOURNAL] {
        if exists(&copied.join(name))? {
            remove(&directory.join(name))?;
            move_out(directory, name)?;
        }
    }
    remove(&copied)?;
    tracing::info!("the existing data is encrypted, and its originals are deleted");
    Ok(sync(directory)?)
}

/// Durably moves a part of the complete copy into the data directory.
fn move_out(directory: &Path, name: &str) -> Result<(), StorageError> {
    let copied = directory.join(COPIED);
    fs::rename(copied.join(name), directory.join(name)).map_err(failed("rename", &copied.join(name)))?;
    sync(directory).and_then(|()| sync(&copied))
}

/// Removes a file or a directory tree, if it exists.
fn remove(path: &Path) -> Result<(), StorageError> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(why) if why.kind() != io::ErrorKind::NotFound => Err(failed("remove", path)(why)),
        _ => Ok(()),
    }
}

fn exists(path: &Path) -> Result<bool, StorageError> {
    path.try_exists().map_err(failed("stat", path))
}

fn sync(directory: &Path) -> Result<(), StorageError> {
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed("sync", directory))
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    move |why| StorageError::io(operation, path.display().to_string(), &why)
}
