//! `kvctl backup`: creates, lists, verifies, prunes and restores backups. `docs/internals/backup.md` has the format.
//!
//! ```text
//!   create    schedule ─▶ a checked base ─▶ run ─▶ a copy of each shard ─▶ data files, then the manifest
//!   restore   inventory ─▶ a manifest and a time ─▶ replay ─▶ loader ─▶ temporary keyspaces ─▶ their names
//! ```
//!
//! **Invariant.** A backup exists once its manifest does, and a manifest is written after the files that it names. Only
//! `prune` deletes or changes a finished backup.

mod base;
mod check;
mod connections;
mod copy;
mod destination;
mod envelope;
mod inspect;
mod inventory;
mod lineage;
mod loader;
mod lock;
mod manifest;
mod options;
mod pages;
mod progress;
mod prune;
mod replay;
mod restore;
mod retry;
mod run;
mod s3;
mod schedule;
mod shortfall;
mod store_error;

use crate::{
    args::{Backup, Globals},
    output::Output,
};
use connections::Connections;
use destination::Destination;
use kvorum_api::proto;
use kvorum_client::{Client, Options, Security, admin::Backups};
use rustix::{fs::Mode, process::umask};
use std::{io, process::ExitCode, time::Duration};
use tokio::signal::unix::{SignalKind, signal};

/// How long a request to the cluster or the destination may take, and how long a shard may be unavailable.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// How long one call to the cluster may take.
const REQUEST_TIMEOUT_DEFAULT: Duration = Duration::from_secs(15);

/// The pause before a shard is tried at another node.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub async fn run(globals: &Globals, output: &Output, command: Backup, has_keyspace: bool) -> anyhow::Result<ExitCode> {
    let timeout = globals.timeout.unwrap_or(TIMEOUT_DEFAULT);
    let only = if has_keyspace { Some(globals.keyspace.clone()) } else { None };
    let open = |location| Destination::open(location, timeout, false);
    match &command {
        Backup::Create(create) => {
            // The store creates files and directories with the default mode, and the destination may be open to all.
            umask(Mode::RWXG | Mode::RWXO);
            let connections = Connections::new(globals, timeout)?;
            let destination = Destination::open(&create.location, timeout, true)?;
            Box::pin(schedule::create(connections, destination, output, create, only)).await
        }
        Backup::List(location) => inspect::list(&open(location)?, output).await,
        Backup::Verify(verify) => inspect::verify(&open(&verify.location)?, output, verify.id.as_deref()).await,
        Backup::Prune(prune) => Box::pin(prune::command(globals, &open(&prune.location)?, output, prune)).await,
        Backup::Restore(restore) => {
            let cluster = Cluster::new(globals, timeout)?;
            let destination = open(&restore.location)?;
            Box::pin(restore::restore(&cluster, &destination, output, restore, only.as_deref())).await
        }
    }
}

/// The cluster that is backed up or restored into.
struct Cluster {
    client: Client,
    backups: Backups,
    endpoints: Vec<String>,
    timeout: Duration,
}

impl Cluster {
    fn new(globals: &Globals, timeout: Duration) -> anyhow::Result<Self> {
        let request_timeout = globals.timeout.unwrap_or(REQUEST_TIMEOUT_DEFAULT);
        Cluster::connect(globals.endpoints.clone(), globals.security.clone(), request_timeout, timeout)
    }

    /// Connects on first use.
    fn connect(
        endpoints: Vec<String>,
        security: Security,
        request_timeout: Duration,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let traceparent = crate::trace::traceparent();
        let options = Options { timeout: request_timeout, traceparent, ..Options::default() };
        let client = Client::new_secure(endpoints.iter().cloned(), options, security)?;
        Ok(Cluster { backups: client.backups(), client, endpoints, timeout })
    }

    /// The nodes to try for a shard: its leader or its other replicas first, and last the endpoints, in case only they
    /// can be reached.
    fn nodes_for(&self, shard: &proto::Shard, is_leader_first: bool) -> Vec<String> {
        let mut replicas = shard.replicas.clone();
        let turn = (shard.id as usize).checked_rem(replicas.len()).unwrap_or(0);
        replicas.rotate_left(turn);
        replicas.sort_by_key(|replica| (shard.leader == Some(replica.node)) != is_leader_first);
        let mut nodes: Vec<String> = replicas.into_iter().map(|replica| replica.address).collect();
        let others: Vec<String> = self.endpoints.iter().filter(|it| !nodes.contains(it)).cloned().collect();
        nodes.extend(others);
        nodes
    }
}

/// Completes at Ctrl-C or SIGTERM.
fn interruption() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Unix milliseconds as `--at` takes them.
fn time_text(unix_ms: u64) -> String {
    let time = chrono::DateTime::from_timestamp_millis(unix_ms as i64).unwrap_or_default();
    time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

/// Tells people something that is neither an error nor the result.
fn note(output: &Output, text: &str) {
    if !output.quiet {
        crate::exit::print_stderr(text);
    }
}
