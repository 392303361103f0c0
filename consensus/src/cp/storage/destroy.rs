//! Replica destruction: erases a replica's rows, changelog and staged snapshots.
//!
//! ```text
//!   disown ─▶ erase any number of shards ─▶ one flush of the engine ─▶ ReplicaRemoved in the journal
//! ```
//!
//! **Invariant.** The journal durably marks the data as unowned before the first row is erased. Otherwise, after a
//! power loss, an older cluster map could restart the replica with its old log and no rows. The journal drops a replica
//! only after the erase is flushed, or data that reappeared would be leaked. Every step is idempotent.

use super::ReplicaStore;
use crate::shared::env::Env;
use futures::future::try_join_all;
use kvorum_api::{GroupId, KeyspaceId, ReplicaId, ShardId};
use kvorum_storage::{
    CpShard, StorageError,
    ap_shard::{ApShard, ApShardSpec},
    cp_shard::{ShardSpec, StagedSnapshot, kept_rows::RangePart, orphans::Orphans},
    journal::{Completion, MetaRecord},
};
use std::sync::Arc;
use tokio::sync::oneshot;

/// The owner recorded in the journal for data that is being erased. No replica has this id.
pub const NO_OWNER: ReplicaId = ReplicaId(0);

/// Durably marks a group's data as unowned.
pub(crate) async fn disown(env: &Env, group: GroupId) -> Result<(), StorageError> {
    // The group is only marked, and not removed from the journal. Its log must stay while the erased rows may reappear
    // after a crash, or the rows would be ahead of the log.
    if env.journal.group(group).replica == Some(NO_OWNER.0) {
        return Ok(());
    }
    write_durably(env, group, MetaRecord::Replica(NO_OWNER.0)).await
}

/// Erases a shard from the engine, except for the rows that `parts` keep. Not durable until the engine is flushed.
///
/// # Errors
/// Engine errors.
pub(crate) async fn erase(env: &Env, shard: Arc<CpShard>, parts: Vec<RangePart>) -> Result<(), StorageError> {
    let group = GroupId::from(shard.spec().shard);
    disown(env, group).await?;
    let installing =
        env.journal.group(group).installing.map(|installing| StagedSnapshot::decode(&installing)).transpose()?;
    let engine = env.engine.clone();
    let erased = env.blocking.run(move || {
        let stages = engine.stages()?;
        let own = ReplicaStore::own_stages(group, &stages).map(|counter| ReplicaStore::stage_id(group, counter));
        shard.remove_keeping(&parts, installing.as_ref(), &own.collect::<Vec<_>>())
    });
    erased.await
}

/// Erases the leftovers of a removed replica whose shard still exists elsewhere. Not durable until the engine is
/// flushed.
///
/// # Errors
/// Engine errors.
pub(crate) async fn erase_former_replica(
    env: &Env,
    spec: ShardSpec,
    parts: Vec<RangePart>,
) -> Result<(), StorageError> {
    let engine = env.engine.clone();
    let id = spec.shard;
    // The stored rows determine the mode, since the map may describe a later incarnation of the shard.
    if let Some(ap_spec) = env.blocking.run(move || ApShardSpec::stored(&*engine, id)).await? {
        disown(env, id.into()).await?;
        let engine = env.engine.clone();
        return env.blocking.run(move || ApShard::open(engine, ap_spec)?.remove()).await;
    }
    let engine = env.engine.clone();
    let shard = env.blocking.run(move || CpShard::open(engine, spec)).await?;
    erase(env, shard, parts).await
}

/// Erases the leftovers of unowned groups, and the rows of the `dropped` keyspaces. Not durable until the engine is
/// flushed.
///
/// # Errors
/// Engine errors.
pub(crate) async fn erase_orphans(
    env: &Env,
    groups: Vec<GroupId>,
    dropped: Vec<KeyspaceId>,
) -> Result<(), StorageError> {
    try_join_all(groups.iter().map(|group| disown(env, *group))).await?;
    let engine = env.engine.clone();
    let erased = env.blocking.run(move || {
        let stages = engine.stages()?;
        let own = groups.iter().flat_map(|group| {
            ReplicaStore::own_stages(*group, &stages).map(|counter| ReplicaStore::stage_id(*group, counter))
        });
        let stages = own.collect();
        Orphans { shards: groups.into_iter().map(ShardId::from).collect(), stages }.erase(&*engine, &dropped)
    });
    erased.await
}

/// Durably removes a replica from the journal.
///
/// # Errors
/// Journal errors.
pub(crate) async fn mark_removed(env: &Env, group: GroupId) -> Result<(), StorageError> {
    write_durably(env, group, MetaRecord::ReplicaRemoved).await
}

/// Writes a metadata record and waits until it is durable.
async fn write_durably(env: &Env, group: GroupId, record: MetaRecord) -> Result<(), StorageError> {
    let (done, result_rx) = oneshot::channel();
    let signal = Completion::Signal(Box::new(move |result| {
        let _ = done.send(result);
    }));
    env.journal.append_meta(group, record, signal)?;
    result_rx.await.unwrap_or(Err(StorageError::Stopped))
}
