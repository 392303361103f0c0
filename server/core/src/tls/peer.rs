//! Mutual TLS between nodes: dials and accepts connections, and decides which of them may stay open.
//!
//! **Invariant.** A connection is admitted and registered under one lock, so a later change cannot miss it.

use super::{
    Dial, DialKind, Expiry,
    credentials::{Credentials, Source},
    files::TlsError,
    handshake::{self, Buffered, TLS_FIRST_BYTE, refusal},
    sessions::Sessions,
};
use crate::{
    acceptor::Throttle,
    cluster_key::ClusterKeys,
    config::PeerCertificates,
    connection::{Connection, Revocation},
};
use kvorum_api::{AdminError, NodeId};
use kvorum_client::{Connector, Io};
use kvorum_consensus::metadata::ClusterMap;
use parking_lot::Mutex;
use rustls::{
    CertificateError, CommonState,
    pki_types::{CertificateDer, UnixTime},
};
use std::{io, net::SocketAddr, sync::Arc};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite},
    net::TcpStream,
    sync::watch,
    time::Instant,
};
use tokio_rustls::{Connect, StartHandshake, TlsConnector, client::TlsStream};

const TLS_REQUIRED: &str = "this is a peer port, which requires TLS and serves only nodes: use the client port";

/// What a connection between nodes carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Length-prefixed frames: see `peer::tcp`.
    Lane,
    Grpc,
}

impl Protocol {
    /// What both ends of a lane send first.
    pub(crate) const LANE_PREAMBLE: [u8; 8] = *b"kvlane1\n";

    /// Not `h2`, so that the client port can distinguish nodes from clients before it chooses a certificate.
    pub(super) fn alpn(self) -> &'static [u8] {
        match self {
            Protocol::Lane => b"kvorum-lane",
            Protocol::Grpc => b"kvorum-grpc",
        }
    }
}

/// What the handshake proved about the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerIdentity {
    /// It has the cluster key and no id yet. It may only probe and join.
    Joiner,
    /// The operator's own certificates name no id.
    Node(Option<NodeId>),
    /// It was removed from the cluster. It may only learn that.
    Forgotten(NodeId),
}

/// The other end of a connection between nodes.
#[derive(Clone, Copy, Debug)]
pub struct PeerInfo {
    pub remote: SocketAddr,
    pub identity: PeerIdentity,
    pub protocol: Protocol,
}

/// Why a connection to another node could not be secured.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{}", AdminError::WrongKey)]
    WrongKey,
    #[error(
        "{}; all nodes need certificates from a CA of tls.peer_ca_file that have the name tls.peer_name",
        handshake::explain(.0)
    )]
    Certificate(rustls::Error),
    #[error("it does not speak TLS: check the address")]
    NoTls,
    #[error("it is not a member of the cluster")]
    NotMember,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The TLS state of this node towards other nodes. Cheap to clone.
#[derive(Clone)]
pub struct PeerTls(Arc<Inner>);

struct Inner {
    files: Option<PeerCertificates>,
    keys: ClusterKeys,
    node: Option<NodeId>,
    warnings: Throttle,
    foreign_dials: watch::Sender<Option<Dial>>,
    state: Mutex<State>,
}

struct State {
    credentials: Arc<Credentials>,
    map: Arc<ClusterMap>,
    sessions: Sessions<Session>,
    is_isolated: bool,
}

/// What admitted an open connection.
struct Session {
    identity: PeerIdentity,
    chain: Vec<CertificateDer<'static>>,
    /// The time of the handshake, at which the chain was valid.
    verified_at: UnixTime,
}

impl PeerTls {
    /// Without `files`, certificates are derived from `keys`. `node` is `None` until the node has joined.
    ///
    /// # Errors
    /// A file cannot be used.
    pub fn new(files: Option<PeerCertificates>, keys: ClusterKeys, node: Option<NodeId>) -> Result<Self, TlsError> {
        let credentials = Arc::new(Credentials::new(Source::read(files.as_ref(), &keys)?, node)?);
        let state =
            Mutex::new(State { credentials, map: Arc::default(), sessions: Sessions::new(), is_isolated: false });
        Ok(PeerTls(Arc::new(Inner {
            files,
            keys,
            node,
            warnings: Throttle::default(),
            foreign_dials: watch::Sender::new(None),
            state,
        })))
    }

    #[must_use]
    pub fn keys(&self) -> &ClusterKeys {
        &self.0.keys
    }

    /// Follows the dials that cannot be meant for this node: all while it has no id, and then those with another key.
    #[must_use]
    pub fn foreign_dials(&self) -> watch::Receiver<Option<Dial>> {
        self.0.foreign_dials.subscribe()
    }

    fn note_foreign_dial(&self, kind: Option<DialKind>, remote: SocketAddr) {
        let Some(kind) = kind else { return };
        let dial = Dial { kind, from: remote.ip(), at: Instant::now() };
        self.0.foreign_dials.send_if_modified(|latest| {
            let is_newer = latest.is_none_or(|earlier| dial.replaces(&earlier));
            if is_newer {
                *latest = Some(dial);
            }
            is_newer
        });
    }

    /// The cluster map by which connections are admitted.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.0.state.lock().map.clone()
    }

    pub(super) fn expiries(&self) -> Vec<Expiry> {
        self.credentials().expiries.clone()
    }

    /// Adopts changed keys or files, and ends the connections that they do not admit.
    ///
    /// # Errors
    /// A file cannot be used. The previous ones stay in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        if self.0.files.is_some() {
            let now_s = super::now_s();
            self.0.state.lock().sessions.revoke_if(|session| {
                session.chain.first().is_some_and(|leaf| super::files::Subject::of(leaf).expires_s < now_s)
            });
        }
        let source = Source::read(self.0.files.as_ref(), &self.0.keys)?;
        if source == self.credentials().source {
            return Ok(());
        }
        let credentials = Arc::new(Credentials::new(source, self.0.node)?);
        let mut state = self.0.state.lock();
        state.sessions.revoke_if(|session| credentials.verifier.identify(&session.chain, session.verified_at).is_err());
        state.credentials = credentials;
        tracing::info!(port = "peer", "certificates reloaded");
        Ok(())
    }

    /// Ends the connections of the nodes that `map` has removed.
    pub fn set_map(&self, map: Arc<ClusterMap>) {
        let mut state = self.0.state.lock();
        state.sessions.revoke_if(|session| match session.identity {
            PeerIdentity::Node(node) => node.is_some_and(|node| map.was_removed(node)),
            PeerIdentity::Joiner | PeerIdentity::Forgotten(_) => false,
        });
        state.map = map;
    }

    /// The demo's network partition: while it is set, every connection with another node ends at once.
    pub fn set_isolated(&self, is_isolated: bool) {
        let mut state = self.0.state.lock();
        state.is_isolated = is_isolated;
        self.enforce_isolation(&mut state);
    }

    fn enforce_isolation(&self, state: &mut State) {
        if state.is_isolated {
            state.sessions.revoke_if(|session| session.identity != PeerIdentity::Node(self.0.node));
        }
    }

    /// Runs the handshake of a connection to the peer port.
    ///
    /// # Errors
    /// The connection failed or was refused.
    pub async fn accept(self, socket: TcpStream) -> io::Result<Connection<PeerInfo>> {
        if handshake::first_byte(&socket).await? != TLS_FIRST_BYTE {
            return Err(handshake::refuse_plaintext(socket, TLS_REQUIRED).await);
        }
        self.accept_tls(handshake::start(socket).await?).await
    }

    pub(super) async fn accept_tls(&self, start: StartHandshake<Buffered>) -> io::Result<Connection<PeerInfo>> {
        let remote = start.io.get_ref().peer_addr()?;
        let dial = DialKind::of(&start.client_hello());
        if self.0.node.is_none() {
            self.note_foreign_dial(dial, remote);
        }
        let stream = handshake::finish(start, self.credentials().server.clone()).await.inspect_err(|error| {
            if error.kind() == io::ErrorKind::PermissionDenied {
                self.note_foreign_dial(dial, remote);
            }
        })?;
        let session = stream.get_ref().1;
        let is_lane = session.alpn_protocol() == Some(Protocol::Lane.alpn());
        let protocol = if is_lane { Protocol::Lane } else { Protocol::Grpc };
        match (self.admit(session).map_err(refusal)?, protocol) {
            ((PeerIdentity::Joiner, _), Protocol::Lane) => Err(refusal("it has not joined")),
            ((PeerIdentity::Forgotten(node), _), Protocol::Grpc) => Err(refusal(format!("node {node} was forgotten"))),
            ((identity, revocation), _) => {
                Ok(Connection::new(stream, PeerInfo { remote, identity, protocol }).with_revocation(revocation))
            }
        }
    }

    /// Secures a new connection to the peer or client port of another node. The caller sets the time limit.
    ///
    /// # Errors
    /// The connection failed, or one end refused the other.
    pub async fn connect(&self, socket: TcpStream, protocol: Protocol) -> Result<Connection<PeerInfo>, ConnectError> {
        let remote = socket.peer_addr()?;
        socket.set_nodelay(true)?;
        let connected = self.connect_to(socket, remote, protocol, false).await;
        if let Err(why) = &connected
            && !matches!(why, ConnectError::Io(_))
            && self.0.warnings.is_due()
        {
            tracing::warn!(%remote, %why, "cannot secure a connection to another node");
        }
        connected
    }

    /// As [`PeerTls::connect`] for gRPC, but the other end need not have an id yet.
    ///
    /// # Errors
    /// The connection failed, or one end refused the other.
    pub async fn connect_to_any(&self, socket: TcpStream) -> Result<Connection<PeerInfo>, ConnectError> {
        let remote = socket.peer_addr()?;
        socket.set_nodelay(true)?;
        self.connect_to(socket, remote, Protocol::Grpc, true).await
    }

    /// As [`PeerTls::connect_to_any`], for a claim, which even an end with another key can recognise.
    ///
    /// # Errors
    /// The connection failed, or one end refused the other.
    pub async fn connect_to_claim(
        &self,
        socket: TcpStream,
        kind: DialKind,
    ) -> Result<Connection<PeerInfo>, ConnectError> {
        let remote = socket.peer_addr()?;
        socket.set_nodelay(true)?;
        let connecting = TlsConnector::from(self.credentials().client.clone())
            .with_alpn(vec![Protocol::Grpc.alpn().to_vec(), kind.alpn().to_vec()])
            .connect(remote.ip().into(), socket);
        let stream = connecting.await.map_err(|error| self.explain(error))?;
        self.finish_tls(stream, remote, Protocol::Grpc, true).await
    }

    /// How the embedded client reaches the client ports of other nodes, as a node.
    #[must_use]
    pub fn connector(&self) -> Connector {
        let tls = self.clone();
        Connector::new(move |address: String| {
            let tls = tls.clone();
            Box::pin(async move {
                let connection = tls.connect(TcpStream::connect(address).await?, Protocol::Grpc).await;
                Ok(Box::new(connection.map_err(io::Error::other)?) as Box<dyn Io>)
            })
        })
    }

    /// As [`PeerTls::connect`], with the node at the far end of a tunnel.
    pub(crate) async fn connect_through(
        &self,
        tunnel: Connection<PeerInfo>,
        protocol: Protocol,
    ) -> Result<Connection<PeerInfo>, ConnectError> {
        let remote = tunnel.info.remote;
        let stream = self.start_tls(tunnel, remote, protocol).await.map_err(|error| self.explain(error))?;
        self.finish_tls(stream, remote, protocol, false).await
    }

    fn start_tls<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: S,
        remote: SocketAddr,
        protocol: Protocol,
    ) -> Connect<S> {
        TlsConnector::from(self.credentials().client.clone())
            .with_alpn(vec![protocol.alpn().to_vec()])
            .connect(remote.ip().into(), socket)
    }

    async fn connect_to(
        &self,
        socket: TcpStream,
        remote: SocketAddr,
        protocol: Protocol,
        admits_joiner: bool,
    ) -> Result<Connection<PeerInfo>, ConnectError> {
        let connecting = self.start_tls(handshake::buffered(socket), remote, protocol);
        let stream = connecting.await.map_err(|error| self.explain(error))?;
        self.finish_tls(stream, remote, protocol, admits_joiner).await
    }

    async fn finish_tls(
        &self,
        mut stream: TlsStream<impl Io + 'static>,
        remote: SocketAddr,
        protocol: Protocol,
        admits_joiner: bool,
    ) -> Result<Connection<PeerInfo>, ConnectError> {
        // In TLS 1.3 the verdict on this end's certificate follows the handshake. Both protocols start with the server.
        stream.fill_buf().await.map_err(|error| self.explain(error))?;
        match self.admit(stream.get_ref().1).map_err(ConnectError::Certificate)? {
            (PeerIdentity::Joiner, _) if !admits_joiner => Err(ConnectError::NotMember),
            (identity @ (PeerIdentity::Node(_) | PeerIdentity::Joiner), revocation) => {
                let info = PeerInfo { remote, identity, protocol };
                let connection = Connection::new(stream, info).with_revocation(revocation);
                connection.check_revocation()?;
                Ok(connection)
            }
            (PeerIdentity::Forgotten(_), _) => Err(ConnectError::NotMember),
        }
    }

    fn explain(&self, error: io::Error) -> ConnectError {
        use rustls::{AlertDescription, Error};
        match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
            None if error.kind() == io::ErrorKind::UnexpectedEof => io::Error::other("it closed the connection").into(),
            Some(Error::InvalidMessage(_)) => ConnectError::NoTls,
            Some(
                Error::InvalidCertificate(CertificateError::UnknownIssuer)
                | Error::AlertReceived(AlertDescription::UnknownCA),
            ) if self.0.files.is_none() => ConnectError::WrongKey,
            Some(why) => ConnectError::Certificate(why.clone()),
            None => ConnectError::Io(error),
        }
    }

    fn credentials(&self) -> Arc<Credentials> {
        self.0.state.lock().credentials.clone()
    }

    /// Verifies the chain again, since the credentials may have changed during the handshake.
    fn admit(&self, session: &CommonState) -> Result<(PeerIdentity, Arc<Revocation>), rustls::Error> {
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let now = UnixTime::now();
        let mut state = self.0.state.lock();
        let identity = match state.credentials.verifier.identify(&chain, now)? {
            PeerIdentity::Node(Some(node)) if state.map.was_removed(node) => PeerIdentity::Forgotten(node),
            identity => identity,
        };
        let revocation = state.sessions.add(Session { identity, chain, verified_at: now });
        self.enforce_isolation(&mut state);
        Ok((identity, revocation))
    }
}
