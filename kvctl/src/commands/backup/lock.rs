//! The lock that lets one `create` or `prune` at a time write to a destination.
//!
//! A directory is locked by the operating system. In S3 the holder rewrites the object `lock` every two seconds, and a
//! lock that stays the same for fifteen is taken over, so no clocks are compared.

use super::{destination::Destination, note};
use crate::{exit::Conflict, output::Output};
use anyhow::Context as _;
use object_store::{ObjectStore as _, PutMode, path::Path};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use std::{
    fs::{File, TryLockError},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const OBJECT: &str = "lock";
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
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

fn in_use(destination: &Destination) -> anyhow::Error {
    let fix = "wait for it to end, or use another destination; a running backup prunes with --keep";
    Conflict(format!("another backup or prune is writing to {}: {fix}", destination.name)).into()
}

async fn write(destination: &Destination, text: String, mode: PutMode) -> anyhow::Result<()> {
    match destination.store.put_opts(&Path::from(OBJECT), text.into(), mode.into()).await {
        Ok(_) => Ok(()),
        Err(object_store::Error::AlreadyExists { .. }) => Err(in_use(destination)),
        Err(error) => Err(destination.explain("write", OBJECT, error)),
    }
}

async fn acquire(destination: &Destination, output: &Output, holder: &str) -> anyhow::Result<()> {
    let Some(first) = destination.get_stored(OBJECT).await? else {
        return write(destination, holder.to_owned(), PutMode::Create).await;
    };
    note(output, &format!("{} is locked: waiting to see whether its holder still runs", destination.name));
    let until = Instant::now() + ABANDONED_AFTER;
    while Instant::now() < until {
        sleep(POLL_INTERVAL).await;
        match destination.get_stored(OBJECT).await? {
            None => return write(destination, holder.to_owned(), PutMode::Create).await,
            Some(now) if now != first => return Err(in_use(destination)),
            Some(_) => {}
        }
    }
    write(destination, holder.to_owned(), PutMode::Overwrite).await
}

/// Returns once the lock is another's. A destination that fails is reported by the work itself.
async fn renew(destination: &Destination, holder: &str) -> anyhow::Error {
    let mut renewals = 0_u64;
    loop {
        sleep(RENEW_INTERVAL).await;
        renewals += 1;
        match destination.get_stored(OBJECT).await {
            Ok(Some(now)) if !now.starts_with(holder.as_bytes()) => return in_use(destination),
            Ok(_) => drop(write(destination, format!("{holder} {renewals}"), PutMode::Overwrite).await),
            Err(_) => {}
        }
    }
}
