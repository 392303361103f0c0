//! Replica selection: the order in which a call tries nodes. Pure.
//!
//! - `Route::Leader`: the leader, the other replicas, then the endpoints.
//! - `Route::Any`: replicas that are endpoints, then other replicas (the near ones in rotation, the rest by latency),
//!   then the leader and the endpoints.
//! - `Route::Nearest`: likewise, but strictly by latency, because the replica that served a session has what the
//!   session has seen.
//! - `Route::Local`: as `Nearest`, without the nodes of other zones.
//!
//! Among the replicas, and among the endpoints, those of the client's zone come first.
//!
//! Slow nodes go last, followed by those that just failed. Unresponsive nodes cost a timeout, so they are skipped
//! unless all are unresponsive.
//!
//! **Invariant.** A round has no duplicates and omits no node that could respond: a wrong guess costs time, never the
//! result.

use super::shard_map::Address;
use kvorum_api::ReadLevel;
use std::{collections::VecDeque, time::Duration};

/// Which replicas can serve a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Only the leader.
    Leader,
    /// Any replica. Configured endpoints come first, because a caller that names a node wants that node.
    Any,
    /// Any replica of an AP keyspace, preferring the lowest recent latency to rotation.
    Nearest,
    /// As `Nearest`, but only in the client's zone: a call at `local_quorum`.
    Local,
}

impl Route {
    /// Linearizable reads need the leader; any replica can serve the weaker CP levels.
    pub(crate) fn of(level: Option<ReadLevel>) -> Self {
        match level {
            Some(ReadLevel::Local | ReadLevel::Session | ReadLevel::Bounded(_) | ReadLevel::One) => Route::Any,
            None | Some(ReadLevel::Linearizable | ReadLevel::Quorum | ReadLevel::All) => Route::Leader,
        }
    }
}

/// A node's recent behaviour, best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    /// It responded, or has not been tried.
    #[default]
    Good,
    /// It responds slowly.
    Slow,
    /// It refused or broke the connection, which is cheap to check again.
    Failed,
    /// Its circuit breaker is open.
    Unresponsive,
}

/// A node's health and latency, as seen by this client.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeStats {
    pub(crate) health: Health,
    /// Mean latency, or `None` without a recent sample.
    pub(crate) latency: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SelectionInputs<'a> {
    /// The last known address of the shard's leader.
    pub(crate) leader: Option<&'a Address>,
    /// Addresses of the shard's replicas.
    pub(crate) replicas: &'a [Address],
    /// The configured endpoints.
    pub(crate) endpoints: &'a [Address],
    /// Round-robin counter.
    pub(crate) rotation: usize,
    /// The addresses in other zones than the client's, sorted.
    pub(crate) foreign: &'a [Address],
}

impl<'a> SelectionInputs<'a> {
    fn is_foreign(&self, address: &Address) -> bool {
        self.foreign.binary_search(address).is_ok()
    }

    /// The replicas in the order of a route that needs no leader. Each group is ordered only once it is reached.
    fn ranked_replicas(self, route: Route, stats: impl Fn(&str) -> NodeStats) -> impl Iterator<Item = &'a Address> {
        let groups = [(false, true), (false, false), (true, true), (true, false)];
        groups.into_iter().flat_map(move |(is_foreign, is_endpoint)| {
            let is_member =
                |it: &&Address| self.is_foreign(it) == is_foreign && self.endpoints.contains(it) == is_endpoint;
            let group: Vec<&'a Address> = self.replicas.iter().filter(is_member).collect();
            match route {
                Route::Nearest | Route::Local => fastest_first(group, self.rotation, &stats),
                Route::Any | Route::Leader => near_first(group, self.rotation, &stats),
            }
        })
    }
}

/// Orders the nodes for one round.
pub(crate) fn order(
    route: Route,
    inputs: &SelectionInputs<'_>,
    stats: impl Fn(&str) -> NodeStats,
) -> VecDeque<Address> {
    let start = inputs.rotation % inputs.endpoints.len().max(1);
    let endpoints = inputs.endpoints[start..].iter().chain(&inputs.endpoints[..start]);
    let mut all: Vec<&Address> = Vec::with_capacity(1 + inputs.replicas.len() + inputs.endpoints.len());
    match route {
        Route::Leader => {
            all.extend(inputs.leader);
            all.extend(inputs.replicas.iter().filter(|replica| !inputs.is_foreign(replica)));
            all.extend(inputs.replicas.iter().filter(|replica| inputs.is_foreign(replica)));
        }
        Route::Any => {
            all.extend(inputs.ranked_replicas(route, &stats));
            all.extend(inputs.leader);
        }
        Route::Nearest | Route::Local => all.extend(inputs.ranked_replicas(route, &stats)),
    }
    all.extend(endpoints.clone().filter(|endpoint| !inputs.is_foreign(endpoint)));
    all.extend(endpoints.filter(|endpoint| inputs.is_foreign(endpoint)));
    // Without any node in the zone the others stay, for a newer map or an error that names the cause.
    if route == Route::Local && all.iter().any(|address| !inputs.is_foreign(address)) {
        all.retain(|address| !inputs.is_foreign(address));
    }
    let mut by_health: [VecDeque<Address>; 4] = Default::default();
    for (index, address) in all.iter().enumerate() {
        if !all[..index].contains(address) {
            // No other node can serve for the leader, so a slow leader keeps its place.
            let is_leader = route == Route::Leader && inputs.leader == Some(*address);
            let bucket = match stats(address).health {
                Health::Slow if is_leader => Health::Good,
                health => health,
            };
            by_health[bucket as usize].push_back((*address).clone());
        }
    }
    let [mut round, mut slow, mut failed, unresponsive] = by_health;
    round.append(&mut slow);
    round.append(&mut failed);
    if round.is_empty() { unresponsive } else { round }
}

/// The first node of [`order`] and the replicas' lowest latency, if all replicas are healthy. Avoids ordering the
/// other nodes.
pub(crate) fn first_of_healthy<'a>(
    route: Route,
    inputs: &SelectionInputs<'a>,
    stats: impl Fn(&str) -> NodeStats,
) -> Option<(&'a Address, Option<Duration>)> {
    let mut best_latency = None;
    // The best rank by zone, endpoint and latency, and its replica unless several have it.
    let mut best_rank = (true, true, Duration::MAX);
    let mut nearest = None;
    let may_serve = |replica: &&Address| route != Route::Local || !inputs.is_foreign(replica);
    for replica in inputs.replicas.iter().filter(may_serve) {
        let NodeStats { health: Health::Good, latency } = stats(replica) else { return None };
        best_latency = best_latency.into_iter().chain(latency).min();
        if matches!(route, Route::Nearest | Route::Local) {
            let rank = (inputs.is_foreign(replica), !inputs.endpoints.contains(replica), latency.unwrap_or_default());
            if rank <= best_rank {
                nearest = if rank < best_rank { Some(replica) } else { None };
                best_rank = rank;
            }
        }
    }
    if let Some(nearest) = nearest {
        return Some((nearest, best_latency));
    }
    if route == Route::Leader {
        return Some((inputs.replicas.iter().find(|replica| Some(*replica) == inputs.leader)?, best_latency));
    }
    Some((inputs.ranked_replicas(route, stats).find(may_serve)?, best_latency))
}

/// Near replicas in rotation, then the rest by latency. Unmeasured ones count as near, so that they get measured.
fn near_first(replicas: Vec<&Address>, rotation: usize, stats: impl Fn(&str) -> NodeStats) -> Vec<&Address> {
    let latency = |address: &Address| stats(address).latency.unwrap_or_default();
    let measured = replicas.iter().filter_map(|address| stats(address).latency);
    let near_max = measured.min().map_or(Duration::MAX, |best| best * 2 + Duration::from_micros(500));
    let (mut near, mut far): (Vec<_>, Vec<_>) = replicas.into_iter().partition(|address| latency(address) <= near_max);
    let start = rotation % near.len().max(1);
    near.rotate_left(start);
    far.sort_by_key(|address| latency(address));
    near.extend(far);
    near
}

/// By latency. Replicas without a recent sample come first, in rotation, so that they get measured again.
fn fastest_first(mut replicas: Vec<&Address>, rotation: usize, stats: impl Fn(&str) -> NodeStats) -> Vec<&Address> {
    let start = rotation % replicas.len().max(1);
    replicas.rotate_left(start);
    replicas.sort_by_cached_key(|address| stats(address).latency.unwrap_or_default());
    replicas
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owned(words: &[&str]) -> Vec<Address> {
        words.iter().map(|word| Address::from(*word)).collect()
    }

    fn good(_: &str) -> NodeStats {
        NodeStats::default()
    }

    #[test]
    fn leader_comes_first_and_no_node_repeats() {
        let replicas = owned(&["a", "b", "c"]);
        let endpoints = owned(&["c", "x"]);
        let inputs = SelectionInputs {
            leader: Some(&replicas[1]),
            replicas: &replicas,
            endpoints: &endpoints,
            rotation: 1,
            foreign: &[],
        };
        assert_eq!(order(Route::Leader, &inputs, good), owned(&["b", "a", "c", "x"]));
    }

    #[test]
    fn failed_nodes_go_last_and_unresponsive_nodes_are_skipped() {
        let replicas = owned(&["a", "b", "c"]);
        let inputs = SelectionInputs { leader: Some(&replicas[1]), replicas: &replicas, ..SelectionInputs::default() };
        let one =
            |health| move |address: &str| if address == "b" { NodeStats { health, latency: None } } else { good("") };
        assert_eq!(order(Route::Leader, &inputs, one(Health::Failed)), owned(&["a", "c", "b"]));
        assert_eq!(order(Route::Leader, &inputs, one(Health::Unresponsive)), owned(&["a", "c"]));
        assert_eq!(
            order(Route::Leader, &inputs, one(Health::Slow)),
            owned(&["b", "a", "c"]),
            "only the leader can serve it"
        );
        assert_eq!(order(Route::Any, &inputs, one(Health::Slow)), owned(&["a", "c", "b"]));
        let unresponsive = |_: &str| NodeStats { health: Health::Unresponsive, latency: None };
        assert_eq!(order(Route::Leader, &inputs, unresponsive), owned(&["b", "a", "c"]));
    }

    #[test]
    fn any_route_prefers_endpoints_then_rotates_near_replicas() {
        let replicas = owned(&["a", "b", "c", "d"]);
        let endpoints = owned(&["x", "d"]);
        let latency = |address: &str| {
            let ms = match address {
                "a" => 1,
                "b" => 30,
                _ => 2,
            };
            NodeStats { health: Health::Good, latency: Some(Duration::from_millis(ms)) }
        };
        let inputs = SelectionInputs {
            leader: Some(&replicas[0]),
            replicas: &replicas,
            endpoints: &endpoints,
            rotation: 0,
            foreign: &[],
        };
        assert_eq!(order(Route::Any, &inputs, latency), owned(&["d", "a", "c", "b", "x"]));
        assert_eq!(
            order(Route::Any, &SelectionInputs { rotation: 1, ..inputs }, latency),
            owned(&["d", "c", "a", "b", "x"])
        );
    }

    #[test]
    fn nearest_route_prefers_endpoints_then_unmeasured_or_fastest() {
        let replicas = owned(&["a", "b", "c", "d"]);
        let endpoints = owned(&["x", "c", "b"]);
        let latency = |address: &str| {
            let ms = match address {
                "a" => Some(1),
                "b" => Some(3),
                "c" => Some(2),
                _ => None,
            };
            NodeStats { health: Health::Good, latency: ms.map(Duration::from_millis) }
        };
        let inputs = SelectionInputs { replicas: &replicas, endpoints: &endpoints, ..SelectionInputs::default() };
        for rotation in 0..3 {
            let round = order(Route::Nearest, &SelectionInputs { rotation, ..inputs }, latency);
            assert_eq!(round.range(..4).cloned().collect::<Vec<_>>(), owned(&["c", "b", "d", "a"]));
        }
        let broken = |address: &str| match address {
            "c" => NodeStats { health: Health::Unresponsive, latency: None },
            other => latency(other),
        };
        assert_eq!(order(Route::Nearest, &inputs, broken), owned(&["b", "d", "a", "x"]));
    }

    #[test]
    fn own_zone_comes_first_and_is_all_that_a_local_call_tries() {
        let replicas = owned(&["a", "b", "c"]);
        let endpoints = owned(&["a", "x"]);
        let foreign = owned(&["a", "b"]);
        let inputs = SelectionInputs {
            leader: None,
            replicas: &replicas,
            endpoints: &endpoints,
            rotation: 0,
            foreign: &foreign,
        };
        for route in [Route::Leader, Route::Any, Route::Nearest] {
            assert_eq!(order(route, &inputs, good), owned(&["c", "a", "b", "x"]));
        }
        let led = SelectionInputs { leader: Some(&replicas[1]), ..inputs };
        assert_eq!(order(Route::Leader, &led, good), owned(&["b", "c", "a", "x"]));
        let zone_down = |address: &str| match address {
            "c" | "x" => NodeStats { health: Health::Unresponsive, latency: None },
            other => good(other),
        };
        assert_eq!(order(Route::Nearest, &inputs, zone_down), owned(&["a", "b"]));
        assert_eq!(order(Route::Local, &inputs, zone_down), owned(&["c", "x"]));
    }

    #[test]
    fn round_is_empty_without_known_nodes() {
        assert!(order(Route::Leader, &SelectionInputs::default(), good).is_empty());
    }

    #[test]
    fn any_replica_may_serve_session_and_bounded_reads() {
        for level in [ReadLevel::Session, ReadLevel::Bounded(Duration::ZERO), ReadLevel::Local, ReadLevel::One] {
            assert_eq!(Route::of(Some(level)), Route::Any);
        }
        for level in [None, Some(ReadLevel::Linearizable), Some(ReadLevel::Quorum), Some(ReadLevel::All)] {
            assert_eq!(Route::of(level), Route::Leader);
        }
    }

    proptest::proptest! {
        #[test]
        fn first_of_healthy_is_the_first_of_the_round(
            route in proptest::sample::select(&[Route::Leader, Route::Any, Route::Nearest, Route::Local]),
            nodes: [(bool, bool, Option<u16>); 4],
            leader in 0..4_usize,
            rotation in 0..9_usize,
            foreign in 0..3_usize,
        ) {
            let all: Vec<Address> = (0..4).map(|number| number.to_string().into()).collect();
            let endpoints: Vec<_> = all.iter().zip(nodes).filter(|(_, it)| it.0).map(|it| it.0.clone()).collect();
            let stats = |address: &str| {
                let (_, is_slow, micros) = nodes[address.parse::<usize>().unwrap()];
                let health = if is_slow && address == "0" { Health::Slow } else { Health::Good };
                NodeStats { health, latency: micros.map(|micros| Duration::from_micros(micros.into())) }
            };
            let replicas = &all[..3];
            let endpoints = &endpoints;
            let foreign = &all[..foreign];
            let inputs = SelectionInputs { leader: all.get(leader), replicas, endpoints, rotation, foreign };
            match first_of_healthy(route, &inputs, stats) {
                Some((first, _)) => assert_eq!(Some(first), order(route, &inputs, stats).front()),
                None => assert!(nodes[0].1 || route == Route::Leader && leader == 3),
            }
        }
    }
}
