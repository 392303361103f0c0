//! Scenario parameters of the AP keyspace.
//!
//! **Invariant.** Its parameters use their own random stream, so they do not affect the rest of the scenario.
//!
//! Multiple shards are not simulated: every shard's replicas behave the same.

use super::membership::MembershipScenario;
use crate::sim::env::rng::SimRng;
use std::{fmt, time::Duration};

/// Share of scenarios with an AP keyspace.
const LEADERLESS_PER_MILLE: u32 = 700;

/// The AP part of a scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApScenario {
    /// Replication factor of its single shard.
    pub replicas: u32,
    pub clients: u64,
    /// Number of keys that the clients share.
    pub keys: u64,
    /// Maximum think time between two requests of a client.
    pub think_ms_max: u64,
    /// Minimum time that tombstones are kept.
    pub gc_delay: Duration,
    /// Whether AP-specific faults are injected.
    pub has_nemesis: bool,
    /// Zones, assigned to nodes round-robin.
    pub zones: &'static [&'static str],
    /// Sync interval, if writes are acknowledged from memory.
    pub interval_ms: Option<u32>,
}

impl ApScenario {
    /// `None` if the seed has no AP keyspace.
    #[must_use]
    pub fn new(seed: u64, membership: Option<&MembershipScenario>, nodes: u64) -> Option<Self> {
        let mut rng = SimRng::new(seed, "leaderless");
        if !rng.hits(LEADERLESS_PER_MILLE) {
            return None;
        }
        let replicas = match membership {
            Some(membership) if membership.initial_members < 3 => 1,
            Some(_) => 3,
            None if nodes >= 5 => *rng.pick(&[3, 5]),
            None => 3,
        };
        Some(ApScenario {
            replicas,
            clients: rng.within(2..5),
            keys: *rng.pick(&[2, 4, 12]),
            think_ms_max: *rng.pick(&[20, 60, 200]),
            gc_delay: Duration::from_millis(*rng.pick(&[2_500, 2_500, 6_000, 600_000])),
            has_nemesis: rng.hits(400),
            zones: if membership.is_none() && rng.hits(500) {
                rng.pick::<&[&str]>(&[&["a", "b"], &["a", "b", "c"]])
            } else {
                &[""]
            },
            interval_ms: (membership.is_none() && rng.hits(300)).then(|| *rng.pick(&[10, 200])),
        })
    }
}

impl fmt::Display for ApScenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ApScenario { replicas, clients, keys, think_ms_max, gc_delay, has_nemesis, zones, interval_ms } = self;
        write!(f, "{keys} AP keys on {replicas} nodes for {clients} clients that think {think_ms_max} ms")?;
        write!(f, ", deletes are remembered {gc_delay:?}, {} zones", zones.len())?;
        if let Some(interval_ms) = interval_ms {
            write!(f, ", durable within {interval_ms} ms")?;
        }
        f.write_str(if *has_nemesis { ", with a nemesis" } else { "" })
    }
}

/// Name of the LWW keyspace.
pub const NAME: &str = "carts";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_scenarios_have_ap_keyspace_regardless_of_membership() {
        let scenario = |seed| ApScenario::new(seed, MembershipScenario::new(seed).as_ref(), 3);
        let ap_seeds: Vec<u64> = (0..400).filter(|seed| scenario(*seed).is_some()).collect();
        assert!((220..340).contains(&ap_seeds.len()), "{} of 400", ap_seeds.len());
        let membership = ap_seeds.iter().filter(|seed| MembershipScenario::new(**seed).is_some()).count();
        assert!((90..200).contains(&membership), "{membership} of 400");
        let all: Vec<ApScenario> = (0..100).filter_map(scenario).collect();
        assert!(
            all.iter().any(|scenario| scenario.zones.len() == 2)
                && all.iter().any(|scenario| scenario.interval_ms.is_some())
        );
        assert!((0..60).filter_map(|seed| ApScenario::new(seed, None, 5)).any(|scenario| scenario.replicas == 5));
    }
}
