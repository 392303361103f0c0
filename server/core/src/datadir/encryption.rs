//! Decides whether a data directory is encrypted, and switches encryption on for one that has data.
//!
//! ```text
//!   engine, journal ──copy──▶ encrypting/ ──rename──▶ encrypted/ ──▶ replace engine and journal
//!   └───── a start without a key goes back ─────┘     └────── every start goes on ───────────┘
//! ```
//!
//! A copy leaves no plaintext behind in table files, logs or recycled segments, which rewriting rows in place would.
//!
//! **Invariant.** An engine or journal is encrypted entirely or not at all. The originals stay until the rename.

use super::{
    atomic_file,
    identity::{self, IdentityError},
    keyring::{self, Keyring, KeyringError},
    storage::{ENGINE, JOURNAL, Storage},
    storage_key::{self, StorageKey, StorageKeyError},
};
use crate::config::Config;
use kvorum_storage::{StorageError, cipher::Cipher, copy, journal::BatchNumber};
use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// The copy while it is written.
const COPYING: &str = "encrypting";
/// The complete copy, until its parts are in their places.
const COPIED: &str = "encrypted";

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Why a directory cannot be opened as configured.
#[derive(Debug, thiserror::Error)]
pub(super) enum EncryptionError {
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
    #[error("this node stopped while it installed a snapshot: start it once without [encryption], then switch it on")]
    Installing,
    #[error(
        "{} is a link or a mount point, which an encrypted copy cannot replace: move it into the data directory \
         while encryption is switched on", .0.display()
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

/// Returns the cipher of this run, or `None` if encryption is off. Blocks while existing data is encrypted.
pub(super) fn prepare(config: &Config, directory: &Path) -> Result<Option<Arc<Cipher>>, EncryptionError> {
    let copying = directory.join(COPYING);
    let copied = directory.join(COPIED);
    // The identity is marked from the start of the copy, and still tells if the keyring is lost.
    let is_encrypted = exists(&directory.join(keyring::FILE))?
        || exists(&copied)?
        || identity::is_encrypted(directory)? && !exists(&copying)?;
    let keys = match &config.storage_key {
        Some(source) => storage_key::read(source)?,
        None if is_encrypted => return Err(EncryptionError::NoKey(directory.to_owned())),
        None => return abandon_copy(directory).map(|()| None),
    };
    if !is_encrypted {
        if exists(&directory.join(ENGINE).join("db"))? || exists(&directory.join(JOURNAL).join("lock"))? {
            switch_on(config, directory, &keys)?;
        } else {
            abandon_copy(directory)?;
            Keyring::default().begin_run(directory, &keys[0])?;
        }
    }
    if exists(&copied.join(keyring::FILE))? {
        move_out(directory, keyring::FILE)?;
    }
    let cipher = Keyring::load(directory, &keys)?.begin_run(directory, &keys[0])?;
    identity::set_encrypted(directory, true)?;
    if exists(&copied)? {
        replace_originals(directory)?;
    }
    tracing::info!(earlier_storage_keys = keys.len() - 1, "encryption at rest is on, under the first storage key");
    Ok(Some(cipher))
}

/// Writes the encrypted copy, or continues with it, and commits to it.
fn switch_on(config: &Config, directory: &Path, keys: &[StorageKey]) -> Result<(), EncryptionError> {
    let copying = directory.join(COPYING);
    let device = fs::metadata(directory).map_err(failed("stat", directory))?.dev();
    for path in [ENGINE, JOURNAL].map(|name| directory.join(name)) {
        if fs::symlink_metadata(&path).is_ok_and(|found| found.is_symlink() || found.dev() != device) {
            return Err(EncryptionError::Elsewhere(path));
        }
    }
    // Only while the identity is marked is it certain that the originals have not changed.
    let keyring = if identity::is_encrypted(directory)? && exists(&copying.join(keyring::FILE))? {
        Keyring::load(&copying, keys)?
    } else {
        abandon_copy(directory)?;
        fs::create_dir(&copying).map_err(failed("create", &copying))?;
        sync(directory)?;
        Keyring::default()
    };
    let copy = || {
        identity::set_encrypted(directory, true)?;
        write_copy(config, directory, keyring.begin_run(&copying, &keys[0])?)
    };
    // Give the space back: a full disk is the likeliest failure. The next start repeats a removal that fails.
    copy().inspect_err(|_| drop(abandon_copy(directory)))?;
    sync(&copying)?;
    atomic_file::rename(directory, COPYING, COPIED).map_err(failed("rename", &copying))?;
    Ok(sync(directory)?)
}

fn write_copy(config: &Config, directory: &Path, cipher: Arc<Cipher>) -> Result<(), EncryptionError> {
    let from = Storage::open_with(config, directory, None, BatchNumber(0))?;
    // The journal names the staged files by their checksums, so they cannot be encrypted.
    if from.journal.groups().into_iter().any(|group| from.journal.group(group).installing.is_some()) {
        return Err(EncryptionError::Installing);
    }
    let copying = directory.join(COPYING);
    // Unlike the rows, the journal is small enough to begin again.
    remove(&copying.join(JOURNAL))?;
    // Peers would take lower batch numbers for a restored directory.
    let to = Storage::open_with(config, &copying, Some(cipher), from.journal.last_synced())?;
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

/// Removes an unfinished copy, which is useless once the originals change.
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

/// Puts the complete copy in place. Repeated after a crash, it does the rest.
fn replace_originals(directory: &Path) -> Result<(), StorageError> {
    for name in [ENGINE, JOURNAL] {
        if exists(&directory.join(COPIED).join(name))? {
            remove(&directory.join(name))?;
            move_out(directory, name)?;
        }
    }
    remove(&directory.join(COPIED))?;
    tracing::info!("the existing data is encrypted, and its plaintext is deleted");
    sync(directory)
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
