//! A surviving node's report for unsafe recovery.

use crate::hard_state::FencedNodes;
use kvorum_api::{LogPosition, NodeId, ReplicaId, ShardId};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// One node's state, as reported to the recovery coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The nodes it has fenced so far.
    pub fenced: FencedNodes,
    /// The nodes in its map that are not permanently lost.
    pub nodes: BTreeSet<NodeId>,
    /// The revision of its map.
    pub revision: u64,
    /// The time since its last contact with each node declared lost; at most its own uptime.
    pub unreachable_for: BTreeMap<NodeId, Duration>,
    /// The replicas it holds.
    pub replicas: Vec<ReplicaReport>,
}

/// One surviving replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaReport {
    /// Its shard; 0 is the metadata group.
    pub shard: ShardId,
    /// Its id.
    pub replica: ReplicaId,
    /// The end of its log; `None` = it has never logged anything. See also [`ReplicaReport::keeps_rows`].
    pub last: Option<LogPosition>,
    /// Its commit index.
    pub committed: u64,
    /// The shard's logged time on this replica, in Unix milliseconds.
    pub written_ms: u64,
    /// The voters of the newest membership in its log: one set, or two in joint consensus.
    pub voters: Vec<Vec<(ReplicaId, NodeId)>>,
}

impl ReplicaReport {
    /// Whether this CP replica has no log, but the rows of an ancestor whose split it missed. It then reports position
    /// zero without voters.
    #[must_use]
    pub fn keeps_rows(&self) -> bool {
        self.last == Some(LogPosition::default()) && self.voters.is_empty()
    }
}
