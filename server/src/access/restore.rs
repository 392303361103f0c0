//! Merges the access rules of a backup into those of a cluster.
//!
//! **Invariant.** Nothing that the cluster has is changed, and access control is switched neither on nor off.

use super::rows::Rules;
use kvorum_api::proto::RestoreAccessReply;

impl Rules {
    /// Adds what only `backup` has. A user's tokens come only with the user: one name may stand for two users.
    pub fn restore(&mut self, backup: &Rules) -> RestoreAccessReply {
        let mut reply =
            RestoreAccessReply { was_enabled: backup.enabled, is_enabled: self.enabled, ..Default::default() };
        for (id, token) in backup.tokens.iter().filter(|(_, token)| !self.users.contains_key(&token.description.user)) {
            self.tokens.entry(id.clone()).or_insert_with(|| token.clone());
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
        reply
    }
}
