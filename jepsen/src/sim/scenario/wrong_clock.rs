//! A node that boots with its clock hours ahead or behind: with all others up, while another is down, or alone.
//!
//! **Invariant.** Only one clock is ever wrong in such a run, so the others can outvote it and true time can judge
//! expiry. The draws use their own random streams.

use super::{
    ap::ApScenario,
    faults::{CutId, Fault, around},
    membership::MembershipScenario,
};
use crate::sim::env::rng::SimRng;
use kvorum_api::NodeId;
use std::{fmt, time::Duration};

/// Share of the scenarios that can have a wrong clock and do.
const WRONG_CLOCK_PER_MILLE: u32 = 800;

/// The cut that leaves the node alone.
const CUT: CutId = 2_000_000;

const HOUR_MS: i64 = 3_600_000;

/// The machine whose clock goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongClock {
    pub node: NodeId,
}

/// Which nodes the wrong clock can be compared with.
#[derive(Clone, Copy)]
enum Peers {
    All,
    /// Another node is down from before the boot.
    OneDown,
    /// Another node stops after the boot.
    OneStops,
    None,
}

impl WrongClock {
    /// `None` if the seed has no wrong clock. Nor has one in which replicas or unsynced writes may be lost, since that
    /// would explain a missing key.
    #[must_use]
    pub fn new(
        seed: u64,
        membership: Option<&MembershipScenario>,
        ap: Option<&ApScenario>,
        nodes: u64,
    ) -> Option<Self> {
        let mut rng = SimRng::new(seed, "wrong clock");
        let keeps_writes = membership.is_none() && ap.is_some_and(|ap| ap.interval_ms.is_none());
        if !keeps_writes || !rng.hits(WRONG_CLOCK_PER_MILLE) {
            return None;
        }
        Some(WrongClock { node: NodeId(1 + rng.within(0..nodes)) })
    }

    /// The boots with a wrong clock, and its corrections.
    #[must_use]
    pub fn steps(self, seed: u64, nodes: &[NodeId], length: Duration) -> Vec<(Duration, Fault)> {
        let node = self.node;
        let others: Vec<NodeId> = nodes.iter().copied().filter(|other| *other != node).collect();
        let mut rng = SimRng::new(seed, "wrong clock boots");
        let mut steps = Vec::new();
        let mut at = rng.millis(1_000..3_000);
        while at < length {
            let ahead_ms = *rng.pick(&[2, -2, 9, -30]) * HOUR_MS;
            let booted = at + rng.millis(0..1_000);
            let corrected = booted + rng.millis(3_000..8_000);
            let ended = corrected + rng.millis(0..1_500);
            steps.push((at, Fault::Crash(node)));
            steps.push((at, Fault::Clock(node, ahead_ms)));
            steps.push((booted, Fault::Restart(node)));
            let other = *rng.pick(&others);
            match rng.pick(&[Peers::All, Peers::OneDown, Peers::OneStops, Peers::None]) {
                Peers::All => {}
                Peers::OneDown => steps.extend([(at, Fault::Crash(other)), (ended, Fault::Restart(other))]),
                Peers::OneStops => {
                    steps.push((booted + rng.millis(500..3_000), Fault::Crash(other)));
                    steps.push((ended, Fault::Restart(other)));
                }
                Peers::None => {
                    steps.push((at, Fault::Cut(CUT, around(node, nodes))));
                    // It meets the others before or after the correction.
                    steps.push((ended - rng.millis(0..1_500), Fault::Heal(CUT)));
                }
            }
            if rng.hits(500) {
                steps.push((corrected, Fault::Crash(node)));
                steps.push((ended, Fault::Restart(node)));
            }
            steps.push((corrected, Fault::Clock(node, 0)));
            at = ended + rng.millis(1_000..3_000);
        }
        steps
    }
}

impl fmt::Display for WrongClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} boots with a wrong clock", self.node)
    }
}
