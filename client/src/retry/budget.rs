//! Retry budgets: for the calls that an overloaded node has refused, and for those that it has not answered in time.
//!
//! A refused call can end. One that has timed out may have to be resolved, so it is always sent again. Instead, too
//! many timeouts make attempts as long as their calls, and then nothing is left to send again.
//!
//! **Invariant.** Under lasting overload, retries add a tenth to the calls that succeed, and [`RETRIES_PER_SECOND`].
//! Without it they would multiply the load, and the node would spend its time refusing.

use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// Successful calls that earn one retry.
const CALLS_PER_RETRY: u32 = 10;

/// Earned without any success, so that a few callers can always wait for their turn.
const RETRIES_PER_SECOND: u32 = 50;

/// The largest burst of retries.
const RETRIES_MAX: u32 = 1_024;

/// This many timeouts within [`TIMEOUT_WINDOW`] lengthen attempts for as long again.
const TIMEOUTS_MAX: u32 = 64;
const TIMEOUT_WINDOW: Duration = Duration::from_secs(10);

/// Counts the attempts that have timed out at nodes that still answer.
#[derive(Debug, Default)]
pub(crate) struct TimeoutBudget {
    is_spent: AtomicBool,
    /// The end of the current window, and the timeouts in it.
    window: Mutex<Option<(Instant, u32)>>,
}

impl TimeoutBudget {
    pub(super) fn spend(&self, now: Instant) {
        let mut window = self.window.lock();
        let (ends_at, before) = window.filter(|(ends_at, _)| now < *ends_at).unwrap_or((now + TIMEOUT_WINDOW, 0));
        let count = before.saturating_add(1);
        *window = Some((if count == TIMEOUTS_MAX { now + TIMEOUT_WINDOW } else { ends_at }, count));
        self.is_spent.store(count >= TIMEOUTS_MAX, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn is_spent(&self) -> bool {
        if !self.is_spent.load(Ordering::Relaxed) {
            return false;
        }
        let window = self.window.lock();
        if window.is_some_and(|(ends_at, _)| ends_at <= Instant::now()) {
            self.is_spent.store(false, Ordering::Relaxed);
        }
        self.is_spent.load(Ordering::Relaxed)
    }
}

/// A token bucket for the retries of refused calls.
#[derive(Debug, Default)]
pub(crate) struct RetryBudget {
    /// What was spent and not earned back, in calls.
    debit: AtomicU32,
    refilled_at: Mutex<Option<Instant>>,
}

impl RetryBudget {
    /// Counts a successful call. While the bucket is full, that is one load.
    #[inline]
    pub(super) fn earn(&self) {
        let _ = self.debit.try_update(Ordering::Relaxed, Ordering::Relaxed, |debit| debit.checked_sub(1));
    }

    pub(super) fn try_spend(&self, now: Instant) -> bool {
        let mut refilled_at = self.refilled_at.lock();
        let elapsed = now.saturating_duration_since(*refilled_at.get_or_insert(now));
        let earned = (elapsed.as_secs_f64() * f64::from(RETRIES_PER_SECOND * CALLS_PER_RETRY)) as u32;
        let spend = |debit: u32| {
            Some(debit.saturating_sub(earned) + CALLS_PER_RETRY).filter(|debit| *debit <= RETRIES_MAX * CALLS_PER_RETRY)
        };
        let is_spent = self.debit.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok();
        if is_spent && earned > 0 {
            *refilled_at = Some(now);
        }
        is_spent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_burst_of_timeouts_spends_their_budget_and_only_for_a_while() {
        let budget = TimeoutBudget::default();
        for _ in 0..100 {
            budget.spend(Instant::now());
            assert!(!budget.is_spent());
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        for _ in 0..TIMEOUTS_MAX {
            budget.spend(Instant::now());
        }
        assert!(budget.is_spent());
        tokio::time::sleep(TIMEOUT_WINDOW).await;
        assert!(!budget.is_spent());
    }

    #[test]
    fn retries_are_earned_by_successes_and_by_time() {
        let budget = RetryBudget::default();
        let now = Instant::now();
        let retries = |at| std::iter::repeat_with(|| budget.try_spend(at)).take_while(|is_spent| *is_spent).count();
        assert_eq!(retries(now), 1_024);
        for _ in 0..35 {
            budget.earn();
        }
        assert_eq!(retries(now), 3);
        assert_eq!(retries(now + Duration::from_secs(2)), 100);
        assert_eq!(retries(now + Duration::from_secs(3_600)), 1_024);
    }
}
