//! The balancer: a pure function from the cluster map to the next replica and leader moves.
//!
//! In order:
//! - Cancels operators whose target node is gone.
//! - Moves replicas off draining, removed or long-dead nodes, to the least loaded node in an unused zone.
//! - Adds or removes replicas to reach each shard's replica count, including the metadata group's.
//! - Removes nodes that are marked for removal and hold nothing.
//! - Only if none of that is pending: spreads replicas over zones, then evens out replica counts, bytes and leaders.
//!
//! **Invariant.** The result is deterministic, and repeated application terminates: each balancing move is a strict
//! improvement, and none is made while a node is down or leaving. It emits no command that `plan` would reject.

mod weights;

use super::{
    METADATA_SHARD, MetadataCommand, OperatorSpec,
    map::{ClusterMap, NodeState, ReplicaRow, ShardStage},
    operator::{OperatorRow, OperatorState, Origin, Task},
    plan::{metadata_replicas, plan},
};
use kvorum_api::{Mode, NodeId, ShardId};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// An operator whose target node is down for longer is cancelled, so that another node can be chosen.
const TARGET_DOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// Concurrent leader transfers in the whole cluster.
const LEADER_TRANSFERS_MAX: usize = 4;

/// The balancer's inputs besides the map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterStats {
    /// Unreachable nodes, and for how long.
    pub lost: BTreeMap<NodeId, Duration>,
    /// Approximate size of each shard that has been reported.
    pub bytes: BTreeMap<ShardId, u64>,
}

/// Balancer settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BalanceConfig {
    /// Whether it acts on its own. Nodes being drained or removed are always emptied.
    pub is_enabled: bool,
    /// A node that is down for longer has its replicas replaced.
    pub replace_after: Duration,
    /// Concurrent incoming replicas per node.
    pub moves_max: usize,
}

impl Default for BalanceConfig {
    fn default() -> Self {
        BalanceConfig { is_enabled: false, replace_after: Duration::from_secs(600), moves_max: 2 }
    }
}

/// The result of one balancer run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BalancePlan {
    /// Changes of the map, in order.
    pub commands: Vec<MetadataCommand>,
    /// Moves that are needed but blocked, with the reason.
    pub blocked: Vec<String>,
}

/// Plans the next changes.
#[must_use]
pub fn balance(map: &ClusterMap, stats: &ClusterStats, config: BalanceConfig) -> BalancePlan {
    let mut balancer = BalanceState::new(map, stats, config);
    balancer.cancel_stuck_operators();
    balancer.evacuate_nodes();
    balancer.fix_replica_counts();
    balancer.remove_empty_nodes();
    if config.is_enabled && balancer.is_quiescent() {
        balancer.spread_zones();
        balancer.spread_replicas();
        if balancer.is_quiescent() {
            balancer.spread_bytes();
        }
        if balancer.is_quiescent() {
            balancer.spread_leaders();
        }
    }
    balancer.output
}

/// The working state of one run. Later steps see earlier proposals as done.
struct BalanceState<'a> {
    map: &'a ClusterMap,
    stats: &'a ClusterStats,
    config: BalanceConfig,
    lost: BTreeSet<NodeId>,
    /// Replicas per node once pending operators finish, including metadata replicas.
    loads: BTreeMap<NodeId, usize>,
    /// Replicas being added to each node.
    incoming: BTreeMap<NodeId, usize>,
    /// Shards with an open or just proposed operator.
    busy: BTreeSet<ShardId>,
    output: BalancePlan,
}

impl<'a> BalanceState<'a> {
    fn new(map: &'a ClusterMap, stats: &'a ClusterStats, config: BalanceConfig) -> Self {
        let mut balancer = BalanceState {
            map,
            stats,
            config,
            lost: stats.lost.keys().copied().collect(),
            loads: map.nodes.keys().map(|node| (*node, 0)).collect(),
            incoming: BTreeMap::new(),
            busy: map.operators.values().filter(|row| row.is_open()).map(|row| row.shard).collect(),
            output: BalancePlan::default(),
        };
        for (shard, replicas) in shards(map) {
            let removed = map.operator_of(shard).and_then(|operator| operator.task.removed());
            for replica in replicas.iter().filter(|replica| Some(replica.address()) != removed) {
                *balancer.loads.entry(replica.node).or_default() += 1;
                *balancer.incoming.entry(replica.node).or_default() += usize::from(!replica.is_member());
            }
        }
        balancer
    }

    /// Whether all nodes are up and active, and this run has nothing proposed or blocked.
    fn is_quiescent(&self) -> bool {
        let is_steady = self.map.nodes.values().all(|row| row.state == NodeState::Active);
        is_steady && self.lost.is_empty() && self.output.commands.is_empty() && self.output.blocked.is_empty()
    }

    fn cancel_stuck_operators(&mut self) {
        for row in self.map.operators.values().filter(|row| row.state == OperatorState::Running) {
            if self.should_become_repair(row) {
                self.output.commands.push(MetadataCommand::CancelOperator { operator: row.id });
                continue;
            }
            let to = match row.task {
                Task::Change { add: Some((_, to)), .. } | Task::Lead(to) => to,
                Task::Change { add: None, .. } => continue,
            };
            let is_gone = self.stats.lost.get(&to).is_some_and(|lost_for| *lost_for > TARGET_DOWN_TIMEOUT);
            let is_leaving = self.map.nodes.get(&to).is_none_or(|node| node.state != NodeState::Active);
            if is_gone || is_leaving {
                self.output.commands.push(MetadataCommand::CancelOperator { operator: row.id });
            }
        }
    }

    /// A replica leaving an AP shard first hands over its data. If its node is dead, the operator is replaced by a
    /// repair, which does not wait for it.
    fn should_become_repair(&self, row: &OperatorRow) -> bool {
        row.origin != Origin::Repair
            && self.map.mode_of(row.shard) == Mode::Ap
            && row
                .task
                .removed()
                .is_some_and(|(_, node)| self.eviction_reason(node).is_some_and(|(origin, _)| origin == Origin::Repair))
    }

    /// Why replicas must leave `node`, if they must.
    fn eviction_reason(&self, node: NodeId) -> Option<(Origin, String)> {
        let Some(row) = self.map.nodes.get(&node) else {
            return Some((Origin::Repair, format!("node {node} is no longer in the cluster")));
        };
        let lost_for = self.stats.lost.get(&node);
        match (row.state, lost_for) {
            (NodeState::Draining, _) => Some((Origin::Drain, format!("node {node} is drained"))),
            (NodeState::Forgetting, _) => Some((Origin::Drain, format!("node {node} is to be forgotten"))),
            (NodeState::Active, Some(lost_for)) if self.config.is_enabled && *lost_for >= self.config.replace_after => {
                Some((Origin::Repair, format!("node {node} has not answered for {} s", lost_for.as_secs())))
            }
            (NodeState::Active, _) => None,
        }
    }

    fn evacuate_nodes(&mut self) {
        for (shard, replicas) in shards(self.map) {
            let leaving = replicas.iter().find_map(|replica| Some((replica.node, self.eviction_reason(replica.node)?)));
            let Some((from, (origin, cause))) = leaving else { continue };
            if self.busy.contains(&shard) || self.is_creating(shard) {
                continue;
            }
            // The metadata group may shrink instead.
            if shard == METADATA_SHARD && replicas.len() > self.desired_metadata_replicas() {
                self.propose(shard, OperatorSpec::Remove(from), origin, cause);
                continue;
            }
            match self.best_target(replicas, from) {
                Ok(to) => self.propose(shard, OperatorSpec::Move { from, to }, origin, cause),
                Err(why) => self.output.blocked.push(format!("shard {shard}: {cause}, and {why}")),
            }
        }
    }

    fn desired_metadata_replicas(&self) -> usize {
        metadata_replicas(self.map.nodes.values().filter(|row| row.state == NodeState::Active).count())
    }

    fn fix_replica_counts(&mut self) {
        for (shard, replicas) in shards(self.map) {
            let desired = match self.map.shards.get(&shard) {
                None => self.desired_metadata_replicas(),
                Some(row) => self.map.keyspaces.get(&row.keyspace).map_or(replicas.len(), |row| row.replicas as usize),
            };
            if self.busy.contains(&shard) || self.is_creating(shard) || replicas.len() == desired {
                continue;
            }
            let cause = format!("it has {} replicas and should have {desired}", replicas.len());
            if !self.config.is_enabled {
                if shard != METADATA_SHARD {
                    self.output.blocked.push(format!("shard {shard}: {cause}, and balance.enabled is false"));
                }
                continue;
            }
            if replicas.len() < desired {
                match self.best_target(replicas, NodeId(0)) {
                    Ok(to) => self.propose(shard, OperatorSpec::Add(to), Origin::Repair, cause),
                    Err(why) => self.output.blocked.push(format!("shard {shard}: {cause}, and {why}")),
                }
                continue;
            }
            let most = replicas.iter().map(|row| row.node).max_by_key(|node| {
                (self.lost.contains(node), self.same_zone_count(replicas, *node), self.loads[node], *node)
            });
            if let Some(from) = most {
                self.propose(shard, OperatorSpec::Remove(from), Origin::Balance, cause);
            }
        }
    }

    fn remove_empty_nodes(&mut self) {
        let forgetting = self.map.nodes.values().filter(|row| row.state == NodeState::Forgetting);
        let empty = forgetting.map(|row| row.node).filter(|node| self.loads[node] == 0 && self.lost.contains(node));
        let forget = |node| MetadataCommand::SetNodeState { node, state: NodeState::Forgetting };
        let commands: Vec<MetadataCommand> = empty.map(forget).collect();
        self.output.commands.extend(commands);
    }

    /// Moves one of two replicas that share a zone to a zone that has none.
    fn spread_zones(&mut self) {
        for (shard, replicas) in shards(self.map) {
            if self.busy.contains(&shard) || self.is_creating(shard) {
                continue;
            }
            let crowded = replicas.iter().map(|row| row.node).filter(|node| self.same_zone_count(replicas, *node) > 0);
            let Some(from) = crowded.max_by_key(|node| (self.loads[node], *node)) else { continue };
            let used: BTreeSet<&str> = replicas.iter().map(|row| self.zone(row.node)).collect();
            let to = self.best_target(replicas, from).ok().filter(|to| !used.contains(self.zone(*to)));
            if let Some(to) = to {
                let cause = format!("two of its replicas are in zone {:?}", self.zone(from));
                self.propose(shard, OperatorSpec::Move { from, to }, Origin::Balance, cause);
            }
        }
    }

    /// Moves replicas from the most loaded nodes to nodes that hold at least two fewer.
    fn spread_replicas(&mut self) {
        for (shard, replicas) in shards(self.map) {
            if shard == METADATA_SHARD || self.busy.contains(&shard) || self.is_creating(shard) {
                continue;
            }
            let mut holders: Vec<NodeId> = replicas.iter().map(|row| row.node).collect();
            holders.sort_by_key(|node| (std::cmp::Reverse(self.loads[node]), *node));
            let moves = holders.into_iter().filter_map(|from| {
                let to = self.best_target(replicas, from).ok()?;
                let is_as_spread = self.zone(to) == self.zone(from) || !self.is_zone_used(replicas, from, to);
                (self.loads[&to] + 2 <= self.loads[&from] && is_as_spread).then_some((from, to))
            });
            let Some((from, to)) = moves.into_iter().next() else { continue };
            let cause = format!("node {from} holds {} replicas and node {to} {}", self.loads[&from], self.loads[&to]);
            self.propose(shard, OperatorSpec::Move { from, to }, Origin::Balance, cause);
        }
    }

    /// Moves leadership to nodes that are the preferred leader of at least two fewer shards.
    fn spread_leaders(&mut self) {
        let mut leads: BTreeMap<NodeId, usize> = self.map.nodes.keys().map(|node| (*node, 0)).collect();
        self.map.shards.values().for_each(|row| *leads.entry(row.preferred_leader).or_default() += 1);
        for row in self.map.shards.values() {
            if self.output.commands.len() >= LEADER_TRANSFERS_MAX {
                return;
            }
            let has_leader = self.map.mode_of(row.shard) == Mode::Cp;
            if self.busy.contains(&row.shard) || row.stage == ShardStage::Creating || !has_leader {
                continue;
            }
            let from = row.preferred_leader;
            let to = row.replicas.iter().map(|replica| replica.node).min_by_key(|node| (leads[node], *node));
            let Some(to) = to.filter(|to| leads[to] + 2 <= leads[&from]) else { continue };
            let cause = format!("node {from} leads {} shards and node {to} {}", leads[&from], leads[&to]);
            *leads.entry(from).or_default() -= 1;
            *leads.entry(to).or_default() += 1;
            self.propose(row.shard, OperatorSpec::Lead(to), Origin::Balance, cause);
        }
    }

    fn is_creating(&self, shard: ShardId) -> bool {
        self.map.shards.get(&shard).is_some_and(|row| row.stage == ShardStage::Creating)
    }

    fn zone(&self, node: NodeId) -> &'a str {
        self.map.nodes.get(&node).map_or("", |row| row.zone.as_str())
    }

    /// How many other replicas are in the zone of `node`.
    fn same_zone_count(&self, replicas: &[ReplicaRow], node: NodeId) -> usize {
        replicas.iter().filter(|row| row.node != node && self.zone(row.node) == self.zone(node)).count()
    }

    /// Whether a replica other than the one on `from` is in the zone of `to`.
    fn is_zone_used(&self, replicas: &[ReplicaRow], from: NodeId, to: NodeId) -> bool {
        replicas.iter().any(|row| row.node != from && self.zone(row.node) == self.zone(to))
    }

    /// The best node for the replica that leaves `from`.
    fn best_target(&self, replicas: &[ReplicaRow], from: NodeId) -> Result<NodeId, String> {
        let free = self.map.nodes.values().filter(|row| {
            let is_available = row.state == NodeState::Active && !self.lost.contains(&row.node);
            is_available && replicas.iter().all(|replica| replica.node != row.node)
        });
        let free: Vec<NodeId> = free.map(|row| row.node).collect();
        if free.is_empty() {
            return Err("no other node is up that could take it".to_owned());
        }
        let ready =
            free.iter().copied().filter(|node| self.incoming.get(node).copied().unwrap_or(0) < self.config.moves_max);
        let best = ready.min_by_key(|node| (self.is_zone_used(replicas, from, *node), self.loads[node], *node));
        best.ok_or_else(|| {
            let names: Vec<String> = free.iter().map(ToString::to_string).collect();
            format!("waits its turn: node {} takes in {} at a time", names.join(", "), self.config.moves_max)
        })
    }

    /// Adds an operator to the output, unless `plan` rejects it.
    fn propose(&mut self, shard: ShardId, spec: OperatorSpec, origin: Origin, cause: String) {
        let command = MetadataCommand::Operate { shard, spec, origin, cause };
        if let Err(why) = plan(self.map, &command, 0, &self.lost) {
            self.output.blocked.push(format!("shard {shard}: {why}"));
            return;
        }
        let (from, to) = match spec {
            OperatorSpec::Move { from, to } => (Some(from), Some(to)),
            OperatorSpec::Add(to) => (None, Some(to)),
            OperatorSpec::Remove(from) => (Some(from), None),
            OperatorSpec::Lead(_) => (None, None),
        };
        if let Some(node) = from {
            *self.loads.entry(node).or_default() -= 1;
        }
        if let Some(node) = to {
            *self.loads.entry(node).or_default() += 1;
            *self.incoming.entry(node).or_default() += 1;
        }
        self.busy.insert(shard);
        self.output.commands.push(command);
    }
}

/// Every shard and its replicas, the metadata first.
fn shards(map: &ClusterMap) -> impl Iterator<Item = (ShardId, &[ReplicaRow])> {
    let metadata = std::iter::once((METADATA_SHARD, map.metadata.as_slice()));
    metadata.chain(map.shards.values().map(|row| (row.shard, row.replicas.as_slice())))
}

#[cfg(test)]
#[path = "balance_tests.rs"]
pub(super) mod tests;
