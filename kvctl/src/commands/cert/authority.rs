//! A certificate authority that issues certificates for nodes and clients.

use crate::exit::Usage;
use anyhow::Context as _;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use std::{fs, path::Path, time::Duration};
use time::OffsetDateTime;
use x509_parser::pem::Pem;

const CA_TTL: Duration = Duration::from_hours(24 * 3650);

/// A new certificate is valid from this long ago, for machines whose clocks are behind.
const BACKDATE: Duration = Duration::from_hours(1);

pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub certificate: String,
    expires: OffsetDateTime,
}

/// A certificate and its key, in PEM.
pub struct KeyAndCertificate {
    pub certificate: String,
    pub key: String,
    pub expires_ms: u64,
}

impl Authority {
    pub fn generate(name: &str) -> anyhow::Result<Self> {
        let key = KeyPair::generate()?;
        let mut params = params(name, &[], CA_TTL)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?.pem();
        let expires = params.not_after;
        Ok(Authority { issuer: Issuer::new(params, key), certificate, expires })
    }

    pub fn load(directory: &Path) -> anyhow::Result<Self> {
        let read = |path: &Path| {
            let problem = || format!("cannot read {} (--dir is where `cert init` wrote)", path.display());
            fs::read_to_string(path).with_context(problem)
        };
        let certificate_path = directory.join("ca.pem");
        let key_path = directory.join("ca.key");
        let certificate = read(&certificate_path)?;
        let key = KeyPair::from_pem(&read(&key_path)?)
            .map_err(|_| Usage(format!("{} is no PKCS #8 key in PEM: restore the CA's key", key_path.display())))?;
        let pem = first_certificate(&certificate_path)?;
        let parsed = pem.parse_x509()?;
        if *parsed.public_key().subject_public_key.data != *key.public_key_raw() {
            let text = format!("{} does not match ca.pem: restore the CA's key", key_path.display());
            return Err(Usage(text).into());
        }
        let issuer = Issuer::from_ca_cert_der(&pem.contents.clone().into(), key)?;
        Ok(Authority { issuer, certificate, expires: parsed.validity().not_after.to_datetime() })
    }

    pub fn key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// With `hosts`, a certificate for a server only, so that a node's key cannot sign in as a user; else for a client.
    pub fn issue(&self, name: &str, hosts: &[String], ttl: Duration) -> anyhow::Result<KeyAndCertificate> {
        if ttl > self.expires - OffsetDateTime::now_utc() {
            let text = format!("--ttl is beyond {}, when the CA expires: give a shorter one", self.expires.date());
            return Err(Usage(text).into());
        }
        let key = KeyPair::generate()?;
        let mut params = params(name, hosts, ttl)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match hosts {
            [] => vec![ExtendedKeyUsagePurpose::ClientAuth],
            _ => vec![ExtendedKeyUsagePurpose::ServerAuth],
        };
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok(KeyAndCertificate { certificate, key: key.serialize_pem(), expires_ms: unix_ms(params.not_after) })
    }
}

fn params(name: &str, hosts: &[String], ttl: Duration) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    let now = OffsetDateTime::now_utc();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now - BACKDATE;
    params.not_after = now + ttl;
    Ok(params)
}

/// The first certificate of a PEM file: in a chain, the holder's own.
pub fn first_certificate(path: &Path) -> anyhow::Result<Pem> {
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let found = Pem::iter_from_buffer(&bytes).map_while(Result::ok).find(|pem| pem.label == "CERTIFICATE");
    let none = || Usage(format!("{} holds no certificate: give a PEM file with `BEGIN CERTIFICATE`", path.display()));
    Ok(found.filter(|pem| pem.parse_x509().is_ok()).ok_or_else(none)?)
}

pub fn unix_ms(time: OffsetDateTime) -> u64 {
    u64::try_from(time.unix_timestamp()).unwrap_or(0) * 1000
}
