//! The policy of `--leaders auto`: decides from the nodes' CPU use when a keyspace's leaders spread, and when they come
//! together again.
//!
//! A node's CPU use is divided among keyspaces in proportion to their requests.
//!
//! **Invariant.** Leaders come together only if any of their nodes could then run them well below the level at which
//! they spread. So a steady load changes a keyspace at most once.

use super::{PolicyInput, history::WINDOWS};
use crate::{
    load::report::WindowLoad,
    metadata::{ClusterMap, KeyspaceRow, LeaderCommand, LeaderMode, MetadataCommand},
};
use kvorum_api::KeyspaceId;
use std::collections::BTreeMap;

/// Leaders spread if their node uses this much of its CPUs, and serves this share of its requests for them.
const SPREAD_PERCENT_MIN: f64 = 80.0;
const SPREAD_SHARE_MIN: f64 = 0.25;

/// They come together once one node would have needed at most this much, for this many windows in a row.
const GATHER_PERCENT_MAX: f64 = 50.0;
const GATHER_WINDOWS: usize = 30;

/// For how many windows in a row each keyspace has had a reason to change.
#[derive(Default)]
pub(super) struct CpuLimit {
    streaks: BTreeMap<KeyspaceId, usize>,
}

impl CpuLimit {
    /// Takes in one window, and returns the changes that are due.
    pub(super) fn step(&mut self, input: &PolicyInput<'_>) -> Vec<MetadataCommand> {
        let before = std::mem::take(&mut self.streaks);
        let mut commands = Vec::new();
        for row in input.map.keyspaces.values().filter(|row| has_auto_leaders(row)) {
            let is_spread = row.options.layout.is_spread_by_load;
            let has_reason = if is_spread { fits_one_node(input, row.id) } else { is_cpu_bound(input, row.id) };
            if !has_reason {
                continue;
            }
            let streak = before.get(&row.id).copied().unwrap_or(0) + 1;
            let needed = if is_spread { GATHER_WINDOWS } else { WINDOWS };
            if streak < needed {
                self.streaks.insert(row.id, streak);
            } else {
                let command = LeaderCommand::SetSpread { keyspace: row.id, is_spread: !is_spread };
                commands.push(MetadataCommand::Leaders(command));
            }
        }
        commands
    }
}

/// Whether a keyspace has asked for `--leaders auto`, and is in use.
pub(super) fn has_auto_leaders(keyspace: &KeyspaceRow) -> bool {
    keyspace.options.layout.leaders == LeaderMode::Auto && !keyspace.is_dropped() && !keyspace.options.is_restoring
}

fn is_cpu_bound(input: &PolicyInput<'_>, keyspace: KeyspaceId) -> bool {
    input.loads.values().any(|load| {
        f64::from(load.cpu_percent) >= SPREAD_PERCENT_MIN && share(input.map, load, keyspace) >= SPREAD_SHARE_MIN
    })
}

/// False if a node did not report.
fn fits_one_node(input: &PolicyInput<'_>, keyspace: KeyspaceId) -> bool {
    let mut own = 0.0;
    let mut other_max: f64 = 0.0;
    for node in input.map.nodes_of(keyspace) {
        let Some(load) = input.loads.get(&node) else { return false };
        let percent = f64::from(load.cpu_percent);
        let share = share(input.map, load, keyspace);
        own += percent * share;
        other_max = other_max.max(percent * (1.0 - share));
    }
    own + other_max <= GATHER_PERCENT_MAX
}

/// The share of a node's requests that it served as a leader of the keyspace.
fn share(map: &ClusterMap, load: &WindowLoad, keyspace: KeyspaceId) -> f64 {
    let mut own = 0;
    let mut all = load.other_requests;
    for leader in &load.leaders {
        all += leader.requests;
        if map.extent_of(leader.shard).is_some_and(|(owner, _)| owner == keyspace) {
            own += leader.requests;
        }
    }
    own as f64 / all.max(1) as f64
}
