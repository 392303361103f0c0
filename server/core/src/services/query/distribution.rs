//! Replica choice: which node is tried first for each shard of a query.

use crate::gossip::Rank;
use kvorum_api::{NodeId, proto::QueryDistribution};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Up to this many mirrored rows, computing on the coordinator is faster than a round trip to another node.
const LOCAL_ROWS_MAX: u64 = 2_000_000;

/// What the choice for one shard is based on.
#[derive(Clone, Debug)]
pub struct Candidates {
    /// The nodes to choose from, ascending: see [`best_ranked`].
    pub nodes: Vec<NodeId>,
    /// The rows that this node would compute on: those of its mirror if that is ready, and 0 for a lookup.
    pub local_rows: Option<u64>,
}

/// The live nodes that share the best rank, ascending. Being busy counts only where the distribution is about load, and
/// never against the coordinator, whose own query may be the cause.
pub fn best_ranked(distribution: QueryDistribution, here: NodeId, replicas: &[(NodeId, Rank)]) -> Vec<NodeId> {
    let is_about_load = matches!(distribution, QueryDistribution::Dynamic | QueryDistribution::LoadBalanced);
    let rank_of = |&(node, rank): &(NodeId, Rank)| match rank {
        Rank::Busy if !is_about_load || node == here => Rank::Good,
        rank => rank,
    };
    let best = replicas.iter().map(rank_of).min().filter(|best| *best != Rank::Dead);
    let chosen = replicas.iter().filter(|replica| Some(rank_of(replica)) == best);
    let mut nodes: Vec<NodeId> = chosen.map(|(node, _)| *node).collect();
    nodes.sort_unstable();
    nodes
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
        let choose = |(index, Candidates { nodes, local_rows: rows_here }): (usize, &Candidates)| {
            let in_turn = |turn: usize| nodes.get(turn.wrapping_add(index) % nodes.len().max(1)).copied();
            let least_loaded =
                nodes.iter().copied().min_by_key(|node| (load.get(node).copied().unwrap_or(0), *node != here));
            let node = match (distribution, rows_here) {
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

    #[test]
    fn busy_nodes_are_left_out_only_when_balancing_load() {
        let replicas = [(NodeId(4), Rank::Good), (NodeId(3), Rank::Impaired), (NodeId(2), Rank::Busy)];
        assert_eq!(best_ranked(QueryDistribution::Dynamic, NodeId(1), &replicas), [NodeId(4)]);
        assert_eq!(best_ranked(QueryDistribution::Dynamic, NodeId(2), &replicas), [NodeId(2), NodeId(4)]);
        assert_eq!(best_ranked(QueryDistribution::Affinity, NodeId(1), &replicas), [NodeId(2), NodeId(4)]);
        assert_eq!(best_ranked(QueryDistribution::Dynamic, NodeId(1), &replicas[1..2]), [NodeId(3)]);
        assert_eq!(best_ranked(QueryDistribution::Dynamic, NodeId(1), &[(NodeId(2), Rank::Dead)]), []);
    }

    fn assign(balancer: &Balancer, distribution: QueryDistribution, rows: Option<u64>) -> Vec<u64> {
        let shards = vec![Candidates { nodes: [1, 2, 3].map(NodeId).to_vec(), local_rows: rows }; 3];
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
