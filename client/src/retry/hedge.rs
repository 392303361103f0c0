//! Hedged reads: an AP read that takes four times the usual latency is also sent to another replica, and the first
//! response wins.
//!
//! A replica that responds slowly, or loses such a race, is tried last afterwards. Hedging covers the reads that were
//! sent to it before that.
//!
//! **Invariant.** At most one read in twenty is hedged, so an overloaded cluster gets little extra work.

use super::state::CallFailure;
use crate::{
    kv::get::Get,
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

/// Reads needed to earn one hedge.
const READS_PER_HEDGE: u32 = 20;

/// Caps the credit, and so the size of a burst of hedges.
const CREDIT_MAX: u32 = 10 * READS_PER_HEDGE;

/// The hedge delay is this multiple of the fastest replica's mean latency, and at least the minimum below.
const HEDGE_DELAY_FACTOR: u32 = 4;
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(2);

/// A token bucket that limits the hedging rate.
#[derive(Debug, Default)]
pub(crate) struct HedgeBudget(AtomicU32);

impl HedgeBudget {
    fn earn(&self) {
        let more = |credit: u32| (credit < CREDIT_MAX).then_some(credit + 1);
        let _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }

    pub(super) fn clear(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    fn try_spend(&self) -> bool {
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |credit| credit.checked_sub(READS_PER_HEDGE)).is_ok()
    }
}

/// Sends a read, and hedges it if it is slow.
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
    tracing::debug!(slow = hedge.avoided_node().map(|address| &**address), "sending hedged read");
    let second = pin!(run(inner, &hedge, time_limit.saturating_sub(started.elapsed())));
    match select(first, second).await {
        Either::Left((Ok(response), _)) => Ok(response),
        Either::Right((Ok(response), _)) => {
            // The slow response is dropped, so record its latency so far.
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
        assert!(!budget.try_spend(), "no credit yet");
        let spent = (0..10_000).filter(|_| {
            budget.earn();
            budget.try_spend()
        });
        assert_eq!(spent.count(), 500);
        (0..10_000).for_each(|_| budget.earn());
        assert_eq!((0..100).filter(|_| budget.try_spend()).count(), 10, "the credit is capped");
    }
}
