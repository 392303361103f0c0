//! Waits until every shard of a new keyspace is ready and has a leader (CP) or all its replicas (AP).

use crate::{
    exit::{Incomplete, print_stderr},
    output::Output,
    shard_status::ShardStatuses,
};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use kvorum_api::proto::KeyspaceDescription;
use kvorum_client::admin::Admin;
use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub async fn wait(
    admin: &Admin,
    created: KeyspaceDescription,
    timeout: Duration,
    output: &Output,
) -> anyhow::Result<KeyspaceDescription> {
    let deadline = Instant::now() + timeout;
    let progress = Progress::start(created.shards.len(), output);
    let mut keyspace = created;
    loop {
        let ready = count_ready(admin, &keyspace).await;
        progress.show(ready, keyspace.shards.len());
        if ready == keyspace.shards.len() && ready > 0 {
            progress.bar.finish_and_clear();
            return Ok(keyspace);
        }
        if Instant::now() >= deadline {
            progress.bar.finish_and_clear();
            let name = &keyspace.name;
            let shards = keyspace.shards.len();
            return Err(Incomplete(format!(
                "{name} is created, and after {timeout:?} {ready} of {shards} shards are ready: `kvctl keyspace \
                 describe {name}` shows its progress"
            ))
            .into());
        }
        sleep(POLL_INTERVAL).await;
        match super::find(admin, &keyspace.name).await {
            Ok(found) => keyspace = found,
            // A node's map may lag briefly, so keep trying until the deadline.
            Err(error) => tracing::debug!(%error, "keyspace lookup failed; retrying"),
        }
    }
}

async fn count_ready(admin: &Admin, keyspace: &KeyspaceDescription) -> usize {
    let ready = || keyspace.shards.iter().filter(|shard| shard.state == "ready");
    if super::is_leaderless(keyspace) {
        let reports = admin.node_status().await;
        let statuses = ShardStatuses::of(&reports);
        return ready().filter(|shard| statuses.is_held(shard)).count();
    }
    if ready().all(|shard| shard.leader.is_some()) {
        return ready().count();
    }
    // The responding node may hold no replica of a shard, so get its leader from the nodes that do.
    let reports = admin.node_status().await;
    let statuses = ShardStatuses::of(&reports);
    ready().filter(|shard| shard.leader.is_some() || statuses.leader(shard.id).is_some()).count()
}

/// A bar on a terminal, lines elsewhere.
struct Progress {
    bar: ProgressBar,
    has_lines: bool,
    shown: std::cell::Cell<Option<usize>>,
}

impl Progress {
    fn start(shards: usize, output: &Output) -> Self {
        let is_terminal = io::stderr().is_terminal();
        let target = if output.quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let bar = ProgressBar::with_draw_target(Some(shards as u64), target);
        if let Ok(style) = ProgressStyle::with_template("{wide_bar} {pos} of {len} shards ready") {
            bar.set_style(style);
        }
        Progress { bar, has_lines: !output.quiet && !is_terminal, shown: std::cell::Cell::new(None) }
    }

    fn show(&self, ready: usize, shards: usize) {
        self.bar.set_position(ready as u64);
        if self.has_lines && self.shown.replace(Some(ready)) != Some(ready) {
            print_stderr(&format!("{ready} of {shards} shards ready"));
        }
    }
}
