//! The summary that this node gossips about itself.

use super::load::LoadMeter;
use crate::{
    frontend::Frontend,
    gossip::{Condition, Summary, SummaryFn, digest::Digests},
};
use kvorum_api::NodeId;
use kvorum_consensus::metadata::NodeState;
use std::{collections::BTreeMap, sync::Arc};

/// Describes the node behind `frontend` each time it is called.
pub fn summary_fn(frontend: Arc<Frontend>, zone: String) -> SummaryFn {
    let load = LoadMeter::new();
    Box::new(move || {
        let map = frontend.node.map();
        let replicas = map.shards.values().flat_map(|row| &row.replicas).chain(&map.metadata);
        let is_being_emptied = map.nodes.get(&frontend.id).is_some_and(|row| row.state != NodeState::Active);
        let condition = Condition {
            is_draining: frontend.is_draining() || is_being_emptied,
            is_disk_full: frontend.node.is_disk_full(),
            load_percent: load.percent(&frontend.admission),
        };
        Summary {
            map_revision: map.revision,
            build: crate::build::name(),
            replicas: replicas.filter(|row| row.node == frontend.id).count() as u64,
            zone: zone.clone(),
            condition: Some(condition),
            digests: digests(&frontend),
        }
    })
}

/// For each peer, the digests of the AP shards of which both nodes hold a member.
pub(super) fn digests(frontend: &Frontend) -> BTreeMap<NodeId, Digests> {
    let mut replicas = frontend.node.replicas().ap_replicas();
    replicas.sort_by_key(|replica| replica.shard_id());
    let mut digests: BTreeMap<NodeId, Digests> = BTreeMap::new();
    for replica in replicas {
        let config = replica.config();
        if !config.holders().any(|node| node == frontend.id) {
            continue;
        }
        let vector = replica.shard().vector();
        for peer in config.holders().filter(|node| *node != frontend.id) {
            digests.entry(peer).or_default().add(config.keyspace, config.shard, &vector);
        }
    }
    digests
}
