//! Speculation: a read of an AP keyspace that takes longer than usual is asked of another replica as well.
//!
//! ```text
//!   read ─▶ the replica that answered fastest ─▶ …………………………… answer? ┐
//!                    └─ four times the usual, and nothing yet ─▶ another one ─▶ answer? ┴─▶ whichever comes first
//! ```
//!
//! Whoever has become slow is found out by its first slow answer, or by being overtaken, and then asked last. This is
//! for the reads that were sent to it until then.
//!
//! **Invariant.** At most one read in twenty is asked twice, however slow everybody is: a cluster that cannot keep up
//! gets no more to do.

use crate::{
    progress::CallFailure,
    read::Get,
    retry::{Call, CallResponse, run},
};
use futures::future::{Either, select};
use kvorum_api::Mode;
use std::{
    pin::pin,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// Reads that pay for one that is asked twice.
const READS_PER_HEDGE: u32 = 20;

/// Of those that were never slow, so many are remembered.
const CREDIT_MAX: u32 = 10 * READS_PER_HEDGE;

/// Longer than usual is so many times the mean of whoever answers fastest, and at least so long.
const HEDGE_DELAY_FACTOR: u32 = 4;
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(2);

/// What there is for asking twice.
#[derive(Debug, Default)]
pub(crate) struct HedgeBudget(AtomicU32);

impl HedgeBudget {
    fn earn(&self) {
        let more = |credit: u32| (credit < CREDIT_MAX).then_some(credit + 1);
        let _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }

    fn try_spend(&self) -> bool {
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |credit| credit.checked_sub(READS_PER_HEDGE)).is_ok()
    }
}

/// Sends a read, and if need be a second time to another replica.
pub(crate) async fn run_get(get: &Get) -> Result<CallResponse<<Get as Call>::Reply>, CallFailure> {
    let (inner, time_limit) = (&get.context.inner, get.context.timeout);
    let (pool, started) = (&inner.pool, Instant::now());
    let mut first = pin!(run(inner, get, time_limit));
    if pool.cache.mode(&get.context.keyspace) != Some(Mode::Ap) {
        return first.await;
    }
    inner.hedge_budget.earn();
    let Some(latency) = pool.best_latency(&get.context.keyspace, &get.target) else { return first.await };
    if let Ok(response) = timeout((latency * HEDGE_DELAY_FACTOR).max(HEDGE_DELAY_MIN), &mut first).await {
        return response;
    }
    let hedge = get.hedge();
    if hedge.avoided_node().is_none() || !inner.hedge_budget.try_spend() {
        return first.await;
    }
    tracing::debug!(slow = hedge.avoided_node().map(|address| &**address), "asks another replica as well");
    let second = pin!(run(inner, &hedge, time_limit.saturating_sub(started.elapsed())));
    match select(first, second).await {
        Either::Left((Ok(response), _)) => Ok(response),
        Either::Right((Ok(response), _)) => {
            // Its answer is not waited for, and so would say nothing of how slow it is.
            hedge.avoided_node().iter().for_each(|slow| pool.record_overtaken(slow, started.elapsed()));
            Ok(response)
        }
        Either::Left((Err(_), second)) => second.await,
        Either::Right((Err(_), first)) => first.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_one_read_in_twenty_is_hedged() {
        let budget = HedgeBudget::default();
        assert!(!budget.try_spend(), "nothing was saved yet");
        let spent = (0..10_000).filter(|_| {
            budget.earn();
            budget.try_spend()
        });
        assert_eq!(spent.count(), 500);
        (0..10_000).for_each(|_| budget.earn());
        assert_eq!((0..100).filter(|_| budget.try_spend()).count(), 10, "long calm does not pay for a flood");
    }
}
