//! The events `bulk-load` and `idle`.
//!
//! `idle` stops all clients until a shard has hibernated, reads it, lets it hibernate again, and ends with a write.
//!
//! **Invariant.** A shard hibernates only when its replicas are up to date. So a snapshot that is sent from then on,
//! while no replica moves, is a violation, and so is a slow first write.

use super::{Cluster, Nemesis, Observation, Outcome, count, details};
use crate::real::{admin_client, administrator::Administrator, cluster::NODE_TIMEOUT};
use anyhow::{Context, Result, ensure};
use futures::future::BoxFuture;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A CP keyspace of one shard.
pub(super) const BULK: &str = "bulk";

/// Together 40 MiB, which is enough log for a purge.
const BATCHES: usize = 20;
const BATCH_ROWS: usize = 32;
const ROW_BYTES: usize = 64 << 10;

/// Allows for the flush that hibernation waits for.
const HIBERNATE_TIMEOUT: Duration = Duration::from_secs(20);

const FIRST_WRITE_MAX: Duration = Duration::from_secs(2);

/// How long the clients run again before the snapshots are counted.
const WAKE_TIME: Duration = Duration::from_secs(1);

pub(super) async fn load(administrator: &Administrator) -> Result<()> {
    let keyspace = administrator.client.keyspace(BULK);
    for batch in 0..BATCHES {
        let rows = (0..BATCH_ROWS).map(|row| (format!("{batch}/{row}"), vec![b'x'; ROW_BYTES]));
        for written in keyspace.put_many(rows).await {
            written.context("the bulk load failed")?;
        }
    }
    Ok(())
}

/// Loads one shard while the clients run.
pub struct BulkLoad;

impl Nemesis for BulkLoad {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let administrator = Administrator::of(cluster)?;
            let loaded = async {
                administrator.ensure_keyspace(BULK, 1).await?;
                load(&administrator).await
            };
            cluster.pending_ops.record_failure("bulk-load", loaded.await);
            Ok(Outcome::Installed(details(&[], [("bytes", count((BATCHES * BATCH_ROWS * ROW_BYTES) as u64))])))
        })
    }

    fn stop<'a>(&'a mut self, _cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async { Ok(details(&[], []).into()) })
    }
}

/// What tells a needless snapshot from that of a move.
struct Counts {
    snapshots: u64,
    /// The number of operators so far; `None` while one runs.
    operators: Option<usize>,
}

impl Counts {
    async fn of(cluster: &Cluster) -> Result<Counts> {
        let operators = admin_client::all_operators(cluster, NODE_TIMEOUT).await?;
        let is_settled = operators.iter().all(|it| ["done", "failed", "cancelled"].contains(&it.state.as_str()));
        let mut snapshots = 0;
        for node in &cluster.nodes {
            snapshots += node.counter("kv_consensus_snapshots_sent_total").await.unwrap_or(0);
        }
        Ok(Counts { snapshots, operators: is_settled.then_some(operators.len()) })
    }
}

/// A phase without requests.
pub struct Idle {
    loads_first: bool,
    /// Set once the shard has hibernated.
    before: Option<(Administrator, Counts)>,
}

impl Idle {
    pub fn new(target: &str) -> Self {
        Idle { loads_first: target == "after-load", before: None }
    }

    /// Returns whether the shard hibernated.
    async fn begin(&mut self, cluster: &Cluster) -> Result<bool> {
        let administrator = Administrator::of(cluster)?;
        administrator.ensure_keyspace(BULK, 1).await?;
        if self.loads_first {
            load(&administrator).await?;
        }
        cluster.is_idle.send_replace(true);
        let keyspace = administrator.client.keyspace(BULK);
        let shard = keyspace.put("idle", "before").await?.receipt.shard.0;
        if !wait_hibernated(cluster, shard).await {
            return Ok(false);
        }
        // The log is purged only while the shard is awake, and up to the flush that hibernation made.
        keyspace.get("idle").await?;
        if !wait_hibernated(cluster, shard).await {
            return Ok(false);
        }
        self.before = Some((administrator, Counts::of(cluster).await?));
        Ok(true)
    }
}

async fn wait_hibernated(cluster: &Cluster, shard: u64) -> bool {
    let until = Instant::now() + HIBERNATE_TIMEOUT;
    while Instant::now() < until {
        sleep(Duration::from_millis(200)).await;
        let mut roles = Vec::new();
        for number in cluster.members() {
            let replicas = admin_client::status_of(cluster, number).await.unwrap_or_default().replicas;
            roles.extend(replicas.into_iter().filter(|replica| replica.shard == shard).map(|replica| replica.role));
        }
        if !roles.is_empty() && roles.iter().all(|role| role == "closed") {
            return true;
        }
    }
    false
}

async fn wake(cluster: &Cluster, administrator: &Administrator, before: &Counts) -> Result<()> {
    let began = Instant::now();
    administrator.client.keyspace(BULK).put("idle", "after").await?;
    let took = began.elapsed();
    cluster.is_idle.send_replace(false);
    sleep(WAKE_TIME).await;
    let after = Counts::of(cluster).await?;
    let may_have_moved = before.operators.is_none() || before.operators != after.operators;
    let sent = after.snapshots.saturating_sub(before.snapshots);
    ensure!(sent == 0 || may_have_moved, "{sent} snapshots were sent to replicas that were up to date");
    ensure!(took <= FIRST_WRITE_MAX, "the first write took {} ms", took.as_millis());
    Ok(())
}

impl Nemesis for Idle {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let began = self.begin(cluster).await;
            if matches!(began, Ok(true)) {
                return Ok(Outcome::Installed(details(&[], [])));
            }
            cluster.pending_ops.record_failure("idle", began.map(drop));
            Ok(Outcome::Indeterminate("the shard did not hibernate".to_owned()))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            if let Some((administrator, before)) = self.before.take() {
                let woken = wake(cluster, &administrator, &before).await;
                cluster.pending_ops.record_failure("idle", woken);
            }
            cluster.is_idle.send_replace(false);
            Ok(details(&[], []).into())
        })
    }
}
