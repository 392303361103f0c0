//! The credentials of connections between nodes: this node's certificate, and the check of the other end's.
//!
//! **Invariant.** Both ends apply the same check: a chain to a trusted CA, and a name that makes the holder a node.
//! Host names play no part, so addresses may change.

use super::{
    Expiry, PeerIdentity, Protocol, derived,
    files::{OwnCertificate, PemFile, PemIdentity, Subject, TlsError, provider},
};
use crate::{
    cluster_key::{ClusterKey, ClusterKeys},
    config::PeerCertificates,
};
use kvorum_api::NodeId;
use kvorum_client::certificates::{is_of_other_ca, problem};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    version::TLS13,
};
use std::sync::Arc;

/// What credentials are built from. They are rebuilt when it changes.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Source {
    /// The first key is in use.
    Keys(Vec<ClusterKey>),
    Files(Box<(PemIdentity, PemFile)>, String),
}

impl Source {
    pub(super) fn read(files: Option<&PeerCertificates>, keys: &ClusterKeys) -> Result<Self, TlsError> {
        let Some(files) = files else { return Ok(Source::Keys(keys.accepted())) };
        let own = PemIdentity::read(["tls.peer_cert_file", "tls.peer_key_file"], &files.own)?;
        Ok(Source::Files(Box::new((own, PemFile::read("tls.peer_ca_file", &files.ca)?)), files.name.clone()))
    }
}

pub(super) struct Credentials {
    pub(super) source: Source,
    pub(super) verifier: Arc<NodeVerifier>,
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    /// Empty if the certificates are derived.
    pub(super) expiries: Vec<Expiry>,
}

impl Credentials {
    pub(super) fn new(source: Source, node: Option<NodeId>) -> Result<Self, TlsError> {
        let mut expiries = Vec::new();
        let (own, verifier) = match &source {
            Source::Keys(keys) => (derived::issue(&keys[0], node)?, NodeVerifier::new(derived::roots(keys)?, None)?),
            Source::Files(files, name) => {
                let own = files.0.parse()?;
                let verifier = NodeVerifier::new(files.1.roots()?, Some(name.clone()))?;
                check_own(&own, &verifier, name).map_err(|problem| files.0.chain.invalid(problem))?;
                expiries = files.0.expiries(&own, Some(&files.1), ["peer", "peer_ca"]);
                (own, verifier)
            }
        };
        let verifier = Arc::new(verifier);
        let mut client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(own.resolver());
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(own.resolver());
        // A resumed session would skip the verifier.
        client.resumption = Resumption::disabled();
        server.send_tls13_tickets = 0;
        server.alpn_protocols = [Protocol::Lane, Protocol::Grpc].map(|protocol| protocol.alpn().to_vec()).into();
        let client = Arc::new(client);
        let server = Arc::new(server);
        Ok(Credentials { source, verifier, client, server, expiries })
    }
}

/// Applies the other nodes' check to this node's certificate, so that a mistake is reported where it was made.
fn check_own(own: &OwnCertificate, verifier: &NodeVerifier, name: &str) -> Result<(), String> {
    let leaf = &own.key.cert[0];
    let rest = &own.key.cert[1..];
    let now = UnixTime::now();
    match verifier.verify_client_cert(leaf, rest, now).and_then(|_| verifier.verify_server(leaf, rest, now)) {
        Ok(()) => Ok(()),
        Err(Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)) => Err(format!(
            "the certificate does not have tls.peer_name ({name}) as a subject alternative name: correct one of them"
        )),
        Err(Error::InvalidCertificate(why)) if is_of_other_ca(&why) => Err(
            "the certificate is not issued by a CA of tls.peer_ca_file, so other nodes would reject it: add its CA \
             there, or put the missing intermediate certificates after it"
                .to_owned(),
        ),
        Err(Error::InvalidCertificate(why @ CertificateError::InvalidPurposeContext { .. })) => Err(format!(
            "{why}: between nodes, its extended key usage must allow both server and client authentication"
        )),
        Err(Error::InvalidCertificate(why)) => Err(format!("the certificate {}", problem(&why))),
        Err(error) => Err(format!("other nodes would reject it: {error}")),
    }
}

/// Accepts the certificates of nodes.
#[derive(Debug)]
pub(super) struct NodeVerifier {
    roots: Arc<RootCertStore>,
    webpki: Arc<dyn ClientCertVerifier>,
    /// `tls.peer_name`; `None` with derived certificates.
    name: Option<String>,
}

impl NodeVerifier {
    fn new(roots: RootCertStore, name: Option<String>) -> Result<Self, TlsError> {
        let roots = Arc::new(roots);
        let webpki = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build()?;
        Ok(NodeVerifier { roots, webpki, name })
    }

    /// Verifies a chain at time `at`, and returns whom it names.
    pub(super) fn identify(&self, chain: &[CertificateDer<'_>], at: UnixTime) -> Result<PeerIdentity, Error> {
        let (leaf, rest) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.webpki.verify_client_cert(leaf, rest, self.time(at))?;
        self.identity(leaf)
    }

    fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = provider().signature_verification_algorithms;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, rest, self.time(now), algorithms.all)?;
        self.identity(leaf).map(drop)
    }

    fn time(&self, now: UnixTime) -> UnixTime {
        if self.name.is_some() { now } else { derived::verification_time() }
    }

    fn identity(&self, leaf: &CertificateDer<'_>) -> Result<PeerIdentity, Error> {
        let subject = Subject::of(leaf);
        let identity = match &self.name {
            None => derived::identity(&subject),
            Some(name) => has_name(&subject, name).then_some(PeerIdentity::Node(None)),
        };
        identity.ok_or(CertificateError::ApplicationVerificationFailure.into())
    }
}

/// A wildcard in the certificate matches nothing: a CA issues those for other purposes.
fn has_name(subject: &Subject, name: &str) -> bool {
    if !name.starts_with("spiffe://") {
        return subject.dns_names.iter().any(|own| own.eq_ignore_ascii_case(name));
    }
    let prefix = name.strip_suffix('*').filter(|prefix| prefix.ends_with('/'));
    subject.spiffe_id.as_ref().is_some_and(|id| prefix.map_or(id == name, |prefix| id.starts_with(prefix)))
}

/// The methods that both verifier traits share.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.webpki.verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.webpki.verify_tls13_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.webpki.supported_verify_schemes()
        }
    };
}

impl ClientCertVerifier for NodeVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.webpki.verify_client_cert(leaf, rest, self.time(now))?;
        self.identity(leaf).map(|_| verified)
    }

    signature_methods!();
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_server(leaf, rest, now).map(|()| ServerCertVerified::assertion())
    }

    signature_methods!();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_name_matches_whole_names_and_whole_path_segments() {
        let spiffe_id = Some("spiffe://example.org/kvorum/a".to_owned());
        let subject = Subject { dns_names: vec!["*.db".into(), "Node.db".into()], spiffe_id, ..Subject::default() };
        for name in ["node.db", "spiffe://example.org/kvorum/a", "spiffe://example.org/kvorum/*"] {
            assert!(has_name(&subject, name), "{name}");
        }
        for name in ["a.db", "spiffe://example.org/kvorum", "spiffe://example.org/kv/*", "spiffe://example.org/kv*"] {
            assert!(!has_name(&subject, name), "{name}");
        }
    }

    #[test]
    fn derived_certificate_names_its_node_at_any_time_under_an_accepted_key_only() {
        let [old, new] = [1, 2].map(|byte| ClusterKey::new([byte; 32]));
        let verifier = |keys: &[ClusterKey]| NodeVerifier::new(derived::roots(keys).unwrap(), None).unwrap();
        let chain = derived::issue(&old, Some(NodeId(7))).unwrap().key.cert.clone();
        for seconds in [0, u64::MAX] {
            let at = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
            let identity = verifier(&[new.clone(), old.clone()]).identify(&chain, at);
            assert_eq!(identity, Ok(PeerIdentity::Node(Some(NodeId(7)))));
        }
        assert!(verifier(&[new]).identify(&chain, UnixTime::now()).is_err());
    }
}
