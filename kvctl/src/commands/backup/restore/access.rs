//! Restores the users, roles and tokens of a backup, and names those that are left out.

use crate::{
    commands::{
        auth::stored_token::StoredToken,
        backup::{Cluster, manifest::Manifest},
    },
    exit::print_stderr,
    output::escaped,
};
use anyhow::Context as _;
use kvorum_api::proto::{self, TokenDescription};
use std::collections::BTreeSet;

/// Tokens that one warning names.
const TOKENS_SHOWN: usize = 20;

#[derive(Default)]
pub struct AccessReport {
    pub users: u32,
    pub roles: u32,
    /// How many of the backup's unexpired tokens the cluster has now.
    pub tokens: u32,
    pub tokens_left_out: Vec<TokenDescription>,
}

/// In the cluster that was backed up, a token that an existing user lacks has been revoked. So such tokens are restored
/// only into another cluster.
pub async fn restore(cluster: &Cluster, manifest: &Manifest, is_other_cluster: bool) -> anyhow::Result<AccessReport> {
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
    if reply.was_enabled && !reply.is_enabled {
        print_stderr("warning: access control was on in the backup and is off here: run `kvctl auth enable`");
    }
    let catalog = cluster.backups.catalog().await?;
    let present: BTreeSet<String> = catalog.access.iter().filter_map(|row| token_of(row)).map(|it| it.id).collect();
    let mut restored = AccessReport { users: reply.users, roles: reply.roles, ..AccessReport::default() };
    for token in manifest.access.iter().filter_map(|row| token_of(&row.0)) {
        if token.expires_ms <= catalog.time_ms {
            continue;
        }
        if present.contains(&token.id) {
            restored.tokens += 1;
        } else {
            restored.tokens_left_out.push(token);
        }
    }
    warn_of_tokens(&restored.tokens_left_out, is_other_cluster);
    Ok(restored)
}

fn token_of(row: &[u8]) -> Option<TokenDescription> {
    Some(StoredToken::of(row)?.description)
}

fn warn_of_tokens(left_out: &[TokenDescription], is_other_cluster: bool) {
    if left_out.is_empty() {
        return;
    }
    let mut names = Vec::new();
    for token in left_out.iter().take(TOKENS_SHOWN) {
        names.push(format!("{} of user {}", escaped(token.id.as_bytes()), escaped(token.user.as_bytes())));
    }
    if left_out.len() > TOKENS_SHOWN {
        names.push(format!("{} more, which -o json lists", left_out.len() - TOKENS_SHOWN));
    }
    let cause = if is_other_cluster {
        "the cluster has its own users of those names"
    } else {
        "their users exist, and they may have been revoked"
    };
    print_stderr(&format!(
        "warning: these tokens are not restored, because {cause}: {}. Replace them with `kvctl auth token create`",
        names.join(", ")
    ));
}
