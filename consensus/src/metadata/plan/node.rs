//! Plans node lifecycle changes (drain, recommission, remove) and feature version upgrades. Pure.
//!
//! **Invariant.** A node is drained only if its replicas can go elsewhere, and removed only if it is down. Removed
//! nodes are recognised by id, since ids only grow.

use super::{PlanBuilder, keyspace_spec::invalid};
use crate::metadata::model::{ClusterMap, ClusterVersion, NodeRow, NodeState, Row, RowEdit, RowKey};
use kvorum_api::{AdminError, Feature, NodeId};
use std::collections::BTreeSet;

/// How many node ids an error message lists.
const NODES_SHOWN: usize = 16;

impl PlanBuilder<'_> {
    pub(crate) fn set_node_state(
        &mut self,
        node: NodeId,
        state: NodeState,
        now_ms: u64,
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
                self.give_up_departed(node);
                if !holds_replicas {
                    self.edits.push(RowEdit::Remove(RowKey::Node(node)));
                    return Ok(());
                }
                let map = self.map;
                self.cancel_conversions(&format!("node {node} was forgotten"), now_ms, |source, conversion| {
                    map.nodes_of(source).contains(&node) || map.nodes_of(conversion.target).contains(&node)
                });
                PlanBuilder::new(&self.planned_map()).check_capacity_without(row, lost)?;
            }
        }
        if row.state != state {
            self.put(Row::Node(NodeRow { state, ..row.clone() }));
        }
        Ok(())
    }

    /// Whether the node holds or is about to hold any replica.
    fn holds_replicas(&self, node: NodeId) -> bool {
        let replicas = self.map.shards.values().flat_map(|row| &row.replicas);
        replicas.chain(&self.map.metadata).any(|replica| replica.node == node)
    }

    /// Checks that the remaining nodes can take over this node's replicas.
    fn check_capacity_without(&self, leaving: &NodeRow, lost: &BTreeSet<NodeId>) -> Result<(), AdminError> {
        self.check_zone_without(leaving, lost)?;
        let others = self.map.nodes.values().filter(|row| row.node != leaving.node);
        let left = others.filter(|row| row.state == NodeState::Active && !lost.contains(&row.node)).count();
        let is_here = |keyspace| {
            let mut shards = self.map.shards.values().filter(|row| row.keyspace == keyspace);
            shards.any(|row| row.replicas.iter().any(|replica| replica.node == leaving.node))
        };
        // A dropped keyspace goes on with fewer replicas.
        let live = self.map.keyspaces.values().filter(|row| !row.is_dropped());
        let largest = live.filter(|row| is_here(row.id)).max_by_key(|row| row.replicas);
        let blocking = largest.filter(|row| row.replicas as usize > left);
        if let Some(row) = blocking {
            let problem = format!(
                "keyspace {:?} has {} replicas of each shard, and without node {} only {left} nodes that are up could hold \
                 them: add a node first, or lower the count with `kvctl keyspace alter --replicas`",
                row.name, row.replicas, leaving.node
            );
            return Err(invalid("node", problem));
        }
        self.check_regions_without(leaving, lost)?;
        if left == 0 {
            return Err(invalid("node", format!("node {} is the last one that is up: add a node first", leaving.node)));
        }
        Ok(())
    }

    /// Checks that this node's zone keeps enough nodes for the keyspaces that count their replicas by zone.
    fn check_zone_without(&self, leaving: &NodeRow, lost: &BTreeSet<NodeId>) -> Result<(), AdminError> {
        let NodeRow { node, zone, .. } = leaving;
        let others = self.map.nodes.values().filter(|other| other.node != *node && other.zone == *zone);
        let left = others.filter(|other| other.state == NodeState::Active && !lost.contains(&other.node)).count();
        for row in self.map.keyspaces.values().filter(|row| !row.is_dropped()) {
            let count = row.options.zones.replicas_in(zone);
            if left < count as usize && self.map.nodes_of(row.id).contains(node) {
                let problem = format!(
                    "keyspace {:?} keeps {count} replicas in zone {zone:?}, where without node {node} only {left} \
                     nodes are up: add a node there first",
                    row.name
                );
                return Err(invalid("node", problem));
            }
        }
        Ok(())
    }

    /// Checks that the regions of this node's replicas keep enough nodes.
    fn check_regions_without(&self, leaving: &NodeRow, lost: &BTreeSet<NodeId>) -> Result<(), AdminError> {
        let map = self.map;
        let node = leaving.node;
        for row in map.serving_shards().filter(|row| map.replica_on(row.shard, node).is_some()) {
            let Some(region) = map.region_of(row.shard) else { continue };
            let Some(keyspace) = map.keyspaces.get(&row.keyspace).filter(|row| !row.is_dropped()) else { continue };
            let others = map.nodes.values().filter(|other| other.node != node && region.has_zone(&other.zone));
            let left = others.filter(|other| other.state == NodeState::Active && !lost.contains(&other.node)).count();
            if left < keyspace.replicas as usize {
                let problem = format!(
                    "keyspace {:?} keeps {} replicas in the region {region}, where without node {node} only {left} \
                     nodes are up: add a node there first, or a zone to the region",
                    keyspace.name, keyspace.replicas
                );
                return Err(invalid("node", problem));
            }
        }
        Ok(())
    }

    /// Raises the cluster's feature version to `wanted`, or to the highest that all nodes support.
    pub(crate) fn raise_feature_version(
        &mut self,
        wanted: Option<ClusterVersion>,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(), AdminError> {
        let current = self.map.feature_version;
        if let Some(wanted) = wanted.filter(|wanted| *wanted < current) {
            let problem = format!(
                "the cluster is at feature version {} already, and it cannot be lowered to {}",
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
                "not every node supports feature version {}: {}. Upgrade them, or forget them, first",
                wanted.0,
                outdated.join(", ")
            );
            return Err(invalid("behaviour", problem));
        }
        if wanted > current {
            self.put(Row::ClusterVersion(wanted));
        }
        if Feature::DefaultReplicas.is_in(wanted.0) && !self.map.has(Feature::DefaultReplicas) {
            self.raise_older_defaults();
            self.raise_older_backlog_policies();
        }
        Ok(())
    }
}

/// The highest feature version that all nodes have announced.
#[must_use]
pub fn common_feature_version(map: &ClusterMap) -> ClusterVersion {
    map.nodes.values().map(|row| row.feature_version).min().unwrap_or(map.feature_version)
}

/// What blocks an upgrade: nodes that are down or have not announced their version. A dead node may return with any
/// build, so it blocks until it is removed.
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
        let why = format!("node {node} has not announced its feature version yet: wait until it has");
        row.build.is_empty().then_some(why)
    };
    map.nodes.values().filter_map(blocker).collect()
}

/// Why a build that supports versions up to `supported` must not run in this cluster; `None` if it may.
#[must_use]
pub fn build_too_old(map: &ClusterMap, supported: ClusterVersion) -> Option<String> {
    (map.feature_version > supported).then(|| {
        format!(
            "this build supports feature versions up to {}, and the cluster has been raised to {}: start a newer build",
            supported.0, map.feature_version.0
        )
    })
}

/// The error for an unknown node id; lists the known ones.
pub(crate) fn unknown_node(map: &ClusterMap, node: NodeId) -> AdminError {
    let known: Vec<String> = map.nodes.keys().take(NODES_SHOWN).map(ToString::to_string).collect();
    let more = map.nodes.len() - known.len();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    let is_gone = if map.was_removed(node) { " any more, it was forgotten" } else { "" };
    AdminError::NotFound { what: format!("node {node}{is_gone}: the cluster has {}{more}", known.join(", ")) }
}
