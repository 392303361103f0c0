//! Upgrade status for the admin API: the cluster's feature version and those that its nodes support.
//!
//! Blockers are reported as this node sees them; the metadata leader decides by its own view.

use super::AdminCall;
use crate::{
    error::Error,
    frontend::router::RoutingTable,
    services::{context::ServerContext, describe},
};
use kvorum_api::{NodeId, proto};
use kvorum_consensus::metadata::{MetadataCommand, common_feature_version, upgrade_blockers};
use std::collections::BTreeSet;

pub async fn status(call: &AdminCall, _: proto::UpgradeStatusRequest) -> Result<proto::UpgradeReply, Error> {
    Ok(reply(&call.context, &call.frontend().router.table()))
}

pub async fn finalize(call: &AdminCall, request: proto::FinalizeUpgradeRequest) -> Result<proto::UpgradeReply, Error> {
    call.authorize(&request, "").await?;
    let (_, table) = call.change(MetadataCommand::RaiseFeatureVersion { feature_version: None }).await?;
    Ok(reply(&call.context, &table))
}

/// Builds the status from the local cluster map.
#[must_use]
pub(super) fn reply(context: &ServerContext, table: &RoutingTable) -> proto::UpgradeReply {
    let map = &table.map;
    let lost: BTreeSet<NodeId> =
        map.nodes.keys().copied().filter(|node| context.frontend.node.liveness().is_lost(*node)).collect();
    proto::UpgradeReply {
        behaviour: map.feature_version.0,
        newest: common_feature_version(map).0,
        nodes: describe::node_descriptions(context, table),
        in_the_way: upgrade_blockers(map, &lost),
        map_revision: map.revision,
    }
}
