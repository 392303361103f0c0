//! Trimmer: cuts diaries back here and there, so that readers fall off.
//!
//! **Invariant.** Each replica by itself: how far back a diary reaches is never agreed upon.

use super::{chance::SimRng, workload::WorkloadContext};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long it waits for a machine that gets no turns.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Cuts diaries back.
pub struct ChangelogTrimmer {
    ctx: WorkloadContext,
    rng: SimRng,
}

impl ChangelogTrimmer {
    /// One that has cut nothing.
    pub fn new(seed: u64, ctx: WorkloadContext) -> Self {
        ChangelogTrimmer { ctx, rng: SimRng::new(seed, "trimmer") }
    }

    /// Works until the desk closes, in worlds in which diaries are trimmed.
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
                if let Some(replica) = ap.filter(|_| self.rng.hits(200)) {
                    let trimmed = replica.shard().trim_changelog(0, bytes_max);
                    self.ctx.trace.event(format_args!("node {id}: changelog of shard {}: {trimmed:?}", status.shard));
                }
                let replica = node.replica(status.shard).filter(|_| self.rng.hits(500));
                let Some(replica) = replica else { continue };
                let trimmed = replica.shard().trim_changelog(u64::MAX, bytes_max);
                self.ctx.trace.event(format_args!("node {id}: diary of shard {}: {trimmed:?}", status.shard));
            }
        }
    }
}
