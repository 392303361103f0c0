//! A sequence lock: readers take no lock, and find out afterwards whether a write overlapped them.

use std::sync::atomic::{AtomicU64, Ordering};

/// A count that is odd during a write. Another lock must keep writers apart.
#[derive(Default)]
pub(super) struct SeqLock(AtomicU64);

impl SeqLock {
    #[inline]
    pub(super) fn count(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    /// The count that a valid read also finds at its end; `None` during a write.
    #[inline]
    pub(super) fn begin_read(&self) -> Option<u64> {
        let count = self.count();
        count.is_multiple_of(2).then_some(count)
    }

    #[inline]
    pub(super) fn is_writing(&self) -> bool {
        self.begin_read().is_none()
    }

    /// Runs one write, which gets the count as it will be afterwards.
    #[inline]
    pub(super) fn write<T>(&self, write: impl FnOnce(u64) -> T) -> T {
        let before = self.0.fetch_add(1, Ordering::SeqCst);
        let result = write(before + 2);
        self.end_write();
        result
    }

    /// Begins a write that may take several attempts. Idempotent.
    pub(super) fn begin_write(&self) {
        self.0.fetch_or(1, Ordering::SeqCst);
    }

    #[inline]
    pub(super) fn end_write(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}
