//! How long a write waits for each peer's acknowledgement.
//!
//! A short wait frees a round early if a peer is gone. But if a majority has slow disks, a short wait would fail every
//! write. So the timeout doubles for a peer that has kept a write waiting, until that peer answers quickly again.

use super::coordinator::REPLICATE_TIMEOUT;
use kvorum_api::ReplicaId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};

const TIMEOUT_MAX: Duration = Duration::from_secs(8);

/// An acknowledgement within this time resets a peer's timeout to the default. Such a peer would meet the default even
/// if it had to wait for another sync first.
const QUICK_ACK_MAX: Duration = Duration::from_millis(500);

/// The peers whose timeout is above the default.
#[derive(Default)]
pub(super) struct AckTimeouts(Mutex<BTreeMap<ReplicaId, Duration>>);

impl AckTimeouts {
    pub(super) fn of(&self, peer: ReplicaId) -> Duration {
        self.0.lock().get(&peer).copied().unwrap_or(REPLICATE_TIMEOUT)
    }

    pub(super) fn record_ack(&self, peer: ReplicaId, took: Duration) {
        if took <= QUICK_ACK_MAX {
            self.0.lock().remove(&peer);
        }
    }

    pub(super) fn record_timeout(&self, peer: ReplicaId, waited: Duration) {
        let mut timeouts = self.0.lock();
        let timeout = timeouts.entry(peer).or_insert(REPLICATE_TIMEOUT);
        *timeout = (2 * waited).clamp(*timeout, TIMEOUT_MAX);
    }
}
