//! Checks that the names of a restore are free, and gives them to the loaded keyspaces.
//!
//! **Invariant.** A restore drops only keyspaces of the cluster's first start that have no key, and only where that
//! drop can be undone.

use crate::{commands::backup::Cluster, exit::Conflict};
use anyhow::Context as _;
use kvorum_api::proto::BackupKeyspace;
use kvorum_client::ReadLevel;
use std::collections::BTreeMap;

/// The first of the keyspaces that a cluster starts with. They are created at one time.
const INITIAL_ID: u32 = 1;

/// Each new name, with the id of the keyspace that this restore has for it, if any.
pub type Names<'a> = BTreeMap<&'a str, Option<u32>>;

/// Fails if another keyspace has one of the names. Returns the unused ones that must make way, oldest first.
pub async fn check<'a>(
    cluster: &Cluster,
    existing: &'a [BackupKeyspace],
    names: &Names<'_>,
) -> anyhow::Result<Vec<&'a BackupKeyspace>> {
    let first_start_ms = existing.iter().find(|keyspace| keyspace.id == INITIAL_ID).map(|it| it.created_ms);
    let mut unused = Vec::new();
    let mut taken = Vec::new();
    for keyspace in existing {
        if names.get(keyspace.name.as_str()).is_none_or(|own| *own == Some(keyspace.id)) {
            continue;
        }
        if Some(keyspace.created_ms) == first_start_ms && can_make_way(cluster, keyspace).await? {
            unused.push(keyspace);
        } else {
            taken.push(keyspace.name.as_str());
        }
    }
    unused.sort_by_key(|keyspace| keyspace.id);
    let Some(first) = taken.first() else { return Ok(unused) };
    Err(Conflict(format!(
        "the cluster has the keyspace {} already, and a restore never replaces one: restore it beside that with `-k \
         {first} --as NAME`, or first run `kvctl keyspace drop {first}`",
        taken.join(" and the keyspace ")
    ))
    .into())
}

async fn can_make_way(cluster: &Cluster, keyspace: &BackupKeyspace) -> anyhow::Result<bool> {
    let drops = cluster.client.admin().drops().await?;
    if drops.protected.contains(&keyspace.name) {
        return Ok(false);
    }
    let spec = keyspace.settings.as_ref().and_then(|settings| settings.spec.as_ref());
    let level = if spec.is_some_and(|spec| spec.mode == "ap") { ReadLevel::All } else { ReadLevel::Linearizable };
    let handle = cluster.client.keyspace(&keyspace.name);
    let mut keys = handle.scan().per_shard().full_scan().keys_only().limit(1).level(level).await?;
    Ok(keys.next().await?.is_none())
}

/// Names the keyspaces. Safe to repeat.
pub async fn give(cluster: &Cluster, names: &Names<'_>) -> anyhow::Result<()> {
    let catalog = cluster.backups.catalog().await?;
    // The first goes last, since it identifies the others.
    for keyspace in check(cluster, &catalog.keyspaces, names).await?.into_iter().rev() {
        let dropped = cluster.client.admin().drop_keyspace(&keyspace.name).await;
        dropped.with_context(|| format!("cannot drop the empty keyspace {}", keyspace.name))?;
    }
    for (name, id) in names {
        let Some(id) = id else { continue };
        let named = cluster.backups.finish_restore(*id, (*name).to_owned()).await;
        named.with_context(|| format!("cannot name the restored keyspace {name}"))?;
    }
    Ok(())
}
