//! Admission control in the client: the transactions and locks that the cluster could not serve in time wait here,
//! where waiting and refusing cost the nodes nothing.

use crate::{Failure, client::Inner, failure::DEADLINE_EXCEEDED, routing::shard_map::Target};
use kvorum_admission::{Admission, LIMIT, Priority, Refusal, Slot};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;

/// How many of a transaction's keys tell it from the transactions on other shards.
const ROUTED_KEYS_MAX: usize = 8;

/// Taking and releasing a lock costs the cluster as much as several transactions.
const ACQUISITIONS_MIN: usize = 8;

/// Each wait takes half of the time that is left, so three take seven eighths of the time limit.
const WAITS_MAX: usize = 3;

/// The limits of one client.
#[derive(Debug)]
pub(crate) struct Admissions {
    pub(super) transactions: Arc<Admission>,
    pub(super) locks: Arc<Admission>,
}

impl Default for Admissions {
    fn default() -> Self {
        Admissions { transactions: Arc::default(), locks: Arc::new(Admission::with_minimum(ACQUISITIONS_MIN)) }
    }
}

/// Work that may start.
#[derive(Debug, Default)]
pub(super) struct Admitted {
    slot: Option<Slot>,
    pub(super) waited: Duration,
}

impl Admitted {
    /// Counts the work as served. Work that is dropped without this does not raise the limit.
    pub(super) fn finish(&mut self) {
        if let Some(slot) = self.slot.take() {
            slot.finish();
        }
    }
}

/// The ids of the shards that hold the first keys, as far as the client knows them.
pub(super) fn shards_of<'a>(inner: &Inner, keys: impl Iterator<Item = (&'a str, Target)>) -> BTreeSet<u64> {
    let routes = keys.take(ROUTED_KEYS_MAX).filter_map(|(keyspace, target)| inner.pool.cache.route(keyspace, &target));
    routes.map(|route| route.shard.0).collect()
}

/// Waits until work on `shards` may start, for half of `time_limit`. While nothing finishes the cause may be an outage
/// that the call can outlast, so it then waits for most of the rest too. It never starts without a slot: after a short
/// stall under overload, the whole queue would reach the cluster at once and keep it stalled.
pub(super) async fn admit(
    admission: &Arc<Admission>,
    shards: BTreeSet<u64>,
    time_limit: Duration,
) -> Result<Admitted, Failure> {
    let started = Instant::now();
    for _ in 0..WAITS_MAX {
        let left = time_limit.saturating_sub(started.elapsed());
        match admission.admit(Priority::New, shards.iter().copied(), left).await {
            Ok(slot) => return Ok(Admitted { waited: started.elapsed(), slot: Some(slot) }),
            // An earlier refusal means that the queue has overflowed.
            Err(Refusal { has_progress: false, waited, .. }) if waited >= left / 2 => {}
            Err(Refusal { max, .. }) => {
                let advice = "the cluster finishes no more in time, so lower the load";
                let message = format!("this client is at its limit {LIMIT} of {max}: {advice}");
                return Err(Failure { message, node: None, ..Failure::overloaded(LIMIT, max, "") });
            }
        }
    }
    let message = format!(
        "it was not sent within {:.1?}, because none of this client's running transactions or locks has finished \
         lately: run `kvctl doctor`",
        started.elapsed()
    );
    Err(Failure::not_sent(DEADLINE_EXCEEDED, message, None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use kvorum_api::Effect;
    use tokio::time::{sleep, sleep_until};

    const TIME_LIMIT: Duration = Duration::from_secs(10);

    /// A thousand callers arrive at once, and nothing finishes for `stall`. Returns how long each waited.
    async fn waits_in_a_stall(stall: Duration) -> Vec<Result<Duration, Failure>> {
        let admissions = Admissions::default();
        let stall_end = Instant::now() + stall;
        let call = async |_| {
            let mut admitted = admit(&admissions.locks, BTreeSet::new(), TIME_LIMIT).await?;
            sleep_until(stall_end).await;
            sleep(Duration::from_millis(5)).await;
            admitted.finish();
            Ok(admitted.waited)
        };
        join_all((0..1_000).map(call)).await
    }

    #[tokio::test(start_paused = true)]
    async fn stall_does_not_let_the_queue_through() {
        let stall = Duration::from_secs(7);
        let waits: Vec<Duration> = waits_in_a_stall(stall).await.into_iter().map(Result::unwrap).collect();
        let started_in_stall = waits.iter().filter(|waited| **waited < stall).count();
        assert!(started_in_stall <= 8 * (ACQUISITIONS_MIN + 1), "{started_in_stall}");
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_in_an_outage_fail_without_effect_and_name_it() {
        let failures: Vec<Failure> =
            waits_in_a_stall(2 * TIME_LIMIT).await.into_iter().filter_map(Result::err).collect();
        assert!(failures.len() >= 900, "{}", failures.len());
        assert!(failures.iter().all(|failure| failure.effect == Effect::None && failure.is(DEADLINE_EXCEEDED)));
    }
}
