//! Restores the users, roles and tokens of a backup, and names those that are left out.
//!
//! **Invariant.** Unless a flag asks for it, a restore neither leaves protected data open nor undoes a removal.

use super::choice::Request;
use crate::{
    commands::{
        auth::{
            stored_rule::{enables_access_control, user_name},
            stored_token::StoredToken,
        },
        backup::{Cluster, manifest::Manifest},
    },
    exit::{Usage, print_stderr},
    output::escaped,
};
use anyhow::Context as _;
use kvorum_api::proto::{self, TokenDescription};
use std::collections::BTreeSet;

/// Tokens or users that one warning names.
const NAMES_SHOWN: usize = 20;

#[derive(Default)]
pub struct AccessReport {
    pub users: u32,
    pub roles: u32,
    /// How many of the backup's unexpired tokens the cluster has now; 0 if the rules were not restored.
    pub tokens: u32,
    pub tokens_left_out: Vec<TokenDescription>,
}

/// Refuses, before any row is loaded, a restore that would open the backup's data to every client.
pub fn check(request: Request<'_>, manifest: &Manifest, catalog: &proto::BackupCatalog) -> Result<(), Usage> {
    let flags = &request.args.access;
    if flags.with_users && !has_rules(request, manifest) {
        return Err(Usage("--with-users needs a backup and a restore of all keyspaces: leave out -k".to_owned()));
    }
    let was_on = manifest.access.iter().any(|row| enables_access_control(&row.0));
    let is_on = catalog.access.iter().any(|row| enables_access_control(row));
    if was_on && !is_on && !flags.without_access_control {
        let problem = "access control was on in the backup and is off here, so every client could read the data: run \
                       `kvctl auth enable` first, or pass --without-access-control";
        return Err(Usage(problem.to_owned()));
    }
    Ok(())
}

/// Whether the restore is of a whole cluster, and so concerns its users.
fn has_rules(request: Request<'_>, manifest: &Manifest) -> bool {
    request.only.is_none() && request.args.name.is_none() && manifest.only.is_none()
}

/// What the cluster that was backed up lacks has been removed or revoked since. So it gets nothing back without
/// `--with-users`, and even then no token of a user that it still has.
pub async fn restore(
    cluster: &Cluster,
    request: Request<'_>,
    manifest: &Manifest,
    is_other_cluster: bool,
) -> anyhow::Result<AccessReport> {
    let mut report = AccessReport::default();
    if !has_rules(request, manifest) || manifest.access.is_empty() {
        return Ok(report);
    }
    let adds_rules = is_other_cluster || request.args.access.with_users;
    if adds_rules {
        let reply = add_rules(cluster, manifest, is_other_cluster).await?;
        report.users = reply.users;
        report.roles = reply.roles;
    }
    let catalog = cluster.backups.catalog().await?;
    let present: BTreeSet<String> = catalog.access.iter().filter_map(|row| token_of(row)).map(|it| it.id).collect();
    for token in manifest.access.iter().filter_map(|row| token_of(&row.0)) {
        if token.expires_ms <= catalog.time_ms {
            continue;
        }
        if !present.contains(&token.id) {
            report.tokens_left_out.push(token);
        } else if adds_rules {
            report.tokens += 1;
        }
    }
    if !adds_rules {
        warn_of_users(manifest, &catalog);
    }
    warn_of_tokens(&report.tokens_left_out, is_other_cluster);
    Ok(report)
}

async fn add_rules(
    cluster: &Cluster,
    manifest: &Manifest,
    is_other_cluster: bool,
) -> anyhow::Result<proto::RestoreAccessReply> {
    let request = proto::RestoreAccessRequest { access: manifest.access.iter().map(|row| row.0.clone()).collect() };
    let reply = if is_other_cluster {
        cluster.backups.restore_access_with_tokens(request).await
    } else {
        cluster.backups.restore_access(request).await
    };
    let reply = reply.context("cannot restore the users and roles")?;
    for kept in &reply.kept {
        print_stderr(&format!("warning: the cluster has another {kept} than the backup, and keeps it"));
    }
    Ok(reply)
}

fn token_of(row: &[u8]) -> Option<TokenDescription> {
    Some(StoredToken::of(row)?.description)
}

fn warn_of_users(manifest: &Manifest, catalog: &proto::BackupCatalog) {
    let present: BTreeSet<String> = catalog.access.iter().filter_map(|row| user_name(row)).collect();
    let users = manifest.access.iter().filter_map(|row| user_name(&row.0));
    let names: Vec<String> = users.filter(|user| !present.contains(user)).map(|it| escaped(it.as_bytes())).collect();
    if !names.is_empty() {
        print_stderr(&format!(
            "warning: these users are not restored, because this cluster made the backup and has removed them: {}. \
             Add them with `kvctl auth user add`, or restore with --with-users",
            listed(names, "")
        ));
    }
}

fn warn_of_tokens(left_out: &[TokenDescription], is_other_cluster: bool) {
    if left_out.is_empty() {
        return;
    }
    let mut names = Vec::new();
    for token in left_out {
        names.push(format!("{} of user {}", escaped(token.id.as_bytes()), escaped(token.user.as_bytes())));
    }
    let cause = if is_other_cluster {
        "the cluster has its own users of those names, or has revoked the certificates that created them"
    } else {
        "this cluster made the backup, and they may have been revoked"
    };
    print_stderr(&format!(
        "warning: these tokens are not restored, because {cause}: {}. Replace them with `kvctl auth token create`",
        listed(names, ", which -o json lists")
    ));
}

/// The first names, and the number of the others with `hint` after it.
fn listed(mut names: Vec<String>, hint: &str) -> String {
    if names.len() > NAMES_SHOWN {
        let more = names.len() - NAMES_SHOWN;
        names.truncate(NAMES_SHOWN);
        names.push(format!("{more} more{hint}"));
    }
    names.join(", ")
}
