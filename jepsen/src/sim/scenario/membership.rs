//! Scenario parameters and fault steps for membership changes: joins, data loss, and faults aimed at changes in
//! progress.
//!
//! **Invariant.** They use their own random streams, so they do not affect the rest of the scenario. At most one
//! machine loses its data, and only if every shard has two other replicas, so no acknowledged write may be lost.

use super::faults::{CutId, Fault};
use crate::sim::env::rng::SimRng;
use kvorum_api::NodeId;
use kvorum_consensus::metadata::scheduler::BalanceConfig;
use std::{fmt, time::Duration};

/// Share of scenarios with membership changes.
const MEMBERSHIP_PER_MILLE: u32 = 500;

/// How a machine loses its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Its directory is erased, and it restarts under its old id.
    Wiped,
    /// An older disk image is restored, and it restarts under its old id.
    Restored,
    /// It goes down, is removed from the cluster, and then returns with its old data.
    Left,
}

/// The membership part of a scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipScenario {
    pub initial_members: u64,
    /// Number of nodes that join later.
    pub joins: u64,
    /// The balancer's configuration.
    pub balancer: BalanceConfig,
    /// Snapshot rate limit per node; 0 is unlimited.
    pub move_bytes_per_second: u64,
    /// Maximum time between two admin commands.
    pub admin_interval_ms: u64,
    /// Whether faults target membership changes in progress.
    pub has_targeted_faults: bool,
    /// How one machine loses its data, if any does.
    pub loss: Option<Loss>,
}

impl MembershipScenario {
    /// `None` if the seed has static membership.
    #[must_use]
    pub fn new(seed: u64) -> Option<Self> {
        let mut rng = SimRng::new(seed, "moving");
        if !rng.hits(MEMBERSHIP_PER_MILLE) {
            return None;
        }
        let (initial_members, joins) = *rng.pick(&[(3, 1), (3, 1), (3, 2), (4, 0), (4, 1), (5, 0), (1, 2), (2, 2)]);
        let balancer = BalanceConfig {
            is_enabled: rng.hits(600),
            replace_after: Duration::from_millis(*rng.pick(&[2_500, 4_000, 10_000, 60_000])),
            moves_max: *rng.pick(&[1, 2, 8]),
        };
        let is_lost = rng.hits(500) && initial_members >= 3;
        Some(MembershipScenario {
            initial_members,
            joins,
            balancer,
            move_bytes_per_second: *rng.pick(&[0, 16 << 10, 64 << 20]),
            admin_interval_ms: *rng.pick(&[400, 1_000, 3_000]),
            has_targeted_faults: rng.hits(600),
            loss: is_lost.then(|| *rng.pick(&[Loss::Wiped, Loss::Restored, Loss::Left])),
        })
    }

    /// Number of nodes after all joins.
    #[must_use]
    pub fn total_nodes(&self) -> u64 {
        self.initial_members + self.joins
    }

    /// The membership steps of the fault schedule. `cut` is the first unused cut id.
    #[must_use]
    pub fn steps(&self, seed: u64, length: Duration, cut: CutId) -> Vec<(Duration, Fault)> {
        let mut rng = SimRng::new(seed, "members");
        let length_ms = length.as_millis() as u64;
        let mut steps: Vec<(Duration, Fault)> =
            (0..self.joins).map(|_| (rng.millis(200..2_000.max(length_ms / 2)), Fault::Join)).collect();
        if let Some(loss) = self.loss {
            let node = NodeId(1 + rng.within(0..self.initial_members));
            let imaged = rng.millis(length_ms / 10..length_ms / 4);
            let lost = imaged + rng.millis(length_ms / 10..length_ms / 2);
            steps.push((imaged, Fault::TakeImage(node)));
            steps.push((lost, Fault::LoseData(node, loss)));
        }
        if self.has_targeted_faults {
            self.add_targeted_faults(&mut rng, length_ms, cut, &mut steps);
        }
        steps
    }

    /// Adds crashes and partitions that target membership changes in progress.
    fn add_targeted_faults(&self, rng: &mut SimRng, length_ms: u64, cut: CutId, steps: &mut Vec<(Duration, Fault)>) {
        let mut at = rng.millis(1_000..3_000);
        for cut in cut.. {
            if at.as_millis() as u64 >= length_ms {
                return;
            }
            let draw = rng.any() >> 32;
            let end = at + rng.millis(200..4_000);
            let (fault, undo) = match rng.within(0..6) {
                0..=1 => (Fault::CrashLeaderInChange(draw), Fault::RestartAll),
                2 => (Fault::CrashNewReplica(draw), Fault::RestartAll),
                3..=4 => (Fault::CutLeaderInChange(cut, draw), Fault::Heal(cut)),
                _ => (Fault::CrashMetadataLeader, Fault::RestartAll),
            };
            steps.push((at, fault));
            steps.push((end, undo));
            at += rng.millis(300..4_000);
        }
    }
}

impl fmt::Display for MembershipScenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MembershipScenario { initial_members, joins, balancer, move_bytes_per_second, admin_interval_ms, .. } =
            self;
        write!(
            f,
            "{initial_members} initial members, {joins} join, admin requests every {admin_interval_ms} ms at most"
        )?;
        match balancer.is_enabled {
            true => write!(f, ", replaced after {:?}, {} at a time", balancer.replace_after, balancer.moves_max)?,
            false => write!(f, ", no automatic replacement")?,
        }
        write!(f, ", {move_bytes_per_second} bytes/s")?;
        if self.has_targeted_faults {
            write!(f, ", steered")?;
        }
        self.loss.map_or(Ok(()), |loss| write!(f, ", one is {}", format!("{loss:?}").to_lowercase()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn about_half_of_scenarios_change_membership() {
        let scenarios: Vec<MembershipScenario> = (0..400).filter_map(MembershipScenario::new).collect();
        assert!((150..250).contains(&scenarios.len()), "{} of 400", scenarios.len());
        assert!(scenarios.iter().all(|membership| membership.total_nodes() <= 5
            && (membership.loss.is_none() || membership.initial_members >= 3)));
        for loss in [Loss::Wiped, Loss::Restored, Loss::Left] {
            assert!(scenarios.iter().any(|membership| membership.loss == Some(loss)), "{loss:?}");
        }
        assert!(
            scenarios.iter().any(|membership| membership.total_nodes() == 4)
                && scenarios.iter().any(|membership| membership.initial_members == 1)
        );
    }

    #[test]
    fn steps_are_repeatable_and_within_the_run() {
        let length = Duration::from_secs(20);
        for (seed, membership) in (0..60).filter_map(|seed| Some((seed, MembershipScenario::new(seed)?))) {
            let steps = membership.steps(seed, length, 1_000);
            assert_eq!(steps, membership.steps(seed, length, 1_000));
            let joins = steps.iter().filter(|(at, fault)| *fault == Fault::Join && *at < length).count();
            assert_eq!(joins as u64, membership.joins, "seed {seed}");
            let lost = steps.iter().filter(|(at, fault)| matches!(fault, Fault::LoseData(..)) && *at < length).count();
            assert_eq!(lost, usize::from(membership.loss.is_some()), "seed {seed}");
        }
    }
}
