//! The event `damage-table`: flips one bit among the rows of a node, for good, and starts a scrub.
//!
//! The node is stopped for it, so that its rows are in files and no cache hides the damage.
//!
//! **Invariant.** The node must find the damage and replace its engine, without help.

use super::{Cluster, Nemesis, Observation, Outcome, corrupt_engine, corrupt_journal, count, details, pick_targets};
use crate::real::{administrator::Administrator, node::Readiness};
use anyhow::{Result, ensure};
use futures::future::BoxFuture;
use rand::{Rng as _, rngs::SmallRng};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const RESTART_TIMEOUT: Duration = Duration::from_secs(15);
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

/// About what follows the rows of a small file. RocksDB does not open if that part is damaged.
const TRAILER_BYTES: usize = 2_048;

/// The end of the property `rocksdb.column.family.name`, and its value in a file of users' rows.
const DATA_COLUMN: &[u8] = b"namedata";

pub struct DamageTable {
    target: String,
    rng: SmallRng,
    damaged: Option<u64>,
}

impl DamageTable {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        DamageTable { target: target.to_owned(), rng, damaged: None }
    }
}

/// The largest file of users' rows, and the bytes at its start that are certainly rows.
fn largest_table(data: &Path) -> Result<Option<(u64, PathBuf)>> {
    let mut tables = Vec::new();
    for file in corrupt_engine::sst_files(data)? {
        let bytes = fs::read(&file)?;
        let (rows, trailer) = bytes.split_at(bytes.len().saturating_sub(TRAILER_BYTES));
        if rows.len() >= 2 && trailer.windows(DATA_COLUMN.len()).any(|window| window == DATA_COLUMN) {
            tables.push((rows.len() as u64 / 2, file));
        }
    }
    Ok(tables.into_iter().max())
}

async fn wait_for_repair(cluster: &mut Cluster, node: u64) -> Result<()> {
    let until = Instant::now() + REPAIR_TIMEOUT;
    while cluster.node(node).counter("kv_storage_salvages_total").await.unwrap_or(0) == 0 {
        ensure!(Instant::now() < until, "n{node} has not repaired its engine: {}", cluster.node(node).last_message());
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

impl Nemesis for DamageTable {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let node = match pick_targets(&self.target, cluster, &mut self.rng) {
                Ok(nodes) => nodes[0],
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            cluster.node(node).stop_gracefully(RESTART_TIMEOUT).await?;
            let Some((row_bytes, file)) = largest_table(&cluster.node(node).data())? else {
                cluster.launch(node)?;
                return Ok(Outcome::Skipped(format!("n{node} has too few rows")));
            };
            let offset = self.rng.random_range(0..row_bytes);
            corrupt_journal::flip_at(&file, offset, 1)?;
            cluster.launch(node)?;
            self.damaged = Some(node);
            if !matches!(cluster.node(node).readiness(RESTART_TIMEOUT).await, Readiness::Ready) {
                return Ok(Outcome::Indeterminate(format!("n{node} is not ready after the damage")));
            }
            Administrator::of(cluster)?.client.admin().start_scrub().await;
            Ok(Outcome::Installed(details(&[node], [("offset", count(offset))])))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let Some(node) = self.damaged.take() else { return Ok(details(&[], []).into()) };
            let repaired = wait_for_repair(cluster, node).await;
            cluster.pending_ops.record_failure("damage-table", repaired);
            Ok(details(&[node], []).into())
        })
    }
}
