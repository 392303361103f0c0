//! TLS of the client and peer ports: certificates, handshakes, and the identity of each connection.
//!
//! ```text
//!   cluster key ──▶ derived ─┬─▶ credentials ──▶ PeerTls ──▶ peer port, join, forwarding
//!   tls.peer_*  ──▶ files   ─┘                      │
//!   tls.cert_file ▶ files ─────▶ ClientTls ──▶ client port (clients, and nodes by their ALPN protocol)
//! ```
//!
//! **Invariant.** A connection ends when what admitted it is withdrawn: its cluster key or CA, its node's membership,
//! or the permission to use plaintext. A certificate that expires after the handshake does not end it.

mod client;
mod credentials;
mod derived;
mod files;
mod handshake;
mod peer;
mod sessions;

pub use client::{ClientCertificate, ClientConnection, ClientTls, TlsIdentity, accept_adapter, accept_client};
pub use files::TlsError;
pub use peer::{ConnectError, PeerIdentity, PeerInfo, PeerTls, Protocol};

use std::sync::Arc;

/// The TLS state of one node. Cheap to clone.
#[derive(Clone)]
pub struct NodeTls {
    pub peer: PeerTls,
    /// `None` if clients connect without TLS.
    pub client: Option<Arc<ClientTls>>,
}
