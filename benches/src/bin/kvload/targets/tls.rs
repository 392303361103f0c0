//! The certificate that all members of a cluster with TLS share.

use anyhow::Result;
use kvorum_client::Security;
use kvorum_launcher::{
    certificates::{issue, new_authority},
    config::write_private,
};
use rcgen::KeyPair;
use std::path::Path;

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
        let ca = new_authority("kvload CA", KeyPair::generate()?, |_| {})?;
        let (certificate, key) = issue(&ca, "member", vec!["127.0.0.1".to_owned()], |_| {})?;
        let write = |name: &str, pem: String| -> Result<String> {
            let path = directory.join(name);
            write_private(&path, &pem)?;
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
