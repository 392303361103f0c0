//! The timeout of a call to a peer, which grows with the unanswered bytes on its lane.
//!
//! On a slow link, a retry would only queue behind its own first attempt. The simulator's network uses this code too.

use kvorum_api::{NodeId, limits::transfer_time};
use kvorum_consensus::TransportError;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::timeout;

/// Accounting overhead of a call in addition to its envelope.
pub(super) const CALL_OVERHEAD_BYTES: usize = 128;

/// The bytes of all outstanding calls on one lane to one peer, sent or not.
#[derive(Default)]
pub struct Backlog(Arc<AtomicUsize>);

impl Backlog {
    /// Counts a call until its timer is dropped. `time_limit` grows by the time to send it and all earlier calls.
    #[must_use]
    pub fn add(&self, envelope_bytes: usize, time_limit: Duration) -> CallTimer {
        let bytes = envelope_bytes + CALL_OVERHEAD_BYTES;
        let earlier_bytes = self.0.fetch_add(bytes, Ordering::Relaxed);
        CallTimer { backlog: Arc::clone(&self.0), bytes, time_limit: time_limit + transfer_time(earlier_bytes + bytes) }
    }
}

/// The time limit of one outstanding call.
pub struct CallTimer {
    backlog: Arc<AtomicUsize>,
    bytes: usize,
    time_limit: Duration,
}

impl CallTimer {
    /// Waits for the response of `node`.
    ///
    /// # Errors
    /// [`TransportError::Timeout`] once the time limit has passed.
    pub async fn wait<T>(self, node: NodeId, response: impl Future<Output = T>) -> Result<T, TransportError> {
        timeout(self.time_limit, response).await.map_err(|_| TransportError::Timeout { node, after: self.time_limit })
    }
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        self.backlog.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
