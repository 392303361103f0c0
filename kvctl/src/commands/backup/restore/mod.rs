//! `kvctl backup restore`: fills temporary keyspaces from a backup, and then gives them their names.
//!
//! ```text
//!   choose, or follow the checkpoint ─▶ create ─▶ load ─▶ users and roles ─▶ names ─▶ bounds ─▶ remove the checkpoint
//! ```
//!
//! **Invariant.** A keyspace has its name only once every file of every keyspace has been checked and loaded. Every
//! step can be repeated, so the same command finishes a restore that was stopped anywhere.

mod access;
mod bound;
mod checkpoint;
mod choice;
mod consumers;
mod names;
mod placement;
mod redis;
mod target;
mod temporary;

use super::{
    Cluster,
    destination::{Damage, Destination},
    interruption,
    inventory::Inventory,
    loader::{Conditions, Loader, Pace, ShardPosition},
    manifest::KeyspaceBackup,
    note,
    progress::Progress,
    shortfall, time_text,
};
use crate::{
    args::{OutputFormat, RestoreBackup},
    commands::{cluster::upgrade::has_older_read_level, keyspace::history},
    exit::{self, Usage, print_stderr},
    output::{Output, escaped},
};
use checkpoint::{Checkpoint, RestoreState, SavedKeyspace};
use choice::{Choice, Request};
use indicatif::HumanCount;
use kvorum_api::{
    Feature, Sharding,
    proto::{self, KeyspaceDescription},
    text::plural,
};
use kvorum_client::{
    ClientError, FailureKind,
    admin::{KeyspaceOptions, KeyspaceSpec, WriteOrder},
    snapshot::HistoryOptions,
};
use prost::Message as _;
use serde_json::json;
use std::{collections::BTreeMap, process::ExitCode, time::Duration};
use target::Target;
use tokio::{sync::Notify, time::sleep};

/// How often the checkpoint is saved while rows are loaded.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);

const HOW_TO_CONTINUE: &str = "run the same command again to continue the restore";

struct Restore<'a> {
    cluster: &'a Cluster,
    request: Request<'a>,
    output: &'a Output,
    choice: Choice<'a>,
    checkpoint: Checkpoint<'a>,
    active_nodes: u32,
}

/// The outcome of the steps after the rows.
struct Published {
    access: access::AccessReport,
    /// A line for each consumer that could not be created.
    consumer_failures: Vec<String>,
    /// The settings and rows that the keyspaces lack.
    shortfalls: Vec<String>,
    evicted_rows: u64,
}

pub async fn restore(
    cluster: &Cluster,
    destination: &Destination,
    output: &Output,
    args: &RestoreBackup,
    only: Option<&str>,
) -> anyhow::Result<ExitCode> {
    let request = Request { destination, args, only };
    let inventory = request.inventory().await?;
    let restore = Box::pin(Restore::open(cluster, request, output, &inventory)).await?;
    if let Some(warning) = request.other_moments(&inventory, &restore.choice) {
        print_stderr(&format!("warning: {warning}"));
    }
    tokio::select! {
        finished = Box::pin(restore.run(&inventory)) => finished,
        () = interruption()? => {
            note(output, &format!("interrupted: {HOW_TO_CONTINUE}"));
            Ok(exit::INTERRUPTED.into())
        }
    }
}

impl<'a> Restore<'a> {
    /// Takes over an interrupted restore with the same arguments, or begins one.
    async fn open(
        cluster: &'a Cluster,
        request: Request<'a>,
        output: &'a Output,
        inventory: &'a Inventory,
    ) -> anyhow::Result<Self> {
        // Backups made since an interrupted restore began must not keep it from continuing.
        let chosen = request.choose(inventory);
        let catalog = match cluster.backups.catalog().await {
            Ok(catalog) => catalog,
            Err(error) => return Err(chosen.err().unwrap_or_else(|| error.into())),
        };
        let active_nodes = catalog.active_nodes;
        let mut earlier = Checkpoint::find(cluster, request).await?;
        let saved = earlier.as_ref().map(|checkpoint| checkpoint.saved.lock().clone()).unwrap_or_default();
        let is_chosen = chosen.as_ref().is_ok_and(|it| it.chain[0].id == saved.backup && it.time_ms == saved.time_ms);
        if saved.target == checkpoint::target_of(request)
            && (is_chosen || saved.selection == checkpoint::selection_of(request))
            && !request.args.restart
            && let Ok(choice) = request.choice(inventory, &saved.backup, saved.time_ms)
            && let Some(checkpoint) = earlier.take()
        {
            access::check(request, choice.chain[0], &catalog)?;
            let restore = Restore { cluster, request, output, choice, checkpoint, active_nodes };
            names::check(cluster, &catalog.keyspaces, &restore.names()).await?;
            let time = time_text(saved.time_ms);
            let rows = HumanCount(saved.rows());
            let state = format!("as of {time}, which has loaded {rows} rows");
            note(output, &format!("continuing the interrupted restore {state}; --restart would begin it again"));
            if let Some(left_out) = request.left_out(inventory, &restore.choice) {
                print_stderr(&format!("warning: {left_out}"));
            }
            return Ok(restore);
        }
        let chosen = chosen?;
        access::check(request, chosen.chain[0], &catalog)?;
        target::check(&chosen, request.args)?;
        shortfall::allow(request.args, request.left_out(inventory, &chosen).as_slice())?;
        let names = chosen.keyspaces.iter().map(|(_, name)| (*name, None)).collect();
        names::check(cluster, &catalog.keyspaces, &names).await?;
        if !request.args.without_regions {
            placement::check_regions(cluster, &chosen, request.args, active_nodes).await?;
        }
        if let Some(earlier) = earlier {
            note(output, "dropping what an interrupted restore to the same name has loaded");
            earlier.remove().await?;
        }
        let saved = RestoreState {
            target: checkpoint::target_of(request),
            selection: checkpoint::selection_of(request),
            backup: chosen.chain[0].id.clone(),
            time_ms: chosen.time_ms,
            is_other_cluster: !chosen.chain[0].is_of(&catalog),
            ..RestoreState::default()
        };
        let checkpoint = Checkpoint::create(cluster, request, saved).await?;
        Ok(Restore { cluster, request, output, choice: chosen, checkpoint, active_nodes })
    }

    fn names(&self) -> names::Names<'a> {
        let saved = self.checkpoint.saved.lock();
        self.choice.keyspaces.iter().map(|(_, name)| (*name, saved.keyspaces.get(*name).map(|it| it.id))).collect()
    }

    async fn run(&self, inventory: &Inventory) -> anyhow::Result<ExitCode> {
        if let Err(error) = Box::pin(self.fill()).await {
            if is_final(&error) && self.discard().await {
                return Err(error.context("nothing was restored"));
            }
            return Err(unfinished(error));
        }
        let published = Box::pin(self.publish()).await.map_err(unfinished)?;
        shortfall::allow(self.request.args, &published.shortfalls).map_err(|error| unfinished(error.into()))?;
        // Without the checkpoint the same command is a conflict, so the result is printed first.
        let reported = self.report(inventory, &published);
        if let Err(error) = self.checkpoint.remove().await {
            print_stderr(&format!("warning: the checkpoint stays until the same command is run again: {error:#}"));
        }
        if !published.consumer_failures.is_empty() {
            return Err(consumers::error_of(&published.consumer_failures));
        }
        reported
    }

    /// Returns whether all that this restore made is gone.
    async fn discard(&self) -> bool {
        matches!(self.checkpoint.is_owned().await, Ok(true)) && self.checkpoint.remove().await.is_ok()
    }

    /// Creates the temporary keyspaces that are missing, and loads them.
    async fn fill(&self) -> anyhow::Result<()> {
        self.checkpoint.save().await?;
        let existing = self.cluster.client.admin().keyspaces(&[]).await?;
        let mut unloaded = Vec::new();
        for (backup, name) in &self.choice.keyspaces {
            let saved = self.checkpoint.saved.lock().keyspaces.get(*name).cloned().unwrap_or_default();
            match existing.iter().find(|keyspace| can_continue(keyspace, name, &saved)) {
                Some(_) if saved.is_loaded() => {}
                Some(keyspace) => unloaded.push((*backup, *name, keyspace.clone())),
                None => unloaded.push((*backup, *name, self.create(backup, name).await?)),
            }
        }
        self.checkpoint.save().await?;
        let progress = Progress::new(self.output, "restored", self.request.args.rate);
        let names = self.names();
        let is_other = |name: &str| !names.contains_key(name) && !name.starts_with(temporary::PREFIX);
        let is_shared = existing.iter().any(|keyspace| is_other(&keyspace.name));
        let conditions = Conditions { is_shared, nodes: self.active_nodes, bytes_per_second: self.request.args.rate };
        progress.expect(unloaded.iter().map(|(backup, name, _)| self.rows_left(backup, name)).sum());
        let loaded = Notify::new();
        let load_all = async {
            for (backup, name, keyspace) in &unloaded {
                self.load(backup, name, keyspace, &progress, conditions).await?;
            }
            loaded.notify_one();
            anyhow::Ok(())
        };
        tokio::try_join!(load_all, self.save_until(&loaded))?;
        Ok(())
    }

    /// About how many rows of a keyspace are still to be loaded.
    fn rows_left(&self, backup: &KeyspaceBackup, name: &str) -> u64 {
        // The children of a split share the files of their parent.
        let mut scanned = BTreeMap::new();
        for shard in backup.files_in(&self.choice.chain) {
            scanned.extend(shard.newest_scan(self.choice.time_ms).map(|file| (&file.path, file.rows)));
        }
        let loaded: u64 = self.checkpoint.saved.lock().keyspaces[name].shards.iter().map(|shard| shard.rows).sum();
        scanned.into_values().sum::<u64>().saturating_sub(loaded)
    }

    async fn save_until(&self, loaded: &Notify) -> anyhow::Result<()> {
        loop {
            tokio::select! {
                () = loaded.notified() => return self.checkpoint.save().await,
                () = sleep(CHECKPOINT_INTERVAL) => self.checkpoint.save().await?,
            }
        }
    }

    /// Gives `spec` a replica count that this cluster can hold, and notes a change that was not asked for.
    fn fit_replicas(&self, backup: &KeyspaceBackup, name: &str, spec: &mut KeyspaceSpec) {
        let args = self.request.args;
        let count = placement::replicas(args, backup, spec.replicas, self.active_nodes);
        let gets = count.unwrap_or(placement::default_replicas(self.active_nodes));
        if args.replicas.is_none() && gets != spec.replicas {
            let had = plural(spec.replicas as usize, "replica");
            let until = if count.is_none() && gets == 1 { " until it has three nodes" } else { "" };
            note(self.output, &format!("keyspace {name} had {had}, and gets {gets} in this cluster{until}"));
        }
        spec.replicas = count.unwrap_or(0);
    }

    async fn create(&self, backup: &KeyspaceBackup, name: &str) -> anyhow::Result<KeyspaceDescription> {
        let args = self.request.args;
        let Target { backup, mut spec, placement: mut wanted, left_out } = Target::of(backup, args)?;
        if !left_out.is_empty() {
            let settings = left_out.join(", ");
            print_stderr(&format!("warning: in its new form, keyspace {name} is restored without its {settings}"));
        }
        Box::pin(self.cluster.client.admin().require_features_of(Some(&spec))).await?;
        let options = Box::pin(placement::options(self.cluster, &backup, name, args, &mut spec)).await?;
        // An older backup gets the defaults that finalizing feature version 7 gives an older keyspace.
        if backup.has_default_replicas.is_none() && has_older_read_level(&spec) {
            "quorum".clone_into(&mut spec.read_level);
            note(
                self.output,
                &format!("keyspace {name} was read at session, and is restored with --read-level quorum"),
            );
        }
        if options.zone_replicas.is_none() {
            self.fit_replicas(&backup, name, &mut spec);
        }
        if args.without_regions && !wanted.regions.is_empty() {
            wanted.regions.clear();
            note(self.output, &format!("keyspace {name} is restored without its --region rules"));
        }
        if !wanted.regions.is_empty() {
            // The regions add the boundaries that the keyspace had not been split at yet.
            spec.shards = 0;
        }
        let settings = proto::BackupSettings { spec: Some(spec), options: Some(options) };
        let keyspace = Box::pin(placement::create(self.cluster, name, args, settings, &wanted)).await?;
        let saved = SavedKeyspace {
            id: keyspace.id,
            incarnations: temporary::incarnations(&keyspace),
            shards: vec![ShardPosition::default(); backup.shards.len()],
        };
        self.checkpoint.saved.lock().keyspaces.insert(name.to_owned(), saved);
        Ok(keyspace)
    }

    async fn load(
        &self,
        backup: &KeyspaceBackup,
        name: &str,
        keyspace: &KeyspaceDescription,
        progress: &Progress,
        conditions: Conditions,
    ) -> anyhow::Result<()> {
        let stored = proto::BackupSettings::decode(backup.settings.0.clone())?.spec.unwrap_or_default();
        let spec = keyspace.spec.clone().unwrap_or_default();
        let is_ingested = Sharding::of_spec(&spec) == Sharding::of_spec(&stored)
            && Box::pin(self.cluster.client.admin().require(Feature::IngestedRuns)).await.is_ok();
        let pace = Pace::new(conditions, is_ingested);
        let routes = temporary::routes(self.cluster, keyspace).await?;
        let mut loader = Loader::new(self.cluster, self.request.destination, progress, pace, keyspace, routes);
        loader.allows_partial = self.request.args.allow_partial;
        let positions = self.checkpoint.saved.lock().keyspaces[name].shards.clone();
        let shards = backup.files_in(&self.choice.chain).into_iter().zip(positions).collect();
        let advance = |shard: usize, position: ShardPosition| {
            if let Some(saved) = self.checkpoint.saved.lock().keyspaces.get_mut(name) {
                saved.shards[shard] = position;
            }
        };
        loader.load(shards, self.choice.time_ms, &advance).await
    }

    /// Users come first, so that a client that finds the data can use it.
    async fn publish(&self) -> anyhow::Result<Published> {
        let is_other_cluster = self.checkpoint.saved.lock().is_other_cluster;
        let restored = access::restore(self.cluster, self.request, self.choice.chain[0], is_other_cluster).await?;
        if restored.users > 0 || restored.tokens > 0 {
            note(self.output, "note: remove again the users and tokens that were removed after the backup");
        }
        names::give(self.cluster, &self.names()).await?;
        let admin = self.cluster.client.admin();
        let mut consumer_failures = Vec::new();
        let mut shortfalls = Vec::new();
        let mut keyspaces = Vec::new();
        for (backup, name) in &self.choice.keyspaces {
            keyspaces.push((Target::of(backup, self.request.args)?.backup, *name));
        }
        for (backup, name) in &keyspaces {
            let keep = Duration::from_millis(backup.history_keep_ms);
            let options = HistoryOptions::default().keep(keep).bytes_max(backup.history_bytes_max);
            if !history::is_default(options)
                && let Err(error) = admin.configure_history(name, options).await
            {
                shortfalls.push(format!("keyspace {name} kept a history, and does not now: {error}"));
            }
            let by_clock = KeyspaceOptions::default().write_order(WriteOrder::Clock);
            if backup.is_ordered_by_clock
                && let Err(error) = admin.alter_keyspace(name, by_clock.into()).await
            {
                shortfalls.push(format!("keyspace {name} had --write-order clock, and has not now: {error}"));
            }
            self.create_indexes(backup, name, &mut shortfalls).await;
            consumer_failures.extend(consumers::restore(&admin, self.output, backup, name).await);
            // A copy under another name is meant to be dropped.
            if !backup.is_protected || backup.name != *name {
                continue;
            }
            if let Err(error) = admin.protect_keyspace(name, true).await {
                shortfalls.push(format!("keyspace {name} was protected from drops, and is not now: {error}"));
            }
        }
        Box::pin(redis::restore(&admin, &keyspaces, &mut shortfalls)).await?;
        let evicted_rows = Box::pin(bound::restore(&admin, &keyspaces, &mut shortfalls)).await?;
        Ok(Published { access: restored, consumer_failures, shortfalls, evicted_rows })
    }

    /// Does not wait for their builds: until then queries scan.
    async fn create_indexes(&self, backup: &KeyspaceBackup, name: &str, shortfalls: &mut Vec<String>) {
        let admin = self.cluster.client.admin();
        for index in &backup.indexes {
            let definition = escaped(format!("{}:{}", index.field, index.kind).as_bytes());
            match admin.create_index(name, &index.field, &index.kind).await {
                Ok(_) => note(self.output, &format!("the index {definition} of {name} is being built")),
                // An interrupted run of this restore created it.
                Err(error) if error.failure().is_some_and(|failure| failure.kind == FailureKind::Conflict) => {}
                Err(error) => shortfalls.push(format!("keyspace {name} lacks its index {definition}: {error}")),
            }
        }
    }

    fn report(&self, inventory: &Inventory, published: &Published) -> anyhow::Result<ExitCode> {
        let access = &published.access;
        let names: Vec<&str> = self.choice.keyspaces.iter().map(|(_, name)| *name).collect();
        let id = &self.choice.chain[0].id;
        let time = time_text(self.choice.time_ms);
        let rows = self.checkpoint.saved.lock().rows();
        if self.output.format == OutputFormat::Json {
            let newer = self.request.newer(inventory, &self.choice);
            let newer: BTreeMap<_, _> = newer.into_iter().map(|(name, time_ms)| (name, time_text(time_ms))).collect();
            let left_out = access.tokens_left_out.iter().map(|token| json!({ "id": token.id, "user": token.user }));
            self.output.json(&json!({
                "backup": id, "time": time, "keyspaces": names, "rows": rows, "newer_in_backup": newer,
                "users": access.users, "roles": access.roles, "tokens": access.tokens,
                "tokens_left_out": left_out.collect::<Vec<_>>(), "evicted_rows": published.evicted_rows,
            }))?;
            return Ok(ExitCode::SUCCESS);
        }
        let mut counts = vec![counted(rows, "row")];
        if published.evicted_rows > 0 {
            counts.push(format!("{} of them evicted", HumanCount(published.evicted_rows)));
        }
        for (count, noun) in [(access.users, "user"), (access.roles, "role"), (access.tokens, "token")] {
            if count > 0 {
                counts.push(counted(count.into(), noun));
            }
        }
        let names = escaped(names.join(", ").as_bytes());
        self.output.line(&format!("restored {names} as of {time} from backup {id}: {}", counts.join(", ")))?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Whether `keyspace` is the one that `saved` describes, and has what it says.
fn can_continue(keyspace: &KeyspaceDescription, name: &str, saved: &SavedKeyspace) -> bool {
    if keyspace.id != saved.id || saved.shards.is_empty() {
        return false;
    }
    if keyspace.name == name {
        return saved.is_loaded();
    }
    // Batches beyond the checkpoint are sent again.
    keyspace.name.starts_with(temporary::PREFIX)
        && temporary::incarnations(keyspace) == saved.incarnations
        && (saved.is_loaded() || super::loader::can_repeat(keyspace))
}

/// Whether the same command would fail again, or what it has loaded is in the way.
fn is_final(error: &anyhow::Error) -> bool {
    if error.chain().any(|cause| cause.is::<Damage>() || cause.is::<Usage>()) {
        return true;
    }
    match error.chain().find_map(|cause| cause.downcast_ref::<ClientError>()) {
        Some(ClientError::Failed(failure)) => failure.kind == FailureKind::Request || failure.reason == "DISK_FULL",
        Some(ClientError::Refused(_)) => true,
        _ => false,
    }
}

fn unfinished(error: anyhow::Error) -> anyhow::Error {
    error.context(format!("the restore is unfinished ({HOW_TO_CONTINUE})"))
}

fn counted(count: u64, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", HumanCount(count))
}
