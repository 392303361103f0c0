//! A keyspace's bound, eviction policy and default time to live.

use super::{ClusterMap, ClusterVersion, KeyspaceRow, plan::keyspace_spec::invalid};
use kvorum_api::{AdminError, EvictionPolicy, Feature, Mode, bound};
use kvorum_storage::{
    bounds::{BoundSettings, EvictionRule},
    record,
};

/// The limit in bytes of a CP keyspace, and the default time to live of any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BoundOptions {
    /// For one copy of all its shards; 0 = none.
    pub bytes_max: u64,
    /// 0 = not set.
    pub default_ttl_ms: u64,
    /// When it or the shares last changed, in Unix milliseconds. It only grows, so that a shard can tell a leader's
    /// outdated map.
    pub changed_ms: u64,
    /// Any other than the default needs `bytes_max`, and is encoded apart.
    pub eviction: EvictionPolicy,
}

record!(BoundOptions { bytes_max, default_ttl_ms, changed_ms } skip { eviction: EvictionPolicy::Safe });

impl BoundOptions {
    /// Whether the keyspace has a bound or a default time to live.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.bytes_max > 0 || self.default_ttl_ms > 0
    }

    /// One shard's settings. A keyspace that was never configured leaves them as before version 5.
    pub(super) fn shard_settings(&self, share: u64, version: ClusterVersion) -> BoundSettings {
        let eviction = if share == 0 { EvictionRule::default() } else { EvictionRule::of(self.eviction, version.0) };
        BoundSettings { bytes_max: share, default_ttl_ms: self.default_ttl_ms, changed_ms: self.changed_ms, eviction }
    }

    /// These options after a change. `None` keeps a value.
    #[must_use]
    pub fn with(self, bytes_max: Option<u64>, default_ttl_ms: Option<u64>) -> Self {
        BoundOptions {
            bytes_max: bytes_max.unwrap_or(self.bytes_max),
            default_ttl_ms: default_ttl_ms.unwrap_or(self.default_ttl_ms),
            eviction: if bytes_max == Some(0) { EvictionPolicy::Safe } else { self.eviction },
            ..self
        }
    }
}

/// Checks that a keyspace can have these options.
///
/// # Errors
/// The mode does not allow one, or a value is out of range.
pub fn check_bound(map: &ClusterMap, row: &KeyspaceRow, options: BoundOptions) -> Result<(), AdminError> {
    if row.mode == Mode::Ap && options.bytes_max > 0 {
        return Err(invalid("max_bytes", bound::NEEDS_CP));
    }
    if row.mode == Mode::Ap && options.default_ttl_ms > 0 {
        Feature::ApDefaultTtl.require(map.feature_version.0).map_err(|refusal| refusal.invalid("default_ttl"))?;
    }
    if let Some(problem) = bound::size_problem(options.bytes_max, map.shard_count(row.id)) {
        return Err(invalid("max_bytes", problem));
    }
    match bound::ttl_problem(options.default_ttl_ms) {
        Some(problem) => Err(invalid("default_ttl", problem)),
        None => Ok(()),
    }
}
