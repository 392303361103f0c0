//! Validates and applies changes to the rules. Pure.
//!
//! **Invariant.** While access control is on, some user has the admin grant on the cluster.

use super::{
    grant::{Need, is_backup},
    rows::{PASSWORD, Rules, Token, User},
    token::hex,
};
use crate::config::KEYSPACE_NAME_BYTES_MAX;
use bytes::Bytes;
use kvorum_api::{
    AdminError, Permission,
    limits::{ACCESS_LIST_MAX, ACCESS_NAME_BYTES_MAX, ACCESS_ROWS_MAX, KEY_BYTES_MAX},
    proto::{Grant, RoleDescription, UserDescription, change_auth_request::Change},
};
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};

/// The built-in role with the admin grant on the cluster.
pub const ADMIN_ROLE: &str = "admin";

/// The name under which the holder of the cluster key acts.
pub const CLUSTER_KEY_USER: &str = "cluster-key";

const TOKENS_PER_USER_MAX: usize = 256;
const SCOPE_BYTES_MAX: usize = 2 << 10;
/// Of all rows together; half of what a joining node accepts as a map.
const RULES_BYTES_MAX: usize = 32 << 20;
/// Expired rows that one change removes.
const PURGE_MAX: usize = 128;

pub(crate) fn invalid(field: &'static str, problem: impl Into<String>) -> AdminError {
    AdminError::Invalid { field, problem: problem.into() }
}

fn shown(kind: &str, name: &str) -> String {
    format!("{kind} {:?}", name.chars().take(ACCESS_NAME_BYTES_MAX).collect::<String>())
}

fn not_found(kind: &str, name: &str) -> AdminError {
    AdminError::NotFound { what: shown(kind, name) }
}

fn check_count(what: &str, count: usize, max: usize) -> Result<(), AdminError> {
    if count <= max {
        Ok(())
    } else {
        Err(invalid("request", format!("there may be at most {max} {what}: remove some")))
    }
}

fn check_new_name(kind: &str, name: &str, is_taken: bool) -> Result<(), AdminError> {
    if name.is_empty() || name.len() > ACCESS_NAME_BYTES_MAX || name.chars().any(char::is_control) {
        return Err(invalid("name", format!("write 1 to {ACCESS_NAME_BYTES_MAX} bytes without control characters")));
    }
    if is_taken { Err(AdminError::Exists { what: shown(kind, name) }) } else { Ok(()) }
}

fn check_keyspace_name(name: &str) -> Result<(), AdminError> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    match name.len() <= KEYSPACE_NAME_BYTES_MAX && name.bytes().all(is_allowed) {
        true => Ok(()),
        false => Err(invalid("keyspace", format!("write 1 to {KEYSPACE_NAME_BYTES_MAX} characters of a-z, 0-9 and -"))),
    }
}

/// Checks the form of grants.
///
/// # Errors
/// There are too many, or one has no action, a bad keyspace name, or a prefix where none applies.
pub fn check_grants(grants: &[Grant]) -> Result<(), AdminError> {
    check_count("grants in a role or token", grants.len(), ACCESS_LIST_MAX)?;
    for grant in grants {
        check_grant(grant)?;
    }
    Ok(())
}

fn check_grant(grant: &Grant) -> Result<(), AdminError> {
    match (Permission::of(grant), grant.prefix.len()) {
        (None, _) => Err(invalid("action", "is missing: write read, write, admin, monitor or backup")),
        (Some(action), bytes) if action.is_cluster_only() && (bytes > 0 || !grant.keyspace.is_empty()) => Err(invalid(
            "action",
            format!("{action} applies to the whole cluster: leave out the keyspace and the prefix"),
        )),
        (Some(Permission::Admin), 1..) => Err(invalid("prefix", "does not apply to admin: grant read and write on it")),
        (_, 1..) if grant.keyspace.is_empty() => Err(invalid("prefix", "needs a keyspace: name one")),
        (_, bytes) if bytes > KEY_BYTES_MAX => Err(invalid("prefix", format!("use at most {KEY_BYTES_MAX} bytes"))),
        _ => check_keyspace_name(&grant.keyspace),
    }
}

/// Refuses edits that make the rows grow beyond their total size.
///
/// # Errors
/// They do.
pub fn check_size(rows: &BTreeMap<u128, Bytes>, edits: &[(u128, Option<Bytes>)]) -> Result<(), AdminError> {
    let added: usize = edits.iter().filter_map(|(_, value)| value.as_ref()).map(Bytes::len).sum();
    let removed: usize = edits.iter().filter_map(|(id, _)| rows.get(id)).map(Bytes::len).sum();
    let total = rows.values().map(Bytes::len).sum::<usize>() + added - removed;
    if added > removed { check_count("bytes of users, roles and tokens", total, RULES_BYTES_MAX) } else { Ok(()) }
}

impl Rules {
    /// The grants of a user's roles; none for an unknown user.
    #[must_use]
    pub fn grants_of(&self, user: &str) -> Vec<Grant> {
        let roles = self.users.get(user).map_or(&[][..], |user| &user.description.roles);
        if roles.iter().any(|role| role == ADMIN_ROLE) {
            return vec![Need::cluster(Permission::Admin).to_grant()];
        }
        roles.iter().filter_map(|role| self.roles.get(role)).flat_map(|role| role.grants.clone()).collect()
    }

    #[must_use]
    pub fn is_administrator(&self, user: &str) -> bool {
        Need::cluster(Permission::Admin).met_by(&self.grants_of(user)).is_some()
    }

    #[must_use]
    pub fn has_administrator(&self) -> bool {
        self.users.keys().any(|user| self.is_administrator(user))
    }

    /// Whether a role or a token's scope has the backup grant.
    #[must_use]
    pub fn has_backup_grant(&self) -> bool {
        let scopes = self.tokens.values().flat_map(|token| &token.description.scope);
        self.roles.values().flat_map(|role| &role.grants).chain(scopes).any(is_backup)
    }

    /// Applies a change whose password, if it has one, is already hashed.
    ///
    /// # Errors
    /// The change is invalid; the rules must then be discarded.
    pub fn apply(&mut self, change: Change) -> Result<(), AdminError> {
        match change {
            Change::Enable(false) | Change::Disable(false) => return Err(invalid("request", "is false: write true")),
            Change::Enable(true) => self.enabled = true,
            Change::Disable(true) => self.enabled = false,
            Change::AddUser(user) => self.add_user(&user.name, &user.roles, user.password)?,
            Change::RemoveUser(name) => {
                self.users.remove(&name).ok_or_else(|| not_found("user", &name))?;
                self.revoke_tokens(|token| {
                    token.description.user == name || token.creator().is_some_and(|(_, user)| user == name)
                });
            }
            Change::SetPassword(change) => {
                self.set_password(&change.user, change.password)?;
                self.revoke_tokens(|token| token.creator() == Some((PASSWORD, change.user.as_str())));
            }
            Change::AssignRole(change) => self.assign(&change.user, &change.role)?,
            Change::UnassignRole(change) => {
                let roles = &mut self.user(&change.user)?.description.roles;
                let missing = || not_found("such role of", &change.user);
                roles.remove(roles.iter().position(|role| *role == change.role).ok_or_else(missing)?);
            }
            Change::AddRole(name) => {
                check_new_name("role", &name, name == ADMIN_ROLE || self.roles.contains_key(&name))?;
                self.roles.insert(name.clone(), RoleDescription { name, grants: Vec::new() });
                check_count("roles", self.roles.len(), ACCESS_ROWS_MAX)?;
            }
            Change::RemoveRole(name) => self.remove_role(&name)?,
            Change::Grant(change) => self.grant(&change.role, change.grants)?,
            Change::Revoke(change) => self.revoke(&change.role, &change.grants)?,
            Change::RevokeToken(id) => self.revoke_token(&id)?,
            Change::RevokeCertificate(row) if row.sha256.len() != 32 || row.expires_ms == 0 => {
                return Err(invalid("request", "write the certificate's SHA-256, 32 bytes, and its expiry"));
            }
            Change::RevokeCertificate(row) => {
                self.revoked_certificates.insert(row.sha256, row.expires_ms);
                self.revoke_tokens_of_revoked_certificates();
                check_count("revoked certificates", self.revoked_certificates.len(), ACCESS_ROWS_MAX)?;
            }
            Change::SetKeyspaceQuota(quota) if quota.bytes_max == 0 => drop(self.quotas.remove(&quota.keyspace)),
            Change::SetKeyspaceQuota(quota) => {
                self.quotas.insert(quota.keyspace, quota.bytes_max);
                check_count("quotas", self.quotas.len(), ACCESS_ROWS_MAX)?;
            }
            Change::SetRequestQuota(quota) => {
                self.user(&quota.user)?.description.requests_per_second = quota.requests_per_second;
            }
        }
        if self.enabled && !self.has_administrator() {
            let problem = "would leave the cluster without an administrator: first give another user the role admin";
            return Err(invalid("request", problem));
        }
        Ok(())
    }

    /// Adds a user.
    ///
    /// # Errors
    /// The name is invalid or taken, or a role does not exist.
    pub fn add_user(&mut self, name: &str, roles: &[String], password_hash: String) -> Result<(), AdminError> {
        check_new_name("user", name, name == CLUSTER_KEY_USER || self.users.contains_key(name))?;
        let description = UserDescription { name: name.to_owned(), ..UserDescription::default() };
        self.users.insert(name.to_owned(), User { description, password_hash: String::new() });
        check_count("users", self.users.len(), ACCESS_ROWS_MAX)?;
        self.set_password(name, password_hash)?;
        for role in roles {
            self.assign(name, role)?;
        }
        Ok(())
    }

    /// Adds a token.
    ///
    /// # Errors
    /// Its user does not exist or has too many, or its scope is malformed.
    pub fn add_token(&mut self, token: Token) -> Result<(), AdminError> {
        let user = token.description.user.clone();
        self.user(&user)?;
        check_grants(&token.description.scope)?;
        check_count(
            "bytes in a token's scope",
            token.description.scope.iter().map(Grant::encoded_len).sum(),
            SCOPE_BYTES_MAX,
        )?;
        self.tokens.insert(token.description.id.clone(), token);
        let of_user = self.tokens.values().filter(|token| token.description.user == user).count();
        check_count("tokens of one user", of_user, TOKENS_PER_USER_MAX)?;
        check_count("tokens", self.tokens.len(), ACCESS_ROWS_MAX)
    }

    /// Removes some of the tokens and revoked certificates that expired before `before_ms`.
    pub fn purge(&mut self, before_ms: u64) {
        self.tokens.extract_if(.., |_, token| token.description.expires_ms < before_ms).take(PURGE_MAX).for_each(drop);
        self.revoked_certificates
            .extract_if(.., |_, expires_ms| *expires_ms < before_ms)
            .take(PURGE_MAX)
            .for_each(drop);
    }

    fn user(&mut self, name: &str) -> Result<&mut User, AdminError> {
        self.users.get_mut(name).ok_or_else(|| not_found("user", name))
    }

    fn role(&mut self, name: &str) -> Result<&mut RoleDescription, AdminError> {
        if name == ADMIN_ROLE {
            return Err(invalid("name", "the role admin is built in and cannot change: add a role of your own"));
        }
        self.roles.get_mut(name).ok_or_else(|| not_found("role", name))
    }

    fn set_password(&mut self, name: &str, hash: String) -> Result<(), AdminError> {
        if name.contains(':') && !hash.is_empty() {
            return Err(invalid("name", "a name with a colon cannot sign in by password: use a certificate or token"));
        }
        let user = self.user(name)?;
        user.description.has_password = !hash.is_empty();
        user.password_hash = hash;
        Ok(())
    }

    fn assign(&mut self, user: &str, role: &str) -> Result<(), AdminError> {
        if role != ADMIN_ROLE {
            self.role(role)?;
        }
        let roles = &mut self.user(user)?.description.roles;
        if !roles.iter().any(|held| held == role) {
            roles.push(role.to_owned());
        }
        check_count("roles of one user", roles.len(), ACCESS_LIST_MAX)
    }

    fn remove_role(&mut self, name: &str) -> Result<(), AdminError> {
        self.role(name)?;
        self.roles.remove(name);
        let mut holders = 0;
        for user in self.users.values_mut() {
            holders += user.description.roles.extract_if(.., |role| role == name).count();
        }
        // Their rows change in the same batch.
        check_count("users with a role that is being removed", holders, TOKENS_PER_USER_MAX)
    }

    fn grant(&mut self, role: &str, grants: Vec<Grant>) -> Result<(), AdminError> {
        check_grants(&grants)?;
        let held = &mut self.role(role)?.grants;
        for grant in grants {
            if !held.contains(&grant) {
                held.push(grant);
            }
        }
        check_grants(held)
    }

    fn revoke(&mut self, role: &str, grants: &[Grant]) -> Result<(), AdminError> {
        check_grants(grants)?;
        let held = &mut self.role(role)?.grants;
        if let Some(missing) = grants.iter().find(|grant| !held.contains(grant)) {
            let what =
                format!("grant of {} in {}: revoke it as it was granted", Need::of(missing), shown("role", role));
            return Err(AdminError::NotFound { what });
        }
        held.retain(|grant| !grants.contains(grant));
        Ok(())
    }

    fn revoke_token(&mut self, id: &str) -> Result<(), AdminError> {
        if !self.tokens.contains_key(id) {
            return Err(not_found("token with the id", &id.chars().take(16).collect::<String>()));
        }
        self.revoke_tokens(|token| token.description.id == id);
        Ok(())
    }

    pub(super) fn revoke_tokens_of_revoked_certificates(&mut self) {
        let revoked: BTreeSet<String> = self.revoked_certificates.keys().map(|sha256| hex(sha256)).collect();
        self.revoke_tokens(|token| token.creator().is_some_and(|(credential, _)| revoked.contains(credential)));
    }

    /// Removes the tokens that `is_revoked` selects, and all that were created with them.
    fn revoke_tokens(&mut self, is_revoked: impl Fn(&Token) -> bool) {
        let mut parents: Vec<String> =
            self.tokens.extract_if(.., |_, token| is_revoked(token)).map(|(id, _)| id).collect();
        while let Some(parent) = parents.pop() {
            parents.extend(self.tokens.extract_if(.., |_, token| token.parent == parent).map(|(id, _)| id));
        }
    }
}
