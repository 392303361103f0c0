//! Low-disk nemesis: a node reads that its free space is below the low-water mark, although its writes still succeed.
//!
//! This is how a disk normally fills; `disk-full` is the case in which `ENOSPC` comes first.

use super::{Cluster, Nemesis, Observation, Outcome, details, pick_targets};
use crate::real::admin_client;
use anyhow::Result;
use futures::future::BoxFuture;
use rand::rngs::SmallRng;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A node looks at its disk several times within this.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(10);

pub struct LowDisk {
    target: String,
    rng: SmallRng,
    nodes: Vec<u64>,
}

impl LowDisk {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        LowDisk { target: target.to_owned(), rng, nodes: Vec::new() }
    }

    /// Returns whether all its nodes report that state in time.
    async fn set_full(&self, cluster: &mut Cluster, is_full: bool) -> Result<bool> {
        for number in &self.nodes {
            cluster.node(*number).fake_free_space(is_full)?;
        }
        let until = Instant::now() + NOTICE_TIMEOUT;
        for number in &self.nodes {
            loop {
                let status = admin_client::status_of(cluster, *number).await;
                if status.is_some_and(|it| it.degraded.iter().any(|why| why.starts_with("disk_full")) == is_full) {
                    break;
                }
                if Instant::now() > until {
                    return Ok(false);
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(true)
    }
}

impl Nemesis for LowDisk {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            self.nodes = match pick_targets(&self.target, cluster, &mut self.rng) {
                Ok(nodes) => nodes,
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            if self.set_full(cluster, true).await? {
                Ok(Outcome::Installed(details(&self.nodes, [])))
            } else {
                Ok(Outcome::Indeterminate(format!("nodes {:?} did not report a full disk", self.nodes)))
            }
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let has_recovered = self.set_full(cluster, false).await?;
            Ok(details(&self.nodes, [("recovered", crate::history::Value::Bool(has_recovered))]).into())
        })
    }
}
