//! Keeps the replicated settings of a shard equal to those in the cluster map.

use super::CpReplica;
use crate::{cp::fence::announce_commit, metadata::ShardStage};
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
    if desired.feature_version < applied.feature_version || desired == *applied { None } else { Some(desired) }
}
