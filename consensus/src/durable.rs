//! What every kind of replica asks of its node's disk: is it durable, and what does a failure mean?

use crate::health::Health;
use kvorum_api::GroupId;
use kvorum_storage::{Journal, StorageError, journal::BatchNumber};
use tokio::sync::oneshot;

/// Waits until everything of a group up to `index` is durable on this node (rule J2).
///
/// # Errors
/// The journal's.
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

/// A failure after which this node must promise nothing more poisons it; a full disk, a stop, an installation under way
/// and what a peer sent wrongly do not.
pub(crate) fn poison_if_fatal(health: &Health, error: &StorageError) {
    match error {
        StorageError::Io { .. }
        | StorageError::Corrupt { .. }
        | StorageError::Poisoned(_)
        | StorageError::Engine(_) => {
            health.poison(error.to_string());
        }
        StorageError::DiskFull(_)
        | StorageError::Refused(_)
        | StorageError::UnknownFormat { .. }
        | StorageError::Installing
        | StorageError::OutOfRange { .. }
        | StorageError::Stopped => {}
    }
}
