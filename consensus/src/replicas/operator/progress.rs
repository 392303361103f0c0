//! A replica's operator state: whether a step is running, and what the last one was waiting for.

use parking_lot::Mutex;
use tokio::sync::MutexGuard;

#[derive(Default)]
pub(crate) struct OperatorProgress {
    step_lock: tokio::sync::Mutex<()>,
    wait_reason: Mutex<Option<String>>,
}

impl OperatorProgress {
    /// Excludes other steps until the guard is dropped. `None` while one is running.
    pub(super) fn try_begin_step(&self) -> Option<MutexGuard<'_, ()>> {
        self.step_lock.try_lock().ok()
    }

    pub(crate) fn wait_reason(&self) -> Option<String> {
        self.wait_reason.lock().clone()
    }

    pub(super) fn set_wait_reason(&self, why: Option<String>) {
        *self.wait_reason.lock() = why;
    }
}
