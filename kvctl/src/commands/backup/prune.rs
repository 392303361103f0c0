//! `kvctl backup prune`: deletes the backups that are older than a period and that no newer one builds on.
//!
//! **Invariant.** Newer backups are deleted first, so an interruption leaves no backup without its parent. Nothing
//! is deleted in favour of a backup that cannot be restored.

use super::{
    Cluster,
    check::{self, Purpose},
    destination::{Damage, Destination},
    inventory::{Inventory, State, time_of_id},
    lock::{locked, store_time_ms},
    manifest::{Manifest, finished_path, unfinished_path},
};
use crate::{
    args::{Globals, OutputFormat, PruneBackups},
    contexts::Contexts,
    exit::{self, print_stderr},
    output::Output,
};
use bytes::Bytes;
use object_store::path::Path;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    process::ExitCode,
    time::Duration,
};

/// Another clock's reading may be this old, and coarse, without holding back a deletion.
const CLOCK_LAG_MS_MAX: u64 = 60_000;

/// Pruning needs no cluster, so it waits only this long for one.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(3);

/// What to keep.
pub struct Retention<'a> {
    pub keep: Duration,
    /// The cluster's time, if the caller has read it.
    pub cluster_ms: Option<u64>,
    /// The backup that the caller has just made, or is still writing. It stays, with all later ones.
    pub current: Option<&'a str>,
}

/// What `prune` deletes, and what it does not.
#[derive(Default)]
pub struct Plan {
    /// Newest first.
    pub deleted: Vec<String>,
    /// By id, the newest backups that cannot be restored. The older backups of their clusters and keyspaces are kept.
    pub damaged: BTreeMap<String, Damage>,
}

pub async fn command(
    globals: &Globals,
    destination: &Destination,
    output: &Output,
    args: &PruneBackups,
) -> anyhow::Result<ExitCode> {
    let cluster_ms = Box::pin(cluster_time_ms(globals)).await.unwrap_or_else(|error| {
        print_stderr(&format!("warning: the cluster is not asked for its time: {error:#}"));
        None
    });
    let retention = Retention { keep: args.keep, cluster_ms, current: None };
    let pruned = if args.dry_run {
        Box::pin(plan(destination, output, retention)).await?
    } else {
        locked(destination, output, Box::pin(prune(destination, output, retention))).await?
    };
    let ids = &pruned.deleted;
    match output.format {
        OutputFormat::Json => output.json(&json!({ "deleted": ids, "dry_run": args.dry_run }))?,
        _ if ids.is_empty() && pruned.damaged.is_empty() => output.line("nothing to delete")?,
        _ => {
            let verb = if args.dry_run { "would delete" } else { "deleted" };
            for id in ids {
                output.line(&format!("{verb} backup {id}"))?;
            }
        }
    }
    for (id, damage) in &pruned.damaged {
        print_stderr(&format!("error: {}", kept_text(id, damage)));
    }
    Ok(if pruned.damaged.is_empty() { ExitCode::SUCCESS } else { exit::LOCAL.into() })
}

pub fn kept_text(id: &str, damage: &Damage) -> String {
    let fix = "put a good copy of the file back, or make a full backup with `kvctl backup create`";
    format!("the backups before {id} are kept, because {damage}: {fix}")
}

/// The cluster's time, if a node responds. Fails if its credentials cannot be read.
async fn cluster_time_ms(globals: &Globals) -> anyhow::Result<Option<u64>> {
    let contexts = Contexts::load()?;
    let Some(source) = &globals.source else { return Ok(None) };
    let context = source.choose(&contexts)?;
    let cluster = Cluster::connect(context.endpoints, context.credentials.load()?, CLUSTER_TIMEOUT, CLUSTER_TIMEOUT)?;
    match tokio::time::timeout(CLUSTER_TIMEOUT, cluster.client.stamp()).await {
        Ok(Ok(stamp)) => Ok(Some(stamp.ms())),
        _ => Ok(None),
    }
}

/// The caller holds the lock.
pub async fn prune(destination: &Destination, output: &Output, retention: Retention<'_>) -> anyhow::Result<Plan> {
    let plan = plan(destination, output, retention).await?;
    for id in &plan.deleted {
        // Without the marker an interrupted deletion would look like damage. A full destination may refuse it.
        drop(destination.put_stored(&unfinished_path(id), Bytes::new()).await);
        destination.delete(vec![finished_path(id).into()]).await?;
        let marker = Path::from(unfinished_path(id));
        let files = destination.files_in(id).await?.into_iter().map(|file| file.location);
        destination.delete(files.filter(|file| *file != marker).collect()).await?;
        destination.delete(vec![marker]).await?;
        if let Some(directory) = &destination.directory {
            // It may hold the temporary file of a killed backup, which the store does not list.
            drop(std::fs::remove_dir_all(directory.join(id)));
        }
    }
    Ok(plan)
}

/// A backup must be old by every clock at hand: this machine's, the cluster's, and an object store's.
async fn plan(destination: &Destination, output: &Output, retention: Retention<'_>) -> anyhow::Result<Plan> {
    let inventory = Inventory::read(destination).await?;
    let mut now_ms = chrono::Utc::now().timestamp_millis().unsigned_abs();
    for other_ms in [retention.cluster_ms, store_time_ms(destination).await].into_iter().flatten() {
        now_ms = now_ms.min(other_ms.saturating_add(CLOCK_LAG_MS_MAX));
    }
    let keep_from_ms = now_ms.saturating_sub(retention.keep.as_millis() as u64);
    let mut plan = Plan { deleted: unneeded(&inventory, keep_from_ms, retention.current), ..Plan::default() };
    for newest in newest_backups(&inventory) {
        let is_replaced = |id: &String| match inventory.0.get(id) {
            Some(State::Finished(older)) => older.lineage == newest.lineage && older.only == newest.only,
            _ => false,
        };
        if !plan.deleted.iter().any(is_replaced) {
            continue;
        }
        if let Err(error) = check::chain(destination, output, &inventory, newest, Purpose::DeleteOthers).await {
            plan.damaged.insert(newest.id.clone(), error.downcast::<Damage>()?);
            plan.deleted.retain(|id| !is_replaced(id));
        }
    }
    Ok(plan)
}

/// The newest backup of each cluster, and of each keyspace that is backed up alone. If it has no moment of all its
/// keyspaces, as after the loss of a shard, also the newest that has one.
fn newest_backups(inventory: &Inventory) -> Vec<&Manifest> {
    let mut newest = Vec::new();
    let mut seen = BTreeSet::new();
    let mut restorable = BTreeSet::new();
    for manifest in inventory.finished().rev() {
        let group = (&manifest.lineage, &manifest.only);
        let is_first_restorable = !restorable.contains(&group) && !manifest.windows(None).is_empty();
        if is_first_restorable {
            restorable.insert(group);
        }
        if seen.insert(group) || is_first_restorable {
            newest.push(manifest);
        }
    }
    newest
}

/// Newest first.
fn unneeded(inventory: &Inventory, keep_from_ms: u64, current: Option<&str>) -> Vec<String> {
    let newest: BTreeSet<&String> = newest_backups(inventory).into_iter().map(|manifest| &manifest.id).collect();
    let mut wanted = Vec::new();
    let mut needed = BTreeSet::new();
    for (id, state) in &inventory.0 {
        let is_recent = time_of_id(id).is_some_and(|began_ms| began_ms >= keep_from_ms);
        let is_kept = match state {
            State::Finished(manifest) => {
                let ends_ms = manifest.keyspaces.iter().filter_map(|keyspace| keyspace.newest_ms()).max();
                is_recent || ends_ms >= Some(keep_from_ms) || newest.contains(id)
            }
            // Only the last can be continued.
            State::Unfinished => inventory.0.keys().next_back() == Some(id),
            State::Damaged(_) => is_recent || newest.iter().all(|newest| *newest < id),
        };
        if is_kept || current.is_some_and(|current| id.as_str() >= current) {
            wanted.push(id);
        }
    }
    // An interrupted backup builds on the newest finished one, which is kept.
    while let Some(id) = wanted.pop() {
        if let (true, Some(State::Finished(manifest))) = (needed.insert(id), inventory.0.get(id)) {
            wanted.extend(&manifest.parent);
        }
    }
    // What a damaged manifest builds on is unknown, so everything before a needed one stays.
    let is_damaged = |id: &&String| matches!(inventory.0.get(*id), Some(State::Damaged(_)));
    let damaged = needed.iter().copied().rfind(is_damaged);
    inventory.0.keys().rev().filter(|id| !needed.contains(id) && damaged.is_none_or(|it| *id > it)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::backup::{
        inventory::new_id,
        manifest::{KeyspaceBackup, ShardBackup},
    };

    #[test]
    fn newest_and_recent_backups_stay_with_their_parents() {
        let ids: Vec<String> = (1..=7).map(|second| new_id(second * 1_000)).collect();
        let finished = |parent: Option<usize>, only: Option<&str>| {
            let parent = parent.map(|at| ids[at].clone());
            let only = only.map(str::to_owned);
            State::Finished(Manifest { parent, only, ..Manifest::default() })
        };
        let states = [
            finished(None, Some("orders")),
            finished(None, None),
            finished(Some(1), None),
            State::Unfinished,
            finished(None, None),
            finished(Some(4), None),
            State::Unfinished,
        ];
        let mut inventory = Inventory(ids.iter().cloned().zip(states).collect());
        for (id, state) in &mut inventory.0 {
            if let State::Finished(manifest) = state {
                manifest.id.clone_from(id);
            }
        }
        assert_eq!(unneeded(&inventory, 3_000, None), [&*ids[3]]);
        assert_eq!(unneeded(&inventory, 9_000, None), [&*ids[3], &*ids[2], &*ids[1]]);
        assert_eq!(unneeded(&inventory, 9_000, Some(&ids[3])), [&*ids[2], &*ids[1]]);
        inventory.0.insert(ids[4].clone(), State::Damaged(Damage { file: String::new(), problem: String::new() }));
        assert!(unneeded(&inventory, 9_000, None).is_empty());
    }

    #[test]
    fn backup_without_a_moment_replaces_none() {
        let backups = [[(1, 1), (1, 1)], [(2, 2), (2, 2)], [(3, 3), (4, 4)]].map(|windows| {
            let shards = windows.map(|window| ShardBackup { windows: vec![window], ..ShardBackup::default() });
            let keyspaces = vec![KeyspaceBackup { shards: shards.into(), ..KeyspaceBackup::default() }];
            let id = new_id(windows[0].0);
            (id.clone(), State::Finished(Manifest { id, keyspaces, ..Manifest::default() }))
        });
        let oldest = backups[0].0.clone();
        assert_eq!(unneeded(&Inventory(backups.into()), 9_000, None), [oldest]);
    }
}
