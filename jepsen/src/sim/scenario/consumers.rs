//! Scenario parameters for consumers: their keyspace, who reads it, its backlog limit, and the faults aimed at it.

use super::faults::Fault;
use crate::{
    sim::env::rng::SimRng,
    workload::feed::{CONSUMED, ConsumerPlan, Usage},
};
use kvorum_api::{
    NodeId, Sharding,
    consumer::{BacklogPolicy, ConsumerSpec},
};
use kvorum_consensus::metadata::{KeyspaceSpec, SplitMode};
use kvorum_storage::command::ChangeImages;
use std::{fmt, time::Duration};

/// A limit that some tens of changes fill.
const SMALL_BACKLOG_BYTES: u64 = 2 << 10;

/// So little log is retained that a node that is down for some seconds needs snapshots.
const SMALL_LOG_BYTES: u64 = 2 << 10;

/// The consumers of a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsumerScenario {
    sharding: Sharding,
    /// Whether one consumer is read only in the end. Its backlog hides trimming from the others.
    has_neglected: bool,
    /// The policy at a small byte limit; `None` if no backlog reaches the limit.
    on_full: Option<BacklogPolicy>,
}

impl ConsumerScenario {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "consumers");
        let on_full = match seed % 5 {
            1 => Some(BacklogPolicy::Lose),
            2 => Some(BacklogPolicy::Refuse),
            _ => None,
        };
        let sharding = *rng.pick(&[Sharding::Range, Sharding::Hash]);
        ConsumerScenario { sharding, has_neglected: seed % 4 != 2, on_full }
    }

    /// The size of the retained log, if the scenario needs a small one.
    #[must_use]
    pub fn log_bytes(&self) -> Option<u64> {
        self.has_neglected.then_some(SMALL_LOG_BYTES)
    }

    /// While the neglected consumer's backlog grows, a node is down until it needs snapshots. From then on it is made
    /// the leader, so that the backlog is delivered from what the snapshots have carried.
    #[must_use]
    pub fn steps(&self, seed: u64, nodes: &[NodeId], length: Duration) -> Vec<(Duration, Fault)> {
        if !self.has_neglected {
            return Vec::new();
        }
        let mut rng = SimRng::new(seed, "consumer steps");
        let node = *rng.pick(nodes);
        let down_at = rng.millis(2_000..5_000);
        let mut at = down_at + rng.millis(3_000..5_000);
        let mut steps = vec![(down_at, Fault::Crash(node)), (at, Fault::Restart(node))];
        while at < length {
            at += rng.millis(1_000..3_000);
            steps.push((at, Fault::LeadConsumed(node)));
        }
        steps
    }

    /// The keyspace that the consumers read. It begins with one shard, and is split more often than the others.
    #[must_use]
    pub fn keyspace(&self, replicas: Option<u32>) -> (String, KeyspaceSpec) {
        let mut spec = KeyspaceSpec {
            sharding: Some(self.sharding),
            shards: (self.sharding == Sharding::Hash).then_some(1),
            images: Some(ChangeImages::NewAndOld),
            replicas,
            ..KeyspaceSpec::default()
        };
        spec.options.layout.split = Some(SplitMode::Manual);
        (CONSUMED.to_owned(), spec)
    }

    /// The nodes' limit for a shard's changelog, if it is not the default.
    #[must_use]
    pub fn change_bytes_max(&self) -> Option<u64> {
        self.on_full.map(|_| SMALL_BACKLOG_BYTES)
    }

    /// Whether the keyspace may refuse writes until the end, so that other clients must avoid it.
    #[must_use]
    pub fn refuses_writes(&self) -> bool {
        self.on_full == Some(BacklogPolicy::Refuse)
    }

    #[must_use]
    pub fn plan(&self) -> ConsumerPlan {
        let mut plan = ConsumerPlan::pulling();
        plan.can_fill = self.on_full.is_some();
        if self.has_neglected {
            plan.consumers.push((ConsumerSpec::new("neglected", CONSUMED), Usage::Neglected));
        }
        for (spec, _) in &mut plan.consumers {
            spec.on_full = self.on_full;
        }
        plan
    }
}

impl fmt::Display for ConsumerScenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.has_neglected { "3 consumers, one neglected" } else { "2 consumers" })?;
        match self.on_full {
            Some(policy) => write!(f, ", policy {policy} at {SMALL_BACKLOG_BYTES} bytes"),
            None => Ok(()),
        }
    }
}
