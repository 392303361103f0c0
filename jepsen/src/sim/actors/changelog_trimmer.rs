//! Trims changelogs at random, so that readers have to resync, and sweeps the history below its floor.
//!
//! Each replica is trimmed on its own: changelog retention is not replicated.

use super::cp_client::WorkloadContext;
use crate::sim::env::rng::SimRng;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long to wait for a paused machine.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(500);

pub struct ChangelogTrimmer {
    ctx: WorkloadContext,
    rng: SimRng,
}

impl ChangelogTrimmer {
    pub fn new(seed: u64, ctx: WorkloadContext) -> Self {
        ChangelogTrimmer { ctx, rng: SimRng::new(seed, "trimmer") }
    }

    /// Runs until the workload ends. Does nothing unless the scenario trims changelogs.
    pub async fn run(mut self) {
        let Some(bytes_max) = self.ctx.scenario.changelog_bytes else { return };
        while Instant::now() < self.ctx.until {
            sleep(self.rng.millis(200..2_500)).await;
            let id = *self.rng.pick(&self.ctx.nodes());
            let Some((node, boot)) = self.ctx.network.node(id) else { continue };
            let is_awake = timeout(PAUSE_TIMEOUT, self.ctx.network.wait_unpaused(id)).await.is_ok();
            if !is_awake || !boot.is_running() {
                continue;
            }
            for status in node.status().replicas {
                let ap = node.replicas().ap_replica(status.shard).filter(|_| self.ctx.scenario.has_ap_changelog());
                if let Some(replica) = ap
                    && self.rng.hits(200)
                {
                    let trimmed = replica.shard().trim_changelog(0, bytes_max);
                    self.ctx.trace.event(format_args!("node {id}: changelog of shard {}: {trimmed:?}", status.shard));
                }
                let replica = node.replica(status.shard).filter(|_| self.rng.hits(500));
                let Some(replica) = replica else { continue };
                let trimmed = replica.shard().trim_changelog(u64::MAX, bytes_max);
                self.ctx.trace.event(format_args!("node {id}: changelog of shard {}: {trimmed:?}", status.shard));
                // A sweep that fails is repeated by the node.
                drop(replica.shard().sweep_history());
            }
        }
    }
}
