//! The lock that lets one `create` or `prune` at a time write to a destination.

mod directory;
mod object;

use super::destination::Destination;
use crate::{exit::Conflict, output::Output};
use directory::DirectoryLock;
use object::ObjectLock;
pub use object::store_time_ms;
use std::time::Duration;

/// Of the file or object, at the top of the destination.
const NAME: &str = "lock";

const RENEW_INTERVAL: Duration = Duration::from_secs(2);

/// Runs `work` under the lock, and cancels it if the lock is lost.
pub async fn locked<T>(
    destination: &Destination,
    output: &Output,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    if let Some(directory) = &destination.directory {
        let lock = DirectoryLock::acquire(directory)?;
        return tokio::select! {
            result = work => result,
            lost = lock.keep() => Err(lost),
        };
    }
    let lock = ObjectLock::new(destination);
    Box::pin(lock.acquire(output)).await?;
    let result = tokio::select! {
        result = work => result,
        lost = Box::pin(lock.keep()) => return Err(lost),
    };
    lock.release().await;
    result
}

fn in_use(destination: impl std::fmt::Display) -> anyhow::Error {
    let fix = "wait for it to end, or use another destination; a running backup prunes with --keep";
    Conflict(format!("another backup or prune is writing to {destination}: {fix}")).into()
}
