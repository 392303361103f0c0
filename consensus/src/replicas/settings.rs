//! Keeps the replicated settings of a shard equal to those in the cluster map.

use super::CpReplica;
use crate::{cp::fence::announce_commit, metadata::ShardStage};
use kvorum_api::feature::FEATURE_VERSION_MIN;
use kvorum_storage::command::Settings;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

/// Remembers that a replica has applied the settings of its assignment, so that idle replicas need no comparison.
#[derive(Default)]
pub(super) struct SettingsSync {
    is_applied: AtomicBool,
}

impl SettingsSync {
    /// Called when the assignment changes.
    pub(super) fn invalidate(&self) {
        self.is_applied.store(false, Ordering::Release);
    }

    pub(super) fn may_differ(&self) -> bool {
        !self.is_applied.load(Ordering::Acquire)
    }

    /// The map's settings, if they differ from the applied ones.
    pub(super) fn to_propose(&self, replica: &CpReplica) -> Option<Settings> {
        let assignment = replica.assignment();
        // The keyspace's limits are shared among the shards that serve.
        if matches!(assignment.stage, ShardStage::Pending | ShardStage::Retired) || replica.shard.sealed().is_some() {
            return None;
        }
        let changed = replica.shard.state().settings.and_then(|it| changed_settings(&it, &assignment.config.settings));
        if changed.is_none() && replica.shard.state().settings.is_some() {
            self.is_applied.store(true, Ordering::Release);
            // The map may have changed meanwhile.
            if !Arc::ptr_eq(&assignment, &replica.assignment()) {
                self.invalidate();
            }
        }
        changed
    }

    /// On the leader, proposes the map's settings if they differ from the applied ones.
    pub(super) async fn propose(&self, replica: &CpReplica) {
        let Some((_permit, group)) = replica.gate.try_enter().zip(replica.group()) else { return };
        if group.core.is_leading()
            && let Some(desired) = self.to_propose(replica)
        {
            let raises_fence = desired.fence > replica.shard.fence();
            if let Err(error) = group.writes.configure(desired).await {
                tracing::debug!(shard = %replica.shard_id(), %error, "could not propose the desired settings");
            } else if raises_fence {
                announce_commit(&group).await;
            }
        }
    }
}

/// The settings to log, if any. An older map must not roll back the feature version, history, bound or fence.
fn changed_settings(applied: &Settings, desired: &Settings) -> Option<Settings> {
    let mut desired = desired.clone();
    desired.fence = desired.fence.max(applied.fence);
    if desired.history.changed_ms < applied.history.changed_ms {
        desired.history = applied.history;
    }
    if desired.bounds.changed_ms < applied.bounds.changed_ms {
        desired.bounds = applied.bounds;
    }
    // Below the minimum version the leader logs no change of settings: this build derives them as for that version, and
    // a replica of an older release would apply them differently.
    let version_min = applied.feature_version.max(FEATURE_VERSION_MIN);
    if desired.feature_version < version_min || desired == *applied { None } else { Some(desired) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{ClusterVersion, service::metadata_shard};
    use kvorum_storage::bounds::BoundSettings;

    fn bounded(version: u32, default_ttl_ms: u64) -> Settings {
        let bounds = BoundSettings { bytes_max: 1 << 20, default_ttl_ms, changed_ms: 7, ..BoundSettings::default() };
        Settings { bounds, ..metadata_shard(Vec::new(), Vec::new(), ClusterVersion(version)).settings }
    }

    /// At version 5 a bound gave 365 days. The shard's settings change although the keyspace's own have not.
    #[test]
    fn bound_of_an_older_release_loses_its_default_time_to_live_only_with_the_raise() {
        let applied = bounded(5, 365 * 24 * 3_600 * 1_000);
        assert_eq!(changed_settings(&applied, &bounded(5, 0)), None);
        let raised = bounded(FEATURE_VERSION_MIN, 0);
        assert_eq!(changed_settings(&applied, &raised), Some(raised));
    }
}
