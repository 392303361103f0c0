//! `kvctl backup restore`: chooses a backup and a time, fills temporary keyspaces, and then gives them their names.
//!
//! **Invariant.** A keyspace has its name only once every file of every keyspace has been checked and loaded.

use super::{
    Cluster,
    destination::Destination,
    inspect::window_text,
    interruption,
    inventory::{Inventory, State},
    loader::Loader,
    manifest::{KeyspaceBackup, Manifest},
    note,
    progress::Progress,
    run::SAVE_INTERVAL,
    time_text,
};
use crate::{
    args::{OutputFormat, RestoreBackup},
    commands::keyspace::ready,
    exit::{self, Conflict, NotFound, Usage, print_stderr},
    output::{Output, escaped},
};
use anyhow::Context as _;
use indicatif::HumanCount;
use kvorum_api::proto;
use prost::Message as _;
use serde_json::json;
use std::process::ExitCode;
use tokio::time::{Instant, sleep};

/// What is restored.
struct Choice<'a> {
    /// The backup and those that it builds on.
    chain: Vec<&'a Manifest>,
    time_ms: u64,
    /// Each with its new name.
    keyspaces: Vec<(&'a KeyspaceBackup, &'a str)>,
}

pub async fn restore(
    (cluster, destination): (&Cluster, &Destination),
    output: &Output,
    args: &RestoreBackup,
    only: Option<&str>,
) -> anyhow::Result<ExitCode> {
    let inventory = wait_for_time(destination, args.at, only).await?;
    let choice = choose(destination, &inventory, args, only)?;
    let catalog = cluster.backups.catalog().await?;
    let is_taken = |name: &&str| catalog.keyspaces.iter().any(|keyspace| keyspace.name == *name);
    let taken: Vec<&str> = choice.keyspaces.iter().map(|(_, name)| *name).filter(is_taken).collect();
    if let Some(first) = taken.first() {
        return Err(Conflict(format!(
            "the cluster has the keyspace {} already, and a restore never replaces one: restore it beside that with \
             `-k {first} --as NAME`, or first run `kvctl keyspace drop {first}`",
            taken.join(" and the keyspace ")
        ))
        .into());
    }
    let (progress, mut created) = (Progress::new(output, "restored", args.rate), Vec::new());
    let target = Target { cluster, destination, output, progress: &progress, active_nodes: catalog.active_nodes };
    let filled = tokio::select! {
        filled = Box::pin(target.fill(&choice, args.replicas, &mut created)) => filled.map(|()| true),
        () = interruption()? => Ok(false),
    };
    progress.hide();
    if !matches!(filled, Ok(true)) {
        for keyspace in &created {
            if drop_temporary(cluster, keyspace).await.is_err() {
                print_stderr(&format!("warning: the next restore drops the temporary keyspace {}", keyspace.name));
            }
        }
        filled.context("nothing was restored")?;
        note(output, "interrupted: nothing was restored");
        return Ok(exit::INTERRUPTED.into());
    }
    for (keyspace, (_, name)) in created.iter().zip(&choice.keyspaces) {
        let named = cluster.backups.finish_restore(keyspace.id, (*name).to_owned()).await;
        named.with_context(|| format!("cannot name the restored keyspace {name}: restore it again with -k"))?;
    }
    let has_access = only.is_none() && args.name.is_none() && !choice.chain[0].access.is_empty();
    let access = if has_access { Some(restore_access(cluster, choice.chain[0]).await?) } else { None };
    report(output, &choice, progress.rows(), access.unwrap_or_default())
}

/// Drops a keyspace, unless another restore to the same name has replaced it.
async fn drop_temporary(cluster: &Cluster, keyspace: &proto::BackupKeyspace) -> anyhow::Result<()> {
    let admin = cluster.client.admin();
    if admin.keyspaces(&[&keyspace.name]).await?.iter().any(|now| now.id == keyspace.id) {
        admin.drop_keyspace(&keyspace.name).await?;
    }
    Ok(())
}

/// Reads the inventory. A continuous backup that runs is a moment behind, and is waited for.
async fn wait_for_time(destination: &Destination, at: Option<u64>, only: Option<&str>) -> anyhow::Result<Inventory> {
    let (until, lag_ms) = (Instant::now() + 2 * SAVE_INTERVAL, 2 * SAVE_INTERVAL.as_millis() as u64);
    loop {
        let inventory = Inventory::read(destination).await?;
        let newest = inventory.finished().filter(|it| it.is_continuous).filter_map(|it| it.windows(only).pop()).max();
        let is_coming = newest.zip(at).is_some_and(|((_, to), at)| (to + 1..to + lag_ms).contains(&at));
        if !is_coming || Instant::now() >= until {
            return Ok(inventory);
        }
        sleep(SAVE_INTERVAL / 4).await;
    }
}

fn choose<'a>(
    destination: &Destination,
    inventory: &'a Inventory,
    args: &'a RestoreBackup,
    only: Option<&str>,
) -> anyhow::Result<Choice<'a>> {
    let (place, all) = (&destination.name, || inventory.finished());
    let mut candidates: Vec<&Manifest> = match (&args.id, only, all().next_back()) {
        (Some(id), ..) => vec![inventory.get(destination, id)?],
        (None, None, Some(newest)) if newest.only.is_some() && all().any(|it| it.only != newest.only) => {
            let fix = "choose with -k NAME or --backup ID";
            return Err(Usage(format!("{place} has backups of different keyspaces: {fix}")).into());
        }
        (None, None, newest) => all().filter(|it| newest.is_some_and(|newest| newest.only == it.only)).collect(),
        (None, Some(_), _) => all().collect(),
    };
    candidates.retain(|manifest| manifest.keyspaces.iter().any(|it| only.is_none_or(|only| it.name == only)));
    if args.at.is_none() && candidates.iter().any(|manifest| manifest.lineage != candidates[0].lineage) {
        let fix = "choose with --backup ID or --at TIME, as `kvctl backup list` shows them";
        return Err(Usage(format!("{place} has backups of more than one cluster: {fix}")).into());
    }
    let has = |manifest: &'a Manifest, time_ms| Some((manifest, time_ms, manifest.keyspaces_at(time_ms, only)?));
    let found = match args.at {
        Some(at) => candidates.iter().find_map(|manifest| has(manifest, at)),
        None => {
            let ends = |it: &&'a Manifest| it.windows(only).into_iter().rev().find_map(|(_, to)| has(it, to));
            candidates.iter().filter_map(ends).max_by_key(|(_, time_ms, _)| *time_ms)
        }
    };
    // The backup that the user means may be the one whose manifest is lost.
    let is_meant = |id: &String| found.as_ref().is_none_or(|(manifest, ..)| args.at.is_none() && *id > manifest.id);
    for (id, state) in inventory.0.iter().filter(|(id, _)| args.id.is_none() && is_meant(id)) {
        if let State::Damaged(damage) = state {
            anyhow::bail!("{damage}: put a good copy of it back, or choose another backup than {id} with --backup");
        }
    }
    let Some((manifest, time_ms, keyspaces)) = found else {
        return Err(NotFound(nothing_found(place, &candidates, args.at, only)).into());
    };
    if args.name.is_some() && keyspaces.len() > 1 {
        return Err(Usage("--as names one keyspace, and the backup has several: choose it with -k".to_owned()).into());
    }
    let keyspaces = keyspaces.into_iter().map(|it| (it, args.name.as_deref().unwrap_or(&it.name))).collect();
    Ok(Choice { chain: inventory.chain(destination, manifest)?, time_ms, keyspaces })
}

fn nothing_found(place: &str, candidates: &[&Manifest], at: Option<u64>, only: Option<&str>) -> String {
    let what = only.map_or_else(String::new, |only| format!(" of keyspace {only:?}"));
    let windows = || candidates.iter().flat_map(|manifest| manifest.windows(only));
    let Some(at) = at.filter(|_| windows().next().is_some()) else {
        return format!("{place} has no finished backup{what}: see `kvctl backup list`");
    };
    let before = windows().filter(|(_, to)| *to < at).max_by_key(|(_, to)| *to);
    let nearest = before.into_iter().chain(windows().filter(|(from, _)| *from > at).min()).map(window_text);
    let nearest = nearest.collect::<Vec<_>>().join(", and ");
    format!("{place} has no backup{what} as of {}: the nearest times that it has are {nearest}", time_text(at))
}

struct Target<'a> {
    cluster: &'a Cluster,
    destination: &'a Destination,
    output: &'a Output,
    progress: &'a Progress,
    active_nodes: u32,
}

impl Target<'_> {
    /// Creates the temporary keyspaces, noting each in `created`, and loads them.
    async fn fill(
        &self,
        choice: &Choice<'_>,
        replicas: Option<u32>,
        created: &mut Vec<proto::BackupKeyspace>,
    ) -> anyhow::Result<()> {
        let (admin, silent) = (self.cluster.client.admin(), Output::new(self.output.format, true));
        for (backup, name) in &choice.keyspaces {
            let mut settings = proto::BackupSettings::decode(backup.settings.0.clone())?;
            let spec = settings.spec.get_or_insert_default();
            // The largest odd number of nodes.
            let most = self.active_nodes.saturating_sub(1) | 1;
            if replicas.is_none() && spec.replicas > most {
                let had = spec.replicas;
                note(self.output, &format!("keyspace {name} had {had} replicas, and gets {most} in this cluster"));
            }
            spec.replicas = replicas.unwrap_or(spec.replicas.min(most));
            let request = proto::BeginRestoreRequest { name: (*name).to_owned(), settings: Some(settings) };
            created.push(self.cluster.backups.begin_restore(request).await?);
        }
        for ((backup, _), keyspace) in choice.keyspaces.iter().zip(&*created) {
            for description in admin.keyspaces(&[&keyspace.name]).await? {
                ready::wait(&admin, description, self.cluster.timeout, &silent).await?;
            }
            let files_of = |id: u64| {
                let keyspaces = choice.chain.iter().flat_map(|manifest| &manifest.keyspaces);
                let shards = keyspaces.filter(|it| it.id == backup.id).flat_map(|keyspace| &keyspace.shards);
                shards.filter(|shard| shard.id == id).flat_map(|shard| shard.files.iter().rev()).collect()
            };
            let shards = backup.shards.iter().map(|shard| files_of(shard.id)).collect();
            Loader::new((self.cluster, self.destination), self.progress, keyspace).load(shards, choice.time_ms).await?;
        }
        Ok(())
    }
}

async fn restore_access(cluster: &Cluster, manifest: &Manifest) -> anyhow::Result<proto::RestoreAccessReply> {
    let request = proto::RestoreAccessRequest { access: manifest.access.iter().map(|row| row.0.clone()).collect() };
    let restored = cluster.backups.restore_access(request).await;
    let reply = restored.context("the keyspaces are restored, but the users and roles may not be")?;
    for kept in &reply.kept {
        print_stderr(&format!("warning: the cluster has another {kept} than the backup, and keeps it"));
    }
    if reply.was_enabled && !reply.is_enabled {
        print_stderr("warning: access control was on in the backup and is off here: run `kvctl auth enable`");
    }
    Ok(reply)
}

fn report(
    output: &Output,
    choice: &Choice<'_>,
    rows: u64,
    proto::RestoreAccessReply { users, roles, .. }: proto::RestoreAccessReply,
) -> anyhow::Result<ExitCode> {
    let names: Vec<&str> = choice.keyspaces.iter().map(|(_, name)| *name).collect();
    let (id, time) = (&choice.chain[0].id, time_text(choice.time_ms));
    if output.format == OutputFormat::Json {
        let restored =
            json!({ "backup": id, "time": time, "keyspaces": names, "rows": rows, "users": users, "roles": roles });
        output.json(&restored)?;
    } else {
        let access = if users + roles > 0 { format!(", {users} users, {roles} roles") } else { String::new() };
        let (names, rows) = (escaped(names.join(", ").as_bytes()), HumanCount(rows));
        output.line(&format!("restored {names} as of {time} from backup {id}: {rows} rows{access}"))?;
    }
    Ok(ExitCode::SUCCESS)
}
