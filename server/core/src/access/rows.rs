//! The stored form of users, roles, tokens and quotas: one protobuf message per access row of the cluster map.
//!
//! A row's id is the first 16 bytes of the SHA-256 of its kind and name.
//!
//! **Invariant.** No secret is stored: a password as its argon2 hash, a token as its SHA-256.

use super::{Credential, Need, grant::is_monitor, token::hex};
use bytes::Bytes;
use kvorum_api::proto::{KeyspaceQuota, RevokedCertificate, RoleDescription, TokenDescription, UserDescription};
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

/// Stands for the password in a token's `parent`.
pub(super) const PASSWORD: &str = "password";

/// All access rows, by name.
#[derive(Clone, Default, PartialEq)]
pub struct Rules {
    pub enabled: bool,
    pub users: BTreeMap<String, User>,
    pub roles: BTreeMap<String, RoleDescription>,
    pub tokens: BTreeMap<String, Token>,
    /// Bytes by keyspace.
    pub quotas: BTreeMap<String, u64>,
    /// Unix milliseconds of expiry by SHA-256.
    pub revoked_certificates: BTreeMap<Bytes, u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct User {
    #[prost(message, required, tag = 1)]
    pub description: UserDescription,
    /// A PHC string; empty = no password.
    #[prost(string, tag = 2)]
    pub password_hash: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Token {
    #[prost(message, required, tag = 1)]
    pub description: TokenDescription,
    #[prost(bytes = "vec", tag = 2)]
    pub sha256: Vec<u8>,
    /// The credential that created this token, and with which it is revoked: a token's id, `password USER`, or a
    /// certificate's SHA-256 in hexadecimal, a space and its user. Empty = none.
    #[prost(string, tag = 3)]
    pub parent: String,
}

impl Token {
    /// The `parent` of a token that is created with `credential`.
    #[must_use]
    pub fn parent_for(credential: &Credential) -> String {
        match credential {
            Credential::Token { id, .. } => id.clone(),
            Credential::Password { user, .. } => format!("{PASSWORD} {user}"),
            Credential::Certificate(certificate) => format!("{} {}", hex(&certificate.sha256), certificate.name),
            Credential::Anonymous | Credential::Node(_) | Credential::ClusterKey(_) => String::new(),
        }
    }

    /// The password or certificate that created this token, and the user who had signed in with it.
    pub(super) fn creator(&self) -> Option<(&str, &str)> {
        self.parent.split_once(' ')
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct Row {
    #[prost(oneof = "Kind", tags = "1, 2, 3, 4, 5, 6")]
    kind: Option<Kind>,
    /// Whether a role has the monitor grant. Stored rows and backups have it in this field, and not among the role's
    /// grants.
    #[prost(bool, tag = 7)]
    has_monitor: bool,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Kind {
    #[prost(bool, tag = 1)]
    Enabled(bool),
    #[prost(message, tag = 2)]
    User(User),
    #[prost(message, tag = 3)]
    Role(RoleDescription),
    #[prost(message, tag = 4)]
    Token(Token),
    #[prost(message, tag = 5)]
    Quota(KeyspaceQuota),
    #[prost(message, tag = 6)]
    Revoked(RevokedCertificate),
}

impl Rules {
    /// An unreadable row switches access control on, since it may be the one that does.
    #[must_use]
    pub fn decode(rows: &BTreeMap<u128, Bytes>) -> Self {
        let mut rules = Rules::default();
        for value in rows.values() {
            let row = Row::decode(value.clone()).unwrap_or_default();
            match row.kind {
                Some(Kind::Enabled(_)) | None => rules.enabled = true,
                Some(Kind::User(user)) => drop(rules.users.insert(user.description.name.clone(), user)),
                Some(Kind::Role(mut role)) => {
                    if row.has_monitor {
                        role.grants.push(Need::MONITOR.to_grant());
                    }
                    rules.roles.insert(role.name.clone(), role);
                }
                Some(Kind::Token(token)) => drop(rules.tokens.insert(token.description.id.clone(), token)),
                Some(Kind::Quota(quota)) => drop(rules.quotas.insert(quota.keyspace, quota.bytes_max)),
                Some(Kind::Revoked(row)) => drop(rules.revoked_certificates.insert(row.sha256, row.expires_ms)),
            }
        }
        rules
    }

    /// The edits that turn `rows` into these rules.
    #[must_use]
    pub fn edits_from(&self, rows: &BTreeMap<u128, Bytes>) -> Vec<(u128, Option<Bytes>)> {
        let new = self.encode();
        let removed: Vec<_> = rows.keys().filter(|id| !new.contains_key(id)).map(|id| (*id, None)).collect();
        let changed = new.into_iter().filter(|(id, value)| rows.get(id) != Some(value));
        changed.map(|(id, value)| (id, Some(value))).chain(removed).collect()
    }

    fn encode(&self) -> BTreeMap<u128, Bytes> {
        let mut rows = BTreeMap::new();
        let mut put = |tag: u8, name: &[u8], mut kind: Kind| {
            let mut has_monitor = false;
            if let Kind::Role(role) = &mut kind {
                has_monitor = role.grants.iter().any(is_monitor);
                role.grants.retain(|grant| !is_monitor(grant));
            }
            rows.insert(digest_id(&[&[tag], name]), Row { kind: Some(kind), has_monitor }.encode_to_vec().into());
        };
        if self.enabled {
            put(1, b"", Kind::Enabled(true));
        }
        for (name, user) in &self.users {
            put(2, name.as_bytes(), Kind::User(user.clone()));
        }
        for (name, role) in &self.roles {
            put(3, name.as_bytes(), Kind::Role(role.clone()));
        }
        for (id, token) in &self.tokens {
            put(4, id.as_bytes(), Kind::Token(token.clone()));
        }
        for (keyspace, bytes_max) in &self.quotas {
            let quota = KeyspaceQuota { keyspace: keyspace.clone(), bytes_max: *bytes_max, bytes: 0 };
            put(5, keyspace.as_bytes(), Kind::Quota(quota));
        }
        for (sha256, expires_ms) in &self.revoked_certificates {
            put(6, sha256, Kind::Revoked(RevokedCertificate { sha256: sha256.clone(), expires_ms: *expires_ms }));
        }
        rows
    }
}

/// The first 16 bytes of the SHA-256 of the concatenated parts.
pub(super) fn digest_id(parts: &[&[u8]]) -> u128 {
    let digest = parts.iter().fold(Sha256::new(), |hasher, part| hasher.chain_update(part)).finalize();
    u128::from_be_bytes(*digest.first_chunk().expect("a SHA-256 has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_rows_keep_their_bytes() {
        let user = [0x12, 14, 0x0a, 9, 0x0a, 1, b'u', 0x12, 1, b'r', 0x20, 0xe8, 7, 0x12, 1, b'h'];
        let rows = [(digest_id(&[&[1]]), &[0x08, 1][..]), (digest_id(&[b"\x02u"]), &user)];
        let rows: BTreeMap<_, _> = rows.into_iter().map(|(id, value)| (id, Bytes::copy_from_slice(value))).collect();
        let rules = Rules::decode(&rows);
        let User { description, password_hash } = &rules.users["u"];
        assert!(rules.enabled && password_hash == "h");
        assert_eq!((&description.roles[..], description.requests_per_second), (&["r".to_owned()][..], 1_000));
        assert_eq!(rules.edits_from(&rows), []);
        assert_eq!(digest_id(&[&[1]]), 0x4bf5_122f_3445_54c5_3bde_2ebb_8cd2_b7e3);
    }

    #[test]
    fn monitor_grant_golden_bytes() {
        let role = Bytes::from_static(&[0x1a, 3, 0x0a, 1, b'r', 0x38, 1]);
        let rows = BTreeMap::from([(digest_id(&[b"\x03r"]), role)]);
        let rules = Rules::decode(&rows);
        assert_eq!(rules.roles["r"].grants, [kvorum_api::Permission::Monitor.on("", "")]);
        assert_eq!(rules.edits_from(&rows), []);
    }

    #[test]
    fn unreadable_row_switches_access_control_on() {
        assert!(Rules::decode(&[(1, Bytes::from_static(&[0xff]))].into()).enabled);
    }
}
