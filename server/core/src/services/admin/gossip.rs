//! This node's gossip view, for `kvctl cluster status`.

use super::AdminCall;
use crate::{error::Error, gossip::GossipPeer};
use kvorum_api::{NodeId, proto};

pub async fn view(call: &AdminCall, _: proto::GossipViewRequest) -> Result<proto::GossipViewReply, Error> {
    let frontend = call.frontend();
    let map = frontend.node.map();
    let mut nodes = Vec::new();
    for (node, peer) in &frontend.gossip.view().peers {
        let address = map.nodes.get(node).map(|row| row.client.clone()).unwrap_or_default();
        nodes.push(describe(*node, address, peer));
    }
    Ok(proto::GossipViewReply { node: frontend.id.0, nodes })
}

fn describe(node: NodeId, address: String, peer: &GossipPeer) -> proto::GossipNode {
    let liveness = if peer.is_alive {
        "alive"
    } else if peer.is_dead() {
        "dead"
    } else {
        "unknown"
    };
    let summary = &peer.summary;
    proto::GossipNode {
        node: node.0,
        address,
        liveness: liveness.to_owned(),
        heard_ms_ago: peer.silence.as_millis() as u64,
        start_count: peer.start.count(),
        build: summary.build.clone(),
        zone: summary.zone.clone(),
        replicas: summary.replicas,
        map_revision: summary.map_revision,
        condition: summary.condition.map(|condition| proto::GossipCondition {
            draining: condition.is_draining,
            disk_full: condition.is_disk_full,
            load_percent: condition.load_percent,
        }),
    }
}
