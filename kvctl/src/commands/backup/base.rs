//! Decides what a new backup starts from: an interrupted one, the newest one, or nothing.

use super::{
    check::{self, KnownFiles, Purpose},
    destination::{Damage, Destination},
    inventory::{Inventory, State, new_id},
    lineage,
    manifest::{Manifest, unfinished_path},
    note,
    run::continued,
};
use crate::{
    args::CreateBackup,
    exit::{Usage, print_stderr},
    output::Output,
};
use kvorum_api::proto::BackupCatalog;
use std::fmt::Display;

/// The first manifest of a run, and the files that it builds on.
pub struct Base {
    pub manifest: Manifest,
    pub files: KnownFiles,
}

/// The backup to make.
pub struct Request<'a> {
    pub args: &'a CreateBackup,
    pub only: Option<&'a str>,
    pub may_build_on: bool,
}

pub fn is_full_due(args: &CreateBackup, manifest: &Manifest, now_ms: u64) -> bool {
    u128::from(now_ms.saturating_sub(manifest.full_ms)) >= args.full_every.as_millis()
}

pub async fn choose(
    destination: &Destination,
    output: &Output,
    request: Request<'_>,
    inventory: &Inventory,
    catalog: &BackupCatalog,
) -> anyhow::Result<Base> {
    let id = new_id(catalog.time_ms);
    let same = inventory.finished().rfind(|manifest| manifest.is_of(catalog));
    if same.is_none() && inventory.finished().next().is_some() {
        let name = &destination.name;
        let consequence = "a restore from it needs --backup or --at";
        print_stderr(&format!("warning: {name} has backups of another cluster: from now on {consequence}"));
    }
    for (other, state) in inventory.0.iter().rev() {
        let Some(manifest) = manifest_of(destination, other, state).await? else { continue };
        if !manifest.is_of(catalog) || manifest.only.as_deref() != request.only {
            continue;
        }
        let is_finished = matches!(state, State::Finished(_));
        let is_interrupted_full = !is_finished && manifest.parent.is_none();
        // A continuous backup first catches up, so that its pause leaves no gap.
        let is_due = !request.args.continuous && is_full_due(request.args, &manifest, catalog.time_ms);
        if !is_interrupted_full && (!request.may_build_on || is_due) {
            break;
        }
        if let Some(keyspace) = keyspace_with_lost_shard(&manifest, catalog) {
            warn_of_full_backup(&lineage::loss_text(keyspace));
            break;
        }
        let files = match check::chain(destination, output, inventory, &manifest, Purpose::BuildOn).await {
            Ok(files) => files,
            Err(error) => {
                warn_of_full_backup(&error.downcast::<Damage>()?);
                break;
            }
        };
        if is_finished {
            return Ok(Base { manifest: Manifest { id, ..continued(&manifest) }, files });
        }
        note(output, &format!("continuing the interrupted backup {other}"));
        return Ok(Base { manifest, files });
    }
    let manifest = Manifest {
        lineage: same.map_or(&id, |manifest| &manifest.lineage).clone(),
        id,
        cluster: catalog.cluster.clone(),
        only: request.only.map(str::to_owned),
        full_ms: catalog.time_ms,
        ..Manifest::default()
    };
    Ok(Base { manifest, files: KnownFiles::default() })
}

fn keyspace_with_lost_shard<'a>(manifest: &Manifest, catalog: &'a BackupCatalog) -> Option<&'a str> {
    for now in &catalog.keyspaces {
        let Some(kept) = manifest.keyspaces.iter().find(|kept| kept.id == now.id) else { continue };
        if kept.shards.iter().any(|shard| lineage::is_lost(shard, &now.shards)) {
            return Some(&now.name);
        }
    }
    None
}

pub fn warn_of_full_backup(cause: &impl Display) {
    print_stderr(&format!("warning: making a full backup, because {cause}"));
}

/// The manifest of a finished backup, or the checkpoint of an interrupted one.
async fn manifest_of(destination: &Destination, id: &str, state: &State) -> anyhow::Result<Option<Manifest>> {
    match state {
        State::Finished(manifest) => Ok(Some(manifest.clone())),
        State::Unfinished => match destination.get_manifest(&unfinished_path(id)).await {
            Ok(checkpoint) => Ok(checkpoint),
            Err(error) if error.is::<Usage>() => Err(error),
            Err(_) => Ok(None),
        },
        State::Damaged(_) => Ok(None),
    }
}
