//! Encrypted UDP transport for chitchat.
//!
//! ```text
//!   envelope ─▶ codec socket ─▶ plain socket ─▶ encrypt ─▶ the network
//!   envelope ◀─ codec socket ◀─ plain socket ◀─ decrypt ◀─ the network
//!               └───── loopback, this process ─────┘
//! ```
//!
//! Chitchat's codec is private and reachable only through its UDP socket. So envelopes are encoded by sending them
//! through that socket to a second loopback socket of this process, and decoded by the reverse path.
//!
//! **Invariant.** Only datagrams from the plain socket are accepted on the codec socket; those of other local processes
//! are dropped. Nothing leaves the process unencrypted.
//!
//! Messages are not fragmented: one that does not fit into a datagram is dropped and counted. Chitchat spreads a
//! large state over several rounds, but lists every node in each message, so hundreds of nodes fit.

use super::crypto::{GossipCipher, OVERHEAD_BYTES};
use crate::observability::metrics;
use anyhow::Context as _;
use chitchat::{
    ChitchatEnvelope,
    transport::{RecvOutcome, SendOutcome, Socket, Transport, UdpSocket},
};
use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum UDP payload.
const DATAGRAM_BYTES_MAX: usize = 65_507;

/// Loopback takes microseconds; a message not decoded within this time is treated as malformed.
const LOOPBACK_TIMEOUT: Duration = Duration::from_millis(500);

/// Chitchat transport over one UDP socket, which is reused across chitchat restarts.
#[derive(Clone)]
pub struct EncryptedTransport {
    network: Arc<tokio::net::UdpSocket>,
    cipher: Arc<GossipCipher>,
    cut_by: Option<PathBuf>,
}

impl EncryptedTransport {
    #[must_use]
    pub fn new(network: Arc<tokio::net::UdpSocket>, cipher: GossipCipher) -> Self {
        EncryptedTransport { network, cipher: Arc::new(cipher), cut_by: None }
    }

    /// For tests: drops all datagrams while this file exists, as a firewall would.
    #[must_use]
    pub fn cut_by(self, cut_by: Option<PathBuf>) -> Self {
        EncryptedTransport { cut_by, ..self }
    }
}

#[tonic::async_trait]
impl Transport for EncryptedTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(EncryptedSocket::open(self).await?))
    }
}

/// The codec socket, and the plain socket that is connected to it.
async fn open_loopback() -> anyhow::Result<(UdpSocket, tokio::net::UdpSocket)> {
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let codec = UdpSocket::open(loopback).await?;
    let plain = tokio::net::UdpSocket::bind(loopback).await.context("cannot bind on loopback")?;
    // Once connected, the kernel drops datagrams from other sources.
    plain.connect(codec.local_addr()?).await.context("cannot reach the codec")?;
    Ok((codec, plain))
}

struct EncryptedSocket {
    network: Arc<tokio::net::UdpSocket>,
    cipher: Arc<GossipCipher>,
    cut_by: Option<PathBuf>,
    plain: tokio::net::UdpSocket,
    plain_address: SocketAddr,
    codec: UdpSocket,
    /// Sender and deadline of the message being decoded. Stored here to make `recv` cancel-safe.
    decoding: Option<(SocketAddr, Instant)>,
    buffer: Vec<u8>,
}

impl EncryptedSocket {
    async fn open(transport: &EncryptedTransport) -> anyhow::Result<Self> {
        let (codec, plain) = open_loopback().await?;
        Ok(EncryptedSocket {
            network: transport.network.clone(),
            cipher: transport.cipher.clone(),
            cut_by: transport.cut_by.clone(),
            plain_address: plain.local_addr()?,
            plain,
            codec,
            decoding: None,
            buffer: vec![0; DATAGRAM_BYTES_MAX],
        })
    }

    /// Called when a datagram is overdue. If it arrived later, every message would be taken for its successor.
    async fn reopen_loopback(&mut self) -> anyhow::Result<()> {
        let (codec, plain) = open_loopback().await?;
        self.plain_address = plain.local_addr()?;
        self.plain = plain;
        self.codec = codec;
        self.decoding = None;
        Ok(())
    }

    fn is_cut(&self) -> bool {
        self.cut_by.as_deref().is_some_and(Path::exists)
    }
}

#[tonic::async_trait]
impl Socket for EncryptedSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.network.local_addr()?)
    }

    async fn send(&mut self, to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        if self.is_cut() {
            return Ok(SendOutcome { num_bytes_sent: 0 });
        }
        let bytes = self.codec.send(self.plain_address, envelope).await?.num_bytes_sent;
        let received = timeout(LOOPBACK_TIMEOUT, self.plain.recv(&mut self.buffer)).await;
        if !matches!(received, Ok(Ok(length)) if length == bytes) {
            self.reopen_loopback().await?;
            anyhow::bail!("a message of {bytes} bytes got lost on loopback");
        }
        let Some(encrypted) = self.cipher.encrypt(&self.buffer[..bytes]) else {
            anyhow::bail!("cannot encrypt a gossip message");
        };
        if encrypted.len() > DATAGRAM_BYTES_MAX {
            metrics::gossip_dropped("too_large");
            anyhow::bail!(
                "a message of {bytes} bytes plus {OVERHEAD_BYTES} of encryption overhead exceeds {DATAGRAM_BYTES_MAX}"
            );
        }
        Ok(SendOutcome { num_bytes_sent: self.network.send_to(&encrypted, to).await? })
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            if let Some((from_addr, deadline)) = self.decoding {
                match timeout_at(deadline, self.codec.recv()).await {
                    Ok(Ok(outcome)) if outcome.from_addr == self.plain_address => {
                        self.decoding = None;
                        return Ok(RecvOutcome { from_addr, ..outcome });
                    }
                    // Sent by another local process.
                    Ok(Ok(_)) => metrics::gossip_dropped("unsealed"),
                    Ok(Err(error)) => return Err(error),
                    Err(_) => {
                        self.reopen_loopback().await?;
                        metrics::gossip_dropped("unreadable");
                    }
                }
                continue;
            }
            let (length, from) = match self.network.recv_from(&mut self.buffer).await {
                Ok(_) if self.is_cut() => continue,
                Ok(received) => received,
                Err(error) if is_transient(&error) => continue,
                Err(error) => return Err(error).context("the gossip port cannot be read"),
            };
            let Some(message) = self.cipher.decrypt(&self.buffer[..length]) else {
                metrics::gossip_dropped("unsealed");
                continue;
            };
            self.plain.send(&message).await.context("the codec cannot be reached")?;
            self.decoding = Some((from, Instant::now() + LOOPBACK_TIMEOUT));
        }
    }
}

/// Whether the error concerns an earlier datagram or is temporary.
fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset, Interrupted, OutOfMemory};
    matches!(error.kind(), ConnectionRefused | ConnectionReset | Interrupted | OutOfMemory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_key::ClusterKey;
    use chitchat::{ChitchatMessage, ProtocolVersion};
    use kvorum_api::ClusterId;

    #[tokio::test]
    async fn late_loopback_datagram_costs_one_message() {
        let network = Arc::new(tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap());
        let own = network.local_addr().unwrap();
        let cipher = GossipCipher::new(ClusterKey::new([1; 32]).into(), ClusterId([1; 16]));
        let mut socket = EncryptedSocket::open(&EncryptedTransport::new(network, cipher)).await.unwrap();
        let message = |name: &str| ChitchatEnvelope {
            version: ProtocolVersion::V0,
            message: ChitchatMessage::Syn { cluster_id: name.to_owned(), digest: Default::default() },
        };
        socket.codec.send(socket.plain_address, message("late")).await.unwrap();
        assert!(socket.send(own, message("first")).await.is_err());
        socket.send(own, message("second")).await.unwrap();
        assert_eq!(socket.recv().await.unwrap().from_addr, own);
    }
}
