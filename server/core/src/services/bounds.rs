//! What the shards of bounded keyspaces hold: for a caller, for the metrics, and to divide the bound among ranges.
//!
//! The peer call, whose topic is [`Topic::BoundUsage`], reads the replicas' state in memory and wakes none:
//!
//! ```text
//!   request  │ 1 │ count (4) │ keyspace (4) …
//!   answer   │ 1 │ count (4) │ (shard │ index │ changed ms │ share │ used │ evictions (8 each) │ counting (1)) …
//! ```

use super::index::ask_holders;
use crate::frontend::{Frontend, keyspace_stats::Family};
use kvorum_api::{KeyspaceId, ShardId, Sharding, proto};
use kvorum_consensus::{
    Node,
    metadata::{ClusterMap, KeyspaceRow, METADATA_SHARD, MetadataCommand, ShardFill, divide},
    node::Topic,
    replicator::{Replicator as _, Role},
};
use kvorum_storage::{codec::field, cp_shard::ShardState, record};
use metrics::gauge;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;

const FORMAT: u8 = 1;

/// How often the bound of a keyspace with several ranges is divided again.
const DIVIDE_INTERVAL: Duration = Duration::from_secs(1);

/// How long the division waits for other nodes, and for the metadata group.
const DIVIDE_TIMEOUT: Duration = Duration::from_secs(2);

/// One replica's bound and what it holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardUsage {
    applied_index: u64,
    /// Of the settings that it has applied.
    pub changed_ms: u64,
    share: u64,
    used: u64,
    evictions: u64,
    is_counting: bool,
}

record!(ShardUsage { applied_index, changed_ms, share, used, evictions, is_counting });

type Usages = BTreeMap<ShardId, ShardUsage>;

impl ShardUsage {
    fn of(state: &ShardState) -> Self {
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

/// Starts to answer other nodes' requests for usage.
pub fn serve_usage(node: &Arc<Node>) {
    let weak = Arc::downgrade(node);
    node.server_calls().serve(Topic::BoundUsage, move |request| {
        let keyspaces: BTreeSet<KeyspaceId> = field::decode("bound usage request", request, FORMAT).unwrap_or_default();
        let usages = weak.upgrade().map(|node| local_usage(&node, &keyspaces)).unwrap_or_default();
        field::encode(FORMAT, &usages)
    });
}

fn local_usage(node: &Node, keyspaces: &BTreeSet<KeyspaceId>) -> Usages {
    let mut usages = Usages::new();
    for replica in node.replicas().all() {
        let spec = replica.shard().spec();
        if keyspaces.contains(&spec.keyspace) {
            usages.insert(spec.shard, ShardUsage::of(&replica.shard().state()));
        }
    }
    usages
}

/// For each shard of these keyspaces, the furthest replica of those that answer within `timeout`.
pub async fn cluster_usage(frontend: &Frontend, keyspaces: &BTreeSet<KeyspaceId>, timeout: Duration) -> Usages {
    let node = &frontend.node;
    let answers = ask_holders(node, frontend.id, Topic::BoundUsage, keyspaces, timeout).await;
    let mut furthest = local_usage(node, keyspaces);
    for answer in answers.into_values() {
        let usages: Usages = field::decode("bound usage", answer, FORMAT).unwrap_or_default();
        for (shard, usage) in usages {
            let known = furthest.entry(shard).or_insert(usage);
            if usage.applied_index > known.applied_index {
                *known = usage;
            }
        }
    }
    furthest
}

#[must_use]
pub fn settings(row: &KeyspaceRow) -> proto::BoundSettings {
    proto::BoundSettings { max_bytes: row.options.bound.bytes_max, default_ttl_ms: row.options.bound.default_ttl_ms }
}

/// The keyspace's settings and, if it has a bound, what its shards hold.
pub async fn describe(frontend: &Frontend, row: &KeyspaceRow, timeout: Duration) -> proto::BoundDescription {
    let mut description = proto::BoundDescription { settings: Some(settings(row)), ..Default::default() };
    if row.options.bound.bytes_max == 0 {
        return description;
    }
    let usages = cluster_usage(frontend, &BTreeSet::from([row.id]), timeout).await;
    let map = frontend.node.map();
    for shard in map.shards_of(row.id) {
        let Some(usage) = usages.get(&shard.shard) else {
            description.unreachable_shards.push(shard.shard.0);
            continue;
        };
        description.used_bytes += usage.used;
        description.evictions += usage.evictions;
        description.shards.push(proto::ShardBound {
            shard: shard.shard.0,
            max_bytes: usage.share,
            used_bytes: usage.used,
            evictions: usage.evictions,
            // A shard that lacks the bound has not begun to count.
            counting: usage.is_counting || usage.share == 0,
        });
    }
    description
}

/// While this node leads the metadata group, moves room to the ranges that need it.
pub async fn divide_bounds(frontend: Arc<Frontend>) {
    let node = &frontend.node;
    loop {
        sleep(DIVIDE_INTERVAL).await;
        let map = node.map();
        let rows: Vec<&KeyspaceRow> = map.keyspaces.values().filter(|row| has_moving_shares(&map, row)).collect();
        if rows.is_empty() || node.replica(METADATA_SHARD).is_none_or(|replica| replica.status().role != Role::Leader) {
            continue;
        }
        let keyspaces = rows.iter().map(|row| row.id).collect();
        let usages = cluster_usage(&frontend, &keyspaces, DIVIDE_TIMEOUT).await;
        for row in rows {
            if let Some(command) = new_shares(&map, row, &usages)
                && let Err(error) = Box::pin(node.change_metadata(command, DIVIDE_TIMEOUT)).await
            {
                tracing::debug!(keyspace = %row.name, %error, "could not divide the bound again");
            }
        }
    }
}

fn has_moving_shares(map: &ClusterMap, row: &KeyspaceRow) -> bool {
    let is_bounded = row.options.bound.bytes_max > 0 && !row.is_dropped();
    is_bounded && row.sharding == Sharding::Range && map.shards_of(row.id).len() > 1
}

/// `None` also while a shard is silent, lacks the last change or is counting.
fn new_shares(map: &ClusterMap, row: &KeyspaceRow, usages: &Usages) -> Option<MetadataCommand> {
    let bound = row.options.bound;
    let shards: Vec<ShardId> = map.shards_of(row.id).iter().map(|row| row.shard).collect();
    let mut fills = Vec::with_capacity(shards.len());
    for shard in &shards {
        let usage = usages.get(shard).filter(|usage| usage.changed_ms == bound.changed_ms && !usage.is_counting)?;
        fills.push(ShardFill { share: usage.share, used: usage.used });
    }
    let shares = divide(bound.bytes_max, row.limits.value_bytes_max as u64, &fills)?;
    let shares = shards.into_iter().zip(shares).collect();
    Some(MetadataCommand::ShareBound { keyspace: row.id, changed_ms: bound.changed_ms, shares })
}

/// Sets the gauges of pages, and renders the series of this node's bounded replicas, which go with their keyspace.
#[must_use]
pub fn render_metrics(node: &Node) -> String {
    let mut shares = Family::new("kv_keyspace_max_bytes", "gauge");
    let mut used = Family::new("kv_keyspace_used_bytes", "gauge");
    let mut evictions = Family::new("kv_keyspace_evictions_total", "counter");
    let mut pages = 0;
    let mut marks = 0;
    let map = node.map();
    for replica in node.replicas().all() {
        let state = replica.shard().state();
        // A shard that was split keeps its last settings, but its children have the share.
        if state.sealed.is_some() {
            continue;
        }
        pages += state.pages.pages;
        marks += state.pages.marks;
        let usage = ShardUsage::of(&state);
        let row = map.keyspaces.get(&replica.shard().spec().keyspace);
        if let Some(row) = row.filter(|row| usage.share > 0 && !row.is_dropped()) {
            let labels = format!("keyspace=\"{}\",shard=\"{}\"", row.name, replica.shard_id());
            shares.add("", &labels, usage.share);
            used.add("", &labels, usage.used);
            evictions.add("", &labels, usage.evictions);
        }
    }
    gauge!("kv_storage_collection_pages").set(pages as f64);
    gauge!("kv_storage_collection_pending_sweeps").set(marks as f64);
    [shares, used, evictions].map(|family| family.text).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::golden::golden;

    #[test]
    fn usage_golden_bytes() {
        let usage = ShardUsage { applied_index: 2, changed_ms: 3, share: 4, used: 5, evictions: 6, is_counting: true };
        let answer = Usages::from([(ShardId(1), usage)]);
        assert_eq!(field::encode(FORMAT, &answer), golden("1 u32:1 u64:1 u64:2 u64:3 u64:4 u64:5 u64:6 1"));
    }
}
