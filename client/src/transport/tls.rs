//! The client side of TLS: its configuration, the handshake, and an explanation for each way it fails.

use crate::{
    error::ClientError,
    failure::Failure,
    security::{Connector, Io},
};
use kvorum_api::Refused;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, Error, RootCertStore,
    client::Resumption,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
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

/// A connector that verifies nodes against `ca` and presents `identity`, all in PEM.
pub(crate) fn connector(ca: &[u8], identity: Option<&(Vec<u8>, Vec<u8>)>) -> Result<Connector, ClientError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates("CA certificate", ca)? {
        roots.add(certificate).map_err(|error| unusable("CA certificate", &error))?;
    }
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds in seconds")]
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_root_certificates(roots);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some((chain, key)) => {
            let chain = certificates("client certificate", chain)?;
            let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| Refused::Malformed {
                field: "private key",
                problem: "is not an unencrypted key in PEM: give the file that begins with `BEGIN PRIVATE KEY`".into(),
            })?;
            builder.with_client_auth_cert(chain, key).map_err(|error| match error {
                Error::InconsistentKeys(_) => {
                    let text = "the private key does not match the client certificate: give the key issued with it";
                    Failure::tls(text.to_owned(), None).into()
                }
                error => ClientError::from(unusable("client certificate", &error)),
            })?
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session would skip the check of both certificates.
    config.resumption = Resumption::disabled();
    let (tls, has_identity) = (TlsConnector::from(Arc::new(config)), identity.is_some());
    Ok(Connector::new(move |address| Box::pin(connect(tls.clone(), address, has_identity))))
}

fn certificates(field: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Refused> {
    let found = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    found.ok().filter(|found| !found.is_empty()).ok_or_else(|| Refused::Malformed {
        field,
        problem: "is not a certificate in PEM: give the file that begins with `BEGIN CERTIFICATE`".to_owned(),
    })
}

fn unusable(field: &'static str, error: &Error) -> Refused {
    Refused::Malformed { field, problem: format!("cannot be used ({error}): issue a new one") }
}

/// The host of `host:port`, without the brackets of an IPv6 address.
pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

async fn connect(tls: TlsConnector, address: String, has_identity: bool) -> io::Result<Box<dyn Io>> {
    let host = host_of(&address);
    let name = ServerName::try_from(host.to_owned()).map_err(|_| {
        io::Error::other(TlsError(format!("no certificate can name {host:?}: use a DNS name or an IP address")))
    })?;
    let socket = TcpStream::connect(&address).await?;
    socket.set_nodelay(true)?;
    let explained = |error: io::Error| match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(cause) => io::Error::other(TlsError(explain(cause, host))),
        None => error,
    };
    let mut stream = tls.connect(name, socket).await.map_err(explained)?;
    // In TLS 1.3 the server judges our certificate after our half of the handshake. Reading its first bytes here makes
    // a rejection a failure to connect, which proves that no request was sent.
    if has_identity && let Ok(Err(error)) = timeout(VERDICT_WAIT, stream.fill_buf()).await {
        return Err(explained(error));
    }
    Ok(Box::new(stream))
}

fn explain(error: &Error, host: &str) -> String {
    use {AlertDescription as Alert, CertificateError as Certificate};
    let text = match error {
        Error::InvalidCertificate(Certificate::Expired | Certificate::ExpiredContext { .. }) => {
            "the node's certificate has expired: renew it with `kvctl cert issue`, or correct this machine's clock"
        }
        Error::InvalidCertificate(Certificate::NotValidYet | Certificate::NotValidYetContext { .. }) => {
            "the node's certificate is not yet valid: correct the clock of this machine or of the one that issued it"
        }
        Error::InvalidCertificate(Certificate::NotValidForName | Certificate::NotValidForNameContext { .. }) => {
            return format!(
                "the node's certificate is for another host than {host}: connect by a name that it lists, or issue one \
                 for {host} with `kvctl cert issue`"
            );
        }
        Error::InvalidCertificate(Certificate::UnknownIssuer | Certificate::BadSignature) => {
            "the node's certificate is signed by an unknown CA: give the ca.pem of this cluster"
        }
        Error::InvalidCertificate(cause) => {
            return format!("the node's certificate cannot be used ({cause}): replace its tls.cert_file");
        }
        Error::AlertReceived(Alert::CertificateExpired) => {
            "the node rejected the client certificate as expired or not yet valid: get a new one with `kvctl cert \
             issue`, or correct the node's clock"
        }
        Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            "the node rejected the client certificate as signed by an unknown CA: use one from a CA in its tls.ca_file"
        }
        Error::AlertReceived(
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::AccessDenied,
        ) => "the node rejected the client certificate: use one that `kvctl cert issue` made for a client",
        Error::AlertReceived(Alert::CertificateRequired) => "the server requires a client certificate: give one",
        Error::InvalidMessage(_) => {
            "the port does not speak TLS: connect without a CA certificate, or set tls.cert_file on the node"
        }
        error => {
            return format!("the TLS handshake failed ({error}): check that this is a client port with tls.cert_file");
        }
    };
    text.to_owned()
}
