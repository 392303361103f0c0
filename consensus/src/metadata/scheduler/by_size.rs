//! Balances by size among nodes whose replica counts are already even.
//!
//! A replica moves from a heavy node to a light one if the heavy node has more replicas. Otherwise a large replica is
//! swapped for a small one.
//!
//! **Invariant.** No move makes the replica counts less even, so count balancing never undoes it. Each move closes at
//! least a quarter of the gap between two nodes, so the sum of squared sizes falls and the process terminates.

use super::{BalanceState, MetadataCommand, Origin};
use crate::metadata::{OperatorSpec, plan::plan};
use kvorum_api::{NodeId, ShardId};
use std::collections::BTreeMap;

/// Nodes that differ by less than this count as balanced.
const GAP_BYTES_MIN: u64 = 64 << 20;

/// So do nodes that differ by less than the heavier one's size divided by this.
const GAP_DIVISOR: u64 = 5;

/// A shard that moves from the heavier node to the lighter, and optionally one that moves back.
struct Exchange {
    outgoing: ShardId,
    back: Option<ShardId>,
    /// The remaining difference in bytes.
    gap: u64,
}

impl BalanceState<'_> {
    /// Proposes one exchange between the heaviest or lightest node and any other.
    pub(super) fn spread_bytes(&mut self) {
        if !self.busy.is_empty() {
            return;
        }
        let Some(weights) = self.weights() else { return };
        let mut nodes: Vec<NodeId> = weights.keys().copied().collect();
        nodes.sort_by_key(|node| (std::cmp::Reverse(weights[node]), *node));
        let (Some(heaviest), Some(lightest)) = (nodes.first().copied(), nodes.last().copied()) else { return };
        let from_heaviest = nodes.iter().rev().map(|to| (heaviest, *to));
        let to_lightest = nodes.iter().map(|from| (*from, lightest));
        let found = from_heaviest.chain(to_lightest).find_map(|(from, to)| {
            let gap = weights[&from].saturating_sub(weights[&to]);
            let is_uneven = gap > GAP_BYTES_MIN && gap.saturating_mul(GAP_DIVISOR) > weights[&from];
            let exchange = if is_uneven { self.best_exchange(from, to, gap) } else { None };
            exchange.map(|exchange| (from, to, exchange))
        });
        let Some((from, to, exchange)) = found else { return };
        let mib = |node: NodeId| weights[&node] >> 20;
        let cause = format!("node {from} holds {} MiB and node {to} {} MiB", mib(from), mib(to));
        self.propose(exchange.outgoing, OperatorSpec::Move { from, to }, Origin::Balance, cause.clone());
        if let Some(back) = exchange.back {
            self.propose(back, OperatorSpec::Move { from: to, to: from }, Origin::Balance, cause);
        }
    }

    /// Bytes per node; `None` while any shard's size is unknown.
    fn weights(&self) -> Option<BTreeMap<NodeId, u64>> {
        let mut weights: BTreeMap<NodeId, u64> = self.map.nodes.keys().map(|node| (*node, 0)).collect();
        for row in self.map.serving_shards() {
            let bytes = self.stats.bytes.get(&row.shard)?;
            for replica in &row.replicas {
                *weights.entry(replica.node).or_default() += bytes;
            }
        }
        Some(weights)
    }

    fn best_exchange(&self, from: NodeId, to: NodeId, gap: u64) -> Option<Exchange> {
        let outgoing = self.movable(from, to);
        let mut back = self.movable(to, from);
        back.sort_unstable();
        let gap_after = |moved: u64| gap.abs_diff(moved.saturating_mul(2));
        let mut exchanges = Vec::new();
        for (bytes, shard) in outgoing {
            if self.loads[&from] > self.loads[&to] {
                exchanges.push(Exchange { outgoing: shard, back: None, gap: gap_after(bytes) });
            }
            // Ideally the shard that moves back is smaller by half the gap.
            let ideal = bytes.saturating_sub(gap / 2);
            let at = back.partition_point(|(bytes, _)| *bytes < ideal);
            for (returned, other) in back.iter().skip(at.saturating_sub(1)).take(2) {
                if let Some(moved) = bytes.checked_sub(*returned) {
                    exchanges.push(Exchange { outgoing: shard, back: Some(*other), gap: gap_after(moved) });
                }
            }
        }
        let best =
            exchanges.into_iter().min_by_key(|exchange| (exchange.gap, exchange.back.is_some(), exchange.outgoing));
        best.filter(|exchange| exchange.gap <= gap / 4 * 3)
    }

    /// The shards, with their sizes, that may move from `from` to `to` without worse zone spread and that `plan`
    /// accepts.
    fn movable(&self, from: NodeId, to: NodeId) -> Vec<(u64, ShardId)> {
        let held = self.map.serving_shards().map(|row| row.shard).filter(|shard| {
            let is_on = |node| self.map.replica_on(*shard, node).is_some();
            is_on(from) && !is_on(to) && self.may_balance(*shard, from) && self.keeps_zones(*shard, from, to)
        });
        let is_planned = |shard| {
            let spec = OperatorSpec::Move { from, to };
            let command = MetadataCommand::Operate { shard, spec, origin: Origin::Balance, cause: String::new() };
            plan(self.map, &command, 0, &self.lost).is_ok()
        };
        let weighed = held.filter(|shard| is_planned(*shard));
        weighed.filter_map(|shard| Some((*self.stats.bytes.get(&shard)?, shard))).collect()
    }
}
