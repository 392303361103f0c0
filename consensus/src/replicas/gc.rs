//! Garbage collection of replicas that the cluster map no longer assigns to this node.
//!
//! ```text
//!   held ──the map drops it──▶ leaving ──erase──▶ erased ──flush──▶ remove from journal   a replica of this run
//!                               ▲    └── failed ──┐  ▲ └── waits for others to share the flush with
//!                               └─ the next round ┘  │
//!   in the journal, but not in the map or held here ──erase                           left by an earlier run
//! ```
//!
//! The journal record is removed last, so interrupted work is always found again: among the leaving replicas in this
//! run, and among the journal's groups after a restart.
//!
//! **Invariant.** A leaving replica serves no requests, and no other replica of its shard is opened here until the
//! journal has removed it. A replica is erased only if the map has allocated its id and no longer lists it, since an
//! older map may not know it yet. The decision goes by replica id, not shard id: the shard may continue elsewhere, or
//! here as another replica.

use super::{CpReplica, NodeContext, ReplicaRegistry};
use crate::{
    cp::storage::destroy,
    metadata::{ClusterMap, METADATA_KEYSPACE, METADATA_SHARD},
    shared::error::StartError,
};
use futures::future::join_all;
use kvorum_api::{GroupId, KeyspaceId, NodeId, ReplicaId, ShardId};
use kvorum_storage::{StorageError, cp_shard::ShardSpec, journal::NODE_GROUP};
use std::{collections::BTreeSet, sync::Arc};
use tokio::time::Instant;

impl ReplicaRegistry {
    /// Stops and erases the replicas that the map dropped, including leftovers of earlier runs and of unfinished
    /// rounds.
    ///
    /// # Errors
    /// The first failure, which the next round retries. The other replicas are erased.
    pub(crate) async fn collect_dropped(&self, map: &ClusterMap) -> Result<(), StartError> {
        self.mark_leaving(map);
        let leaving = self.erase_leaving(map).await;
        self.disown_strays(map).await?;
        let orphans = self.erase_orphans(map).await;
        leaving.and(orphans)
    }

    /// Moves the replicas that the map dropped from `held` to `leaving`.
    fn mark_leaving(&self, map: &ClusterMap) {
        let mut held = self.held.write();
        let mut leaving = self.leaving.lock();
        let dropped = held.extract_if(.., |group, replica| map.has_dropped((*group).into(), replica.id()));
        for (group, replica) in dropped {
            self.creating.lock().remove(&group);
            tracing::info!(
                shard = %replica.shard_id(), replica = %replica.id(), "the replica was removed from the cluster map"
            );
            leaving.insert(group, replica);
        }
    }

    async fn erase_leaving(&self, map: &ClusterMap) -> Result<(), StartError> {
        let leaving: Vec<Arc<CpReplica>> = self.leaving.lock().values().cloned().collect();
        let mut first_failure = Ok(());
        let mut erased = Vec::new();
        for replica in leaving {
            self.expect_strays();
            let shard = replica.shard_id();
            match replica.remove(drop_reason(map, shard), self.parts_of(map, shard)).await {
                Ok(()) => erased.push(replica.group_id()),
                Err(error) => first_failure = first_failure.and(Err(erase_error(replica.group_id(), &error))),
            }
        }
        self.queue_journal_removal(&erased);
        first_failure
    }

    /// Whether the map has dropped a CP replica that is still held here.
    pub(crate) fn has_dropped_cp(&self, map: &ClusterMap) -> bool {
        self.held.read().iter().any(|(group, replica)| map.has_dropped((*group).into(), replica.id()))
    }

    /// Groups that are in the journal but not held here, and that the map has allocated and since dropped.
    pub(crate) fn orphans(&self, map: &ClusterMap) -> Vec<GroupId> {
        let is_unowned = |group: &GroupId| {
            let is_held = self.get(*group).is_some() || self.held_ap_replica((*group).into()).is_some();
            let is_being_removed = self.leaving.lock().contains_key(group) || self.erased.lock().contains_key(group);
            *group != NODE_GROUP && !is_held && !is_being_removed && !self.is_unrecorded_child((*group).into())
        };
        let unowned: Vec<GroupId> = self.context.env.journal.groups().into_iter().filter(is_unowned).collect();
        let orphans =
            unowned.into_iter().filter(|group| match self.recorded_owner(*group, initial_members(map, *group)) {
                // An erase was started. Any map that has allocated the shard id can identify its rows.
                Some(destroy::NO_OWNER) => map.is_bootstrapped() && *group < GroupId::from(map.counters.next_shard),
                Some(replica) => map.has_dropped((*group).into(), replica),
                // An older data directory records no replica id. Shard ids only grow, so the shard id is enough.
                None => *group < GroupId::from(map.counters.next_shard) && !is_in_map(map, *group),
            });
        orphans.collect()
    }

    async fn erase_orphans(&self, map: &ClusterMap) -> Result<(), StartError> {
        let orphans = self.orphans(map).into_iter();
        let is_known = |group: &GroupId| is_in_map(map, *group) || map.was_split((*group).into());
        let (of_existing, of_dropped): (Vec<GroupId>, Vec<GroupId>) = orphans.partition(is_known);
        self.erase_orphans_of_existing_shards(map, &of_existing).await?;
        let Some(first) = of_dropped.first().copied() else { return Ok(()) };
        for group in &of_dropped {
            tracing::info!(shard = %ShardId::from(*group), "erasing the leftovers of a dropped shard");
        }
        let existing = self.existing_keyspaces(map);
        let allocated = (0..map.counters.next_keyspace.0).map(KeyspaceId);
        let dropped = allocated.filter(|keyspace| !existing.contains(keyspace)).collect();
        let erased = destroy::erase_orphans(&self.context.env, of_dropped.clone(), dropped).await;
        erased.map_err(|error| erase_error(first, &error))?;
        self.queue_journal_removal(&of_dropped);
        Ok(())
    }

    /// Erases the leftovers of removed replicas whose shards still exist, or have split.
    async fn erase_orphans_of_existing_shards(&self, map: &ClusterMap, orphans: &[GroupId]) -> Result<(), StartError> {
        for group in orphans {
            let shard = ShardId::from(*group);
            tracing::info!(%shard, "erasing the leftovers of a removed replica");
            let keyspace = map.extent_of(shard).map_or(METADATA_KEYSPACE, |(keyspace, _)| keyspace);
            let parts = self.parts_of(map, shard);
            self.expect_strays();
            let erased = destroy::erase_former_replica(&self.context.env, ShardSpec { shard, keyspace }, parts).await;
            erased.map_err(|error| erase_error(*group, &error))?;
        }
        self.queue_journal_removal(orphans);
        Ok(())
    }

    /// Keyspaces whose rows may still be in use.
    fn existing_keyspaces(&self, map: &ClusterMap) -> BTreeSet<KeyspaceId> {
        let named = map.keyspaces.keys().copied().chain(map.shards.values().map(|row| row.keyspace));
        let held = self.all().into_iter().map(|replica| replica.shard().spec().keyspace);
        let ap = self.held_ap_replicas().into_iter().map(|replica| replica.shard().spec().keyspace);
        named.chain(held).chain(ap).chain([METADATA_KEYSPACE]).collect()
    }

    /// Queues erased groups for removal from the journal after the next engine flush.
    pub(crate) fn queue_journal_removal(&self, erased: &[GroupId]) {
        let now = Instant::now();
        for group in erased {
            self.erased.lock().entry(*group).or_insert(now);
            self.leaving.lock().remove(group);
        }
    }

    /// Flushes the engine once for all erased groups, so that their data cannot reappear, then removes them from the
    /// journal. Does nothing until one has waited `erased_wait_max`, a new replica needs its place, or the disk is
    /// full.
    ///
    /// # Errors
    /// Engine or journal errors. The caller retries.
    pub(crate) async fn remove_erased_if_due(&self, map: &ClusterMap) -> Result<(), StartError> {
        let NodeContext { size_limits: limits, health, .. } = &*self.context;
        let is_due = |(group, since): (&GroupId, &Instant)| {
            since.elapsed() >= limits.erased_wait_max || is_placed_on(map, *group, self.context.me())
        };
        let is_any_due = self.erased.lock().iter().any(is_due) || health.causes().disk_full.is_some();
        if is_any_due { self.remove_erased().await } else { Ok(()) }
    }

    /// Flushes the engine if any group is erased, and removes those from the journal.
    pub(super) async fn remove_erased(&self) -> Result<(), StartError> {
        let env = &self.context.env;
        let erased: Vec<GroupId> = self.erased.lock().keys().copied().collect();
        let Some(first) = erased.first().copied() else { return Ok(()) };
        let engine = env.engine.clone();
        let flushed = env.blocking.maintenance().run(move || engine.flush()).await;
        flushed.map_err(|error| erase_error(first, &error))?;
        self.remove_from_journal(erased).await
    }

    /// Removes all erased groups from the journal. The engine must have been flushed since the last erase.
    ///
    /// # Errors
    /// Journal errors.
    pub(crate) async fn remove_flushed(&self) -> Result<(), StartError> {
        let erased = self.erased.lock().keys().copied().collect();
        self.remove_from_journal(erased).await
    }

    async fn remove_from_journal(&self, erased: Vec<GroupId>) -> Result<(), StartError> {
        // Concurrently, so that they share a sync.
        let removed = join_all(erased.iter().map(|group| destroy::mark_removed(&self.context.env, *group))).await;
        let mut first_failure = Ok(());
        for (group, outcome) in erased.into_iter().zip(removed) {
            match outcome {
                Ok(()) => drop(self.erased.lock().remove(&group)),
                Err(error) => first_failure = first_failure.and(Err(erase_error(group, &error))),
            }
        }
        first_failure
    }
}

/// Whether the map assigns a replica of `group` to `node`. It cannot open until the previous one is removed.
fn is_placed_on(map: &ClusterMap, group: GroupId, node: NodeId) -> bool {
    map.replicas_of(group.into()).iter().any(|replica| replica.node == node)
}

fn is_in_map(map: &ClusterMap, group: GroupId) -> bool {
    group == GroupId::from(METADATA_SHARD) || map.shards.contains_key(&ShardId::from(group))
}

fn initial_members(map: &ClusterMap, group: GroupId) -> &[(ReplicaId, NodeId)] {
    map.shards.get(&ShardId::from(group)).map_or(&[], |row| &row.initial_members)
}

fn drop_reason(map: &ClusterMap, shard: ShardId) -> &'static str {
    if is_in_map(map, shard.into()) {
        "its replica was moved to another node"
    } else if map.was_split(shard) {
        "it was split"
    } else {
        "its keyspace was dropped"
    }
}

/// The error that the background task reports for a replica that could not be erased.
pub(crate) fn erase_error(group: GroupId, error: &StorageError) -> StartError {
    StartError::Group {
        shard: group.into(),
        why: format!("its replica was removed, but not all of it is erased yet: {error}"),
    }
}
