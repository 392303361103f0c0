//! The TLS settings of connections to sinks. The server's certificate is always verified.

use crate::SinkError;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _},
    server::ParsedCertificate,
};
use std::{fmt::Display, path::Path, sync::Arc};
use x509_parser::parse_x509_certificate;

/// Where a certificate must have the server's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameCheck {
    AlternativeNames,
    /// The common name counts if there are no alternative names.
    AlsoCommonName,
    Off,
}

/// Trusts the certificates in `ca_file`, or else those of the system, and verifies the server's name.
pub fn client_config(ca_file: Option<&Path>) -> Result<ClientConfig, SinkError> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| SinkError::caused("TLS cannot be set up", &error))?;
    Ok(builder.with_root_certificates(roots(ca_file)?).with_no_client_auth())
}

/// As [`client_config`], but with a `ca_file` it follows libpq: the server may present a certificate of that file
/// itself, even one that is marked as a CA, as those of `openssl req -x509` are.
pub fn libpq_config(ca_file: Option<&Path>, name_check: NameCheck) -> Result<ClientConfig, SinkError> {
    let mut config = client_config(ca_file)?;
    if let Some(path) = ca_file {
        let algorithms = provider().signature_verification_algorithms;
        let verifier = LibpqVerifier { roots: roots(ca_file)?, trusted: certificates(path)?, name_check, algorithms };
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
    }
    Ok(config)
}

#[derive(Debug)]
struct LibpqVerifier {
    roots: RootCertStore,
    trusted: Vec<CertificateDer<'static>>,
    name_check: NameCheck,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for LibpqVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.trusted.iter().any(|trusted| trusted[..] == certificate[..]) {
            check_period_and_purpose(certificate, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        }
        match self.name_check {
            NameCheck::Off => {}
            NameCheck::AlsoCommonName if has_only_common_name(certificate, &name.to_str()) => {}
            _ => verify_server_name(&parsed, name)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn check_period_and_purpose(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = now.as_secs().cast_signed();
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    let usage = parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    if usage.is_some_and(|usage| !usage.value.server_auth) {
        return Err(CertificateError::InvalidPurpose);
    }
    Ok(())
}

fn has_only_common_name(certificate: &[u8], host: &str) -> bool {
    let Ok((_, parsed)) = parse_x509_certificate(certificate) else { return false };
    let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    matches!(parsed.subject_alternative_name(), Ok(None)) && name.is_some_and(|name| name.eq_ignore_ascii_case(host))
}

fn roots(ca_file: Option<&Path>) -> Result<RootCertStore, SinkError> {
    let mut roots = RootCertStore::empty();
    match ca_file {
        Some(path) => {
            for certificate in certificates(path)? {
                roots.add(certificate).map_err(|error| unusable(path, error))?;
            }
        }
        None => _ = roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
    }
    Ok(roots)
}

#[allow(deprecated, reason = "ring builds in seconds")]
fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, SinkError> {
    let mut certificates = Vec::new();
    for certificate in CertificateDer::pem_file_iter(path).map_err(|error| unusable(path, error))? {
        certificates.push(certificate.map_err(|error| unusable(path, error))?);
    }
    if certificates.is_empty() {
        return Err(unusable(path, "it holds no PEM certificate"));
    }
    Ok(certificates)
}

fn unusable(path: &Path, why: impl Display) -> SinkError {
    SinkError::Failed(format!("ca_file {} cannot be used: {why}", path.display()))
}
