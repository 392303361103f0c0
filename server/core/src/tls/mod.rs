//! TLS of the client and peer ports: certificates, handshakes, and the identity of each connection.
//!
//! ```text
//!   cluster key ──▶ derived ─┬─▶ credentials ──▶ PeerTls ──▶ peer port, join, forwarding
//!   tls.peer_*  ──▶ files   ─┘                      │
//!   tls.cert_file ▶ files ─────▶ ClientTls ──▶ client port (clients, and nodes by their ALPN protocol)
//! ```
//!
//! **Invariant.** A connection ends when what admitted it is withdrawn: its cluster key, its CA or its node's
//! membership. A certificate that expires after the handshake does not end it.

mod client;
mod credentials;
mod derived;
mod dial;
mod expiry;
mod files;
mod handshake;
mod peer;
mod sessions;

pub use client::{ClientCertificate, ClientConnection, ClientTls, TlsIdentity, accept_adapter, accept_client};
pub use dial::{Dial, DialKind};
pub use expiry::{Expiry, ExpiryWarnings};
pub use files::{TlsError, now_s};
pub use peer::{ConnectError, PeerIdentity, PeerInfo, PeerTls, Protocol};
pub(crate) use sessions::Sessions;

use std::sync::Arc;

/// The TLS state of one node. Cheap to clone.
#[derive(Clone)]
pub struct NodeTls {
    pub peer: PeerTls,
    /// `None` if clients connect without TLS.
    pub client: Option<Arc<ClientTls>>,
}

impl NodeTls {
    /// When this node's certificates and CAs expire, and those of its clients that should have been renewed.
    #[must_use]
    pub fn expiries(&self) -> Vec<Expiry> {
        let of_client_port = self.client.iter().flat_map(|client| client.expiries());
        self.peer.expiries().into_iter().chain(of_client_port).collect()
    }
}
