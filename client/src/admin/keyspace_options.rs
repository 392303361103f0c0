//! Keyspace options (such as the columnar mirror), row cache statistics and the lag of zones, through [`Admin`].

use super::{Change, keyspaces_stub, status::broadcast};
use crate::{
    admin::{Admin, KeyspaceDescription, KeyspaceSettings, KeyspaceSpec, PlacementOptions},
    error::ClientError,
    failure::Failure,
    kv::write::with_timeout,
    retry::RetryPolicy,
};
use kvorum_api::{NodeId, RowCachePolicy, WriteOrder, proto};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Options of a keyspace. In a request, `None` keeps the default (create) or the current value (alter).
///
/// ```no_run
/// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
/// use kvorum_client::admin::{KeyspaceOptions, KeyspaceSpec, RowCachePolicy};
///
/// let options = KeyspaceOptions::default().columnar(true).row_cache(RowCachePolicy::WriteAround);
/// client.admin().create_keyspace_with("events", KeyspaceSpec::default(), options).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyspaceOptions {
    /// Whether each replica keeps a columnar mirror for queries.
    pub columnar: Option<bool>,
    /// The mirror's columns; empty = inferred.
    pub schema: Option<String>,
    /// How the servers' row cache treats the keyspace.
    pub row_cache: Option<RowCachePolicy>,
    /// What orders the writes. Only an AP keyspace that merges by `lww` has this.
    pub write_order: Option<WriteOrder>,
    /// Whether it refuses writes. This and the following are listed only while they are in use.
    pub read_only: Option<bool>,
    /// The replicas of each zone, as in `eu=3,us=3` (AP). Only a conversion changes them.
    pub zone_replicas: Option<String>,
    /// Whether it refuses leases and locks that would store a pinned key outside its region.
    pub strict_regions: Option<bool>,
    /// Whether it has one replica only until the cluster has three nodes. In a request, `true` sets the count aside.
    pub default_replicas: Option<bool>,
}

impl KeyspaceOptions {
    /// Switches the columnar mirror on or off.
    #[must_use]
    pub fn columnar(self, columnar: bool) -> Self {
        KeyspaceOptions { columnar: Some(columnar), ..self }
    }

    /// Declares the mirror's columns.
    #[must_use]
    pub fn schema(self, schema: impl Into<String>) -> Self {
        KeyspaceOptions { schema: Some(schema.into()), ..self }
    }

    /// Sets the row cache policy.
    #[must_use]
    pub fn row_cache(self, policy: RowCachePolicy) -> Self {
        KeyspaceOptions { row_cache: Some(policy), ..self }
    }

    /// Sets what orders the writes.
    #[must_use]
    pub fn write_order(self, order: WriteOrder) -> Self {
        KeyspaceOptions { write_order: Some(order), ..self }
    }

    /// Refuses or allows writes.
    #[must_use]
    pub fn read_only(self, is_read_only: bool) -> Self {
        KeyspaceOptions { read_only: Some(is_read_only), ..self }
    }

    /// Sets the replicas of each zone, as in `eu=3,us=3`.
    #[must_use]
    pub fn zone_replicas(self, counts: impl Into<String>) -> Self {
        KeyspaceOptions { zone_replicas: Some(counts.into()), ..self }
    }

    /// Refuses or allows leases and locks that would store a pinned key outside its region.
    #[must_use]
    pub fn strict_regions(self, is_strict: bool) -> Self {
        KeyspaceOptions { strict_regions: Some(is_strict), ..self }
    }

    pub(super) fn into_proto(self) -> proto::KeyspaceOptions {
        let row_cache = self.row_cache.map(|policy| policy.to_string());
        let write_order = self.write_order.map(|order| order.to_string());
        let KeyspaceOptions { columnar, schema, read_only, zone_replicas, strict_regions, default_replicas, .. } = self;
        proto::KeyspaceOptions {
            columnar,
            schema,
            row_cache,
            write_order,
            read_only,
            zone_replicas,
            strict_regions,
            default_replicas,
        }
    }
}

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
    /// As [`Admin::create_keyspace`], with options.
    ///
    /// # Errors
    /// As [`Admin::create_keyspace`].
    pub async fn create_keyspace_with(
        &self,
        name: &str,
        spec: KeyspaceSpec,
        options: KeyspaceOptions,
    ) -> Result<KeyspaceDescription, ClientError> {
        self.change_keyspace(Change::Create, name, KeyspaceSettings::from(spec).options(options)).await
    }

    /// As [`Admin::alter_keyspace`], with options.
    ///
    /// # Errors
    /// As [`Admin::create_keyspace_with`].
    pub async fn alter_keyspace_with(
        &self,
        name: &str,
        spec: KeyspaceSpec,
        options: KeyspaceOptions,
    ) -> Result<KeyspaceDescription, ClientError> {
        self.alter_keyspace_placed(name, spec, options, PlacementOptions::default()).await
    }

    /// The options of every keyspace, by name.
    ///
    /// # Errors
    /// No node answered.
    pub async fn keyspace_options(&self) -> Result<BTreeMap<String, KeyspaceOptions>, ClientError> {
        let send = async |channel, budget| {
            keyspaces_stub(channel).list_options(with_timeout(proto::ListOptionsRequest {}, budget)).await
        };
        let reply = self.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?;
        let read = |(name, options): (String, proto::KeyspaceOptions)| {
            let row_cache = options.row_cache.as_deref().and_then(RowCachePolicy::parse);
            let write_order = options.write_order.as_deref().and_then(WriteOrder::parse);
            let proto::KeyspaceOptions {
                columnar,
                schema,
                read_only,
                zone_replicas,
                strict_regions,
                default_replicas,
                ..
            } = options;
            (
                name,
                KeyspaceOptions {
                    columnar,
                    schema,
                    row_cache,
                    write_order,
                    read_only,
                    zone_replicas,
                    strict_regions,
                    default_replicas,
                },
            )
        };
        Ok(reply.keyspaces.into_iter().map(read).collect())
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
