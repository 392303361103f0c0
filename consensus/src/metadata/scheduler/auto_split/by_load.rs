//! Relieves the busiest nodes: moves the leader of a shard to a node with spare capacity, or splits a shard if no
//! move helps.
//!
//! **Invariant.** A move leaves its target less busy than its source was, by more than the error of sampling, so it is
//! not undone while the load stays the same. A split is made only where both halves had a share in every window.

use super::{
    AutoSplitPolicy, Decisions, LoadSplit, PolicyInput, SplitCause, auto_keyspace_of,
    history::{WINDOWS, WeightedKey, next_leader, total},
};
use crate::{
    metadata::{
        ClusterMap, KeyspaceRow, MetadataCommand, NodeState, OperatorSpec, OperatorState, Origin, ShardRow, ShardStage,
        plan::plan,
    },
    shared::load::SAMPLE_INTERVAL,
};
use bytes::Bytes;
use kvorum_api::{NodeId, ShardId, Sharding, placement::HASH_BYTES};
use std::collections::{BTreeMap, BTreeSet};

/// A node gives up leaders above this multiple of the mean load, and has a shard split above the second.
const MOVE_ABOVE_MEAN: f64 = 1.2;
const SPLIT_ABOVE_MEAN: f64 = 1.3;

/// A move must gain this share of the mean load, and this many standard deviations of the source's measured load.
const GAIN_OF_MEAN_MIN: f64 = 0.15;
const GAIN_DEVIATIONS_MIN: f64 = 2.0;

const MOVES_MAX: usize = 4;

/// The share of a shard's load that each half must have on average, and in every window.
const SHARE_MEAN_MIN: f64 = 0.25;
const SHARE_MIN: f64 = 0.1;

/// Shares that differ by more between windows belong to a load that travels through the keys.
const SHARE_DRIFT_MAX: f64 = 0.3;

/// How long the policy leaves a shard alone after an administrator's operator, or after one that did not succeed.
const LONG_REST_WINDOWS: u64 = 30;

/// A shard whose leader is placed by load.
struct LoadedShard<'a> {
    row: &'a ShardRow,
    rate: f64,
    leader: NodeId,
    /// The other nodes that may lead it.
    targets: Vec<NodeId>,
    /// An operator or a cool-down forbids changes.
    is_resting: bool,
}

/// How a shard's leader compares with the other nodes that may lead it.
struct Imbalance {
    /// The leader's load as a multiple of their mean.
    ratio: f64,
    /// The smallest gain in requests a second that is not noise.
    gain_min: f64,
}

/// The working state of one run. Later steps see earlier moves as done.
pub(super) struct LoadBalancer<'a> {
    policy: &'a AutoSplitPolicy,
    input: &'a PolicyInput<'a>,
    loads: BTreeMap<NodeId, f64>,
    /// Replicas being added to each node.
    incoming: BTreeMap<NodeId, usize>,
    /// The busiest first.
    shards: Vec<LoadedShard<'a>>,
}

impl<'a> LoadBalancer<'a> {
    pub(super) fn new(policy: &'a AutoSplitPolicy, input: &'a PolicyInput<'a>) -> Self {
        let map = input.map;
        let mut shards = Vec::new();
        for row in policy.placed.keys().filter_map(|shard| map.shards.get(shard)) {
            let leader = next_leader(map, row);
            let mut targets: Vec<NodeId> = input.loads.keys().copied().collect();
            targets.retain(|node| *node != leader && !row.is_leader_pinned && may_take_over(map, row, *node));
            let rate = policy.history.rate(row.keyspace, &row.range);
            shards.push(LoadedShard { row, rate, leader, targets, is_resting: is_resting(input, row) });
        }
        shards.retain(|shard| shard.rate >= input.placed_rate_min());
        shards.sort_by(|left, right| right.rate.total_cmp(&left.rate));
        let mut incoming = BTreeMap::new();
        for replica in map.shards.values().flat_map(|row| &row.replicas).filter(|replica| !replica.is_member()) {
            *incoming.entry(replica.node).or_default() += 1;
        }
        LoadBalancer { policy, input, loads: policy.history.node_loads(map), incoming, shards }
    }

    fn load(&self, node: NodeId) -> f64 {
        self.loads.get(&node).copied().unwrap_or(0.0)
    }

    fn imbalance(&self, shard: &LoadedShard<'_>) -> Imbalance {
        let load = self.load(shard.leader);
        let others: f64 = shard.targets.iter().map(|node| self.load(*node)).sum();
        let mean = (load + others) / (shard.targets.len() + 1) as f64;
        let deviation = (load * SAMPLE_INTERVAL as f64 / self.input.config.window.as_secs_f64()).sqrt();
        Imbalance { ratio: load / mean, gain_min: (GAIN_OF_MEAN_MIN * mean).max(GAIN_DEVIATIONS_MIN * deviation) }
    }

    /// The nodes to which moving the shard's leader would help.
    fn useful_targets(&self, shard: &LoadedShard<'_>) -> Vec<NodeId> {
        let imbalance = self.imbalance(shard);
        if imbalance.ratio <= MOVE_ABOVE_MEAN {
            return Vec::new();
        }
        let load_max = self.load(shard.leader) - shard.rate - imbalance.gain_min;
        shard.targets.iter().copied().filter(|node| self.load(*node) <= load_max).collect()
    }

    pub(super) fn move_leaders(&mut self, decisions: &mut Decisions) {
        while decisions.moves.len() < MOVES_MAX {
            let Some((index, to)) = self.best_move() else { return };
            let from = self.shards[index].leader;
            let command = self.move_command(&self.shards[index], to);
            let shard = &mut self.shards[index];
            shard.is_resting = true;
            if plan(self.input.map, &command, 0, self.input.lost).is_ok() {
                shard.leader = to;
                shard.targets.retain(|node| *node != to);
                shard.targets.push(from);
                *self.loads.entry(from).or_default() -= shard.rate;
                *self.loads.entry(to).or_default() += shard.rate;
                if self.input.map.replica_on(shard.row.shard, to).is_none() {
                    *self.incoming.entry(to).or_default() += 1;
                }
                decisions.moves.push(command);
            }
        }
    }

    /// The index of the shard and the target of the move that evens out the load most. A node that has a replica is
    /// preferred, since no rows are copied to it.
    fn best_move(&self) -> Option<(usize, NodeId)> {
        let mut best = None;
        let mut best_score = (false, 0.0);
        for (index, shard) in self.shards.iter().enumerate().filter(|(_, shard)| !shard.is_resting) {
            for to in self.useful_targets(shard) {
                let has_replica = self.input.map.replica_on(shard.row.shard, to).is_some();
                if !has_replica && self.incoming.get(&to).is_some_and(|count| *count >= self.input.moves_max) {
                    continue;
                }
                // Half of what the sum of squared loads falls by.
                let gain = shard.rate * (self.load(shard.leader) - self.load(to) - shard.rate);
                if (has_replica, gain) > best_score {
                    best_score = (has_replica, gain);
                    best = Some((index, to));
                }
            }
        }
        best
    }

    fn move_command(&self, shard: &LoadedShard<'_>, to: NodeId) -> MetadataCommand {
        let from = shard.leader;
        let spec = match self.input.map.replica_on(shard.row.shard, to) {
            Some(_) => OperatorSpec::Lead(to),
            // The replica that replaces the leader's becomes the preferred leader.
            None => OperatorSpec::Move { from, to },
        };
        let cause = format!("node {from} serves {:.0} requests/s and node {to} {:.0}", self.load(from), self.load(to));
        MetadataCommand::Operate { shard: shard.row.shard, spec, origin: Origin::Balance, cause }
    }

    /// Splits at most one shard on each node that moves cannot relieve.
    pub(super) fn split_shards(&self, decisions: &mut Decisions) {
        let mut skipped = BTreeSet::new();
        for shard in &self.shards {
            let is_changing = self.input.map.operator_of(shard.row.shard).is_some();
            if is_changing || !self.useful_targets(shard).is_empty() {
                skipped.insert(shard.leader);
            }
        }
        for shard in &self.shards {
            if shard.is_resting || skipped.contains(&shard.leader) || !self.is_worth_splitting(shard) {
                continue;
            }
            let Some(keyspace) = auto_keyspace_of(self.input.map, shard.row.shard) else { continue };
            let windows = self.policy.history.keys(keyspace.id, &shard.row.range);
            let Some(point) = load_median(&windows, keyspace) else { continue };
            let cause = format!("it serves {:.0} requests/s, and another node has spare capacity", shard.rate);
            if decisions.split(self.input, shard.row.shard, point, SplitCause::Load, cause) {
                skipped.insert(shard.leader);
            }
        }
    }

    fn is_worth_splitting(&self, shard: &LoadedShard<'_>) -> bool {
        let input = self.input;
        let row = shard.row;
        let windows = self.policy.history.keys(row.keyspace, &row.range);
        let has_lasted = windows.iter().all(|keys| total(keys) >= input.config.requests_per_second as f64);
        let origin = row.parent.and_then(|parent| input.map.splits.get(&parent));
        let is_new = origin.is_some_and(|split| input.is_within(split.sealed_ms, WINDOWS as u64));
        let imbalance = self.imbalance(shard);
        let load_max = self.load(shard.leader) - 1.5 * imbalance.gain_min;
        let has_spare_node = shard.targets.iter().any(|node| self.load(*node) < load_max);
        has_lasted && !is_new && imbalance.ratio > SPLIT_ABOVE_MEAN && has_spare_node && !self.has_travelled(row.shard)
    }

    /// Whether the load has left one half of a recent split of the shard's ancestors. It will leave the next half too.
    fn has_travelled(&self, shard: ShardId) -> bool {
        let map = self.input.map;
        let rate_of = |child: ShardId| match map.extent_of(child) {
            Some((keyspace, range)) => self.policy.history.rate(keyspace, range),
            None => 0.0,
        };
        let ancestors = map.ancestors_of(shard);
        for LoadSplit { shard, .. } in self.policy.load_splits.iter().filter(|it| ancestors.contains(&it.shard)) {
            let Some(split) = map.splits.get(shard) else { continue };
            let [low, high] = split.children.map(rate_of);
            if low.min(high) < SHARE_MIN * (low + high) {
                return true;
            }
        }
        false
    }
}

/// Whether `node` may lead the shard, with a replica that it has or with the one of the present leader.
fn may_take_over(map: &ClusterMap, row: &ShardRow, node: NodeId) -> bool {
    let Some(target) = map.nodes.get(&node) else { return false };
    if target.state != NodeState::Active || !map.may_lead(row.shard, node) || !map.may_hold(row.shard, node) {
        return false;
    }
    if map.is_converting(row.shard) {
        return map.replica_on(row.shard, node).is_some();
    }
    let is_in_its_zone = |other: NodeId| map.nodes.get(&other).is_some_and(|other| other.zone == target.zone);
    // The balancer would undo a move that puts more replicas into one zone.
    map.replica_on(row.shard, node).is_some()
        || is_in_its_zone(row.preferred_leader)
        || !row.replicas.iter().any(|replica| is_in_its_zone(replica.node))
}

fn is_resting(input: &PolicyInput<'_>, row: &ShardRow) -> bool {
    let mut operators = input.map.operators.values().filter(|operator| operator.shard == row.shard);
    row.stage != ShardStage::Ready
        || operators.any(|operator| {
            let is_routine = operator.state == OperatorState::Done && operator.origin != Origin::User;
            let windows = if is_routine { WINDOWS as u64 } else { LONG_REST_WINDOWS };
            operator.is_open() || input.is_within(operator.ended_ms, windows)
        })
}

/// The allowed split point that halves the load best, if both halves have a steady share. There is none for a single
/// hot key, which is all on one side, or for an advancing tail, which changes sides from one window to the next.
fn load_median(windows: &[&[WeightedKey]], keyspace: &KeyspaceRow) -> Option<Bytes> {
    let mut points = BTreeSet::new();
    for WeightedKey { key, .. } in windows.iter().copied().flatten() {
        points.insert(match keyspace.sharding {
            Sharding::Hash | Sharding::Partitioned(_) => key.slice(..HASH_BYTES.min(key.len())),
            Sharding::Range => keyspace.options.layout.boundary_at_or_before(key),
        });
    }
    let mut best = None;
    let mut best_share = SHARE_MEAN_MIN;
    for point in points {
        let below = |keys: &&[WeightedKey]| total(&keys[..keys.partition_point(|it| it.key < point)]) / total(keys);
        let shares: Vec<f64> = windows.iter().map(below).collect();
        let lowest = shares.iter().copied().fold(1.0, f64::min);
        let highest = shares.iter().copied().fold(0.0, f64::max);
        let mean = shares.iter().sum::<f64>() / shares.len() as f64;
        let smaller_share = mean.min(1.0 - mean);
        let is_steady = lowest >= SHARE_MIN && highest <= 1.0 - SHARE_MIN && highest - lowest <= SHARE_DRIFT_MAX;
        if is_steady && smaller_share > best_share {
            best_share = smaller_share;
            best = Some(point);
        }
    }
    let point = best?;
    if keyspace.sharding.is_hashed() {
        return Some(point);
    }
    // Users who may not read a key can see the bounds of shards, so a bound gets no more of it than it needs.
    let before = windows.iter().copied().flatten().map(|it| &it.key).filter(|key| **key < point).max()?;
    let common = before.iter().zip(&point).take_while(|(left, right)| left == right).count();
    Some(point.slice(..=common))
}
