//! Departed replicas: AP replicas that were replaced while their node did not answer.
//!
//! An unreachable node may still acknowledge writes below `quorum`, so its replica stays in the map until it has handed
//! those over.
//!
//! **Invariant.** A node never has both a departed and a current replica of one shard.

use super::{ClusterMap, ShardRow};
use kvorum_api::{NodeId, ReplicaId, text::named};
use std::collections::BTreeSet;

impl ShardRow {
    /// The departed replica on a node, if it has one.
    #[must_use]
    pub fn departed_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.departed.iter().find(|(_, holder)| *holder == node).map(|(replica, _)| *replica)
    }
}

impl ClusterMap {
    /// The nodes that have a departed replica.
    #[must_use]
    pub fn departed_nodes(&self) -> BTreeSet<NodeId> {
        self.shards.values().flat_map(|row| &row.departed).map(|(_, node)| *node).collect()
    }

    /// Names the shards of which a node has a departed replica, and their keyspaces; `None` if it has none.
    #[must_use]
    pub fn describe_departed(&self, node: NodeId) -> Option<String> {
        let rows: Vec<&ShardRow> = self.shards.values().filter(|row| row.departed_on(node).is_some()).collect();
        if rows.is_empty() {
            return None;
        }
        let shards: Vec<u64> = rows.iter().map(|row| row.shard.0).collect();
        let keyspaces = rows.iter().filter_map(|row| self.keyspaces.get(&row.keyspace));
        let names: BTreeSet<&str> = keyspaces.map(|keyspace| keyspace.name.as_str()).collect();
        Some(format!("{} of {}", named("shard", &shards), named("keyspace", &Vec::from_iter(names))))
    }
}
