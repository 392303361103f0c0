//! The fault `flap`: one node hangs again and again, with some seconds of health between.
//!
//! **Invariant.** After its second hang the node must lead nothing, so that its later hangs interrupt no shard. Another
//! fault could make it win an election, so this holds only for faults that do not overlap.

use super::{Cluster, Nemesis, Observation, Outcome, count, details, members::led_by, pick_targets};
use crate::history::Value;
use anyhow::Result;
use futures::future::BoxFuture;
use rand::{RngExt as _, rngs::SmallRng};
use std::time::Duration;
use tokio::time::sleep;

/// Long enough for the others to count the node as lost.
const HANG_MS: std::ops::Range<u64> = 3_500..5_000;

/// Long enough for a node that failed only once to get its leaderships back.
const HEALTH_MS: std::ops::Range<u64> = 8_000..12_000;

/// The hangs that may interrupt shards.
const HANGS_TOLERATED: usize = 2;

/// All hangs but the last happen in `start`. The last one lasts for the hold time.
pub struct Flap {
    target: String,
    rng: SmallRng,
    paused: Option<u64>,
}

impl Flap {
    pub fn new(target: &str, rng: SmallRng) -> Self {
        Flap { target: target.to_owned(), rng, paused: None }
    }

    async fn begin(&mut self, cluster: &mut Cluster) -> Result<Outcome> {
        let node = match pick_targets(&self.target, cluster, &mut self.rng) {
            Ok(nodes) => nodes[0],
            Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
        };
        let mut led = Vec::new();
        for _ in 0..HANGS_TOLERATED {
            led.push(count(led_by(cluster, node).len() as u64));
            cluster.node(node).pause(true)?;
            sleep(Duration::from_millis(self.rng.random_range(HANG_MS))).await;
            cluster.node(node).pause(false)?;
            sleep(Duration::from_millis(self.rng.random_range(HEALTH_MS))).await;
        }
        let shards = led_by(cluster, node);
        if !shards.is_empty() {
            let failure = format!("flap: n{node} leads the shards {shards:?} again after {HANGS_TOLERATED} hangs");
            cluster.pending_ops.failures.push(failure);
        }
        if !cluster.node(node).pause(true)? {
            return Ok(Outcome::Indeterminate(format!("n{node} has ended")));
        }
        self.paused = Some(node);
        Ok(Outcome::Installed(details(&[node], [("led_before_hangs", Value::List(led))])))
    }
}

impl Nemesis for Flap {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.begin(cluster))
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            if let Some(node) = self.paused {
                cluster.node(node).pause(false)?;
            }
            Ok(details(self.paused.as_slice(), []).into())
        })
    }
}
