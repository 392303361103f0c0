//! Plans when an AP replica becomes a departed one, and when that leaves the map.
//!
//! **Invariant.** An AP replica leaves the map without a hand-over only if its node is forgotten.

use super::{PlanBuilder, keyspace_spec::invalid};
use crate::metadata::model::{ClusterMap, NodeState, Row, ShardRow, operator::Origin};
use kvorum_api::{AdminError, Feature, Mode, NodeId, ReplicaId, ShardId};

/// Whether an operator removes the replica on `node` without waiting for writes that were not given up.
pub(super) fn leaves_writes_behind(map: &ClusterMap, shard: ShardId, node: NodeId, origin: Origin) -> bool {
    let may_return = map.nodes.get(&node).is_some_and(|row| row.state != NodeState::Forgetting);
    origin == Origin::Repair && map.mode_of(shard) == Mode::Ap && may_return
}

/// Refuses such an operator while the map cannot record the departed replica.
pub(super) fn check_may_depart(
    map: &ClusterMap,
    shard: ShardId,
    node: NodeId,
    origin: Origin,
) -> Result<(), AdminError> {
    if map.has(Feature::DepartedReplicas) || !leaves_writes_behind(map, shard, node, origin) {
        return Ok(());
    }
    let problem = format!(
        "node {node} may have AP writes that no other has, and replacing it before the upgrade is finalized would lose \
         them: start it, or give them up with `kvctl node forget {node}`"
    );
    Err(invalid("node", problem))
}

/// Refuses what needs a shard's departed replica on `node` to be gone.
pub(super) fn still_departed(field: &'static str, shard: ShardId, node: NodeId) -> AdminError {
    let problem = format!(
        "node {node} has not handed over the writes of its departed replica of shard {shard}: start it and wait, or \
         give them up with `kvctl node forget {node}`"
    );
    invalid(field, problem)
}

impl PlanBuilder<'_> {
    /// Drops a departed replica, unless the members that it handed over to have changed since.
    pub(super) fn release_departed(&mut self, shard: ShardId, replica: ReplicaId, epoch: u64) {
        if let Some(row) = self.map.shards.get(&shard).filter(|row| row.epoch == epoch) {
            self.drop_departed(row, |(departed, _)| departed == replica);
        }
    }

    /// Drops the departed replicas of a node that is forgotten.
    pub(super) fn give_up_departed(&mut self, node: NodeId) {
        for row in self.map.shards.values() {
            self.drop_departed(row, |(_, holder)| holder == node);
        }
    }

    fn drop_departed(&mut self, row: &ShardRow, is_dropped: impl Fn((ReplicaId, NodeId)) -> bool) {
        let departed: Vec<_> = row.departed.iter().copied().filter(|address| !is_dropped(*address)).collect();
        if departed != row.departed {
            self.put(Row::Shard(ShardRow { departed, ..row.clone() }));
        }
    }
}
