//! TLS of the client, HTTP and Redis ports, and the identity of each connection to them.
//!
//! **Invariant.** With `tls.cert_file`, no plaintext connection reaches a service. Nodes connect with their peer
//! certificates in either case.

use super::{
    Expiry, NodeTls, PeerIdentity, Protocol,
    expiry::ClientCertificates,
    files::{PemFile, PemIdentity, Subject, TlsError, now_s, provider},
    handshake::{self, Buffered, TLS_FIRST_BYTE, refusal},
    sessions::Sessions,
};
use crate::{
    config::CertificateFiles,
    connection::Connection,
    memory::{Account, ClientMemory},
};
use kvorum_api::NodeId;
use kvorum_client::certificates::{is_of_other_ca, overdue_from_s, problem};
use parking_lot::Mutex;
use rustls::{
    CertificateError, Error, RootCertStore, ServerConfig,
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerifier},
};
use std::{
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use tokio_rustls::StartHandshake;

/// An empty HTTP/2 SETTINGS frame, by which a TLS client recognizes a plaintext gRPC server.
const HTTP2_SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";

const TLS_REQUIRED: &str = "this node requires TLS: connect with its CA certificate, in kvctl with --cacert FILE";

/// The other end of a connection to the client port. It is in the extensions of each request.
#[derive(Clone, Debug)]
pub struct ClientConnection {
    /// Unique in this process, unlike `remote`.
    pub id: u64,
    pub remote: Option<SocketAddr>,
    pub identity: TlsIdentity,
    pub account: Arc<Account>,
}

/// What the TLS handshake proved about a caller.
#[derive(Clone, Debug)]
pub enum TlsIdentity {
    /// No TLS, or no certificate.
    None,
    /// A node of this cluster. The operator's own certificates name no id.
    Node(Option<NodeId>),
    Certificate(Arc<ClientCertificate>),
}

/// A client certificate that a CA of `tls.ca_file` issued.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    /// The SPIFFE id, else the common name, else empty.
    pub name: String,
    /// The digest of its signed part.
    pub sha256: [u8; 32],
    /// Unix milliseconds.
    pub expires_ms: u64,
    /// From when it should have been renewed, in Unix seconds.
    pub(crate) overdue_from_s: i64,
}

impl ClientCertificate {
    fn of(certificate: &[u8]) -> Self {
        let subject = Subject::of(certificate);
        ClientCertificate {
            name: subject.spiffe_id.or(subject.common_name).unwrap_or_default(),
            sha256: subject.sha256,
            expires_ms: u64::try_from(subject.expires_s).unwrap_or(0).saturating_mul(1_000),
            overdue_from_s: overdue_from_s(subject.valid_from_s, subject.expires_s),
        }
    }
}

/// The certificate that clients see, and the CAs of theirs.
pub struct ClientTls {
    files: CertificateFiles,
    ca: Option<PathBuf>,
    /// The advertised client address.
    address: String,
    state: Mutex<State>,
}

struct State {
    loaded: Certificates,
    /// The chains of the open connections that have one, and the times of their handshakes.
    sessions: Sessions<(Vec<CertificateDer<'static>>, UnixTime)>,
    clients: ClientCertificates,
}

/// The node's certificate and the CA bundle.
type Source = (PemIdentity, Option<PemFile>);

struct Certificates {
    source: Source,
    verifier: Arc<dyn ClientCertVerifier>,
    config: Arc<ServerConfig>,
    /// For HTTP/1.1 and the Redis protocol, which negotiate no application protocol.
    adapter_config: Arc<ServerConfig>,
    expiries: Vec<Expiry>,
    /// Why kvctl and the libraries refuse the certificate. More lenient clients, such as curl, may not.
    flaw: Option<String>,
    /// Why every client that is sent to the advertised address refuses it.
    name_mismatch: Option<String>,
    /// Why some clients may refuse it.
    doubt: Option<String>,
}

impl Certificates {
    fn new(source: Source, address: &str) -> Result<Self, TlsError> {
        let own = source.0.parse()?;
        let roots = source.1.as_ref().map(PemFile::roots).transpose()?.map(Arc::new);
        let verifier = match roots.clone() {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(roots) => {
                WebPkiClientVerifier::builder_with_provider(roots, provider()).allow_unauthenticated().build()?
            }
        };
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(own.resolver());
        // A resumed session would skip the verifier.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        let adapter_config = Arc::new(config.clone());
        config.alpn_protocols = vec![b"h2".to_vec()];
        let leaf = ParsedCertificate::try_from(&own.key.cert[0])?;
        let flaw = verify(&leaf, &[], &RootCertStore::empty()).filter(|why| !is_of_other_ca(why));
        let doubt = roots.filter(|_| flaw.is_none()).and_then(|it| doubt_of_issuer(&leaf, &own.key.cert[1..], &it));
        Ok(Certificates {
            expiries: source.0.expiries(&own, source.1.as_ref(), ["client", "client_ca"]),
            flaw: flaw.map(|why| format!("the certificate {}", problem(&why))),
            name_mismatch: name_mismatch(&leaf, address),
            doubt,
            source,
            verifier,
            config: Arc::new(config),
            adapter_config,
        })
    }

    fn faults(&self) -> Vec<String> {
        let flaw = self.flaw.iter().map(|it| format!("kvctl and the client libraries will reject tls.cert_file: {it}"));
        flaw.chain(self.name_mismatch.clone()).collect()
    }

    fn log_problems(&self) {
        for fault in self.faults() {
            tracing::error!("{fault}");
        }
        if let Some(doubt) = &self.doubt {
            tracing::warn!("{doubt}");
        }
    }
}

/// Why a client that trusts `roots` would refuse the chain, whatever host it asked for.
fn verify(
    leaf: &ParsedCertificate<'_>,
    rest: &[CertificateDer<'_>],
    roots: &RootCertStore,
) -> Option<CertificateError> {
    let algorithms = provider().signature_verification_algorithms;
    match verify_server_cert_signed_by_trust_anchor(leaf, roots, rest, UnixTime::now(), algorithms.all) {
        Err(Error::InvalidCertificate(why)) => Some(why),
        _ => None,
    }
}

fn name_mismatch(leaf: &ParsedCertificate<'_>, address: &str) -> Option<String> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let why = match ServerName::try_from(host).map(|name| verify_server_name(leaf, &name)) {
        Ok(Ok(())) => return None,
        Ok(Err(Error::InvalidCertificate(why))) => format!("it {}", problem(&why)),
        _ => format!("no certificate can name {host}"),
    };
    Some(format!(
        "tls.cert_file does not cover the advertised client host (node.advertise_client), so clients that are sent \
         there will reject it; {why}"
    ))
}

/// `tls.ca_file` is for the certificates of clients, so another CA may be intended.
fn doubt_of_issuer(leaf: &ParsedCertificate<'_>, rest: &[CertificateDer<'_>], roots: &RootCertStore) -> Option<String> {
    let why = verify(leaf, rest, roots)?;
    if !is_of_other_ca(&why) {
        return Some(format!("clients may reject tls.cert_file: the certificate {}", problem(&why)));
    }
    let text = "tls.cert_file is not issued by a CA of tls.ca_file, so clients that trust only those will reject it: \
                unless that is intended, replace it, or put the missing intermediate certificates after it";
    Some(text.to_owned())
}

fn read(files: &CertificateFiles, ca: Option<&PathBuf>) -> Result<Source, TlsError> {
    let own = PemIdentity::read(["tls.cert_file", "tls.key_file"], files)?;
    Ok((own, ca.map(|ca| PemFile::read("tls.ca_file", ca)).transpose()?))
}

impl ClientTls {
    /// Reads the files. `address` is the advertised `host:port`, which the certificate should cover.
    ///
    /// # Errors
    /// A file is unreadable or malformed, the certificate is not valid now, or the key does not match it.
    pub fn load(files: CertificateFiles, ca: Option<PathBuf>, address: String) -> Result<Self, TlsError> {
        let loaded = Certificates::new(read(&files, ca.as_ref())?, &address)?;
        loaded.log_problems();
        let state = State { loaded, sessions: Sessions::new(), clients: ClientCertificates::default() };
        Ok(ClientTls { files, ca, address, state: Mutex::new(state) })
    }

    /// Why clients that are sent to `address` would refuse the certificate in `files`.
    ///
    /// # Errors
    /// As [`ClientTls::load`].
    pub fn name_mismatch(files: &CertificateFiles, address: &str) -> Result<Option<String>, TlsError> {
        Ok(Certificates::new(read(files, None)?, address)?.name_mismatch)
    }

    /// Why clients cannot connect to the advertised address with the certificate that is in use.
    pub(crate) fn faults(&self) -> Vec<String> {
        self.state.lock().loaded.faults()
    }

    /// Adopts changed files, and ends the connections of clients whose CA was removed.
    ///
    /// # Errors
    /// As [`ClientTls::load`], or the change would lock out kvctl and the libraries. The previous files stay in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        let source = read(&self.files, self.ca.as_ref())?;
        if source == self.state.lock().loaded.source {
            return Ok(());
        }
        let loaded = Certificates::new(source, &self.address)?;
        let mut state = self.state.lock();
        if let (Some(flaw), None) = (&loaded.flaw, &state.loaded.flaw) {
            return Err(loaded.source.0.chain.invalid(flaw));
        }
        loaded.log_problems();
        if loaded.source.1 != state.loaded.source.1 {
            state
                .sessions
                .revoke_if(|(chain, at)| loaded.verifier.verify_client_cert(&chain[0], &chain[1..], *at).is_err());
        }
        state.loaded = loaded;
        tracing::info!(port = "client", "certificates reloaded");
        Ok(())
    }

    /// When the certificate that clients see expires, in Unix seconds.
    pub(crate) fn expires_s(&self) -> i64 {
        let state = self.state.lock();
        let own = state.loaded.expiries.iter().find(|expiry| expiry.port == Some("client"));
        own.map_or(i64::MAX, |expiry| expiry.at_s)
    }

    pub(super) fn expiries(&self) -> Vec<Expiry> {
        let mut state = self.state.lock();
        let mut expiries = state.clients.overdue(now_s());
        expiries.extend_from_slice(&state.loaded.expiries);
        expiries
    }

    async fn accept(
        &self,
        start: StartHandshake<Buffered>,
        config_of: fn(&Certificates) -> &Arc<ServerConfig>,
    ) -> io::Result<Connection<TlsIdentity>> {
        let config = config_of(&self.state.lock().loaded).clone();
        let stream = handshake::finish(start, config.clone()).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let Some((leaf, rest)) = chain.split_first() else { return Ok(Connection::new(stream, TlsIdentity::None)) };
        let certificate = ClientCertificate::of(leaf);
        let now = UnixTime::now();
        let mut state = self.state.lock();
        // The CA may have been removed during the handshake.
        if !Arc::ptr_eq(&config, config_of(&state.loaded)) {
            state.loaded.verifier.verify_client_cert(leaf, rest, now).map_err(refusal)?;
        }
        let identity = TlsIdentity::Certificate(state.clients.add(certificate, now_s()));
        Ok(Connection::new(stream, identity).with_revocation(state.sessions.add((chain, now))))
    }
}

/// Runs the handshake of a connection to the client port.
///
/// # Errors
/// The connection failed or was refused.
pub async fn accept_client(
    tls: NodeTls,
    memory: Arc<ClientMemory>,
    socket: TcpStream,
) -> io::Result<Connection<ClientConnection>> {
    let remote = socket.peer_addr().ok();
    let connection = match (handshake::first_byte(&socket).await?, &tls.client) {
        (TLS_FIRST_BYTE, _) => accept_tls(&tls, socket).await?,
        (_, Some(_)) => return Err(handshake::refuse_plaintext(socket, TLS_REQUIRED).await),
        (_, None) => Connection::new(socket, TlsIdentity::None),
    };
    Ok(identified(connection, remote, &memory))
}

/// Runs the handshake of a connection to the HTTP or Redis port. A client that lacks TLS is sent `tls_required`.
///
/// # Errors
/// The connection failed or was refused.
pub async fn accept_adapter(
    tls: Option<Arc<ClientTls>>,
    memory: Arc<ClientMemory>,
    mut socket: TcpStream,
    tls_required: &'static str,
) -> io::Result<Connection<ClientConnection>> {
    let remote = socket.peer_addr().ok();
    let Some(tls) = tls else { return Ok(identified(Connection::new(socket, TlsIdentity::None), remote, &memory)) };
    if handshake::first_byte(&socket).await? != TLS_FIRST_BYTE {
        socket.write_all(tls_required.as_bytes()).await?;
        handshake::linger(handshake::buffered(socket)).await;
        return Err(refusal("it does not use TLS"));
    }
    let connection = tls.accept(handshake::start(socket).await?, |loaded| &loaded.adapter_config).await?;
    Ok(identified(connection, remote, &memory))
}

fn identified(
    connection: Connection<TlsIdentity>,
    remote: Option<SocketAddr>,
    memory: &Arc<ClientMemory>,
) -> Connection<ClientConnection> {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    let identity = connection.info.clone();
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    let account = memory.open_account(matches!(identity, TlsIdentity::Node(_)));
    connection.with_account(account.clone()).with_info(ClientConnection { id, remote, identity, account })
}

async fn accept_tls(tls: &NodeTls, socket: TcpStream) -> io::Result<Connection<TlsIdentity>> {
    let mut start = handshake::start(socket).await?;
    if start.client_hello().alpn().into_iter().flatten().any(|protocol| protocol == Protocol::Grpc.alpn()) {
        let connection = tls.peer.accept_tls(start).await?;
        let identity = match connection.info.identity {
            PeerIdentity::Node(node) => TlsIdentity::Node(node),
            // It has the wrong port, which the answer to its call shows.
            PeerIdentity::Joiner => TlsIdentity::None,
            PeerIdentity::Forgotten(_) => return Err(refusal("it is not a member")),
        };
        return Ok(connection.with_info(identity));
    }
    if let Some(client) = &tls.client {
        return client.accept(start, |loaded| &loaded.config).await;
    }
    start.io.write_all(HTTP2_SETTINGS).await?;
    handshake::linger(start.io).await;
    Err(refusal("it uses TLS, and tls.cert_file is not set"))
}
