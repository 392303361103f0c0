//! The event `damage-table`: flips one bit among the rows of a node, for good, and starts a scrub.
//!
//! The node is stopped for it, so that its rows are in files and no cache hides the damage. With `disturbed-repair`, a
//! second fault begins before the scrub, on this node or another, so that attempts to repair it fail or are
//! interrupted.
//!
//! **Invariant.** The node must find the damage and replace its engine, without help.

use super::{
    Cluster, FaultPlan, Nemesis, NemesisSpec, Observation, Outcome, corrupt_engine, corrupt_journal, count, details,
    pick_targets,
};
use crate::{
    history::Value,
    real::{administrator::Administrator, node::Readiness},
};
use anyhow::{Result, ensure};
use futures::future::BoxFuture;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const RESTART_TIMEOUT: Duration = Duration::from_secs(15);
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

/// Short, because the second fault may keep a node from answering.
const SCRUB_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// About what follows the rows of a small file. RocksDB does not open if that part is damaged.
const TRAILER_BYTES: usize = 2_048;

/// The end of the property `rocksdb.column.family.name`, and its value in a file of users' rows.
const DATA_COLUMN: &[u8] = b"namedata";

/// The kind, target and delay of each fault that may meet a repair.
const SECOND_FAULTS: [(&str, &str, Option<&str>); 6] = [
    ("kill", "one", None),
    ("pause", "one", None),
    ("partition", "one", None),
    ("hold-lane", "requests", None),
    ("slow-sync", "one", Some("500ms..3s")),
    ("power-loss", "one", None),
];

pub struct DamageTable {
    target: String,
    rng: SmallRng,
    /// The node and its file.
    damaged: Option<(u64, PathBuf)>,
    second: Option<(String, Box<dyn Nemesis>)>,
}

impl DamageTable {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        DamageTable { target: target.to_owned(), rng, damaged: None, second: None }
    }

    /// Draws a second fault, which lasts for the hold time.
    pub fn disturbed(spec: &NemesisSpec, target: &str, mut rng: SmallRng) -> Result<Self> {
        let (fault, second_target, delay) = *SECOND_FAULTS.choose(&mut rng).expect("the list is not empty");
        let plan = FaultPlan::of(&NemesisSpec {
            fault: fault.to_owned(),
            target: Some(second_target.to_owned()),
            delay: delay.map(str::to_owned),
            ..spec.clone()
        })?;
        let second = (plan.kind.build)(&plan.spec, &plan.target, SmallRng::from_rng(&mut rng))?;
        Ok(DamageTable { second: Some((plan.name(), second)), ..DamageTable::new(target, rng) })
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

/// A restart resets the counter of salvages and ends the scrub. So the end of the file counts too, and the scrub is
/// started again.
async fn wait_for_repair(cluster: &mut Cluster, node: u64, file: &Path) -> Result<()> {
    let until = Instant::now() + REPAIR_TIMEOUT;
    let admin = Administrator::of(cluster)?.client.admin();
    while file.exists() && cluster.node(node).counter("kv_storage_salvages_total").await.unwrap_or(0) == 0 {
        // Starting a scrub replaces one that is running.
        let mut scrubs = admin.scrub_status().await.into_iter().filter_map(|report| report.progress.ok());
        if !scrubs.any(|scrub| scrub.node == node && scrub.state == "running") {
            admin.start_scrub().await;
        }
        ensure!(Instant::now() < until, "n{node} has not repaired its engine: {}", cluster.node(node).last_message());
        sleep(Duration::from_millis(500)).await;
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
            self.damaged = Some((node, file));
            if !matches!(cluster.node(node).readiness(RESTART_TIMEOUT).await, Readiness::Ready) {
                return Ok(Outcome::Indeterminate(format!("n{node} is not ready after the damage")));
            }
            let mut fields = vec![("offset", count(offset))];
            if let Some((name, second)) = &mut self.second {
                match second.start(cluster).await? {
                    Outcome::Installed(seen) => fields.extend([("second_fault", Value::from(&**name)), ("hit", seen)]),
                    Outcome::Skipped(why) | Outcome::Indeterminate(why) => {
                        return Ok(Outcome::Indeterminate(format!("{name}: {why}")));
                    }
                }
            }
            Administrator::of(cluster)?.client.admin().with_timeout(SCRUB_REQUEST_TIMEOUT).start_scrub().await;
            Ok(Outcome::Installed(details(&[node], fields)))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let Some((node, file)) = self.damaged.take() else { return Ok(details(&[], []).into()) };
            if let Some((_, second)) = &mut self.second {
                second.stop(cluster).await?;
            }
            let repaired = wait_for_repair(cluster, node, &file).await;
            cluster.pending_ops.record_failure("damage-table", repaired);
            Ok(details(&[node], []).into())
        })
    }
}
