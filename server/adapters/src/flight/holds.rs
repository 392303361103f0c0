//! Keeps the snapshots of tickets readable between the calls of a job, which may be minutes apart.

use kvorum_api::{KeyspaceId, SnapshotId, snapshot::SNAPSHOT_KEEP_DEFAULT};
use kvorum_server_core::frontend::Frontend;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long a ticket's snapshot lasts after it was planned or renewed.
pub const TICKET_KEEP: Duration = SNAPSHOT_KEEP_DEFAULT;

/// A renewal is logged in every shard, and a job has a call for every shard, so most calls must skip it.
const RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// Renewals that a node remembers.
const RENEWALS_MAX: usize = 4_096;

/// The snapshots that this node has renewed within the interval.
#[derive(Debug, Default)]
pub struct TicketHolds(Mutex<BTreeMap<String, Instant>>);

impl TicketHolds {
    /// Renews the snapshot in the background until the guard is dropped. A named one is left to its owner. An id can be
    /// made up, so the hold is only in the keyspace that is read.
    pub fn keep(self: Arc<Self>, frontend: &Arc<Frontend>, id: &SnapshotId, keyspace: KeyspaceId) -> DropGuard {
        let stop = CancellationToken::new();
        if id.hold.is_none() {
            let id = SnapshotId::new(frontend.cluster, id.stamp, None, vec![keyspace]);
            frontend.tasks.spawn(self.renew_until(frontend.clone(), id, stop.clone()));
        }
        stop.drop_guard()
    }

    /// The first renewal outlasts a short call.
    async fn renew_until(self: Arc<Self>, frontend: Arc<Frontend>, id: SnapshotId, stop: CancellationToken) {
        loop {
            let age = Duration::from_millis(frontend.node.stamp().ms().saturating_sub(id.stamp.ms()));
            if age >= RENEW_INTERVAL && self.is_due(&id) {
                let time_limit = frontend.limits.request_timeout_default;
                // If the snapshot is lost, the reads at it say so.
                if let Err(error) = Box::pin(frontend.node.snapshots().renew(&id, TICKET_KEEP, time_limit)).await {
                    tracing::debug!(snapshot = %id, %error, "snapshot of a ticket not renewed");
                }
            }
            if timeout(RENEW_INTERVAL, stop.cancelled()).await.is_ok() {
                return;
            }
        }
    }

    fn is_due(&self, id: &SnapshotId) -> bool {
        let id = id.to_string();
        let mut renewals = self.0.lock();
        renewals.retain(|_, renewed| renewed.elapsed() < RENEW_INTERVAL);
        if renewals.contains_key(&id) {
            return false;
        }
        if renewals.len() == RENEWALS_MAX {
            renewals.pop_first();
        }
        renewals.insert(id, Instant::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{ClusterId, Stamp};

    #[tokio::test(start_paused = true)]
    async fn each_snapshot_is_renewed_once_in_an_interval() {
        let id = |stamp| SnapshotId::new(ClusterId::default(), Stamp(stamp), None, vec![KeyspaceId(1)]);
        let holds = TicketHolds::default();
        assert!(holds.is_due(&id(1)) && holds.is_due(&id(2)));
        assert!(!holds.is_due(&id(1)));
        tokio::time::advance(RENEW_INTERVAL).await;
        assert!(holds.is_due(&id(1)));
    }
}
