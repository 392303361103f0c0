//! `kvctl backup prune`: deletes the backups that are older than a period and that no newer one builds on.
//!
//! **Invariant.** Newer backups are deleted first, so an interruption leaves no backup without its parent.

use super::{
    destination::Destination,
    inventory::{Inventory, State, time_of_id},
    lock::{locked, store_time_ms},
    manifest::{finished_path, unfinished_path},
};
use crate::{
    args::{Globals, OutputFormat, PruneBackups},
    output::Output,
};
use object_store::{ObjectStoreExt as _, path::Path};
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

pub async fn command(
    globals: &Globals,
    destination: &Destination,
    output: &Output,
    args: &PruneBackups,
) -> anyhow::Result<ExitCode> {
    let cluster_ms = Box::pin(cluster_time_ms(globals)).await;
    let work = Box::pin(prune(destination, args.keep, cluster_ms, args.dry_run));
    let ids = if args.dry_run { work.await? } else { locked(destination, output, work).await? };
    match output.format {
        OutputFormat::Json => output.json(&json!({ "deleted": ids, "dry_run": args.dry_run }))?,
        _ if ids.is_empty() => output.line("nothing to delete")?,
        _ => {
            let verb = if args.dry_run { "would delete" } else { "deleted" };
            ids.iter().try_for_each(|id| output.line(&format!("{verb} backup {id}")))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The cluster's time, if a node responds.
async fn cluster_time_ms(globals: &Globals) -> Option<u64> {
    let client = crate::client(globals, CLUSTER_TIMEOUT).ok()?;
    let stamp = tokio::time::timeout(CLUSTER_TIMEOUT, client.stamp()).await.ok()?.ok()?;
    Some(stamp.ms())
}

/// Returns the ids of what it deletes. The caller holds the lock. A backup must be old by every clock at hand: this
/// machine's, the cluster's if the caller has read it, and an object store's.
pub async fn prune(
    destination: &Destination,
    keep: Duration,
    cluster_ms: Option<u64>,
    is_dry_run: bool,
) -> anyhow::Result<Vec<String>> {
    let inventory = Inventory::read(destination).await?;
    let mut now_ms = chrono::Utc::now().timestamp_millis().unsigned_abs();
    for other_ms in [cluster_ms, store_time_ms(destination).await].into_iter().flatten() {
        now_ms = now_ms.min(other_ms.saturating_add(CLOCK_LAG_MS_MAX));
    }
    let ids = unneeded(&inventory, now_ms.saturating_sub(keep.as_millis() as u64));
    for id in ids.iter().filter(|_| !is_dry_run) {
        let (marker, manifest) = (Path::from(unfinished_path(id)), Path::from(finished_path(id)));
        // Without the marker an interrupted deletion would look like damage. A full destination may refuse it.
        drop(destination.store.put(&marker, Vec::new().into()).await);
        destination.delete(vec![manifest]).await?;
        let files = destination.files_in(id).await?;
        destination.delete(files.into_iter().filter(|file| *file != marker).collect()).await?;
        destination.delete(vec![marker]).await?;
        if let Some(directory) = &destination.directory {
            // It may hold the temporary file of a killed backup, which the store does not list.
            drop(std::fs::remove_dir_all(directory.join(id)));
        }
    }
    Ok(ids)
}

/// Newest first.
fn unneeded(inventory: &Inventory, keep_from_ms: u64) -> Vec<String> {
    let newest: BTreeMap<_, _> = inventory.finished().map(|it| ((&it.lineage, &it.only), &it.id)).collect();
    let (mut wanted, mut needed) = (Vec::new(), BTreeSet::new());
    for (id, state) in &inventory.0 {
        let is_recent = time_of_id(id).is_some_and(|began_ms| began_ms >= keep_from_ms);
        let is_kept = match state {
            State::Finished(manifest) => {
                let ends_ms = manifest.keyspaces.iter().filter_map(|keyspace| keyspace.newest_ms()).max();
                let is_newest = newest.get(&(&manifest.lineage, &manifest.only)) == Some(&id);
                is_recent || ends_ms >= Some(keep_from_ms) || is_newest
            }
            // Only the last can be continued.
            State::Unfinished => inventory.0.keys().next_back() == Some(id),
            State::Damaged(_) => is_recent || newest.values().all(|newest| *newest < id),
        };
        wanted.extend(is_kept.then_some(id));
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
    use crate::commands::backup::{destination::Damage, inventory::new_id, manifest::Manifest};

    #[test]
    fn newest_and_recent_backups_stay_with_their_parents() {
        let ids: Vec<String> = (1..=7).map(|second| new_id(second * 1_000)).collect();
        let finished = |parent: Option<usize>, only: Option<&str>| {
            let (parent, only) = (parent.map(|at| ids[at].clone()), only.map(str::to_owned));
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
        assert_eq!(unneeded(&inventory, 3_000), [&*ids[3]]);
        assert_eq!(unneeded(&inventory, 9_000), [&*ids[3], &*ids[2], &*ids[1]]);
        inventory.0.insert(ids[4].clone(), State::Damaged(Damage { file: String::new(), problem: String::new() }));
        assert!(unneeded(&inventory, 9_000).is_empty());
    }
}
