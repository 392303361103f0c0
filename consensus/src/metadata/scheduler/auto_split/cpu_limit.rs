//! The policy of `--leaders auto`: decides from the nodes' CPU use when a keyspace's leaders spread, and when they come
//! together again.
//!
//! A node's CPU use is divided among keyspaces in proportion to their requests. Keyspaces that fill a node jointly
//! spread jointly. With `--split auto`, a hot shard spreads its keyspace too, since only then can it split by load.
//!
//! **Invariant.** Leaders come together only if any of their nodes could run those of all spread keyspaces well below
//! the level at which they spread. So a steady load changes a keyspace at most once.

use super::{PolicyInput, auto_keyspace_of, history::WINDOWS};
use crate::{
    metadata::{ClusterMap, KeyspaceRow, LeaderCommand, LeaderMode, MetadataCommand},
    shared::load::report::WindowLoad,
};
use kvorum_api::{KeyspaceId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Leaders spread if their node uses this much of its CPUs, and serves this share of its requests for `auto`.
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
        let cpu_bound: BTreeSet<KeyspaceId> =
            input.loads.values().flat_map(|load| cpu_bound_keyspaces(input.map, load)).collect();
        let spread_shares = spread_shares(input);
        let splittable = splittable_rates(input);
        let hot_rate = input.config.requests_per_second;
        let mut commands = Vec::new();
        for row in input.map.keyspaces.values().filter(|row| has_auto_leaders(row)) {
            let is_spread = row.options.layout.is_spread_by_load;
            let rates = splittable.get(&row.id);
            let has_reason = if is_spread {
                // Judges the whole keyspace, whose load a split does not lower.
                let is_far_from_hot = rates.is_none_or(|rates| 2 * rates.iter().sum::<u64>() < hot_rate);
                is_far_from_hot && fits_one_node(input, &spread_shares, row.id)
            } else {
                cpu_bound.contains(&row.id) || rates.into_iter().flatten().any(|rate| *rate >= hot_rate)
            };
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

/// Whether a keyspace has `--leaders auto`, and is in use.
pub(super) fn has_auto_leaders(keyspace: &KeyspaceRow) -> bool {
    keyspace.options.layout.leaders == LeaderMode::Auto && !keyspace.is_dropped() && !keyspace.options.is_restoring
}

/// The keyspaces that should spread to relieve a node: each with a large share, or with half that of the busiest.
fn cpu_bound_keyspaces(map: &ClusterMap, load: &WindowLoad) -> Vec<KeyspaceId> {
    let mut together = shares(map, load, |row| has_auto_leaders(row) && !row.options.layout.is_spread_by_load);
    if f64::from(load.cpu_percent) < SPREAD_PERCENT_MIN || together.values().sum::<f64>() < SPREAD_SHARE_MIN {
        return Vec::new();
    }
    let busiest = together.values().copied().fold(0.0, f64::max);
    together.retain(|_, share| *share >= SPREAD_SHARE_MIN.min(busiest / 2.0));
    together.into_keys().collect()
}

/// Counts every keyspace that is spread by load, since they may gather on one node. False if a node did not report.
fn fits_one_node(input: &PolicyInput<'_>, spread_shares: &BTreeMap<NodeId, f64>, keyspace: KeyspaceId) -> bool {
    let mut spread = 0.0;
    let mut other_max: f64 = 0.0;
    for node in input.map.nodes_of(keyspace) {
        let Some(load) = input.loads.get(&node) else { return false };
        let percent = f64::from(load.cpu_percent);
        let share = spread_shares[&node];
        spread += percent * share;
        other_max = other_max.max(percent * (1.0 - share));
    }
    spread + other_max <= GATHER_PERCENT_MAX
}

/// The share of each node's requests that it served for keyspaces that are spread by load.
fn spread_shares(input: &PolicyInput<'_>) -> BTreeMap<NodeId, f64> {
    let mut by_node = BTreeMap::new();
    for (node, load) in input.loads {
        let share: f64 = shares(input.map, load, |row| row.options.layout.is_spread_by_load).values().sum();
        by_node.insert(*node, share);
    }
    by_node
}

/// The requests a second of each leader, for the keyspaces that split by load.
fn splittable_rates(input: &PolicyInput<'_>) -> BTreeMap<KeyspaceId, Vec<u64>> {
    let mut rates: BTreeMap<KeyspaceId, Vec<u64>> = BTreeMap::new();
    for leader in input.loads.values().flat_map(|load| &load.leaders) {
        if let Some(row) = auto_keyspace_of(input.map, leader.shard) {
            rates.entry(row.id).or_default().push(leader.requests);
        }
    }
    rates
}

/// For each wanted keyspace, the share of a node's requests that it served as a leader of that keyspace.
fn shares(map: &ClusterMap, load: &WindowLoad, is_wanted: impl Fn(&KeyspaceRow) -> bool) -> BTreeMap<KeyspaceId, f64> {
    let all = load.other_requests + load.leaders.iter().map(|leader| leader.requests).sum::<u64>();
    let mut shares: BTreeMap<KeyspaceId, f64> = BTreeMap::new();
    for leader in &load.leaders {
        if let Some((keyspace, _)) = map.extent_of(leader.shard)
            && let Some(row) = map.keyspaces.get(&keyspace)
            && is_wanted(row)
        {
            *shares.entry(row.id).or_default() += leader.requests as f64 / all.max(1) as f64;
        }
    }
    shares
}
