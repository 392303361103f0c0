//! What the shards of bounded keyspaces hold: for a caller, and for the metrics.
//!
//! The peer call, whose topic is [`Topic::BoundUsage`], reads the replicas' state in memory and wakes none:
//!
//! ```text
//!   request  │ 1 │ count (4) │ keyspace (4) …
//!   answer   │ 1 │ count (4) │ (shard │ index │ changed ms │ share │ used │ evictions (8 each) │ counting (1)) …
//! ```
//!
//! Hits and misses are counted where clients connect, so [`Topic::BoundLookups`] asks every node:
//!
//! ```text
//!   request  │ 1 │ keyspace (4)
//!   answer   │ 1 │ hits (8) │ misses (8)
//! ```

use super::index::ask_holders;
use crate::frontend::{
    Frontend,
    keyspace_stats::{Family, Lookups},
};
use futures::future::{join, join_all};
use kvorum_api::{EvictionPolicy, KeyspaceId, ShardId, proto};
use kvorum_consensus::{
    Node,
    metadata::KeyspaceRow,
    node::{ShardUsage, Topic},
};
use kvorum_storage::codec::field;
use metrics::gauge;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const FORMAT: u8 = 1;

type Usages = BTreeMap<ShardId, ShardUsage>;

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

/// Starts to answer other nodes' requests for hits and misses.
pub fn serve_lookups(frontend: &Arc<Frontend>) {
    let weak = Arc::downgrade(frontend);
    frontend.node.server_calls().serve(Topic::BoundLookups, move |request| {
        let keyspace: Option<KeyspaceId> = field::decode("lookups request", request, FORMAT).ok();
        let lookups = weak.upgrade().zip(keyspace).map(|(frontend, keyspace)| local_lookups(&frontend, keyspace));
        field::encode(FORMAT, &lookups.unwrap_or_default())
    });
}

fn local_lookups(frontend: &Frontend, keyspace: KeyspaceId) -> Lookups {
    let table = frontend.router.table();
    table.keyspaces().find(|it| it.row.id == keyspace).map(|it| it.stats.lookups()).unwrap_or_default()
}

/// The sum over the nodes that answer within `timeout`.
async fn cluster_lookups(frontend: &Frontend, keyspace: KeyspaceId, timeout: Duration) -> Lookups {
    let node = &frontend.node;
    let map = node.map();
    let mut sum = local_lookups(frontend, keyspace);
    let request = field::encode(FORMAT, &keyspace);
    let mut calls = Vec::new();
    for other in map.nodes.keys() {
        if *other != frontend.id && !node.liveness().is_lost(*other) {
            calls.push(node.server_calls().call(*other, Topic::BoundLookups, &request, timeout));
        }
    }
    for answer in join_all(calls).await.into_iter().flatten() {
        let lookups: Lookups = field::decode("lookups", answer, FORMAT).unwrap_or_default();
        sum.hits += lookups.hits;
        sum.misses += lookups.misses;
    }
    sum
}

#[must_use]
pub fn settings(row: &KeyspaceRow) -> proto::BoundSettings {
    let bound = row.options.bound;
    let eviction = if bound.eviction == EvictionPolicy::Safe { None } else { Some(bound.eviction.to_string()) };
    proto::BoundSettings { max_bytes: bound.bytes_max, default_ttl_ms: bound.default_ttl_ms, eviction }
}

/// The keyspace's settings and, if it has a bound, what its shards hold.
pub async fn describe(frontend: &Frontend, row: &KeyspaceRow, timeout: Duration) -> proto::BoundDescription {
    let mut description = proto::BoundDescription { settings: Some(settings(row)), ..Default::default() };
    if row.options.bound.bytes_max == 0 {
        return description;
    }
    let keyspaces = BTreeSet::from([row.id]);
    let answers = join(cluster_usage(frontend, &keyspaces, timeout), cluster_lookups(frontend, row.id, timeout));
    let (usages, lookups) = Box::pin(answers).await;
    description.hits = lookups.hits;
    description.misses = lookups.misses;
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
        if let Some(row) = row.filter(|row| usage.share > 0 && !row.is_dropped() && !row.is_conversion_target()) {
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
        assert_eq!(field::encode(FORMAT, &Lookups { hits: 2, misses: 3 }), golden("1 u64:2 u64:3"));
    }
}
