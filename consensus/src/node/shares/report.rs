//! Collects what the shards of some keyspaces use of their shares, from the replicas' state in memory.

use crate::{
    metadata::ClusterMap,
    node::{Node, Topic},
    shared::demand::Limit,
};
use bytes::Bytes;
use futures::future::join_all;
use kvorum_api::{KeyspaceId, NodeId, ShardId};
use kvorum_storage::{
    codec::field,
    cp_shard::{ShardState, fill::ShardFill},
    record,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const FORMAT: u8 = 1;

const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// One replica's bound and what it holds, in an answer to [`Topic::BoundUsage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardUsage {
    pub applied_index: u64,
    /// Of the settings that it has applied.
    pub changed_ms: u64,
    pub share: u64,
    pub used: u64,
    pub evictions: u64,
    pub is_counting: bool,
}

record!(ShardUsage { applied_index, changed_ms, share, used, evictions, is_counting });

impl ShardUsage {
    #[must_use]
    pub fn of(state: &ShardState) -> Self {
        let bounds = state.settings.as_ref().map(|settings| settings.bounds).unwrap_or_default();
        let usage = state.usage.as_deref();
        ShardUsage {
            applied_index: state.applied.position.map_or(0, |position| position.index),
            changed_ms: bounds.changed_ms,
            share: bounds.bytes_max,
            used: usage.map_or(0, |usage| usage.bytes),
            evictions: usage.map_or(0, |usage| usage.evicted_rows),
            is_counting: usage.is_some_and(|usage| usage.is_counting()),
        }
    }
}

/// One replica in an answer to [`Topic::ShareUsage`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    applied_index: u64,
    bound: ShardFill,
    history: ShardFill,
    /// When a walk measured the ages of `bound`; 0 if none did.
    measured_ms: u64,
}

record!(Report { applied_index, bound, history, measured_ms });

pub(super) type Reports = BTreeMap<ShardId, Report>;

impl Report {
    pub(super) fn fill(&self, limit: Limit) -> ShardFill {
        match limit {
            Limit::Bound => self.bound,
            Limit::History => self.history,
        }
    }

    /// Keeps the state of the furthest replica, the requests of any, and the latest measurement, which only a leader
    /// makes.
    fn merge(&mut self, mut other: Report) {
        if other.applied_index > self.applied_index {
            std::mem::swap(self, &mut other);
        }
        if other.measured_ms > self.measured_ms && self.bound.ages.is_some() && other.bound.ages.is_some() {
            self.bound.ages = other.bound.ages;
            self.measured_ms = other.measured_ms;
        }
        self.bound.wanted = self.bound.wanted.max(other.bound.wanted);
        self.history.wanted = self.history.wanted.max(other.history.wanted);
    }
}

/// Starts to answer other nodes.
pub(in crate::node) fn serve(node: &Arc<Node>) {
    let weak = Arc::downgrade(node);
    node.server_calls.serve(Topic::ShareUsage, move |request| {
        let keyspaces: BTreeSet<KeyspaceId> = field::decode("share usage request", request, FORMAT).unwrap_or_default();
        let reports = weak.upgrade().map(|node| local_reports(&node, &keyspaces)).unwrap_or_default();
        field::encode(FORMAT, &reports)
    });
}

/// Also prompts the replicas that lack their latest shares, since the division waits for them, and has the leaders
/// measure their rows for a later report.
fn local_reports(node: &Node, keyspaces: &BTreeSet<KeyspaceId>) -> Reports {
    let demands = node.context.demands.current();
    let mut reports = Reports::new();
    for replica in node.replicas.all() {
        let shard = replica.shard();
        if !keyspaces.contains(&shard.spec().keyspace) {
            continue;
        }
        let wanted = |limit: Limit| demands.get(&(replica.shard_id(), limit)).map_or(0, |demand| demand.bytes.max(1));
        let bound = ShardFill { wanted: wanted(Limit::Bound), ..shard.bound_fill() };
        let history = ShardFill { wanted: wanted(Limit::History), ..shard.history_fill() };
        let state = shard.state();
        if state.sealed.is_some() || state.settings.is_none() {
            continue;
        }
        let assignment = replica.assignment();
        let desired = &assignment.config.settings;
        if bound.changed_ms < desired.bounds.changed_ms || history.changed_ms < desired.history.changed_ms {
            node.context.demands.settings_work.notify_one();
            // Otherwise only its last leader would wake it, and that node may be down.
            if replica.is_hibernated() {
                replica.wake_group();
            }
        }
        let applied_index = state.applied.position.map_or(0, |position| position.index);
        reports.insert(
            replica.shard_id(),
            Report { applied_index, bound, history, measured_ms: shard.ages_measured_ms() },
        );
        if let Some(group) = replica.group().filter(|_| shard.evicts_by_use()) {
            group.writes.evictor.request_measurement();
        }
    }
    reports
}

/// A report for each shard that has a replica which answers.
pub(super) async fn collect(node: &Node, map: &ClusterMap, keyspaces: &BTreeSet<KeyspaceId>) -> Reports {
    let request = field::encode(FORMAT, keyspaces);
    let mut calls = Vec::new();
    for other in other_holders(node, map, keyspaces) {
        calls.push(node.server_calls.call(other, Topic::ShareUsage, &request, REPORT_TIMEOUT));
    }
    let answers = join_all(calls).await;
    let mut reports = local_reports(node, keyspaces);
    for answer in answers.into_iter().flatten() {
        for (shard, report) in decode(answer) {
            reports.entry(shard).or_insert(report).merge(report);
        }
    }
    reports
}

fn other_holders(node: &Node, map: &ClusterMap, keyspaces: &BTreeSet<KeyspaceId>) -> BTreeSet<NodeId> {
    let shards = map.serving_shards().filter(|row| keyspaces.contains(&row.keyspace));
    let mut holders: BTreeSet<NodeId> = shards.flat_map(|row| &row.replicas).map(|replica| replica.node).collect();
    holders.retain(|other| *other != node.context.me() && !node.context.liveness.is_lost(*other));
    holders
}

fn decode(answer: Bytes) -> Reports {
    field::decode::<Reports, _>("share usage", answer, FORMAT).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::{cp_shard::fill::AgeRange, golden::golden};

    #[test]
    fn report_golden_bytes() {
        let ages = Some(AgeRange { oldest_ms: 7, newest_ms: 8 });
        let bound = ShardFill { changed_ms: 3, share: 4, used: 5, wanted: 6, is_counting: true, ages };
        let reports = Reports::from([(
            ShardId(1),
            Report { applied_index: 2, bound, history: ShardFill::default(), measured_ms: 9 },
        )]);
        let bytes =
            golden("1 u32:1 u64:1 u64:2 u64:3 u64:4 u64:5 u64:6 1 1 u64:7 u64:8 u64:0 u64:0 u64:0 u64:0 0 0 u64:9");
        assert_eq!(field::encode(FORMAT, &reports), bytes);
        assert_eq!(decode(bytes), reports);
    }
}
