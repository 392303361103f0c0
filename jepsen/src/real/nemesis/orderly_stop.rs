//! The event `orderly-stop`: stops all nodes with `SIGTERM`, one after the other, and starts them again.
//!
//! A node that stays up alone resigns its leaderships, so the replicas come back with different views of their last
//! leader. The event first writes keys with a time to live into a keyspace that no request wakes afterwards.
//!
//! **Invariant.** Every node must stop in time, and must then expire those keys without a request.

use super::{Cluster, Nemesis, Observation, Outcome, details};
use crate::real::{administrator::Administrator, cluster::NODE_TIMEOUT, node::Readiness};
use anyhow::{Result, ensure};
use futures::future::BoxFuture;
use rand::{RngExt as _, rngs::SmallRng, seq::SliceRandom as _};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const KEYSPACE: &str = "orderly-stop";
const SHARDS: u32 = 6;
const KEYS: u32 = 48;

/// Long enough that the keys are due only after the restart, which wakes some shards by accident.
const TIME_TO_LIVE: Duration = Duration::from_secs(18);

/// How long after their time, or after the restart if that is later, the keys may still be readable.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(8);

/// How long the last node stays up alone. A leader resigns after a few seconds without its majority.
const ALONE_MS: std::ops::Range<u64> = 0..8_000;

pub struct OrderlyStop {
    rng: SmallRng,
    stopped: Vec<u64>,
    due_at: Instant,
}

impl OrderlyStop {
    pub fn new(rng: SmallRng) -> Self {
        OrderlyStop { rng, stopped: Vec::new(), due_at: Instant::now() }
    }

    async fn write_keys(&mut self, administrator: &Administrator) -> Result<()> {
        administrator.ensure_keyspace(KEYSPACE, SHARDS).await?;
        let keyspace = administrator.client.keyspace(KEYSPACE);
        for number in 0..KEYS {
            keyspace.put(format!("key{number}"), "v").ttl(TIME_TO_LIVE).await?;
        }
        self.due_at = Instant::now() + TIME_TO_LIVE;
        Ok(())
    }

    async fn begin(&mut self, cluster: &mut Cluster) -> Result<Outcome> {
        let administrator = Administrator::of(cluster)?;
        if let Some(why) = administrator.missing_kvctl() {
            return Ok(Outcome::Skipped(why));
        }
        if let Err(error) = Box::pin(self.write_keys(&administrator)).await {
            return Ok(Outcome::Skipped(format!("{error:#}")));
        }
        let mut nodes = cluster.members();
        nodes.shuffle(&mut self.rng);
        for number in &nodes {
            if nodes.last() == Some(number) {
                sleep(Duration::from_millis(self.rng.random_range(ALONE_MS))).await;
            }
            if !cluster.node(*number).stop_gracefully(NODE_TIMEOUT).await? {
                cluster.pending_ops.failures.push(format!("orderly-stop: n{number} did not stop in time"));
            }
            cluster.node(*number).hold_down(true);
        }
        self.stopped = nodes;
        Ok(Outcome::Installed(details(&self.stopped, [])))
    }

    /// A scan at `local` wakes no shard, so it cannot cause the expiry that it waits for.
    async fn check_expiry(&self, cluster: &mut Cluster) -> Result<()> {
        for number in &self.stopped {
            let is_ready = matches!(cluster.node(*number).readiness(NODE_TIMEOUT).await, Readiness::Ready);
            ensure!(is_ready, "n{number} is not ready after its restart");
        }
        sleep_until(self.due_at).await;
        let until = Instant::now() + EXPIRY_DELAY_MAX;
        let administrator = Administrator::of(cluster)?;
        for endpoint in cluster.endpoints() {
            let scan = format!("--via {endpoint} -k {KEYSPACE} -q -o raw scan --level local");
            loop {
                let output = administrator.kvctl_output(&scan).await?;
                if output.status.success() && output.stdout.is_empty() {
                    break;
                }
                let said = String::from_utf8_lossy(&output.stderr);
                ensure!(Instant::now() < until, "{endpoint} does not show that its keys have expired {}", said.trim());
                sleep(Duration::from_millis(200)).await;
            }
        }
        Ok(())
    }
}

impl Nemesis for OrderlyStop {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.begin(cluster))
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            cluster.bring_back(&self.stopped)?;
            if !self.stopped.is_empty() {
                let expired = self.check_expiry(cluster).await;
                cluster.pending_ops.record_failure("orderly-stop", expired);
            }
            Ok(details(&self.stopped, []).into())
        })
    }
}
