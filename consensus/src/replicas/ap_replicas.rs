//! The AP replicas in the node's replica registry. They never hibernate: an idle one costs a few hundred bytes besides
//! its rows.
//!
//! **Invariant.** Like a CP replica, an AP replica is held from the first map that places it here until a map drops it.
//! It is then erased at once. Leftovers of an interrupted erase are found in the journal with the other orphans. A
//! departed replica is still held, but no request reaches it.

use super::{Assignment, ReplicaRegistry, assignment_of, gc::erase_error};
use crate::{ap::ApReplica, cp::storage::destroy, metadata::ClusterMap, shared::error::StartError};
use kvorum_api::{GroupId, Mode, ShardId};
use std::sync::Arc;

impl ReplicaRegistry {
    /// This node's replica of an AP shard.
    pub fn ap_replica(&self, shard: ShardId) -> Option<Arc<ApReplica>> {
        self.held_ap_replica(shard).filter(|replica| !replica.is_departed())
    }

    /// As [`ReplicaRegistry::ap_replica`], or the departed one.
    pub(crate) fn held_ap_replica(&self, shard: ShardId) -> Option<Arc<ApReplica>> {
        self.ap.read().get(&GroupId::from(shard)).cloned()
    }

    /// All AP replicas on this node.
    pub fn ap_replicas(&self) -> Vec<Arc<ApReplica>> {
        self.ap.read().values().filter(|replica| !replica.is_departed()).cloned().collect()
    }

    /// As [`ReplicaRegistry::ap_replicas`], with the departed ones.
    pub fn held_ap_replicas(&self) -> Vec<Arc<ApReplica>> {
        self.ap.read().values().cloned().collect()
    }

    /// The map's assignments to this node for shards of `mode`, including departed replicas.
    pub(crate) fn assignments(&self, map: &ClusterMap, mode: Mode) -> Vec<Assignment> {
        let me = self.context.me();
        let is_wanted = |row: &&crate::metadata::ShardRow| {
            let is_of_mode = map.keyspaces.get(&row.keyspace).is_some_and(|keyspace| keyspace.mode == mode);
            is_of_mode && (row.replicas.iter().any(|replica| replica.node == me) || row.departed_on(me).is_some())
        };
        map.shards.values().filter(is_wanted).filter_map(|row| assignment_of(map, row, me)).collect()
    }

    /// Opens or updates the AP replicas that the map places here, or lists as departed.
    pub(crate) async fn open_ap_replicas(&self, map: &ClusterMap) -> Result<(), StartError> {
        let mut first_failure = Ok(());
        for assignment in self.assignments(map, Mode::Ap) {
            first_failure = first_failure.and(self.open_ap_replica(assignment, map.counters.serial).await);
        }
        first_failure
    }

    async fn open_ap_replica(&self, assignment: Assignment, serial: u64) -> Result<(), StartError> {
        self.check_can_open(&assignment, serial)?;
        let config = assignment.config;
        if let Some(held) = self.held_ap_replica(config.shard) {
            held.set_config(config);
            return Ok(());
        }
        let initial_members = config.initial_members.clone();
        let replica = ApReplica::open(self.context.clone(), config).await?;
        self.record_owner(replica.group_id(), replica.id(), &initial_members)?;
        self.ap.write().insert(replica.group_id(), replica);
        Ok(())
    }

    /// Whether the map has dropped an AP replica that is still held here.
    pub(crate) fn has_dropped_ap(&self, map: &ClusterMap) -> bool {
        self.ap.read().iter().any(|(group, replica)| map.has_dropped((*group).into(), replica.id()))
    }

    /// Stops and erases the AP replicas that the map dropped.
    pub(crate) async fn collect_dropped_ap(&self, map: &ClusterMap) -> Result<(), StartError> {
        let dropped: Vec<Arc<ApReplica>> = {
            let mut held = self.ap.write();
            let dropped = held.extract_if(.., |group, replica| map.has_dropped((*group).into(), replica.id()));
            dropped.map(|(_, replica)| replica).collect()
        };
        for replica in &dropped {
            tracing::info!(
                shard = %replica.shard_id(), replica = %replica.id(), "the replica was removed from the cluster map"
            );
            replica.stop("it was removed from the cluster map");
        }
        let mut erased = Vec::new();
        let mut first_failure = Ok(());
        for replica in dropped {
            let erase = async {
                destroy::disown(&self.context.env, replica.group_id()).await?;
                let rows = replica.shard().clone();
                self.context.env.blocking.run(move || rows.remove()).await
            };
            match erase.await {
                Ok(()) => erased.push(replica.group_id()),
                // The next round finds the leftovers in the journal as an orphan.
                Err(error) => first_failure = first_failure.and(Err(erase_error(replica.group_id(), &error))),
            }
        }
        self.queue_journal_removal(&erased);
        first_failure
    }
}
