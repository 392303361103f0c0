//! `kvctl backup create`: makes one backup or keeps making them, reports each, and prunes.

use super::{
    base::{self, Base, Request, is_full_due, warn_of_full_backup},
    connections::Connections,
    copy::{CopyContext, READ_AHEAD_BYTES},
    destination::{Damage, Destination},
    inspect, interruption,
    inventory::Inventory,
    lock::locked,
    manifest::Manifest,
    note,
    progress::Progress,
    prune::{self, Retention},
    retry::Retries,
    run::Run,
    time_text,
};
use crate::{
    args::{CreateBackup, OutputFormat, parse},
    exit::{self, NotFound, Usage, print_stderr},
    output::Output,
};
use anyhow::Context as _;
use futures::{FutureExt as _, future::BoxFuture};
use indicatif::HumanCount;
use rand::{RngExt as _, rand_core::UnwrapErr, rngs::SysRng};
use std::{cell::Cell, process::ExitCode, sync::Arc, time::Duration};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep, timeout},
};

/// Shards that are scanned at once. Each takes a few MiB here and on its node.
const SCANS_AT_ONCE: usize = 4;

/// With more shards than this, copies pause while they wait for the others.
const FEW_SHARDS_MAX: usize = 32;

/// How long an interrupted command tries to save what it has. Kubernetes kills a pod after 30 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Signals this close together count as one, since some programs signal both a child and its process group.
const SIGNAL_GAP_MIN: Duration = Duration::from_secs(1);

type Interruption = futures::future::Shared<BoxFuture<'static, ()>>;

struct Schedule<'a> {
    connections: Arc<Connections>,
    destination: Arc<Destination>,
    output: &'a Output,
    args: &'a CreateBackup,
    only: Option<String>,
    interrupted: Interruption,
    retries: Retries,
    /// The cluster's time at the last good backup, and when that was.
    cluster_clock: Option<(u64, Instant)>,
}

pub async fn create(
    connections: Connections,
    destination: Destination,
    output: &Output,
    args: &CreateBackup,
    only: Option<String>,
) -> anyhow::Result<ExitCode> {
    let destination = Arc::new(destination);
    let work = async {
        let interrupted = interruption()?.boxed().shared();
        let mut schedule = Schedule {
            connections: Arc::new(connections),
            destination: destination.clone(),
            output,
            args,
            only,
            interrupted: interrupted.clone(),
            retries: Retries::new(args.retry_for),
            cluster_clock: None,
        };
        tokio::select! {
            ended = Box::pin(schedule.run()) => ended,
            ended = abandon(interrupted) => ended,
        }
    };
    locked(&destination, output, Box::pin(work)).await
}

/// Ends a command that was interrupted and still waits for its destination, or that is interrupted again.
async fn abandon(interrupted: Interruption) -> anyhow::Result<ExitCode> {
    interrupted.await;
    sleep(SIGNAL_GAP_MIN).await;
    let _ = timeout(STOP_TIMEOUT, interruption()?).await;
    print_stderr("warning: interrupted before the last rows were stored: the same command continues the backup");
    Ok(exit::INTERRUPTED.into())
}

impl Schedule<'_> {
    async fn run(&mut self) -> anyhow::Result<ExitCode> {
        let mut has_backup = false;
        loop {
            let began = Instant::now();
            let made =
                if self.args.continuous { Box::pin(self.continuous()).await } else { Box::pin(self.single()).await };
            let has_failed = made.is_err();
            let pause = match (made, self.args.every) {
                (Ok(code), None) => return Ok(code),
                // It was interrupted before it had any backup.
                (Ok(code), _) if code != ExitCode::SUCCESS && !has_backup => return Ok(code),
                (Ok(_), Some(every)) => {
                    has_backup = true;
                    every.saturating_sub(began.elapsed())
                }
                (Err(error), _) if !self.keeps_running() || self.is_interrupted() => return Err(error),
                (Err(error), _) => {
                    let pause = self.retries.pause_after(error)?;
                    // The destination may be full. If this fails too, so does the next backup.
                    drop(self.prune(None).await);
                    pause
                }
            };
            if self.unless_interrupted(sleep(pause)).await.is_none() {
                return Ok(if has_failed { self.unfinished() } else { ExitCode::SUCCESS });
            }
        }
    }

    fn keeps_running(&self) -> bool {
        self.args.continuous || self.args.every.is_some()
    }

    fn is_interrupted(&self) -> bool {
        self.interrupted.clone().now_or_never().is_some()
    }

    async fn unless_interrupted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.interrupted.clone() => None,
            result = work => Some(result),
        }
    }

    async fn single(&mut self) -> anyhow::Result<ExitCode> {
        let mut may_build_on = self.args.incremental;
        loop {
            let Some(run) = self.finished_run(may_build_on).await? else {
                return Ok(self.unfinished());
            };
            self.cluster_clock = Some((run.cluster_ms, Instant::now()));
            match self.prune(Some(&run.manifest.id)).await {
                Ok(Some(damage)) if run.manifest.parent.is_some() => warn_of_full_backup(&damage),
                Ok(Some(damage)) => return Err(damage.into()),
                pruned => return self.report(&run.manifest, pruned.map(drop)).map(|()| ExitCode::SUCCESS),
            }
            may_build_on = false;
        }
    }

    /// `None` if it is interrupted.
    async fn finished_run(&mut self, may_build_on: bool) -> anyhow::Result<Option<Run>> {
        let Some(mut run) = self.start(may_build_on).await? else { return Ok(None) };
        while !run.step().await? {
            if self.is_interrupted() {
                run.stop().await?;
                return Ok(None);
            }
        }
        Ok(Some(run))
    }

    /// While a new full backup is made, the old one goes on, so that no moment is missed.
    async fn continuous(&mut self) -> anyhow::Result<ExitCode> {
        let Some(mut run) = self.start(true).await? else { return Ok(self.unfinished()) };
        let mut previous = None::<Run>;
        let mut is_reported = false;
        let mut is_damaged = false;
        let mut given_up_at = None::<Instant>;
        while !self.is_interrupted() {
            run.step().await?;
            if let Some(previous) = &mut previous {
                previous.step().await?;
            }
            if let Some(outage) = previous.as_ref().unwrap_or(&run).standstill(self.args.retry_for) {
                self.retries.note_failing_since(outage.since);
                return Err(outage.error());
            }
            if let Some(outage) = run.standstill(self.args.retry_for)
                && let Some(healthy) = previous.take()
            {
                print_stderr(&format!("warning: the new full backup is put off: {:#}", outage.error()));
                std::mem::replace(&mut run, healthy).stop().await?;
                is_reported = true;
                given_up_at = Some(Instant::now());
            }
            if !is_reported && run.is_restorable {
                if let Some(mut previous) = previous.take() {
                    previous.stop().await?;
                }
                let was_damaged = is_damaged;
                let damage = Box::pin(self.report_continuous(&mut run)).await?;
                is_reported = true;
                is_damaged = damage.is_some();
                match damage {
                    Some(damage) if was_damaged => return Err(damage.into()),
                    Some(damage) => warn_of_full_backup(&damage),
                    None => {}
                }
            }
            let may_begin = is_reported && given_up_at.is_none_or(|at| at.elapsed() > self.args.retry_for);
            if may_begin && (is_damaged || is_full_due(self.args, &run.manifest, run.cluster_ms)) {
                let Some(full) = self.start(false).await? else { break };
                run.is_superseded = true;
                previous = Some(std::mem::replace(&mut run, full));
                is_reported = false;
            }
        }
        let newest = previous.as_mut().unwrap_or(&mut run);
        if !newest.is_caught_up {
            run.stop().await?;
            return Ok(self.unfinished());
        }
        let last_writes = newest.wait_for_last_writes().await;
        for mut run in previous.into_iter().chain([run]) {
            run.stop().await?;
        }
        last_writes.context("the backup is stopped, and may lack the last writes")?;
        Ok(ExitCode::SUCCESS)
    }

    /// Ends a command that is interrupted before it has a backup.
    fn unfinished(&self) -> ExitCode {
        note(self.output, "interrupted: run the same command again to continue the backup");
        exit::INTERRUPTED.into()
    }

    /// Prunes, which may take long, while the run goes on. Reports the backup unless that has found it damaged.
    async fn report_continuous(&mut self, run: &mut Run) -> anyhow::Result<Option<Damage>> {
        self.cluster_clock = Some((run.cluster_ms, Instant::now()));
        let manifest = run.manifest.clone();
        let is_pruned = Cell::new(false);
        let prune = async {
            let pruned = self.prune(Some(&manifest.id)).await;
            is_pruned.set(true);
            anyhow::Ok(pruned)
        };
        let steps = async {
            while !is_pruned.get() {
                run.step().await?;
            }
            anyhow::Ok(())
        };
        let (pruned, ()) = tokio::try_join!(prune, steps)?;
        match pruned {
            Ok(Some(damage)) => Ok(Some(damage)),
            pruned => self.report(&manifest, pruned.map(drop)).map(|()| None),
        }
    }

    /// `None` if it is interrupted.
    async fn start(&mut self, may_build_on: bool) -> anyhow::Result<Option<Run>> {
        let interrupted = self.interrupted.clone();
        tokio::select! {
            biased;
            () = interrupted => Ok(None),
            run = Box::pin(self.new_run(may_build_on)) => run.map(Some),
        }
    }

    async fn new_run(&mut self, may_build_on: bool) -> anyhow::Result<Run> {
        let inventory = Inventory::read(&self.destination).await?;
        let catalog = self.connections.catalog().await?;
        if let Some(only) = self.only.as_ref().filter(|only| !catalog.keyspaces.iter().any(|it| it.name == **only)) {
            return Err(NotFound(format!("there is no keyspace {only:?}: see `kvctl keyspace list`")).into());
        }
        self.check_encryption().await?;
        let request = Request { args: self.args, only: self.only.as_deref(), may_build_on };
        let Base { mut manifest, files } =
            base::choose(&self.destination, self.output, request, &inventory, &catalog).await?;
        manifest.is_continuous = self.args.continuous;
        let selected = catalog.keyspaces.iter().filter(|it| self.only.as_ref().is_none_or(|only| it.name == *only));
        let shards: usize = selected.map(|keyspace| keyspace.shards.len()).sum();
        let shared = CopyContext {
            connections: self.connections.clone(),
            destination: self.destination.clone(),
            files,
            progress: Progress::new(self.output, "read", Some(self.args.rate)),
            catching_up: Semaphore::new(SCANS_AT_ONCE),
            read_ahead: Semaphore::new(READ_AHEAD_BYTES),
            is_continuous: self.args.continuous,
            has_many_shards: shards > FEW_SHARDS_MAX,
            needed_ms: watch::Sender::new(0),
            token: UnwrapErr(SysRng).random(),
        };
        Run::start(shared, manifest, catalog).await
    }

    /// Refuses a plain backup that the user did not ask for, unless the cluster's own disks are known to be plain.
    async fn check_encryption(&self) -> anyhow::Result<()> {
        let is_encrypted = self.connections.read_settings().await;
        if self.args.unencrypted || self.args.location.backup_key_file.is_some() {
            return Ok(());
        }
        let unknown = "cannot learn whether the cluster encrypts its data: give --backup-key-file or --unencrypted";
        if is_encrypted.context(unknown)? {
            let problem = "the cluster encrypts its data at rest, and this backup would not: make a key with `kvd \
                           --new-cluster-key FILE`, and give it with --backup-key-file and a new destination, or pass \
                           --unencrypted";
            return Err(Usage(problem.to_owned()).into());
        }
        Ok(())
    }

    /// A command that keeps running goes on although it could not print or prune.
    fn report(&mut self, manifest: &Manifest, pruned: anyhow::Result<()>) -> anyhow::Result<()> {
        self.retries.note_success();
        match self.print(manifest).and(pruned) {
            Err(error) if self.keeps_running() => {
                print_stderr(&format!("warning: the backup is stored, but: {error:#}"));
                Ok(())
            }
            reported => reported,
        }
    }

    fn print(&self, manifest: &Manifest) -> anyhow::Result<()> {
        if self.output.format == OutputFormat::Json {
            return self.output.json(&inspect::backup_json(manifest));
        }
        let rows = HumanCount(manifest.files().map(|file| file.rows).sum());
        let bytes = parse::bytes(manifest.files().map(|file| file.bytes).sum());
        let time = manifest.windows(None).last().map(|it| format!(", as of {}", time_text(it.1))).unwrap_or_default();
        let keyspaces = inspect::keyspace_names(manifest);
        let kind = manifest.kind();
        self.output.line(&format!("{kind} backup {} of {keyspaces}: {rows} rows in {bytes}{time}", manifest.id))
    }

    /// Returns the damage if it finds that the backup `current` cannot be restored.
    async fn prune(&self, current: Option<&str>) -> anyhow::Result<Option<Damage>> {
        let Some(keep) = self.args.keep else { return Ok(None) };
        let cluster_ms = self.cluster_clock.map(|(read_ms, at)| read_ms + at.elapsed().as_millis() as u64);
        let work = Box::pin(prune::prune(&self.destination, self.output, Retention { keep, cluster_ms, current }));
        let Some(pruned) = self.unless_interrupted(work).await.transpose()? else { return Ok(None) };
        for id in &pruned.deleted {
            note(self.output, &format!("deleted backup {id}"));
        }
        let mut own = None;
        for (id, damage) in pruned.damaged {
            // A continuous backup may have gone on under a later id.
            if current.is_some_and(|current| id.as_str() >= current) {
                own = Some(damage);
            } else {
                print_stderr(&format!("warning: {}", prune::kept_text(&id, &damage)));
            }
        }
        Ok(own)
    }
}
