//! `--leaders together`: chooses as few nodes as possible to lead a keyspace's shards, by greedy set cover.
//!
//! Of equally suitable nodes it takes the one that leads for the fewest other such keyspaces.
//!
//! **Invariant.** It moves no replica. Leaders that may stay where they are move only if that lowers the keyspace's
//! [`Cost`], so the choice is stable.

use super::{BalanceState, LEADER_TRANSFERS_MAX, placement::ShardPlacement};
use crate::{
    metadata::{ClusterMap, OperatorSpec, Origin, ReplicaState, ShardRow, Task},
    net::handshake::majority,
};
use kvorum_api::{KeyspaceId, NodeId};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// A keyspace keeps a node that is down for less than this.
const DOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// A shard whose leader is to be chosen.
struct Choice {
    leader: NodeId,
    /// The nodes that may lead it; at least one.
    eligible: Vec<NodeId>,
}

/// For how many keyspaces that keep their leaders together each node leads.
#[derive(Default)]
struct Sharing(BTreeMap<NodeId, usize>);

/// How good a keyspace's set of leading nodes is; less is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    nodes: usize,
    other_keyspaces: usize,
}

impl Sharing {
    fn add(&mut self, nodes: &[NodeId]) {
        for node in BTreeSet::from_iter(nodes) {
            *self.0.entry(*node).or_default() += 1;
        }
    }

    fn remove(&mut self, nodes: &[NodeId]) {
        for node in BTreeSet::from_iter(nodes) {
            *self.0.entry(*node).or_default() -= 1;
        }
    }

    fn on(&self, node: NodeId) -> usize {
        self.0.get(&node).copied().unwrap_or(0)
    }

    fn cost(&self, leaders: &[NodeId]) -> Cost {
        let nodes = BTreeSet::from_iter(leaders);
        Cost { nodes: nodes.len(), other_keyspaces: nodes.iter().map(|node| self.on(**node)).sum() }
    }

    /// The leader of each shard. The keyspace itself must not be counted in `self`.
    fn choose(&self, shards: &[Choice]) -> Vec<NodeId> {
        let present: Vec<NodeId> = shards.iter().map(|shard| shard.leader).collect();
        let mut chosen = present.clone();
        let mut open: Vec<usize> = (0..shards.len()).collect();
        while let Some(node) = self.best_node(open.iter().map(|at| &shards[*at])) {
            for at in open.extract_if(.., |at| shards[*at].eligible.contains(&node)) {
                chosen[at] = node;
            }
        }
        if may_stay(shards) && self.cost(&present) <= self.cost(&chosen) { present } else { chosen }
    }

    /// The node that may lead most of the shards. Those that it leads already break a tie, so that a transfer of many
    /// shards keeps its target.
    fn best_node<'a>(&self, shards: impl Iterator<Item = &'a Choice>) -> Option<NodeId> {
        let mut eligible: BTreeMap<NodeId, usize> = BTreeMap::new();
        let mut led: BTreeMap<NodeId, usize> = BTreeMap::new();
        for shard in shards {
            *led.entry(shard.leader).or_default() += 1;
            for node in &shard.eligible {
                *eligible.entry(*node).or_default() += 1;
            }
        }
        eligible.keys().copied().min_by_key(|node| (Reverse(eligible[node]), self.on(*node), Reverse(led.get(node))))
    }
}

fn may_stay(shards: &[Choice]) -> bool {
    shards.iter().all(|shard| shard.eligible.contains(&shard.leader))
}

/// The shards whose leaders belong together, by keyspace.
fn shards_by_keyspace(map: &ClusterMap) -> BTreeMap<KeyspaceId, Vec<&ShardRow>> {
    let mut keyspaces: BTreeMap<KeyspaceId, Vec<&ShardRow>> = BTreeMap::new();
    for row in map.serving_shards() {
        if map.gathers_leader_of(row) && !row.is_leader_pinned && map.drop_of(row.shard).is_none() {
            keyspaces.entry(row.keyspace).or_default().push(row);
        }
    }
    keyspaces
}

/// Brings the leaders of a new keyspace together. `may_replace` tells whether its second node may lead instead of its
/// first.
pub(in crate::metadata) fn gather_new(
    map: &ClusterMap,
    placed: &mut [ShardPlacement],
    may_replace: impl Fn(NodeId, NodeId) -> bool,
) {
    let mut sharing = Sharing::default();
    for rows in shards_by_keyspace(map).values() {
        sharing.add(&Vec::from_iter(rows.iter().map(|row| row.preferred_leader)));
    }
    let mut shards = Vec::new();
    for placement in placed.iter() {
        let leader = placement.preferred_leader();
        let mut eligible = placement.nodes.clone();
        eligible.retain(|node| *node == leader || may_replace(leader, *node));
        shards.push(Choice { leader, eligible });
    }
    for (placement, leader) in placed.iter_mut().zip(sharing.choose(&shards)) {
        placement.nodes.sort_by_key(|node| *node != leader);
    }
}

impl BalanceState<'_> {
    /// Transfers the leaders of each keyspace that keeps them together to its nodes.
    pub(super) fn gather_leaders(&mut self) {
        let keyspaces = shards_by_keyspace(self.map);
        let mut targets = BTreeMap::new();
        for operator in self.map.operators.values().filter(|operator| operator.is_open()) {
            if let Task::Lead(node) = operator.task {
                targets.insert(operator.shard, node);
            }
        }
        let leader_of = |row: &&ShardRow| targets.get(&row.shard).copied().unwrap_or(row.preferred_leader);
        let mut sharing = Sharing::default();
        for rows in keyspaces.values() {
            sharing.add(&Vec::from_iter(rows.iter().map(leader_of)));
        }
        let mut transfers = 0;
        for rows in keyspaces.values() {
            let present: Vec<NodeId> = rows.iter().map(leader_of).collect();
            if present.iter().any(|node| self.stats.lost.get(node).is_some_and(|time| *time < DOWN_TIMEOUT)) {
                continue;
            }
            let mut shards: Vec<Choice> =
                rows.iter().zip(&present).map(|(row, node)| self.choice(row, *node)).collect();
            // Leaders that may stay do not follow a node that crashes again and again.
            if may_stay(&shards) {
                for shard in &mut shards {
                    let leader = shard.leader;
                    shard.eligible.retain(|node| *node == leader || !self.stats.returned.contains(node));
                }
            }
            sharing.remove(&present);
            let chosen = sharing.choose(&shards);
            sharing.add(&chosen);
            for (row, to) in rows.iter().zip(chosen) {
                if to != leader_of(row) && self.is_idle(row.shard) && transfers < LEADER_TRANSFERS_MAX {
                    transfers += 1;
                    let cause = format!("its keyspace keeps its leaders together, on node {to}");
                    self.propose(row.shard, OperatorSpec::Lead(to), Origin::Balance, cause);
                }
            }
        }
    }

    /// A shard that cannot change its leader now keeps the one it has.
    fn choice(&self, row: &ShardRow, leader: NodeId) -> Choice {
        let mut eligible = Vec::new();
        for replica in row.replicas.iter().filter(|replica| replica.state == ReplicaState::Member) {
            let node = replica.node;
            // A cancelled transfer takes no other leader away from its target.
            let may_keep = node == row.preferred_leader && !self.stats.full.contains(&node);
            let is_willing = may_keep || !self.refusing.contains(&node);
            if is_willing && self.is_available(node) && self.map.may_lead(row.shard, node) {
                eligible.push(node);
            }
        }
        let live = row.replicas.iter().filter(|replica| !self.lost.contains(&replica.node)).count();
        if eligible.is_empty() || live < majority(row.replicas.len()) {
            eligible = vec![leader];
        }
        Choice { leader, eligible }
    }
}
