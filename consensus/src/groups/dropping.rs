//! Dropping: what the map no longer names leaves this node, and nothing of it stays.
//!
//! ```text
//!   held ──the map drops it──▶ leaving ──erase──▶ erased ──flush──▶ forget ──▶ gone   a replica of this life
//!                               ▲    └── failed ──┐  ▲ └── waits for others to share the flush with
//!                               └─ the next round ┘  │
//!   in the journal, in no map and held by nobody ──erase                              what an earlier life left
//! ```
//!
//! The journal is the last to forget, so whatever is interrupted anywhere is found again: in this life among those that
//! leave, in a later one among the groups of the journal.
//!
//! **Invariant.** A replica that leaves serves nobody, and no other one of its shard is held until the journal has
//! forgotten it. Only what a map has counted and names no more is erased: an older map may not know it yet. A replica
//! is judged by its own id, not by its shard's: the shard may live on elsewhere, or here in another replica.

use super::{CpReplica, NodeContext, ReplicaRegistry};
use crate::{
    cp::removal,
    metadata::{ClusterMap, METADATA_KEYSPACE, METADATA_SHARD},
    node::StartError,
};
use futures::future::join_all;
use kvorum_api::{GroupId, KeyspaceId, NodeId, ReplicaId, ShardId};
use kvorum_storage::{StorageError, journal::NODE_GROUP, shard::ShardSpec};
use std::{collections::BTreeSet, sync::Arc};
use tokio::time::Instant;

impl ReplicaRegistry {
    /// Ends what the map dropped, and erases what an earlier life of the node has left of shards dropped since. Begins
    /// with whatever an earlier round has not finished.
    ///
    /// # Errors
    /// The first that could not be erased or forgotten: it is tried again with the next round. The others are gone.
    pub(super) async fn collect_dropped(&self, map: &ClusterMap) -> Result<(), StartError> {
        self.mark_leaving(map);
        let leaving = self.erase_leaving(map).await;
        let orphans = self.erase_orphans(map).await;
        leaving.and(orphans)
    }

    /// Moves what the map dropped from those that are held to those that leave.
    fn mark_leaving(&self, map: &ClusterMap) {
        let (mut held, mut leaving) = (self.held.write(), self.leaving.lock());
        let dropped = held.extract_if(.., |group, replica| map.has_dropped((*group).into(), replica.id()));
        for (group, replica) in dropped {
            self.creating.lock().remove(&group);
            tracing::info!(shard = %replica.shard_id(), replica = %replica.id(), "the map names the replica no more");
            leaving.insert(group, replica);
        }
    }

    async fn erase_leaving(&self, map: &ClusterMap) -> Result<(), StartError> {
        let leaving: Vec<Arc<CpReplica>> = self.leaving.lock().values().cloned().collect();
        let mut first_failure = Ok(());
        let mut erased = Vec::new();
        for replica in leaving {
            match replica.remove(drop_reason(map, replica.shard_id())).await {
                Ok(()) => erased.push(replica.group_id()),
                Err(error) => first_failure = first_failure.and(Err(erase_error(replica.group_id(), &error))),
            }
        }
        self.queue_journal_removal(&erased);
        first_failure
    }

    /// Whether a replica that is held is one that the map names no more.
    pub(super) fn has_dropped_cp(&self, map: &ClusterMap) -> bool {
        self.held.read().iter().any(|(group, replica)| map.has_dropped((*group).into(), replica.id()))
    }

    /// What lies in the journal under groups that nobody holds and that the map has seen come and go.
    pub(super) fn orphans(&self, map: &ClusterMap) -> Vec<GroupId> {
        let is_unowned = |group: &GroupId| {
            let is_held = self.get(*group).is_some() || self.ap_replica((*group).into()).is_some();
            let is_being_removed = self.leaving.lock().contains_key(group) || self.erased.lock().contains_key(group);
            *group != NODE_GROUP && !is_held && !is_being_removed
        };
        let unowned: Vec<GroupId> = self.context.env.journal.groups().into_iter().filter(is_unowned).collect();
        let orphans =
            unowned.into_iter().filter(|group| match self.recorded_owner(*group, initial_members(map, *group)) {
                // Somebody has begun to erase it: a map that knows the shard knows which rows are meant.
                Some(removal::NO_OWNER) => map.is_bootstrapped() && *group < GroupId::from(map.counters.next_shard),
                Some(replica) => map.has_dropped((*group).into(), replica),
                // Of an older directory: nothing is known but the shard, and ids only grow.
                None => *group < GroupId::from(map.counters.next_shard) && !is_in_map(map, *group),
            });
        orphans.collect()
    }

    async fn erase_orphans(&self, map: &ClusterMap) -> Result<(), StartError> {
        let orphans = self.orphans(map).into_iter();
        let (of_existing, of_dropped): (Vec<GroupId>, Vec<GroupId>) = orphans.partition(|group| is_in_map(map, *group));
        self.erase_orphans_of_existing_shards(map, &of_existing).await?;
        let Some(first) = of_dropped.first().copied() else { return Ok(()) };
        for group in &of_dropped {
            tracing::info!(shard = %ShardId::from(*group), "erases what is left of a shard that was dropped");
        }
        let existing = self.existing_keyspaces(map);
        let next_keyspace = map.counters.next_keyspace;
        let is_dropped = move |keyspace| keyspace < next_keyspace && !existing.contains(&keyspace);
        let erased = removal::erase_orphans(&self.context.env, of_dropped.clone(), is_dropped).await;
        erased.map_err(|error| erase_error(first, &error))?;
        self.queue_journal_removal(&of_dropped);
        Ok(())
    }

    /// What former replicas have left here of shards that live on.
    async fn erase_orphans_of_existing_shards(&self, map: &ClusterMap, orphans: &[GroupId]) -> Result<(), StartError> {
        for group in orphans {
            let shard = ShardId::from(*group);
            tracing::info!(%shard, "erases what a former replica has left");
            let keyspace = map.shards.get(&shard).map_or(METADATA_KEYSPACE, |row| row.keyspace);
            let erased = removal::erase_former_replica(&self.context.env, ShardSpec { shard, keyspace }).await;
            erased.map_err(|error| erase_error(*group, &error))?;
        }
        self.queue_journal_removal(orphans);
        Ok(())
    }

    /// Keyspaces that may have rows of somebody who lives.
    fn existing_keyspaces(&self, map: &ClusterMap) -> BTreeSet<KeyspaceId> {
        let named = map.keyspaces.keys().copied().chain(map.shards.values().map(|row| row.keyspace));
        let held = self.all().into_iter().map(|replica| replica.shard().spec().keyspace);
        let ap = self.ap_replicas().into_iter().map(|replica| replica.shard().spec().keyspace);
        named.chain(held).chain(ap).chain([METADATA_KEYSPACE]).collect()
    }

    /// Of these nothing is left in the engine, once that is flushed.
    pub(super) fn queue_journal_removal(&self, erased: &[GroupId]) {
        let now = Instant::now();
        for group in erased {
            self.erased.lock().entry(*group).or_insert(now);
            self.leaving.lock().remove(group);
        }
    }

    /// Has the journal forget what is erased, after one flush for all: nothing of it can come back from the engine. Not
    /// before it has waited for others, or somebody waits for it.
    ///
    /// # Errors
    /// The engine's or the journal's: to be repeated.
    pub(super) async fn remove_erased_if_due(&self, map: &ClusterMap) -> Result<(), StartError> {
        let NodeContext { env, size_limits: limits, health, .. } = &*self.context;
        let is_due = |(group, since): (&GroupId, &Instant)| {
            since.elapsed() >= limits.erased_wait_max || is_placed_on(map, *group, self.context.me())
        };
        let first = {
            let erased = self.erased.lock();
            let is_any_due = erased.iter().any(is_due) || health.causes().disk_full.is_some();
            erased.first_key_value().map(|(group, _)| *group).filter(|_| is_any_due)
        };
        let Some(first) = first else { return Ok(()) };
        let erased: Vec<GroupId> = self.erased.lock().keys().copied().collect();
        let engine = env.engine.clone();
        let flushed = env.blocking.maintenance().run(move || engine.flush()).await;
        flushed.map_err(|error| erase_error(first, &error))?;
        self.remove_from_journal(erased).await
    }

    /// Has the journal forget everything that is erased: the engine was flushed, and nothing was erased since.
    ///
    /// # Errors
    /// The journal's.
    pub(crate) async fn remove_flushed(&self) -> Result<(), StartError> {
        let erased = self.erased.lock().keys().copied().collect();
        self.remove_from_journal(erased).await
    }

    async fn remove_from_journal(&self, erased: Vec<GroupId>) -> Result<(), StartError> {
        // Together: they share a sync.
        let removed = join_all(erased.iter().map(|group| removal::mark_removed(&self.context.env, *group))).await;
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

/// Whether a map wants a replica of a group on a node: it has to wait for the former one to be forgotten.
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
    if is_in_map(map, shard.into()) { "its replica was moved to another node" } else { "its keyspace was dropped" }
}

/// Why something that was dropped is still there, as the chore says it.
pub(super) fn erase_error(group: GroupId, error: &StorageError) -> StartError {
    StartError::Group {
        shard: group.into(),
        why: format!("its replica went, and not all of it is erased yet: {error}"),
    }
}
