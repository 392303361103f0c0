//! The admin API for users, roles, tokens and quotas.
//!
//! **Invariant.** A change is authorized and computed on one map, and commits only onto that map.

use super::admin::AdminCall;
use crate::{
    access::{
        Authorizer, Credential, Denial, Need,
        change::{ADMIN_ROLE, check_grants, check_size, invalid},
        detail,
        rows::{Rules, Token},
        token,
    },
    error::Error,
    frontend::Frontend,
    text::quoted,
};
use kvorum_api::{
    AdminError, Effect, Feature, Permission,
    proto::{self, change_auth_request::Change},
};
use kvorum_consensus::metadata::{AccessChange, MetadataCommand};
use std::time::Duration;
use tokio::time::Instant;

/// Ten years.
const TOKEN_TTL_MS_MAX: u64 = 3_660 * 86_400_000;

/// Expired rows stay this long, in case another node's clock is behind.
const PURGE_AFTER_MS: u64 = 60_000;

const ADMIN: Need<'static> = Need::cluster(Permission::Admin);

/// Commits what `edit` does to the newest rules. `edit` also authorizes, and returns the text for the audit log.
async fn commit(
    call: &AdminCall,
    mut edit: impl FnMut(&Authorizer<'_>, &mut Rules) -> Result<String, Error>,
) -> Result<proto::ChangeAuthReply, Error> {
    let Frontend { access, node, .. } = call.frontend();
    call.frontend().check_serving()?;
    let deadline = Instant::now() + call.deadline().shard_timeout;
    let time_left = || deadline.saturating_duration_since(Instant::now());
    let mut is_recorded = false;
    // A refusal must not rest on a map that lags. Without the metadata, the command below fails too.
    let _ = node.catch_up_with_map(time_left() / 2).await;
    loop {
        let (map, policy) = access.policy();
        let authorizer = call.caller.authorizer()?;
        if !map.is_bootstrapped() {
            let why = "the cluster has not formed yet: start its nodes, and let them reach each other";
            return Err(AdminError::Unavailable { why: why.to_owned(), effect: Effect::None }.into());
        }
        let mut rules = policy.rules.clone();
        if node.is_clock_confirmed() {
            rules.purge(access.now_ms().saturating_sub(PURGE_AFTER_MS));
        }
        let detail = edit(&authorizer, &mut rules)?;
        if rules.has_backup_grant() {
            Feature::BackupGrant.require(map.feature_version.0).map_err(|error| error.invalid("action"))?;
        }
        if !is_recorded {
            is_recorded = true;
            authorizer.record_change(detail, rules.enabled).await;
        }
        let change = AccessChange { serial: map.counters.serial, edits: rules.edits_from(&map.access) };
        check_size(&map.access, &change.edits)?;
        match node.change_metadata(MetadataCommand::ChangeAccess(change), time_left()).await {
            Ok(reply) => {
                let behind = node.metadata().nodes_behind(reply.revision, time_left()).await;
                let unconfirmed_nodes = behind.into_iter().map(|node| node.0).collect();
                let revoked_tokens = revoked_tokens(&policy.rules, &rules, access.now_ms());
                return Ok(proto::ChangeAuthReply { map_revision: reply.revision, unconfirmed_nodes, revoked_tokens });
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

/// The unexpired tokens that a change has removed.
fn revoked_tokens(before: &Rules, after: &Rules, now_ms: u64) -> Vec<proto::TokenDescription> {
    let tokens = before.tokens.values().map(|token| &token.description);
    tokens.filter(|token| token.expires_ms > now_ms && !after.tokens.contains_key(&token.id)).cloned().collect()
}

pub async fn change(call: &AdminCall, request: proto::ChangeAuthRequest) -> Result<proto::ChangeAuthReply, Error> {
    let access = &call.frontend().access;
    let mut change = request.change.ok_or_else(|| invalid("change", "is missing: name one"))?;
    let authorizer = call.caller.authorizer()?;
    authorize(&authorizer, &access.policy().1.rules, &change)?;
    authorizer.admit_change()?;
    let detail = detail::of_change(&change);
    let password = password_of(&mut change).map(std::mem::take).unwrap_or_default();
    if let Some(slot) = password_of(&mut change) {
        *slot = access.passwords.hash(password).await?;
    }
    if let Change::SetKeyspaceQuota(proto::KeyspaceQuota { keyspace, bytes_max: 1.., .. }) = &change {
        call.frontend().keyspace(keyspace).await?;
    }
    let edit = |authorizer: &Authorizer<'_>, rules: &mut Rules| {
        authorize(authorizer, rules, &change)?;
        if change == Change::Enable(true) {
            prepare_enable(authorizer, rules)?;
        }
        rules.apply(change.clone())?;
        Ok(detail.clone())
    };
    commit(call, edit).await
}

/// Adds the rules of a backup that the cluster lacks.
pub async fn restore(
    call: &AdminCall,
    request: proto::RestoreAccessRequest,
    with_tokens: bool,
) -> Result<proto::RestoreAccessReply, Error> {
    let backup = Rules::decode(&(0..).zip(request.access).collect());
    let mut reply = proto::RestoreAccessReply::default();
    let edit = |authorizer: &Authorizer<'_>, rules: &mut Rules| {
        authorizer.require(ADMIN)?;
        let missing: Vec<&String> = backup.tokens.keys().filter(|id| !rules.tokens.contains_key(*id)).collect();
        reply = rules.restore(&backup, with_tokens);
        let added: Vec<String> = missing.into_iter().filter(|id| rules.tokens.contains_key(*id)).cloned().collect();
        let tokens = detail::listed(added.into_iter());
        Ok(format!("restore {} users, {} roles and the tokens [{tokens}] from a backup", reply.users, reply.roles))
    };
    commit(call, edit).await?;
    Ok(reply)
}

pub async fn create_token(
    call: &AdminCall,
    request: proto::CreateTokenRequest,
) -> Result<proto::CreateTokenReply, Error> {
    let access = &call.frontend().access;
    if let Some(why) = call.frontend().node.time_doubt() {
        return Err(AdminError::Unavailable { why, effect: Effect::None }.into());
    }
    let (id, text) = token::generate()?;
    let now_ms = access.now_ms();
    let row = |authorizer: &Authorizer<'_>, rules: &Rules| -> Result<Token, Error> {
        let mut row = new_token(authorizer, rules, &request, now_ms)?;
        row.description.id = id.clone();
        row.sha256 = token::sha256(&text).to_vec();
        Ok(row)
    };
    let authorizer = call.caller.authorizer()?;
    row(&authorizer, &access.policy().1.rules)?;
    authorizer.admit_change()?;
    let mut description = None;
    let edit = |authorizer: &Authorizer<'_>, rules: &mut Rules| {
        let row = row(authorizer, rules)?;
        let proto::TokenDescription { user, expires_ms, scope, .. } = description.insert(row.description.clone());
        let detail = format!(
            "create token {id} of user {} until {expires_ms}, scope [{}]",
            quoted(user),
            detail::of_grants(scope)
        );
        rules.add_token(row)?;
        Ok(detail)
    };
    commit(call, edit).await?;
    Ok(proto::CreateTokenReply { token: text, description })
}

/// Changes need the admin grant, except to the caller's own password and tokens.
fn authorize(authorizer: &Authorizer<'_>, rules: &Rules, change: &Change) -> Result<(), Denial> {
    let credential = &authorizer.caller.credential;
    let is_own = match (change, credential) {
        // A token must not buy a credential that outlives it or has more rights.
        (Change::SetPassword(change), Credential::Password { user, .. }) => change.user == *user,
        (Change::RevokeToken(id), Credential::Token { id: own, .. }) => {
            id == own || rules.tokens.get(id).is_some_and(|token| token.parent == *own)
        }
        (Change::RevokeToken(id), _) => {
            rules.tokens.get(id).is_some_and(|token| Some(token.description.user.as_str()) == authorizer.user())
        }
        _ => false,
    };
    if is_own { Ok(()) } else { authorizer.require(ADMIN) }
}

/// Makes sure that the caller can still administer the cluster afterwards.
fn prepare_enable(authorizer: &Authorizer<'_>, rules: &mut Rules) -> Result<(), AdminError> {
    match (&authorizer.caller.credential, authorizer.user()) {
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
    authorizer: &Authorizer<'_>,
    rules: &Rules,
    request: &proto::CreateTokenRequest,
    now_ms: u64,
) -> Result<Token, Error> {
    let user = if request.user.is_empty() { authorizer.user().unwrap_or_default() } else { &request.user };
    if Some(user) != authorizer.user() {
        authorizer.require(ADMIN)?;
    }
    if !(1..=TOKEN_TTL_MS_MAX).contains(&request.ttl_ms) {
        return Err(invalid("ttl_ms", "must be from 1 ms to ten years").into());
    }
    if !rules.users.contains_key(user) {
        return Err(invalid("user", "is not a user: name one, or add it with `kvctl auth user add`").into());
    }
    check_grants(&request.scope)?;
    let credential = &authorizer.caller.credential;
    let mut expires_ms = now_ms + request.ttl_ms;
    // The routine renewal of an administrator's certificate must not end the tokens of applications.
    if matches!(credential, Credential::Token { .. }) || !authorizer.allows(ADMIN) {
        expires_ms = expires_ms.min(authorizer.expires_ms.unwrap_or(u64::MAX));
    }
    let scope = request.scope.clone();
    let description = proto::TokenDescription { id: String::new(), user: user.to_owned(), expires_ms, scope };
    let mut row = Token { description, parent: Token::parent_for(credential), ..Token::default() };
    let parent = match credential {
        Credential::Token { id, .. } => {
            rules.tokens.get(id).ok_or_else(|| authorizer.forbid("has a revoked token")).map(Some)?
        }
        _ => None,
    };
    if authorizer.allows(ADMIN) {
        let held = rules.grants_of(user);
        if let Some(need) =
            request.scope.iter().map(Need::of).find(|need| rules.enabled && need.met_by(&held).is_none())
        {
            return Err(invalid("scope", format!("user {user:?} lacks {need}: grant it first")).into());
        }
    } else if request.scope.is_empty()
        && let Some(parent) = parent
    {
        row.description.scope.clone_from(&parent.description.scope);
    } else {
        for grant in &request.scope {
            authorizer.require(Need::of(grant))?;
        }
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

pub async fn who_am_i(call: &AdminCall, _: proto::WhoAmIRequest) -> Result<proto::WhoAmIReply, Error> {
    let authorizer = call.caller.authorizer()?;
    let (_, policy) = call.frontend().access.policy();
    let user = authorizer.user().unwrap_or_default();
    Ok(proto::WhoAmIReply {
        enabled: authorizer.is_enforced(),
        user: user.to_owned(),
        method: call.caller.kind().to_owned(),
        roles: policy.rules.users.get(user).map(|user| user.description.roles.clone()).unwrap_or_default(),
        grants: authorizer.grants().to_vec(),
        expires_ms: authorizer.expires_ms,
    })
}

pub async fn can_i(call: &AdminCall, request: proto::CanIRequest) -> Result<proto::CanIReply, Error> {
    let proto::CanIRequest { grant, user } = request;
    let authorizer = call.caller.authorizer()?;
    let grant = [grant.unwrap_or_default()];
    if !user.is_empty() {
        authorizer.require(ADMIN)?;
    }
    check_grants(&grant)?;
    let allowed = match user.as_str() {
        "" => Some(authorizer.allows(Need::of(&grant[0]))),
        user => authorizer.allows_user(user, Need::of(&grant[0])),
    };
    let unknown = || AdminError::NotFound { what: "such user".to_owned() };
    Ok(proto::CanIReply { allowed: allowed.ok_or_else(unknown)? })
}

pub async fn describe(call: &AdminCall, _: proto::DescribeAuthRequest) -> Result<proto::AuthDescription, Error> {
    let access = &call.frontend().access;
    let (map, policy) = call.frontend().access.policy();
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
    Ok(proto::AuthDescription {
        enabled: rules.enabled,
        users: rules.users.values().map(|user| user.description.clone()).collect(),
        roles: [admin].into_iter().chain(rules.roles.values().cloned()).collect(),
        tokens: tokens.filter(|token| token.expires_ms > now_ms).collect(),
        keyspace_quotas: quotas.collect(),
        revoked_certificates: revoked
            .map(|(sha256, expires_ms)| proto::RevokedCertificate { sha256: sha256.clone(), expires_ms: *expires_ms })
            .collect(),
    })
}
