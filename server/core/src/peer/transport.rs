//! The peer transport: sends envelopes to other nodes as length-prefixed frames over TLS.
//!
//! ```text
//!   Lane::Control ──▶ connection 1 ─┐
//!   Lane::Data    ──▶ connection 2 ─┼──▶ the peer listener
//!   Lane::Bulk    ──▶ connection 3 ─┘
//! ```
//!
//! **Invariant.** Each lane has its own connection, so that a snapshot cannot delay heartbeats.
//!
//! There are no retries here; only the layers above know what is safe to repeat.

use super::{
    addresses::AddressBook,
    outbound::{Dialler, PeerConnection},
    routes::Routes,
};
use crate::tls::PeerTls;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::{ClusterId, NodeId};
use kvorum_consensus::{Lane, Transport, TransportError, net::transport::RefusalListener};
use parking_lot::RwLock;
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// Well below an election timeout.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Lanes to every other node.
pub struct TcpTransport {
    dialler: Arc<Dialler>,
    peers: RwLock<BTreeMap<NodeId, Peer>>,
}

struct Peer {
    address: String,
    lanes: BTreeMap<Lane, PeerConnection>,
}

impl TcpTransport {
    /// `listed` and `seeds` are dialled when a peer does not answer at its address in the cluster map.
    #[must_use]
    pub fn new(cluster: ClusterId, listed: BTreeMap<NodeId, String>, seeds: Vec<String>, tls: PeerTls) -> Self {
        let routes = Routes::new(tls.clone());
        let dialler =
            Dialler { addresses: AddressBook::new(cluster, listed, seeds), tls, routes, on_refused: OnceLock::new() };
        TcpTransport { dialler: Arc::new(dialler), peers: RwLock::default() }
    }

    /// The routes that the lanes follow. They are direct unless [`Routes::maintain`] runs.
    #[must_use]
    pub fn routes(&self) -> Arc<Routes> {
        self.dialler.routes.clone()
    }
}

impl Transport for TcpTransport {
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        envelope: Bytes,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        // Queue before the future is polled, so that calls are sent in the order they were made.
        let queued = match self.peers.read().get(&to) {
            Some(peer) => peer.lanes[&lane].call(envelope, time_limit),
            None => Err(super::multiplex::CallError::UnknownPeer),
        };
        Box::pin(async move {
            let result = match queued {
                Ok((mut call, timer)) => {
                    // AP writes have no flow control, so they must expire into hints before they fill the lane.
                    let is_unsent_ap_write = call.unsent_ap_write_check();
                    let is_extensible = move || lane != Lane::Data || !is_unsent_ap_write();
                    timer.wait_extending_if(to, call.response(), is_extensible).await?
                }
                Err(why) => Err(why),
            };
            result.map_err(|why| TransportError::Unreachable { node: to, why: why.to_string() })
        })
    }

    fn set_peers(&self, peers: &BTreeMap<NodeId, String>) {
        let mut known = self.peers.write();
        known.retain(|node, peer| peers.get(node) == Some(&peer.address));
        self.dialler.addresses.set_mapped(peers);
        for (node, address) in peers {
            known.entry(*node).or_insert_with(|| {
                let open = |lane| (lane, PeerConnection::new(*node, address.clone(), self.dialler.clone(), lane));
                Peer { address: address.clone(), lanes: [Lane::Control, Lane::Data, Lane::Bulk].map(open).into() }
            });
        }
    }

    fn relayed_nodes(&self) -> Vec<NodeId> {
        self.dialler.routes.relayed_nodes()
    }

    fn on_refused_connection(&self, listener: RefusalListener) {
        assert!(self.dialler.on_refused.set(listener).is_ok(), "a transport serves one node");
    }
}

#[cfg(test)]
mod tests;
