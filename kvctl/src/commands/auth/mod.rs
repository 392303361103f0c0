//! `kvctl auth` and `kvctl quota`: manage users, roles, grants, tokens and quotas.
//!
//! **Invariant.** A grant's scope comes from the command line alone. A default or an empty argument never widens it.

pub mod print;
pub mod stored_rule;
pub mod stored_token;

use crate::{
    TIMEOUT_DEFAULT, TIMEOUT_LONG,
    args::{
        Globals, OutputFormat,
        security::{Action, Auth as Command, CanI, CreateToken, Grants, Quota, Role, SetQuota, Token, User},
    },
    client,
    commands::cert::authority::{first_certificate, unix_ms},
    credentials::new_password,
    exit::{DENIED, Usage, print_stderr},
    output::{Output, escaped, time_text},
};
use kvorum_client::auth::{Auth, ChangeAuthReply, Grant, Permission};
use print::{changed, grants_text};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, path::Path, process::ExitCode};

/// `keyspace` is the one that the command line names.
pub async fn run(
    globals: &Globals,
    output: &Output,
    command: Command,
    keyspace: Option<&str>,
) -> anyhow::Result<ExitCode> {
    let auth = client(globals, TIMEOUT_DEFAULT)?.auth();
    // A change waits some seconds for nodes that are down, and `enable` may follow the cluster's start at once.
    let slow = auth.clone().with_timeout(globals.timeout.unwrap_or(TIMEOUT_LONG));
    match command {
        Command::Enable => changed(output, &slow.enable().await?, "access control is on"),
        Command::Disable => changed(output, &slow.disable().await?, "access control is off"),
        Command::Status => print::status(output, &auth.who_am_i().await?),
        Command::Whoami => print::who(output, &auth.who_am_i().await?),
        Command::CanI(flags) => return can_i(&auth, output, flags, keyspace).await,
        Command::User(User::List) => print::users(output, &auth.describe().await?),
        Command::User(command) => change_user(&slow, output, command).await,
        Command::Role(Role::List) => print::roles(output, &auth.describe().await?),
        Command::Role(Role::Add { name }) => {
            changed(output, &slow.add_role(&name).await?, &format!("added role {name}"))
        }
        Command::Role(Role::Remove { name }) => {
            changed(output, &slow.remove_role(&name).await?, &format!("removed role {name}"))
        }
        Command::Grant(flags) => {
            let grants = role_grants(&flags, keyspace)?;
            let text = format!("granted {} to role {}", grants_text(&grants), flags.role);
            changed(output, &slow.grant(&flags.role, grants).await?, &text)
        }
        Command::Revoke(flags) => {
            let grants = role_grants(&flags, keyspace)?;
            let text = format!("revoked {} from role {}", grants_text(&grants), flags.role);
            changed(output, &slow.revoke(&flags.role, grants).await?, &text)
        }
        Command::Token(Token::Create(flags)) => create_token(&slow, output, flags, keyspace).await,
        Command::Token(Token::List) => print::tokens(output, &auth.describe().await?),
        Command::Token(Token::Revoke { id }) => changed(output, &slow.revoke_token(&id).await?, "revoked the token"),
        Command::RevokeCert { file } => {
            changed(output, &revoke_certificate(&slow, &file).await?, "revoked the certificate")
        }
    }?;
    Ok(ExitCode::SUCCESS)
}

pub async fn quota(globals: &Globals, output: &Output, command: Quota) -> anyhow::Result<ExitCode> {
    let done = |limit: u64| if limit == 0 { "removed" } else { "set" };
    match command {
        Quota::List => print::quotas(output, &client(globals, TIMEOUT_DEFAULT)?.auth().describe().await?),
        Quota::Set(SetQuota::Keyspace { name, bytes_max }) => {
            let reply = client(globals, TIMEOUT_LONG)?.auth().set_keyspace_quota(&name, bytes_max).await?;
            changed(output, &reply, &format!("{} the quota of keyspace {name}", done(bytes_max)))
        }
        Quota::Set(SetQuota::User { name, requests_per_second }) => {
            let reply = client(globals, TIMEOUT_LONG)?.auth().set_request_quota(&name, requests_per_second).await?;
            changed(output, &reply, &format!("{} the quota of user {name}", done(requests_per_second)))
        }
    }?;
    Ok(ExitCode::SUCCESS)
}

async fn change_user(auth: &Auth, output: &Output, command: User) -> anyhow::Result<()> {
    let (reply, text) = match command {
        User::Add { name, roles, new_password_file } => {
            let password = new_password_file.as_deref().map(new_password).transpose()?;
            let roles: Vec<&str> = roles.iter().map(String::as_str).collect();
            (auth.add_user(&name, &roles, password.as_deref()).await?, format!("added user {name}"))
        }
        User::Remove { name } => (auth.remove_user(&name).await?, format!("removed user {name}")),
        User::Password { name, remove: true, .. } => {
            (auth.set_password(&name, None).await?, format!("removed the password of {name}"))
        }
        User::Password { name, new_password_file, .. } => {
            let password = new_password(&new_password_file)?;
            (auth.set_password(&name, Some(&password)).await?, format!("set the password of {name}"))
        }
        User::Assign { name, role } => (auth.assign_role(&name, &role).await?, format!("{name} has role {role}")),
        User::Unassign { name, role } => {
            (auth.unassign_role(&name, &role).await?, format!("{name} no longer has role {role}"))
        }
        User::List => unreachable!("handled by the caller"),
    };
    changed(output, &reply, &text)
}

async fn can_i(auth: &Auth, output: &Output, flags: CanI, keyspace: Option<&str>) -> anyhow::Result<ExitCode> {
    let asked = grants(&[flags.action], keyspace, flags.prefix.as_ref())?;
    let is_allowed = auth.can_i(flags.as_user.as_deref(), asked[0].clone()).await?;
    if output.format == OutputFormat::Json {
        output.json(&json!({ "allowed": is_allowed, "grant": print::grant_json(&asked[0]) }))?;
    } else {
        output.line(if is_allowed { "yes" } else { "no" })?;
        if !output.quiet {
            print_stderr(&grants_text(&asked));
        }
    }
    Ok(if is_allowed { ExitCode::SUCCESS } else { ExitCode::from(DENIED) })
}

async fn create_token(auth: &Auth, output: &Output, flags: CreateToken, keyspace: Option<&str>) -> anyhow::Result<()> {
    let actions = match (&flags.actions[..], keyspace) {
        ([], Some(_)) => &[Action::Read, Action::Write],
        (actions, _) => actions,
    };
    let scope = grants(actions, keyspace, flags.prefix.as_ref())?;
    let caller = auth.who_am_i().await?;
    let token = auth.create_token(flags.for_user.as_deref(), flags.ttl, scope).await?;
    if caller.expires_ms == Some(token.description.expires_ms) {
        let expires = time_text(token.description.expires_ms);
        let method = escaped(caller.method.as_bytes());
        print_stderr(&format!("warning: the token ends before --ttl, at {expires}, with the {method} that created it"));
    }
    if output.format == OutputFormat::Json {
        let mut document = print::token_json(&token.description);
        document["token"] = json!(token.secret);
        return output.json(&document);
    }
    output.line(&escaped(token.secret.as_bytes()))?;
    if !output.quiet {
        let token = token.description;
        let scope = print::scope_text(&token.scope);
        let expires = time_text(token.expires_ms);
        print_stderr(&format!("token {} · user {} · {scope} · expires {expires}", token.id, token.user));
    }
    Ok(())
}

async fn revoke_certificate(auth: &Auth, file: &Path) -> anyhow::Result<ChangeAuthReply> {
    let pem = first_certificate(file)?;
    let certificate = pem.parse_x509()?;
    if certificate.is_ca() {
        let text =
            format!("{} is a CA: give a client's certificate, or take the CA out of tls.ca_file", file.display());
        return Err(Usage(text).into());
    }
    let expires_ms = unix_ms(certificate.validity().not_after.to_datetime());
    Ok(auth.revoke_certificate(Sha256::digest(&certificate.tbs_certificate).into(), expires_ms).await?)
}

fn role_grants(flags: &Grants, keyspace: Option<&str>) -> Result<Vec<Grant>, Usage> {
    // Such grants have no other scope, so leaving it out widens nothing.
    let is_cluster_only = flags.actions.iter().all(|action| permission(*action).is_cluster_only());
    let is_on_cluster = flags.cluster || keyspace.is_none() && is_cluster_only;
    if is_on_cluster == keyspace.is_some() {
        return Err(Usage("a grant is on one keyspace or on the cluster: give either -k KEYSPACE or --cluster".into()));
    }
    grants(&flags.actions, keyspace, flags.prefix.as_ref())
}

fn grants(actions: &[Action], keyspace: Option<&str>, prefix: Option<&OsString>) -> Result<Vec<Grant>, Usage> {
    let problem = match (keyspace, prefix) {
        (Some(""), _) => "-k is empty: name a keyspace",
        (Some(_), _) if actions.contains(&Action::Monitor) => "monitor applies to the whole cluster: leave out -k",
        (Some(_), _) if actions.contains(&Action::Backup) => "backup applies to the whole cluster: leave out -k",
        (None, Some(_)) => "--prefix is within one keyspace: also give -k KEYSPACE",
        (_, Some(prefix)) if prefix.is_empty() => "--prefix is empty: leave it out if you mean the whole keyspace",
        (_, Some(_)) if actions.contains(&Action::Admin) => "admin does not apply to a prefix: write read,write",
        _ => {
            let prefix = prefix.map_or(&[][..], |prefix| prefix.as_bytes());
            let grant = |action: &Action| permission(*action).on(keyspace.unwrap_or_default(), prefix.to_vec());
            return Ok(actions.iter().map(grant).collect());
        }
    };
    Err(Usage(problem.to_owned()))
}

fn permission(action: Action) -> Permission {
    match action {
        Action::Read => Permission::Read,
        Action::Write => Permission::Write,
        Action::Admin => Permission::Admin,
        Action::Monitor => Permission::Monitor,
        Action::Backup => Permission::Backup,
    }
}
