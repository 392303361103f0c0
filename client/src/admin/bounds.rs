//! Bounded keyspaces: a limit in bytes with eviction, and a default time to live, through [`Admin`].

use super::{Change, keyspaces_stub};
use crate::{admin::Admin, error::ClientError, failure::Failure, kv::write::with_timeout, retry::RetryPolicy};
use kvorum_api::{EvictionPolicy, ShardId, proto};
use std::{collections::BTreeMap, time::Duration};

/// A change to a keyspace's bound. `None` keeps the current value, and zero removes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BoundOptions {
    /// As [`BoundSettings::max_bytes`].
    pub max_bytes: Option<u64>,
    /// As [`BoundSettings::default_ttl`].
    pub default_ttl: Option<Duration>,
    /// As [`BoundSettings::eviction`].
    pub eviction: Option<EvictionPolicy>,
}

impl BoundOptions {
    /// Sets the bound in bytes; 0 removes it.
    #[must_use]
    pub fn max_bytes(self, max_bytes: u64) -> Self {
        BoundOptions { max_bytes: Some(max_bytes), ..self }
    }

    /// Sets the default time to live; zero removes it.
    #[must_use]
    pub fn default_ttl(self, default_ttl: Duration) -> Self {
        BoundOptions { default_ttl: Some(default_ttl), ..self }
    }

    /// Sets the eviction policy. Any other than the default needs a bound.
    #[must_use]
    pub fn eviction(self, eviction: EvictionPolicy) -> Self {
        BoundOptions { eviction: Some(eviction), ..self }
    }

    pub(super) fn into_proto(self) -> proto::BoundOptions {
        // Rounded up, because zero would remove it.
        let millis = |time: Duration| u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        proto::BoundOptions {
            max_bytes: self.max_bytes,
            default_ttl_ms: self.default_ttl.map(millis),
            eviction: self.eviction.map(|policy| policy.to_string()),
        }
    }
}

/// A keyspace's bound and default time to live.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BoundSettings {
    /// The size of one copy, beyond which rows are evicted; 0 is no bound.
    pub max_bytes: u64,
    /// For strings that are written without one. Zero is none.
    pub default_ttl: Duration,
    /// Which rows are evicted. Removing the bound resets it.
    pub eviction: EvictionPolicy,
}

impl BoundSettings {
    fn read(settings: proto::BoundSettings) -> Self {
        BoundSettings {
            max_bytes: settings.max_bytes,
            default_ttl: Duration::from_millis(settings.default_ttl_ms),
            eviction: settings.eviction.and_then(|name| name.parse().ok()).unwrap_or_default(),
        }
    }

    /// Whether there is a bound or a default time to live.
    #[must_use]
    pub fn is_set(&self) -> bool {
        *self != BoundSettings::default()
    }

    /// The change that gives a keyspace these settings. It leaves out the default eviction policy.
    #[must_use]
    pub fn to_options(&self) -> BoundOptions {
        let options = BoundOptions::default().max_bytes(self.max_bytes).default_ttl(self.default_ttl);
        if self.eviction == EvictionPolicy::Safe { options } else { options.eviction(self.eviction) }
    }
}

/// What a bounded keyspace holds now. Without [`BoundSettings::max_bytes`] nothing is counted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BoundDescription {
    /// The keyspace's settings.
    pub settings: BoundSettings,
    /// The size of one copy.
    pub used_bytes: u64,
    /// The rows that were evicted since the bound was set.
    pub evictions: u64,
    /// The reads of a key that found it, on the nodes that answered, since each of them started.
    pub hits: u64,
    /// Those that did not.
    pub misses: u64,
    /// The shards that answered.
    pub shards: Vec<ShardBound>,
    /// The shards that did not, and that the other fields leave out.
    pub unreachable_shards: Vec<ShardId>,
}

/// One shard's part of a [`BoundDescription`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardBound {
    /// The shard.
    pub shard: ShardId,
    /// Its share of the bound.
    pub max_bytes: u64,
    /// What it holds.
    pub used_bytes: u64,
    /// The rows that it has evicted.
    pub evictions: u64,
    /// Whether `used_bytes` still lacks rows that are older than the bound. Until then it evicts nothing.
    pub is_counting: bool,
}

impl ShardBound {
    fn read(shard: proto::ShardBound) -> Self {
        ShardBound {
            shard: ShardId(shard.shard),
            max_bytes: shard.max_bytes,
            used_bytes: shard.used_bytes,
            evictions: shard.evictions,
            is_counting: shard.counting,
        }
    }
}

impl Admin {
    /// Changes the bound, eviction policy or default time to live of a CP keyspace, and waits for every shard.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
    /// use kvorum_client::admin::BoundOptions;
    ///
    /// client.admin().configure_bound("cache", BoundOptions::default().max_bytes(64 << 20)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Admin::alter_keyspace`]. It is refused in AP, in a keyspace with leases, and below 64 KiB for each shard.
    pub async fn configure_bound(&self, keyspace: &str, options: BoundOptions) -> Result<BoundSettings, ClientError> {
        let bound = Some(options.into_proto());
        let request = proto::ChangeKeyspaceRequest { name: keyspace.to_owned(), bound, ..Default::default() };
        let altered = self.send_keyspace_change(Change::Alter, request).await?;
        Ok(BoundSettings::read(altered.bound.unwrap_or_default()))
    }

    /// A keyspace's settings, size and evictions.
    ///
    /// # Errors
    /// No node responded, or the keyspace is unknown.
    pub async fn describe_bound(&self, keyspace: &str) -> Result<BoundDescription, ClientError> {
        let request = proto::DescribeBoundRequest { keyspace: keyspace.to_owned() };
        let send =
            async |channel, budget| keyspaces_stub(channel).describe_bound(with_timeout(request.clone(), budget)).await;
        let reply = self.call(RetryPolicy::Always, send).await.map_err(Failure::without_effect)?;
        Ok(BoundDescription {
            settings: BoundSettings::read(reply.settings.unwrap_or_default()),
            used_bytes: reply.used_bytes,
            evictions: reply.evictions,
            hits: reply.hits,
            misses: reply.misses,
            shards: reply.shards.into_iter().map(ShardBound::read).collect(),
            unreachable_shards: reply.unreachable_shards.into_iter().map(ShardId).collect(),
        })
    }

    /// Only the settings of [`Admin::describe_bound`].
    ///
    /// # Errors
    /// The same.
    pub async fn bound_settings(&self, keyspace: &str) -> Result<BoundSettings, ClientError> {
        Ok(self.describe_bound(keyspace).await?.settings)
    }

    /// The settings of the keyspaces that have any and that the caller may list, from the responding node's map.
    ///
    /// # Errors
    /// No node responded.
    pub async fn bounds(&self) -> Result<BTreeMap<String, BoundSettings>, ClientError> {
        let mut bounds = BTreeMap::new();
        for keyspace in self.keyspaces(&[]).await? {
            if let Some(settings) = keyspace.bound {
                bounds.insert(keyspace.name, BoundSettings::read(settings));
            }
        }
        Ok(bounds)
    }
}
