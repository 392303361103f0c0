//! Scenario parameters and fault steps for shard splits: when they happen, who misses them, and what interrupts them.

use super::faults::{CutId, Fault, around};
use crate::sim::env::{disk::Store, rng::SimRng};
use kvorum_api::NodeId;
use std::{fmt, time::Duration};

/// Above the ids of all other cuts.
const FIRST_CUT: CutId = 4_000_000;

/// No fault is aimed at a split for this long after the last one.
const RECOVERY_TIME: Duration = Duration::from_secs(3);

/// The splits of a scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitScenario {
    /// Maximum time between two requests for a split.
    interval_ms_max: u64,
    /// Share of splits during which a node is down or cut off.
    missed_per_mille: u32,
    /// Share of splits that a fault follows at once.
    interrupted_per_mille: u32,
    /// Whether the keyspaces allow splits from their creation, rather than from their first split.
    pub is_allowed_at_creation: bool,
    /// Whether the run goes on until the retired shards have left the map, which takes over ten simulated minutes.
    pub awaits_removal: bool,
}

impl SplitScenario {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "splits");
        SplitScenario {
            interval_ms_max: *rng.pick(&[800, 1_600, 3_000]),
            missed_per_mille: *rng.pick(&[0, 400, 800]),
            interrupted_per_mille: *rng.pick(&[0, 400, 800]),
            is_allowed_at_creation: rng.hits(900),
            awaits_removal: rng.hits(100),
        }
    }

    /// The splits of the fault schedule, and the faults that are aimed at them.
    #[must_use]
    pub fn steps(&self, seed: u64, nodes: &[NodeId], length: Duration) -> Vec<(Duration, Fault)> {
        let mut rng = SimRng::new(seed, "split steps");
        let mut steps = Vec::new();
        let mut at = rng.millis(1_000..2_500);
        let mut cut = FIRST_CUT;
        let mut calm_at = Duration::ZERO;
        while at < length {
            steps.push((at, Fault::Split(rng.any() >> 32)));
            let is_calm = at >= calm_at;
            if is_calm && rng.hits(self.missed_per_mille) {
                let node = *rng.pick(nodes);
                let from = at - rng.millis(0..1_000);
                let until = at + rng.millis(300..3_000);
                calm_at = until + RECOVERY_TIME;
                if rng.hits(500) {
                    steps.extend([(from, Fault::Crash(node)), (until, Fault::Restart(node))]);
                } else {
                    steps.extend([(from, Fault::Cut(cut, around(node, nodes))), (until, Fault::Heal(cut))]);
                    cut += 1;
                }
            }
            if is_calm && rng.hits(self.interrupted_per_mille) {
                calm_at = calm_at.max(interrupt(&mut rng, nodes, at, &mut steps) + RECOVERY_TIME);
            }
            at += rng.millis(100..self.interval_ms_max);
        }
        steps
    }
}

/// Adds a power loss during or just after the split that begins `at`. Returns when it ends.
fn interrupt(rng: &mut SimRng, nodes: &[NodeId], at: Duration, steps: &mut Vec<(Duration, Fault)>) -> Duration {
    let node = *rng.pick(nodes);
    let delay_ms_max = *rng.pick(&[30, 150, 600]);
    let struck = at + rng.millis(0..delay_ms_max);
    match rng.within(0..5) {
        0 => steps.push((struck, Fault::Crash(node))),
        1 => steps.push((struck, Fault::CrashMetadataLeader)),
        2 => steps.extend(nodes.iter().map(|node| (struck, Fault::Crash(*node)))),
        3 => steps.push((struck, Fault::FailPowerAfter(node, Store::Journal, rng.within(1..20)))),
        _ => steps.push((at, Fault::FailPowerAfter(node, Store::Engine, rng.within(1..6)))),
    }
    let end = struck + rng.millis(200..1_500);
    steps.push((end, Fault::RestartAll));
    end
}

impl fmt::Display for SplitScenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a split every {} ms at most", self.interval_ms_max)?;
        write!(f, ", {} ‰ missed and {} ‰ interrupted", self.missed_per_mille, self.interrupted_per_mille)?;
        if self.awaits_removal {
            write!(f, ", until the parents are removed")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_schedule_has_several_splits() {
        let nodes = [NodeId(1), NodeId(2), NodeId(3)];
        for seed in 0..50 {
            let steps = SplitScenario::new(seed).steps(seed, &nodes, Duration::from_secs(20));
            assert!(steps.iter().filter(|(_, fault)| matches!(fault, Fault::Split(_))).count() >= 4, "seed {seed}");
        }
    }
}
