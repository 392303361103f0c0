//! Scenario parameters of the keyspace that is converted, and the layouts that it takes.

use super::SPLIT_POINTS;
use crate::sim::env::rng::SimRng;
use bytes::Bytes;
use kvorum_api::{MergeRule, Mode, Sharding};
use kvorum_consensus::metadata::{ConvertState, KeyspaceRow, KeyspaceSpec};
use std::fmt;

/// Name of the keyspace.
pub const NAME: &str = "converted";

/// The conversions of a scenario.
#[derive(Clone, Debug)]
pub struct ConversionScenario {
    /// The keyspace before its first conversion.
    pub initial: KeyspaceSpec,
    /// Share of conversions that change the mode.
    pub mode_change_per_mille: u32,
    /// Share of pauses that a fault is aimed at.
    pub interrupted_per_mille: u32,
    /// Share of the conversion's messages that arrive seconds late or lose their reply.
    pub stalled_per_mille: u32,
}

impl ConversionScenario {
    #[must_use]
    pub fn new(seed: u64, replicas: Option<u32>) -> Self {
        let mut rng = SimRng::new(seed, "conversions");
        let mode = *rng.pick(&[Mode::Cp, Mode::Ap]);
        let merge = if mode == Mode::Ap && rng.hits(300) { Some(MergeRule::Counter) } else { None };
        ConversionScenario {
            initial: KeyspaceSpec { mode: Some(mode), merge, replicas, ..draw_layout(&mut rng) },
            mode_change_per_mille: *rng.pick(&[0, 400, 400, 800]),
            interrupted_per_mille: *rng.pick(&[200, 400, 700]),
            stalled_per_mille: *rng.pick(&[0, 0, 10, 30]),
        }
    }
}

/// One to three shards, by range or by hash.
pub fn draw_layout(rng: &mut SimRng) -> KeyspaceSpec {
    let shards = *rng.pick(&[1, 1, 2, 2, 3_usize]);
    if rng.hits(500) {
        return KeyspaceSpec { sharding: Some(Sharding::Hash), shards: Some(shards as u32), ..KeyspaceSpec::default() };
    }
    let split_at = SPLIT_POINTS[..shards - 1].iter().map(|point| Bytes::from_static(point.as_bytes())).collect();
    KeyspaceSpec { sharding: Some(Sharding::Range), split_at, ..KeyspaceSpec::default() }
}

/// Whether a keyspace has, had or is about to get the name. Actors that address keyspaces by id leave it alone.
#[must_use]
pub fn is_converted(row: &KeyspaceRow) -> bool {
    row.name == NAME || row.options.convert != ConvertState::default()
}

impl fmt::Display for ConversionScenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counters = if self.initial.merge.is_some() { " counters" } else { "" };
        write!(f, "conversions from {:?}{counters}", self.initial.mode.unwrap_or(Mode::Cp))?;
        write!(f, ", {} ‰ to the other mode", self.mode_change_per_mille)?;
        write!(f, ", {} ‰ interrupted, {} ‰ of messages stall", self.interrupted_per_mille, self.stalled_per_mille)
    }
}
