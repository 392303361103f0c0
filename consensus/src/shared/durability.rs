//! Waiting for durability, and fail-stop on storage errors. Shared by CP and AP replicas.

use crate::shared::health::Health;
use kvorum_api::GroupId;
use kvorum_storage::{Journal, StorageError, journal::BatchNumber};
use tokio::sync::oneshot;

/// Waits until the group's log up to `index` is durable on this node.
///
/// # Errors
/// A journal error.
pub(crate) async fn wait_durable(
    journal: &dyn Journal,
    group: GroupId,
    index: u64,
) -> Result<BatchNumber, StorageError> {
    let (done, receiver) = oneshot::channel();
    let callback = Box::new(move |result| {
        let _ = done.send(result);
    });
    journal.when_durable(group, index, callback);
    receiver.await.unwrap_or(Err(StorageError::Stopped))
}

/// Poisons the node after an error that makes further acknowledgements unsafe. A full disk, a shutdown, a snapshot
/// install, a damaged table file and bad input from a peer do not.
pub(crate) fn poison_if_fatal(health: &Health, error: &StorageError) {
    match error {
        StorageError::Io { .. }
        | StorageError::Corrupt { .. }
        | StorageError::Encryption(_)
        | StorageError::Poisoned(_)
        | StorageError::Engine(_) => {
            health.poison(error.to_string());
        }
        StorageError::Damaged(_)
        | StorageError::DiskFull(_)
        | StorageError::Refused(_)
        | StorageError::UnknownFormat { .. }
        | StorageError::Installing
        | StorageError::OutOfRange { .. }
        | StorageError::Stopped => {}
    }
}
