//! Join client: a new node requests a node id from an existing member.
//!
//! ```text
//!   joiner                                      any member
//!     directory number (durable first) ──▶ HMAC matches the cluster key? ──▶ metadata: Join
//!     cluster id, node id, map         ◀────────────────────────────────────────┘
//! ```
//!
//! **Invariant.** A directory always gets the same node id, regardless of retries and of which member responds. The
//! cluster key is never sent.

use crate::{
    config,
    peer::join::JoinRequest,
    tls::{ConnectError, PeerTls, Protocol},
};
use bytes::Bytes;
use kvorum_api::{ClusterId, NodeId, backoff::Backoff, proto::peer_client::PeerClient};
use std::time::Duration;
use thiserror::Error;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

/// Timeout of one attempt, long enough to find the metadata leader and commit a change.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff between rounds over all addresses.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// Maximum size of the cluster map in a response.
const MAP_BYTES_MAX: usize = 64 << 20;

/// The response to a successful join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinGrant {
    pub cluster: ClusterId,
    /// The assigned node id.
    pub node: NodeId,
    /// The encoded `ClusterMap`.
    pub map: Bytes,
}

/// Why joining failed.
#[derive(Debug, Error)]
pub enum JoinError {
    /// A member refused the request permanently.
    #[error("{address} rejected the join request: {why}")]
    Refused { address: String, why: String },
    /// No member accepted the request in time.
    #[error("could not join the cluster within {timeout_s} s: {}", .failures.join("; "))]
    TimedOut {
        timeout_s: u64,
        /// The last failure of each address.
        failures: Vec<String>,
    },
}

/// Tries each address in turn, with backoff between rounds, until the join succeeds or the time limit expires.
///
/// # Errors
/// A permanent refusal, or the last failure of each address.
pub async fn request_join(
    addresses: &[String],
    joiner: &JoinRequest,
    tls: &PeerTls,
    time_limit: Duration,
) -> Result<JoinGrant, JoinError> {
    let deadline = Instant::now() + time_limit;
    let mut backoff = BACKOFF;
    loop {
        let mut failures = Vec::new();
        for address in addresses {
            let remaining = deadline.saturating_duration_since(Instant::now()).clamp(CONNECT_TIMEOUT, RESPONSE_TIMEOUT);
            match Box::pin(try_join(address, joiner, tls, remaining)).await {
                Ok(grant) => return Ok(grant),
                Err(AttemptError::Permanent(why)) => return Err(JoinError::Refused { address: address.clone(), why }),
                Err(AttemptError::Retryable(why)) => {
                    tracing::info!(%address, %why, "join attempt failed");
                    failures.push(format!("{address}: {why}"));
                }
            }
        }
        let delay = backoff.next_delay();
        if Instant::now() + delay >= deadline {
            return Err(JoinError::TimedOut { timeout_s: time_limit.as_secs(), failures });
        }
        sleep(delay).await;
    }
}

/// The failure of one join attempt.
enum AttemptError {
    Permanent(String),
    Retryable(String),
}

async fn connect(address: &str, tls: &PeerTls) -> Result<Channel, AttemptError> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).ok().filter(|_| config::is_host_and_port(address));
    let endpoint = endpoint.ok_or_else(|| AttemptError::Permanent("the address is not host:port".to_owned()))?;
    let unreachable = || AttemptError::Retryable("cannot connect".to_owned());
    let secure = async { tls.connect(TcpStream::connect(address).await?, Protocol::Grpc).await };
    match timeout(CONNECT_TIMEOUT, secure).await {
        Ok(Ok(connection)) => connection.into_channel(endpoint).await.map_err(|_| unreachable()),
        Ok(Err(ConnectError::Io(_))) | Err(_) => Err(unreachable()),
        Ok(Err(why @ (ConnectError::NoTls | ConnectError::NotMember))) => Err(AttemptError::Retryable(why.to_string())),
        Ok(Err(why)) => Err(AttemptError::Permanent(why.to_string())),
    }
}

async fn try_join(
    address: &str,
    joiner: &JoinRequest,
    tls: &PeerTls,
    time_limit: Duration,
) -> Result<JoinGrant, AttemptError> {
    let channel = connect(address, tls).await?;
    let mut peer = PeerClient::new(channel).max_decoding_message_size(MAP_BYTES_MAX);
    let mut request = tonic::Request::new(joiner.to_proto(&tls.keys().current()));
    request.set_timeout(time_limit);
    let reply = match timeout(time_limit, peer.join(request)).await {
        Ok(Ok(reply)) => reply.into_inner(),
        Ok(Err(status)) => return Err(classify(&status)),
        Err(_) => return Err(AttemptError::Retryable(format!("no response in {} ms", time_limit.as_millis()))),
    };
    match <[u8; 16]>::try_from(reply.cluster.as_ref()) {
        Ok(cluster) if reply.node > 0 => {
            Ok(JoinGrant { cluster: ClusterId(cluster), node: NodeId(reply.node), map: reply.map })
        }
        _ => Err(AttemptError::Permanent(
            "the response has no cluster id or node id: not a compatible Kvorum node".to_owned(),
        )),
    }
}

fn classify(status: &Status) -> AttemptError {
    let why = status.message().to_owned();
    match status.code() {
        Code::PermissionDenied | Code::InvalidArgument | Code::AlreadyExists => AttemptError::Permanent(why),
        Code::Unimplemented | Code::Unauthenticated => {
            AttemptError::Permanent("this port does not accept join requests: give a peer address".to_owned())
        }
        Code::Unavailable if why.contains("transport error") => AttemptError::Retryable("cannot connect".to_owned()),
        _ => AttemptError::Retryable(why),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_key::ClusterKey;

    fn joiner() -> JoinRequest {
        JoinRequest { directory: 7, client: "a:1".into(), peer: "a:2".into(), zone: "z".into() }
    }

    fn tls() -> PeerTls {
        PeerTls::new(None, ClusterKey::new([1; 32]).into(), None).unwrap()
    }

    #[tokio::test]
    async fn join_timeout_names_the_addresses_tried() {
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let error = request_join(std::slice::from_ref(&address), &joiner(), &tls(), Duration::from_millis(300))
            .await
            .unwrap_err();
        let why = error.to_string();
        assert!(why.contains(&address) && why.contains("cannot connect"), "{why}");
    }

    #[tokio::test]
    async fn invalid_address_fails_immediately() {
        let error =
            request_join(&["no address".to_owned()], &joiner(), &tls(), Duration::from_secs(60)).await.unwrap_err();
        assert!(matches!(error, JoinError::Refused { .. }), "{error}");
    }
}
