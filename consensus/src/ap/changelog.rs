//! Keeps the changelog of an AP replica as configured for its keyspace, and within the node's retention limits.

use super::replica_core::ReplicaCore;
use crate::{metadata::ReplicaState, shared::config::ShardConfig};
use kvorum_api::NodeId;
use kvorum_storage::{StorageError, command::ChangeImages};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// How long one round trims one shard before the next shard gets its turn.
const TRIM_TIME_MAX: Duration = Duration::from_millis(100);

/// The images that the changelog of a replica on `node` stores from its opening, before the log is replayed. A joining
/// replica has no changelog yet.
pub(super) fn images_at_start(config: &ShardConfig, node: NodeId) -> Option<ChangeImages> {
    let is_joining = config.replicas.iter().any(|row| row.node == node && row.state == ReplicaState::Joining);
    if is_joining { None } else { config.ap.changes }
}

/// The upkeep of one replica's changelog.
pub(super) struct Changelog {
    core: Arc<ReplicaCore>,
    /// The images that the changelog was last set to store.
    images: tokio::sync::Mutex<Option<ChangeImages>>,
}

impl Changelog {
    pub(super) fn new(core: Arc<ReplicaCore>, images: Option<ChangeImages>) -> Self {
        Changelog { core, images: images.into() }
    }

    /// Starts, changes or drops the changelog. A joining replica starts its changelog only once it has all rows. It
    /// never sees the deletes that were collected before it joined, so its changelog must not claim to cover that time.
    pub(super) async fn configure(&self) -> Result<(), StorageError> {
        let mut configured = self.images.lock().await;
        let images = if self.core.is_ready() { self.core.config().ap.changes } else { None };
        if *configured != images {
            self.core.blocking(move |shard| shard.set_changelog(images)).await?;
            *configured = images;
        }
        Ok(())
    }

    /// One round of upkeep.
    pub(super) async fn maintain(&self) -> Result<(), StorageError> {
        self.configure().await?;
        let node = &self.core.node;
        let until = Instant::now() + TRIM_TIME_MAX;
        let keep_from_ms = if node.health.is_clock_confirmed() {
            node.hlc.physical_ms().saturating_sub(node.size_limits.change_age_max.as_millis() as u64)
        } else {
            // An unconfirmed clock could be fast and trim recent changes, so only the size limit applies.
            0
        };
        while self.core.config().ap.changes.is_some() && Instant::now() < until {
            let shard = self.core.shard.clone();
            let bytes_max = node.health.changelog_bytes_max(node.size_limits.change_bytes_max);
            let trim = move || shard.trim_changelog(keep_from_ms, bytes_max);
            if !node.env.blocking.maintenance().run(trim).await?.more {
                break;
            }
        }
        Ok(())
    }
}
