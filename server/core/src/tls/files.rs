//! Certificate files: reads and checks PEM chains, private keys and CA bundles, and reads the fields of a certificate.

use super::Expiry;
use crate::{config::CertificateFiles, text::quoted};
use kvorum_client::certificates::{key_problem, problem};
use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject as _},
    sign::{CertifiedKey, SingleCertAndKey},
};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};
use x509_parser::extensions::GeneralName;

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{field} {}: cannot read it ({why}): correct the path or the file's permissions", .file.display())]
    Unreadable { field: &'static str, file: PathBuf, why: io::Error },
    #[error("{field} {}: {problem}", .file.display())]
    Invalid { field: &'static str, file: PathBuf, problem: String },
    #[error("cannot derive a certificate from the cluster key: {0}")]
    Derive(#[from] rcgen::Error),
    #[error("cannot set up TLS: {0}")]
    Rustls(#[from] rustls::Error),
    #[error("cannot set up TLS: {0}")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

#[allow(deprecated, reason = "ring has no post-quantum key exchange; the alternative needs a long C build")]
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The time by which certificates are verified, in Unix seconds.
#[must_use]
pub fn now_s() -> i64 {
    UnixTime::now().as_secs() as i64
}

/// The contents of a file, and the configuration key that names it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PemFile {
    field: &'static str,
    file: PathBuf,
    bytes: Vec<u8>,
}

impl PemFile {
    pub(super) fn read(field: &'static str, file: &Path) -> Result<Self, TlsError> {
        match fs::read(file) {
            Ok(bytes) => Ok(PemFile { field, file: file.to_owned(), bytes }),
            Err(why) => Err(TlsError::Unreadable { field, file: file.to_owned(), why }),
        }
    }

    pub(super) fn invalid(&self, problem: impl Into<String>) -> TlsError {
        TlsError::Invalid { field: self.field, file: self.file.clone(), problem: problem.into() }
    }

    /// Parses a CA bundle.
    pub(super) fn roots(&self) -> Result<RootCertStore, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in self.certificates()? {
            roots.add(certificate).map_err(|_| self.not_certificates())?;
        }
        Ok(roots)
    }

    /// At least one.
    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let all = CertificateDer::pem_slice_iter(&self.bytes).collect::<Result<Vec<_>, _>>();
        all.ok().filter(|all| !all.is_empty()).ok_or_else(|| self.not_certificates())
    }

    /// The expiry of each CA after the first `skipped` certificates. Of one that was issued again, the later counts.
    fn authorities(&self, skipped: usize, port: &'static str, issuers: &[String]) -> Vec<Expiry> {
        let mut by_name = BTreeMap::new();
        for der in self.certificates().unwrap_or_default().iter().skip(skipped) {
            if let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) {
                let at_s = by_name.entry(certificate.subject().to_string()).or_insert(i64::MIN);
                *at_s = certificate.validity().not_after.timestamp().max(*at_s);
            }
        }
        let expiry = |(name, at_s): (String, i64)| Expiry {
            port: Some(port),
            subject: format!("the CA certificate {} in {} {}", quoted(&name), self.field, self.file.display()),
            fix: "replace it, or remove it if nothing uses it",
            at_s,
            is_optional: !issuers.contains(&name),
        };
        by_name.into_iter().map(expiry).collect()
    }

    fn not_certificates(&self) -> TlsError {
        self.invalid("it is not a list of X.509 certificates: name a PEM file with `BEGIN CERTIFICATE` blocks")
    }
}

/// A certificate chain and its private key, as read from their files.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PemIdentity {
    pub(super) chain: PemFile,
    key: PemFile,
}

/// A certificate chain that is valid now, with its matching key.
pub(super) struct OwnCertificate {
    pub(super) key: Arc<CertifiedKey>,
    /// Unix seconds.
    pub(super) expires_s: i64,
}

impl OwnCertificate {
    pub(super) fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(CertifiedKey::clone(&self.key)))
    }
}

impl PemIdentity {
    pub(super) fn read([chain, key]: [&'static str; 2], files: &CertificateFiles) -> Result<Self, TlsError> {
        Ok(PemIdentity { chain: PemFile::read(chain, &files.certificate)?, key: PemFile::read(key, &files.key)? })
    }

    pub(super) fn parse(&self) -> Result<OwnCertificate, TlsError> {
        let chain = self.chain.certificates()?;
        let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0]).map_err(|_| self.chain.not_certificates())?;
        let from = leaf.validity().not_before;
        let until = leaf.validity().not_after;
        let now_s = now_s();
        if until.timestamp() < now_s {
            return Err(self.chain.invalid(format!("the certificate expired on {until}: replace it with a new one")));
        }
        if now_s < from.timestamp() {
            let problem = format!("the certificate is not valid before {from}: wait, or correct this host's clock");
            return Err(self.chain.invalid(problem));
        }
        let not_a_key = || self.key.invalid(format!("it {}", key_problem(&self.key.bytes)));
        let key = PrivateKeyDer::from_pem_slice(&self.key.bytes).map_err(|_| not_a_key())?;
        let key = CertifiedKey::from_der(chain, key, &provider()).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => self.key.invalid(format!(
                "the key does not match the certificate {}: name the key that it was issued for",
                self.chain.file.display()
            )),
            rustls::Error::InvalidCertificate(why) => self.chain.invalid(format!("the certificate {}", problem(&why))),
            _ => not_a_key(),
        })?;
        Ok(OwnCertificate { key: Arc::new(key), expires_s: until.timestamp() })
    }

    /// The expiry of `own`, and of the CAs of its chain and of `ca`, with their metric's labels.
    pub(super) fn expiries(
        &self,
        own: &OwnCertificate,
        ca: Option<&PemFile>,
        [port, ca_port]: [&'static str; 2],
    ) -> Vec<Expiry> {
        let mut expiries = vec![Expiry {
            port: Some(port),
            subject: format!("the certificate {} {}", self.chain.field, self.chain.file.display()),
            fix: "renew it with `kvctl cert issue` or your CA, and replace it and its key; the node reloads them",
            at_s: own.expires_s,
            is_optional: false,
        }];
        let parsed = own.key.cert.iter().filter_map(|der| x509_parser::parse_x509_certificate(der).ok());
        let issuers: Vec<String> = parsed.map(|(_, certificate)| certificate.issuer().to_string()).collect();
        expiries.extend(self.chain.authorities(1, ca_port, &issuers));
        if let Some(ca) = ca {
            expiries.extend(ca.authorities(0, ca_port, &issuers));
        }
        expiries
    }
}

/// The fields of a certificate that identify its holder.
#[derive(Default)]
pub(super) struct Subject {
    pub(super) common_name: Option<String>,
    pub(super) dns_names: Vec<String>,
    pub(super) spiffe_id: Option<String>,
    /// Unix seconds.
    pub(super) valid_from_s: i64,
    /// Unix seconds.
    pub(super) expires_s: i64,
    /// The SHA-256 of the signed part. The holder could vary the signature, and with it the digest of the whole.
    pub(super) sha256: [u8; 32],
}

impl Subject {
    /// Empty if the certificate is malformed.
    pub(super) fn of(certificate: &[u8]) -> Subject {
        let Ok((_, certificate)) = x509_parser::parse_x509_certificate(certificate) else { return Subject::default() };
        let common_name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let mut subject = Subject {
            common_name: common_name.map(str::to_owned),
            valid_from_s: certificate.validity().not_before.timestamp(),
            expires_s: certificate.validity().not_after.timestamp(),
            sha256: <sha2::Sha256 as sha2::Digest>::digest(&certificate.tbs_certificate).into(),
            ..Subject::default()
        };
        let names = certificate.subject_alternative_name().ok().flatten();
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(name) => subject.dns_names.push((*name).to_owned()),
                GeneralName::URI(uri) if uri.starts_with("spiffe://") => {
                    subject.spiffe_id.get_or_insert_with(|| (*uri).to_owned());
                }
                _ => {}
            }
        }
        subject
    }
}
