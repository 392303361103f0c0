//! Admission control: limits the number and total size of requests in flight.
//!
//! **Invariant.** A permit is acquired before work starts and released on drop. Requests over a limit are rejected,
//! never queued, so that the client sees the overload and can try another node.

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
}

/// Current usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InFlight {
    pub bytes: u64,
    pub requests: u64,
    /// Scans also count as requests.
    pub scans: u64,
}

/// Capacity reserved for one request, released on drop.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    bytes: u64,
    is_scan: bool,
}

impl Admission {
    #[must_use]
    pub fn new(bytes_max: u64, requests_max: u64, scans_max: u64) -> Arc<Self> {
        Arc::new(Admission {
            bytes: BoundedCounter::new("request_bytes_in_flight_max", bytes_max),
            requests: BoundedCounter::new("requests_in_flight_max", requests_max),
            scans: BoundedCounter::new("scans_max", scans_max),
        })
    }

    /// Admits a request with a payload of `bytes`.
    ///
    /// # Errors
    /// `Overloaded`, naming the limit.
    pub fn request(self: &Arc<Self>, bytes: u64) -> Result<Permit, Refused> {
        self.acquire(bytes + REQUEST_BYTES_MIN, false)
    }

    /// Admits a scan that buffers at most `bytes` at a time.
    ///
    /// # Errors
    /// `Overloaded`, naming the limit.
    pub fn scan(self: &Arc<Self>, bytes: u64) -> Result<Permit, Refused> {
        self.acquire(bytes + REQUEST_BYTES_MIN, true)
    }

    fn acquire(self: &Arc<Self>, bytes: u64, is_scan: bool) -> Result<Permit, Refused> {
        self.requests.acquire(1)?;
        let rest = self.bytes.acquire(bytes).and_then(|()| {
            let scans = if is_scan { self.scans.acquire(1) } else { Ok(()) };
            scans.inspect_err(|_| self.bytes.release(bytes))
        });
        rest.inspect_err(|_| self.requests.release(1))?;
        Ok(Permit { admission: self.clone(), bytes, is_scan })
    }

    /// How much of the limit that is closest to being reached is in use.
    #[must_use]
    pub fn used_percent(&self) -> u32 {
        let percent = |counter: &BoundedCounter| counter.used.load(Ordering::Relaxed) * 100 / counter.max.max(1);
        percent(&self.bytes).max(percent(&self.requests)).max(percent(&self.scans)) as u32
    }

    #[must_use]
    pub fn in_flight(&self) -> InFlight {
        InFlight {
            bytes: self.bytes.used.load(Ordering::Relaxed),
            requests: self.requests.used.load(Ordering::Relaxed),
            scans: self.scans.used.load(Ordering::Relaxed),
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.is_scan {
            self.admission.scans.release(1);
        }
        self.admission.bytes.release(self.bytes);
        self.admission.requests.release(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_of(refused: Result<Permit, Refused>) -> &'static str {
        match refused {
            Err(Refused::Overloaded { limit, .. }) => limit,
            other => panic!("expected a refusal, got {other:?}"),
        }
    }

    #[test]
    fn rejection_names_the_limit_and_reserves_nothing() {
        let admission = Admission::new(10 << 10, 3, 1);
        let first = admission.request(8 << 10).unwrap();
        assert_eq!(limit_of(admission.request(1 << 10)), "request_bytes_in_flight_max");
        let scan = admission.scan(0).unwrap();
        drop(first);
        assert_eq!(limit_of(admission.scan(0)), "scans_max");
        let _second = admission.request(0).unwrap();
        let _third = admission.request(0).unwrap();
        assert_eq!(limit_of(admission.request(0)), "requests_in_flight_max");
        drop(scan);
        assert_eq!(admission.in_flight(), InFlight { bytes: 2 << 10, requests: 2, scans: 0 });
    }

    #[test]
    fn permit_is_released_on_panic() {
        let admission = Admission::new(1 << 20, 10, 10);
        let permit = admission.request(100).unwrap();
        let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(move || {
            let _held = permit;
            panic!("work failed");
        }));
        assert!(panicked.is_err());
        assert_eq!(admission.in_flight(), InFlight { bytes: 0, requests: 0, scans: 0 });
    }

    #[test]
    fn huge_size_is_rejected_without_overflow() {
        let admission = Admission::new(1 << 20, 10, 10);
        let _held = admission.request(100).unwrap();
        assert!(admission.request(u64::MAX - 2_000).is_err());
    }
}
