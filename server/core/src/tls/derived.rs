//! Certificates derived from the cluster key: every node computes the same CA, and issues its own certificate.
//!
//! **Invariant.** A cluster key always gives the same CA name and key, in every build. Nothing is written to disk.

use super::{
    PeerIdentity,
    files::{OwnCertificate, Subject, TlsError, provider},
};
use crate::cluster_key::ClusterKey;
use kvorum_api::NodeId;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_ED25519};
use rustls::{
    RootCertStore,
    pki_types::{PrivatePkcs8KeyDer, UnixTime},
    sign::CertifiedKey,
};
use std::{sync::Arc, time::Duration};

/// Key derivation label.
const PURPOSE: &str = "kvorum peer ca 1";

/// What precedes the seed in the PKCS #8 encoding of an Ed25519 key (RFC 8410, section 7).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

const NODE_SUFFIX: &str = ".node.kvorum.invalid";
const JOINER: &str = "joiner.kvorum.invalid";

/// The time at which these certificates are verified, so that clocks do not matter. It is in the year 2001, within
/// rcgen's default validity of 1975 to 4096.
pub(super) fn verification_time() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(1_000_000_000))
}

fn authority(key: &ClusterKey) -> Result<CertifiedIssuer<'static, KeyPair>, rcgen::Error> {
    let pkcs8 = PrivatePkcs8KeyDer::from([PKCS8_PREFIX, &key.derive(PURPOSE)].concat());
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, format!("Kvorum cluster key {}", key.fingerprint()));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    CertifiedIssuer::self_signed(params, KeyPair::from_pkcs8_der_and_sign_algo(&pkcs8, &PKCS_ED25519)?)
}

/// The CAs of `keys`.
pub(super) fn roots(keys: &[ClusterKey]) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for key in keys {
        roots.add(authority(key)?.der().clone())?;
    }
    Ok(roots)
}

/// A certificate with a new key for `node`, or without one for a node that has yet to join.
pub(super) fn issue(key: &ClusterKey, node: Option<NodeId>) -> Result<OwnCertificate, TlsError> {
    let name = node.map_or_else(|| JOINER.to_owned(), |node| format!("{}{NODE_SUFFIX}", node.0));
    let mut params = CertificateParams::new([name.clone()])?;
    params.distinguished_name.push(DnType::CommonName, name);
    let own_key = KeyPair::generate_for(&PKCS_ED25519)?;
    let authority = authority(key)?;
    let chain = vec![params.signed_by(&own_key, &authority)?.der().clone()];
    let key = CertifiedKey::from_der(chain, PrivatePkcs8KeyDer::from(own_key.serialize_der()).into(), &provider())?;
    Ok(OwnCertificate { key: Arc::new(key), expires_s: params.not_after.unix_timestamp() })
}

/// Reads the name that [`issue`] wrote.
pub(super) fn identity(subject: &Subject) -> Option<PeerIdentity> {
    match subject.dns_names.first()?.as_str() {
        JOINER => Some(PeerIdentity::Joiner),
        name => Some(PeerIdentity::Node(Some(NodeId(name.strip_suffix(NODE_SUFFIX)?.parse().ok()?)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authority_golden_bytes() {
        let key = ClusterKey::new([1; 32]);
        let public: String =
            authority(&key).unwrap().key().public_key_raw().iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(key.fingerprint(), "518cecc9d6fa");
        assert_eq!(public, "ddcf051b05484e279ff64b5301587091f6ad7f7983c060671aa120e362160fd8");
    }
}
