//! Limits per user: a request rate, and a fair share of what the node admits at a time.
//!
//! A user may hold at most half of what the other users leave of each limit, so some of it is always free for a user
//! who holds nothing.

use super::error::Denial;
use crate::config::Config;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

/// A user may send this much of its rate at once.
const BURST: Duration = Duration::from_secs(1);

/// One change a second, after ten at once.
const CHANGE_INTERVAL: Duration = Duration::from_secs(1);
const CHANGE_BURST: Duration = Duration::from_secs(10);

/// A limit of the node that users share.
#[derive(Clone, Copy, Debug)]
pub enum Resource {
    Requests,
    RequestBytes,
    Scans,
    Watches,
    Queries,
    LockWaiters,
}

const RESOURCES: usize = 6;

/// Each waiting call renews a lease, and so writes every few seconds.
const LOCK_WAITERS_MAX: u64 = 1_024;

/// The name and the value of each limit, in the order of [`Resource`].
pub type ResourceLimits = [(&'static str, u64); RESOURCES];

impl Resource {
    pub fn limits(config: &Config) -> ResourceLimits {
        [
            ("requests_in_flight_max", config.limits.requests_in_flight_max),
            ("request_bytes_in_flight_max", config.limits.request_bytes_in_flight_max),
            ("scans_max", config.limits.scans_max),
            ("watches_max", config.limits.watches_max),
            ("query.concurrent_max", config.query.concurrent_max as u64),
            ("lock_waiters_max", LOCK_WAITERS_MAX),
        ]
    }
}

/// What one user is using on this node.
#[derive(Debug, Default)]
pub struct Usage {
    rate: Mutex<RateLimiter>,
    changes: Mutex<RateLimiter>,
    /// Its watches that may send their initial rows at a time.
    snapshots: OnceLock<Arc<Semaphore>>,
    held: [AtomicU64; RESOURCES],
}

/// The generic cell rate algorithm: the time up to which earlier requests have used the rate.
#[derive(Debug, Default)]
pub(super) struct RateLimiter(Option<Instant>);

impl RateLimiter {
    /// Takes one `interval` of the rate, or returns how long to wait for it.
    pub(super) fn take(&mut self, interval: Duration, burst: Duration) -> Result<(), Duration> {
        let now = Instant::now();
        let next = self.0.map_or(now, |used| used.max(now)) + interval;
        if next > now + burst {
            return Err(next - (now + burst));
        }
        self.0 = Some(next);
        Ok(())
    }

    /// Returns an interval that was taken.
    pub(super) fn refund(&mut self, interval: Duration) {
        self.0 = self.0.and_then(|used| used.checked_sub(interval));
    }
}

impl Usage {
    pub(super) fn count_change(&self) -> Result<(), Denial> {
        self.changes.lock().take(CHANGE_INTERVAL, CHANGE_BURST).map_err(|retry_after| {
            let why = "only an administrator of the cluster may make more than one change a second: wait a second";
            Denial::Quota { why: why.to_owned(), limit: "changes_per_second", max: 1, retry_after }
        })
    }

    pub(super) fn count_request(&self, per_second: u64) -> Result<(), Denial> {
        let interval = Duration::from_nanos(1_000_000_000 / per_second);
        self.rate.lock().take(interval, BURST).map_err(|wait| {
            let retry_after = wait + Duration::from_millis(1);
            let why = format!(
                "this user has reached its quota of {per_second} requests a second: retry in {} ms",
                retry_after.as_millis()
            );
            Denial::Quota { why, limit: "requests_per_second", max: per_second, retry_after }
        })
    }
}

/// The node's limits, and how much of each all users hold together.
#[derive(Debug)]
pub(super) struct Shares {
    limits: ResourceLimits,
    held: [AtomicU64; RESOURCES],
}

/// Part of a user's share, released on drop.
#[derive(Debug)]
pub struct Share {
    shares: Arc<Shares>,
    usage: Arc<Usage>,
    amounts: [u64; RESOURCES],
}

impl Shares {
    pub(super) fn new(config: &Config) -> Arc<Self> {
        Arc::new(Shares { limits: Resource::limits(config), held: Default::default() })
    }

    pub(super) fn take(self: &Arc<Self>, usage: &Arc<Usage>, amounts: &[(Resource, u64)]) -> Result<Share, Denial> {
        let mut share = Share { shares: self.clone(), usage: usage.clone(), amounts: [0; RESOURCES] };
        for (index, amount) in amounts.iter().map(|(resource, amount)| (*resource as usize, *amount)) {
            share.amounts[index] += amount;
            let own = usage.held[index].fetch_add(amount, Ordering::Relaxed) + amount;
            let all = self.held[index].fetch_add(amount, Ordering::Relaxed) + amount;
            let (limit, max) = self.limits[index];
            if own > amount && own > max.saturating_sub(all) {
                return Err(Denial::Share { limit, max });
            }
        }
        Ok(share)
    }
}

impl Share {
    /// Waits until the user holds less than a quarter of the node's snapshots for watches.
    pub async fn snapshot(&self) -> Option<OwnedSemaphorePermit> {
        let (_, scans_max) = self.shares.limits[Resource::Scans as usize];
        let snapshots = self.usage.snapshots.get_or_init(|| Arc::new(Semaphore::new(scans_max.div_ceil(4) as usize)));
        snapshots.clone().acquire_owned().await.ok()
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        for (index, amount) in self.amounts.into_iter().enumerate().filter(|(_, amount)| *amount > 0) {
            self.usage.held[index].fetch_sub(amount, Ordering::Relaxed);
            self.shares.held[index].fetch_sub(amount, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rate_allows_one_second_at_once_and_then_refills() {
        let usage = Usage::default();
        assert_eq!((0..30).filter(|_| usage.count_request(10).is_ok()).count(), 10);
        let Err(Denial::Quota { retry_after, .. }) = usage.count_request(10) else { panic!("over the quota") };
        tokio::time::advance(retry_after).await;
        assert_eq!((0..30).filter(|_| usage.count_request(10).is_ok()).count(), 1);
    }

    #[test]
    fn each_flooding_user_leaves_half_of_the_rest() {
        let shares = Shares::new(&Config::parse(Some("[limits]\nrequests_in_flight_max = 64"), []).unwrap());
        let flood = || {
            let usage = Arc::default();
            (0..100).filter_map(|_| shares.take(&usage, &[(Resource::Requests, 1)]).ok()).collect::<Vec<_>>()
        };
        assert_eq!([flood(), flood(), flood()].map(|held| held.len()), [32, 16, 8]);
        assert_eq!(flood().len(), 32, "dropping releases");
    }
}
