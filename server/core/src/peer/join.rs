//! Join requests, and their handler, which authenticates a new node and assigns its id.
//!
//! **Invariant.** A request without a valid proof of the cluster key learns nothing and changes nothing.

use crate::{
    cluster_key::{ClusterKey, ClusterKeys},
    config,
    error::Error,
    tls::PeerInfo,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{
    AdminError, ClusterId, NodeId, Refused,
    proto::{self, peer_server::Peer},
};
use tonic::{Request, Response, Status};

/// HMAC label of join requests, including a version.
const PURPOSE: &str = "kvorum join 1";

/// The details a joining node sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// The data directory's number.
    pub directory: u128,
    /// Advertised client address.
    pub client: String,
    /// Advertised peer address.
    pub peer: String,
    pub zone: String,
}

impl JoinRequest {
    /// Encodes the request with its HMAC proof.
    #[must_use]
    pub fn to_proto(&self, key: &ClusterKey) -> proto::JoinRequest {
        proto::JoinRequest {
            directory: Bytes::copy_from_slice(&self.directory.to_be_bytes()),
            client: self.client.clone(),
            peer: self.peer.clone(),
            zone: self.zone.clone(),
            proof: key.prove(PURPOSE, &self.parts(&self.directory.to_be_bytes())).into(),
        }
    }

    /// Decodes a request; `None` if it is malformed or its proof is invalid.
    #[must_use]
    pub fn verified(request: proto::JoinRequest, key: &ClusterKey) -> Option<Self> {
        let directory: [u8; 16] = request.directory.as_ref().try_into().ok()?;
        let joiner = JoinRequest {
            directory: u128::from_be_bytes(directory),
            client: request.client,
            peer: request.peer,
            zone: request.zone,
        };
        if key.verify(PURPOSE, &joiner.parts(&directory), &request.proof) { Some(joiner) } else { None }
    }

    fn parts<'a>(&'a self, directory: &'a [u8; 16]) -> [&'a [u8]; 4] {
        [directory, self.client.as_bytes(), self.peer.as_bytes(), self.zone.as_bytes()]
    }
}

/// Assigns a node id through the metadata service; returns it with an encoded map that includes the node.
pub type AddNodeFn = Box<dyn Fn(JoinRequest) -> BoxFuture<'static, Result<(NodeId, Bytes), AdminError>> + Send + Sync>;

/// Serves `kv.v1.Peer`, whose one method is the join request.
pub struct JoinHandler {
    keys: ClusterKeys,
    cluster: ClusterId,
    add_node: AddNodeFn,
}

impl JoinHandler {
    #[must_use]
    pub fn new(keys: ClusterKeys, cluster: ClusterId, add_node: AddNodeFn) -> Self {
        JoinHandler { keys, cluster, add_node }
    }
}

#[tonic::async_trait]
impl Peer for JoinHandler {
    /// Fails if the proof or an address is invalid, or if the metadata service is unavailable.
    async fn join(&self, request: Request<proto::JoinRequest>) -> Result<Response<proto::JoinReply>, Status> {
        let from = request.extensions().get::<PeerInfo>().map(|info| info.remote);
        let verified = |key| JoinRequest::verified(request.get_ref().clone(), &key);
        let Some(joiner) = self.keys.accepted().into_iter().find_map(verified) else {
            tracing::warn!(?from, "rejected a join request with the wrong cluster key");
            return Err(Error::from(AdminError::WrongKey).into());
        };
        check(&joiner).map_err(Error::from)?;
        let (node, map) = (self.add_node)(joiner).await.map_err(Error::from)?;
        tracing::info!(%node, ?from, "node joined");
        Ok(Response::new(proto::JoinReply { cluster: Bytes::copy_from_slice(&self.cluster.0), node: node.0, map }))
    }
}

fn check(joiner: &JoinRequest) -> Result<(), Refused> {
    for (field, address) in [("client", &joiner.client), ("peer", &joiner.peer)] {
        if !config::is_host_and_port(address) {
            return Err(Refused::Malformed { field, problem: format!("{address:?} is not host:port") });
        }
    }
    if joiner.zone.len() > config::ZONE_BYTES_MAX {
        let problem = format!("has {} bytes: use at most {}", joiner.zone.len(), config::ZONE_BYTES_MAX);
        return Err(Refused::Malformed { field: "zone", problem });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;
    use tonic_types::StatusExt as _;

    fn handler() -> JoinHandler {
        let add_node = |joiner: JoinRequest| -> BoxFuture<'static, Result<(NodeId, Bytes), AdminError>> {
            Box::pin(async move { Ok((NodeId(joiner.directory as u64), Bytes::from_static(b"map"))) })
        };
        JoinHandler::new(ClusterKey::new([1; 32]).into(), ClusterId([9; 16]), Box::new(add_node))
    }

    fn joiner(client: &str, zone: &str) -> JoinRequest {
        JoinRequest { directory: 4, client: client.into(), peer: "a:2".into(), zone: zone.into() }
    }

    #[tokio::test]
    async fn node_with_cluster_key_joins() {
        let request = joiner("a:1", "").to_proto(&ClusterKey::new([1; 32]));
        let reply = handler().join(Request::new(request)).await.unwrap().into_inner();
        assert_eq!((reply.node, reply.map.as_ref(), reply.cluster.as_ref()), (4, &b"map"[..], &[9; 16][..]));
    }

    #[tokio::test]
    async fn wrong_key_or_empty_request_is_rejected() {
        let other = joiner("a:1", "").to_proto(&ClusterKey::new([2; 32]));
        for request in [other, proto::JoinRequest::default()] {
            let status = handler().join(Request::new(request)).await.unwrap_err();
            assert_eq!(status.code(), Code::PermissionDenied);
            assert_eq!(status.get_details_error_info().unwrap().reason, "WRONG_KEY");
        }
    }

    #[tokio::test]
    async fn invalid_address_or_zone_is_rejected() {
        let key = ClusterKey::new([1; 32]);
        for joiner in [joiner("here", ""), joiner("a:0", ""), joiner("a:1", &"z".repeat(65))] {
            let status = handler().join(Request::new(joiner.to_proto(&key))).await.unwrap_err();
            assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
        }
    }

    #[test]
    fn request_verifies_only_with_right_key_and_unchanged_fields() {
        let key = ClusterKey::new([1; 32]);
        assert_eq!(JoinRequest::verified(joiner("a:1", "z").to_proto(&key), &key), Some(joiner("a:1", "z")));
        assert_eq!(JoinRequest::verified(joiner("a:1", "z").to_proto(&ClusterKey::new([2; 32])), &key), None);
        let changed: [fn(&mut proto::JoinRequest); 5] = [
            |request| request.directory = Bytes::from_static(&[0; 16]),
            |request| request.client = "b:1".into(),
            |request| request.peer = "b:2".into(),
            |request| request.zone.clear(),
            |request| request.proof = Bytes::new(),
        ];
        for change in changed {
            let mut request = joiner("a:1", "z").to_proto(&key);
            change(&mut request);
            assert_eq!(JoinRequest::verified(request, &key), None);
        }
    }
}
