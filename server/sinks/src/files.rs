//! The file sink: one file of JSON Lines for each batch, in a directory or an S3 bucket.
//!
//! **Invariant.** A file appears whole, and its name depends on its content, so no delivery overwrites other events.
//! Instance metadata is asked only at the address in `metadata_endpoint`.

use crate::{
    Delivery, Report, S3Target, Sink, SinkConfig, SinkError, content_id,
    http::{self, BoundedClient},
    json,
};
use futures::future::BoxFuture;
use object_store::{
    ObjectStore, ObjectStoreExt as _, RetryConfig, aws::AmazonS3Builder, local::LocalFileSystem, path::Path,
    prefix::PrefixStore,
};
use std::{path::PathBuf, sync::Arc};
use tokio::{runtime::Handle, sync::Semaphore, task::spawn_blocking};

/// A write to a file system that hangs keeps its threads after the caller has given up.
const DIRECTORY_WRITES_MAX: usize = 16;

pub enum FileSink {
    /// Opened for each batch, so that a volume may be mounted after the node has started.
    Directory {
        path: PathBuf,
        writes: Arc<Semaphore>,
    },
    Bucket(Box<dyn ObjectStore>),
}

impl FileSink {
    pub fn in_directory(path: &std::path::Path) -> Self {
        FileSink::Directory { path: path.to_owned(), writes: Arc::new(Semaphore::new(DIRECTORY_WRITES_MAX)) }
    }

    pub fn in_bucket(config: &SinkConfig, target: &S3Target) -> Result<Self, SinkError> {
        let Some((bucket, prefix)) = bucket_and_prefix(&target.url) else {
            return Err(SinkError::failed("url is not valid: write s3://BUCKET/PREFIX"));
        };
        if target.region.is_empty() || !target.region.chars().all(is_name_character) {
            return Err(SinkError::failed("region is not valid: write a name such as us-east-1"));
        }
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(&target.region)
            .with_http_connector(BoundedClient(http::client(config)?))
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        if let Some(endpoint) = &target.endpoint {
            builder = builder.with_endpoint(plain_url("endpoint", endpoint)?);
        }
        builder = match (&config.user, config.read_secret()?, &target.metadata_endpoint) {
            (Some(user), Some(secret), None) if user.chars().all(|it| it.is_ascii_graphic()) => {
                builder.with_access_key_id(user).with_secret_access_key(secret)
            }
            (None, None, Some(endpoint)) => builder.with_metadata_endpoint(plain_url("metadata_endpoint", endpoint)?),
            _ => {
                return Err(SinkError::failed(
                    "S3 needs either user (the access key id) with secret_file or secret, or only metadata_endpoint",
                ));
            }
        };
        let store = builder.build().map_err(|error| SinkError::caused("the S3 settings cannot be used", &error))?;
        Ok(FileSink::Bucket(Box::new(PrefixStore::new(store, prefix))))
    }

    async fn write(&self, delivery: Delivery<'_>) -> Result<(), SinkError> {
        let mut lines = Vec::new();
        for event in delivery.events {
            lines.extend(json::event_line(event));
            lines.push(b'\n');
        }
        let name = Path::from(file_name(delivery, &lines));
        let (path, writes) = match self {
            FileSink::Bucket(store) => return put(store.as_ref(), &name, lines).await,
            FileSink::Directory { path, writes } => (path.clone(), writes.clone()),
        };
        let Ok(permit) = writes.try_acquire_owned() else {
            return Err(SinkError::Failed(format!("earlier writes to {} hang: check its file system", path.display())));
        };
        let writing = spawn_blocking(move || {
            let _permit = permit;
            Handle::current().block_on(put(&open_directory(&path)?, &name, lines))
        });
        writing.await.map_err(|error| SinkError::caused("the file was not written", &error))?
    }
}

impl Sink for FileSink {
    fn deliver<'a>(&'a self, delivery: Delivery<'a>) -> BoxFuture<'a, Result<Report, SinkError>> {
        Box::pin(async move {
            self.write(delivery).await?;
            Ok(Report::done(delivery.events.len()))
        })
    }
}

/// The directory is not created: it may be the place of a volume that is not mounted.
fn open_directory(path: &std::path::Path) -> Result<LocalFileSystem, SinkError> {
    match LocalFileSystem::new_with_prefix(path) {
        Ok(directory) => Ok(directory.with_fsync(true)),
        Err(error) => Err(SinkError::caused(&format!("create the directory {}", path.display()), &error)),
    }
}

async fn put(store: &dyn ObjectStore, name: &Path, lines: Vec<u8>) -> Result<(), SinkError> {
    match store.put(name, lines.into()).await {
        Ok(_) => Ok(()),
        Err(error) => Err(SinkError::caused("the file was not written", &error)),
    }
}

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-._".contains(character)
}

fn bucket_and_prefix(url: &str) -> Option<(&str, Path)> {
    let address = url.strip_prefix("s3://")?;
    let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
    if bucket.is_empty() || !bucket.chars().all(is_name_character) {
        return None;
    }
    Some((bucket, Path::parse(prefix).ok()?))
}

/// The library's errors quote the address, so it must hold no secret.
fn plain_url(name: &str, text: &str) -> Result<String, SinkError> {
    let url = http::url(name, text)?;
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
        return Err(SinkError::Failed(format!("{name} has a user or a query: write only https://HOST:PORT")));
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

/// `CONSUMER/RUN/SHARD/FIRST-LAST.jsonl`, or `initial-HASH.jsonl` for rows of the scan.
fn file_name(delivery: Delivery<'_>, lines: &[u8]) -> String {
    let first = &delivery.events[0];
    let last = &delivery.events[delivery.events.len() - 1];
    let directory = format!("{}/{}/{}", delivery.source.consumer, first.run, first.shard);
    match (first.seq, last.seq) {
        (Some(first), Some(last)) => format!("{directory}/{first:020}-{last:020}.jsonl"),
        _ => format!("{directory}/initial-{}.jsonl", content_id(lines)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Secret, SecretSource, Target};
    use std::time::Duration;

    /// Opens the sink and delivers nothing, so no request is made.
    fn open(user: Option<&str>, secret: Option<&str>, endpoint: &str) -> Result<(), String> {
        let config = SinkConfig {
            target: Target::S3(S3Target {
                url: "s3://bucket/prefix".into(),
                region: "us-east-1".into(),
                endpoint: Some(endpoint.into()),
                metadata_endpoint: None,
            }),
            user: user.map(str::to_owned),
            secret: secret.map(|secret| SecretSource::Inline(Secret(secret.into()))),
            ca_file: None,
            timeout: Duration::from_secs(1),
            batch_events_max: 1,
            batch_interval: Duration::ZERO,
            backoff_max: Duration::from_secs(1),
        };
        crate::open(&config).map(drop).map_err(|error| error.to_string())
    }

    #[test]
    fn bucket_without_whole_credentials_is_refused() {
        assert_eq!(open(Some("id"), Some("key"), "http://127.0.0.1:1"), Ok(()));
        for (user, secret) in [(None, None), (Some("id"), None), (None, Some("key"))] {
            assert!(open(user, secret, "http://127.0.0.1:1").unwrap_err().starts_with("S3 needs"));
        }
        let error = open(Some("id"), Some("key"), "http://me:hunter2@127.0.0.1:1").unwrap_err();
        assert!(error.starts_with("endpoint") && !error.contains("hunter2"), "{error}");
    }
}
