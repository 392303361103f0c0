//! Raft settings that differ between nodes, as they do while an operator changes them one node at a time.

use crate::sim::env::rng::SimRng;
use kvorum_consensus::node::Timing;
use std::{fmt, time::Duration};

/// How one node departs from the default settings.
#[derive(Clone, Copy, Debug)]
pub struct NodeSettings {
    /// Scales both election timeouts.
    election_percent: u32,
    has_lazy_followers: bool,
    has_cross_shard_batches: bool,
    hibernates: bool,
}

impl NodeSettings {
    /// The settings of `nodes` nodes.
    #[must_use]
    pub fn draw(seed: u64, nodes: u64) -> Vec<Self> {
        let mut rng = SimRng::new(seed, "node settings");
        let draw_one = |_| NodeSettings {
            election_percent: *rng.pick(&[70, 100, 100, 200, 600]),
            has_lazy_followers: rng.hits(600),
            has_cross_shard_batches: rng.hits(600),
            hibernates: rng.hits(800),
        };
        (0..nodes).map(draw_one).collect()
    }

    pub fn apply(self, timing: &mut Timing) {
        timing.election_min = timing.election_min * self.election_percent / 100;
        timing.election_max = timing.election_max * self.election_percent / 100;
        if !self.has_lazy_followers {
            timing.lazy_follower_delay_max = Duration::ZERO;
        }
        if !self.has_cross_shard_batches {
            timing.cross_shard_batch_delay_max = Duration::ZERO;
        }
        if !self.hibernates {
            timing.hibernate_after = Duration::ZERO;
        }
    }
}

impl fmt::Display for NodeSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "election timeouts of {} %", self.election_percent)?;
        for (is_on, name) in [
            (self.has_lazy_followers, "lazy followers"),
            (self.has_cross_shard_batches, "cross-shard batches"),
            (self.hibernates, "hibernation"),
        ] {
            if !is_on {
                write!(f, " and no {name}")?;
            }
        }
        Ok(())
    }
}
