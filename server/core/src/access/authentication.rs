//! Authentication: the credential of one call or stream, checked again for as long as that lasts.

use super::{
    Access, Authorizer, Denial, Need,
    audit::Event,
    policy::{Policy, Principal},
    rows::digest_id,
    token,
};
use crate::{
    memory::Account,
    text::quoted,
    tls::{ClientCertificate, ClientConnection, TlsIdentity},
};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD as BASE64};
use kvorum_api::{Feature, proto::Grant};
use parking_lot::Mutex;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::timeout;

/// How often an open stream is checked for what changes with time alone, such as an expiry.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Recorded sign-ins that are remembered; when there are more, connections are recorded again.
const SIGN_INS_MAX: usize = 65_536;

/// What a caller presented.
#[derive(Clone)]
pub enum Credential {
    Anonymous,
    /// Another node, which has judged the request itself; with the user that it forwards a write for.
    Node(Option<Arc<str>>),
    Certificate(Arc<ClientCertificate>),
    Token {
        id: String,
        sha256: [u8; 32],
    },
    /// With the stored hash that the password matched.
    Password {
        user: String,
        hash: String,
    },
    /// The text of a token made from the cluster key.
    ClusterKey(String),
}

/// One call or stream, and who makes it.
pub struct Caller {
    pub(super) access: Arc<Access>,
    pub credential: Credential,
    connection: u64,
    remote: Option<SocketAddr>,
    /// That of its connection, if it has one.
    pub(crate) account: Option<Arc<Account>>,
    /// The name of the call, such as `Kv/Put`.
    pub call: &'static str,
    /// See [`Caller::include_call`].
    pub(super) included_calls: Mutex<Vec<&'static str>>,
    /// The grants that its open stream relies on.
    pub(super) held: Mutex<Vec<Grant>>,
}

fn unauthenticated(why: &str) -> Denial {
    Denial::Unauthenticated(why.to_owned())
}

impl Caller {
    /// A caller without credentials.
    #[must_use]
    pub fn anonymous(access: Arc<Access>, call: &'static str) -> Self {
        Caller {
            access,
            credential: Credential::Anonymous,
            connection: 0,
            remote: None,
            account: None,
            call,
            included_calls: Mutex::default(),
            held: Mutex::default(),
        }
    }

    /// Has a Rego policy judge the request under this name too: that of another call whose work it does, or that of a
    /// field which a policy may want to deny alone, such as `Kv/Get.at`.
    pub fn include_call(&self, call: &'static str) {
        self.included_calls.lock().push(call);
    }

    /// The caller on a connection. `forwarded_for` counts only if that is a node's.
    #[must_use]
    pub fn on(mut self, connection: &ClientConnection, forwarded_for: impl FnOnce() -> Option<Arc<str>>) -> Self {
        self.connection = connection.id;
        self.remote = connection.remote;
        self.account = Some(connection.account.clone());
        self.credential = match &connection.identity {
            TlsIdentity::None => Credential::Anonymous,
            TlsIdentity::Node(_) => Credential::Node(forwarded_for()),
            TlsIdentity::Certificate(certificate) => Credential::Certificate(certificate.clone()),
        };
        self
    }

    /// Replaces the connection's credential by that of an `authorization` header.
    ///
    /// # Errors
    /// The header is malformed, the password is wrong, or there were too many attempts.
    pub async fn sign_in(&mut self, header: &[u8]) -> Result<(), Denial> {
        let (scheme, text) = str::from_utf8(header).ok().and_then(|header| header.split_once(' ')).unwrap_or_default();
        let text = text.trim();
        self.credential = if scheme.eq_ignore_ascii_case("basic") {
            Box::pin(self.check_password(text)).await?
        } else if !scheme.eq_ignore_ascii_case("bearer") {
            return Err(self.deny(unauthenticated("the authorization header is malformed: write `Bearer TOKEN`")));
        } else if text.starts_with("kvkey_") {
            Credential::ClusterKey(text.to_owned())
        } else if text.starts_with(token::SESSION_PREFIX) {
            self.check_session(text)?
        } else {
            let id = token::id_of(text).filter(|id| id.len() == 16).unwrap_or_default();
            Credential::Token { id: id.to_owned(), sha256: token::sha256(text) }
        };
        Ok(())
    }

    async fn check_password(&self, encoded: &str) -> Result<Credential, Denial> {
        // Arrow's Go client, and so ADBC, sends no padding.
        let encoded = encoded.trim_end_matches('=');
        let decoded = BASE64.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
        let (user, password) = decoded.split_once(':').unwrap_or_default();
        let (_, policy) = self.access.policy();
        let hash = policy.rules.users.get(user).map(|user| user.password_hash.clone()).unwrap_or_default();
        let host = self.remote.map(|remote| remote.ip());
        let denial = match self.access.passwords.verify(self.connection, host, &hash, password.as_bytes()).await {
            Ok(true) => return Ok(Credential::Password { user: user.to_owned(), hash }),
            Ok(false) if self.access.is_stale() => return Err(Denial::Stale),
            Ok(false) => unauthenticated("wrong user name or password: check both, or have an administrator set it"),
            Err(throttled) => throttled,
        };
        // An unknown name may be a password that was typed in the wrong place.
        let user = policy.rules.users.contains_key(user).then(|| user.to_owned());
        self.record_denial(Event { user, credential: "password".to_owned(), ..self.event("denial", &denial) });
        Err(denial)
    }

    /// Only Flight takes a session token. Other calls could turn it into a new password or a token that outlives it.
    fn check_session(&self, text: &str) -> Result<Credential, Denial> {
        if !self.call.starts_with("Flight/") {
            return Err(self.deny(unauthenticated("a session token is only for Arrow Flight: send the password")));
        }
        let (_, policy) = self.access.policy();
        let keys = (self.access.cluster_keys)();
        match token::session_password(text, &keys, &policy.rules, self.access.now_ms()) {
            Some((user, hash)) => Ok(Credential::Password { user, hash }),
            None if self.access.is_stale() => Err(Denial::Stale),
            None => Err(self.deny(unauthenticated("the session has ended: sign in again"))),
        }
    }

    /// A token that stands for the caller's password in Arrow Flight. `None` for another credential, and while a node
    /// may run that would refuse it.
    #[must_use]
    pub fn session_token(&self) -> Option<String> {
        let Credential::Password { user, hash } = &self.credential else { return None };
        let (map, _) = self.access.policy();
        if !map.has(Feature::FlightSessions) {
            return None;
        }
        let keys = (self.access.cluster_keys)();
        Some(token::session_token(keys.first()?, user, hash, self.access.now_ms()))
    }

    /// Checks the credential against the current policy.
    ///
    /// # Errors
    /// It is not valid, or the policy may be out of date.
    pub fn authorizer(&self) -> Result<Authorizer<'_>, Denial> {
        let current = self.access.current();
        let needs_policy = !matches!(self.credential, Credential::Node(_) | Credential::ClusterKey(_));
        if needs_policy && self.access.is_too_old(&current) {
            return Err(Denial::Stale);
        }
        match self.principal(&current.policy) {
            Ok((principal, expires_ms)) if expires_ms.is_none_or(|expires_ms| self.access.now_ms() < expires_ms) => {
                Ok(Authorizer { caller: self, current, principal, expires_ms })
            }
            Ok(_) => Err(self.deny(Denial::Unauthenticated(format!("the {} has expired: get a new one", self.kind())))),
            Err(denial) => Err(self.deny(denial)),
        }
    }

    /// The principal, and when the credential expires.
    fn principal(&self, policy: &Policy) -> Result<(Arc<Principal>, Option<u64>), Denial> {
        let rules = &policy.rules;
        match &self.credential {
            Credential::Anonymous if rules.enabled => Err(Denial::NoCredentials(
                "this cluster requires credentials: pass a token (--token), a client certificate (--cert and \
                 --key-file) or a password (--user)",
            )),
            Credential::Anonymous if self.access.requires_credentials => Err(Denial::NoCredentials(
                "this node serves the network, so it requires credentials: pass a client certificate (--cert and \
                 --key-file) or a token from `kvd --admin-token`, or set auth.allow_anonymous = true",
            )),
            Credential::Anonymous | Credential::Node(_) => Ok((policy.unnamed.clone(), None)),
            Credential::Certificate(certificate) => {
                let principal = match policy.users.get(&certificate.name) {
                    _ if rules.revoked_certificates.contains_key(&certificate.sha256[..]) => {
                        return Err(unauthenticated("the client certificate was revoked: get a new one"));
                    }
                    Some(principal) => principal.clone(),
                    None if !rules.enabled && certificate.name.len() < 256 => {
                        Principal::unrestricted(Some(&certificate.name))
                    }
                    None => {
                        return Err(Denial::Unauthenticated(format!(
                            "the client certificate is for {}, who is not a user: add it with `kvctl auth user add`",
                            quoted(&certificate.name)
                        )));
                    }
                };
                Ok((principal, Some(certificate.expires_ms)))
            }
            Credential::Token { id, sha256 } => {
                let row = rules.tokens.get(id).filter(|row| row.sha256 == sha256);
                let found = row.zip(policy.tokens.get(id));
                let found = found.map(|(row, principal)| (principal.clone(), Some(row.description.expires_ms)));
                found.ok_or_else(|| {
                    unauthenticated("the token is unknown, revoked or expired: get one from `kvctl auth token create`")
                })
            }
            Credential::Password { user, hash } => {
                let is_unchanged = rules.users.get(user).is_some_and(|row| row.password_hash == *hash);
                let found = policy.users.get(user).filter(|_| is_unchanged).map(|principal| (principal.clone(), None));
                found.ok_or_else(|| unauthenticated("the user or its password has changed: sign in again"))
            }
            Credential::ClusterKey(text) => match token::admin_token_expiry(text, &(self.access.cluster_keys)()) {
                Some(expires_ms) => Ok((policy.cluster_key.clone(), Some(expires_ms))),
                None => Err(unauthenticated("the token was not made from this cluster's key: use a node's key file")),
            },
        }
    }

    /// Completes when the credential, or a grant that the stream relies on, is no longer valid.
    pub async fn revoked(self: Arc<Self>) -> Denial {
        let mut maps = self.access.maps.clone();
        loop {
            maps.mark_unchanged();
            let is_timed = match self.authorizer() {
                Ok(authorizer) => {
                    let held = self.held.lock().clone();
                    for grant in &held {
                        if let Err(denial) = authorizer.require_grant(Need::of(grant)) {
                            return denial;
                        }
                    }
                    authorizer.principal.name.is_some()
                }
                Err(denial) => return denial,
            };
            let changed = async {
                if maps.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            if is_timed { drop(timeout(RECHECK_INTERVAL, changed).await) } else { changed.await }
        }
    }

    /// The kind of credential.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self.credential {
            Credential::Anonymous => "anonymous",
            Credential::Node(_) => "node",
            Credential::Certificate(_) => "certificate",
            Credential::Token { .. } => "token",
            Credential::Password { .. } => "password",
            Credential::ClusterKey(_) => "cluster-key",
        }
    }

    /// For the log: the user, or else the kind of credential, and the remote address.
    #[must_use]
    pub fn describe(&self) -> (String, Option<SocketAddr>) {
        (self.event("", &"").user.unwrap_or_else(|| self.kind().to_owned()), self.remote)
    }

    /// Whether events are written to the audit log.
    pub(super) fn is_audited(&self, policy: &Policy) -> bool {
        policy.rules.enabled || self.access.always_audits
    }

    pub(super) fn event(&self, event: &'static str, detail: &dyn ToString) -> Event {
        let (_, policy) = self.access.policy();
        let (user, credential) = match &self.credential {
            Credential::Certificate(certificate) => {
                (Some(certificate.name.clone()), format!("certificate {}", token::hex(&certificate.sha256)))
            }
            Credential::Token { id, .. } if policy.rules.tokens.contains_key(id) => {
                (Some(policy.rules.tokens[id].description.user.clone()), format!("token {id}"))
            }
            Credential::Password { user, .. } => (Some(user.clone()), self.kind().to_owned()),
            _ => (None, self.kind().to_owned()),
        };
        let decision = if event == "denial" { "denied" } else { "allowed" };
        Event { event, user, credential, from: self.remote, call: self.call, detail: detail.to_string(), decision }
    }

    /// Records the first call of a credential on a connection.
    pub(super) fn record_sign_in(&self, principal: &Principal) {
        let id = match &self.credential {
            Credential::Token { id, .. } => {
                u128::from_str_radix(id, 16).unwrap_or_else(|_| digest_id(&[id.as_bytes()]))
            }
            _ => principal.id_space,
        };
        let mut signed_in = self.access.signed_in.lock();
        if signed_in.len() >= SIGN_INS_MAX {
            signed_in.clear();
        }
        if signed_in.insert((self.connection, id)) {
            drop(signed_in);
            self.access.audit.record(self.event("sign_in", &"first call on this connection"));
        }
    }

    /// Counts and records a denial, and returns it.
    pub fn deny(&self, denial: Denial) -> Denial {
        self.record_denial(self.event("denial", &denial));
        denial
    }

    fn record_denial(&self, event: Event) {
        metrics::counter!("kv_server_denials_total").increment(1);
        if self.is_audited(&self.access.policy().1) {
            self.access.audit.record(event);
        }
    }
}
