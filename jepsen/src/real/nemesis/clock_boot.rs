//! The `clock-boot` nemesis: a node restarts with a clock that is hours off, alone or while other nodes are down.
//!
//! **Invariant.** The fault counts as installed only once the new process has read a wrong time. It ends only when
//! every node that it touched is ready again.

use super::{Cluster, Nemesis, NemesisSpec, Observation, Outcome, count, details, pick_targets};
use crate::{
    history::Value,
    real::{cluster::NODE_TIMEOUT, fault_locks::FaultLock, node::Readiness, shim::layout::Counter, units},
};
use anyhow::{Context, Result, bail};
use futures::future::BoxFuture;
use rand::{RngExt as _, rngs::SmallRng, seq::SliceRandom as _};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Default offset range.
const OFFSET: &str = "2h..6h";

const READ_WITHIN: Duration = Duration::from_secs(10);

/// Long enough for the nodes to compare their clocks.
const COMPARE_TIME: Duration = Duration::from_secs(3);

/// Boots one node with a wrong clock.
pub struct ClockBoot {
    target: String,
    offset_ms: i64,
    rng: SmallRng,
    /// The node with the wrong clock.
    node: Option<u64>,
    down: Vec<u64>,
}

impl ClockBoot {
    pub fn new(spec: &NemesisSpec, target: &str, mut rng: SmallRng) -> Result<Self> {
        let range = units::duration_range(spec.offset.as_deref().unwrap_or(OFFSET)).context("offset")?;
        if range.start().is_zero() {
            bail!("offset: a clock that is off by 0s is right: write a longer one, such as 2h");
        }
        let magnitude_ms = i64::try_from(rng.random_range(range).as_millis())?;
        let offset_ms = if rng.random() { magnitude_ms } else { -magnitude_ms };
        Ok(ClockBoot { target: target.to_owned(), offset_ms, rng, node: None, down: Vec::new() })
    }

    async fn begin(&mut self, cluster: &mut Cluster) -> Result<Outcome> {
        let mut others = pick_targets("all", cluster, &mut self.rng)?;
        others.shuffle(&mut self.rng);
        let Some(node) = others.pop() else { return Ok(Outcome::Skipped("no node is up".to_owned())) };
        let down_count = match self.target.as_str() {
            "one" => 0,
            "beside-down" => 1,
            _ => others.len().saturating_sub(1),
        };
        if down_count >= others.len() {
            return Ok(Outcome::Skipped("too few nodes are up".to_owned()));
        }
        others.truncate(down_count);
        let shim = match cluster.node(node).shim() {
            Ok(shim) => shim.clone(),
            Err(reason) => return Ok(Outcome::Skipped(reason.to_string())),
        };
        if let Err(reason) = cluster.lock_fault(&[node], FaultLock::Clock) {
            return Ok(Outcome::Skipped(reason.to_string()));
        }
        self.node = Some(node);
        if self.rng.random() {
            self.down = cluster.bring_down(&others)?;
        }
        cluster.bring_down(&[node])?;
        let reads_before = shim.count(Counter::ClockReads);
        shim.set_clock(self.offset_ms * 1_000_000, 0, 0)?;
        cluster.bring_back(&[node])?;
        let until = Instant::now() + READ_WITHIN;
        while shim.count(Counter::ClockReads) == reads_before {
            if Instant::now() > until {
                return Ok(Outcome::Indeterminate(format!("n{node} did not read the clock")));
            }
            sleep(Duration::from_millis(20)).await;
        }
        let were_down_first = !self.down.is_empty();
        if !were_down_first && !others.is_empty() {
            sleep(COMPARE_TIME).await;
            self.down = cluster.bring_down(&others)?;
        }
        let fields = [
            ("wrong_clock", Value::Text(format!("n{node}"))),
            ("offset_ms", Value::Int(self.offset_ms)),
            ("others_down", count(self.down.len() as u64)),
            ("were_down_first", Value::Bool(were_down_first)),
        ];
        Ok(Outcome::Installed(details(&self.touched(), fields)))
    }

    /// Corrects the clock, in the running process or with another restart.
    async fn correct(&mut self, cluster: &mut Cluster) -> Result<Observation> {
        let Some(node) = self.node else { return Ok(Observation::default()) };
        let is_restarted: bool = self.rng.random();
        if is_restarted {
            cluster.bring_down(&[node])?;
        }
        cluster.node(node).unlock_fault(FaultLock::Clock);
        cluster.node(node).shim()?.set_clock(0, 0, 0)?;
        let touched = self.touched();
        if is_restarted {
            cluster.bring_back(&[node])?;
        }
        cluster.bring_back(&self.down)?;
        let corrected_at = Instant::now();
        for number in &touched {
            let node = cluster.node(*number);
            // Another fault may be keeping it down.
            if node.is_held_down() || node.is_paused() {
                continue;
            }
            if let Readiness::NotReady(why) = node.readiness(NODE_TIMEOUT).await {
                node.record_violation(format!("is not ready although every clock is right again: {}", why.trim()));
            }
        }
        let ready_after_ms = u64::try_from(corrected_at.elapsed().as_millis())?;
        let fields = [("restarted", Value::Bool(is_restarted)), ("ready_after_ms", count(ready_after_ms))];
        Ok(details(&touched, fields).into())
    }

    fn touched(&self) -> Vec<u64> {
        self.node.iter().chain(&self.down).copied().collect()
    }
}

impl Nemesis for ClockBoot {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.begin(cluster))
    }

    fn stop<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(self.correct(cluster))
    }
}
