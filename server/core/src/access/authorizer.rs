//! Authorization: what an authenticated caller may do under one policy.
//!
//! | method | what it writes to the audit log |
//! |---|---|
//! | `allows`, `sees`, `lists`, `reads_in`, `writes_in` | nothing |
//! | `require`, `require_visible` | a denial |
//! | `require_change` | a denial, or the change |
//!
//! **Invariant.** A request is judged by the keyspace name and keys that it states, before anything is looked up.

use super::{
    Caller, Credential, Current, Denial, KeyspaceQuota, Need, Resource, Share,
    grant::{is_backup, is_monitor, reveals_value},
    policy::Principal,
};
use crate::text::quoted;
use kvorum_api::{
    Permission,
    frame::{Operation, edit::Edit},
    proto::Grant,
};
use sha2::{Digest as _, Sha256};
use std::{sync::Arc, time::Duration};

/// The retry hint of a keyspace that is over its quota.
const QUOTA_RETRY: Duration = Duration::from_secs(5);

/// A caller with the policy that its credential was checked against. Lives for one request or frame.
pub struct Authorizer<'a> {
    pub caller: &'a Caller,
    pub(super) current: Arc<Current>,
    pub(super) principal: Arc<Principal>,
    /// When the credential expires, in Unix milliseconds.
    pub expires_ms: Option<u64>,
}

fn covers_data_of(grant: &Grant, keyspace: &str) -> bool {
    !is_monitor(grant) && (grant.keyspace.is_empty() || grant.keyspace == keyspace)
}

/// Policies know a health call as `read` on the cluster and a backup as `admin`, unless a narrower grant allows it.
fn need_for_rego<'a>(need: Need<'a>, grants: &[Grant]) -> Need<'a> {
    if need == Need::MONITOR && !grants.iter().any(|grant| is_monitor(grant) || is_backup(grant)) {
        Need::cluster(Permission::Read)
    } else if need == Need::BACKUP && !grants.iter().any(is_backup) {
        Need::cluster(Permission::Admin)
    } else {
        need
    }
}

impl Authorizer<'_> {
    /// The user's name; `None` for an anonymous caller and for a node.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.principal.name.as_deref()
    }

    /// The grants in effect.
    #[must_use]
    pub fn grants(&self) -> &[Grant] {
        &self.principal.grants
    }

    /// Whether access control is on.
    #[must_use]
    pub fn is_enforced(&self) -> bool {
        self.current.policy.rules.enabled
    }

    /// Whether the caller has a grant on a keyspace's data, and so may route requests to it.
    #[must_use]
    pub fn sees(&self, keyspace: &str) -> bool {
        self.grants().iter().any(|grant| covers_data_of(grant, keyspace))
    }

    /// The prefixes of the caller's grants on a keyspace's data. It may see the shard bounds that start with one.
    #[must_use]
    pub fn prefixes_in(&self, keyspace: &str) -> Vec<&[u8]> {
        self.grants().iter().filter(|grant| covers_data_of(grant, keyspace)).map(|grant| &grant.prefix[..]).collect()
    }

    /// Those of [`Authorizer::prefixes_in`] whose keys the caller may read, or back up.
    #[must_use]
    pub fn readable_prefixes_in(&self, keyspace: &str) -> Vec<&[u8]> {
        let makes_backups = Need::BACKUP.met_by(self.grants()).is_some();
        let mut prefixes = self.prefixes_in(keyspace);
        prefixes.retain(|prefix| makes_backups || Need::read(keyspace, prefix).met_by(self.grants()).is_some());
        prefixes
    }

    /// Whether the caller may see a keyspace's name and settings.
    #[must_use]
    pub fn lists(&self, keyspace: &str) -> bool {
        self.sees(keyspace) || self.allows(Need::MONITOR)
    }

    /// Whether the caller may read some key of a keyspace.
    #[must_use]
    pub fn reads_in(&self, keyspace: &str) -> bool {
        self.grants().iter().any(|grant| self.allows(Need::read(keyspace, &grant.prefix)))
    }

    /// Whether the caller may write some key of a keyspace.
    #[must_use]
    pub fn writes_in(&self, keyspace: &str) -> bool {
        self.grants()
            .iter()
            .any(|grant| self.allows(Need { action: Permission::Write, keyspace, prefix: &grant.prefix }))
    }

    /// Identifies the user together with its token's scope; 0 for an anonymous caller.
    #[must_use]
    pub fn id_space(&self) -> u128 {
        self.principal.id_space
    }

    /// Refuses a caller that does not [see](Self::sees) a keyspace.
    ///
    /// # Errors
    /// `Forbidden`, whether or not the keyspace exists.
    pub fn require_visible(&self, keyspace: &str) -> Result<(), Denial> {
        if self.sees(keyspace) {
            return Ok(());
        }
        let name = quoted(&keyspace.chars().take(64).collect::<String>());
        if self.grants_of_user().iter().any(|grant| covers_data_of(grant, keyspace)) {
            return Err(self.forbid_by_scope(&format!("keyspace {name}")));
        }
        Err(self.forbid(&format!("has no grant on keyspace {name}: an administrator can add one")))
    }

    /// The grants of the caller's user, before a token's scope narrows them.
    fn grants_of_user(&self) -> &[Grant] {
        let user = self.user().and_then(|name| self.current.policy.users.get(name));
        user.map_or(self.grants(), |user| user.grants.as_slice())
    }

    fn forbid_by_scope(&self, what: &str) -> Denial {
        self.forbid(&format!(
            "uses a token whose scope does not cover {what}: `kvctl auth whoami` lists what it allows, and `kvctl auth \
             token create` makes a wider one"
        ))
    }

    /// Whether the grants and the Rego policy allow it; nothing is recorded.
    #[must_use]
    pub fn allows(&self, need: Need<'_>) -> bool {
        need.met_by(self.grants()).is_some() && !self.is_denied_by_rego(need)
    }

    fn is_denied_by_rego(&self, need: Need<'_>) -> bool {
        let Some(rego) = &self.caller.access.rego else { return false };
        if matches!(self.caller.credential, Credential::Node(_) | Credential::ClusterKey(_)) {
            return false;
        }
        let denies = |call| rego.denies(self.user().unwrap_or_default(), call, need_for_rego(need, self.grants()));
        denies(self.caller.call) || self.caller.included_calls.lock().iter().any(|call| denies(call))
    }

    /// [`Authorizer::allows`] for another user; `None` if there is no such user.
    #[must_use]
    pub fn allows_user(&self, user: &str, need: Need<'_>) -> Option<bool> {
        let grants = &self.current.policy.users.get(user)?.grants;
        let rego = self.caller.access.rego.as_ref();
        let is_denied = rego.is_some_and(|rego| rego.denies(user, self.caller.call, need_for_rego(need, grants)));
        Some(need.met_by(grants).is_some() && !is_denied)
    }

    /// Refuses, and records, what is not allowed.
    ///
    /// # Errors
    /// `Forbidden`, naming the missing grant.
    pub fn require(&self, need: Need<'_>) -> Result<(), Denial> {
        self.require_grant(need)?;
        if self.is_denied_by_rego(need) {
            return Err(self.forbid(&format!("is refused {need} by auth.policy_file")));
        }
        Ok(())
    }

    /// [`Authorizer::require`] without the Rego policy, which does not change while the node runs.
    pub(super) fn require_grant(&self, need: Need<'_>) -> Result<(), Denial> {
        if need.met_by(self.grants()).is_some() {
            return Ok(());
        }
        if need.met_by(self.grants_of_user()).is_some() {
            return Err(self.forbid_by_scope(&need.to_string()));
        }
        Err(self.forbid(&format!("lacks {need}: `kvctl auth whoami` lists its grants")))
    }

    /// Limits the rate of changes by a user who does not administer the cluster, so that it can neither hold up an
    /// administrator's change nor fill the audit log.
    ///
    /// # Errors
    /// `Quota`.
    pub fn admit_change(&self) -> Result<(), Denial> {
        let is_limited = Need::cluster(Permission::Admin).met_by(self.grants()).is_none();
        match &self.principal.usage {
            Some(usage) if is_limited => usage.count_change(),
            _ => Ok(()),
        }
    }

    /// Records and returns the denial of this user, who `what`.
    #[must_use]
    pub fn forbid(&self, what: &str) -> Denial {
        self.caller.deny(Denial::Forbidden(format!("user {} {what}", quoted(self.user().unwrap_or("anonymous")))))
    }

    /// Records the sign-in, if this is the credential's first call on its connection.
    pub fn record_sign_in(&self) {
        if self.user().is_some() && self.caller.is_audited(&self.current.policy) {
            self.caller.record_sign_in(&self.principal);
        }
    }

    /// Authorizes an administrative change, and records it before it is made.
    ///
    /// # Errors
    /// As [`Authorizer::require`].
    pub async fn require_change(&self, need: Need<'_>, detail: String) -> Result<(), Denial> {
        self.require(need)?;
        self.admit_change()?;
        self.record_change(detail, false).await;
        Ok(())
    }

    /// Records an administrative change that is allowed; with `always`, also while access control is off.
    pub async fn record_change(&self, detail: String, always: bool) {
        if always || self.caller.is_audited(&self.current.policy) {
            self.caller.access.audit.record_durably(self.caller.event("admin", &detail)).await;
        }
    }

    /// Whether access to data is written to the audit log. A node's requests were recorded where they entered.
    #[must_use]
    pub fn audits_data(&self) -> bool {
        self.caller.access.audits_data && !matches!(self.caller.credential, Credential::Node(_))
    }

    pub fn record_data(&self, need: Need<'_>) {
        self.caller.access.audit.record(self.caller.event("data", &need));
    }

    /// Makes `need` the one thing that the caller's stream relies on: [`Caller::revoked`] completes once it is lost.
    pub fn hold_for_stream(&self, need: Need<'_>) {
        *self.caller.held.lock() = vec![need.to_grant()];
    }

    /// Adds the grant that allows `need` to those that the caller's stream relies on.
    pub fn hold_for_subscription(&self, need: Need<'_>) {
        let mut held = self.caller.held.lock();
        if let Some(grant) = need.met_by(self.grants())
            && !held.contains(grant)
        {
            held.push(grant.clone());
        }
    }

    /// Refuses a write that adds data to a keyspace over its quota.
    ///
    /// # Errors
    /// `Quota`.
    pub fn check_room(&self, keyspace: &str, operations: &[Operation]) -> Result<(), Denial> {
        let Some(&KeyspaceQuota { id, bytes_max: max }) = self.current.quotas.get(keyspace) else { return Ok(()) };
        let bytes = self.caller.access.keyspace_bytes(id);
        let frees = |operation: &Operation| match operation {
            Operation::Edit { changes, .. } => Edit::decode(changes.clone()).is_ok_and(|edit| edit.only_removes()),
            _ => matches!(operation, Operation::Delete { .. } | Operation::Remove { .. }),
        };
        if bytes < max || operations.iter().all(frees) {
            return Ok(());
        }
        let why = format!(
            "keyspace {keyspace} holds {bytes} bytes, and its quota is {max}: delete keys, or raise it with `kvctl \
             quota set`"
        );
        Err(Denial::Quota { why, limit: "bytes_max", max, retry_after: QUOTA_RETRY })
    }

    /// Counts `requests` against the user's rate, and reserves part of its share of the node.
    ///
    /// # Errors
    /// `Quota` or `Share`.
    #[inline]
    pub fn take_share(&self, requests: u64, amounts: &[(Resource, u64)]) -> Result<Option<Share>, Denial> {
        let Some(usage) = &self.principal.usage else { return Ok(None) };
        if self.principal.requests_per_second > 0 {
            for _ in 0..requests {
                usage.count_request(self.principal.requests_per_second)?;
            }
        }
        self.caller.access.shares.take(usage, amounts).map(Some)
    }

    /// The client id under which a shard deduplicates this principal's write. No other principal can reach its stored
    /// outcome, and a write that reveals no value cannot reach the outcome of one that does.
    #[must_use]
    pub fn bind_client(&self, client: u128, operations: &[Operation]) -> u128 {
        self.bind_client_of(client, self.principal.name.is_some() && operations.iter().any(reveals_value))
    }

    /// [`Authorizer::bind_client`] for a request that does or does not reveal a value.
    #[must_use]
    pub fn bind_client_of(&self, client: u128, reveals_value: bool) -> u128 {
        if self.principal.name.is_none() {
            return client;
        }
        let mut input = [u8::from(reveals_value); 33];
        input[..16].copy_from_slice(&self.principal.id_space.to_be_bytes());
        input[16..32].copy_from_slice(&client.to_be_bytes());
        u128::from_be_bytes(*Sha256::digest(input).first_chunk().expect("a SHA-256 has 32 bytes"))
    }

    /// The name that change records carry.
    #[must_use]
    pub fn author(&self) -> Option<Arc<str>> {
        match &self.caller.credential {
            Credential::Node(forwarded_for) => forwarded_for.clone(),
            _ => self.principal.name.clone(),
        }
    }
}
