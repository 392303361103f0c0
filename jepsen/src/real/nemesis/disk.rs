//! Disk fault nemeses: `slow-sync`, `failing-sync`, `write-error` and `disk-full`.
//!
//! If no node hits the fault by itself, one is restarted, because startup always syncs and allocates.
//!
//! **Invariant.** The fault counts as installed only once the shim has counted a hit. Afterwards, nodes that exited or
//! are poisoned are restarted, as an administrator would do.

use super::{Cluster, Nemesis, NemesisSpec, Observation, Outcome, count, details, numbers, pick_targets};
use crate::{
    history::Value,
    real::{
        fault_locks::FaultLock,
        names,
        shim::layout::{ALL_PARTS, Counter, Fault, Part},
        units,
    },
};
use anyhow::{Result, bail};
use futures::future::BoxFuture;
use rand::{RngExt as _, rngs::SmallRng};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time for a running node to hit the fault.
const HIT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Time for a restarted node to hit the fault.
const RESTART_HIT_TIMEOUT: Duration = Duration::from_secs(6);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFaultKind {
    SlowSync,
    FailingSync,
    WriteError,
    DiskFull,
}

impl DiskFaultKind {
    fn fault(self) -> Fault {
        match self {
            DiskFaultKind::SlowSync => Fault::SlowSync,
            DiskFaultKind::FailingSync => Fault::FailSync,
            DiskFaultKind::WriteError => Fault::FailWrite,
            DiskFaultKind::DiskFull => Fault::DiskFull,
        }
    }

    fn counter(self) -> (&'static str, Counter) {
        match self {
            DiskFaultKind::SlowSync => ("syncs_delayed", Counter::SyncsDelayed),
            DiskFaultKind::FailingSync => ("syncs_failed", Counter::SyncsFailed),
            DiskFaultKind::WriteError => ("writes_refused", Counter::WritesRefused),
            DiskFaultKind::DiskFull => ("room_refused", Counter::RoomRefused),
        }
    }
}

/// Injects a disk fault on some nodes.
pub struct DiskFault {
    kind: DiskFaultKind,
    target: String,
    parts: u64,
    times: Option<u64>,
    delay: Duration,
    rng: SmallRng,
    /// The target nodes, each with its hit count before the fault.
    targets: Vec<(u64, u64)>,
}

impl DiskFault {
    pub fn new(kind: DiskFaultKind, spec: &NemesisSpec, target: &str, mut rng: SmallRng) -> Result<Self> {
        let parts = match spec.part.as_deref() {
            None | Some("all") => ALL_PARTS,
            Some("journal") => Part::Journal as u64,
            Some("engine") => Part::Engine as u64,
            Some(other) => {
                bail!("{}: {}", spec.fault, names::unknown("part", other, ["journal", "engine", "all"].into_iter()))
            }
        };
        let delay = match (kind, &spec.delay) {
            (DiskFaultKind::SlowSync, None) => {
                bail!("slow-sync: delay is missing: without it the fault does nothing")
            }
            (DiskFaultKind::SlowSync, Some(delay)) => {
                let range = units::duration_range(delay)?;
                if range.end().is_zero() {
                    bail!("slow-sync: a delay of 0s does nothing: write a longer one");
                }
                rng.random_range(range)
            }
            _ => Duration::ZERO,
        };
        if spec.times == Some(0) {
            bail!("{}: times: 0: it does nothing", spec.fault);
        }
        let target = target.to_owned();
        Ok(DiskFault { kind, target, parts, times: spec.times, delay, rng, targets: Vec::new() })
    }

    fn total_hits(&self, cluster: &mut Cluster) -> u64 {
        self.hits_by_node(cluster).into_iter().map(|(_, hits)| hits).sum()
    }

    /// Hits per node, omitting nodes with none.
    fn hits_by_node(&self, cluster: &mut Cluster) -> Vec<(u64, u64)> {
        let (_, counter) = self.kind.counter();
        let counts = self.targets.iter().map(|(node, before)| {
            let now = cluster.node(*node).shim().map_or(0, |shim| shim.count(counter));
            (*node, now.saturating_sub(*before))
        });
        counts.filter(|(_, hits)| *hits > 0).collect()
    }

    async fn wait_for_hit(&self, cluster: &mut Cluster, timeout: Duration) -> bool {
        let until = Instant::now() + timeout;
        while self.total_hits(cluster) == 0 {
            if Instant::now() > until {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
        true
    }
}

impl Nemesis for DiskFault {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let nodes = match pick_targets(&self.target, cluster, &mut self.rng) {
                Ok(nodes) => nodes,
                Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
            };
            let (name, counter) = self.kind.counter();
            let mut targets = Vec::new();
            for number in &nodes {
                let shim = match cluster.node(*number).shim() {
                    Ok(shim) => shim,
                    Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
                };
                targets.push((*number, shim.count(counter)));
            }
            if let Err(reason) = cluster.lock_fault(&nodes, FaultLock::from(self.kind.fault())) {
                return Ok(Outcome::Skipped(reason.to_string()));
            }
            self.targets = targets;
            for number in &nodes {
                let delay_ns = u64::try_from(self.delay.as_nanos())?;
                if let Ok(shim) = cluster.node(*number).shim() {
                    shim.arm(self.kind.fault(), self.parts, self.times, delay_ns)?;
                }
            }
            let mut was_restarted = false;
            if !self.wait_for_hit(cluster, HIT_TIMEOUT).await {
                if let Some(number) = nodes.first() {
                    cluster.node(*number).kill()?;
                    cluster.launch(*number)?;
                }
                was_restarted = true;
                if !self.wait_for_hit(cluster, RESTART_HIT_TIMEOUT).await {
                    return Ok(Outcome::Indeterminate(format!(
                        "nodes {nodes:?} did not hit the fault, even after a restart"
                    )));
                }
            }
            let by_node = self.hits_by_node(cluster);
            let mut fields =
                vec![(name, count(self.total_hits(cluster))), ("started_on_it", Value::Bool(was_restarted))];
            if self.kind == DiskFaultKind::SlowSync {
                fields.push(("delay_ms", count(u64::try_from(self.delay.as_millis())?)));
            }
            Ok(Outcome::Installed(details(&numbers(&by_node), fields)))
        })
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async move {
            let (name, _) = self.kind.counter();
            let by_node = self.hits_by_node(cluster);
            let mut started_again = Vec::new();
            for (number, _) in &self.targets {
                if let Ok(shim) = cluster.node(*number).shim() {
                    shim.disarm(self.kind.fault())?;
                }
                cluster.node(*number).unlock_fault(FaultLock::from(self.kind.fault()));
                let last_line = cluster.node(*number).last_message();
                if cluster.revive(*number).await? {
                    started_again.push(Value::Text(format!("n{number}: {last_line}")));
                }
            }
            let hits = by_node.iter().map(|(_, hits)| hits).sum();
            let fields = [(name, count(hits)), ("started_again", Value::List(started_again))];
            Ok(details(&numbers(&by_node), fields).into())
        })
    }
}
