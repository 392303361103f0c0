//! Hedged reads: an AP read that takes four times the usual latency is also sent to another replica, and the first
//! response wins.
//!
//! A replica that responds slowly, or loses such a race, is tried last afterwards. Hedging covers the reads that were
//! sent to it before that.
//!
//! **Invariant.** At most one read in twenty is hedged, so an overloaded cluster gets little extra work.

use super::{
    CallTime, FailedAttempt,
    direct::{DirectCall, DirectSender},
    resume, run_rounds,
    state::CallFailure,
};
use crate::{
    failure::Failure,
    kv::get::Get,
    retry::{Call, CallResponse, run},
};
use futures::future::{BoxFuture, Either, select};
use std::{
    pin::{Pin, pin},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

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
        let more = |credit: u32| if credit < CREDIT_MAX { Some(credit + 1) } else { None };
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }

    pub(super) fn clear(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    fn try_spend(&self) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |credit| credit.checked_sub(READS_PER_HEDGE)).is_ok()
    }
}

pub(crate) type GetResponse = Result<CallResponse<<Get as Call>::Reply>, CallFailure>;

/// A read that has begun.
pub(crate) struct StartedGet {
    direct: Option<DirectCall>,
    started: Instant,
    /// When it is hedged, if its keyspace is AP and there is a latency to go by.
    hedge_at: Option<Instant>,
}

impl StartedGet {
    /// Sends the first attempt, if that needs no waiting.
    pub(crate) fn new(get: &Get, sender: &mut DirectSender<'_>) -> Self {
        let inner = &get.context.inner;
        let keyspace = &get.context.keyspace;
        let direct = sender.send(get, get.context.timeout);
        let mut latency = None;
        if sender.is_leaderless(keyspace) {
            inner.hedge_budget.earn();
            latency =
                direct.as_ref().map_or_else(|| inner.pool.best_latency(keyspace, &get.target), |it| it.best_latency);
        }
        let hedge_at = latency.map(|latency| sender.now + (latency * HEDGE_DELAY_FACTOR).max(HEDGE_DELAY_MIN));
        StartedGet { direct, started: sender.now, hedge_at }
    }

    /// Waits for the response to a direct first attempt, until it is time to hedge and at most `wait_max` from the
    /// start. Otherwise returns the future that retries and hedges the read.
    pub(crate) async fn first_response(
        mut self,
        get: &Get,
        wait_max: Option<Duration>,
    ) -> Result<CallResponse<<Get as Call>::Reply>, BoxFuture<'_, GetResponse>> {
        let inner = &get.context.inner;
        let until = self.hedge_at.into_iter().chain(wait_max.map(|wait_max| self.started + wait_max)).min();
        let response = match (&mut self.direct, until) {
            (None, _) => None,
            (Some(direct), Some(at)) if !direct.framed.is_answered() => {
                timeout_at(at, direct.response(inner, get)).await.ok()
            }
            (Some(direct), _) => Some(direct.response(inner, get).await),
        };
        match response {
            Some(Ok(response)) => Ok(response),
            failed => Err(Box::pin(self.retry(get, failed.and_then(Result::err)))),
        }
    }

    /// Waits for the response of any attempt.
    pub(crate) async fn response(self, get: &Get) -> GetResponse {
        match self.first_response(get, None).await {
            Ok(response) => Ok(response),
            Err(retry) => retry.await,
        }
    }

    async fn retry(self, get: &Get, failure: Option<Failure>) -> GetResponse {
        let inner = &get.context.inner;
        let time = CallTime { started_at: self.started, time_limit: get.context.timeout };
        let first = pin!(async {
            match (self.direct, failure) {
                (Some(direct), Some(failure)) => {
                    run_rounds(inner, get, Some(FailedAttempt::of(direct, failure)), time).await
                }
                (direct, _) => resume(inner, get, direct, time).await,
            }
        });
        match self.hedge_at {
            Some(at) => hedge(get, first, self.started, at).await,
            None => first.await,
        }
    }
}

/// Sends the read to another replica too, unless `first` completes before `at`.
async fn hedge(
    get: &Get,
    mut first: Pin<&mut impl Future<Output = GetResponse>>,
    started: Instant,
    at: Instant,
) -> GetResponse {
    let inner = &get.context.inner;
    let time_limit = get.context.timeout;
    let pool = &inner.pool;
    if let Ok(response) = timeout_at(at, &mut first).await {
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
            if let Some(slow) = hedge.avoided_node() {
                pool.record_overtaken(slow, started.elapsed());
            }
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
        for _ in 0..10_000 {
            budget.earn();
        }
        assert_eq!((0..100).filter(|_| budget.try_spend()).count(), 10, "the credit is capped");
    }
}
