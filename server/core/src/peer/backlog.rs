//! The timeout of a call to a peer. It grows with the unanswered bytes on its lane, and does not expire while a slow
//! transfer on that lane makes progress.
//!
//! On a slow link, a retry would only queue behind its own first attempt. The simulator's network uses this code too.

use kvorum_api::{NodeId, limits::transfer_time};
use kvorum_consensus::TransportError;
use parking_lot::Mutex;
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// Accounting overhead of a call in addition to its envelope.
pub(super) const CALL_OVERHEAD_BYTES: usize = 128;

/// A frame that takes longer to arrive is a slow transfer. Its progress is reported at this interval.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// A slow transfer may pause for this long, or for the timeout of a call if that is longer.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(2);

/// How many of its time limits a call waits at most. The transfer that makes progress may be that of another call.
const TIME_LIMITS_MAX: u32 = 30;

/// The outstanding calls on one lane to one peer, sent or not. Clones share the state.
#[derive(Clone, Default)]
pub struct Backlog(Arc<State>);

#[derive(Default)]
struct State {
    bytes: AtomicUsize,
    last_progress: Mutex<Option<Instant>>,
}

impl Backlog {
    /// Records that more of a slow transfer has arrived, at either end.
    pub fn record_progress(&self) {
        *self.0.last_progress.lock() = Some(Instant::now());
    }

    /// Counts a call until its timer is dropped. `time_limit` grows by the time to send it and all earlier calls.
    #[must_use]
    pub fn add(&self, envelope_bytes: usize, time_limit: Duration) -> CallTimer {
        let bytes = envelope_bytes + CALL_OVERHEAD_BYTES;
        let earlier_bytes = self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
        CallTimer {
            backlog: Arc::clone(&self.0),
            bytes,
            pause_max: time_limit.max(PAUSE_MAX),
            time_limit: time_limit + transfer_time(earlier_bytes + bytes),
        }
    }
}

/// The time limit of one outstanding call.
pub struct CallTimer {
    backlog: Arc<State>,
    bytes: usize,
    pause_max: Duration,
    time_limit: Duration,
}

impl CallTimer {
    /// Waits for the response of `node`.
    ///
    /// # Errors
    /// [`TransportError::Timeout`] once the time limit has passed and no slow transfer makes progress.
    pub async fn wait<T>(self, node: NodeId, response: impl Future<Output = T>) -> Result<T, TransportError> {
        self.wait_extending_if(node, response, || true).await
    }

    /// As [`CallTimer::wait`], but progress extends the time limit only if `is_extensible` returns true at its end.
    pub(super) async fn wait_extending_if<T>(
        self,
        node: NodeId,
        response: impl Future<Output = T>,
        is_extensible: impl Fn() -> bool,
    ) -> Result<T, TransportError> {
        let mut response = pin!(response);
        let started = Instant::now();
        let mut deadline = started + self.time_limit;
        loop {
            if let Ok(response) = timeout_at(deadline, &mut response).await {
                return Ok(response);
            }
            let after = deadline - started;
            let may_extend = after / TIME_LIMITS_MAX < self.time_limit && is_extensible();
            match *self.backlog.last_progress.lock() {
                Some(at) if may_extend && at > started && at + self.pause_max > deadline => {
                    deadline = at + self.pause_max
                }
                _ => return Err(TransportError::Timeout { node, after }),
            }
        }
    }
}

impl Drop for CallTimer {
    fn drop(&mut self) {
        self.backlog.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn call_times_out_once_its_lane_is_silent() {
        for (reports, expected_ms) in [(0, 1_000), (20, 8_000), (1_000, 31_700)] {
            let backlog = Backlog::default();
            let transfer = async {
                for _ in 0..reports {
                    sleep(Duration::from_millis(300)).await;
                    backlog.record_progress();
                }
                pending::<()>().await;
            };
            let result = backlog.add(0, Duration::from_secs(1)).wait(NodeId(2), transfer).await;
            assert_eq!(
                result,
                Err(TransportError::Timeout { node: NodeId(2), after: Duration::from_millis(expected_ms) })
            );
        }
    }
}
