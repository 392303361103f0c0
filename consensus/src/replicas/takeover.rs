//! Takeover after unsafe recovery: a replica that survived the loss of its majority passes its data to a successor, the
//! only voter of a new group.
//!
//! ```text
//!   map: source ─▶ successor ──▶ stop the source ──▶ reassign its log ──▶ the successor opens and leads
//!                                       └── after a crash the journal names the owner, and the next map retries
//! ```
//!
//! **Invariant.** A source is never erased while the map names its successor. The successor opens only once it owns the
//! log.

use super::ReplicaRegistry;
use crate::{
    cp::storage::force_new_group::force_new_group,
    metadata::ClusterMap,
    shared::{config::ShardConfig, error::StartError},
};
use kvorum_api::{GroupId, ReplicaId};

impl ReplicaRegistry {
    /// Runs the takeover for every successor that the map places on this node.
    ///
    /// # Errors
    /// The first failure, which the next round retries. The other takeovers complete.
    pub(crate) async fn take_over(&self, map: &ClusterMap) -> Result<(), StartError> {
        let mut first_failure = Ok(());
        for (shard, source, successor) in map.successors_on(self.context.me()) {
            let Some(row) = map.shards.get(&shard) else { continue };
            let held = self.get(GroupId::from(shard)).map(|replica| replica.id());
            let owner = held.or_else(|| self.recorded_owner(GroupId::from(shard), &row.initial_members));
            if owner != Some(source) {
                continue;
            }
            let Some(assignment) = super::assignment_of(map, row, self.context.me()) else { continue };
            first_failure = first_failure.and(self.transfer_to_successor(&assignment.config, source, successor).await);
        }
        first_failure
    }

    /// Stops a replica and gives its log and data to its successor.
    ///
    /// # Errors
    /// Journal or engine errors. Everything then still belongs to the source.
    pub(crate) async fn transfer_to_successor(
        &self,
        config: &ShardConfig,
        source: ReplicaId,
        successor: ReplicaId,
    ) -> Result<(), StartError> {
        let group = GroupId::from(config.shard);
        let held = self.get(group).filter(|replica| replica.id() == source);
        if let Some(replica) = held {
            replica.retire("its group lost its majority and was replaced by a new group").await;
            self.held.write().remove(&group);
            self.creating.lock().remove(&group);
        }
        force_new_group(&self.context, config, successor).await
    }
}
