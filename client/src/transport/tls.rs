//! The client side of TLS: its configuration, the handshake, and an explanation for each way it fails.

use crate::{
    certificates::{is_of_other_ca, key_problem, problem, rejection},
    error::ClientError,
    failure::Failure,
    security::{Connector, Io},
};
use kvorum_api::Refused;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, Error, RootCertStore,
    client::Resumption,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};
use std::{io, sync::Arc, time::Duration};
use tokio::{io::AsyncBufReadExt as _, net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

/// How long to wait for the server to accept a client certificate. A node answers at once; a proxy may stay silent
/// until it gets a request.
const VERDICT_WAIT: Duration = Duration::from_secs(1);

/// A connection that cannot be secured until a certificate or a setting is changed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct TlsError(pub(crate) String);

/// The client's certificate chain, and a verifier that finds what the alert of a node does not say about it.
struct OwnCertificate {
    chain: Vec<CertificateDer<'static>>,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl OwnCertificate {
    /// What any node would hold against it. The nodes may trust other CAs than this client.
    fn problem(&self) -> Option<String> {
        match self.verifier.verify_client_cert(&self.chain[0], &self.chain[1..], UnixTime::now()) {
            Err(Error::InvalidCertificate(cause)) if !is_of_other_ca(&cause) => Some(problem(&cause)),
            _ => None,
        }
    }
}

/// A connector that verifies nodes against `ca` and presents `identity`, all in PEM.
pub(crate) fn connector(ca: &[u8], identity: Option<&(Vec<u8>, Vec<u8>)>) -> Result<Connector, ClientError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates("CA certificate", ca)? {
        roots.add(certificate).map_err(|error| unusable("CA certificate", &error))?;
    }
    let roots = Arc::new(roots);
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds in seconds")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_root_certificates(roots.clone());
    let mut own = None;
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some((chain, key)) => {
            let chain = certificates("client certificate", chain)?;
            let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider).build();
            own = Some(Arc::new(OwnCertificate { chain: chain.clone(), verifier: verifier.expect("there is a CA") }));
            let bad_key =
                || Refused::Malformed { field: "private key", problem: format!("the file {}", key_problem(key)) };
            let parsed = PrivateKeyDer::from_pem_slice(key).map_err(|_| bad_key())?;
            builder.with_client_auth_cert(chain, parsed).map_err(|error| match error {
                Error::InconsistentKeys(_) => {
                    let text = "the private key does not match the client certificate: give the key issued with it";
                    Failure::tls(text.to_owned(), None).into()
                }
                Error::InvalidCertificate(_) => ClientError::from(unusable("client certificate", &error)),
                _ => ClientError::from(bad_key()),
            })?
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session would skip the check of both certificates.
    config.resumption = Resumption::disabled();
    let tls = TlsConnector::from(Arc::new(config));
    Ok(Connector::new(move |address| Box::pin(connect(tls.clone(), address, own.clone()))))
}

fn certificates(field: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Refused> {
    let found = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    found.ok().filter(|found| !found.is_empty()).ok_or_else(|| Refused::Malformed {
        field,
        problem: "is not a certificate in PEM: give the file that begins with `BEGIN CERTIFICATE`".to_owned(),
    })
}

fn unusable(field: &'static str, error: &Error) -> Refused {
    let problem = match error {
        Error::InvalidCertificate(cause) => problem(cause),
        error => format!("cannot be used ({error}): issue a new one"),
    };
    Refused::Malformed { field, problem }
}

/// The host of `host:port`, without the brackets of an IPv6 address.
pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

async fn connect(tls: TlsConnector, address: String, own: Option<Arc<OwnCertificate>>) -> io::Result<Box<dyn Io>> {
    let host = host_of(&address);
    let name = ServerName::try_from(host.to_owned()).map_err(|_| {
        io::Error::other(TlsError(format!("no certificate can name {host:?}: use a DNS name or an IP address")))
    })?;
    let socket = TcpStream::connect(&address).await?;
    socket.set_nodelay(true)?;
    super::progress::limit_unsent_bytes(&socket);
    let explained = |error: io::Error| match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(cause) => io::Error::other(TlsError(explain(cause, own.as_deref()))),
        None => error,
    };
    let mut stream = tls.connect(name, socket).await.map_err(explained)?;
    // In TLS 1.3 the server judges our certificate after our half of the handshake. Reading its first bytes here makes
    // a rejection a failure to connect, which proves that no request was sent.
    if own.is_some()
        && let Ok(Err(error)) = timeout(VERDICT_WAIT, stream.fill_buf()).await
    {
        return Err(explained(error));
    }
    Ok(Box::new(stream))
}

fn explain(error: &Error, own: Option<&OwnCertificate>) -> String {
    if let Error::AlertReceived(alert) = error
        && let Some(rejection) = rejection(*alert)
    {
        if let Some(problem) = own.and_then(OwnCertificate::problem) {
            return format!("the node rejected the client certificate, which {problem}");
        }
        let fix = match alert {
            AlertDescription::CertificateExpired => "it is valid by this machine's clock, so compare the node's",
            _ => "use one from a CA in its tls.ca_file, with any intermediate certificates after it in its file",
        };
        return format!("the node rejected the client certificate {rejection}: {fix}");
    }
    let text = match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "the node's certificate is signed by an unknown CA: give the ca.pem of this cluster, or add the missing \
             intermediate certificates to the node's tls.cert_file"
        }
        Error::InvalidCertificate(cause) => return format!("the node's certificate {}", problem(cause)),
        Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the server requires a client certificate: give one"
        }
        Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            "the server shares no algorithm with this client: its key may be of a type that is not supported, such as \
             P-521"
        }
        Error::InvalidMessage(_) => {
            "the port does not speak TLS: connect without a CA certificate, or set tls.cert_file on the node"
        }
        error => {
            return format!("the TLS handshake failed ({error}): check that this is a client port with tls.cert_file");
        }
    };
    text.to_owned()
}
