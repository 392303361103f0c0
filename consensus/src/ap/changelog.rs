//! Keeps the changelog of an AP replica as its keyspace asks, and within the node's retention limits.

use super::replica::ApReplica;
use crate::{config::ShardConfig, metadata::ReplicaState};
use kvorum_api::NodeId;
use kvorum_storage::{StorageError, command::ChangeImages};
use std::time::Duration;
use tokio::time::Instant;

/// How long one round trims one shard before the next shard gets its turn.
const TRIM_TIME_MAX: Duration = Duration::from_millis(100);

/// The images that a replica on `node` stores when it opens, before it replays its log.
pub(super) fn images_at_start(config: &ShardConfig, node: NodeId) -> Option<ChangeImages> {
    let is_joining = config.replicas.iter().any(|row| row.node == node && row.state == ReplicaState::Joining);
    config.ap.changes.filter(|_| !is_joining)
}

/// Starts, changes or drops the changelog. A joining replica starts it only once it has all rows: it never sees the
/// deletes that were collected before it came, so it must not claim to reach back that far.
pub(super) async fn configure(replica: &ApReplica) -> Result<(), StorageError> {
    let mut configured = replica.changelog_images.lock().await;
    let images = replica.config().ap.changes.filter(|_| replica.is_ready());
    if *configured != images {
        let shard = replica.shard.clone();
        replica.shared.env.blocking.run(move || shard.set_changelog(images)).await?;
        *configured = images;
    }
    Ok(())
}

/// One round of upkeep.
pub(super) async fn maintain(replica: &ApReplica) -> Result<(), StorageError> {
    configure(replica).await?;
    let (context, until) = (&replica.shared, Instant::now() + TRIM_TIME_MAX);
    let keep_from_ms = context.hlc.physical_ms().saturating_sub(context.size_limits.change_age_max.as_millis() as u64);
    while replica.config().ap.changes.is_some() && Instant::now() < until {
        let (shard, bytes_max) =
            (replica.shard.clone(), context.health.changelog_bytes_max(context.size_limits.change_bytes_max));
        if !context.env.blocking.maintenance().run(move || shard.trim_changelog(keep_from_ms, bytes_max)).await?.more {
            break;
        }
    }
    Ok(())
}
