//! Memory, time and cancellation budget, shared by all search threads of a check.
//!
//! **Invariant.** A search that hits a limit is undecided; it never becomes a verdict.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// Why a search gave up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The memory limit was reached.
    Memory,
    /// The time limit was reached.
    Time,
    /// The caller's limit on explored configurations was reached.
    Tries,
    /// Cancelled because another key has a violation.
    Cancelled,
}

/// The resources that the searches of one check may use.
pub struct SearchBudget {
    used_bytes: AtomicU64,
    memory_bytes_max: u64,
    deadline: Option<Instant>,
    is_cancelled: AtomicBool,
    tried: AtomicU64,
}

impl SearchBudget {
    /// Starts the clock.
    pub fn new(memory_bytes_max: u64, time_max: Option<Duration>) -> Self {
        SearchBudget {
            used_bytes: AtomicU64::new(0),
            memory_bytes_max,
            deadline: time_max.map(|time_max| Instant::now() + time_max),
            is_cancelled: AtomicBool::new(false),
            tried: AtomicU64::new(0),
        }
    }

    /// Cancels every search.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// The number of configurations explored by finished searches.
    pub fn tried(&self) -> u64 {
        self.tried.load(Ordering::Relaxed)
    }

    /// An empty reservation for one search.
    pub fn reserve(&self) -> Reservation<'_> {
        Reservation { budget: self, bytes: 0, tried: 0 }
    }
}

/// The memory that one search has reserved; released on drop.
pub struct Reservation<'a> {
    budget: &'a SearchBudget,
    bytes: u64,
    /// Configurations explored; incremented by the search.
    pub tried: u64,
}

impl Reservation<'_> {
    /// Reserves memory and checks for cancellation and the deadline.
    pub fn charge(&mut self, bytes: u64) -> Result<(), Limit> {
        let budget = self.budget;
        self.bytes += bytes;
        if budget.used_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > budget.memory_bytes_max {
            return Err(Limit::Memory);
        }
        if budget.is_cancelled.load(Ordering::Relaxed) {
            return Err(Limit::Cancelled);
        }
        match budget.deadline {
            Some(deadline) if Instant::now() > deadline => Err(Limit::Time),
            _ => Ok(()),
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.budget.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.budget.tried.fetch_add(self.tried, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_shared_and_released() {
        let budget = SearchBudget::new(100, None);
        let mut first = budget.reserve();
        assert_eq!(first.charge(60), Ok(()));
        assert_eq!(budget.reserve().charge(60), Err(Limit::Memory));
        drop(first);
        assert_eq!(budget.reserve().charge(60), Ok(()));
    }

    #[test]
    fn cancelled_search_stops() {
        let budget = SearchBudget::new(100, Some(Duration::from_secs(3600)));
        assert_eq!(budget.reserve().charge(1), Ok(()));
        budget.cancel();
        assert_eq!(budget.reserve().charge(1), Err(Limit::Cancelled));
    }

    #[test]
    fn deadline_stops_the_search() {
        let budget = SearchBudget::new(100, Some(Duration::ZERO));
        let started = Instant::now();
        while Instant::now() == started {}
        assert_eq!(budget.reserve().charge(1), Err(Limit::Time));
    }
}
