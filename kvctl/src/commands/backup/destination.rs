//! Where backups are kept: a directory or an S3 prefix, with files in their envelopes.

use super::{
    envelope::{self, Envelope, EnvelopeError, FILE_BYTES_MAX},
    manifest::{DataFile, Manifest},
};
use crate::{
    args::BackupLocation,
    exit::{NotFound, Usage},
};
use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use kvorum_api::proto::BackupRows;
use object_store::{
    ClientConfigKey, ObjectStore, ObjectStoreExt as _, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey as S3Key},
    local::LocalFileSystem,
    path::Path,
    prefix::PrefixStore,
};
use prost::Message as _;
use std::{fs, os::unix::fs::DirBuilderExt as _, path::PathBuf, sync::Arc, time::Duration};
use thiserror::Error;
use tokio::{task::spawn_blocking, time::Instant};

/// Any of these says where the credentials come from. Without one the library would ask the cloud's metadata address.
const CREDENTIAL_SOURCES: [S3Key; 5] = [
    S3Key::AccessKeyId,
    S3Key::WebIdentityTokenFile,
    S3Key::ContainerCredentialsRelativeUri,
    S3Key::ContainerCredentialsFullUri,
    S3Key::MetadataEndpoint,
];

/// A file of a backup is missing or is not what was written.
#[derive(Clone, Debug, Error)]
#[error("{file} {problem}")]
pub struct Damage {
    pub file: String,
    pub problem: String,
}

pub struct Destination {
    /// As the user wrote it.
    pub name: String,
    pub store: Arc<dyn ObjectStore>,
    pub directory: Option<PathBuf>,
    /// Until when the lock in S3 is known to be held.
    pub locked_until: parking_lot::Mutex<Option<Instant>>,
    envelope: Envelope,
}

impl Destination {
    /// With `may_create`, a directory that does not exist is made.
    pub fn open(location: &BackupLocation, timeout: Duration, may_create: bool) -> anyhow::Result<Self> {
        let envelope =
            location.backup_key_file.as_deref().map(Envelope::with_key_file).transpose()?.unwrap_or_default();
        let (name, locked_until) = (location.destination.clone(), None.into());
        if let Some(address) = name.strip_prefix("s3://") {
            return Ok(Destination {
                store: open_s3(address, timeout)?,
                name,
                directory: None,
                locked_until,
                envelope,
            });
        }
        if name.contains("://") || name.starts_with("s3:") || name.is_empty() {
            return Err(Usage(format!("{name:?} is not a destination: name a directory, or s3://BUCKET/PREFIX")).into());
        }
        let directory = PathBuf::from(&name);
        if may_create {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
            made.with_context(|| format!("cannot make the directory {name}"))?;
        } else if !directory.is_dir() {
            return Err(NotFound(format!("there is no directory {name}: name the one given to `backup create`")).into());
        }
        let store = LocalFileSystem::new_with_prefix(&directory)?.with_fsync(true);
        Ok(Destination { name, store: Arc::new(store), directory: Some(directory), locked_until, envelope })
    }

    /// Adds what failed, and the likely fix, to an error of the store.
    pub fn explain(&self, action: &str, path: &str, error: object_store::Error) -> anyhow::Error {
        let causes = format!("{:#}", anyhow::Error::from(error));
        let has = |words: &[&str]| words.iter().any(|word| causes.contains(word));
        let advice = if has(&["No space left", "quota exceeded", "StorageFull", "507 Insufficient"]) {
            "the destination is full: make room, as with `kvctl backup prune`, and run the command again"
        } else if has(&["401 Unauthorized", "403 Forbidden"]) {
            "the destination refuses the credentials: check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their rights"
        } else if has(&["NoSuchBucket"]) {
            "there is no such bucket: create it, or correct its name"
        } else if has(&["timed out"]) {
            "the destination is too slow or does not answer: check it, or raise --timeout"
        } else if has(&["error sending request"]) {
            "the destination cannot be reached: check AWS_ENDPOINT, AWS_REGION and the network"
        } else {
            "check the destination and its permissions"
        };
        anyhow!("cannot {action} {}: {advice} ({causes})", self.shown(path))
    }

    /// The full name of a file.
    pub fn shown(&self, path: &str) -> String {
        format!("{}/{path}", self.name.trim_end_matches('/'))
    }

    pub fn damage(&self, path: &str, problem: impl ToString) -> Damage {
        Damage { file: self.shown(path), problem: problem.to_string() }
    }

    fn check_lock(&self) -> anyhow::Result<()> {
        let is_held = self.locked_until.lock().is_none_or(|until| Instant::now() < until);
        anyhow::ensure!(is_held, "the lock of {} was not renewed in time: it is slow or unreachable", self.name);
        Ok(())
    }

    /// Writes a file whole or not at all. Returns its size and checksum.
    pub async fn put(&self, path: &str, content: Bytes) -> anyhow::Result<(u64, String)> {
        let (envelope, name) = (self.envelope.clone(), path.to_owned());
        let file = spawn_blocking(move || envelope.pack(&name, &content)).await??;
        let written = (file.len() as u64, envelope::checksum(&file));
        self.check_lock()?;
        self.store.put(&Path::from(path), file.into()).await.map_err(|error| self.explain("write", path, error))?;
        Ok(written)
    }

    /// The bytes of a file as they are stored; `None` if there is no such file.
    pub async fn get_stored(&self, path: &str) -> anyhow::Result<Option<Bytes>> {
        let found = match self.store.get(&Path::from(path)).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            found => found.map_err(|error| self.explain("read", path, error))?,
        };
        if found.meta.size > FILE_BYTES_MAX as u64 {
            return Err(self.damage(path, "is damaged: it is larger than any file of a backup").into());
        }
        found.bytes().await.map(Some).map_err(|error| self.explain("read", path, error))
    }

    async fn unpack(&self, path: &str, file: Bytes) -> anyhow::Result<Vec<u8>> {
        let (envelope, name) = (self.envelope.clone(), path.to_owned());
        spawn_blocking(move || envelope.open(&name, &file)).await?.map_err(|error| match error {
            EnvelopeError::Damaged => self.damage(path, error).into(),
            _ => Usage(format!("{} {error}", self.shown(path))).into(),
        })
    }

    pub async fn put_manifest(&self, path: &str, manifest: &Manifest) -> anyhow::Result<()> {
        self.put(path, serde_json::to_vec(manifest)?.into()).await.map(drop)
    }

    pub async fn get_manifest(&self, path: &str) -> anyhow::Result<Option<Manifest>> {
        let Some(file) = self.get_stored(path).await? else { return Ok(None) };
        let manifest = serde_json::from_slice::<Manifest>(&self.unpack(path, file).await?).ok();
        let manifest = manifest.filter(|it| path.split('/').next() == Some(&it.id));
        Ok(Some(manifest.ok_or_else(|| self.damage(path, "is not the manifest of this backup"))?))
    }

    /// Reads a data file, and checks it against its manifest.
    pub async fn get_rows(&self, file: &DataFile) -> anyhow::Result<BackupRows> {
        let stored = self.get_stored(&file.path).await?.ok_or_else(|| self.damage(&file.path, "is missing"))?;
        if envelope::checksum(&stored) != file.checksum {
            return Err(self.damage(&file.path, EnvelopeError::Damaged).into());
        }
        let rows = BackupRows::decode(Bytes::from(self.unpack(&file.path, stored).await?)).ok();
        let rows = rows.filter(|rows| rows.rows.len() as u64 == file.rows);
        Ok(rows.ok_or_else(|| self.damage(&file.path, "is damaged: its rows cannot be read"))?)
    }

    /// The names of the directories at the top.
    pub async fn directories(&self) -> anyhow::Result<Vec<String>> {
        let listed = self.store.list_with_delimiter(None).await.map_err(|error| self.explain("list", "", error))?;
        Ok(listed.common_prefixes.iter().filter_map(|path| Some(path.filename()?.to_owned())).collect())
    }

    pub async fn files_in(&self, directory: &str) -> anyhow::Result<Vec<Path>> {
        let files = self.store.list(Some(&Path::from(directory))).map_ok(|file| file.location);
        files.try_collect().await.map_err(|error| self.explain("list", directory, error))
    }

    /// A file that is gone already is no error.
    pub async fn delete(&self, paths: Vec<Path>) -> anyhow::Result<()> {
        self.check_lock()?;
        let first = paths.first().map(Path::to_string).unwrap_or_default();
        let mut deleted = self.store.delete_stream(futures::stream::iter(paths).map(Ok).boxed());
        while let Some(result) = deleted.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.explain("delete", &first, error)),
            }
        }
        Ok(())
    }
}

fn open_s3(address: &str, timeout: Duration) -> anyhow::Result<Arc<dyn ObjectStore>> {
    let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
    let is_bucket = !bucket.is_empty() && bucket.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it));
    let Some(prefix) = Path::parse(prefix).ok().filter(|_| is_bucket) else {
        return Err(Usage(format!("s3://{address} is not a destination: write s3://BUCKET/PREFIX")).into());
    };
    let builder = AmazonS3Builder::from_env();
    if CREDENTIAL_SOURCES.iter().all(|key| builder.get_config_value(key).is_none()) {
        let fix = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_METADATA_ENDPOINT for an instance's role";
        return Err(Usage(format!("there are no credentials for s3://{bucket}: {fix}")).into());
    }
    let endpoint = [S3Key::S3Endpoint, S3Key::Endpoint].iter().find_map(|key| builder.get_config_value(key));
    if let Some(endpoint) = endpoint.as_ref().filter(|it| reqwest::Url::parse(it).map_or(true, |it| !it.has_host())) {
        return Err(Usage(format!("AWS_ENDPOINT is {endpoint:?}: write it as https://HOST:PORT")).into());
    }
    // Fails only if there is one already.
    #[allow(deprecated, reason = "ring builds in seconds")]
    drop(rustls::crypto::ring::default_provider().install_default());
    let store = builder
        .with_bucket_name(bucket)
        .with_allow_http(endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")))
        .with_config(S3Key::Client(ClientConfigKey::Timeout), format!("{}ms", timeout.as_millis()))
        .with_retry(RetryConfig { max_retries: 5, retry_timeout: timeout, ..RetryConfig::default() })
        .build();
    let store = store.map_err(|error| Usage(format!("the AWS_* environment variables cannot be used: {error}")))?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}
