//! Renews a snapshot in the background.

use super::Snapshot;
use crate::{Client, ClientError, FailureKind};
use kvorum_api::{ReadAt, SnapshotId};
use std::time::Duration;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::sleep,
};

/// The bounds of the pause after a renewal that failed.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(20);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Keeps a snapshot alive, with three renewals per time to keep it. Dropping it stops that, and the snapshot expires.
#[derive(Debug)]
pub struct SnapshotKeeper {
    client: Client,
    snapshot: Snapshot,
    renewals: Renewals,
}

impl SnapshotKeeper {
    pub(super) fn start(client: Client, snapshot: Snapshot, keep: Duration) -> Self {
        let renewals = Renewals::start(client.clone(), snapshot.id.clone(), keep, keep / 3);
        SnapshotKeeper { client, snapshot, renewals }
    }

    /// The snapshot, as it was when the keeper started.
    #[must_use]
    pub fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// The snapshot's id.
    #[must_use]
    pub fn id(&self) -> &SnapshotId {
        &self.snapshot.id
    }

    /// Whether it is no longer renewed: the cluster reported that it has ended, or the keeper was stopped. No read
    /// needs this check, because a read at a snapshot that has ended fails.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.renewals.task.is_finished()
    }

    /// Stops renewing the snapshot. For a keeper that is shared, and so cannot be dropped.
    pub fn stop(&self) {
        self.renewals.task.abort();
    }

    /// Ends the snapshot, as [`Client::release_snapshot`].
    pub async fn release(self) -> Result<bool, ClientError> {
        self.stop();
        self.client.release_snapshot(&self.snapshot.id).await
    }
}

impl From<&SnapshotKeeper> for ReadAt {
    fn from(keeper: &SnapshotKeeper) -> Self {
        ReadAt::from(&keeper.snapshot)
    }
}

/// The task that renews one snapshot, until this is dropped.
#[derive(Debug)]
pub(super) struct Renewals {
    task: AbortHandle,
    _owner: JoinSet<()>,
}

impl Renewals {
    pub(super) fn start(client: Client, id: SnapshotId, keep: Duration, first_after: Duration) -> Self {
        let mut owner = JoinSet::new();
        let task = owner.spawn(renew_until_refused(client, id, keep, first_after));
        Renewals { task, _owner: owner }
    }
}

async fn renew_until_refused(client: Client, id: SnapshotId, keep: Duration, mut pause: Duration) {
    loop {
        sleep(pause).await;
        pause = match Box::pin(client.renew_snapshot(&id, keep)).await {
            Ok(_) => keep / 3,
            // A denial may pass, when the caller replaces its token.
            Err(error) if error.failure().is_none_or(|failure| failure.kind == FailureKind::Request) => return,
            Err(_) => (keep / 10).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX),
        };
    }
}
