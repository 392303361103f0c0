//! The balancer: a pure function from the cluster map to the next replica and leader moves.
//!
//! In order:
//! - Cancels operators whose target node is gone, and its own leader transfers that do not end.
//! - Moves replicas off draining, removed or long-dead nodes, to the least loaded node in the least used zone.
//! - Raises the replica counts that were not chosen, once there are enough nodes.
//! - Adds or removes replicas to reach each shard's replica count, including the metadata group's.
//! - Splits at the boundaries of regions, and moves replicas into their regions and leaders into their zone.
//! - Brings together the leaders of the keyspaces that ask for it.
//! - Removes nodes that are marked for removal and hold nothing.
//! - Only if none of that is pending: spreads replicas over zones, then evens out replica counts, bytes and leaders.
//!
//! A retired shard is repaired and drained, but neither counted nor balanced. A pending one is left alone. During
//! a conversion, only the leaders of its shards move.
//!
//! **Invariant.** The result is deterministic, and repeated application terminates: each balancing move is a strict
//! improvement, and none is made while a node is down or leaving. It emits no command that `plan` would refuse.

pub(crate) mod auto_split;
mod by_layout;
mod by_size;
pub mod dry_run;
#[cfg(test)]
mod leader_tests;
pub mod placement;
pub(super) mod together;

use super::{
    METADATA_SHARD, MetadataCommand, OperatorSpec,
    model::{
        ClusterMap, NodeState, ReplicaRow, ShardRow, ShardStage,
        operator::{OperatorRow, OperatorState, Origin, Task},
    },
    plan::{defaults, metadata_replicas, plan},
};
use kvorum_api::{Mode, NodeId, ShardId};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use thiserror::Error;

pub use crate::shared::config::BalanceConfig;

/// An operator whose target node is down for longer is cancelled, so that another node can be chosen.
const TARGET_DOWN_TIMEOUT: Duration = Duration::from_secs(60);

/// The balancer cancels its own leader transfer after this long, or one to a degraded node, because no repair or split
/// can start meanwhile.
const LEAD_TIMEOUT_MS: u64 = 10_000;

/// For this long after such a transfer is cancelled, its target is given no leader.
const LEAD_RETRY_MS: u64 = 60_000;

/// Concurrent leader transfers in the whole cluster.
const LEADER_TRANSFERS_MAX: usize = 4;

/// The balancer's inputs besides the map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterStats {
    /// Unreachable nodes, and for how long.
    pub lost: BTreeMap<NodeId, Duration>,
    /// Approximate size of each shard that has been reported.
    pub bytes: BTreeMap<ShardId, u64>,
    /// Shards whose leaders are placed by load. Those leaders are neither counted nor moved to even out counts or
    /// sizes.
    pub busy: BTreeSet<ShardId>,
    /// Nodes whose disks are full, and which therefore refuse to lead.
    pub full: BTreeSet<NodeId>,
    /// Nodes with a slow disk or a broken link, which decline leaderships, and nodes that keep failing.
    pub degraded: BTreeSet<NodeId>,
    /// Nodes that came up a short time ago, and may fail again.
    pub returned: BTreeSet<NodeId>,
    /// Unix milliseconds.
    pub now_ms: u64,
}

/// The result of one balancer run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BalancePlan {
    /// Changes of the map, in order.
    pub commands: Vec<MetadataCommand>,
    /// Moves that are needed but blocked, with the reason.
    pub blocked: Vec<String>,
}

/// Why a replica cannot be placed now.
#[derive(Debug, Error)]
enum NoTarget {
    #[error("no other node is up that could take it")]
    NoNode,
    #[error("no other node of its region is up that could take it")]
    NoNodeInRegion,
    #[error("no other node of its zone is up that could take it")]
    NoNodeInZone,
    #[error("waits while its keyspace is being converted")]
    Converting,
    #[error("waits its turn: node {nodes} takes in {moves_max} at a time")]
    Busy { nodes: String, moves_max: usize },
}

/// Plans the next changes.
#[must_use]
pub fn balance(map: &ClusterMap, stats: &ClusterStats, config: BalanceConfig) -> BalancePlan {
    let mut balancer = BalanceState::new(map, stats, config);
    balancer.cancel_stuck_operators();
    balancer.evacuate_nodes();
    if config.is_enabled {
        balancer.output.commands.extend(defaults::raise_replicas(map, &balancer.lost));
    }
    balancer.fix_replica_counts();
    balancer.split_at_regions();
    balancer.move_into_regions();
    balancer.move_into_leader_zones();
    balancer.gather_leaders();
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
    balancer.report_departed_replicas();
    balancer.output
}

/// The working state of one run. Later steps see earlier proposals as done.
struct BalanceState<'a> {
    map: &'a ClusterMap,
    stats: &'a ClusterStats,
    config: BalanceConfig,
    lost: BTreeSet<NodeId>,
    /// Nodes that are given no leader: they are full or degraded, or a transfer to them was just cancelled.
    refusing: BTreeSet<NodeId>,
    /// Replicas per node once pending operators finish, including metadata replicas but not those of shards that do not
    /// serve.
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
            refusing: &stats.full | &stats.degraded,
            loads: map.nodes.keys().map(|node| (*node, 0)).collect(),
            incoming: BTreeMap::new(),
            busy: map.operators.values().filter(|row| row.is_open()).map(|row| row.shard).collect(),
            output: BalancePlan::default(),
        };
        for (shard, replicas) in shards(map) {
            let removed = map.operator_of(shard).and_then(|operator| operator.task.removed());
            for replica in replicas.iter().filter(|replica| Some(replica.address()) != removed) {
                *balancer.loads.entry(replica.node).or_default() += weight(map, shard);
                *balancer.incoming.entry(replica.node).or_default() += usize::from(!replica.is_member());
            }
        }
        for row in map.operators.values().filter(|row| row.origin == Origin::Balance) {
            let is_recent = stats.now_ms.saturating_sub(row.ended_ms) < LEAD_RETRY_MS;
            if let Task::Lead(node) = row.task
                && (row.state == OperatorState::Cancelling || row.state == OperatorState::Cancelled && is_recent)
            {
                balancer.refusing.insert(node);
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
                Task::Change { add: None, .. } | Task::Split { .. } => continue,
            };
            let is_gone = self.stats.lost.get(&to).is_some_and(|lost_for| *lost_for > TARGET_DOWN_TIMEOUT);
            let is_leaving = self.map.nodes.get(&to).is_none_or(|node| node.state != NodeState::Active);
            let may_time_out = row.origin == Origin::Balance || self.stats.degraded.contains(&to);
            let is_transfer = matches!(row.task, Task::Lead(_));
            let is_overdue =
                is_transfer && may_time_out && self.stats.now_ms.saturating_sub(row.created_ms) > LEAD_TIMEOUT_MS;
            if is_gone || is_leaving || is_overdue {
                self.output.commands.push(MetadataCommand::CancelOperator { operator: row.id });
            }
        }
    }

    /// A replica leaving an AP shard first hands over its data: to its replacement, or else to all others. If one of
    /// those nodes is dead, the operator is replaced by a repair, which does not wait for it.
    fn should_become_repair(&self, row: &OperatorRow) -> bool {
        let Some((_, from)) = row.task.removed() else { return false };
        if self.map.mode_of(row.shard) != Mode::Ap {
            return false;
        }
        let is_shrinking = matches!(row.origin, Origin::Balance | Origin::Repair) && row.task.added().is_none();
        let has_gone_peer = self.map.replicas_of(row.shard).iter().any(|replica| self.is_gone(replica.node));
        // A repair does not wait for its own replica, unless that has returned.
        let hands_over = if row.origin == Origin::Repair { !self.lost.contains(&from) } else { !self.is_gone(from) };
        row.origin != Origin::Repair && self.is_dead(from) || is_shrinking && hands_over && has_gone_peer
    }

    /// Whether the node is dead, or an administrator has given it up.
    fn is_gone(&self, node: NodeId) -> bool {
        let is_forgotten = self.map.nodes.get(&node).is_some_and(|row| row.state == NodeState::Forgetting);
        self.is_dead(node) || is_forgotten && self.lost.contains(&node)
    }

    fn is_dead(&self, node: NodeId) -> bool {
        matches!(self.eviction_reason(node), Some((Origin::Repair, _)))
    }

    /// Why replicas must leave `node`, if they must.
    fn eviction_reason(&self, node: NodeId) -> Option<(Origin, String)> {
        let Some(row) = self.map.nodes.get(&node) else {
            return Some((Origin::Repair, format!("node {node} is no longer in the cluster")));
        };
        let lost_for = self.stats.lost.get(&node);
        match (row.state, lost_for) {
            (NodeState::Forgetting, _) => Some((Origin::Drain, format!("node {node} is to be forgotten"))),
            // Before draining, whose moves wait for the node to hand over.
            (_, Some(lost_for)) if self.config.is_enabled && *lost_for >= self.config.replace_after => {
                Some((Origin::Repair, format!("node {node} has not answered for {} s", lost_for.as_secs())))
            }
            (NodeState::Draining, _) => Some((Origin::Drain, format!("node {node} is drained"))),
            (NodeState::Active, _) => None,
        }
    }

    fn evacuate_nodes(&mut self) {
        for (shard, replicas) in shards(self.map) {
            let leaving = replicas.iter().find_map(|replica| Some((replica.node, self.eviction_reason(replica.node)?)));
            let Some((from, (origin, cause))) = leaving else { continue };
            if !self.is_idle(shard) {
                continue;
            }
            // The metadata group may shrink instead.
            if shard == METADATA_SHARD && replicas.len() > self.desired_metadata_replicas() {
                self.propose(shard, OperatorSpec::Remove(from), origin, cause);
                continue;
            }
            // A dropped keyspace must not keep a node in the cluster.
            let is_leaving = self.map.nodes.get(&from).is_some_and(|row| row.state != NodeState::Active);
            let may_shrink = is_leaving && replicas.len() > 1 && self.map.drop_of(shard).is_some();
            match self.best_target(shard, from) {
                Ok(to) => self.propose(shard, OperatorSpec::Move { from, to }, origin, cause),
                Err(NoTarget::NoNode | NoTarget::NoNodeInRegion | NoTarget::NoNodeInZone)
                    if self.map.is_fenced_ap_replica(shard, from) =>
                {
                    self.propose(shard, OperatorSpec::Remove(from), origin, cause);
                }
                Err(_) if may_shrink && (origin == Origin::Drain || self.map.mode_of(shard) == Mode::Cp) => {
                    self.propose(shard, OperatorSpec::Remove(from), Origin::Drain, cause);
                }
                Err(why) => self.output.blocked.push(format!("shard {shard}: {cause}, and {why}")),
            }
        }
    }

    /// `kvctl doctor` knows these reasons by their first word.
    fn report_departed_replicas(&mut self) {
        for node in self.map.departed_nodes() {
            let Some(shards) = self.map.describe_departed(node) else { continue };
            self.output.blocked.push(format!(
                "departed: node {node} was replaced while it did not answer, and may have writes to {shards} that no \
                 other node has; until it hands them over or is forgotten, deleted and expired keys there keep their \
                 space"
            ));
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
            if !self.is_idle(shard) || replicas.len() == desired {
                continue;
            }
            let cause = format!("it has {} replicas and should have {desired}", replicas.len());
            let is_dropped = self.map.drop_of(shard).is_some();
            if !self.config.is_enabled {
                if shard != METADATA_SHARD && !is_dropped {
                    self.output.blocked.push(format!("shard {shard}: {cause}, and balance.enabled is false"));
                }
                continue;
            }
            if replicas.len() < desired {
                match self.best_target(shard, NodeId(0)) {
                    Ok(to) => self.propose(shard, OperatorSpec::Add(to), Origin::Repair, cause),
                    Err(_) if is_dropped => {}
                    Err(why) => self.output.blocked.push(format!("shard {shard}: {cause}, and {why}")),
                }
                continue;
            }
            let most = replicas.iter().map(|row| row.node).max_by_key(|node| {
                let is_misplaced = self.map.is_misplaced(shard, *node);
                (self.is_gone(*node), self.lost.contains(node), is_misplaced, self.removal_rank(shard, *node))
            });
            if let Some(from) = most {
                let origin = if self.is_dead(from) { Origin::Repair } else { Origin::Balance };
                self.propose(shard, OperatorSpec::Remove(from), origin, cause);
            }
        }
    }

    /// The replica with the highest rank leaves first. A pin would end with its replica, so that one stays if it can.
    fn removal_rank(&self, shard: ShardId, node: NodeId) -> (usize, bool, usize, NodeId) {
        let row = self.map.shards.get(&shard);
        let is_pinned = row.is_some_and(|row| row.is_leader_pinned && row.preferred_leader == node);
        (self.same_zone_count(self.map.replicas_of(shard), node), !is_pinned, self.loads[&node], node)
    }

    fn remove_empty_nodes(&mut self) {
        let forgetting = self.map.nodes.values().filter(|row| row.state == NodeState::Forgetting);
        let empty = forgetting.map(|row| row.node).filter(|node| self.loads[node] == 0 && self.lost.contains(node));
        let forget = |node| MetadataCommand::SetNodeState { node, state: NodeState::Forgetting };
        let commands: Vec<MetadataCommand> = empty.map(forget).collect();
        self.output.commands.extend(commands);
    }

    /// Moves a replica from its shard's most used zone to one that has at least two fewer.
    fn spread_zones(&mut self) {
        for (shard, replicas) in shards(self.map) {
            if !self.is_idle(shard) || weight(self.map, shard) == 0 {
                continue;
            }
            let crowded = replicas.iter().map(|row| row.node).filter(|node| self.same_zone_count(replicas, *node) > 0);
            let from = crowded.max_by_key(|node| self.removal_rank(shard, *node));
            let Some(from) = from else { continue };
            let Ok(to) = self.best_target(shard, from) else { continue };
            let staying = self.same_zone_count(replicas, from);
            if self.target_zone_count(replicas, from, to) < staying {
                let cause = format!("{} of its replicas are in zone {:?}", staying + 1, self.zone(from));
                self.propose(shard, OperatorSpec::Move { from, to }, Origin::Balance, cause);
            }
        }
    }

    /// Moves replicas from the most loaded nodes to nodes that hold at least two fewer.
    fn spread_replicas(&mut self) {
        let mut lightest = self.lightest_per_zone();
        for (shard, replicas) in shards(self.map) {
            let mut holders: Vec<NodeId> = replicas.iter().map(|row| row.node).collect();
            // `best_target` visits every node, which is too slow to do for every replica in every run.
            holders.retain(|from| lightest.iter().any(|to| self.evens_out(shard, *from, *to)));
            holders.retain(|node| self.may_balance(shard, *node));
            holders.sort_by_key(|node| (std::cmp::Reverse(self.loads[node]), *node));
            let moves = holders.into_iter().filter_map(|from| {
                let to = self.best_target(shard, from).ok()?;
                self.evens_out(shard, from, to).then_some((from, to))
            });
            let Some((from, to)) = moves.into_iter().next() else { continue };
            let cause = format!("node {from} holds {} replicas and node {to} {}", self.loads[&from], self.loads[&to]);
            self.propose(shard, OperatorSpec::Move { from, to }, Origin::Balance, cause);
            lightest = self.lightest_per_zone();
        }
    }

    /// Whether the move is allowed and makes the replica counts more even. Only the load and the zone of `to` matter,
    /// so if this is false for the lightest node of a zone, it is false for the whole zone.
    fn evens_out(&self, shard: ShardId, from: NodeId, to: NodeId) -> bool {
        self.loads[&to] + 2 <= self.loads[&from] && self.keeps_zones(shard, from, to) && self.map.may_hold(shard, to)
    }

    /// In each zone, the least loaded of the nodes that can receive another replica now.
    fn lightest_per_zone(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.map.nodes.keys().copied().filter(|node| self.can_receive(*node)).collect();
        nodes.sort_by_key(|node| (self.zone(*node), self.loads[node]));
        nodes.dedup_by_key(|node| self.zone(*node));
        nodes
    }

    fn can_receive(&self, node: NodeId) -> bool {
        self.incoming.get(&node).copied().unwrap_or(0) < self.config.moves_max
    }

    /// Moves leadership to nodes that are the preferred leader of at least two fewer shards. One fewer is enough to
    /// separate the halves of a split.
    fn spread_leaders(&mut self) {
        let mut leads = self.leads();
        let map = self.map;
        for row in map.serving_shards().filter(|row| map.drop_of(row.shard).is_none()) {
            if self.output.commands.len() >= LEADER_TRANSFERS_MAX {
                return;
            }
            let has_leader = self.map.mode_of(row.shard) == Mode::Cp;
            if !self.may_balance(row.shard, row.preferred_leader) || !has_leader || map.gathers_leader_of(row) {
                continue;
            }
            let from = row.preferred_leader;
            let eligible =
                row.replicas.iter().map(|replica| replica.node).filter(|node| map.may_lead(row.shard, *node));
            let to = eligible.filter(|node| !self.refusing.contains(node)).min_by_key(|node| (leads[node], *node));
            let gap = if self.shares_leader_with_sibling(row) { 1 } else { 2 };
            let Some(to) = to.filter(|to| leads[to] + gap <= leads[&from]) else { continue };
            let cause = format!("node {from} leads {} shards and node {to} {}", leads[&from], leads[&to]);
            *leads.entry(from).or_default() -= 1;
            *leads.entry(to).or_default() += 1;
            self.propose(row.shard, OperatorSpec::Lead(to), Origin::Balance, cause);
        }
    }

    /// Of how many shards each node is the preferred leader, once the open transfers have ended. Leaders that are
    /// placed by load or kept together do not count.
    fn leads(&self) -> BTreeMap<NodeId, usize> {
        let mut leads: BTreeMap<NodeId, usize> = self.map.nodes.keys().map(|node| (*node, 0)).collect();
        let mut targets = BTreeMap::new();
        for operator in self.map.operators.values().filter(|operator| operator.is_open()) {
            if let Task::Lead(node) = operator.task {
                targets.insert(operator.shard, node);
            }
        }
        for row in self.map.serving_shards().filter(|row| self.map.drop_of(row.shard).is_none()) {
            let leader = targets.get(&row.shard).copied().unwrap_or(row.preferred_leader);
            let is_counted = !self.stats.busy.contains(&row.shard) && !self.map.gathers_leader_of(row);
            *leads.entry(leader).or_default() += usize::from(is_counted);
        }
        leads
    }

    /// Whether the other half of the shard's split has the same preferred leader, and no operator that may change it.
    fn shares_leader_with_sibling(&self, row: &ShardRow) -> bool {
        let Some(split) = row.parent.and_then(|parent| self.map.splits.get(&parent)) else { return false };
        let [low, high] = split.children;
        let Some(sibling) = self.map.shards.get(if row.shard == low { &high } else { &low }) else { return false };
        sibling.is_serving() && sibling.preferred_leader == row.preferred_leader && !self.busy.contains(&sibling.shard)
    }

    /// Whether an operator may start on the shard.
    fn is_idle(&self, shard: ShardId) -> bool {
        let is_settled = self.map.shards.get(&shard).is_none_or(|row| row.stage == ShardStage::Ready);
        (is_settled || self.map.has_ready_children(shard)) && !self.busy.contains(&shard)
    }

    /// Whether the shard's replica or leadership may leave `from` now to even out counts or sizes.
    fn may_balance(&self, shard: ShardId, from: NodeId) -> bool {
        let Some(row) = self.map.shards.get(&shard) else { return false };
        let is_pinned = from == row.preferred_leader && (row.is_leader_pinned || self.stats.busy.contains(&shard));
        row.stage == ShardStage::Ready && !self.busy.contains(&shard) && !is_pinned
    }

    /// Whether a move leaves the shard in as many zones as before, and in its leader zone.
    fn keeps_zones(&self, shard: ShardId, from: NodeId, to: NodeId) -> bool {
        if self.zone(to) == self.zone(from) {
            return true;
        }
        !self.is_zone_used(self.map.replicas_of(shard), from, to) && !self.misses_leader_zone(shard, from, to)
    }

    fn zone(&self, node: NodeId) -> &'a str {
        self.map.zone_of(node)
    }

    /// How many other replicas are in the zone of `node`.
    fn same_zone_count(&self, replicas: &[ReplicaRow], node: NodeId) -> usize {
        replicas.iter().filter(|row| row.node != node && self.zone(row.node) == self.zone(node)).count()
    }

    /// How many replicas other than the one on `from` are in the zone of `to`.
    fn target_zone_count(&self, replicas: &[ReplicaRow], from: NodeId, to: NodeId) -> usize {
        replicas.iter().filter(|row| row.node != from && self.zone(row.node) == self.zone(to)).count()
    }

    fn is_zone_used(&self, replicas: &[ReplicaRow], from: NodeId, to: NodeId) -> bool {
        self.target_zone_count(replicas, from, to) > 0
    }

    /// The best node for the replica that leaves `from`.
    fn best_target(&self, shard: ShardId, from: NodeId) -> Result<NodeId, NoTarget> {
        if self.map.is_converting(shard) {
            return Err(NoTarget::Converting);
        }
        let replicas = self.map.replicas_of(shard);
        let region = self.map.region_of(shard);
        let free = self.map.nodes.values().filter(|row| {
            let is_available = row.state == NodeState::Active && !self.lost.contains(&row.node);
            let is_in_region = region.is_none_or(|region| region.has_zone(&row.zone));
            let has_departed = self.map.shards.get(&shard).is_some_and(|it| it.departed_on(row.node).is_some());
            is_available && is_in_region && !has_departed && replicas.iter().all(|replica| replica.node != row.node)
        });
        let mut free: Vec<NodeId> = free.map(|row| row.node).collect();
        if self.map.zone_counts_of(shard).is_some() {
            free.retain(|node| self.map.has_room_in_zone(shard, from, *node));
            if free.is_empty() {
                return Err(NoTarget::NoNodeInZone);
            }
        }
        if free.is_empty() {
            return Err(if region.is_some() { NoTarget::NoNodeInRegion } else { NoTarget::NoNode });
        }
        let ready = free.iter().copied().filter(|node| self.can_receive(*node));
        let best = ready.min_by_key(|node| {
            let crowding = self.target_zone_count(replicas, from, *node);
            (crowding, self.misses_leader_zone(shard, from, *node), self.loads[node], *node)
        });
        best.ok_or_else(|| {
            let names: Vec<String> = free.iter().map(ToString::to_string).collect();
            NoTarget::Busy { nodes: names.join(", "), moves_max: self.config.moves_max }
        })
    }

    /// Adds an operator to the output, unless `plan` refuses it.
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
            *self.loads.entry(node).or_default() -= weight(self.map, shard);
        }
        if let Some(node) = to {
            *self.loads.entry(node).or_default() += weight(self.map, shard);
            *self.incoming.entry(node).or_default() += 1;
        }
        self.busy.insert(shard);
        self.output.commands.push(command);
    }
}

/// What a replica of the shard adds to the load of its node.
fn weight(map: &ClusterMap, shard: ShardId) -> usize {
    usize::from(map.shards.get(&shard).is_none_or(ShardRow::is_serving))
}

/// Every shard and its replicas, the metadata first.
fn shards(map: &ClusterMap) -> impl Iterator<Item = (ShardId, &[ReplicaRow])> {
    let metadata = std::iter::once((METADATA_SHARD, map.metadata.as_slice()));
    metadata.chain(map.shards.values().map(|row| (row.shard, row.replicas.as_slice())))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::metadata::{
        BootstrapConfig, ClusterMap, KeyspaceSpec, NodeRow, OperatorResult, Row, RowEdit,
        plan::{Plan, plan_bootstrap},
    };
    use kvorum_api::{ReplicaId, Sharding};
    use proptest::prelude::*;

    /// A config with automatic balancing enabled.
    pub(in crate::metadata) const ENABLED: BalanceConfig =
        BalanceConfig { is_enabled: true, replace_after: Duration::from_secs(600), moves_max: 2 };

    pub(in crate::metadata) const LONG: Duration = Duration::from_secs(3_600);

    fn node(id: u64, zone: u64) -> NodeRow {
        let client = format!("10.0.0.{id}:7101");
        let peer = format!("10.0.0.{id}:7201");
        NodeRow::of_this_build(NodeId(id), client, peer, format!("z{zone}"), 0)
    }

    fn apply_plan(map: &mut ClusterMap, plan: Plan) {
        map.revision += plan.edits.len() as u64;
        plan.edits.into_iter().for_each(|edit| map.apply(edit));
    }

    pub(in crate::metadata) fn apply_command(map: &mut ClusterMap, command: &MetadataCommand, lost: &BTreeSet<NodeId>) {
        let planned = plan(map, command, 1, lost).unwrap_or_else(|error| panic!("{command:?}: {error}"));
        apply_plan(map, planned);
    }

    /// A cluster whose shards are ready; `zones[n]` is the zone of node n + 1.
    pub(in crate::metadata) fn cluster(zones: &[u64], keyspaces: &[(u32, u32)]) -> ClusterMap {
        let nodes = zones.iter().zip(1..).map(|(zone, id)| node(id, *zone)).collect();
        let mut map = ClusterMap::default();
        apply_plan(&mut map, plan_bootstrap(&BootstrapConfig { nodes, keyspaces: Vec::new() }, 1).unwrap());
        for (at, (shards, replicas)) in keyspaces.iter().enumerate() {
            let spec = KeyspaceSpec {
                sharding: Some(Sharding::Hash),
                shards: Some(*shards),
                replicas: Some(*replicas),
                ..KeyspaceSpec::default()
            };
            apply_command(
                &mut map,
                &MetadataCommand::CreateKeyspace { name: format!("k{at}"), spec },
                &BTreeSet::new(),
            );
        }
        let shards = map.shards.keys().copied().collect();
        apply_command(&mut map, &MetadataCommand::ShardsReady { shards }, &BTreeSet::new());
        map
    }

    pub(in crate::metadata) fn add_node(map: &mut ClusterMap, id: u64, zone: u64) {
        map.apply(RowEdit::Put(Row::Node(node(id, zone))));
        map.counters.next_node = map.counters.next_node.max(NodeId(id + 1));
    }

    /// Applies the balancer's commands until it has none. Returns the number of replicas moved.
    pub(in crate::metadata) fn run_to_completion(
        map: &mut ClusterMap,
        stats: &ClusterStats,
        config: BalanceConfig,
    ) -> usize {
        let lost: BTreeSet<NodeId> = stats.lost.keys().copied().collect();
        let mut moved = 0;
        for _ in 0..500 {
            let output = balance(map, stats, config);
            if output.commands.is_empty() {
                return moved;
            }
            for command in output.commands {
                moved +=
                    usize::from(matches!(command, MetadataCommand::Operate { spec: OperatorSpec::Move { .. }, .. }));
                apply_command(map, &command, &lost);
            }
            let open: Vec<_> = map.operators.values().filter(|row| row.is_open()).map(|row| row.id).collect();
            for operator in open {
                apply_command(map, &MetadataCommand::OperatorEnded { operator, result: OperatorResult::Done }, &lost);
            }
            let starting = map.shards.values().filter(|row| row.stage == ShardStage::Starting);
            let shards = starting.map(|row| row.shard).collect();
            apply_command(map, &MetadataCommand::ShardsReady { shards }, &lost);
        }
        panic!("the balancer does not terminate");
    }

    pub(in crate::metadata) fn loads(map: &ClusterMap) -> BTreeMap<NodeId, usize> {
        let mut loads: BTreeMap<NodeId, usize> = map.nodes.keys().map(|node| (*node, 0)).collect();
        let replicas = map.shards.values().flat_map(|row| &row.replicas);
        replicas.for_each(|replica| *loads.entry(replica.node).or_default() += 1);
        loads
    }

    pub(in crate::metadata) fn lost(nodes: &[u64], lost_for: Duration) -> ClusterStats {
        ClusterStats { lost: nodes.iter().map(|node| (NodeId(*node), lost_for)).collect(), ..ClusterStats::default() }
    }

    #[test]
    fn no_zone_keeps_a_majority_of_five_replicas() {
        let mut map = cluster(&[0, 0, 0, 1, 2], &[(4, 5)]);
        add_node(&mut map, 6, 1);
        add_node(&mut map, 7, 2);
        run_to_completion(&mut map, &ClusterStats::default(), ENABLED);
        for (shard, replicas) in shards(&map) {
            assert_eq!(replicas.len(), 5, "shard {shard}");
            let in_first_zone = replicas.iter().filter(|row| map.nodes[&row.node].zone == "z0").count();
            assert!(in_first_zone <= 2, "shard {shard} has {in_first_zone} replicas in one zone");
        }
    }

    #[test]
    fn new_node_is_filled_without_moving_a_replica_twice() {
        let mut map = cluster(&[0, 0, 0], &[(64, 3)]);
        assert_eq!(
            run_to_completion(&mut map, &ClusterStats::default(), ENABLED),
            0,
            "what was just placed is balanced"
        );
        add_node(&mut map, 4, 0);
        let moved = run_to_completion(&mut map, &ClusterStats::default(), ENABLED);
        let loads = loads(&map);
        assert!(loads.values().all(|load| (47..=49).contains(load)), "{loads:?}");
        let led: Vec<usize> =
            map.nodes.keys().map(|n| map.shards.values().filter(|s| s.preferred_leader == *n).count()).collect();
        assert!(led.iter().max().unwrap() - led.iter().min().unwrap() <= 1, "{led:?}");
        assert_eq!(moved, 48, "not one more than the new node gets");
    }

    #[test]
    fn drained_node_is_emptied_and_forgotten_node_is_removed() {
        let mut map = cluster(&[0, 0, 0, 0], &[(8, 3)]);
        let state = NodeState::Draining;
        apply_command(&mut map, &MetadataCommand::SetNodeState { node: NodeId(2), state }, &BTreeSet::new());
        run_to_completion(&mut map, &ClusterStats::default(), BalanceConfig::default());
        assert_eq!(loads(&map)[&NodeId(2)], 0);
        assert!(map.metadata.iter().all(|row| row.node != NodeId(2)) && map.metadata.len() == 3);
        assert!(map.shards.values().all(|row| row.preferred_leader != NodeId(2)));
        let dead = lost(&[2], LONG);
        let state = NodeState::Forgetting;
        apply_command(
            &mut map,
            &MetadataCommand::SetNodeState { node: NodeId(2), state },
            &BTreeSet::from([NodeId(2)]),
        );
        run_to_completion(&mut map, &dead, ENABLED);
        assert!(!map.nodes.contains_key(&NodeId(2)) && map.was_removed(NodeId(2)));
    }

    #[test]
    fn node_that_dies_while_it_is_drained_is_repaired() {
        let mut map = cluster(&[0, 0, 0, 0], &[(8, 3)]);
        let state = NodeState::Draining;
        apply_command(&mut map, &MetadataCommand::SetNodeState { node: NodeId(2), state }, &BTreeSet::new());
        let origins = |lost_for| {
            let mut map = map.clone();
            for command in balance(&map, &lost(&[2], lost_for), ENABLED).commands {
                apply_command(&mut map, &command, &BTreeSet::from([NodeId(2)]));
            }
            let mut origins: Vec<Origin> = map.operators.values().map(|row| row.origin).collect();
            origins.dedup();
            origins
        };
        assert_eq!(origins(ENABLED.replace_after / 2), [Origin::Drain]);
        assert_eq!(origins(ENABLED.replace_after), [Origin::Repair]);
    }

    #[test]
    fn transfer_that_a_degraded_node_declines_is_cancelled() {
        let mut map = cluster(&[0, 0, 0], &[(1, 3)]);
        let row = map.shards.values().next().unwrap();
        let to = row.replicas.iter().map(|it| it.node).find(|node| *node != row.preferred_leader).unwrap();
        let spec = OperatorSpec::Lead(to);
        let command = MetadataCommand::Operate { shard: row.shard, spec, origin: Origin::User, cause: String::new() };
        apply_command(&mut map, &command, &BTreeSet::new());
        let operator = map.operators.values().next().unwrap();
        let cancel = MetadataCommand::CancelOperator { operator: operator.id };
        let mut stats = ClusterStats { now_ms: operator.created_ms + LEAD_TIMEOUT_MS + 1, ..ClusterStats::default() };
        assert!(!balance(&map, &stats, ENABLED).commands.contains(&cancel));
        stats.degraded.insert(to);
        assert!(balance(&map, &stats, ENABLED).commands.contains(&cancel));
    }

    #[test]
    fn dead_node_is_replaced_after_timeout() {
        let mut map = cluster(&[0, 0, 0, 0], &[(8, 3)]);
        let config = ENABLED;
        let before = map.clone();
        run_to_completion(&mut map, &lost(&[3], config.replace_after / 2), config);
        assert_eq!(map, before, "it may come back");
        run_to_completion(&mut map, &lost(&[3], config.replace_after), BalanceConfig { is_enabled: false, ..config });
        assert_eq!(map, before, "automatic balancing is off");
        run_to_completion(&mut map, &lost(&[3], config.replace_after), config);
        assert_eq!(loads(&map)[&NodeId(3)], 0);
        assert!(map.shards.values().all(|row| row.replicas.len() == 3));
        let fresh =
            map.shards.values().flat_map(|row| &row.replicas).filter(|row| row.replica >= before.counters.next_replica);
        assert_eq!(fresh.count(), loads(&before)[&NodeId(3)], "as many as were lost, and under ids of their own");
    }

    #[test]
    fn blocked_move_is_reported() {
        let map = cluster(&[0, 0, 0], &[(2, 3)]);
        let output = balance(&map, &lost(&[3], LONG), ENABLED);
        assert_eq!(output.commands, []);
        assert!(output.blocked[0].contains("no other node is up that could take it"), "{:?}", output.blocked);
        let output = balance(&map, &lost(&[2, 3], LONG), ENABLED);
        assert_eq!(output.commands, [], "no majority could agree on anything");
    }

    #[test]
    fn an_operator_whose_new_node_died_is_cancelled() {
        let mut map = cluster(&[0, 0, 0, 0], &[(1, 3)]);
        let row = map.shards.values().next().unwrap().clone();
        let to =
            map.nodes.keys().copied().find(|node| row.replicas.iter().all(|replica| replica.node != *node)).unwrap();
        let spec = OperatorSpec::Move { from: row.replicas[0].node, to };
        let command = MetadataCommand::Operate { shard: row.shard, spec, origin: Origin::User, cause: String::new() };
        apply_command(&mut map, &command, &BTreeSet::new());
        let operator = map.operator_of(row.shard).unwrap().id;
        assert_eq!(balance(&map, &lost(&[to.0], TARGET_DOWN_TIMEOUT), ENABLED).commands, []);
        let output = balance(&map, &lost(&[to.0], LONG), ENABLED);
        assert_eq!(output.commands, [MetadataCommand::CancelOperator { operator }]);
    }

    /// A dead replica cannot hand over its data, so the move must become a repair.
    #[test]
    fn move_from_dead_node_of_ap_shard_becomes_repair() {
        let mut map = cluster(&[0, 0, 0, 0], &[]);
        let spec = KeyspaceSpec { mode: Some(Mode::Ap), replicas: Some(3), ..KeyspaceSpec::default() };
        apply_command(&mut map, &MetadataCommand::CreateKeyspace { name: "carts".to_owned(), spec }, &BTreeSet::new());
        let shards = map.shards.keys().copied().collect();
        apply_command(&mut map, &MetadataCommand::ShardsReady { shards }, &BTreeSet::new());
        let row = map.shards.values().next().unwrap().clone();
        let to =
            map.nodes.keys().copied().find(|node| row.replicas.iter().all(|replica| replica.node != *node)).unwrap();
        let from = row.replicas[0].node;
        let spec = OperatorSpec::Move { from, to };
        let command =
            MetadataCommand::Operate { shard: row.shard, spec, origin: Origin::Balance, cause: String::new() };
        apply_command(&mut map, &command, &BTreeSet::new());
        let operator = map.operator_of(row.shard).unwrap().id;
        assert_eq!(
            balance(&map, &lost(&[from.0], ENABLED.replace_after / 2), ENABLED).commands,
            [],
            "it may come back"
        );
        let dead = lost(&[from.0], ENABLED.replace_after);
        let commands = balance(&map, &dead, ENABLED).commands;
        assert_eq!(commands[0], MetadataCommand::CancelOperator { operator });
        let is_about = |command: &MetadataCommand| match command {
            MetadataCommand::Operate { shard, .. } => *shard == row.shard,
            _ => false,
        };
        assert!(!commands.iter().any(is_about), "the repair waits until the move is cancelled: {commands:?}");
        apply_command(&mut map, &MetadataCommand::CancelOperator { operator }, &BTreeSet::from([from]));
        apply_command(
            &mut map,
            &MetadataCommand::OperatorEnded { operator, result: OperatorResult::Cancelled },
            &BTreeSet::from([from]),
        );
        run_to_completion(&mut map, &dead, ENABLED);
        assert_eq!(loads(&map)[&from], 0);
    }

    #[test]
    fn incoming_moves_per_node_are_limited() {
        let mut map = cluster(&[0, 0, 0], &[(64, 3)]);
        add_node(&mut map, 4, 0);
        let output = balance(&map, &ClusterStats::default(), BalanceConfig { moves_max: 3, ..ENABLED });
        assert_eq!(output.commands.len(), 3);
    }

    #[test]
    fn slow_leader_transfers_are_not_planned_twice() {
        let mut map = cluster(&[0, 0, 0], &[(6, 3)]);
        for row in map.shards.values_mut() {
            row.preferred_leader = NodeId(1);
        }
        let stats = ClusterStats::default();
        let transfers = balance(&map, &stats, ENABLED).commands;
        assert_eq!(transfers.len(), 4);
        for command in &transfers {
            apply_command(&mut map, command, &BTreeSet::new());
        }
        assert!(balance(&map, &stats, ENABLED).commands.is_empty());
    }

    const MIB: u64 = 1 << 20;

    /// Bytes per node, given the shard sizes.
    fn bytes_on(map: &ClusterMap, bytes: &BTreeMap<ShardId, u64>) -> BTreeMap<NodeId, u64> {
        let mut all: BTreeMap<NodeId, u64> = map.nodes.keys().map(|node| (*node, 0)).collect();
        for row in map.shards.values() {
            row.replicas.iter().for_each(|replica| *all.entry(replica.node).or_default() += bytes[&row.shard]);
        }
        all
    }

    /// Counts are even but one node holds all large replicas, so large ones are swapped for small ones.
    #[test]
    fn bytes_are_evened_out_without_unevening_counts() {
        let mut map = cluster(&[0, 0, 0], &[(12, 1)]);
        let weight = |row: &ShardRow| if row.replicas[0].node == NodeId(1) { 100 * MIB } else { MIB };
        let bytes: BTreeMap<ShardId, u64> = map.shards.values().map(|row| (row.shard, weight(row))).collect();
        let stats = ClusterStats { bytes: bytes.clone(), ..ClusterStats::default() };
        let before = loads(&map);
        run_to_completion(&mut map, &stats, ENABLED);
        assert_eq!(loads(&map), before);
        let on = bytes_on(&map, &bytes);
        assert_eq!(on.values().max().unwrap() / MIB, 202, "four large ones on three nodes: {on:?}");
    }

    #[test]
    fn heavy_node_with_extra_replica_gives_one_away() {
        let mut map = cluster(&[0, 0, 0], &[(4, 1)]);
        let most = *loads(&map).iter().max_by_key(|(_, load)| **load).unwrap().0;
        let held = map.shards.values().filter(|row| row.replicas[0].node == most).map(|row| row.shard);
        let held: Vec<ShardId> = held.collect();
        let weight = |shard: ShardId| match held.iter().position(|held| *held == shard) {
            Some(0) => 300 * MIB,
            Some(_) => 100 * MIB,
            None => 50 * MIB,
        };
        let bytes: BTreeMap<ShardId, u64> = map.shards.keys().map(|shard| (*shard, weight(*shard))).collect();
        let moved =
            run_to_completion(&mut map, &ClusterStats { bytes: bytes.clone(), ..ClusterStats::default() }, ENABLED);
        assert!(moved > 0);
        assert_eq!(bytes_on(&map, &bytes)[&most], 300 * MIB, "the large one stays, the other goes");
        assert!(loads(&map).values().all(|load| *load == 1 || *load == 2));
    }

    #[test]
    fn small_gaps_and_unknown_sizes_cause_no_moves() {
        let map = cluster(&[0, 0, 0], &[(12, 1)]);
        let weigh = |large: u64, small: u64| -> BTreeMap<ShardId, u64> {
            let weight = |row: &ShardRow| if row.replicas[0].node == NodeId(1) { large } else { small };
            map.shards.values().map(|row| (row.shard, weight(row))).collect()
        };
        let commands =
            |bytes| balance(&map, &ClusterStats { bytes, ..ClusterStats::default() }, ENABLED).commands.len();
        assert_eq!(commands(weigh(16 * MIB, 0)), 0, "64 MiB are not worth it");
        assert_eq!(commands(weigh(17 * MIB, 0)), 2, "one goes, one comes");
        assert_eq!(commands(weigh(1_000 * MIB, 900 * MIB)), 0, "nor is a tenth");
        let mut bytes = weigh(1_000 * MIB, 0);
        bytes.pop_first();
        assert_eq!(commands(bytes), 0, "a shard of unknown size may be the largest");
    }

    proptest! {
        /// Balancing by size still terminates, and keeps the counts even.
        #[test]
        fn balancer_terminates_for_any_shard_sizes(
            zones in proptest::collection::vec(0..3_u64, 2..7),
            shards in 1..24_u32,
            replicas in prop_oneof![Just(1_u32), Just(3)],
            weights in proptest::collection::vec(0..2_000_u64, 24),
            new_node in proptest::option::of(0..3_u64),
        ) {
            prop_assume!(replicas as usize <= zones.len());
            let mut map = cluster(&zones, &[(shards, replicas)]);
            if let Some(zone) = new_node {
                add_node(&mut map, zones.len() as u64 + 1, zone);
            }
            let bytes: BTreeMap<ShardId, u64> =
                map.shards.keys().zip(&weights).map(|(shard, weight)| (*shard, weight * MIB)).collect();
            let by_counts = {
                let mut map = map.clone();
                run_to_completion(&mut map, &ClusterStats::default(), ENABLED);
                map
            };
            let spread = |map: &ClusterMap| {
                let mut on = loads(map);
                for replica in &map.metadata {
                    *on.get_mut(&replica.node).unwrap() += 1;
                }
                on.values().max().unwrap() - on.values().min().unwrap()
            };
            let squares = |map: &ClusterMap| -> u128 {
                bytes_on(map, &bytes).values().map(|bytes| u128::from(*bytes) * u128::from(*bytes)).sum()
            };
            // Starting from balanced counts, balancing by size never makes things worse.
            let mut weighed = by_counts.clone();
            let stats = ClusterStats { bytes: bytes.clone(), ..ClusterStats::default() };
            run_to_completion(&mut weighed, &stats, ENABLED);
            prop_assert!(squares(&weighed) <= squares(&by_counts));
            prop_assert!(spread(&weighed) <= spread(&by_counts).max(1));
            let mut at_once = map.clone();
            run_to_completion(&mut at_once, &stats, ENABLED);
            prop_assert_eq!(balance(&at_once, &stats, ENABLED).commands, []);
        }

        #[test]
        fn balancer_terminates_with_valid_placement(
            zones in proptest::collection::vec(0..3_u64, 3..8),
            keyspaces in proptest::collection::vec((1..12_u32, prop_oneof![Just(1_u32), Just(3)]), 1..3),
            new_nodes in proptest::collection::vec(0..4_u64, 0..3),
            drained in proptest::option::of(0..8_usize),
        ) {
            let mut map = cluster(&zones, &keyspaces);
            for (zone, id) in new_nodes.iter().zip(zones.len() as u64 + 1..) {
                add_node(&mut map, id, *zone);
            }
            let drained = drained.map(|at| NodeId(at as u64 % map.nodes.len() as u64 + 1));
            if let Some(node) = drained {
                let command = MetadataCommand::SetNodeState { node, state: NodeState::Draining };
                match plan(&map, &command, 1, &BTreeSet::new()) {
                    Ok(planned) => apply_plan(&mut map, planned),
                    Err(_) => return Ok(()),
                }
            }
            let highest = map.counters.next_replica;
            run_to_completion(&mut map, &ClusterStats::default(), ENABLED);
            let mut seen = BTreeSet::new();
            for (shard, replicas) in shards(&map) {
                let nodes: BTreeSet<NodeId> = replicas.iter().map(|row| row.node).collect();
                prop_assert_eq!(nodes.len(), replicas.len(), "one replica of a shard on a node");
                prop_assert!(drained.is_none_or(|drained| !nodes.contains(&drained)), "shard {}", shard);
                prop_assert!(replicas.iter().all(|row| row.is_member()));
                prop_assert!(replicas.iter().all(|row| seen.insert(row.replica)), "an id is used once");
                if let Some(row) = map.shards.get(&shard) {
                    prop_assert!(nodes.contains(&row.preferred_leader));
                    prop_assert_eq!(replicas.len() as u32, map.keyspaces[&row.keyspace].replicas);
                }
            }
            prop_assert!(map.counters.next_replica >= highest);
            prop_assert!(map.counters.next_replica > seen.into_iter().max().unwrap_or(ReplicaId(0)));
        }
    }
}
