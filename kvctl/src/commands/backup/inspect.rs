//! `kvctl backup list` and `verify`.

use super::{
    destination::{Damage, Destination},
    inventory::{Inventory, State},
    manifest::{Manifest, Window},
    progress::Progress,
    replay, time_text,
};
use crate::{
    args::{OutputFormat, parse},
    exit::{self, NotFound, print_stderr},
    output::{Output, escaped, table::table},
};
use futures::{StreamExt as _, stream};
use indicatif::HumanCount;
use serde_json::{Value, json};
use std::{collections::BTreeSet, process::ExitCode};

const NAMES_SHOWN_MAX: usize = 4;
const FILES_AT_ONCE: usize = 4;

pub fn window_text(window: Window) -> String {
    let (from, to) = window;
    if from == to { time_text(to) } else { format!("{} to {}", time_text(from), time_text(to)) }
}

pub fn keyspace_names(manifest: &Manifest) -> String {
    let existing = manifest.keyspaces.iter().filter(|keyspace| keyspace.dropped_ms.is_none());
    let names: Vec<String> = existing.map(|keyspace| escaped(keyspace.name.as_bytes())).collect();
    match names.len() {
        1..=NAMES_SHOWN_MAX => names.join(", "),
        count => format!("{count} keyspaces"),
    }
}

pub fn backup_json(manifest: &Manifest) -> Value {
    let times = |windows: Vec<Window>| -> Vec<Value> {
        windows.into_iter().map(|(from, to)| json!({ "from": time_text(from), "to": time_text(to) })).collect()
    };
    let keyspaces = manifest.keyspaces.iter();
    let keyspaces = keyspaces
        .map(|it| json!({ "name": it.name, "dropped": it.dropped_ms.is_some(), "times": times(it.windows()) }));
    json!({
        "id": manifest.id,
        "state": "finished",
        "parent": manifest.parent,
        "continuous": manifest.is_continuous,
        "cluster": manifest.cluster,
        "first_of_cluster": manifest.lineage,
        "whole_cluster": manifest.only.is_none(),
        "times": times(manifest.windows(None)),
        "keyspaces": keyspaces.collect::<Vec<_>>(),
        "collections": manifest.has_collections(),
        "files": manifest.files().count(),
        "rows": manifest.files().map(|file| file.rows).sum::<u64>(),
        "bytes": manifest.files().map(|file| file.bytes).sum::<u64>(),
    })
}

pub async fn list(destination: &Destination, output: &Output) -> anyhow::Result<ExitCode> {
    let inventory = Inventory::read(destination).await?;
    if output.format == OutputFormat::Json {
        let backups = inventory.0.iter().map(|(id, state)| match state {
            State::Finished(manifest) => backup_json(manifest),
            State::Unfinished => json!({ "id": id, "state": "unfinished" }),
            State::Damaged(damage) => json!({ "id": id, "state": "damaged", "problem": damage.to_string() }),
        });
        output.json(&json!({ "backups": backups.collect::<Vec<_>>() }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let rows = inventory.0.iter().map(|(id, state)| {
        let without_manifest = |state: &str| [id, state, "-", "-", "-", "-"].map(str::to_owned);
        let manifest = match state {
            State::Finished(manifest) => manifest,
            State::Unfinished => return without_manifest("unfinished"),
            State::Damaged(_) => return without_manifest("damaged"),
        };
        let mut times: Vec<String> = manifest.windows(None).into_iter().map(window_text).collect();
        for keyspace in manifest.keyspaces.iter().filter(|keyspace| keyspace.dropped_ms.is_some()) {
            let name = escaped(keyspace.name.as_bytes());
            times.extend(keyspace.windows().pop().map(|last| format!("{} (dropped: {name})", window_text(last))));
        }
        [
            id.clone(),
            if inventory.finished().next_back().is_some_and(|newest| newest.lineage != manifest.lineage) {
                format!("{}, of an earlier cluster", manifest.kind())
            } else {
                manifest.kind().to_owned()
            },
            keyspace_names(manifest),
            HumanCount(manifest.files().map(|file| file.rows).sum()).to_string(),
            parse::bytes(manifest.files().map(|file| file.bytes).sum()),
            times.join("\n"),
        ]
    });
    if inventory.0.is_empty() {
        output.line("no backups")?;
    } else {
        output.line(&table(["backup", "kind", "keyspaces", "rows", "size", "restores to"], rows))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Replays the shards that have collections up to the chain's last moment, and returns what is wrong with them.
async fn check_collections(destination: &Destination, chain: &[&Manifest]) -> anyhow::Result<Vec<String>> {
    let mut problems = Vec::new();
    for keyspace in &chain[0].keyspaces {
        let Some(time_ms) = keyspace.newest_ms() else { continue };
        for shard in keyspace.files_in(chain) {
            if shard.files.iter().any(|file| file.has_collections)
                && let Err(error) = replay::read(destination, &shard, time_ms, |_| async { Ok(()) }).await
            {
                problems.push(error.downcast::<Damage>()?.to_string());
            }
        }
    }
    Ok(problems)
}

pub async fn verify(destination: &Destination, output: &Output, id: Option<&str>) -> anyhow::Result<ExitCode> {
    let inventory = Inventory::read(destination).await?;
    let mut problems = BTreeSet::new();
    let manifests: Vec<&Manifest> = match id {
        Some(id) => inventory.chain(destination, inventory.get(destination, id)?)?,
        None => inventory.finished().collect(),
    };
    if id.is_none() {
        for head in inventory.heads() {
            problems.extend(inventory.chain(destination, head).err().map(|damage| damage.to_string()));
        }
        for state in inventory.0.values() {
            if let State::Damaged(damage) = state {
                problems.insert(damage.to_string());
            }
        }
    }
    if manifests.is_empty() && problems.is_empty() {
        return Err(NotFound(format!("{} has no finished backup", destination.name)).into());
    }
    let progress = Progress::new(output, "checked", None);
    let files = || manifests.iter().flat_map(|it| it.files());
    let check = |file| async move { (file, destination.get_records(file).await.map(drop)) };
    let mut checks = stream::iter(files()).map(check).buffer_unordered(FILES_AT_ONCE);
    while let Some((file, checked)) = checks.next().await {
        match checked {
            Ok(()) => progress.add(file.rows, file.bytes as usize).await,
            Err(error) => drop(problems.insert(error.downcast::<Damage>()?.to_string())),
        }
    }
    if problems.is_empty() {
        let heads = if id.is_some() { manifests[..1].to_vec() } else { inventory.heads() };
        for head in heads {
            problems.extend(Box::pin(check_collections(destination, &inventory.chain(destination, head)?)).await?);
        }
    }
    progress.hide();
    let backups = manifests.len();
    let files = files().count();
    match output.format {
        OutputFormat::Json => output.json(&json!({ "backups": backups, "files": files, "problems": problems }))?,
        _ if problems.is_empty() => output.line(&format!("ok: {backups} backups, {files} data files"))?,
        _ => {}
    }
    if problems.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    for problem in &problems {
        print_stderr(&format!("error: {problem}"));
    }
    print_stderr("hint: put a good copy of each file back, or make a full backup with `kvctl backup create`");
    Ok(exit::LOCAL.into())
}
