//! Clock skew nemeses: `clock-offset` shifts a process's wall clock, and `clock-strobe` flips it back and forth.
//!
//! The machine's clock and the monotonic clock are never changed.
//!
//! **Invariant.** The fault counts as installed only once the process has read a skewed time.

use super::{Cluster, Nemesis, NemesisSpec, Observation, Outcome, count, details, numbers, pick_targets};
use crate::{
    history::Value,
    real::{fault_locks::FaultLock, shim::layout::Counter, units},
};
use anyhow::{Context, Result};
use futures::future::BoxFuture;
use rand::{RngExt as _, rngs::SmallRng};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Default offset range.
const OFFSET: &str = "100ms..288s";

/// Default range of the strobe period.
const PERIOD: &str = "4ms..1s";

const READ_WITHIN: Duration = Duration::from_secs(3);

/// Skews the clocks of some nodes.
pub struct ClockSkew {
    target: String,
    offset_ms: i64,
    /// The strobe period; `None` for a constant offset.
    period: Option<Duration>,
    rng: SmallRng,
    targets: Vec<(u64, u64)>,
}

impl ClockSkew {
    pub fn new(is_strobe: bool, spec: &NemesisSpec, target: &str, mut rng: SmallRng) -> Result<Self> {
        let range = units::duration_range(spec.offset.as_deref().unwrap_or(OFFSET)).context("offset")?;
        let least = range.start().as_secs_f64().max(0.001);
        let most = range.end().as_secs_f64().max(0.001);
        // Log-uniform, to cover both offsets that a node tolerates and those it does not.
        let magnitude_ms = (rng.random_range(least.ln()..=most.ln()).exp() * 1_000.0) as i64;
        let offset_ms = if rng.random() { magnitude_ms } else { -magnitude_ms };
        let period = units::duration_range(spec.period.as_deref().unwrap_or(PERIOD)).context("period")?;
        let period = is_strobe.then(|| rng.random_range(period));
        Ok(ClockSkew { target: target.to_owned(), offset_ms, period, rng, targets: Vec::new() })
    }

    fn total_reads(&self, cluster: &mut Cluster) -> u64 {
        self.reads(cluster).into_iter().map(|(_, reads)| reads).sum()
    }

    /// Skewed clock reads per node, omitting nodes with none.
    fn reads(&self, cluster: &mut Cluster) -> Vec<(u64, u64)> {
        let reads = self.targets.iter().map(|(node, before)| {
            let now = cluster.node(*node).shim().map_or(0, |shim| shim.count(Counter::ClockReads));
            (*node, now.saturating_sub(*before))
        });
        reads.filter(|(_, reads)| *reads > 0).collect()
    }
}

impl Nemesis for ClockSkew {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let nodes = match pick_targets(&self.target, cluster, &mut self.rng) {
                Ok(nodes) => nodes,
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            let mut targets = Vec::new();
            for number in &nodes {
                match cluster.node(*number).shim() {
                    Ok(shim) => targets.push((*number, shim.count(Counter::ClockReads))),
                    Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
                }
            }
            if let Err(reason) = cluster.lock_fault(&nodes, FaultLock::Clock) {
                return Ok(Outcome::Skipped(reason.to_string()));
            }
            self.targets = targets;
            let offset_ns = self.offset_ms * 1_000_000;
            let mut fields = vec![("offset_ms", Value::Int(self.offset_ms))];
            for number in &nodes {
                let Ok(shim) = cluster.node(*number).shim() else { continue };
                match self.period {
                    None => shim.set_clock(offset_ns, 0, 0)?,
                    Some(period) => shim.set_clock(0, offset_ns, i64::try_from(period.as_nanos())?)?,
                }
            }
            if let Some(period) = self.period {
                fields.push(("period_ms", count(u64::try_from(period.as_millis())?)));
            }
            let until = Instant::now() + READ_WITHIN;
            while self.total_reads(cluster) == 0 {
                if Instant::now() > until {
                    return Ok(Outcome::Indeterminate(format!("nodes {nodes:?} did not read the clock")));
                }
                sleep(Duration::from_millis(20)).await;
            }
            Ok(Outcome::Installed(details(&numbers(&self.reads(cluster)), fields)))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let reads = self.reads(cluster);
            for (number, _) in &self.targets {
                cluster.node(*number).unlock_fault(FaultLock::Clock);
                if let Ok(shim) = cluster.node(*number).shim() {
                    shim.set_clock(0, 0, 0)?;
                }
            }
            let skewed_reads = reads.iter().map(|(_, reads)| reads).sum();
            Ok(details(&numbers(&reads), [("wrong_times_told", count(skewed_reads))]).into())
        })
    }
}
