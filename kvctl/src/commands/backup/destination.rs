//! Where backups are kept: a directory or an S3 prefix, with files in their envelopes.
//!
//! **Invariant.** No attempt to write or delete in S3 begins while the lock may have run out.

use super::{
    envelope::{self, Envelope, EnvelopeError, FILE_BYTES_MAX},
    manifest::{DataFile, Manifest},
    s3,
    store_error::{Action, StoreError},
};
use crate::{
    args::BackupLocation,
    exit::{NotFound, Usage, print_stderr},
};
use anyhow::Context as _;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_api::{
    backoff::Backoff,
    proto::{BackupRecord, BackupRecords, backup_record::Kind},
};
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, local::LocalFileSystem, path::Path};
use parking_lot::Mutex;
use prost::Message as _;
use rand::{RngExt as _, rand_core::UnwrapErr, rngs::SysRng};
use std::{fs, os::unix::fs::DirBuilderExt as _, path::PathBuf, sync::Arc, time::Duration};
use thiserror::Error;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// A request to S3 is retried for this many times its timeout, so that one that hangs is repeated too.
const RETRY_TIMEOUTS: u32 = 3;
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(3);

/// Retries are reported once they have lasted this long, and then at the interval.
const WARN_AFTER: Duration = Duration::from_secs(2);
const WARN_INTERVAL: Duration = Duration::from_secs(30);

const DELETES_AT_ONCE: usize = 32;

/// A file of a backup is missing or is not what was written.
#[derive(Clone, Debug, Error)]
#[error("{file} {problem}")]
pub struct Damage {
    pub file: String,
    pub problem: String,
}

/// A file that was stored.
pub struct FileSummary {
    pub bytes: u64,
    pub checksum: String,
    /// As [`tag_of`] gives it for a listed file.
    pub tag: String,
}

pub struct Destination {
    /// As the user wrote it.
    pub name: String,
    pub store: Arc<dyn ObjectStore>,
    pub directory: Option<PathBuf>,
    /// Until when the lock in S3 is known to be held.
    pub locked_until: Mutex<Option<Instant>>,
    envelope: Envelope,
    retry_for: Duration,
    warned_at: Mutex<Option<Instant>>,
}

/// A text that changes whenever the file is written: its entity tag, which in a directory is made of its inode, size
/// and modification time.
pub fn tag_of(file: &ObjectMeta) -> String {
    match &file.e_tag {
        Some(tag) => tag.trim_matches('"').to_owned(),
        None => file.last_modified.timestamp().to_string(),
    }
}

impl Destination {
    /// With `may_create`, a directory that does not exist is made.
    pub fn open(location: &BackupLocation, timeout: Duration, may_create: bool) -> anyhow::Result<Self> {
        let envelope =
            location.backup_key_file.as_deref().map(Envelope::with_key_file).transpose()?.unwrap_or_default();
        let name = location.destination.clone();
        let mut directory = None;
        let store = match name.strip_prefix("s3://") {
            Some(address) => s3::open(address, timeout)?,
            None => {
                directory = Some(PathBuf::from(&name));
                open_directory(&name, may_create)?
            }
        };
        Ok(Destination {
            name,
            store,
            directory,
            locked_until: Mutex::new(None),
            envelope,
            retry_for: timeout.saturating_mul(RETRY_TIMEOUTS),
            warned_at: Mutex::new(None),
        })
    }

    /// The full name of a file.
    pub fn shown(&self, path: &str) -> String {
        format!("{}/{path}", self.name.trim_end_matches('/'))
    }

    pub fn damage(&self, path: &str, problem: impl ToString) -> Damage {
        Damage { file: self.shown(path), problem: problem.to_string() }
    }

    /// Repeats a request to S3 while it fails in a way that may pass.
    pub async fn retried<T, F>(&self, action: Action, path: &str, attempt: impl Fn() -> F) -> anyhow::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let began = Instant::now();
        let mut backoff = Backoff::new(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
        loop {
            while matches!(action, Action::Write | Action::Delete) && !self.may_write() {
                let problem = "the lock was not renewed in time: the destination is slow, failing or unreachable";
                anyhow::ensure!(began.elapsed() < self.retry_for, "cannot {action} {}: {problem}", self.shown(path));
                sleep(RETRY_PAUSE_MIN).await;
            }
            let error = match attempt().await {
                Ok(result) => return Ok(result),
                Err(error) => StoreError::new(action, self.shown(path), &error),
            };
            if self.directory.is_some() || !error.problem.is_transient() || began.elapsed() >= self.retry_for {
                return Err(error.into());
            }
            if began.elapsed() >= WARN_AFTER {
                self.warn(&error);
            }
            let jitter: f64 = UnwrapErr(SysRng).random_range(0.5..1.0);
            sleep(backoff.next_delay().mul_f64(jitter)).await;
        }
    }

    /// Reports an error that is being retried, unless another was reported recently.
    pub fn warn(&self, error: &StoreError) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            *warned_at = Some(Instant::now());
            print_stderr(&format!("warning: still trying: {error}"));
        }
    }

    pub fn may_write(&self) -> bool {
        self.locked_until.lock().is_none_or(|until| Instant::now() < until)
    }

    /// Writes a file whole or not at all. Its content is the parts, one after the other.
    pub async fn put(&self, path: &str, parts: Vec<Bytes>) -> anyhow::Result<FileSummary> {
        self.put_as(path, envelope::FORMAT, parts).await
    }

    async fn put_as(&self, path: &str, format: u8, parts: Vec<Bytes>) -> anyhow::Result<FileSummary> {
        let envelope = self.envelope.clone();
        let name = path.to_owned();
        let file = spawn_blocking(move || envelope.pack(&name, format, &parts)).await??;
        let bytes = file.len() as u64;
        let checksum = envelope::checksum(&file);
        let tag = self.put_stored(path, file.into()).await?;
        Ok(FileSummary { bytes, checksum, tag })
    }

    /// Writes bytes without an envelope, and returns their tag.
    pub async fn put_stored(&self, path: &str, file: Bytes) -> anyhow::Result<String> {
        let location = Path::from(path);
        let put = || async {
            let put = self.store.put(&location, file.clone().into()).await?;
            match put.e_tag {
                Some(tag) if self.directory.is_none() => Ok(tag.trim_matches('"').to_owned()),
                // NFS sets the modification time only when the file is synced.
                _ => self.store.head(&location).await.map(|stored| tag_of(&stored)),
            }
        };
        self.retried(Action::Write, path, put).await
    }

    /// The bytes of a file as they are stored; `None` if there is no such file.
    pub async fn get_stored(&self, path: &str) -> anyhow::Result<Option<Bytes>> {
        let location = Path::from(path);
        let get = || async {
            match self.store.get(&location).await {
                Ok(found) if found.meta.size > FILE_BYTES_MAX as u64 => {
                    Ok(Err(self.damage(path, "is damaged: it is larger than any file of a backup")))
                }
                Ok(found) => found.bytes().await.map(|bytes| Ok(Some(bytes))),
                Err(object_store::Error::NotFound { .. }) => Ok(Ok(None)),
                Err(error) => Err(error),
            }
        };
        let found: Result<Option<Bytes>, Damage> = self.retried(Action::Read, path, get).await?;
        Ok(found?)
    }

    async fn unpack(&self, path: &str, file: Bytes) -> anyhow::Result<Vec<u8>> {
        let envelope = self.envelope.clone();
        let name = path.to_owned();
        spawn_blocking(move || envelope.open(&name, &file)).await?.map_err(|error| match error {
            EnvelopeError::Damaged => self.damage(path, error).into(),
            _ => Usage(format!("{} {error}", self.shown(path))).into(),
        })
    }

    pub async fn put_manifest(&self, path: &str, manifest: &Manifest) -> anyhow::Result<()> {
        let has_options = manifest.keyspaces.iter().any(|keyspace| !keyspace.options.is_empty());
        let format = if has_options { envelope::FORMAT_OPTIONS } else { envelope::FORMAT };
        self.put_as(path, format, vec![serde_json::to_vec(manifest)?.into()]).await.map(drop)
    }

    pub async fn get_manifest(&self, path: &str) -> anyhow::Result<Option<Manifest>> {
        let Some(file) = self.get_stored(path).await? else { return Ok(None) };
        let manifest = serde_json::from_slice::<Manifest>(&self.unpack(path, file).await?).ok();
        let manifest = manifest.filter(|it| path.split('/').next() == Some(&it.id));
        Ok(Some(manifest.ok_or_else(|| self.damage(path, "is not the manifest of this backup"))?))
    }

    /// A data file as it is stored, if it ends with the checksum that its manifest has.
    async fn get_data(&self, file: &DataFile) -> anyhow::Result<Bytes> {
        let stored = self.get_stored(&file.path).await?.ok_or_else(|| self.damage(&file.path, "is missing"))?;
        if envelope::checksum(&stored) != file.checksum {
            return Err(self.damage(&file.path, EnvelopeError::Damaged).into());
        }
        Ok(stored)
    }

    /// Reads a data file, and checks its bytes against its manifest without unpacking them.
    pub async fn check_data(&self, file: &DataFile) -> anyhow::Result<()> {
        let stored = self.get_data(file).await?;
        let is_intact = spawn_blocking(move || envelope::checked(&stored).is_some()).await?;
        anyhow::ensure!(is_intact, self.damage(&file.path, EnvelopeError::Damaged));
        Ok(())
    }

    /// Reads a data file, and checks it against its manifest.
    pub async fn get_records(&self, file: &DataFile) -> anyhow::Result<Vec<BackupRecord>> {
        let stored = self.get_data(file).await?;
        let content = Bytes::from(self.unpack(&file.path, stored).await?);
        let decoded = spawn_blocking(move || BackupRecords::decode(content)).await?.ok();
        let records = decoded.map(|decoded| decoded.records).filter(|records| count_rows(records) == Some(file.rows));
        Ok(records.ok_or_else(|| self.damage(&file.path, "is damaged: its rows cannot be read"))?)
    }

    /// The names of the directories at the top.
    pub async fn directories(&self) -> anyhow::Result<Vec<String>> {
        let listed = self.retried(Action::List, "", || self.store.list_with_delimiter(None)).await?;
        Ok(listed.common_prefixes.iter().filter_map(|path| Some(path.filename()?.to_owned())).collect())
    }

    pub async fn files_in(&self, directory: &str) -> anyhow::Result<Vec<ObjectMeta>> {
        let prefix = Path::from(directory);
        self.retried(Action::List, directory, || self.store.list(Some(&prefix)).try_collect::<Vec<_>>()).await
    }

    /// A file that is gone already is no error.
    pub async fn delete(&self, paths: Vec<Path>) -> anyhow::Result<()> {
        stream::iter(paths).map(Ok).try_for_each_concurrent(DELETES_AT_ONCE, |path| self.delete_file(path)).await
    }

    async fn delete_file(&self, path: Path) -> anyhow::Result<()> {
        let delete = || async {
            match self.store.delete(&path).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                deleted => deleted,
            }
        };
        self.retried(Action::Delete, path.as_ref(), delete).await
    }
}

/// The records that are not about pages; `None` if one is of an unknown kind.
fn count_rows(records: &[BackupRecord]) -> Option<u64> {
    let mut rows = 0;
    for record in records {
        if !matches!(Kind::try_from(record.kind).ok()?, Kind::Page | Kind::RemovedPages) {
            rows += 1;
        }
    }
    Some(rows)
}

fn open_directory(name: &str, may_create: bool) -> anyhow::Result<Arc<dyn ObjectStore>> {
    if name.contains("://") || name.starts_with("s3:") || name.is_empty() {
        return Err(Usage(format!("{name:?} is not a destination: name a directory, or s3://BUCKET/PREFIX")).into());
    }
    let directory = PathBuf::from(name);
    if may_create {
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        made.with_context(|| format!("cannot make the directory {name}"))?;
    } else if !directory.is_dir() {
        return Err(NotFound(format!("there is no directory {name}: name the one given to `backup create`")).into());
    }
    Ok(Arc::new(LocalFileSystem::new_with_prefix(&directory)?.with_fsync(true)))
}
