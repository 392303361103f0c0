//! Claims on ranges: decides when a child of a split may open, and erases children's states that no replica will use.
//!
//! Rows are stored by keyspace and key, not by shard, and a snapshot install or an erase clears a whole range. A range
//! is therefore claimed by:
//!
//! - an ancestor of which this node was a member before its split, until it is sealed here, even if it is empty;
//! - a child's state that `Seal` wrote, or that keeps an ancestor's rows, until the child opens or the state is erased;
//! - a dropped replica, until its erase is flushed and the journal has removed it.
//!
//! **Invariant.** A node never opens a replica while another local replica claims an overlapping range.

use super::Lineage;
use crate::{
    cp::{
        split::{CHILD_START, members_in},
        storage::destroy,
    },
    metadata::ClusterMap,
    replicas::ReplicaRegistry,
    shared::{env::Env, error::StartError},
};
use kvorum_api::{GroupId, ShardId};
use kvorum_storage::{
    StorageError,
    cp_shard::{AppliedState, claims::claims, kept_rows::RangePart},
    engine::ColumnFamily,
    journal::GroupState,
    keys::{MetaKind, meta_key},
};
use std::{collections::BTreeSet, sync::atomic::Ordering};

/// The applied state that the engine has of a shard, flushed or not.
pub(super) async fn stored_state(env: &Env, shard: ShardId) -> Result<Option<AppliedState>, StorageError> {
    let engine = env.engine.clone();
    let key = meta_key(MetaKind::Position, shard);
    let stored = env.blocking.run(move || engine.get(ColumnFamily::Meta, &key)).await?;
    stored.map(AppliedState::decode).transpose()
}

/// Whether a shard without an applied state keeps an ancestor's rows.
pub(super) async fn keeps_rows(env: &Env, shard: ShardId) -> Result<bool, StorageError> {
    let engine = env.engine.clone();
    let key = meta_key(MetaKind::State, shard);
    Ok(env.blocking.run(move || engine.get(ColumnFamily::Meta, &key)).await?.is_some())
}

/// Whether a state of the shard would survive a power loss.
pub(super) async fn is_state_flushed(env: &Env, shard: ShardId) -> Result<bool, StorageError> {
    let engine = env.engine.clone();
    let key = meta_key(MetaKind::Position, shard);
    let stored = env.blocking.run(move || engine.get_persisted(ColumnFamily::Meta, &key)).await?;
    Ok(stored.is_some())
}

impl ReplicaRegistry {
    /// An ancestor of `shard` that the map places here, and that has rows or may still get them.
    pub(super) fn claiming_ancestor(&self, map: &ClusterMap, shard: ShardId) -> Option<ShardId> {
        map.ancestors_of(shard).into_iter().find(|ancestor| {
            let held = self.get(GroupId::from(*ancestor));
            let is_sealed = held.is_some_and(|replica| replica.handover.is_seal_seen.load(Ordering::Acquire));
            !is_sealed && self.may_store_rows(map, *ancestor)
        })
    }

    /// Whether the map places a replica of the shard here that may store rows.
    fn may_store_rows(&self, map: &ClusterMap, shard: ShardId) -> bool {
        let me = self.context.me();
        let Some(row) = map.shards.get(&shard) else { return false };
        map.replica_on(shard, me).is_some() && !Lineage::of(map, row, me).is_rowless
    }

    /// Divides the range of a shard that has split among its nearest descendants on this node. Empty for any other.
    pub(in crate::replicas) fn parts_of(&self, map: &ClusterMap, shard: ShardId) -> Vec<RangePart> {
        let mut parts = Vec::new();
        let Some(split) = map.splits.get(&shard) else { return parts };
        let mut unvisited = split.children.to_vec();
        while let Some(next) = unvisited.pop() {
            let Some((_, range)) = map.extent_of(next) else { return Vec::new() };
            if self.may_store_rows(map, next) {
                parts.push(RangePart { range: range.clone(), shard: Some(next) });
            } else if let Some(split) = map.splits.get(&next) {
                unvisited.extend(split.children);
            } else {
                parts.push(RangePart { range: range.clone(), shard: None });
            }
        }
        parts
    }

    /// Makes all erases durable and final. Returns false if a dropped replica is not erased yet.
    pub(super) async fn finish_erasures(&self, map: &ClusterMap) -> Result<bool, StartError> {
        let is_any_leaving = !self.leaving.lock().is_empty();
        if is_any_leaving || !self.orphans(map).is_empty() {
            return Ok(false);
        }
        self.remove_erased().await?;
        Ok(true)
    }

    /// Called for a seal, and for an erase: that replica may have been sealed just before.
    pub(in crate::replicas) fn expect_strays(&self) {
        self.splits.may_have_strays.store(true, Ordering::Release);
    }

    /// Whether this is a stored child of a split that the map has lost.
    pub(in crate::replicas) fn is_unrecorded_child(&self, shard: ShardId) -> bool {
        self.splits.unrecorded.lock().contains(&shard)
    }

    /// Turns the children's states that no local replica will use into orphans, which are then erased. `Seal` writes
    /// both states on every node that applies it, even if the map has moved a child away meanwhile.
    pub(in crate::replicas) async fn disown_strays(&self, map: &ClusterMap) -> Result<(), StartError> {
        // First, so that the search finds the states of every seal that ends a claim in this round.
        for replica in self.all() {
            if replica.note_seal() {
                self.expect_strays();
            }
        }
        if !self.splits.may_have_strays.load(Ordering::Acquire) {
            return Ok(());
        }
        self.splits.is_search_pending.store(true, Ordering::Release);
        let env = &self.context.env;
        let engine = env.engine.clone();
        let mut unrecorded = BTreeSet::new();
        let mut is_any_unopened = false;
        for claim in env.blocking.run(move || claims(&*engine)).await? {
            let shard = claim.shard;
            let group = GroupId::from(shard);
            if self.get(group).is_some() {
                continue;
            }
            is_any_unopened = true;
            // The map is older than the split.
            if !map.is_bootstrapped() || shard >= map.counters.next_shard {
                continue;
            }
            let is_in_journal = env.journal.group(group) != GroupState::default();
            if map.has_forgotten(shard) && claim.keyspace.is_some_and(|id| map.keyspaces.contains_key(&id)) {
                unrecorded.insert(shard);
            } else if !is_in_journal && self.is_stray(map, shard).await? {
                tracing::info!(%shard, "the state that a split left here belongs to no replica");
                destroy::disown(env, group).await?;
            }
        }
        *self.splits.unrecorded.lock() = unrecorded;
        self.splits.may_have_strays.store(is_any_unopened, Ordering::Release);
        self.splits.is_search_pending.store(false, Ordering::Release);
        Ok(())
    }

    /// Whether a split has left the shard's state here, and no replica will use it.
    async fn is_stray(&self, map: &ClusterMap, shard: ShardId) -> Result<bool, StorageError> {
        Ok(match stored_state(&self.context.env, shard).await? {
            Some(state) => state.position == Some(CHILD_START) && !self.is_used_here(map, shard, &state),
            // It keeps an ancestor's rows.
            None => !self.may_store_rows(map, shard),
        })
    }

    /// Whether the map places a replica here that starts from the stored state: one of the state's members, or a
    /// successor. Any other must start empty, since the shard may have restarted without that state.
    fn is_used_here(&self, map: &ClusterMap, shard: ShardId, state: &AppliedState) -> bool {
        let me = self.context.me();
        let Some(replica) = map.replica_on(shard, me) else { return false };
        let is_successor = map.successors_on(me).iter().any(|(recovered, ..)| *recovered == shard);
        is_successor || members_in(&state.membership).contains(&(replica, me))
    }
}
