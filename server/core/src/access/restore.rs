//! Merges the access rules of a backup into those of a cluster.
//!
//! **Invariant.** Nothing that the cluster has is changed, except by the backup's revocations of certificates. Access
//! control is switched neither on nor off.

use super::rows::Rules;
use kvorum_api::proto::RestoreAccessReply;
use std::collections::BTreeSet;

impl Rules {
    /// Adds what only `backup` has. A token comes with its user, since one name may stand for two users. With
    /// `has_same_users` it also comes to a user that the cluster has with the same roles and password hash.
    pub fn restore(&mut self, backup: &Rules, has_same_users: bool) -> RestoreAccessReply {
        let mut reply =
            RestoreAccessReply { was_enabled: backup.enabled, is_enabled: self.enabled, ..Default::default() };
        for (id, token) in &backup.tokens {
            let user = &token.description.user;
            if !self.users.contains_key(user) || has_same_users && self.has_same_user(backup, user) {
                self.tokens.entry(id.clone()).or_insert_with(|| token.clone());
            }
        }
        for (name, user) in &backup.users {
            reply.users += u32::from(!self.users.contains_key(name));
            if self.users.entry(name.clone()).or_insert_with(|| user.clone()) != user {
                reply.kept.push(format!("user {name:?}"));
            }
        }
        for (name, role) in &backup.roles {
            reply.roles += u32::from(!self.roles.contains_key(name));
            if self.roles.entry(name.clone()).or_insert_with(|| role.clone()) != role {
                reply.kept.push(format!("role {name:?}"));
            }
        }
        for (keyspace, bytes_max) in &backup.quotas {
            self.quotas.entry(keyspace.clone()).or_insert(*bytes_max);
        }
        self.revoked_certificates.extend(backup.revoked_certificates.clone());
        self.revoke_tokens_of_revoked_certificates();
        reply
    }

    fn has_same_user(&self, backup: &Rules, name: &str) -> bool {
        let (Some(own), Some(other)) = (self.users.get(name), backup.users.get(name)) else { return false };
        let own_roles: BTreeSet<&String> = own.description.roles.iter().collect();
        own.password_hash == other.password_hash && own_roles == other.description.roles.iter().collect()
    }
}
