//! Polls every node's status to track shard leaders and replica hashes.
//!
//! **Invariant.** Each request is bounded by `STATUS_TIMEOUT`, and polling never delays a fault.

use super::node::status;
use kvorum_api::proto::{NodeStatusReply, admin_client::AdminClient};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval},
};
use tonic::transport::Channel;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const STATUS_TIMEOUT: Duration = Duration::from_millis(400);

/// A data shard got a new leader.
#[derive(Clone, Debug)]
pub struct LeaderChange {
    /// When it was observed.
    pub at: Instant,
    pub shard: u64,
    /// The new leader.
    pub node: u64,
    pub term: u64,
}

#[derive(Default)]
struct Observations {
    leaders: BTreeMap<u64, (u64, u64)>,
    /// The first child of each shard that has split.
    retired: BTreeMap<u64, u64>,
    changes: Vec<LeaderChange>,
    /// By node and shard: since when the replica has reported another role than leader.
    not_leading_since: BTreeMap<(u64, u64), Instant>,
    hashes: BTreeSet<ReplicaHash>,
}

/// A replica's rolling hash at one position.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaHash {
    pub shard: u64,
    pub applied_index: u64,
    pub node: u64,
    pub hash: String,
}

/// Polls the nodes until dropped. Cheap to clone.
#[derive(Clone)]
pub struct Observer {
    seen: Arc<Mutex<Observations>>,
    _rounds: Arc<JoinSet<()>>,
}

impl Observer {
    /// Nodes are recorded by their position in `nodes`, from 1, which outlasts the new id of an emptied one.
    #[must_use]
    pub fn start(nodes: Vec<AdminClient<Channel>>) -> Self {
        let seen = Arc::new(Mutex::new(Observations::default()));
        let mut rounds = JoinSet::new();
        for (number, node) in (1..).zip(nodes) {
            rounds.spawn(poll(number, node, seen.clone()));
        }
        Observer { seen, _rounds: Arc::new(rounds) }
    }

    /// The last observed leader of each data shard that has not split.
    #[must_use]
    pub fn leaders(&self) -> BTreeMap<u64, u64> {
        let seen = self.seen.lock();
        let serving = seen.leaders.iter().filter(|(shard, _)| !seen.retired.contains_key(*shard));
        serving.map(|(shard, (_, node))| (*shard, *node)).collect()
    }

    /// The last observed leader of a shard or, once it has split, of the shard that has its first key.
    #[must_use]
    pub fn leader_of(&self, mut shard: u64) -> Option<u64> {
        let seen = self.seen.lock();
        while let Some(child) = seen.retired.get(&shard) {
            shard = *child;
        }
        seen.leaders.get(&shard).map(|(_, node)| *node)
    }

    /// Records a split, which a node's status does not show.
    pub fn note_split(&self, parent: u64, first_child: u64) {
        self.seen.lock().retired.insert(parent, first_child);
    }

    /// The leader changes observed since `moment`.
    #[must_use]
    pub fn changes_since(&self, moment: Instant) -> Vec<LeaderChange> {
        self.seen.lock().changes.iter().filter(|change| change.at >= moment).cloned().collect()
    }

    /// When, from `moment` on, a node stopped calling itself the leader of a shard; `None` if it still does.
    #[must_use]
    pub fn step_down_since(&self, node: u64, shard: u64, moment: Instant) -> Option<Instant> {
        self.seen.lock().not_leading_since.get(&(node, shard)).map(|since| moment.max(*since))
    }

    /// Every hash seen so far.
    #[must_use]
    pub fn hashes(&self) -> Vec<ReplicaHash> {
        self.seen.lock().hashes.iter().cloned().collect()
    }
}

async fn poll(number: u64, node: AdminClient<Channel>, seen: Arc<Mutex<Observations>>) {
    let mut rounds = interval(POLL_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        if let Some(status) = status(node.clone(), STATUS_TIMEOUT).await {
            seen.lock().record(&NodeStatusReply { node: number, ..status }, Instant::now());
        }
    }
}

impl Observations {
    /// Records a status. The leader with the highest term counts.
    fn record(&mut self, status: &NodeStatusReply, at: Instant) {
        for replica in status.replicas.iter().filter(|replica| replica.shard != 0) {
            if !replica.rolling_hash.is_empty() && !replica.installing {
                self.hashes.insert(ReplicaHash {
                    shard: replica.shard,
                    applied_index: replica.applied_index,
                    node: status.node,
                    hash: replica.rolling_hash.clone(),
                });
            }
            if replica.role != "leader" {
                self.not_leading_since.entry((status.node, replica.shard)).or_insert(at);
                continue;
            }
            self.not_leading_since.remove(&(status.node, replica.shard));
            let (term, _) = self.leaders.get(&replica.shard).copied().unwrap_or_default();
            if replica.term > term {
                self.leaders.insert(replica.shard, (replica.term, status.node));
                self.changes.push(LeaderChange { at, shard: replica.shard, node: status.node, term: replica.term });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::proto::ReplicaStatus;

    #[test]
    fn stale_leader_with_lower_term_is_ignored() {
        let leader_status = |node, term| NodeStatusReply {
            node,
            replicas: vec![ReplicaStatus { shard: 1, role: "leader".to_owned(), term, ..ReplicaStatus::default() }],
            ..NodeStatusReply::default()
        };
        let mut seen = Observations::default();
        for (node, term) in [(1, 4), (2, 5), (1, 4), (2, 5)] {
            seen.record(&leader_status(node, term), Instant::now());
        }
        assert_eq!(seen.leaders[&1], (5, 2));
        assert_eq!(seen.changes.len(), 2);
    }
}
