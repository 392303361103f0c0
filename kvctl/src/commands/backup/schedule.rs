//! `kvctl backup create`: decides which backup to make and when, and reports it.

use super::{
    Cluster,
    copy::Shared,
    destination::Destination,
    inspect, interruption,
    inventory::{Inventory, State, new_id},
    lock::locked,
    manifest::{Manifest, unfinished_path},
    note,
    progress::Progress,
    prune,
    run::{Run, SAVE_INTERVAL, continued},
    time_text,
};
use crate::{
    args::{CreateBackup, OutputFormat, parse},
    exit::{self, NotFound, print_stderr},
    output::Output,
};
use futures::{FutureExt as _, future::BoxFuture};
use indicatif::HumanCount;
use kvorum_api::proto;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use std::{process::ExitCode, sync::Arc, time::Duration};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, sleep_until},
};

/// Shards that are scanned at once. Each takes a few MiB here and on its node.
const SCANS_AT_ONCE: usize = 4;

/// The pause after a failure of a command that keeps running.
const RESTART_PAUSE: Duration = Duration::from_secs(10);

struct Schedule<'a> {
    cluster: Arc<Cluster>,
    destination: Arc<Destination>,
    output: &'a Output,
    args: &'a CreateBackup,
    only: Option<String>,
    interrupted: futures::future::Shared<BoxFuture<'static, ()>>,
    /// Before the first backup a failure is likely a wrong argument, and ends the command.
    has_succeeded: bool,
    /// The cluster's time at the last good backup, and when that was.
    cluster_clock: Option<(u64, Instant)>,
}

pub async fn create(
    (cluster, destination): (Cluster, Destination),
    output: &Output,
    args: &CreateBackup,
    only: Option<String>,
) -> anyhow::Result<ExitCode> {
    let (cluster, destination) = (Arc::new(cluster), Arc::new(destination));
    let work = async {
        let (destination, interrupted) = (destination.clone(), interruption()?.boxed().shared());
        Schedule { cluster, destination, output, args, only, interrupted, has_succeeded: false, cluster_clock: None }
            .run()
            .await
    };
    locked(&destination, output, Box::pin(work)).await
}

impl Schedule<'_> {
    async fn run(&mut self) -> anyhow::Result<ExitCode> {
        loop {
            let began = Instant::now();
            let made = if self.args.continuous { self.continuous().await } else { self.single().await };
            let next = match (made, self.args.every) {
                (Ok(code), None) => return Ok(code),
                (Ok(_), Some(every)) => began + every,
                (Err(error), _) if !self.has_succeeded || !self.args.continuous && self.args.every.is_none() => {
                    return Err(error);
                }
                (Err(error), _) => {
                    print_stderr(&format!("warning: the backup failed, and is tried again: {error:#}"));
                    // The destination may be full. If this fails too, so does the next backup.
                    drop(self.prune().await);
                    Instant::now() + RESTART_PAUSE
                }
            };
            tokio::select! {
                biased;
                () = self.interrupted.clone() => return Ok(ExitCode::SUCCESS),
                () = sleep_until(next) => {}
            }
        }
    }

    fn is_interrupted(&self) -> bool {
        self.interrupted.clone().now_or_never().is_some()
    }

    async fn single(&mut self) -> anyhow::Result<ExitCode> {
        let mut run = self.start(self.args.incremental).await?;
        while !run.step().await? {
            if self.is_interrupted() {
                run.stop().await?;
                note(self.output, "interrupted: run the same command again to continue the backup");
                return Ok(exit::INTERRUPTED.into());
            }
        }
        self.report(&run).await.map(|()| ExitCode::SUCCESS)
    }

    /// While a new full backup is made, the old one goes on, so that no moment is missed.
    async fn continuous(&mut self) -> anyhow::Result<ExitCode> {
        let (mut run, mut previous) = (self.start(true).await?, None::<Run>);
        let mut is_reported = false;
        while !self.is_interrupted() {
            run.step().await?;
            if let Some(previous) = &mut previous {
                previous.step().await?;
            }
            if !is_reported && run.caught_up_at.is_some_and(|at| at.elapsed() > SAVE_INTERVAL) {
                if let Some(mut previous) = previous.take() {
                    previous.stop().await?;
                }
                is_reported = true;
                self.report(&run).await?;
            }
            if is_reported && self.is_full_due(&run.manifest, run.cluster_ms) {
                previous = Some(std::mem::replace(&mut run, self.start(false).await?));
                is_reported = false;
            }
        }
        // The writes up to the signal are resolved within this time.
        sleep(SAVE_INTERVAL / 2).await;
        for mut run in previous.into_iter().chain([run]) {
            run.stop().await?;
        }
        Ok(ExitCode::SUCCESS)
    }

    fn is_full_due(&self, manifest: &Manifest, now_ms: u64) -> bool {
        u128::from(now_ms.saturating_sub(manifest.full_ms)) >= self.args.full_every.as_millis()
    }

    async fn start(&self, may_build_on: bool) -> anyhow::Result<Run> {
        let inventory = Inventory::read(&self.destination).await?;
        let catalog = self.cluster.backups.catalog().await?;
        if let Some(only) = self.only.as_ref().filter(|only| !catalog.keyspaces.iter().any(|it| it.name == **only)) {
            return Err(NotFound(format!("there is no keyspace {only:?}: see `kvctl keyspace list`")).into());
        }
        let manifest = self.first_manifest(&inventory, &catalog, may_build_on).await?;
        let shared = Shared {
            cluster: self.cluster.clone(),
            destination: self.destination.clone(),
            progress: Progress::new(self.output, "read", Some(self.args.rate)),
            catching_up: Semaphore::new(SCANS_AT_ONCE),
            is_continuous: self.args.continuous,
            token: SmallRng::from_os_rng().random(),
        };
        Run::start(shared, Manifest { is_continuous: self.args.continuous, ..manifest }, catalog).await
    }

    /// Continues an interrupted backup, or builds on the newest one, or begins a full one.
    async fn first_manifest(
        &self,
        inventory: &Inventory,
        catalog: &proto::BackupCatalog,
        may_build_on: bool,
    ) -> anyhow::Result<Manifest> {
        let is_alike = |manifest: &Manifest| manifest.is_of(catalog) && manifest.only == self.only;
        let (id, same) = (new_id(catalog.time_ms), inventory.finished().rfind(|manifest| manifest.is_of(catalog)));
        let lineage = same.map_or(&id, |manifest| &manifest.lineage).clone();
        if same.is_none() && inventory.finished().next().is_some() {
            let (name, consequence) = (&self.destination.name, "a restore from it needs --backup or --at");
            print_stderr(&format!("warning: {name} has backups of another cluster: from now on {consequence}"));
        }
        for (other, state) in inventory.0.iter().rev() {
            let (manifest, is_finished) = match state {
                State::Finished(manifest) => (Some(manifest.clone()), true),
                State::Unfinished => match self.destination.get_manifest(&unfinished_path(other)).await {
                    Err(error) if error.is::<exit::Usage>() => return Err(error),
                    checkpoint => (checkpoint.ok().flatten(), false),
                },
                State::Damaged(_) => (None, false),
            };
            let Some(manifest) = manifest.filter(is_alike) else { continue };
            let is_full = !is_finished && manifest.parent.is_none();
            // A continuous backup first catches up, so that its pause leaves no gap.
            let is_due = !self.args.continuous && self.is_full_due(&manifest, catalog.time_ms);
            if !is_full && (!may_build_on || is_due) {
                break;
            }
            if let Err(damage) = self.check_files(inventory, &manifest).await? {
                print_stderr(&format!("warning: making a full backup, because {damage}"));
                break;
            }
            if is_finished {
                return Ok(Manifest { id, ..continued(&manifest) });
            }
            note(self.output, &format!("continuing the interrupted backup {other}"));
            return Ok(manifest);
        }
        let (cluster, only) = (catalog.cluster.clone(), self.only.clone());
        Ok(Manifest { id, cluster, lineage, only, full_ms: catalog.time_ms, ..Manifest::default() })
    }

    /// Whether the files that a new backup would build on are there. `verify` reads them.
    async fn check_files(&self, inventory: &Inventory, newest: &Manifest) -> anyhow::Result<Result<(), String>> {
        let chain = match inventory.chain(&self.destination, newest) {
            Ok(chain) => chain,
            Err(damage) => return Ok(Err(damage.to_string())),
        };
        for manifest in chain {
            let stored = self.destination.files_in(&manifest.id).await?;
            let stored: std::collections::BTreeSet<&str> = stored.iter().map(AsRef::as_ref).collect();
            if let Some(missing) = manifest.files().find(|file| !stored.contains(&*file.path)) {
                return Ok(Err(self.destination.damage(&missing.path, "is missing").to_string()));
            }
        }
        Ok(Ok(()))
    }

    async fn report(&mut self, run: &Run) -> anyhow::Result<()> {
        self.has_succeeded = true;
        self.cluster_clock = Some((run.cluster_ms, Instant::now()));
        let manifest = &run.manifest;
        if self.output.format == OutputFormat::Json {
            self.output.json(&inspect::backup_json(manifest))?;
        } else {
            let rows = HumanCount(manifest.files().map(|file| file.rows).sum());
            let bytes = parse::bytes(manifest.files().map(|file| file.bytes).sum());
            let time = manifest.windows(None).last().map(|it| format!(", as of {}", time_text(it.1)));
            let (kind, id, keyspaces) = (manifest.kind(), &manifest.id, inspect::keyspace_names(manifest));
            let time = time.unwrap_or_default();
            self.output.line(&format!("{kind} backup {id} of {keyspaces}: {rows} rows in {bytes}{time}"))?;
        }
        self.prune().await
    }

    async fn prune(&self) -> anyhow::Result<()> {
        if let Some(keep) = self.args.keep {
            let cluster_ms = self.cluster_clock.map(|(read_ms, at)| read_ms + at.elapsed().as_millis() as u64);
            let deleted = prune::prune(&self.destination, keep, cluster_ms, false).await?;
            deleted.iter().for_each(|id| note(self.output, &format!("deleted backup {id}")));
        }
        Ok(())
    }
}
