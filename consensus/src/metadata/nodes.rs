//! Planning what becomes of nodes: drained, taken back, forgotten; and what all of them are wished to apply. Pure.
//!
//! **Invariant.** Nobody is drained whose replicas have nowhere to go, and nobody who lives is forgotten. Whoever was
//! forgotten is recognised by its id: ids only grow.

use super::{
    map::{ClusterMap, ClusterVersion, NodeRow, NodeState, Row, RowEdit, RowKey},
    plan::PlanBuilder,
    wish::invalid,
};
use kvorum_api::{AdminError, NodeId};
use std::collections::BTreeSet;

/// Nodes that a message names.
const NODES_SHOWN: usize = 16;

impl PlanBuilder<'_> {
    pub(super) fn set_node_state(
        &mut self,
        node: NodeId,
        state: NodeState,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(), AdminError> {
        let Some(row) = self.map.nodes.get(&node) else {
            return Err(unknown_node(self.map, node));
        };
        self.node = Some(node);
        let holds_replicas = self.holds_replicas(node);
        match state {
            NodeState::Active => {}
            NodeState::Draining => self.check_capacity_without(row, lost)?,
            NodeState::Forgetting => {
                if !lost.contains(&node) {
                    let problem = format!(
                        "node {node} is alive: drain it (kvctl node drain {node}), stop it, and forget it then"
                    );
                    return Err(invalid("node", problem));
                }
                if !holds_replicas {
                    self.edits.push(RowEdit::Remove(RowKey::Node(node)));
                    return Ok(());
                }
                self.check_capacity_without(row, lost)?;
            }
        }
        if row.state != state {
            self.put(Row::Node(NodeRow { state, ..row.clone() }));
        }
        Ok(())
    }

    /// Whether a node holds anything, or is to.
    fn holds_replicas(&self, node: NodeId) -> bool {
        let replicas = self.map.shards.values().flat_map(|row| &row.replicas);
        replicas.chain(&self.map.metadata).any(|replica| replica.node == node)
    }

    /// Whether the others can hold what this one does.
    fn check_capacity_without(&self, leaving: &NodeRow, lost: &BTreeSet<NodeId>) -> Result<(), AdminError> {
        let others = self.map.nodes.values().filter(|row| row.node != leaving.node);
        let left = others.filter(|row| row.state == NodeState::Active && !lost.contains(&row.node)).count();
        let is_here = |keyspace| {
            let mut shards = self.map.shards.values().filter(|row| row.keyspace == keyspace);
            shards.any(|row| row.replicas.iter().any(|replica| replica.node == leaving.node))
        };
        let largest = self.map.keyspaces.values().filter(|row| is_here(row.id)).max_by_key(|row| row.replicas);
        let blocking = largest.filter(|row| row.replicas as usize > left);
        if let Some(row) = blocking {
            let problem = format!(
                "keyspace {:?} has {} replicas of each shard, and without node {} only {left} nodes that are up could hold \
                 them: add a node first",
                row.name, row.replicas, leaving.node
            );
            return Err(invalid("node", problem));
        }
        if left == 0 {
            return Err(invalid("node", format!("node {} is the last one that is up: add a node first", leaving.node)));
        }
        Ok(())
    }

    /// Has every shard apply a newer behaviour, `None` = the newest that every node can.
    pub(super) fn raise_feature_version(
        &mut self,
        wanted: Option<ClusterVersion>,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(), AdminError> {
        let current = self.map.feature_version;
        if let Some(wanted) = wanted.filter(|wanted| *wanted < current) {
            let problem = format!(
                "the cluster applies behaviour {} already, and behaviours are not taken back: {} cannot be asked for",
                current.0, wanted.0
            );
            return Err(invalid("behaviour", problem));
        }
        let blockers = upgrade_blockers(self.map, lost);
        if !blockers.is_empty() {
            return Err(invalid("behaviour", blockers.join("; ")));
        }
        let newest = common_feature_version(self.map);
        let wanted = wanted.unwrap_or(newest.max(current));
        if wanted > newest {
            let outdated = self.map.nodes.values().filter(|row| row.feature_version < wanted);
            let outdated: Vec<String> = outdated
                .map(|row| format!("node {} ({:?}, up to {})", row.node, row.build, row.feature_version.0))
                .collect();
            let problem = format!(
                "not every node can apply behaviour {}: {}. Upgrade them, or forget them, first",
                wanted.0,
                outdated.join(", ")
            );
            return Err(invalid("behaviour", problem));
        }
        if wanted > current {
            self.put(Row::ClusterVersion(wanted));
        }
        Ok(())
    }
}

/// The newest behaviour that every node of the cluster says it can apply.
#[must_use]
pub fn common_feature_version(map: &ClusterMap) -> ClusterVersion {
    map.nodes.values().map(|row| row.feature_version).min().unwrap_or(map.feature_version)
}

/// Why nobody knows what all nodes can apply: those that have not said it, and those that do not answer. A dead node
/// may come back with any build, so it holds an upgrade up until it is forgotten.
#[must_use]
pub fn upgrade_blockers(map: &ClusterMap, lost: &BTreeSet<NodeId>) -> Vec<String> {
    let blocker = |row: &NodeRow| {
        let node = row.node;
        if lost.contains(&node) {
            return Some(format!(
                "node {node} does not answer, and may come back with an older build: start it, or forget it first \
                 (kvctl node forget {node})"
            ));
        }
        let why = format!("node {node} has not said yet which behaviours it can apply: wait until it has");
        row.build.is_empty().then_some(why)
    };
    map.nodes.values().filter_map(blocker).collect()
}

/// Why a node of this build must not go on in a cluster of that map; `None` = it may.
#[must_use]
pub fn build_too_old(map: &ClusterMap, supported: ClusterVersion) -> Option<String> {
    (map.feature_version > supported).then(|| {
        format!(
            "this build applies behaviours up to {}, and the cluster has been raised to {}: start a newer build",
            supported.0, map.feature_version.0
        )
    })
}

/// A node that is none, and those that are.
pub(crate) fn unknown_node(map: &ClusterMap, node: NodeId) -> AdminError {
    let known: Vec<String> = map.nodes.keys().take(NODES_SHOWN).map(ToString::to_string).collect();
    let more = map.nodes.len() - known.len();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    let is_gone = if map.was_removed(node) { " any more, it was forgotten" } else { "" };
    AdminError::NotFound { what: format!("node {node}{is_gone}: the cluster has {}{more}", known.join(", ")) }
}
