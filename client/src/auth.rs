//! Access control: users, roles, grants, tokens and quotas.
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), kvorum_client::ClientError> {
//! use kvorum_client::auth::{Action, Permission, grant};
//! use std::time::Duration;
//!
//! let auth = client.auth();
//! auth.add_role("shop").await?;
//! auth.grant("shop", vec![grant(Action::Read, "orders", "eu/"), grant(Action::Write, "orders", "eu/")]).await?;
//! auth.add_user("checkout", &["shop"], None).await?;
//! let token = auth.create_token(Some("checkout"), Duration::from_secs(3600), Vec::new()).await?;
//!
//! // Health without data. `Permission` has every action, also those that `Action` lacks.
//! auth.add_role("on-call").await?;
//! auth.grant("on-call", vec![Permission::Monitor.on("", "")]).await?;
//! # Ok(())
//! # }
//! ```
//!
//! As in [`crate::admin`], a change that may have been applied is not retried. A call that the caller's grants do not
//! allow fails with [`crate::FailureKind::Denied`].

use crate::{
    admin::Admin,
    client::Client,
    error::ClientError,
    failure::Failure,
    kv::{into_bytes::IntoBytes, write::with_timeout},
    retry::RetryPolicy,
    transport::{channel::Channel, connection::REPLY_BYTES_MAX},
};
use kvorum_api::proto::{
    self,
    auth_client::AuthClient,
    change_auth_request::{Change, Grants, Membership, Password, RequestQuota, User},
};
use std::{fmt, time::Duration};

pub use kvorum_api::Permission;
pub use kvorum_api::proto::{
    Action, AuthDescription, ChangeAuthReply, Grant, KeyspaceQuota, RevokedCertificate, RoleDescription,
    TokenDescription, UserDescription, WhoAmIReply,
};

/// `action` on the keys of `keyspace` that start with `prefix`. An empty keyspace means the whole cluster.
#[must_use]
pub fn grant(action: Action, keyspace: &str, prefix: impl IntoBytes) -> Grant {
    Grant { action: action.into(), keyspace: keyspace.to_owned(), prefix: prefix.into_bytes() }
}

/// A new token. `Debug` does not show the secret.
#[derive(Clone)]
#[non_exhaustive]
pub struct Token {
    /// For [`crate::Security::token`]. The cluster cannot show it again.
    pub secret: String,
    /// Its id, user, expiry and scope.
    pub description: TokenDescription,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("description", &self.description).finish_non_exhaustive()
    }
}

/// Handle for access control, from [`Client::auth`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Auth(Admin);

impl Client {
    /// Returns a handle for access control.
    #[must_use]
    pub fn auth(&self) -> Auth {
        Auth(self.admin())
    }
}

impl Auth {
    /// Sets the total timeout of each call made through this handle.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Auth(self.0.with_timeout(timeout))
    }

    /// The caller's user, roles and effective grants.
    pub async fn who_am_i(&self) -> Result<WhoAmIReply, ClientError> {
        let send = async |channel, budget| stub(channel).who_am_i(with_timeout(proto::WhoAmIRequest {}, budget)).await;
        self.0.call(RetryPolicy::Always, send).await.map_err(lookup_error)
    }

    /// Whether `user`, or else the caller, may do all that `grant` covers.
    pub async fn can_i(&self, user: Option<&str>, grant: Grant) -> Result<bool, ClientError> {
        let request = proto::CanIRequest { grant: Some(grant), user: user.unwrap_or_default().to_owned() };
        let send = async |channel, budget| stub(channel).can_i(with_timeout(request.clone(), budget)).await;
        Ok(self.0.call(RetryPolicy::Always, send).await.map_err(lookup_error)?.allowed)
    }

    /// All users, roles, tokens, quotas and revoked certificates, without secrets.
    pub async fn describe(&self) -> Result<AuthDescription, ClientError> {
        let request = proto::DescribeAuthRequest {};
        let send = async |channel, budget| stub(channel).describe(with_timeout(request, budget)).await;
        self.0.call(RetryPolicy::Always, send).await.map_err(lookup_error)
    }

    /// Creates a token for `user`, or else the caller. A `scope` that is not empty narrows it to those grants.
    pub async fn create_token(
        &self,
        user: Option<&str>,
        ttl: Duration,
        scope: Vec<Grant>,
    ) -> Result<Token, ClientError> {
        let user = user.unwrap_or_default().to_owned();
        let ttl_ms = ttl.as_millis().try_into().unwrap_or(u64::MAX);
        let request = proto::CreateTokenRequest { user, ttl_ms, scope };
        let send = async |channel, budget| stub(channel).create_token(with_timeout(request.clone(), budget)).await;
        let reply = self.0.call(RetryPolicy::Never, send).await?;
        Ok(Token { secret: reply.token, description: reply.description.unwrap_or_default() })
    }

    /// Revokes the token with this [`TokenDescription::id`].
    pub async fn revoke_token(&self, id: &str) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::RevokeToken(id.to_owned())).await
    }

    /// Switches access control on. If there is no administrator yet, a caller with a certificate becomes one.
    pub async fn enable(&self) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::Enable(true)).await
    }

    /// Switches access control off.
    pub async fn disable(&self) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::Disable(true)).await
    }

    /// Adds a user. Without a password it signs in with a certificate of its name, or a token.
    pub async fn add_user(
        &self,
        name: &str,
        roles: &[&str],
        password: Option<&str>,
    ) -> Result<ChangeAuthReply, ClientError> {
        let roles = roles.iter().map(|role| (*role).to_owned()).collect();
        let password = password.unwrap_or_default().to_owned();
        self.change(Change::AddUser(User { name: name.to_owned(), roles, password })).await
    }

    /// Removes a user and its tokens.
    pub async fn remove_user(&self, name: &str) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::RemoveUser(name.to_owned())).await
    }

    /// Sets a user's password; `None` removes it.
    pub async fn set_password(&self, user: &str, password: Option<&str>) -> Result<ChangeAuthReply, ClientError> {
        let password = password.unwrap_or_default().to_owned();
        self.change(Change::SetPassword(Password { user: user.to_owned(), password })).await
    }

    /// Gives a user a role.
    pub async fn assign_role(&self, user: &str, role: &str) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::AssignRole(Membership { user: user.to_owned(), role: role.to_owned() })).await
    }

    /// Takes a role from a user.
    pub async fn unassign_role(&self, user: &str, role: &str) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::UnassignRole(Membership { user: user.to_owned(), role: role.to_owned() })).await
    }

    /// Adds a role without grants.
    pub async fn add_role(&self, name: &str) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::AddRole(name.to_owned())).await
    }

    /// Removes a role.
    pub async fn remove_role(&self, name: &str) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::RemoveRole(name.to_owned())).await
    }

    /// Adds grants to a role.
    pub async fn grant(&self, role: &str, grants: Vec<Grant>) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::Grant(Grants { role: role.to_owned(), grants })).await
    }

    /// Removes grants from a role.
    pub async fn revoke(&self, role: &str, grants: Vec<Grant>) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::Revoke(Grants { role: role.to_owned(), grants })).await
    }

    /// Revokes a client certificate, given the SHA-256 of its DER `TBSCertificate` (the signed part) and its end of
    /// validity in Unix milliseconds.
    pub async fn revoke_certificate(&self, sha256: [u8; 32], expires_ms: u64) -> Result<ChangeAuthReply, ClientError> {
        self.change(Change::RevokeCertificate(RevokedCertificate { sha256: sha256.to_vec().into(), expires_ms })).await
    }

    /// Limits the size of a keyspace; 0 removes the quota.
    pub async fn set_keyspace_quota(&self, keyspace: &str, bytes_max: u64) -> Result<ChangeAuthReply, ClientError> {
        let quota = KeyspaceQuota { keyspace: keyspace.to_owned(), bytes_max, bytes: 0 };
        self.change(Change::SetKeyspaceQuota(quota)).await
    }

    /// Limits a user's requests a second on each node; 0 removes the quota.
    pub async fn set_request_quota(&self, user: &str, per_second: u64) -> Result<ChangeAuthReply, ClientError> {
        let quota = RequestQuota { user: user.to_owned(), requests_per_second: per_second };
        self.change(Change::SetRequestQuota(quota)).await
    }

    async fn change(&self, change: Change) -> Result<ChangeAuthReply, ClientError> {
        let request = proto::ChangeAuthRequest { change: Some(change) };
        let send = async |channel, budget| stub(channel).change(with_timeout(request.clone(), budget)).await;
        Ok(self.0.call(RetryPolicy::Never, send).await?)
    }
}

fn stub(channel: Channel) -> AuthClient<Channel> {
    AuthClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX)
}

fn lookup_error(failure: Failure) -> ClientError {
    failure.without_effect().into()
}
