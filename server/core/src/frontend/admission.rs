//! Admission control: limits the number and total size of requests in flight.
//!
//! **Invariant.** A permit is acquired before work starts and released on drop. Requests over a limit are refused,
//! never queued, so that the client sees the overload and can try another node.

use crate::access::{Resource, ResourceLimits};
use kvorum_api::Refused;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Fixed per-request overhead charged on top of the payload: headers, tasks, bookkeeping.
pub const REQUEST_BYTES_MIN: u64 = 1 << 10;

/// The largest request that may use the last eighth of the byte limit. That part is kept for point requests and leases,
/// so that large requests, such as the batches of an import, cannot starve them.
const POINT_BYTES_MAX: u64 = 64 << 10;

/// The limits of one node, and how much of each is in use.
#[derive(Debug)]
pub struct Admission {
    limits: ResourceLimits,
    used: [AtomicU64; 6],
}

/// Capacity reserved for one request, released on drop.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    /// The bytes charged to the request limit; 0 if the permit holds only a slot.
    bytes: u64,
    /// The limit in which the permit holds one slot: that of scans, watches, queries or lock waiters.
    slot: Option<Resource>,
}

impl Admission {
    #[must_use]
    pub fn new(limits: ResourceLimits) -> Arc<Self> {
        Arc::new(Admission { limits, used: Default::default() })
    }

    /// Admits a request with a payload of `bytes`.
    pub(super) fn request(self: &Arc<Self>, bytes: u64) -> Result<Permit, Refused> {
        let bytes = bytes + REQUEST_BYTES_MIN;
        if bytes > POINT_BYTES_MAX {
            self.check_bulk_room(bytes)?;
        }
        self.acquire(Resource::Requests, 1)?;
        if let Err(refused) = self.acquire(Resource::RequestBytes, bytes) {
            self.release(Resource::Requests, 1);
            return Err(refused);
        }
        Ok(Permit { admission: self.clone(), bytes, slot: None })
    }

    fn check_bulk_room(&self, bytes: u64) -> Result<(), Refused> {
        let (limit, max) = self.limits[Resource::RequestBytes as usize];
        let used = self.used(Resource::RequestBytes);
        let spared = max / 8;
        // The largest request may need the whole limit, so the reserve is not enforced while at most an eighth of the
        // limit is in use. Otherwise such a request could never be admitted.
        if used > spared && used.saturating_add(bytes) > max - spared {
            return Err(Refused::Overloaded { limit, max });
        }
        Ok(())
    }

    /// Admits a scan, which is also a request. Its pages are charged to its connection.
    pub(super) fn scan(self: &Arc<Self>) -> Result<Permit, Refused> {
        let mut permit = self.request(0)?;
        self.acquire(Resource::Scans, 1)?;
        permit.slot = Some(Resource::Scans);
        Ok(permit)
    }

    /// Admits a subscription, a query or a lock waiter.
    pub(super) fn slot(self: &Arc<Self>, resource: Resource) -> Result<Permit, Refused> {
        self.acquire(resource, 1)?;
        Ok(Permit { admission: self.clone(), bytes: 0, slot: Some(resource) })
    }

    #[must_use]
    pub fn used(&self, resource: Resource) -> u64 {
        self.used[resource as usize].load(Ordering::Relaxed)
    }

    /// How much is in use of the limit on requests, bytes or scans that is closest to being reached.
    #[must_use]
    pub fn used_percent(&self) -> u32 {
        let percent = |resource| self.used(resource) * 100 / self.limits[resource as usize].1.max(1);
        percent(Resource::Requests).max(percent(Resource::RequestBytes)).max(percent(Resource::Scans)) as u32
    }

    fn acquire(&self, resource: Resource, amount: u64) -> Result<(), Refused> {
        let (limit, max) = self.limits[resource as usize];
        let fits = |used: u64| used.checked_add(amount).filter(|sum| *sum <= max);
        match self.used[resource as usize].try_update(Ordering::AcqRel, Ordering::Acquire, fits) {
            Ok(_) => Ok(()),
            Err(_) => Err(Refused::Overloaded { limit, max }),
        }
    }

    fn release(&self, resource: Resource, amount: u64) {
        let before = self.used[resource as usize].fetch_sub(amount, Ordering::AcqRel);
        assert!(before >= amount, "{resource:?}: released more than was acquired");
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(resource) = self.slot {
            self.admission.release(resource, 1);
        }
        if self.bytes > 0 {
            self.admission.release(Resource::RequestBytes, self.bytes);
            self.admission.release(Resource::Requests, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COUNTED: [Resource; 3] = [Resource::RequestBytes, Resource::Requests, Resource::Scans];

    fn admission(bytes: u64, requests: u64, scans: u64) -> Arc<Admission> {
        let mut limits = Resource::limits(&crate::config::Config::parse(None, []).unwrap());
        for (resource, max) in COUNTED.into_iter().zip([bytes, requests, scans]) {
            limits[resource as usize].1 = max;
        }
        Admission::new(limits)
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
        let scan = admission.scan().unwrap();
        drop(first);
        assert_eq!(limit_of(admission.scan()), "scans_max");
        let _second = admission.request(0).unwrap();
        let _third = admission.request(0).unwrap();
        assert_eq!(limit_of(admission.request(0)), "requests_in_flight_max");
        drop(scan);
        assert_eq!(COUNTED.map(|resource| admission.used(resource)), [2 << 10, 2, 0]);
    }

    #[test]
    fn bulk_requests_leave_room_for_point_requests() {
        let admission = admission(8 << 20, 100, 1);
        let batch_bytes = (1 << 20) - REQUEST_BYTES_MIN;
        let batches: Vec<_> = std::iter::from_fn(|| admission.request(batch_bytes).ok()).collect();
        assert!(admission.request(100).is_ok());
        drop(batches);
        assert!(admission.request(8 * batch_bytes).is_ok());
    }

    #[test]
    fn lock_waiters_have_their_own_limit() {
        let admission = admission(1 << 20, 1, 1);
        let waiters: Vec<_> = (0..1_024).map(|_| admission.slot(Resource::LockWaiters).unwrap()).collect();
        assert_eq!(limit_of(admission.slot(Resource::LockWaiters)), "lock_waiters_max");
        assert!(admission.request(100).is_ok());
        drop(waiters);
        assert_eq!(admission.used(Resource::LockWaiters), 0);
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
        assert_eq!(COUNTED.map(|resource| admission.used(resource)), [0; 3]);
    }

    #[test]
    fn huge_size_is_rejected_without_overflow() {
        let admission = admission(1 << 20, 10, 10);
        let _held = admission.request(100).unwrap();
        assert!(admission.request(u64::MAX - 2_000).is_err());
    }
}
