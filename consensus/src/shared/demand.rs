//! Requests for a larger share of a keyspace's limit, from the write paths of a node to its `shares` task.
//!
//! **Invariant.** Only writes make requests, and these expire, so an idle node has none.

use kvorum_api::ShardId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::Notify, time::Instant};

const REQUEST_LIFETIME: Duration = Duration::from_secs(1);

/// Longer than a round of the task, so that the writes of a full keyspace do not wait between two rounds.
const DENIAL_LIFETIME: Duration = Duration::from_secs(3);

/// A limit in bytes that the shards of a keyspace share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit {
    Bound,
    History,
}

impl Limit {
    pub(crate) const ALL: [Limit; 2] = [Limit::Bound, Limit::History];
}

/// One shard's request.
#[derive(Clone, Copy)]
pub(crate) struct Demand {
    /// What the writes need that do not fit; 0 for a request ahead of need.
    pub(crate) bytes: u64,
    requested_at: Instant,
    denied_at: Option<Instant>,
}

impl Demand {
    /// Whether waiting for room has recently been useless.
    pub(crate) fn is_denied(&self) -> bool {
        self.denied_at.is_some_and(|at| at.elapsed() < DENIAL_LIFETIME)
    }

    fn is_current(&self) -> bool {
        self.requested_at.elapsed() < REQUEST_LIFETIME
    }
}

/// The requests of the shards that a node leads.
#[derive(Default)]
pub(crate) struct Demands {
    by_shard: Mutex<BTreeMap<(ShardId, Limit), Demand>>,
    /// Wakes the task that divides the limits.
    pub(crate) division_work: Arc<Notify>,
    /// Wakes the task that proposes the shards' settings.
    pub(crate) settings_work: Arc<Notify>,
}

impl Demands {
    /// Records a request for [`Demand::bytes`], and returns whether the write should wait.
    pub(crate) fn request(&self, shard: ShardId, limit: Limit, bytes: u64) -> bool {
        let mut by_shard = self.by_shard.lock();
        let denied_at = by_shard.get(&(shard, limit)).and_then(|demand| demand.denied_at);
        let demand = Demand { bytes, requested_at: Instant::now(), denied_at };
        let is_new = by_shard.insert((shard, limit), demand).is_none();
        let should_wait = bytes > 0 && !demand.is_denied();
        if is_new || should_wait {
            self.division_work.notify_one();
        }
        should_wait
    }

    pub(crate) fn withdraw(&self, shard: ShardId, limit: Limit) {
        self.by_shard.lock().remove(&(shard, limit));
    }

    pub(crate) fn is_denied(&self, shard: ShardId, limit: Limit) -> bool {
        self.by_shard.lock().get(&(shard, limit)).is_some_and(Demand::is_denied)
    }

    pub(crate) fn set_denied(&self, shard: ShardId, limit: Limit, is_denied: bool) {
        if let Some(demand) = self.by_shard.lock().get_mut(&(shard, limit)) {
            demand.denied_at = is_denied.then(Instant::now);
        }
    }

    pub(crate) fn current(&self) -> BTreeMap<(ShardId, Limit), Demand> {
        let mut by_shard = self.by_shard.lock();
        by_shard.retain(|_, demand| demand.is_current() || demand.is_denied());
        by_shard.iter().filter(|(_, demand)| demand.is_current()).map(|(key, demand)| (*key, *demand)).collect()
    }
}
