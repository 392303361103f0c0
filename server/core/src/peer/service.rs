//! The `Peer` gRPC service: envelopes from other nodes, and join requests.
//!
//! **Invariant.** Every envelope gets an envelope in response, even a refused or malformed one. No input can stop the
//! node.
//!
//! Envelopes are opaque here; their codec is in `consensus`.

use super::{
    inbound::{self, ResponseStream},
    join::JoinHandler,
};
use crate::tls::{PeerIdentity, PeerInfo};
use bytes::Bytes;
use kvorum_api::proto;
use kvorum_consensus::Node;
use std::sync::Arc;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

/// Serves `kv.v1.Peer`.
pub struct PeerService {
    node: Arc<Node>,
    join_handler: Arc<JoinHandler>,
    stop: watch::Receiver<bool>,
}

impl PeerService {
    /// Lanes end when `stop` is set; otherwise they would block the listener's shutdown.
    #[must_use]
    pub fn new(node: Arc<Node>, join_handler: Arc<JoinHandler>, stop: watch::Receiver<bool>) -> Self {
        PeerService { node, join_handler, stop }
    }
}

#[tonic::async_trait]
impl proto::peer_server::Peer for PeerService {
    type LaneStream = ResponseStream;

    async fn lane(&self, request: Request<Streaming<proto::LaneFrame>>) -> Result<Response<ResponseStream>, Status> {
        let node = Arc::clone(&self.node);
        let handle = move |envelope: Bytes| {
            let node = Arc::clone(&node);
            async move { node.handle(envelope).await }
        };
        let identity = request.extensions().get::<PeerInfo>().map_or(PeerIdentity::Joiner, |info| info.identity);
        Ok(Response::new(inbound::serve(
            inbound::authenticate(request.into_inner(), identity),
            handle,
            self.stop.clone(),
        )))
    }

    async fn join(&self, request: Request<proto::JoinRequest>) -> Result<Response<proto::JoinReply>, Status> {
        self.join_handler.join(request).await
    }
}
