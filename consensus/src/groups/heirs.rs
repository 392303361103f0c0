//! Heirs: a replica that survived the loss of its majority leaves what it has to a new one, alone in a new group (rule
//! G9).
//!
//! ```text
//!   map: source ─▶ heir ──▶ the source's Raft instance ends ──▶ its log is the heir's ──▶ the heir is held, and leads
//!                                       └── a crash anywhere: the journal says whose it is; the next map repeats it
//! ```
//!
//! **Invariant.** A source is never erased while the map names its heir. The heir is held only once the log is its own.

use super::ReplicaRegistry;
use crate::{config::ShardConfig, cp::refound::force_new_group, metadata::ClusterMap, node::StartError};
use kvorum_api::{GroupId, ReplicaId};

impl ReplicaRegistry {
    /// Has the heirs that the map places here take over what their sources left here.
    ///
    /// # Errors
    /// The first that could not: it is tried again with the next round. The others have.
    pub(super) async fn take_over(&self, map: &ClusterMap) -> Result<(), StartError> {
        let mut first_failure = Ok(());
        for (shard, source, successor) in map.successors_on(self.context.me()) {
            let Some(row) = map.shards.get(&shard) else { continue };
            let held = self.get(GroupId::from(shard)).map(|replica| replica.id());
            let owner = held.or_else(|| self.recorded_owner(GroupId::from(shard), &row.initial_members));
            let Some(assignment) = super::assignment_of(map, row).filter(|_| owner == Some(source)) else { continue };
            first_failure = first_failure.and(self.transfer_to_successor(&assignment.config, source, successor).await);
        }
        first_failure
    }

    /// Ends a replica, and gives its heir what it had.
    ///
    /// # Errors
    /// The journal's or the engine's: then all of it is still the source's.
    pub(crate) async fn transfer_to_successor(
        &self,
        config: &ShardConfig,
        source: ReplicaId,
        successor: ReplicaId,
    ) -> Result<(), StartError> {
        let group = GroupId::from(config.shard);
        let held = self.get(group).filter(|replica| replica.id() == source);
        if let Some(replica) = held {
            replica.retire("its group lost its majority and goes on in a new one").await;
            self.held.write().remove(&group);
            self.creating.lock().remove(&group);
        }
        force_new_group(&self.context.env, &self.context.health, config, (successor, self.context.me())).await
    }
}
