//! A group's applied membership, for comparison with the cluster map.

use super::codec::raft::decode_stored_membership;
use kvorum_api::ReplicaId;
use kvorum_storage::cp_shard::ShardState;
use std::collections::BTreeSet;

/// The members of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// One voter set, two in a joint configuration, or none before bootstrap.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// Non-voting replicas.
    pub learners: BTreeSet<ReplicaId>,
}

impl Members {
    /// The last membership applied to a shard, or `None` if it cannot be decoded.
    #[must_use]
    pub fn applied(state: &ShardState) -> Option<Self> {
        let stored = decode_stored_membership(state.applied.membership.clone()).ok()?;
        let membership = stored.membership();
        let set = |ids: &BTreeSet<u64>| ids.iter().copied().map(ReplicaId).collect();
        Some(Members {
            voters: membership.get_joint_config().iter().map(set).collect(),
            learners: membership.learner_ids().map(ReplicaId).collect(),
        })
    }
}
