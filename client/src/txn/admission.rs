//! Admission control in the client: the transactions and locks that the cluster could not serve in time wait here,
//! where waiting and refusing cost the nodes nothing.

use crate::{Failure, client::Inner, routing::shard_map::Target};
use kvorum_admission::{Admission, LIMIT, Priority, Refusal, Slot};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// How many of a transaction's keys tell it from the transactions on other shards.
const ROUTED_KEYS_MAX: usize = 8;

/// Taking and releasing a lock costs the cluster as much as several transactions.
const ACQUISITIONS_MIN: usize = 8;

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

/// Waits until work on `shards` may start, for at most half of `time_limit`.
pub(super) async fn admit(
    admission: &Arc<Admission>,
    shards: BTreeSet<u64>,
    time_limit: Duration,
) -> Result<Admitted, Failure> {
    match admission.admit(Priority::New, shards, time_limit).await {
        Ok(slot) => Ok(Admitted { waited: slot.waited(), slot: Some(slot) }),
        // This is an outage, which the call may outlast, or else describe better.
        Err(Refusal { has_progress: false, waited, .. }) => Ok(Admitted { slot: None, waited }),
        Err(Refusal { max, .. }) => {
            let advice = "the cluster finishes no more in time, so lower the load";
            let message = format!("this client is at its limit {LIMIT} of {max}: {advice}");
            Err(Failure { message, node: None, ..Failure::overloaded(LIMIT, max, "") })
        }
    }
}
