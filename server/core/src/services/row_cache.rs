//! Applies each keyspace's row cache policy, and reports the cache's statistics and metrics.

use crate::frontend::router::RoutingTable;
use kvorum_api::{RowCachePolicy, proto};
use kvorum_consensus::metadata::{ClusterMap, KeyspaceRow};
use kvorum_storage::{Blocking, Engine, engine::ReadSource};
use metrics::gauge;
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::watch;

/// Keeps the policies as the newest cluster map has them.
pub async fn follow_policies(engine: Arc<dyn Engine>, blocking: Blocking, mut maps: watch::Receiver<Arc<ClusterMap>>) {
    loop {
        let policies: BTreeMap<_, _> =
            maps.borrow_and_update().keyspaces.values().map(|row| (row.id, policy_of(row))).collect();
        let engine = engine.clone();
        // Switching a keyspace off visits every entry.
        let apply = move || {
            if let Some(cache) = engine.row_cache() {
                cache.set_policies(&policies);
            }
        };
        blocking.run(apply).await;
        if maps.changed().await.is_err() {
            return;
        }
    }
}

/// The rows of a restore would push out those that clients read.
fn policy_of(row: &KeyspaceRow) -> RowCachePolicy {
    if row.options.is_restoring { RowCachePolicy::Off } else { row.options.row_cache }
}

/// The statistics of every keyspace. Visits every entry, so it belongs on a blocking thread.
pub fn stats(engine: &dyn Engine, table: &RoutingTable) -> proto::RowCacheStatsReply {
    let Some(cache) = engine.row_cache() else { return proto::RowCacheStatsReply::default() };
    let usages = cache.usage_by_keyspace();
    let keyspaces = table.keyspaces().map(|keyspace| {
        let row = &keyspace.row;
        let state = cache.keyspace(row.id);
        let usage = usages.get(&row.id).copied().unwrap_or_default();
        proto::KeyspaceRowCache {
            keyspace: row.name.clone(),
            policy: state.policy().to_string(),
            entries: usage.entries,
            bytes: usage.bytes,
            hits: state.reads(ReadSource::Cache),
            negative_hits: state.reads(ReadSource::NegativeEntry),
            buffer_hits: state.reads(ReadSource::WriteBuffer),
            misses: state.reads(ReadSource::Engine),
        }
    });
    proto::RowCacheStatsReply { node: 0, bytes_max: cache.bytes_max(), keyspaces: keyspaces.collect() }
}

/// Updates the row cache's metrics.
pub fn record_metrics(engine: &dyn Engine) {
    let Some(cache) = engine.row_cache() else { return };
    gauge!("kv_storage_row_cache_bytes").set(cache.usage().bytes as f64);
    gauge!("kv_storage_row_cache_entries").set(cache.usage().entries as f64);
}
