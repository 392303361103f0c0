//! Checks that the names of a restore are free, and gives them to the loaded keyspaces.
//!
//! **Invariant.** The only keyspace that a restore drops is a cluster's first `default`, while it has no key, and only
//! where that drop can be undone.

use crate::{commands::backup::Cluster, exit::Conflict};
use anyhow::Context as _;
use kvorum_api::proto::BackupKeyspace;
use kvorum_client::ReadLevel;
use std::collections::BTreeMap;

/// The keyspace that every cluster starts with.
const INITIAL_NAME: &str = "default";
const INITIAL_ID: u32 = 1;

/// Each new name, with the id of the keyspace that this restore has for it, if any.
pub type Names<'a> = BTreeMap<&'a str, Option<u32>>;

/// Fails if another keyspace has one of the names. Returns whether the empty `default` must make way.
pub async fn check(cluster: &Cluster, existing: &[BackupKeyspace], names: &Names<'_>) -> anyhow::Result<bool> {
    let mut has_unused_default = false;
    let mut taken = Vec::new();
    for keyspace in existing {
        if names.get(keyspace.name.as_str()).is_none_or(|own| *own == Some(keyspace.id)) {
            continue;
        }
        if is_unused_default(cluster, keyspace).await? {
            has_unused_default = true;
        } else {
            taken.push(keyspace.name.as_str());
        }
    }
    let Some(first) = taken.first() else { return Ok(has_unused_default) };
    Err(Conflict(format!(
        "the cluster has the keyspace {} already, and a restore never replaces one: restore it beside that with `-k \
         {first} --as NAME`, or first run `kvctl keyspace drop {first}`",
        taken.join(" and the keyspace ")
    ))
    .into())
}

async fn is_unused_default(cluster: &Cluster, keyspace: &BackupKeyspace) -> anyhow::Result<bool> {
    if keyspace.id != INITIAL_ID || keyspace.name != INITIAL_NAME {
        return Ok(false);
    }
    let drops = cluster.client.admin().drops().await?;
    if !drops.is_enabled || drops.protected.contains(&keyspace.name) {
        return Ok(false);
    }
    let default = cluster.client.keyspace(INITIAL_NAME);
    let mut keys = default.scan().full_scan().keys_only().limit(1).level(ReadLevel::Linearizable).await?;
    Ok(keys.next().await?.is_none())
}

/// Names the keyspaces. Safe to repeat.
pub async fn give(cluster: &Cluster, names: &Names<'_>) -> anyhow::Result<()> {
    let catalog = cluster.backups.catalog().await?;
    if check(cluster, &catalog.keyspaces, names).await? {
        let dropped = cluster.client.admin().drop_keyspace(INITIAL_NAME).await;
        dropped.context("cannot drop the empty keyspace default")?;
    }
    for (name, id) in names {
        let Some(id) = id else { continue };
        let named = cluster.backups.finish_restore(*id, (*name).to_owned()).await;
        named.with_context(|| format!("cannot name the restored keyspace {name}"))?;
    }
    Ok(())
}
