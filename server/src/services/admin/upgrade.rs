//! Upgrade status for the admin API: the cluster's feature version and those that its nodes support.
//!
//! Blockers are reported as this node sees them; the metadata leader decides by its own view.

use super::describe;
use crate::frontend::{Frontend, router::RoutingTable};
use kvorum_api::{NodeId, StartCount, proto};
use kvorum_consensus::metadata::{common_feature_version, upgrade_blockers};
use std::collections::BTreeSet;

/// Builds the status from the local cluster map.
#[must_use]
pub fn reply(frontend: &Frontend, table: &RoutingTable, start: StartCount) -> proto::UpgradeReply {
    let map = &table.map;
    let lost: BTreeSet<NodeId> =
        map.nodes.keys().copied().filter(|node| frontend.node.liveness().is_lost(*node)).collect();
    proto::UpgradeReply {
        behaviour: map.feature_version.0,
        newest: common_feature_version(map).0,
        nodes: describe::node_descriptions(table, &frontend.node, (frontend.id, start.count())),
        in_the_way: upgrade_blockers(map, &lost),
        map_revision: map.revision,
    }
}
