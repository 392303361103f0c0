//! The load of the last few windows, as the metadata leader has collected it.
//!
//! Load is kept by key and not by shard or node, so it stays valid when a shard splits or its leader moves.

use crate::{
    metadata::{ClusterMap, ShardRow, Task},
    shared::load::report::WindowLoad,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, NodeId, PlacementRange};
use std::collections::{BTreeMap, VecDeque};

/// Load counts as lasting after this many windows.
pub(super) const WINDOWS: usize = 3;

/// A sampled key, and the requests a second that it stands for.
pub(super) struct WeightedKey {
    pub(super) key: Bytes,
    pub(super) rate: f64,
}

#[derive(Default)]
struct Window {
    /// The requests a second of each node that the policy cannot move.
    fixed: BTreeMap<NodeId, f64>,
    /// In key order.
    keys: BTreeMap<KeyspaceId, Vec<WeightedKey>>,
}

#[derive(Default)]
pub(super) struct LoadHistory {
    windows: VecDeque<Window>,
}

impl LoadHistory {
    pub(super) fn push(&mut self, map: &ClusterMap, reports: &BTreeMap<NodeId, WindowLoad>) {
        let mut window = Window::default();
        for (node, report) in reports {
            let without_keys: u64 = report.leaders.iter().filter(|it| it.keys.is_empty()).map(|it| it.requests).sum();
            window.fixed.insert(*node, (report.other_requests + without_keys) as f64);
            for load in report.leaders.iter().filter(|it| !it.keys.is_empty()) {
                let Some((keyspace, range)) = map.extent_of(load.shard) else { continue };
                let rate = load.requests as f64 / load.keys.len() as f64;
                let keys = window.keys.entry(keyspace).or_default();
                for key in &load.keys {
                    // A key that was cut may sort before its shard.
                    keys.push(WeightedKey { key: key.max(&range.start).clone(), rate });
                }
            }
        }
        for keys in window.keys.values_mut() {
            keys.sort_by(|left, right| left.key.cmp(&right.key));
        }
        if self.is_full() {
            self.windows.pop_front();
        }
        self.windows.push_back(window);
    }

    pub(super) fn is_full(&self) -> bool {
        self.windows.len() == WINDOWS
    }

    /// The sampled keys of a range, for each window.
    pub(super) fn keys(&self, keyspace: KeyspaceId, range: &PlacementRange) -> Vec<&[WeightedKey]> {
        let mut windows = Vec::new();
        for window in &self.windows {
            let keys = window.keys.get(&keyspace).map(Vec::as_slice).unwrap_or_default();
            let from_start = &keys[keys.partition_point(|it| it.key < range.start)..];
            windows.push(&from_start[..from_start.partition_point(|it| range.contains(&it.key))]);
        }
        windows
    }

    /// The requests a second of a range: the median of the windows, which one burst does not change.
    pub(super) fn rate(&self, keyspace: KeyspaceId, range: &PlacementRange) -> f64 {
        median(self.keys(keyspace, range).into_iter().map(total).collect())
    }

    /// The requests a second of each node, once the running operators have ended.
    pub(super) fn node_loads(&self, map: &ClusterMap) -> BTreeMap<NodeId, f64> {
        let mut loads = BTreeMap::new();
        for node in map.nodes.keys() {
            let fixed = self.windows.iter().map(|window| window.fixed.get(node).copied().unwrap_or(0.0));
            loads.insert(*node, median(fixed.collect()));
        }
        for row in map.serving_shards() {
            let rate = self.rate(row.keyspace, &row.range);
            if rate > 0.0 {
                *loads.entry(next_leader(map, row)).or_default() += rate;
            }
        }
        loads
    }
}

/// The node that should lead once the shard's operator has ended.
pub(super) fn next_leader(map: &ClusterMap, row: &ShardRow) -> NodeId {
    match map.operator_of(row.shard).map(|operator| operator.task) {
        Some(Task::Lead(node)) => node,
        Some(Task::Change { add: Some((_, to)), remove: Some((_, from)) }) if from == row.preferred_leader => to,
        _ => row.preferred_leader,
    }
}

pub(super) fn total(keys: &[WeightedKey]) -> f64 {
    keys.iter().map(|key| key.rate).sum()
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}
