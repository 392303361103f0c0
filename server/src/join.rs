//! Joining: a directory that is nobody yet asks those that are in for a node id.
//!
//! ```text
//!   joiner                                      any node that is in
//!     directory number (durable first) ──▶ proof fits the cluster's key? ──▶ metadata: Join
//!     cluster id, node id, map         ◀────────────────────────────────────────┘
//! ```
//!
//! **Invariant.** The same directory gets the same node id, however often it asks and whoever answers. The key itself
//! never travels.

use crate::cluster_key::ClusterKey;
use bytes::Bytes;
use kvorum_api::{ClusterId, NodeId, proto, proto::peer_client::PeerClient};
use std::time::Duration;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status, transport::Endpoint};

/// What the proof of a joining node is for, and its version.
const PURPOSE: &str = "kvorum join 1";

/// How long one node may take to answer: a change of the metadata, and a leader to be found for it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Between two rounds over all addresses: the first pause, and the longest.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Bytes of the largest map that is taken.
const MAP_BYTES_MAX: usize = 64 << 20;

/// What a joining node says of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// Its directory's number.
    pub directory: u128,
    /// Where clients reach it.
    pub client: String,
    /// Where nodes reach it.
    pub peer: String,
    /// Where it stands.
    pub zone: String,
}

/// What it is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinGrant {
    /// The cluster it is in now.
    pub cluster: ClusterId,
    /// Its id.
    pub node: NodeId,
    /// The map, in the codec of `consensus`.
    pub map: Bytes,
}

/// Why a node was not let in. Each is one sentence.
#[derive(Debug, Error)]
pub enum JoinError {
    /// A node that is in said no, and asking again would not help.
    #[error("{address} does not let this node in: {why}")]
    Refused {
        /// Who.
        address: String,
        /// What it said.
        why: String,
    },
    /// Nobody answered in time.
    #[error("no node let this one in within {timeout_s} s: {}", .failures.join("; "))]
    TimedOut {
        /// How long it tried.
        timeout_s: u64,
        /// What each address said last.
        failures: Vec<String>,
    },
}

impl JoinRequest {
    /// As it goes over the wire, with the proof.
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

    /// Whom a request is from, if its proof fits; `None` = it does not, or the request is none.
    #[must_use]
    pub fn verified(request: proto::JoinRequest, key: &ClusterKey) -> Option<Self> {
        let directory: [u8; 16] = request.directory.as_ref().try_into().ok()?;
        let joiner = JoinRequest {
            directory: u128::from_be_bytes(directory),
            client: request.client,
            peer: request.peer,
            zone: request.zone,
        };
        key.verify(PURPOSE, &joiner.parts(&directory), &request.proof).then_some(joiner)
    }

    fn parts<'a>(&'a self, directory: &'a [u8; 16]) -> [&'a [u8]; 4] {
        [directory, self.client.as_bytes(), self.peer.as_bytes(), self.zone.as_bytes()]
    }
}

/// Asks each address in turn, again and again, until one lets this node in or the patience ends.
///
/// # Errors
/// Who refused, or what each of them said last.
pub async fn request_join(
    addresses: &[String],
    joiner: &JoinRequest,
    key: &ClusterKey,
    time_limit: Duration,
) -> Result<JoinGrant, JoinError> {
    let deadline = Instant::now() + time_limit;
    let mut backoff = BACKOFF_MIN;
    loop {
        let mut failures = Vec::new();
        for address in addresses {
            let remaining = deadline.saturating_duration_since(Instant::now()).clamp(CONNECT_TIMEOUT, RESPONSE_TIMEOUT);
            match try_join(address, joiner, key, remaining).await {
                Ok(grant) => return Ok(grant),
                Err(AttemptError::Permanent(why)) => return Err(JoinError::Refused { address: address.clone(), why }),
                Err(AttemptError::Retryable(why)) => {
                    tracing::info!(%address, %why, "not let in yet");
                    failures.push(format!("{address}: {why}"));
                }
            }
        }
        if Instant::now() + backoff >= deadline {
            return Err(JoinError::TimedOut { timeout_s: time_limit.as_secs(), failures });
        }
        sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Why one address did not let us in.
enum AttemptError {
    /// Asking again gives the same.
    Permanent(String),
    /// Asking again may help.
    Retryable(String),
}

async fn try_join(
    address: &str,
    joiner: &JoinRequest,
    key: &ClusterKey,
    time_limit: Duration,
) -> Result<JoinGrant, AttemptError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let endpoint = endpoint.map_err(|_| AttemptError::Permanent("it is no host:port".to_owned()))?;
    let channel = endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy();
    let mut peer = PeerClient::new(channel).max_decoding_message_size(MAP_BYTES_MAX);
    let mut request = tonic::Request::new(joiner.to_proto(key));
    request.set_timeout(time_limit);
    let reply = match timeout(time_limit, peer.join(request)).await {
        Ok(Ok(reply)) => reply.into_inner(),
        Ok(Err(status)) => return Err(classify(&status)),
        Err(_) => return Err(AttemptError::Retryable(format!("no answer in {} ms", time_limit.as_millis()))),
    };
    match <[u8; 16]>::try_from(reply.cluster.as_ref()) {
        Ok(cluster) if reply.node > 0 => {
            Ok(JoinGrant { cluster: ClusterId(cluster), node: NodeId(reply.node), map: reply.map })
        }
        _ => Err(AttemptError::Permanent(
            "its answer names no cluster and no node: it is no Kvorum node of this build".to_owned(),
        )),
    }
}

fn classify(status: &Status) -> AttemptError {
    let why = status.message().to_owned();
    match status.code() {
        Code::PermissionDenied | Code::InvalidArgument | Code::AlreadyExists => AttemptError::Permanent(why),
        Code::Unimplemented => {
            AttemptError::Permanent("it has no door for joining nodes: give a peer address".to_owned())
        }
        Code::Unavailable if why.contains("tcp connect error") || why.contains("transport error") => {
            AttemptError::Retryable("nobody answers there".to_owned())
        }
        _ => AttemptError::Retryable(why),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joiner() -> JoinRequest {
        JoinRequest { directory: 7, client: "a:1".into(), peer: "a:2".into(), zone: "z".into() }
    }

    #[test]
    fn request_verifies_only_with_right_key_and_unchanged_fields() {
        let key = ClusterKey::new([1; 32]);
        assert_eq!(JoinRequest::verified(joiner().to_proto(&key), &key), Some(joiner()));
        assert_eq!(JoinRequest::verified(joiner().to_proto(&ClusterKey::new([2; 32])), &key), None);
        let changed: [fn(&mut proto::JoinRequest); 5] = [
            |request| request.directory = Bytes::from_static(&[0; 16]),
            |request| request.client = "b:1".into(),
            |request| request.peer = "b:2".into(),
            |request| request.zone.clear(),
            |request| request.proof = Bytes::new(),
        ];
        for change in changed {
            let mut request = joiner().to_proto(&key);
            change(&mut request);
            assert_eq!(JoinRequest::verified(request, &key), None);
        }
    }

    #[tokio::test]
    async fn join_timeout_names_the_addresses_tried() {
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let key = ClusterKey::new([1; 32]);
        let error = request_join(std::slice::from_ref(&address), &joiner(), &key, Duration::from_millis(300))
            .await
            .unwrap_err();
        let why = error.to_string();
        assert!(why.contains(&address) && why.contains("nobody answers there"), "{why}");
    }

    #[tokio::test]
    async fn invalid_address_fails_immediately() {
        let key = ClusterKey::new([1; 32]);
        let error =
            request_join(&["no address".to_owned()], &joiner(), &key, Duration::from_secs(60)).await.unwrap_err();
        assert!(matches!(error, JoinError::Refused { .. }), "{error}");
    }
}
