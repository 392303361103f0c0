//! The deadline of a request, derived from its timeout and the configuration.
//!
//! ```text
//!   timeout ─┬─ at most request_timeout_max ──▶ total ──▶ minus response margin ──▶ shard timeout
//!    absent ─┘  request_timeout_default, and more for a large request
//! ```
//!
//! **Invariant.** The shard times out before the client does. Tonic cancels a request at the client's deadline, and a
//! cancelled request cannot report whether the write was applied.

use crate::config::Limits;
use kvorum_api::{Effect, ReadError, ShardId, WriteError, limits::transfer_time};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Time reserved for the response: a tenth of the timeout, up to a maximum.
const RESPONSE_MARGIN_DIVISOR: u32 = 10;
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// The timeout passed to the shard.
    pub shard_timeout: Duration,
    /// When the frontend stops waiting for the shard.
    pub expires_at: Instant,
}

impl Deadline {
    /// The deadline of a request of `bytes` bytes that arrived at `started`, and whose caller waits for `timeout`.
    #[inline]
    pub fn new(started: Instant, timeout: Option<Duration>, bytes: usize, limits: &Limits) -> Self {
        let total = Deadline::total(timeout, bytes, limits);
        let margin = (total / RESPONSE_MARGIN_DIVISOR).min(RESPONSE_MARGIN_MAX);
        Deadline { shard_timeout: total - margin, expires_at: started + (total - margin / 2) }
    }

    /// The deadline of a scan or a query. `scan_timeout_max` bounds it, because the request holds a snapshot while it
    /// runs.
    pub fn of_stream(timeout: Option<Duration>, limits: &Limits) -> Self {
        let total = timeout.unwrap_or(Duration::MAX).min(limits.scan_timeout_max);
        Deadline { shard_timeout: total, expires_at: Instant::now() + total }
    }

    #[inline]
    pub(super) fn total(timeout: Option<Duration>, bytes: usize, limits: &Limits) -> Duration {
        let total = timeout.unwrap_or_else(|| limits.request_timeout_default + transfer_time(bytes));
        total.min(limits.request_timeout_max)
    }

    /// The timeout of a step that starts now.
    pub fn time_left(&self) -> Duration {
        self.shard_timeout.min(self.expires_at.saturating_duration_since(Instant::now()))
    }

    /// Shortens the shard's timeout for an attempt that starts now, so that the shard still times out first.
    pub(super) fn restart(&mut self) {
        let left = self.expires_at.saturating_duration_since(Instant::now());
        self.shard_timeout = left.saturating_sub(RESPONSE_MARGIN_MAX / 2);
    }

    /// Waits for a shard's read. The shard enforces its own timeout; this one covers a shard that hangs.
    pub(super) async fn limit_read<T>(self, shard: ShardId, read: impl Future<Output = T>) -> Result<T, ReadError> {
        timeout_at(self.expires_at, read).await.map_err(|_| self.read_error(shard))
    }

    /// The error of a read whose shard did not respond.
    pub(super) fn read_error(self, shard: ShardId) -> ReadError {
        ReadError::DeadlineExceeded { shard, deadline: self.shard_timeout }
    }

    /// The error of a write whose shard did not respond.
    pub(super) fn write_error(self, shard: ShardId) -> WriteError {
        WriteError::DeadlineExceeded { shard, deadline: self.shard_timeout, effect: Effect::Unknown }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn client_timeout_is_capped_at_maximum() {
        let limits = Config::parse(None, []).unwrap().limits;
        let now = Instant::now();
        let ms = Duration::from_millis;
        let of = |timeout| Deadline::new(now, timeout, 0, &limits);
        assert_eq!(of(Some(ms(100))), Deadline { shard_timeout: ms(90), expires_at: now + ms(95) });
        assert_eq!(of(Some(Duration::MAX)).shard_timeout, limits.request_timeout_max - RESPONSE_MARGIN_MAX);
        assert_eq!(of(None).shard_timeout, limits.request_timeout_default - RESPONSE_MARGIN_MAX);
        assert_eq!(Deadline::of_stream(None, &limits).shard_timeout, limits.scan_timeout_max);
    }
}
