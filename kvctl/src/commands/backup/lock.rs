//! The lock that lets one `create` or `prune` at a time write to a destination.
//!
//! A directory is locked by the operating system. In S3 the holder rewrites the object `lock` every two seconds, and a
//! lock that stays the same for fifteen is taken over, so no clocks are compared. Every write of it is conditional, and
//! a holder that has not renewed it for ten seconds writes nothing else.

use super::{destination::Destination, note};
use crate::{exit::Conflict, output::Output};
use anyhow::Context as _;
use bytes::Bytes;
use object_store::{Error, ObjectStore as _, ObjectStoreExt as _, PutMode, UpdateVersion, path::Path};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use std::{
    fs::{File, TryLockError},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const OBJECT: &str = "lock";
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
const HELD_FOR: Duration = Duration::from_secs(10);
const ABANDONED_AFTER: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `work` under the lock.
pub async fn locked<T>(
    destination: &Destination,
    output: &Output,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    if let Some(directory) = &destination.directory {
        let file = File::open(directory).with_context(|| format!("cannot open {}", destination.name))?;
        return match file.try_lock() {
            Ok(()) => work.await,
            Err(TryLockError::WouldBlock) => Err(in_use(destination)),
            Err(TryLockError::Error(error)) => Err(error).context(format!("cannot lock {}", destination.name)),
        };
    }
    let holder = format!("{:032x}", SmallRng::from_os_rng().random::<u128>());
    acquire(destination, output, &holder).await?;
    let result = tokio::select! {
        result = work => result,
        lost = renew(destination, &holder) => return Err(lost),
    };
    // A lock that stays only delays the next command.
    drop(destination.delete(vec![OBJECT.into()]).await);
    result
}

/// An object store's own time, from the last renewal of the lock. `None` for a directory, or if the lock is not held.
pub async fn store_time_ms(destination: &Destination) -> Option<u64> {
    if destination.directory.is_some() {
        return None;
    }
    let lock = destination.store.head(&Path::from(OBJECT)).await.ok()?;
    lock.last_modified.timestamp_millis().try_into().ok()
}

fn in_use(destination: &Destination) -> anyhow::Error {
    let fix = "wait for it to end, or use another destination; a running backup prunes with --keep";
    Conflict(format!("another backup or prune is writing to {}: {fix}", destination.name)).into()
}

/// The lock's text and version, if there is one.
async fn read(destination: &Destination) -> anyhow::Result<Option<(Bytes, UpdateVersion)>> {
    let read = async {
        let found = destination.store.get(&Path::from(OBJECT)).await?;
        let version = UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
        Ok((found.bytes().await?, version))
    };
    match read.await {
        Err(Error::NotFound { .. }) => Ok(None),
        read => read.map(Some).map_err(|error| destination.explain("read", OBJECT, error)),
    }
}

async fn write(destination: &Destination, text: String, mode: PutMode) -> anyhow::Result<()> {
    let began = Instant::now();
    match destination.store.put_opts(&Path::from(OBJECT), text.into(), mode.into()).await {
        Ok(_) => *destination.locked_until.lock() = Some(began + HELD_FOR),
        Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => return Err(in_use(destination)),
        Err(error) => return Err(destination.explain("write", OBJECT, error)),
    }
    Ok(())
}

async fn acquire(destination: &Destination, output: &Output, holder: &str) -> anyhow::Result<()> {
    let Some((first, version)) = read(destination).await? else {
        return write(destination, holder.to_owned(), PutMode::Create).await;
    };
    note(output, &format!("{} is locked: waiting to see whether its holder still runs", destination.name));
    let until = Instant::now() + ABANDONED_AFTER;
    while Instant::now() < until {
        sleep(POLL_INTERVAL).await;
        match read(destination).await? {
            None => return write(destination, holder.to_owned(), PutMode::Create).await,
            Some((now, _)) if now != first => return Err(in_use(destination)),
            Some(_) => {}
        }
    }
    write(destination, holder.to_owned(), PutMode::Update(version)).await
}

/// Returns once the lock is gone or another's. A destination that fails is reported by the work itself.
async fn renew(destination: &Destination, holder: &str) -> anyhow::Error {
    let mut renewals = 0_u64;
    loop {
        sleep(RENEW_INTERVAL).await;
        renewals += 1;
        match read(destination).await {
            Ok(Some((now, version))) if now.starts_with(holder.as_bytes()) => {
                drop(write(destination, format!("{holder} {renewals}"), PutMode::Update(version)).await);
            }
            Ok(_) => return Conflict(format!("another command took over the lock of {}", destination.name)).into(),
            Err(_) => {}
        }
    }
}
