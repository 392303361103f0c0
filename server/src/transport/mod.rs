//! Transport: bytes to other nodes, over TCP; inside gRPC to a node that knows nothing else.
//!
//! ```text
//!   Lane::Control ──▶ connection 1, one stream ─┐
//!   Lane::Data    ──▶ connection 2, one stream ─┼──▶ the peer's back door
//!   Lane::Bulk    ──▶ connection 3, one stream ─┘
//! ```
//!
//! **Invariant.** A lane is a connection of its own: a snapshot would hold up the heartbeats behind it.
//!
//! **Deliberately absent.** Retrying: the layers above know what may be repeated.

mod addresses;
mod frames;
mod lane;
pub mod plain;

#[cfg(test)]
mod tests;

use addresses::AddressBook;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{ClusterId, NodeId};
use kvorum_consensus::{Lane, Transport, TransportError};
use lane::PeerConnection;
use parking_lot::RwLock;
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::timeout;
use tonic::transport::Endpoint;

/// How long a connection may take to be made: well below an election timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a silent connection is asked whether it is still there, and how long it may think.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// HTTP/2 windows: a whole log message in flight without waiting for the other side's permission.
pub const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The same for a whole connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Lanes to every other node.
#[derive(Default)]
pub struct TcpTransport {
    peers: RwLock<BTreeMap<NodeId, Peer>>,
    addresses: Arc<AddressBook>,
}

/// One other node.
struct Peer {
    address: String,
    lanes: BTreeMap<Lane, PeerConnection>,
}

impl TcpTransport {
    /// `listed` and `seeds` are dialled when a peer does not answer at its address in the cluster map.
    #[must_use]
    pub fn new(cluster: ClusterId, listed: BTreeMap<NodeId, String>, seeds: Vec<String>) -> Self {
        TcpTransport { peers: RwLock::default(), addresses: Arc::new(AddressBook::new(cluster, listed, seeds)) }
    }
}

fn grpc_endpoint(address: SocketAddr) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .tcp_nodelay(true))
}

impl Transport for TcpTransport {
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        envelope: Bytes,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        // Queued before anybody waits: calls travel in the order in which they were made.
        let queued = match self.peers.read().get(&to) {
            Some(peer) => peer.lanes[&lane].call(envelope),
            None => Err("it is no node of this cluster".to_owned()),
        };
        Box::pin(async move {
            let result = match queued {
                Ok(mut call) => {
                    // On a slow link, a call that timed out would be sent again behind its own bytes.
                    let time_limit = time_limit + kvorum_api::limits::transfer_time(call.backlog_bytes);
                    let waited = timeout(time_limit, call.response()).await;
                    waited.map_err(|_| TransportError::Timeout { node: to, after: time_limit })?
                }
                Err(why) => Err(why),
            };
            result.map_err(|why| TransportError::Unreachable { node: to, why })
        })
    }

    fn set_peers(&self, peers: &BTreeMap<NodeId, String>) {
        let mut known = self.peers.write();
        known.retain(|node, peer| peers.get(node) == Some(&peer.address));
        self.addresses.set_mapped(peers);
        for (node, address) in peers {
            known.entry(*node).or_insert_with(|| {
                let open = |lane| {
                    (lane, PeerConnection::new(*node, address.clone(), self.addresses.clone(), lane != Lane::Control))
                };
                Peer { address: address.clone(), lanes: [Lane::Control, Lane::Data, Lane::Bulk].map(open).into() }
            });
        }
    }
}
