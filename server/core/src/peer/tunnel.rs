//! Tunnels: a node relays the bytes of a connection between two others, as an HTTP proxy does after `CONNECT`.
//!
//! ```text
//!   caller ── "kvrelay1" │ target node (8 bytes, big endian) │ port (1) ──▶ relay ── TCP ──▶ target
//!          ◀───────────────────── TLS between the caller and the target ──────────────────▶
//! ```
//!
//! **Invariant.** A relay serves only members, and dials only addresses of its cluster map. It dials them directly, so
//! a connection passes at most one relay. It can neither read nor repeat a request.

use super::{tcp, transport::CONNECT_TIMEOUT};
use crate::{
    connection::Connection,
    tls::{PeerIdentity, PeerInfo, PeerTls, Protocol},
};
use kvorum_api::NodeId;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use tokio::{
    io::{AsyncReadExt as _, copy, split},
    net::TcpStream,
    sync::watch,
    time::timeout,
};

/// Sent in place of a lane's preamble.
pub(super) const PREAMBLE: [u8; 8] = *b"kvrelay1";

/// A port of the target. The numbers are on the wire.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum Port {
    Peer = 1,
    Client = 2,
}

fn request(target: NodeId, port: Port) -> Vec<u8> {
    [&PREAMBLE[..], &target.0.to_be_bytes(), &[port as u8]].concat()
}

fn address_of(tls: &PeerTls, node: NodeId, port: Port) -> io::Result<String> {
    match (tls.map().nodes.get(&node), port) {
        (Some(row), Port::Peer) => Ok(row.peer.clone()),
        (Some(row), Port::Client) => Ok(row.client.clone()),
        (None, _) => Err(io::Error::other(format!("node {node} is not in the cluster map"))),
    }
}

/// Connects to a node's peer port directly, for a lane or a tunnel. The caller sets the time limit.
pub(super) async fn dial(tls: &PeerTls, node: NodeId) -> io::Result<Connection<PeerInfo>> {
    let socket = TcpStream::connect(address_of(tls, node, Port::Peer)?).await?;
    tcp::limit_unsent_bytes(&socket);
    tls.connect(socket, Protocol::Lane).await.map_err(io::Error::other)
}

/// Connects to `target` through `relay`. The caller sets the time limit.
pub(super) async fn open(tls: &PeerTls, relay: NodeId, target: NodeId, port: Port) -> io::Result<Connection<PeerInfo>> {
    let mut tunnel = dial(tls, relay).await?;
    tcp::exchange_preambles(&mut tunnel, &request(target, port)).await?;
    let protocol = match port {
        Port::Peer => Protocol::Lane,
        Port::Client => Protocol::Grpc,
    };
    tls.connect_through(tunnel, protocol).await.map_err(io::Error::other)
}

/// Serves a connection that has sent [`PREAMBLE`], until either end closes it or `stop` is set.
pub(super) async fn serve(mut caller: Connection<PeerInfo>, tls: &PeerTls, mut stop: watch::Receiver<bool>) {
    if !matches!(caller.info.identity, PeerIdentity::Node(_)) {
        return;
    }
    let Ok(Ok(mut target)) = timeout(2 * CONNECT_TIMEOUT, dial_target(&mut caller, tls)).await else { return };
    let (mut from_caller, mut to_caller) = split(caller);
    let (mut from_target, mut to_target) = target.split();
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        _ = copy(&mut from_target, &mut to_caller) => {}
        _ = copy(&mut from_caller, &mut to_target) => {}
    }
}

async fn dial_target(caller: &mut Connection<PeerInfo>, tls: &PeerTls) -> io::Result<TcpStream> {
    let target = NodeId(caller.read_u64().await?);
    let number = caller.read_u8().await?;
    let port = [Port::Peer, Port::Client].into_iter().find(|port| *port as u8 == number);
    let socket = TcpStream::connect(address_of(tls, target, port.ok_or(io::ErrorKind::InvalidData)?)?).await?;
    socket.set_nodelay(true)?;
    tcp::limit_unsent_bytes(&socket);
    // Nothing else ends a tunnel whose two ends have vanished.
    SockRef::from(&socket).set_tcp_keepalive(&TcpKeepalive::new().with_time(tcp::SILENCE_MAX))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_golden_bytes() {
        assert_eq!(request(NodeId(7), Port::Peer), b"kvrelay1\0\0\0\0\0\0\0\x07\x01");
        assert_eq!(request(NodeId(7), Port::Client), b"kvrelay1\0\0\0\0\0\0\0\x07\x02");
    }
}
