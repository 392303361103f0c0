//! A replica's operator state: whether a step is running, and what the last one was waiting for.

use super::split::SealAttempts;
use parking_lot::Mutex;
use tokio::sync::MutexGuard;

#[derive(Default)]
pub(crate) struct OperatorProgress {
    step_lock: tokio::sync::Mutex<()>,
    wait_reason: Mutex<Option<String>>,
    seal_attempts: Mutex<Option<Box<SealAttempts>>>,
}

impl OperatorProgress {
    /// Excludes other steps until the guard is dropped. `None` while one is running.
    pub(super) fn try_begin_step(&self) -> Option<MutexGuard<'_, ()>> {
        self.step_lock.try_lock().ok()
    }

    pub(crate) fn wait_reason(&self) -> Option<String> {
        self.wait_reason.lock().clone()
    }

    pub(super) fn seal_attempts(&self) -> Option<SealAttempts> {
        self.seal_attempts.lock().as_deref().cloned()
    }

    pub(super) fn set_seal_attempts(&self, attempts: SealAttempts) {
        *self.seal_attempts.lock() = Some(Box::new(attempts));
    }

    pub(super) fn set_wait_reason(&self, why: Option<String>) {
        *self.wait_reason.lock() = why;
    }
}
