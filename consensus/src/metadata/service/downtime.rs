//! Adds up how long each node has been unreachable, for `balance.replace_after`.
//!
//! Every node keeps this account, so a new metadata leader continues it. A node's downtime is forgotten only once it
//! has stayed up for a while, so one in a crash loop is replaced too.

use kvorum_api::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// Of a longer gap between two observations only this counts: the observer itself may have been paused.
const GAP_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Outage {
    total: Duration,
    last_seen_down: Instant,
}

/// The recent downtime of the nodes, as one node has observed it.
#[derive(Debug, Default)]
pub(super) struct Downtime {
    outages: BTreeMap<NodeId, Outage>,
    observed_at: Option<Instant>,
}

impl Downtime {
    /// Notes which nodes are unreachable now, and forgets those that have been up for `stable_after`.
    pub(super) fn observe(&mut self, lost: &BTreeSet<NodeId>, stable_after: Duration, now: Instant) {
        let previous = self.observed_at.replace(now);
        for node in lost {
            let outage = self.outages.entry(*node).or_insert(Outage { total: Duration::ZERO, last_seen_down: now });
            if previous == Some(outage.last_seen_down) {
                outage.total += GAP_MAX.min(now - outage.last_seen_down);
            }
            outage.last_seen_down = now;
        }
        self.outages.retain(|_, outage| now - outage.last_seen_down <= stable_after);
    }

    pub(super) fn of(&self, node: NodeId) -> Duration {
        self.outages.get(&node).map_or(Duration::ZERO, |outage| outage.total)
    }
}
