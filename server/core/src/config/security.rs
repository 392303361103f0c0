//! The sections `[tls]`, `[auth]`, `[audit]` and `[encryption]`. The files that they name are read by their users.

use super::{ConfigError, Reader};
use std::{path::PathBuf, time::Duration};

/// `[tls]`
#[derive(Clone, Debug, Default)]
pub struct Tls {
    /// `None` if clients connect without TLS.
    pub client: Option<CertificateFiles>,
    /// The CAs of client certificates.
    pub client_ca: Option<PathBuf>,
    /// `None` if the nodes' certificates are derived from the cluster key.
    pub peer: Option<PeerCertificates>,
}

/// A PEM certificate chain and its private key.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The operator's own certificates for connections between nodes.
#[derive(Clone, Debug)]
pub struct PeerCertificates {
    pub own: CertificateFiles,
    pub ca: PathBuf,
    /// The DNS name or SPIFFE id of a node's certificate.
    pub name: String,
}

/// `[auth]`
#[derive(Clone, Debug, Default)]
pub struct Auth {
    pub allow_anonymous: bool,
    /// How long users and roles are trusted without confirmation by the metadata; `None` = for ever.
    pub stale_max: Option<Duration>,
    pub policy_file: Option<PathBuf>,
}

/// `[audit]`
#[derive(Clone, Debug)]
pub struct Audit {
    /// `None` = in the data directory, and only while access control is on.
    pub file: Option<PathBuf>,
    pub data_access: bool,
    pub file_bytes_max: u64,
    pub files_max: u64,
}

/// `[encryption]`: where the storage key comes from.
#[derive(Clone, Debug)]
pub enum StorageKeySource {
    File(PathBuf),
    Command(String),
}

pub(super) fn tls(read: &Reader<'_>) -> Result<Tls, ConfigError> {
    let client = all_or_none(read, ["cert_file", "key_file"])?
        .map(|[certificate, key]| CertificateFiles { certificate: certificate.into(), key: key.into() });
    let client_ca = read.path("tls", "ca_file");
    if client_ca.is_some() && client.is_none() {
        return Err(ConfigError::invalid("tls.cert_file", "is missing: tls.ca_file needs it".to_owned()));
    }
    let peer = all_or_none(read, ["peer_cert_file", "peer_key_file", "peer_ca_file", "peer_name"])?;
    let peer = peer.map(|[certificate, key, ca, name]| PeerCertificates {
        own: CertificateFiles { certificate: certificate.into(), key: key.into() },
        ca: ca.into(),
        name: name.to_owned(),
    });
    Ok(Tls { client, client_ca, peer })
}

/// Reads keys of `[tls]` that only make sense together.
fn all_or_none<'a, const N: usize>(read: &Reader<'a>, names: [&str; N]) -> Result<Option<[&'a str; N]>, ConfigError> {
    let find = |is_set: bool| names.iter().find(|name| read.text("tls", name).is_empty() != is_set);
    match (find(true), find(false)) {
        (None, _) => Ok(None),
        (Some(_), None) => Ok(Some(names.map(|name| read.text("tls", name)))),
        (Some(set), Some(missing)) => {
            Err(ConfigError::invalid(format!("tls.{missing}"), format!("is missing: tls.{set} needs it")))
        }
    }
}

pub(super) fn auth(read: &Reader<'_>) -> Auth {
    Auth {
        allow_anonymous: read.flag("auth", "allow_anonymous"),
        stale_max: Some(read.duration("auth", "stale_max")).filter(|limit| !limit.is_zero()),
        policy_file: read.path("auth", "policy_file"),
    }
}

pub(super) fn audit(read: &Reader<'_>) -> Audit {
    Audit {
        file: read.path("audit", "file"),
        data_access: read.flag("audit", "data_access"),
        file_bytes_max: read.size("audit", "file_bytes_max"),
        files_max: read.number("audit", "files_max"),
    }
}

pub(super) fn storage_key(read: &Reader<'_>) -> Result<Option<StorageKeySource>, ConfigError> {
    match (read.path("encryption", "key_file"), read.text("encryption", "key_command")) {
        (file, "") => Ok(file.map(StorageKeySource::File)),
        (None, command) => Ok(Some(StorageKeySource::Command(command.to_owned()))),
        (Some(_), _) => {
            let problem = "is set together with encryption.key_file: keep one of them";
            Err(ConfigError::invalid("encryption.key_command", problem.to_owned()))
        }
    }
}
