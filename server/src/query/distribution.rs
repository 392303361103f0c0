//! Replica choice: which node is tried first for each shard of a query.

use kvorum_api::{NodeId, proto::QueryDistribution};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Up to this many mirrored rows, computing on the coordinator is faster than a round trip to another node.
const LOCAL_ROWS_MAX: u64 = 2_000_000;

/// What the choice for one shard is based on.
#[derive(Clone, Debug)]
pub struct Candidates {
    /// The nodes that hold a replica and seem alive, ascending.
    pub nodes: Vec<NodeId>,
    /// The rows of this node's mirror of the shard, if that is ready.
    pub local_mirror_rows: Option<u64>,
}

/// Spreads the queries of one coordinator.
#[derive(Debug, Default)]
pub struct Balancer(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    turn: usize,
    in_flight: BTreeMap<NodeId, usize>,
}

/// Counts a shard as in flight on a node until it is dropped.
pub struct InFlight<'a>(&'a Balancer, NodeId);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.0.lock().in_flight.entry(self.1).and_modify(|count| *count -= 1);
    }
}

impl Balancer {
    /// One node for each shard; `None` where no replica seems alive.
    pub fn assign(&self, distribution: QueryDistribution, here: NodeId, shards: &[Candidates]) -> Vec<Option<NodeId>> {
        let (turn, mut load) = {
            let mut state = self.0.lock();
            state.turn = state.turn.wrapping_add(1);
            (state.turn, state.in_flight.clone())
        };
        let mut local_rows = 0;
        let choose = |(index, Candidates { nodes, local_mirror_rows }): (usize, &Candidates)| {
            let in_turn = |turn: usize| nodes.get(turn.wrapping_add(index) % nodes.len().max(1)).copied();
            let least_loaded =
                nodes.iter().copied().min_by_key(|node| (load.get(node).copied().unwrap_or(0), *node != here));
            let node = match (distribution, local_mirror_rows) {
                (QueryDistribution::RoundRobin, _) => in_turn(turn),
                (QueryDistribution::Affinity, _) => in_turn(0),
                (QueryDistribution::Dynamic, Some(rows))
                    if local_rows + rows <= LOCAL_ROWS_MAX && nodes.contains(&here) =>
                {
                    local_rows += rows;
                    Some(here)
                }
                (QueryDistribution::Dynamic | QueryDistribution::LoadBalanced, _) => least_loaded,
            }?;
            *load.entry(node).or_default() += 1;
            Some(node)
        };
        shards.iter().enumerate().map(choose).collect()
    }

    pub fn begin(&self, node: NodeId) -> InFlight<'_> {
        *self.0.lock().in_flight.entry(node).or_default() += 1;
        InFlight(self, node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assign(balancer: &Balancer, distribution: QueryDistribution, rows: Option<u64>) -> Vec<u64> {
        let shards = vec![Candidates { nodes: [1, 2, 3].map(NodeId).to_vec(), local_mirror_rows: rows }; 3];
        balancer.assign(distribution, NodeId(2), &shards).into_iter().map(|node| node.unwrap().0).collect()
    }

    #[test]
    fn each_distribution_follows_its_rule() {
        let balancer = Balancer::default();
        assert_eq!(assign(&balancer, QueryDistribution::RoundRobin, None), [2, 3, 1]);
        assert_eq!(assign(&balancer, QueryDistribution::RoundRobin, None), [3, 1, 2]);
        assert_eq!(assign(&balancer, QueryDistribution::Affinity, None), [1, 2, 3]);
        assert_eq!(assign(&balancer, QueryDistribution::Dynamic, Some(10)), [2, 2, 2]);
        assert_eq!(assign(&balancer, QueryDistribution::Dynamic, Some(LOCAL_ROWS_MAX)), [2, 1, 3]);
        let busy = [balancer.begin(NodeId(2)), balancer.begin(NodeId(2))];
        assert_eq!(assign(&balancer, QueryDistribution::LoadBalanced, Some(10)), [1, 3, 1]);
        drop(busy);
        assert_eq!(assign(&balancer, QueryDistribution::LoadBalanced, Some(10)), [2, 1, 3]);
    }
}
