//! The `Gossip` gRPC service: this node's gossip view, for `kvctl cluster status`.

use crate::{frontend::Frontend, gossip::GossipPeer};
use kvorum_api::{NodeId, proto};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Serves `kv.v1.Gossip`.
pub struct GossipService(pub Arc<Frontend>);

#[tonic::async_trait]
impl proto::gossip_server::Gossip for GossipService {
    async fn view(&self, _: Request<proto::GossipViewRequest>) -> Result<Response<proto::GossipViewReply>, Status> {
        let frontend = &self.0;
        let map = frontend.node.map();
        let mut nodes = Vec::new();
        for (node, peer) in &frontend.gossip.view().peers {
            let address = map.nodes.get(node).map(|row| row.client.clone()).unwrap_or_default();
            nodes.push(describe(*node, address, peer));
        }
        Ok(Response::new(proto::GossipViewReply { node: frontend.id.0, nodes }))
    }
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
