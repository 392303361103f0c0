//! Derives a shard's desired settings, which its leader proposes, from the cluster map.

use crate::metadata::{ClusterVersion, KeyspaceRow, ShardRow};
use kvorum_api::limits;
use kvorum_storage::command::Settings;

/// The desired settings of a shard.
#[must_use]
pub fn settings_of(keyspace: &KeyspaceRow, shard: &ShardRow, feature_version: ClusterVersion) -> Settings {
    Settings {
        feature_version: feature_version.0,
        images: keyspace.images,
        request_window_ms: limits::REQUEST_ID_AGE_MS_MAX,
        request_outcomes_max: limits::REQUEST_OUTCOMES_MAX,
        range: shard.range.clone(),
        epoch: shard.epoch,
        has_leases: keyspace.has_leases,
    }
}
