//! Power loss nemesis: kills nodes and discards or tears their unsynced writes.
//!
//! Syncs may be slowed just before, so that a fast disk still has unsynced data.
//!
//! **Invariant.** Power loss is applied only if the shim recorded every change. Otherwise the result could be a state
//! that no real disk produces.

use super::{Cluster, Nemesis, NemesisSpec, Observation, Outcome, count, details, pick_targets};
use crate::{
    history::Value,
    real::{
        fault_locks::FaultLock,
        power::LossStats,
        shim::{
            Shim,
            layout::{ALL_PARTS, Fault},
        },
        units,
    },
};
use anyhow::{Context, Result};
use futures::future::BoxFuture;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::time::Duration;
use tokio::time::sleep;

/// Default range of the sync delay before the loss.
const DELAY: &str = "0ms..300ms";

pub struct PowerLoss {
    target: String,
    delay: Duration,
    rng: SmallRng,
    powered_off: Vec<u64>,
}

impl PowerLoss {
    pub fn new(spec: &NemesisSpec, target: &str, mut rng: SmallRng) -> Result<Self> {
        let range = units::duration_range(spec.delay.as_deref().unwrap_or(DELAY)).context("delay")?;
        // Use the minimum delay half of the time.
        let delay = if rng.random() { rng.random_range(range) } else { *range.start() };
        Ok(PowerLoss { target: target.to_owned(), delay, rng, powered_off: Vec::new() })
    }
}

/// Whether nothing was unsynced, which makes the power loss a plain kill.
fn nothing_was_unsynced(lost: &LossStats) -> bool {
    lost.unsynced_sectors + lost.unsynced_names == 0
}

impl Nemesis for PowerLoss {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let nodes = match pick_targets(&self.target, cluster, &mut self.rng) {
                Ok(nodes) => nodes,
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            let mut shims = Vec::new();
            for number in &nodes {
                let shim = match cluster.node(*number).shim() {
                    Ok(shim) => shim.clone(),
                    Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
                };
                if let Some(why) = shim.power_loss_blocker() {
                    return Ok(Outcome::Skipped(format!("n{number}: {why}")));
                }
                shims.push((*number, shim));
            }
            let delay_ns = u64::try_from(self.delay.as_nanos())?;
            if delay_ns > 0 {
                if let Err(reason) = cluster.lock_fault(&nodes, FaultLock::SlowSync) {
                    return Ok(Outcome::Skipped(reason.to_string()));
                }
                for (_, shim) in shims.iter() {
                    shim.arm(Fault::SlowSync, ALL_PARTS, None, delay_ns)?;
                }
            }
            sleep(self.delay).await;
            // Kill all nodes at once, before any disk is modified.
            self.powered_off = cluster.bring_down(&nodes)?;
            if delay_ns > 0 {
                for (number, shim) in shims.iter() {
                    shim.disarm(Fault::SlowSync)?;
                    cluster.node(*number).unlock_fault(FaultLock::SlowSync);
                }
            }
            let shims: Vec<Shim> = shims
                .into_iter()
                .filter(|(number, _)| self.powered_off.contains(number))
                .map(|(_, shim)| shim)
                .collect();
            if shims.is_empty() {
                return Ok(Outcome::Skipped("no node is up".to_owned()));
            }
            if let Some(why) = shims.iter().find_map(|shim| shim.coverage_gap()) {
                return Ok(Outcome::Indeterminate(format!("killed without discarding unsynced data: {why}")));
            }
            let mut rng = SmallRng::seed_from_u64(self.rng.random());
            // Sometimes drop all unsynced data on every node, so that no replica can make up for another.
            let loses_all = rng.random_bool(0.3);
            let lose = move || {
                let mut all = LossStats::default();
                for shim in &shims {
                    all.add(&shim.lose_power(loses_all, &mut rng)?);
                }
                anyhow::Ok(all)
            };
            let lost = tokio::task::spawn_blocking(lose).await?.context("cannot discard the unsynced data")?;
            if nothing_was_unsynced(&lost) {
                return Ok(Outcome::Indeterminate("killed, and nothing was unsynced".to_owned()));
            }
            let fields = [
                ("syncs_slower_by_ms", count(delay_ns / 1_000_000)),
                ("unsynced_sectors", count(lost.unsynced_sectors)),
                ("sectors_lost", count(lost.sectors)),
                ("lengths_lost", count(lost.lengths)),
                ("unsynced_names", count(lost.unsynced_names)),
                ("names_lost", count(lost.names)),
                ("nothing_survives", Value::Bool(loses_all)),
            ];
            Ok(Outcome::Installed(details(&self.powered_off, fields)))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            cluster.bring_back(&self.powered_off)?;
            Ok(details(&self.powered_off, [("started_again", Value::Bool(true))]).into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_loss_needs_unsynced_data() {
        assert!(nothing_was_unsynced(&LossStats::default()));
        assert!(!nothing_was_unsynced(&LossStats { unsynced_names: 1, ..LossStats::default() }));
        // Unsynced data counts even if all of it survived.
        assert!(!nothing_was_unsynced(&LossStats { unsynced_sectors: 1, ..LossStats::default() }));
    }
}
