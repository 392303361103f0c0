//! The retry budget: a token bucket for the retries of calls that an overloaded node has refused.
//!
//! **Invariant.** Under lasting overload, retries add a tenth to the calls that succeed, and [`RETRIES_PER_SECOND`].
//! Without it they would multiply the load, and the node would spend its time refusing.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::time::Instant;

/// Successful calls that earn one retry.
const CALLS_PER_RETRY: u32 = 10;

/// Earned without any success, so that a few callers can always wait for their turn.
const RETRIES_PER_SECOND: u32 = 50;

/// The largest burst of retries.
const RETRIES_MAX: u32 = 1_024;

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
        let _ = self.debit.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |debit| debit.checked_sub(1));
    }

    pub(super) fn try_spend(&self, now: Instant) -> bool {
        let mut refilled_at = self.refilled_at.lock();
        let elapsed = now.saturating_duration_since(*refilled_at.get_or_insert(now));
        let earned = (elapsed.as_secs_f64() * f64::from(RETRIES_PER_SECOND * CALLS_PER_RETRY)) as u32;
        let spend = |debit: u32| {
            Some(debit.saturating_sub(earned) + CALLS_PER_RETRY).filter(|debit| *debit <= RETRIES_MAX * CALLS_PER_RETRY)
        };
        let is_spent = self.debit.fetch_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok();
        if is_spent && earned > 0 {
            *refilled_at = Some(now);
        }
        is_spent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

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
