//! The policy of `--split auto` and `--leaders auto`: a pure function from the map and the nodes' reports to splits and
//! leader moves.
//!
//! A shard splits by size once its live rows reach the keyspace's split size. The leaders of busy shards are placed by
//! their load, and a busy shard splits if that lets an idler node take over a part (`by_load`). Neither
//! applies while a keyspace's leaders are together; with `--leaders auto`, `cpu_limit` decides when they are.
//!
//! **Invariant.** It changes only keyspaces that asked for it, proposes no split that the planner would refuse, and
//! keeps at most `splits_max` of its splits open. No guarantee depends on its inputs, which are estimates.

mod by_load;
mod cpu_limit;
mod history;
#[cfg(test)]
mod tests;

use crate::{
    metadata::{
        ClusterMap, KeyspaceRow, MetadataCommand, OperatorState, Origin, SplitMode, SplitRequest, Task, check_split,
    },
    shared::load::{
        SplitConfig,
        report::{OversizedShard, WindowLoad},
    },
};
use by_load::LoadBalancer;
use bytes::Bytes;
use cpu_limit::{CpuLimit, has_auto_leaders};
use history::LoadHistory;
use kvorum_api::{NodeId, ShardId, text};
use std::collections::{BTreeMap, BTreeSet};

/// A shard with this share of the load that allows a split has its leader placed by load.
const PLACED_SHARE_MIN: f64 = 0.2;

/// It stays so for this long after its load has fallen, so that it is not passed back and forth between two rules.
const PLACED_WINDOWS: u64 = 30;

/// How long a split by load is remembered, to tell whether it helped.
const LOAD_SPLIT_WINDOWS: u64 = 60;

/// The pause after a split by size that failed or was cancelled.
const RETRY_WINDOWS: u64 = 6;

/// What the policy sees in one window.
pub(crate) struct PolicyInput<'a> {
    pub(crate) map: &'a ClusterMap,
    pub(crate) config: SplitConfig,
    /// Concurrent incoming replicas per node.
    pub(crate) moves_max: usize,
    /// Unix milliseconds.
    pub(crate) now_ms: u64,
    pub(crate) lost: &'a BTreeSet<NodeId>,
    /// Of the nodes that answered.
    pub(crate) loads: &'a BTreeMap<NodeId, WindowLoad>,
    pub(crate) oversized: &'a [OversizedShard],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SplitCause {
    Size,
    Load,
}

/// The result of one run.
#[derive(Debug, Default)]
pub(crate) struct Decisions {
    pub(crate) splits: Vec<(SplitCause, SplitRequest)>,
    pub(crate) moves: Vec<MetadataCommand>,
    /// Changes between together and spread.
    pub(crate) switches: Vec<MetadataCommand>,
}

struct LoadSplit {
    shard: ShardId,
    proposed_ms: u64,
}

/// What the metadata leader remembers between windows. A new leader starts without it.
#[derive(Default)]
pub(crate) struct AutoSplitPolicy {
    history: LoadHistory,
    /// The shards whose leaders are placed by load, and when each was last busy.
    placed: BTreeMap<ShardId, u64>,
    load_splits: Vec<LoadSplit>,
    cpu_limit: CpuLimit,
}

/// Whether a keyspace has asked for automatic splits, and is in use.
pub(crate) fn splits_automatically(keyspace: &KeyspaceRow) -> bool {
    keyspace.options.layout.split == SplitMode::Auto && !keyspace.is_dropped() && !keyspace.options.is_restoring
}

/// The keyspace of a serving or retired shard, if it splits automatically.
pub(crate) fn auto_keyspace_of(map: &ClusterMap, shard: ShardId) -> Option<&KeyspaceRow> {
    let (keyspace, _) = map.extent_of(shard)?;
    map.keyspaces.get(&keyspace).filter(|keyspace| splits_automatically(keyspace))
}

/// Whether the policy needs the load of a keyspace.
pub(crate) fn is_watched(keyspace: &KeyspaceRow) -> bool {
    splits_automatically(keyspace) || has_auto_leaders(keyspace)
}

/// As [`is_watched`], for the keyspace of a serving or retired shard.
pub(crate) fn is_shard_watched(map: &ClusterMap, shard: ShardId) -> bool {
    let Some((keyspace, _)) = map.extent_of(shard) else { return false };
    map.keyspaces.get(&keyspace).is_some_and(is_watched)
}

impl AutoSplitPolicy {
    /// Takes in one window, and decides what to change.
    pub(crate) fn step(&mut self, input: &PolicyInput<'_>) -> Decisions {
        let mut decisions = Decisions { switches: self.cpu_limit.step(input), ..Decisions::default() };
        split_by_size(input, &mut decisions);
        self.observe(input);
        // The requests of a node that did not answer are missing, or are served by other leaders than the map's.
        let mut replicas = input.map.serving_shards().flat_map(|row| &row.replicas);
        if replicas.any(|replica| !input.loads.contains_key(&replica.node)) {
            self.history = LoadHistory::default();
        }
        if self.history.is_full() {
            let mut balancer = LoadBalancer::new(self, input);
            balancer.move_leaders(&mut decisions);
            if decisions.moves.is_empty() {
                balancer.split_shards(&mut decisions);
            }
        }
        for (cause, request) in &decisions.splits {
            if *cause == SplitCause::Load {
                self.load_splits.push(LoadSplit { shard: request.shard, proposed_ms: input.now_ms });
            }
        }
        decisions
    }

    fn observe(&mut self, input: &PolicyInput<'_>) {
        self.history.push(input.map, input.loads);
        let mut placed = BTreeMap::new();
        for row in input.map.serving_shards() {
            if !is_shard_watched(input.map, row.shard) || input.map.keeps_leaders_together(row.keyspace) {
                continue;
            }
            if self.history.rate(row.keyspace, &row.range) >= input.placed_rate_min() {
                placed.insert(row.shard, input.now_ms);
            } else if let Some(busy_ms) = self.placed.get(&row.shard)
                && input.is_within(*busy_ms, PLACED_WINDOWS)
            {
                placed.insert(row.shard, *busy_ms);
            }
        }
        self.placed = placed;
        self.load_splits.retain(|split| input.is_within(split.proposed_ms, LOAD_SPLIT_WINDOWS));
    }

    /// The shards whose leaders the balancer's other rules must leave where they are. The children of one that has
    /// split since the last window are included.
    pub(crate) fn placed_shards(&self, map: &ClusterMap) -> BTreeSet<ShardId> {
        self.placed.keys().flat_map(|shard| map.serving_descendants(*shard)).map(|row| row.shard).collect()
    }
}

fn split_by_size(input: &PolicyInput<'_>, decisions: &mut Decisions) {
    for OversizedShard { shard, bytes, point } in input.oversized {
        let Some(keyspace) = auto_keyspace_of(input.map, *shard) else { continue };
        let limit = keyspace.options.layout.split_bytes_limit();
        let has_failed = input.map.operators.values().any(|row| {
            let is_its_split = row.shard == *shard && matches!(row.task, Task::Split { .. });
            is_its_split && row.state != OperatorState::Done && input.is_within(row.ended_ms, RETRY_WINDOWS)
        });
        if *bytes >= limit && !has_failed {
            let cause = format!("it holds more than {}", text::size(limit));
            decisions.split(input, *shard, point.clone(), SplitCause::Size, cause);
        }
    }
}

impl PolicyInput<'_> {
    /// Whether fewer than this many windows have passed since `time_ms`.
    fn is_within(&self, time_ms: u64, windows: u64) -> bool {
        self.now_ms.abs_diff(time_ms) < windows * self.config.window.as_millis() as u64
    }

    fn placed_rate_min(&self) -> f64 {
        PLACED_SHARE_MIN * self.config.requests_per_second as f64
    }
}

impl Decisions {
    /// Adds a split, unless too many are open or the planner would refuse it. Returns whether it did.
    fn split(&mut self, input: &PolicyInput<'_>, shard: ShardId, at: Bytes, kind: SplitCause, cause: String) -> bool {
        let open = input.map.operators.values().filter(|row| row.is_open() && row.origin == Origin::Split).count();
        let is_allowed = open + self.splits.len() < input.config.splits_max
            && self.splits.iter().all(|(_, request)| request.shard != shard)
            && check_split(input.map, shard, Some(&at), input.lost).is_ok();
        if is_allowed {
            self.splits.push((kind, SplitRequest { shard, at: Some(at), origin: Origin::Split, cause }));
        }
        is_allowed
    }
}
