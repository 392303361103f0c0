//! Notices that the machine was suspended. The monotonic clock, which ages the entries, stands still meanwhile.

#![allow(
    clippy::disallowed_methods,
    reason = "it compares two clocks of the system, which a simulation leaves in step"
)]

use rustix::time::{ClockId, clock_gettime};
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

/// The clock that goes on during a suspend.
#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::Monotonic;

/// A smaller difference between the clocks is the time between reading them.
const SUSPEND_NS_MIN: u64 = 1_000_000;

pub(super) struct Suspends {
    origin: Instant,
    boot_origin: Duration,
    /// The length of all suspends that have been handled.
    handled_ns: AtomicU64,
}

impl Suspends {
    pub(super) fn new() -> Self {
        Suspends { origin: Instant::now(), boot_origin: boot_time(), handled_ns: AtomicU64::new(0) }
    }

    /// Calls `handle` if the machine was suspended since the last such call. `earlier` was read before this call.
    pub(super) fn check(&self, earlier: Instant, handle: impl FnOnce()) {
        self.check_at(earlier, boot_time(), handle);
    }

    fn check_at(&self, earlier: Instant, boot_time: Duration, handle: impl FnOnce()) {
        let elapsed = boot_time.saturating_sub(self.boot_origin);
        let suspended_ns = |now: Instant| elapsed.saturating_sub(now.duration_since(self.origin)).as_nanos() as u64;
        let limit_ns = self.handled_ns.load(Ordering::Acquire) + SUSPEND_NS_MIN;
        if suspended_ns(earlier) <= limit_ns {
            return;
        }
        // The thread may only have been preempted since `earlier`. A later reading can err only the other way.
        let certain_ns = suspended_ns(Instant::now());
        if certain_ns > limit_ns {
            handle();
            self.handled_ns.fetch_max(certain_ns, Ordering::Release);
        }
    }
}

fn boot_time() -> Duration {
    Duration::try_from(clock_gettime(BOOT_CLOCK)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_suspend_is_handled_and_a_slow_thread_is_none() {
        let suspends = Suspends::new();
        let is_handled = |earlier: Instant, suspended_s: u64| {
            let mut is_handled = false;
            suspends.check_at(earlier, boot_time() + Duration::from_secs(suspended_s), || is_handled = true);
            is_handled
        };
        let earlier = Instant::now();
        std::thread::sleep(Duration::from_millis(20));
        assert!(!is_handled(earlier, 0));
        assert!(is_handled(Instant::now(), 60));
        assert!(!is_handled(Instant::now(), 59));
        assert!(is_handled(Instant::now(), 120));
    }
}
