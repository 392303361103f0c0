//! Network partition nemesis.
//!
//! - `one`, `leader`: isolates one node from its peers.
//! - `leader-link`: cuts the link between the leader and one other node.
//! - `halves`: splits a minority from the majority.
//! - `zone`: isolates the nodes of one zone.
//! - `one-way`: cuts one node's outbound links.
//! - `deaf`, `deaf-leader`: cuts one node's inbound links.
//! - `unreachable`: isolates the leader from peers and clients.
//! - `ring`: each node keeps its neighbours, so every node sees a different majority (five or more nodes).
//!
//! **Invariant.** Except with `unreachable`, clients still reach every node, so a node in the minority must reject
//! requests by itself.

use super::{Cluster, LED_FOR_MS, Nemesis, Observation, Outcome, count, details, pick_targets};
use crate::{
    history::Value,
    real::{
        fault_error::FaultError,
        network::{End, Link, LinkStats, NetworkStats},
    },
};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::{rngs::SmallRng, seq::SliceRandom as _};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Minimum cluster size for a ring of distinct majorities.
const RING_NODES_MIN: usize = 5;

/// Grace period for data that was in flight when a link was cut.
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(50);

pub struct Partition {
    target: String,
    rng: SmallRng,
    /// The minority side, if there is one.
    isolated: Vec<u64>,
    cut: Vec<Link>,
    before: NetworkStats,
    /// The counters just after the grace period.
    after: NetworkStats,
    since: Instant,
    leader: Option<u64>,
}

impl Partition {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        Partition {
            target: target.to_owned(),
            rng,
            isolated: Vec::new(),
            cut: Vec::new(),
            before: NetworkStats::default(),
            after: NetworkStats::default(),
            since: Instant::now(),
            leader: None,
        }
    }

    fn links(&mut self, cluster: &Cluster) -> Result<Vec<Link>, FaultError> {
        let mut numbers = cluster.numbers();
        numbers.shuffle(&mut self.rng);
        match self.target.as_str() {
            "halves" => {
                let (few, many) = numbers.split_at((numbers.len() - 1) / 2);
                self.isolated = few.to_vec();
                Ok(both_ways(few, many))
            }
            "zone" => {
                let zone = cluster.zone_of(numbers[0]);
                let (inside, outside): (Vec<u64>, Vec<u64>) =
                    numbers.into_iter().partition(|number| cluster.zone_of(*number) == zone);
                Ok(both_ways(&inside, &outside))
            }
            "ring" if numbers.len() < RING_NODES_MIN => Err(FaultError::RingTooSmall(RING_NODES_MIN)),
            "ring" => Ok(ring(&numbers)),
            "one-way" => {
                let (one, others) = numbers.split_at(1);
                self.isolated = one.to_vec();
                Ok(others.iter().map(|other| Link::between(one[0], *other)).collect())
            }
            "leader-link" => {
                let leader = pick_targets("leader", cluster, &mut self.rng)?;
                numbers.retain(|number| !leader.contains(number));
                numbers.truncate(1);
                Ok(both_ways(&leader, &numbers))
            }
            "deaf" | "deaf-leader" => {
                let target = if self.target == "deaf" { "one" } else { "leader" };
                let isolated = pick_targets(target, cluster, &mut self.rng)?;
                numbers.retain(|number| !isolated.contains(number));
                let links = both_ways(&isolated, &numbers)
                    .into_iter()
                    .filter(|link| isolated.iter().any(|node| is_to(link, *node)));
                let links = links.collect();
                self.isolated = isolated;
                Ok(links)
            }
            target => {
                let is_unreachable = target == "unreachable";
                let isolated = pick_targets(if is_unreachable { "leader" } else { target }, cluster, &mut self.rng)?;
                numbers.retain(|number| !isolated.contains(number));
                let mut links = both_ways(&isolated, &numbers);
                if is_unreachable {
                    links.extend(isolated.iter().flat_map(|node| with_clients(*node)));
                }
                self.isolated = isolated;
                Ok(links)
            }
        }
    }
}

pub(super) fn both_ways(some: &[u64], others: &[u64]) -> Vec<Link> {
    let pairs = some.iter().flat_map(|one| others.iter().map(|other| (*one, *other)));
    pairs.flat_map(|(one, other)| [Link::between(one, other), Link::between(other, one)]).collect()
}

fn is_to(link: &Link, node: u64) -> bool {
    link.to == End::Node(node)
}

fn with_clients(node: u64) -> [Link; 2] {
    let node = End::Node(node);
    let clients = End::Clients;
    [Link { from: node, to: clients }, Link { from: clients, to: node }]
}

/// The links to cut so that each node keeps just enough neighbours for a majority, half on each side.
fn ring(numbers: &[u64]) -> Vec<Link> {
    let reach = numbers.len() / 2 / 2;
    let mut links = Vec::new();
    for (place, one) in numbers.iter().enumerate() {
        for (other_place, other) in numbers.iter().enumerate() {
            let distance = place.abs_diff(other_place);
            let distance = distance.min(numbers.len() - distance);
            if distance > reach.max(1) {
                links.push(Link::between(*one, *other));
            }
        }
    }
    links
}

/// The summed counters of `links` between two samples.
pub(super) fn stats_between(links: &[Link], before: &NetworkStats, now: &NetworkStats) -> LinkStats {
    let mut sum = LinkStats::default();
    for link in links {
        let now = now.get(link).copied().unwrap_or_default();
        let before = before.get(link).copied().unwrap_or_default();
        sum.add(&now.since(&before));
    }
    sum
}

/// Why the partition is inconclusive: bytes passed a cut link, or there was no traffic to block.
fn inconclusive_reason(
    links: &[Link],
    before: &NetworkStats,
    after: &NetworkStats,
    now: &NetworkStats,
) -> Option<String> {
    let passed = |link: &Link| (*link, stats_between(&[*link], after, now).passed_bytes);
    if let Some((link, bytes)) = links.iter().map(passed).find(|(_, bytes)| *bytes > 0) {
        return Some(format!("{bytes} bytes passed {link} although it was cut"));
    }
    let LinkStats { held_bytes, dropped_bytes, disturbed, resets, .. } = stats_between(links, before, now);
    let is_idle = held_bytes + dropped_bytes + disturbed + resets == 0;
    is_idle.then(|| "no traffic was sent over the cut links".to_owned())
}

impl Nemesis for Partition {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            self.leader = cluster.leader();
            self.cut = match self.links(cluster) {
                Ok(links) => links,
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            self.since = Instant::now();
            self.before = cluster.network.stats();
            for link in &self.cut {
                cluster.network.cut(*link);
            }
            sleep(IN_FLIGHT_GRACE).await;
            self.after = cluster.network.stats();
            let links = self.cut.iter().map(|link| Value::Text(link.to_string())).collect();
            let leader = self.leader.map(|leader| Value::Text(format!("n{leader}"))).unwrap_or_default();
            Ok(Outcome::Installed(details(&self.isolated, [("cut", Value::List(links)), ("leader_before", leader)])))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let now = cluster.network.stats();
            let stats = stats_between(&self.cut, &self.before, &now);
            let inconclusive = inconclusive_reason(&self.cut, &self.before, &self.after, &now);
            for link in &self.cut {
                cluster.network.uncut(*link);
            }
            let changes = cluster.observer.changes_since(self.since);
            let election = changes.iter().find(|change| change.shard == 1 && Some(change.node) != self.leader);
            let new_leader = election
                .map(|change| count(u64::try_from((change.at - self.since).as_millis()).unwrap_or(u64::MAX)))
                .unwrap_or_default();
            let mut seen = vec![
                ("passed_bytes", count(stats.passed_bytes)),
                ("held_bytes", count(stats.held_bytes)),
                ("dropped_bytes", count(stats.dropped_bytes)),
                ("new_leader_after_ms", new_leader),
            ];
            if let Some(leader) = self.leader.filter(|leader| self.isolated.contains(leader)) {
                let led_for = cluster.observer.step_down_since(leader, 1, self.since).map(|at| at - self.since);
                seen.push((LED_FOR_MS, led_for.map(|time| count(time.as_millis() as u64)).unwrap_or_default()));
            }
            Ok(Observation { value: details(&self.isolated, seen), inconclusive })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_leaves_each_node_a_different_majority() {
        let numbers = [1, 2, 3, 4, 5];
        let cut = ring(&numbers);
        for one in numbers {
            let lost =
                cut.iter().filter(|link| **link == Link::between(one, 0) || link.from == Link::between(one, 0).from);
            assert_eq!(lost.count(), 2, "keeps two neighbours and itself");
        }
        assert!(cut.iter().all(|link| cut.contains(&Link { from: link.to, to: link.from })));
    }

    #[test]
    fn leaking_or_idle_partition_is_inconclusive() {
        let link = Link::between(1, 2);
        let seen = |passed_bytes, held_bytes| {
            let stats = LinkStats { passed_bytes, held_bytes, ..LinkStats::default() };
            NetworkStats::from([
                (link, stats),
                (Link::between(2, 1), LinkStats { passed_bytes: 999, ..LinkStats::default() }),
            ])
        };
        let inconclusive = |before, after, now| inconclusive_reason(&[link], &before, &after, &now);
        assert_eq!(inconclusive(seen(5, 0), seen(9, 0), seen(9, 20)), None, "data in flight may still arrive");
        let passed = inconclusive(seen(5, 0), seen(9, 0), seen(12, 20));
        assert_eq!(passed.as_deref(), Some("3 bytes passed n1→n2 although it was cut"));
        let idle = inconclusive(seen(5, 7), seen(9, 7), seen(9, 7));
        assert_eq!(idle.as_deref(), Some("no traffic was sent over the cut links"));
    }

    #[test]
    fn halves_are_cut_both_ways() {
        let cut = both_ways(&[1], &[2, 3]);
        assert_eq!(cut.len(), 4);
        assert!(!cut.contains(&Link::between(2, 3)));
    }

    #[test]
    fn deaf_target_cuts_only_inbound_links() {
        let links: Vec<Link> = both_ways(&[2], &[1, 3]).into_iter().filter(|link| is_to(link, 2)).collect();
        assert_eq!(links, [Link::between(1, 2), Link::between(3, 2)]);
    }

    #[test]
    fn unreachable_target_cuts_client_links_both_ways() {
        assert_eq!(with_clients(2).map(|link| link.to_string()), ["n2→clients", "clients→n2"]);
    }
}
