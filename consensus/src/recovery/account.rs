//! What a node says of itself when a majority was lost: what it holds, whom it heard, what it has promised.

use super::FencedNodes;
use kvorum_api::{LogPosition, NodeId, ReplicaId, ShardId};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// What one node says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// What it has promised so far.
    pub fenced: FencedNodes,
    /// The nodes of the cluster that its map knows and that are not lost for good.
    pub nodes: BTreeSet<NodeId>,
    /// The revision of its map.
    pub revision: u64,
    /// How long it has not heard from each of those that are called lost; at most as long as it has run itself.
    pub unreachable_for: BTreeMap<NodeId, Duration>,
    /// The replicas it holds.
    pub replicas: Vec<ReplicaReport>,
}

/// One replica that survived.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaReport {
    /// Of which shard; 0 = the metadata.
    pub shard: ShardId,
    /// Its id.
    pub replica: ReplicaId,
    /// The end of its log; `None` = it has never logged anything.
    pub last: Option<LogPosition>,
    /// Up to here it knows that entries are decided.
    pub committed: u64,
    /// The shard's logged time where it stands, Unix milliseconds.
    pub written_ms: u64,
    /// The voters by the newest membership in its log: one set, or two while they change.
    pub voters: Vec<Vec<(ReplicaId, NodeId)>>,
}
