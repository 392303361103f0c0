//! The executor's GPU: opened on demand, and tried again after a failure.
//!
//! **Invariant.** One thread opens the device at a time, and an open device is never replaced. Reading the state never
//! waits for the driver.

use crate::kernel::{Kernel, offload::NO_DRIVER};
use std::{
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

/// How long a failure to open the device stands.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

type Open = Box<dyn FnMut() -> Result<Arc<dyn Kernel>, String> + Send>;
type Clock = Box<dyn Fn() -> Duration + Send + Sync>;

pub struct LazyDevice {
    device: OnceLock<Arc<dyn Kernel>>,
    open: Mutex<Open>,
    /// Why the last attempt failed, and when.
    failure: Mutex<Option<(String, Duration)>>,
    /// Without a clock, the first failure is final and left to the caller to report.
    clock: Option<Clock>,
}

impl LazyDevice {
    pub fn new(open: Open, clock: Option<Clock>) -> LazyDevice {
        LazyDevice { device: OnceLock::new(), open: Mutex::new(open), failure: Mutex::new(None), clock }
    }

    /// The device or the failure that stands; `None` if an attempt to open it is due.
    pub fn get(&self) -> Option<Result<&dyn Kernel, String>> {
        if let Some(device) = self.device.get() {
            return Some(Ok(device.as_ref()));
        }
        let (reason, failed_at) = self.failure().clone()?;
        let is_due = reason != NO_DRIVER && self.now().abs_diff(failed_at) >= RETRY_INTERVAL;
        if is_due { None } else { Some(Err(reason)) }
    }

    /// Like [`LazyDevice::get`], and makes the attempt that is due.
    pub fn get_or_open(&self) -> Result<&dyn Kernel, String> {
        if let Some(outcome) = self.get() {
            return outcome;
        }
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(outcome) = self.get() {
            return outcome;
        }
        // During a retry the earlier failure stands, so other scans go to the CPU instead of waiting.
        if let Some((_, failed_at)) = self.failure().as_mut() {
            *failed_at = self.now();
        }
        match open() {
            Ok(device) => Ok(self.device.get_or_init(|| device).as_ref()),
            Err(reason) => {
                self.record_failure(&reason);
                Err(reason)
            }
        }
    }

    fn record_failure(&self, reason: &str) {
        let earlier = self.failure().replace((reason.to_owned(), self.now()));
        if self.clock.is_none() || earlier.is_some_and(|(earlier, _)| earlier == reason) {
            return;
        }
        if reason == NO_DRIVER {
            tracing::info!(reason, "no GPU; the CPU answers all queries");
        } else {
            tracing::warn!(reason, "cannot open the GPU; the CPU answers, and queries retry at most once a minute");
        }
    }

    fn failure(&self) -> MutexGuard<'_, Option<(String, Duration)>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Duration {
        self.clock.as_ref().map_or(Duration::ZERO, |clock| clock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::Scalar;
    use std::sync::atomic::{AtomicU64, Ordering};

    /// Asks for the device at these seconds, and returns the failures. Each attempt takes the next of `reasons`.
    fn failures<const N: usize>(reasons: &'static [&str], seconds: [u64; N]) -> [Option<String>; N] {
        let mut reasons = reasons.iter();
        let open = move || match reasons.next() {
            Some(reason) => Err((*reason).to_owned()),
            None => Ok(Arc::new(Scalar) as Arc<dyn Kernel>),
        };
        let now = Arc::new(AtomicU64::new(0));
        let time = now.clone();
        let clock = move || Duration::from_secs(time.load(Ordering::Relaxed));
        let device = LazyDevice::new(Box::new(open), Some(Box::new(clock)));
        seconds.map(|second| {
            now.store(second, Ordering::Relaxed);
            device.get_or_open().err()
        })
    }

    #[test]
    fn failed_open_is_retried_once_a_minute_unless_there_is_no_driver() {
        let found = failures(&["busy", "still busy"], [5, 64, 65, 124, 125, 900]);
        let expected = [Some("busy"), Some("busy"), Some("still busy"), Some("still busy"), None, None];
        assert_eq!(found.each_ref().map(Option::as_deref), expected);
        assert_eq!(failures(&[NO_DRIVER], [0, 900])[1].as_deref(), Some(NO_DRIVER));
    }
}
