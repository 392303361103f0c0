//! Keyspace options (such as the columnar mirror), row cache statistics and the lag of zones, through [`Admin`].

use super::{keyspaces_stub, status::broadcast};
use crate::{admin::Admin, error::ClientError, failure::Failure, kv::write::with_timeout, retry::RetryPolicy};
use kvorum_api::{KeyspaceOptions, NodeId, RowCachePolicy, proto};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The row cache of one node, since that node started.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RowCacheStats {
    /// The node.
    pub node: NodeId,
    /// The size of its cache.
    pub bytes_max: u64,
    /// By keyspace name.
    pub keyspaces: Vec<KeyspaceRowCache>,
}

/// One keyspace's share of a node's row cache.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KeyspaceRowCache {
    /// Its name.
    pub keyspace: String,
    /// The policy in force on the node.
    pub policy: RowCachePolicy,
    /// Rows and negative entries.
    pub entries: u64,
    /// Their bytes, with overhead.
    pub bytes: u64,
    /// Reads answered with a cached row.
    pub hits: u64,
    /// Reads answered with a cached absence.
    pub negative_hits: u64,
    /// Reads answered by the write buffer.
    pub buffer_hits: u64,
    /// Reads that reached the storage engine.
    pub misses: u64,
}

impl KeyspaceRowCache {
    fn read(stats: proto::KeyspaceRowCache) -> Self {
        let proto::KeyspaceRowCache { keyspace, policy, entries, bytes, hits, negative_hits, buffer_hits, misses } =
            stats;
        let policy = RowCachePolicy::parse(&policy).unwrap_or_default();
        KeyspaceRowCache { keyspace, policy, entries, bytes, hits, negative_hits, buffer_hits, misses }
    }
}

impl Admin {
    /// The options of every keyspace, by name.
    ///
    /// # Errors
    /// No node answered.
    pub async fn keyspace_options(&self) -> Result<BTreeMap<String, KeyspaceOptions>, ClientError> {
        let send = async |channel, budget| {
            keyspaces_stub(channel).list_options(with_timeout(proto::ListOptionsRequest {}, budget)).await
        };
        let reply = self.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?;
        Ok(reply.keyspaces.into_iter().map(|(name, options)| (name, KeyspaceOptions::from(&options))).collect())
    }

    /// For each zone, the age of the oldest AP write that one of its replicas is not known to have. Only the writes on
    /// the nodes that answer count.
    pub async fn zone_lag(&self) -> BTreeMap<String, Duration> {
        let send = async |channel, budget| {
            keyspaces_stub(channel).zone_lag(with_timeout(proto::ZoneLagRequest {}, budget)).await
        };
        let mut lags: BTreeMap<String, Duration> = BTreeMap::new();
        for (_, answer) in broadcast(self.inner(), self.timeout(), send).await {
            for (zone, lag_ms) in answer.unwrap_or_default().lag_ms {
                let longest = lags.entry(zone).or_default();
                *longest = Duration::from_millis(lag_ms).max(*longest);
            }
        }
        lags
    }

    /// The row cache of every node, queried concurrently. An unreachable node is in the list with its failure.
    pub async fn row_cache_stats(&self) -> Vec<Result<RowCacheStats, Failure>> {
        let send = async |channel, budget| {
            keyspaces_stub(channel).row_cache_stats(with_timeout(proto::RowCacheStatsRequest {}, budget)).await
        };
        let answers = broadcast(self.inner(), self.timeout(), send).await;
        let mut seen = BTreeSet::new();
        let mut stats = Vec::new();
        for (_, answer) in answers {
            match answer {
                // One node may be known under two addresses.
                Ok(reply) if seen.contains(&reply.node) => {}
                Ok(reply) => {
                    seen.insert(reply.node);
                    let keyspaces = reply.keyspaces.into_iter().map(KeyspaceRowCache::read).collect();
                    stats.push(Ok(RowCacheStats { node: NodeId(reply.node), bytes_max: reply.bytes_max, keyspaces }));
                }
                Err(failure) => stats.push(Err(failure.without_effect())),
            }
        }
        stats
    }
}
