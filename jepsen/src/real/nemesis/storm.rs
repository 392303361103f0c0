//! Restart storm nemesis: repeatedly kills and restarts every node without waiting for readiness.

use super::{Cluster, Nemesis, Observation, Outcome, count, details};
use anyhow::Result;
use futures::future::BoxFuture;
use rand::{RngExt as _, rngs::SmallRng, seq::SliceRandom as _};
use std::time::Duration;
use tokio::time::sleep;

/// How often every node is restarted.
const ROUNDS: u64 = 3;

/// Between two restarts.
const PAUSE_MS: std::ops::Range<u64> = 20..400;

/// All restarts happen in `start`; the hold time only adds a quiet period.
pub struct Storm {
    rng: SmallRng,
    restarts: u64,
}

impl Storm {
    pub fn new(rng: SmallRng) -> Self {
        Storm { rng, restarts: 0 }
    }
}

impl Nemesis for Storm {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let mut numbers = cluster.numbers();
            for _ in 0..ROUNDS {
                numbers.shuffle(&mut self.rng);
                for number in &numbers {
                    // A node that another fault holds down stays down.
                    self.restarts += u64::from(cluster.node(*number).kill()?);
                    cluster.launch(*number)?;
                    let pause_ms = self.rng.random_range(PAUSE_MS);
                    sleep(Duration::from_millis(pause_ms)).await;
                }
            }
            Ok(Outcome::Installed(details(&numbers, [("restarts", count(self.restarts))])))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let ended: Vec<u64> =
                cluster.nodes.iter().filter(|node| !node.is_running()).map(|node| node.number).collect();
            Ok(details(&ended, [("still_up", count((cluster.nodes.len() - ended.len()) as u64))]).into())
        })
    }
}
