//! Byte-rate limiter for bulk transfers, such as the snapshots of all groups of a node.
//!
//! ```text
//!   chunk ──▶ reserve a slot ──▶ wait ──▶ send        each chunk delays the next by its size / rate
//! ```
//!
//! **Invariant.** Over any period much longer than one chunk, throughput does not exceed the rate, and reaches it if
//! there is enough to send: a cancelled waiter returns its share. A rate of 0 means unlimited.

use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// A rate limit shared by several senders.
#[derive(Debug)]
pub struct RateLimiter {
    bytes_per_second: u64,
    /// When the next chunk may be sent.
    next: Mutex<Instant>,
    sent_bytes: AtomicU64,
}

impl RateLimiter {
    /// A rate in bytes per second; 0 = unlimited.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        RateLimiter { bytes_per_second, next: Mutex::new(Instant::now()), sent_bytes: AtomicU64::new(0) }
    }

    /// Total bytes sent.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Waits until this many bytes may be sent.
    pub(crate) async fn take(&self, bytes: usize) {
        if self.bytes_per_second != 0 {
            let share = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
            let slot = {
                let mut next = self.next.lock();
                let slot = (*next).max(Instant::now());
                *next = slot + share;
                slot
            };
            let mut reservation = Reservation { limiter: self, share };
            sleep_until(slot).await;
            reservation.share = Duration::ZERO;
        }
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// A waiting sender's share of the rate, returned if the wait is cancelled.
struct Reservation<'pace> {
    limiter: &'pace RateLimiter,
    share: Duration,
}

impl Drop for Reservation<'_> {
    /// Waiters already queued keep their slots. The next new one gets a slot that is earlier by the share.
    fn drop(&mut self) {
        if !self.share.is_zero() {
            *self.limiter.next.lock() -= self.share;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn senders_share_one_rate() {
        let limiter = RateLimiter::new(1_000);
        let start = Instant::now();
        join_all((0..4).map(|_| async {
            for _ in 0..5 {
                limiter.take(250).await;
            }
        }))
        .await;
        // Twenty shares of 250 ms, of which the last is not waited for.
        assert_eq!(start.elapsed(), Duration::from_millis(4_750));
        assert_eq!(limiter.sent_bytes(), 5_000);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_waiter_returns_its_share() {
        let limiter = RateLimiter::new(1_000);
        let start = Instant::now();
        limiter.take(1_000).await;
        for _ in 0..10 {
            assert!(
                timeout(Duration::from_millis(10), limiter.take(60_000)).await.is_err(),
                "its turn is after a second"
            );
        }
        assert_eq!(limiter.sent_bytes(), 1_000, "cancelled chunks are not counted");
        limiter.take(500).await;
        assert_eq!(start.elapsed(), Duration::from_secs(1), "not ten minutes later");
    }

    #[tokio::test(start_paused = true)]
    async fn zero_rate_is_unlimited() {
        let unlimited = RateLimiter::new(0);
        let start = Instant::now();
        unlimited.take(usize::MAX).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
    }
}
