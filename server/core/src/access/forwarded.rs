//! A credential that one node has verified, in the form in which it goes to another. That node checks it against its
//! own policy.
//!
//! **Invariant.** It holds no secret that the cluster map does not hold.

use super::{Authorizer, Credential};
use crate::tls::ClientCertificate;
use bytes::Bytes;
use kvorum_storage::tagged;
use std::sync::Arc;

/// The kinds of [`Credential`] that can be forwarded.
#[derive(Clone)]
pub enum ForwardedCredential {
    Anonymous,
    Certificate { name: String, sha256: Bytes, expires_ms: u64 },
    Token { id: String, sha256: Bytes },
    Password { user: String, hash: String },
}

tagged!(ForwardedCredential {
    0 => Anonymous {},
    1 => Certificate { name, sha256, expires_ms },
    2 => Token { id, sha256 },
    3 => Password { user, hash },
});

impl ForwardedCredential {
    /// `None` if this node must judge the caller itself. Its Rego policy and its audit of data are its own settings.
    #[must_use]
    pub fn of(authorizer: &Authorizer<'_>) -> Option<Self> {
        if authorizer.caller.access.rego.is_some() || authorizer.audits_data() {
            return None;
        }
        Some(match authorizer.caller.credential.clone() {
            Credential::Anonymous => Self::Anonymous,
            Credential::Certificate(certificate) => Self::Certificate {
                name: certificate.name.clone(),
                sha256: Bytes::copy_from_slice(&certificate.sha256),
                expires_ms: certificate.expires_ms,
            },
            Credential::Token { id, sha256 } => Self::Token { id, sha256: Bytes::copy_from_slice(&sha256) },
            Credential::Password { user, hash } => Self::Password { user, hash },
            Credential::Node(_) | Credential::ClusterKey(_) => return None,
        })
    }

    /// `None` if a digest has the wrong length.
    #[must_use]
    pub fn into_credential(self) -> Option<Credential> {
        Some(match self {
            Self::Anonymous => Credential::Anonymous,
            Self::Certificate { name, sha256, expires_ms } => {
                let sha256 = <[u8; 32]>::try_from(&sha256[..]).ok()?;
                let certificate = ClientCertificate { name, sha256, expires_ms, overdue_from_s: i64::MAX };
                Credential::Certificate(Arc::new(certificate))
            }
            Self::Token { id, sha256 } => Credential::Token { id, sha256: <[u8; 32]>::try_from(&sha256[..]).ok()? },
            Self::Password { user, hash } => Credential::Password { user, hash },
        })
    }
}
