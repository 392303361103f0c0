//! Initial placement: chooses the nodes and preferred leaders of new shards.
//!
//! Replicas are assigned greedily (least used zone, then least loaded node) and then moved one at a time while that
//! improves the balance. Leaders are assigned greedily too, and then shifted along chains of shards.
//!
//! **Invariant.** The result does not depend on the order of the nodes. No node gets two replicas of a shard, and
//! replicas span as many zones as possible. Nodes that are down get replicas or leadership only if too few others are
//! up.

use kvorum_api::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A node that may hold replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Its id.
    pub node: NodeId,
    /// Its availability zone.
    pub zone: String,
    /// Replicas it holds already.
    pub replicas: usize,
    /// Shards for which it is already the preferred leader.
    pub leads: usize,
    /// Whether the planner considers it down.
    pub is_lost: bool,
}

/// Where one shard goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardPlacement {
    /// The nodes of its replicas, with the preferred leader first.
    pub nodes: Vec<NodeId>,
}

impl ShardPlacement {
    #[must_use]
    pub fn preferred_leader(&self) -> NodeId {
        self.nodes[0]
    }
}

/// Places `shards` shards of `replicas` replicas each.
///
/// # Panics
/// If there are fewer nodes than replicas, or none are wanted.
#[must_use]
pub fn place(nodes: &[Candidate], shards: usize, replicas: usize) -> Vec<ShardPlacement> {
    assert!(replicas >= 1 && nodes.len() >= replicas, "the plan has compared replicas and nodes");
    let mut nodes = nodes.to_vec();
    nodes.sort_by_key(|candidate| candidate.node);
    let live = nodes.iter().filter(|candidate| !candidate.is_lost).count();
    if live >= replicas {
        nodes.retain(|candidate| !candidate.is_lost);
    }
    let mut state = PlacementState::new(&nodes);
    let mut placed: Vec<Vec<usize>> = (0..shards).map(|_| state.spread(replicas)).collect();
    while state.improve(&mut placed) {}
    let leaders = assign_leaders(&nodes, &placed);
    let with_leader = placed.into_iter().zip(leaders).map(|(mut members, leader)| {
        members.sort_by_key(|member| (*member != leader, *member));
        ShardPlacement { nodes: members.into_iter().map(|member| nodes[member].node).collect() }
    });
    with_leader.collect()
}

/// Like [`place`], but every shard gets a replica and its preferred leader in `zone`, if a node there is up.
#[must_use]
pub fn place_led_from(nodes: &[Candidate], shards: usize, replicas: usize, zone: &str) -> Vec<ShardPlacement> {
    let mut placed = place(nodes, shards, replicas);
    let inside = nodes.iter().filter(|node| !zone.is_empty() && node.zone == zone && !node.is_lost);
    let mut leads: BTreeMap<NodeId, usize> = inside.map(|node| (node.node, node.leads)).collect();
    for placement in &mut placed {
        let best = leads.iter().min_by_key(|(node, count)| (!placement.nodes.contains(node), **count));
        let Some(leader) = best.map(|(node, _)| *node) else { break };
        *leads.entry(leader).or_default() += 1;
        match placement.nodes.iter().position(|node| *node == leader) {
            Some(at) => placement.nodes.swap(0, at),
            None => placement.nodes[0] = leader,
        }
    }
    placed
}

/// Zones and loads during placement, indexed by the node's position.
struct PlacementState {
    /// Zone index of each node.
    zones: Vec<usize>,
    /// Replicas of every node, new ones included.
    loads: Vec<usize>,
    lost: Vec<bool>,
}

impl PlacementState {
    fn new(nodes: &[Candidate]) -> Self {
        let names: BTreeSet<&str> = nodes.iter().map(|candidate| candidate.zone.as_str()).collect();
        let number: BTreeMap<&str, usize> =
            names.into_iter().enumerate().map(|(number, name)| (name, number)).collect();
        PlacementState {
            zones: nodes.iter().map(|candidate| number[candidate.zone.as_str()]).collect(),
            loads: nodes.iter().map(|candidate| candidate.replicas).collect(),
            lost: nodes.iter().map(|candidate| candidate.is_lost).collect(),
        }
    }

    /// Picks the nodes of one shard: live nodes first, then the least used zone, then the lowest load.
    fn spread(&mut self, replicas: usize) -> Vec<usize> {
        let mut members: Vec<usize> = Vec::with_capacity(replicas);
        while members.len() < replicas {
            let free = (0..self.loads.len()).filter(|node| !members.contains(node));
            let next =
                free.min_by_key(|node| (self.lost[*node], self.used(&members, self.zones[*node]), self.loads[*node]));
            let next = next.expect("there are at least as many nodes as replicas");
            self.loads[next] += 1;
            members.push(next);
        }
        members
    }

    fn used(&self, members: &[usize], zone: usize) -> usize {
        members.iter().filter(|member| self.zones[**member] == zone).count()
    }

    /// Moves one replica to a node that holds at least two fewer, without reducing zone spread. Greedy assignment alone
    /// is uneven with existing load or zones of different sizes.
    fn improve(&mut self, placed: &mut [Vec<usize>]) -> bool {
        let lowest = self.loads.iter().min().copied().unwrap_or(0);
        for members in placed {
            for at in 0..members.len() {
                let from = members[at];
                if self.loads[from] < lowest + 2 {
                    continue;
                }
                let stays = self.used(members, self.zones[from]);
                let better = (0..self.loads.len()).filter(|to| {
                    let is_as_spread =
                        self.zones[*to] == self.zones[from] || self.used(members, self.zones[*to]) < stays;
                    !members.contains(to)
                        && self.loads[*to] + 2 <= self.loads[from]
                        && is_as_spread
                        && (!self.lost[*to] || self.lost[from])
                });
                if let Some(to) = better.min_by_key(|to| self.loads[*to]) {
                    self.loads[from] -= 1;
                    self.loads[to] += 1;
                    members[at] = to;
                    return true;
                }
            }
        }
        false
    }
}

/// Picks each shard's preferred leader: first the member that leads least, then shifts leadership along chains of
/// shards to nodes that lead at least two fewer, until no such chain exists.
fn assign_leaders(nodes: &[Candidate], placed: &[Vec<usize>]) -> Vec<usize> {
    let mut leads: Vec<usize> = nodes.iter().map(|candidate| candidate.leads).collect();
    let eligible: Vec<Vec<usize>> = placed.iter().map(|members| leader_candidates(nodes, members)).collect();
    let mut leaders = Vec::with_capacity(placed.len());
    for members in &eligible {
        let leader = members.iter().copied().min_by_key(|member| (leads[*member], *member));
        let leader = leader.expect("every shard has a replica");
        leads[leader] += 1;
        leaders.push(leader);
    }
    // Terminates: each round moves one leadership to a node that has at least two fewer.
    while let Some(chain) = (0..nodes.len()).find_map(|from| chain(from, &leads, &eligible, &leaders)) {
        for (shard, to) in chain {
            leads[leaders[shard]] -= 1;
            leads[to] += 1;
            leaders[shard] = to;
        }
    }
    leaders
}

/// The live members, or all of them if none is live.
fn leader_candidates(nodes: &[Candidate], members: &[usize]) -> Vec<usize> {
    let live: Vec<usize> = members.iter().copied().filter(|member| !nodes[*member].is_lost).collect();
    if live.is_empty() { members.to_vec() } else { live }
}

/// Breadth-first search for `(shard, new leader)` changes that move one leadership from `from` to a node with at least
/// two fewer.
fn chain(from: usize, leads: &[usize], eligible: &[Vec<usize>], leaders: &[usize]) -> Option<Vec<(usize, usize)>> {
    let lowest = leads.iter().min()?;
    if leads[from] < lowest + 2 {
        return None;
    }
    let mut predecessor: BTreeMap<usize, Option<(usize, usize)>> = BTreeMap::from([(from, None)]);
    let mut queue = VecDeque::from([from]);
    while let Some(at) = queue.pop_front() {
        if leads[at] + 2 <= leads[from] {
            let mut chain = Vec::new();
            let mut end = at;
            while let Some((shard, before)) = predecessor[&end] {
                chain.push((shard, end));
                end = before;
            }
            return Some(chain);
        }
        for (shard, _) in leaders.iter().enumerate().filter(|(_, leader)| **leader == at) {
            for to in &eligible[shard] {
                if let std::collections::btree_map::Entry::Vacant(unseen) = predecessor.entry(*to) {
                    unseen.insert(Some((shard, at)));
                    queue.push_back(*to);
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn candidate(node: u64, zone: impl ToString) -> Candidate {
        Candidate { node: NodeId(node), zone: zone.to_string(), replicas: 0, leads: 0, is_lost: false }
    }

    fn any_nodes() -> impl Strategy<Value = Vec<Candidate>> {
        let node = (0..4_u8, 0..6_usize, 0..4_usize, proptest::bool::weighted(0.2));
        proptest::collection::vec(node, 1..9).prop_map(|nodes| {
            let nodes = nodes.into_iter().zip(1..);
            nodes
                .map(|((zone, replicas, leads, is_lost), node)| Candidate {
                    replicas,
                    leads,
                    is_lost,
                    ..candidate(node, zone)
                })
                .collect()
        })
    }

    fn loads(nodes: &[Candidate], placed: &[ShardPlacement]) -> BTreeMap<NodeId, usize> {
        let mut loads: BTreeMap<NodeId, usize> =
            nodes.iter().map(|candidate| (candidate.node, candidate.replicas)).collect();
        for node in placed.iter().flat_map(|placed| &placed.nodes) {
            *loads.get_mut(node).unwrap() += 1;
        }
        loads
    }

    fn leads(nodes: &[Candidate], placed: &[ShardPlacement]) -> BTreeMap<NodeId, usize> {
        let mut leads: BTreeMap<NodeId, usize> =
            nodes.iter().map(|candidate| (candidate.node, candidate.leads)).collect();
        for placed in placed {
            *leads.get_mut(&placed.preferred_leader()).unwrap() += 1;
        }
        leads
    }

    fn spread(counts: &BTreeMap<NodeId, usize>) -> usize {
        counts.values().max().unwrap() - counts.values().min().unwrap()
    }

    fn zone_of(nodes: &[Candidate], node: NodeId) -> &str {
        &nodes.iter().find(|candidate| candidate.node == node).unwrap().zone
    }

    fn zones<'a>(nodes: &'a [Candidate], members: &[NodeId]) -> BTreeSet<&'a str> {
        members.iter().map(|node| zone_of(nodes, *node)).collect()
    }

    /// The nodes that placement may use.
    fn usable(nodes: &[Candidate], replicas: usize) -> Vec<Candidate> {
        let live: Vec<Candidate> = nodes.iter().filter(|candidate| !candidate.is_lost).cloned().collect();
        if live.len() >= replicas { live } else { nodes.to_vec() }
    }

    proptest! {
        #[test]
        fn replicas_of_one_shard_are_on_different_nodes(
            nodes in any_nodes(), shards in 0..20_usize, wanted in 1..6_usize
        ) {
            let replicas = wanted.min(nodes.len());
            for placed in place(&nodes, shards, replicas) {
                prop_assert_eq!(placed.nodes.len(), replicas);
                prop_assert_eq!(placed.nodes.iter().collect::<BTreeSet<_>>().len(), replicas);
            }
        }

        #[test]
        fn replicas_span_as_many_zones_as_possible(
            nodes in any_nodes(), shards in 0..20_usize, wanted in 1..6_usize,
        ) {
            let nodes: Vec<_> = nodes.into_iter().map(|node| Candidate { is_lost: false, ..node }).collect();
            let replicas = wanted.min(nodes.len());
            let zone_count = nodes.iter().map(|candidate| &candidate.zone).collect::<BTreeSet<_>>().len();
            for placed in place(&nodes, shards, replicas) {
                prop_assert_eq!(zones(&nodes, &placed.nodes).len(), zone_count.min(replicas));
            }
        }

        #[test]
        fn equal_zones_balance_replicas_and_leaders_within_one(
            zone_count in 1..5_u64, each in 1..4_u64, shards in 0..40_usize, wanted in 1..6_usize,
        ) {
            let nodes: Vec<_> = (0..zone_count * each).map(|node| candidate(node + 1, node % zone_count)).collect();
            let replicas = wanted.min(nodes.len());
            let placed = place(&nodes, shards, replicas);
            let loads = loads(&nodes, &placed);
            prop_assert!(spread(&loads) <= 1, "{loads:?}");
            let leads = leads(&nodes, &placed);
            prop_assert!(spread(&leads) <= 1, "{leads:?}");
        }

        #[test]
        fn no_single_replica_move_improves_balance(
            nodes in any_nodes(), shards in 0..20_usize, wanted in 1..6_usize,
        ) {
            let replicas = wanted.min(nodes.len());
            let placed = place(&nodes, shards, replicas);
            let loads = loads(&nodes, &placed);
            let lost = |node: NodeId| nodes.iter().any(|candidate| candidate.node == node && candidate.is_lost);
            for ShardPlacement { nodes: members } in &placed {
                for from in members {
                    for to in usable(&nodes, replicas).iter().map(|candidate| candidate.node) {
                        let after: Vec<_> = members.iter().map(|node| if node == from { to } else { *node }).collect();
                        let is_allowed = !members.contains(&to)
                            && zone_of(&nodes, *from) == zone_of(&nodes, to)
                            && (!lost(to) || lost(*from));
                        prop_assert!(!is_allowed || loads[&to] + 2 > loads[from], "{after:?} would be better");
                    }
                }
            }
        }

        #[test]
        fn no_single_leader_move_improves_balance(
            nodes in any_nodes(), shards in 0..20_usize, wanted in 1..6_usize
        ) {
            let placed = place(&nodes, shards, wanted.min(nodes.len()));
            let leads = leads(&nodes, &placed);
            let lost = |node: NodeId| nodes.iter().any(|candidate| candidate.node == node && candidate.is_lost);
            for placed in &placed {
                for other in placed.nodes.iter().filter(|node| !lost(**node)) {
                    prop_assert!(leads[&placed.preferred_leader()] < leads[other] + 2, "{leads:?} {placed:?}");
                }
            }
        }

        #[test]
        fn down_nodes_get_nothing_while_enough_are_up(
            nodes in any_nodes(), shards in 1..20_usize, wanted in 1..6_usize
        ) {
            let replicas = wanted.min(nodes.len());
            let lost: BTreeSet<_> = nodes.iter().filter(|node| node.is_lost).map(|node| node.node).collect();
            let live = nodes.len() - lost.len();
            for placed in place(&nodes, shards, replicas) {
                let used = placed.nodes.iter().filter(|node| lost.contains(node)).count();
                prop_assert_eq!(used, replicas.saturating_sub(live));
                prop_assert!(live == 0 || !lost.contains(&placed.preferred_leader()));
            }
        }

        #[test]
        fn the_order_of_the_nodes_does_not_matter(nodes in any_nodes(), shards in 0..20_usize, wanted in 1..6_usize) {
            let replicas = wanted.min(nodes.len());
            let mut reversed = nodes.clone();
            reversed.reverse();
            prop_assert_eq!(place(&nodes, shards, replicas), place(&reversed, shards, replicas));
        }
    }

    #[test]
    fn new_node_gets_the_next_shards() {
        let full = |node| Candidate { replicas: 8, leads: 3, ..candidate(node, "a") };
        let nodes = [full(1), full(2), full(3), candidate(4, "a")];
        let placed = place(&nodes, 4, 3);
        assert!(placed.iter().all(|placed| placed.nodes.contains(&NodeId(4))), "{placed:?}");
        assert!(leads(&nodes, &placed).values().all(|leads| *leads >= 3), "{placed:?}");
    }

    #[test]
    fn eight_shards_on_three_nodes_have_leaders_everywhere() {
        let nodes = [candidate(1, ""), candidate(2, ""), candidate(3, "")];
        let placed = place(&nodes, 8, 3);
        assert_eq!(leads(&nodes, &placed).values().copied().collect::<Vec<_>>(), [3, 3, 2]);
    }
}
