//! The certificate that all members of a cluster with TLS share.

use anyhow::Result;
use kvorum_client::Security;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use std::{fs::OpenOptions, io::Write as _, os::unix::fs::OpenOptionsExt as _, path::Path};

/// The paths of a CA certificate, and of a certificate for loopback with its key.
#[derive(Clone)]
pub struct TlsFiles {
    pub ca: String,
    pub certificate: String,
    pub key: String,
    ca_pem: String,
}

impl TlsFiles {
    pub fn create(directory: &Path) -> Result<Self> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "kvload CA");
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new(["127.0.0.1".to_owned()])?.signed_by(&key, &ca)?;
        let write = |name: &str, pem: String| -> Result<String> {
            let path = directory.join(name);
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?.write_all(pem.as_bytes())?;
            Ok(path.to_string_lossy().into_owned())
        };
        Ok(TlsFiles {
            ca: write("ca.pem", ca.pem())?,
            certificate: write("member.pem", certificate.pem())?,
            key: write("member.key", key.serialize_pem())?,
            ca_pem: ca.pem(),
        })
    }

    /// What a client needs to connect.
    pub fn security(&self) -> Security {
        Security::default().ca_pem(self.ca_pem.as_str())
    }
}
