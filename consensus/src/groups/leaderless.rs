//! The replicas of ap shards that a node holds. They are never closed: an idle one is rows and a few hundred bytes.
//!
//! **Invariant.** As for the others: a replica is held from the first map that places it here until one names it no
//! more. Then it is erased at once; what an interruption leaves is found in the journal, with all that is nobody's.

use super::{Assignment, ReplicaRegistry, assignment_of, dropping::erase_error};
use crate::{ap::ApReplica, cp::removal, metadata::ClusterMap, node::StartError};
use kvorum_api::{GroupId, Mode, ShardId};
use std::sync::Arc;

impl ReplicaRegistry {
    /// The replica of an ap shard here.
    pub fn ap_replica(&self, shard: ShardId) -> Option<Arc<ApReplica>> {
        self.ap.read().get(&GroupId::from(shard)).cloned()
    }

    /// Every replica of an ap shard here.
    pub fn ap_replicas(&self) -> Vec<Arc<ApReplica>> {
        self.ap.read().values().cloned().collect()
    }

    /// What a map places here of shards of one mode.
    pub(super) fn assignments(&self, map: &ClusterMap, mode: Mode) -> Vec<Assignment> {
        let me = self.context.me();
        let is_wanted = |row: &&crate::metadata::ShardRow| {
            let is_of_mode = map.keyspaces.get(&row.keyspace).is_some_and(|keyspace| keyspace.mode == mode);
            is_of_mode && row.replicas.iter().any(|replica| replica.node == me)
        };
        map.shards.values().filter(is_wanted).filter_map(|row| assignment_of(map, row)).collect()
    }

    /// Holds the replicas of ap shards that a map of that serial places here.
    pub(super) async fn open_ap_replicas(&self, map: &ClusterMap) -> Result<(), StartError> {
        let mut first_failure = Ok(());
        for assignment in self.assignments(map, Mode::Ap) {
            first_failure = first_failure.and(self.open_ap_replica(assignment, map.counters.serial).await);
        }
        first_failure
    }

    async fn open_ap_replica(&self, assignment: Assignment, serial: u64) -> Result<(), StartError> {
        self.check_can_open(&assignment, serial)?;
        let config = assignment.config;
        if let Some(held) = self.ap_replica(config.shard) {
            held.set_config(config);
            return Ok(());
        }
        let initial_members = config.initial_members.clone();
        let replica = ApReplica::open(self.context.clone(), config).await?;
        self.record_owner(replica.group_id(), replica.id(), &initial_members)?;
        self.ap.write().insert(replica.group_id(), replica);
        Ok(())
    }

    /// Whether a replica of an ap shard that is held is one that the map names no more.
    pub(super) fn has_dropped_ap(&self, map: &ClusterMap) -> bool {
        self.ap.read().iter().any(|(group, replica)| map.has_dropped((*group).into(), replica.id()))
    }

    /// Ends and erases the replicas of ap shards that the map names no more.
    pub(super) async fn collect_dropped_ap(&self, map: &ClusterMap) -> Result<(), StartError> {
        let dropped: Vec<Arc<ApReplica>> = {
            let mut held = self.ap.write();
            let dropped = held.extract_if(.., |group, replica| map.has_dropped((*group).into(), replica.id()));
            dropped.map(|(_, replica)| replica).collect()
        };
        for replica in &dropped {
            tracing::info!(shard = %replica.shard_id(), replica = %replica.id(), "the map names the replica no more");
            replica.stop("the map names it no more");
        }
        let (mut erased, mut first_failure) = (Vec::new(), Ok(()));
        for replica in dropped {
            let erase = async {
                removal::disown(&self.context.env, replica.group_id()).await?;
                let rows = replica.shard().clone();
                self.context.env.blocking.run(move || rows.remove()).await
            };
            match erase.await {
                Ok(()) => erased.push(replica.group_id()),
                // What is left is nobody's, and found in the journal with the next round.
                Err(error) => first_failure = first_failure.and(Err(erase_error(replica.group_id(), &error))),
            }
        }
        self.queue_journal_removal(&erased);
        first_failure
    }
}
