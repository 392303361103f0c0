//! Admission control: limits the number and total size of requests in flight.
//!
//! **Invariant.** A permit is acquired before work starts and released on drop. Requests over a limit are refused,
//! never queued, so that the client sees the overload and can try another node.

use crate::config::Config;
use kvorum_api::Refused;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Fixed per-request overhead charged on top of the payload: headers, tasks, bookkeeping.
pub const REQUEST_BYTES_MIN: u64 = 1 << 10;

/// A counter with an upper limit.
#[derive(Debug)]
struct BoundedCounter {
    name: &'static str,
    max: u64,
    used: AtomicU64,
}

impl BoundedCounter {
    fn new(name: &'static str, max: u64) -> Self {
        BoundedCounter { name, max, used: AtomicU64::new(0) }
    }

    fn acquire(&self, amount: u64) -> Result<(), Refused> {
        let fits = |used: u64| used.checked_add(amount).filter(|sum| *sum <= self.max);
        match self.used.fetch_update(Ordering::AcqRel, Ordering::Acquire, fits) {
            Ok(_) => Ok(()),
            Err(_) => Err(Refused::Overloaded { limit: self.name, max: self.max }),
        }
    }

    fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    fn release(&self, amount: u64) {
        let before = self.used.fetch_sub(amount, Ordering::AcqRel);
        assert!(before >= amount, "{}: released more than was acquired", self.name);
    }
}

/// The admission limits of one node.
#[derive(Debug)]
pub struct Admission {
    bytes: BoundedCounter,
    requests: BoundedCounter,
    scans: BoundedCounter,
    subscriptions: BoundedCounter,
    queries: BoundedCounter,
}

/// An amount of each thing that is limited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    pub bytes: u64,
    pub requests: u64,
    /// Scans also count as requests.
    pub scans: u64,
    pub subscriptions: u64,
    /// Those that this node coordinates.
    pub queries: u64,
}

impl Capacity {
    pub fn of(config: &Config) -> Self {
        Capacity {
            bytes: config.limits.request_bytes_in_flight_max,
            requests: config.limits.requests_in_flight_max,
            scans: config.limits.scans_max,
            subscriptions: config.limits.watches_max,
            queries: config.query.concurrent_max as u64,
        }
    }
}

/// Capacity reserved for one request, released on drop.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    bytes: u64,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Request,
    Scan,
    Subscription,
    Query,
}

impl Admission {
    #[must_use]
    pub fn new(max: Capacity) -> Arc<Self> {
        Arc::new(Admission {
            bytes: BoundedCounter::new("request_bytes_in_flight_max", max.bytes),
            requests: BoundedCounter::new("requests_in_flight_max", max.requests),
            scans: BoundedCounter::new("scans_max", max.scans),
            subscriptions: BoundedCounter::new("watches_max", max.subscriptions),
            queries: BoundedCounter::new("query.concurrent_max", max.queries),
        })
    }

    /// Admits a request with a payload of `bytes`.
    pub(super) fn request(self: &Arc<Self>, bytes: u64) -> Result<Permit, Refused> {
        let bytes = bytes + REQUEST_BYTES_MIN;
        self.requests.acquire(1)?;
        if let Err(refused) = self.bytes.acquire(bytes) {
            self.requests.release(1);
            return Err(refused);
        }
        Ok(Permit { admission: self.clone(), bytes, kind: Kind::Request })
    }

    /// Admits a scan that buffers at most `bytes` at a time.
    pub(super) fn scan(self: &Arc<Self>, bytes: u64) -> Result<Permit, Refused> {
        let mut permit = self.request(bytes)?;
        self.scans.acquire(1)?;
        permit.kind = Kind::Scan;
        Ok(permit)
    }

    pub(super) fn subscription(self: &Arc<Self>) -> Result<Permit, Refused> {
        self.subscriptions.acquire(1)?;
        Ok(Permit { admission: self.clone(), bytes: 0, kind: Kind::Subscription })
    }

    pub(super) fn query(self: &Arc<Self>) -> Result<Permit, Refused> {
        self.queries.acquire(1)?;
        Ok(Permit { admission: self.clone(), bytes: 0, kind: Kind::Query })
    }

    /// How much is in use of the limit on requests, bytes or scans that is closest to being reached.
    #[must_use]
    pub fn used_percent(&self) -> u32 {
        let percent = |counter: &BoundedCounter| counter.used() * 100 / counter.max.max(1);
        percent(&self.bytes).max(percent(&self.requests)).max(percent(&self.scans)) as u32
    }

    #[must_use]
    pub fn in_flight(&self) -> Capacity {
        Capacity {
            bytes: self.bytes.used(),
            requests: self.requests.used(),
            scans: self.scans.used(),
            subscriptions: self.subscriptions.used(),
            queries: self.queries.used(),
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let admission = &*self.admission;
        match self.kind {
            Kind::Subscription => return admission.subscriptions.release(1),
            Kind::Query => return admission.queries.release(1),
            Kind::Scan => admission.scans.release(1),
            Kind::Request => {}
        }
        admission.bytes.release(self.bytes);
        admission.requests.release(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admission(bytes: u64, requests: u64, scans: u64) -> Arc<Admission> {
        Admission::new(Capacity { bytes, requests, scans, ..Capacity::default() })
    }

    fn limit_of(refused: Result<Permit, Refused>) -> &'static str {
        match refused {
            Err(Refused::Overloaded { limit, .. }) => limit,
            other => panic!("expected a refusal, got {other:?}"),
        }
    }

    #[test]
    fn refusal_names_the_limit_and_reserves_nothing() {
        let admission = admission(10 << 10, 3, 1);
        let first = admission.request(8 << 10).unwrap();
        assert_eq!(limit_of(admission.request(1 << 10)), "request_bytes_in_flight_max");
        let scan = admission.scan(0).unwrap();
        drop(first);
        assert_eq!(limit_of(admission.scan(0)), "scans_max");
        let _second = admission.request(0).unwrap();
        let _third = admission.request(0).unwrap();
        assert_eq!(limit_of(admission.request(0)), "requests_in_flight_max");
        drop(scan);
        assert_eq!(admission.in_flight(), Capacity { bytes: 2 << 10, requests: 2, ..Capacity::default() });
    }

    #[test]
    fn permit_is_released_on_panic() {
        let admission = admission(1 << 20, 10, 10);
        let permit = admission.request(100).unwrap();
        let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(move || {
            let _held = permit;
            panic!("work failed");
        }));
        assert!(panicked.is_err());
        assert_eq!(admission.in_flight(), Capacity::default());
    }

    #[test]
    fn huge_size_is_rejected_without_overflow() {
        let admission = admission(1 << 20, 10, 10);
        let _held = admission.request(100).unwrap();
        assert!(admission.request(u64::MAX - 2_000).is_err());
    }
}
