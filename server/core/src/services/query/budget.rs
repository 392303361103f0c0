//! A byte budget that several users share.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// A number of bytes that reservations share.
#[derive(Debug)]
pub struct Budget {
    used: AtomicU64,
    max: u64,
}

impl Budget {
    /// An unused budget of `max` bytes.
    #[must_use]
    pub fn new(max: u64) -> Arc<Budget> {
        Arc::new(Budget { used: AtomicU64::new(0), max })
    }

    /// Bytes that are reserved.
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    pub(super) fn max(&self) -> u64 {
        self.max
    }

    /// An empty reservation.
    pub fn reservation(self: &Arc<Self>) -> Reservation {
        Reservation { budget: self.clone(), bytes: 0 }
    }
}

/// Bytes of a budget, returned on drop.
#[derive(Debug)]
pub struct Reservation {
    budget: Arc<Budget>,
    bytes: u64,
}

impl Reservation {
    /// Grows or shrinks to `bytes`. Returns false, and changes nothing, if the budget has no room.
    #[must_use]
    pub(super) fn resize(&mut self, bytes: u64) -> bool {
        let resized = |used: u64| Some(used - self.bytes + bytes).filter(|used| *used <= self.budget.max);
        let fits = self.budget.used.try_update(Ordering::Relaxed, Ordering::Relaxed, resized).is_ok();
        self.bytes = if fits { bytes } else { self.bytes };
        fits
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
