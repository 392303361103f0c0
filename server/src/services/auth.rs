//! The `kv.v1.Auth` service: users, roles, tokens and quotas.
//!
//! **Invariant.** A change is authorized and computed on one map, and commits only onto that map.

use super::{access_layer::caller, deadline, error};
use crate::{
    access::{
        Caller, Credential, Denial, Need, Session,
        change::{ADMIN_ROLE, check_feature_version, check_grants, check_size, invalid},
        detail::{self, quoted},
        rows::{Rules, Token},
        token,
    },
    frontend::Frontend,
};
use kvorum_api::{
    AdminError, Effect, Permission, Refused,
    proto::{self, change_auth_request::Change},
};
use kvorum_consensus::metadata::{AccessChange, MetadataCommand};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::{Request, Response, Status, metadata::MetadataMap};

/// Ten years.
const TOKEN_TTL_MS_MAX: u64 = 3_660 * 86_400_000;

/// Expired rows stay this long, in case another node's clock is behind.
const PURGE_AFTER_MS: u64 = 60_000;

const ADMIN: Need<'static> = Need::cluster(Permission::Admin);

/// Serves `kv.v1.Auth`.
pub struct AuthService(pub Arc<Frontend>);

/// Why a call fails.
#[derive(Debug, thiserror::Error)]
enum AuthError {
    #[error(transparent)]
    Denied(#[from] Denial),
    #[error(transparent)]
    Admin(#[from] AdminError),
}

impl From<AuthError> for Status {
    fn from(error: AuthError) -> Status {
        match error {
            AuthError::Denied(denial) => denial.into(),
            AuthError::Admin(error) => error::admin_error(&error),
        }
    }
}

impl AuthService {
    /// Commits what `edit` does to the newest rules. `edit` also authorizes, and returns the text for the audit log.
    async fn commit(
        &self,
        caller: &Caller,
        metadata: &MetadataMap,
        mut edit: impl FnMut(&Session<'_>, &mut Rules) -> Result<String, AuthError>,
    ) -> Result<proto::ChangeAuthReply, AuthError> {
        let Frontend { access, node, limits, .. } = &*self.0;
        if self.0.is_draining() {
            return Err(AdminError::from(Refused::Draining).into());
        }
        let deadline = Instant::now() + deadline::unary(metadata, limits, 0).map_err(AdminError::from)?.shard;
        let time_left = || deadline.saturating_duration_since(Instant::now());
        let mut is_recorded = false;
        // A refusal must not rest on a map that lags. Without the metadata, the command below fails too.
        let _ = node.catch_up_with_map(time_left() / 2).await;
        loop {
            let (map, policy) = access.policy();
            let session = caller.session()?;
            if !map.is_bootstrapped() {
                let why = "the cluster has not formed yet: start its nodes, and let them reach each other";
                return Err(AdminError::Unavailable { why: why.to_owned(), effect: kvorum_api::Effect::None }.into());
            }
            let mut rules = policy.rules.clone();
            if node.is_clock_confirmed() {
                rules.purge(access.now_ms().saturating_sub(PURGE_AFTER_MS));
            }
            let detail = edit(&session, &mut rules)?;
            AccessChange::check_supported(&map)?;
            check_feature_version(map.feature_version, &policy.rules, &rules)?;
            if !std::mem::replace(&mut is_recorded, true) {
                session.record_change(detail, rules.enabled).await;
            }
            let change = AccessChange { serial: map.counters.serial, edits: rules.edits_from(&map.access) };
            check_size(&map.access, &change.edits)?;
            match node.change_metadata(MetadataCommand::ChangeAccess(change), time_left()).await {
                Ok(reply) => {
                    let behind = node.metadata().nodes_behind(reply.revision, time_left()).await;
                    let unconfirmed_nodes = behind.into_iter().map(|node| node.0).collect();
                    return Ok(proto::ChangeAuthReply { map_revision: reply.revision, unconfirmed_nodes });
                }
                Err(AdminError::Exists { .. }) if !time_left().is_zero() => {
                    if node.catch_up_with_map(time_left()).await.is_err() {
                        tokio::time::sleep(Duration::from_millis(100).min(time_left())).await;
                    }
                }
                Err(AdminError::Exists { .. }) => {
                    let why = "other changes kept coming first: try again".to_owned();
                    return Err(AdminError::Unavailable { why, effect: Effect::None }.into());
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn change_rules(
        &self,
        request: Request<proto::ChangeAuthRequest>,
    ) -> Result<proto::ChangeAuthReply, AuthError> {
        let (metadata, extensions, request) = request.into_parts();
        let access = &self.0.access;
        let caller = caller(&self.0.access, &extensions);
        let mut change = request.change.ok_or_else(|| invalid("change", "is missing: name one"))?;
        let session = caller.session()?;
        authorize(&session, &access.policy().1.rules, &change)?;
        session.admit_change()?;
        let detail = detail::of_change(&change);
        let password = password_of(&mut change).map(std::mem::take).unwrap_or_default();
        if let Some(slot) = password_of(&mut change) {
            *slot = access.passwords.hash(password).await?;
        }
        if let Change::SetKeyspaceQuota(proto::KeyspaceQuota { keyspace, bytes_max: 1.., .. }) = &change {
            let table = self.0.table_for(keyspace, 0, self.0.limits.request_timeout_default).await;
            table.and_then(|table| table.keyspace(keyspace).map(drop)).map_err(AdminError::from)?;
        }
        let edit = |session: &Session<'_>, rules: &mut Rules| {
            authorize(session, rules, &change)?;
            if change == Change::Enable(true) {
                prepare_enable(session, rules)?;
            }
            rules.apply(change.clone())?;
            Ok(detail.clone())
        };
        self.commit(&caller, &metadata, edit).await
    }

    /// Adds the rules of a backup that the cluster lacks.
    pub(super) async fn restore(
        &self,
        request: Request<proto::RestoreAccessRequest>,
    ) -> Result<proto::RestoreAccessReply, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let backup = Rules::decode(&(0..).zip(request.access).collect());
        let mut reply = proto::RestoreAccessReply::default();
        let edit = |session: &Session<'_>, rules: &mut Rules| {
            session.check(ADMIN)?;
            let missing: Vec<&String> = backup.tokens.keys().filter(|id| !rules.tokens.contains_key(*id)).collect();
            reply = rules.restore(&backup, metadata.contains_key("kvorum-restore-tokens"));
            let added: Vec<String> = missing.into_iter().filter(|id| rules.tokens.contains_key(*id)).cloned().collect();
            let tokens = detail::listed(added.into_iter());
            Ok(format!("restore {} users, {} roles and the tokens [{tokens}] from a backup", reply.users, reply.roles))
        };
        self.commit(&caller(&self.0.access, &extensions), &metadata, edit).await?;
        Ok(reply)
    }

    async fn add_token(
        &self,
        request: Request<proto::CreateTokenRequest>,
    ) -> Result<proto::CreateTokenReply, AuthError> {
        let (metadata, extensions, request) = request.into_parts();
        let access = &self.0.access;
        let caller = caller(&self.0.access, &extensions);
        if let Some(why) = self.0.node.time_doubt() {
            return Err(AdminError::Unavailable { why, effect: kvorum_api::Effect::None }.into());
        }
        let (id, text) = token::generate()?;
        let now_ms = access.now_ms();
        let row = |session: &Session<'_>, rules: &Rules| -> Result<Token, AuthError> {
            let mut row = new_token(session, rules, &request, now_ms)?;
            row.description.id = id.clone();
            row.sha256 = token::sha256(&text).to_vec();
            Ok(row)
        };
        let session = caller.session()?;
        row(&session, &access.policy().1.rules)?;
        session.admit_change()?;
        let mut description = None;
        let edit = |session: &Session<'_>, rules: &mut Rules| {
            let row = row(session, rules)?;
            let proto::TokenDescription { user, expires_ms, scope, .. } = description.insert(row.description.clone());
            let detail = format!(
                "create token {id} of user {} until {expires_ms}, scope [{}]",
                quoted(user),
                detail::of_grants(scope)
            );
            rules.add_token(row)?;
            Ok(detail)
        };
        self.commit(&caller, &metadata, edit).await?;
        Ok(proto::CreateTokenReply { token: text, description })
    }
}

/// Changes need the admin grant, except to the caller's own password and tokens.
fn authorize(session: &Session<'_>, rules: &Rules, change: &Change) -> Result<(), Denial> {
    let credential = &session.caller.credential;
    let is_own = match (change, credential) {
        // A token must not buy a credential that outlives it or has more rights.
        (Change::SetPassword(change), Credential::Password { user, .. }) => change.user == *user,
        (Change::RevokeToken(id), Credential::Token { id: own, .. }) => {
            id == own || rules.tokens.get(id).is_some_and(|token| token.parent == *own)
        }
        (Change::RevokeToken(id), _) => {
            rules.tokens.get(id).is_some_and(|token| Some(token.description.user.as_str()) == session.user())
        }
        _ => false,
    };
    if is_own { Ok(()) } else { session.check(ADMIN) }
}

/// Makes sure that the caller can still administer the cluster afterwards.
fn prepare_enable(session: &Session<'_>, rules: &mut Rules) -> Result<(), AdminError> {
    match (&session.caller.credential, session.user()) {
        (_, Some(user)) if rules.is_administrator(user) => Ok(()),
        (Credential::ClusterKey(_), _) => Ok(()),
        (Credential::Certificate(_), Some(user)) if !rules.has_administrator() && !rules.users.contains_key(user) => {
            rules.add_user(user, &[ADMIN_ROLE.to_owned()], String::new())
        }
        _ => Err(invalid(
            "request",
            "would lock its caller out: run it with a client certificate, or as a user who has the role admin",
        )),
    }
}

/// The row of a requested token, without its id and secret.
fn new_token(
    session: &Session<'_>,
    rules: &Rules,
    request: &proto::CreateTokenRequest,
    now_ms: u64,
) -> Result<Token, AuthError> {
    let user = if request.user.is_empty() { session.user().unwrap_or_default() } else { &request.user };
    if Some(user) != session.user() {
        session.check(ADMIN)?;
    }
    if !(1..=TOKEN_TTL_MS_MAX).contains(&request.ttl_ms) {
        return Err(invalid("ttl_ms", "must be from 1 ms to ten years").into());
    }
    if !rules.users.contains_key(user) {
        return Err(invalid("user", "is not a user: name one, or add it with `kvctl auth user add`").into());
    }
    check_grants(&request.scope)?;
    let expires_ms = now_ms + request.ttl_ms;
    let scope = request.scope.clone();
    let description = proto::TokenDescription { id: String::new(), user: user.to_owned(), expires_ms, scope };
    let mut row = Token { description, ..Token::default() };
    let parent = match &session.caller.credential {
        Credential::Token { id, .. } => {
            rules.tokens.get(id).ok_or_else(|| session.forbid("has a revoked token")).map(Some)?
        }
        _ => None,
    };
    if parent.is_some() || !session.allows(ADMIN) {
        row.description.expires_ms = expires_ms.min(session.expires_ms.unwrap_or(u64::MAX));
    }
    row.parent = parent.map(|parent| parent.description.id.clone()).unwrap_or_default();
    if session.allows(ADMIN) {
        let held = rules.grants_of(user);
        if let Some(need) =
            request.scope.iter().map(Need::of).find(|need| rules.enabled && need.met_by(&held).is_none())
        {
            return Err(invalid("scope", format!("user {user:?} lacks {need}: grant it first")).into());
        }
    } else if let Some(parent) = parent.filter(|_| request.scope.is_empty()) {
        row.description.scope.clone_from(&parent.description.scope);
    } else {
        request.scope.iter().try_for_each(|grant| session.check(Need::of(grant)))?;
    }
    Ok(row)
}

fn password_of(change: &mut Change) -> Option<&mut String> {
    match change {
        Change::AddUser(user) => Some(&mut user.password),
        Change::SetPassword(change) => Some(&mut change.password),
        _ => None,
    }
}

#[tonic::async_trait]
impl proto::auth_server::Auth for AuthService {
    async fn who_am_i(&self, request: Request<proto::WhoAmIRequest>) -> Result<Response<proto::WhoAmIReply>, Status> {
        let caller = caller(&self.0.access, request.extensions());
        let session = caller.session()?;
        let (_, policy) = self.0.access.policy();
        let user = session.user().unwrap_or_default();
        Ok(Response::new(proto::WhoAmIReply {
            enabled: session.is_enforced(),
            user: user.to_owned(),
            method: caller.kind().to_owned(),
            roles: policy.rules.users.get(user).map(|user| user.description.roles.clone()).unwrap_or_default(),
            grants: session.grants().to_vec(),
            expires_ms: session.expires_ms,
        }))
    }

    async fn can_i(&self, request: Request<proto::CanIRequest>) -> Result<Response<proto::CanIReply>, Status> {
        let (_, extensions, proto::CanIRequest { grant, user }) = request.into_parts();
        let caller = caller(&self.0.access, &extensions);
        let session = caller.session()?;
        let grant = [grant.unwrap_or_default()];
        if !user.is_empty() {
            session.check(ADMIN)?;
        }
        check_grants(&grant).map_err(AuthError::from)?;
        let allowed = match user.as_str() {
            "" => Some(session.allows(Need::of(&grant[0]))),
            user => session.allows_user(user, Need::of(&grant[0])),
        };
        let unknown = || AuthError::from(AdminError::NotFound { what: "such user".to_owned() });
        Ok(Response::new(proto::CanIReply { allowed: allowed.ok_or_else(unknown)? }))
    }

    async fn create_token(
        &self,
        request: Request<proto::CreateTokenRequest>,
    ) -> Result<Response<proto::CreateTokenReply>, Status> {
        Ok(Response::new(self.add_token(request).await?))
    }

    async fn describe(
        &self,
        _: Request<proto::DescribeAuthRequest>,
    ) -> Result<Response<proto::AuthDescription>, Status> {
        let access = &self.0.access;
        let (map, policy) = self.0.access.policy();
        let rules = &policy.rules;
        let now_ms = access.now_ms();
        let admin = proto::RoleDescription { name: ADMIN_ROLE.to_owned(), grants: vec![ADMIN.to_grant()] };
        let tokens = rules.tokens.values().map(|token| token.description.clone());
        let quotas = rules.quotas.iter().map(|(keyspace, bytes_max)| proto::KeyspaceQuota {
            keyspace: keyspace.clone(),
            bytes_max: *bytes_max,
            bytes: map.keyspace(keyspace).map_or(0, |row| access.keyspace_bytes(row.id)),
        });
        let revoked = rules.revoked_certificates.iter();
        Ok(Response::new(proto::AuthDescription {
            enabled: rules.enabled,
            users: rules.users.values().map(|user| user.description.clone()).collect(),
            roles: [admin].into_iter().chain(rules.roles.values().cloned()).collect(),
            tokens: tokens.filter(|token| token.expires_ms > now_ms).collect(),
            keyspace_quotas: quotas.collect(),
            revoked_certificates: revoked
                .map(|(sha256, expires_ms)| proto::RevokedCertificate {
                    sha256: sha256.clone(),
                    expires_ms: *expires_ms,
                })
                .collect(),
        }))
    }

    async fn change(
        &self,
        request: Request<proto::ChangeAuthRequest>,
    ) -> Result<Response<proto::ChangeAuthReply>, Status> {
        Ok(Response::new(self.change_rules(request).await?))
    }
}
