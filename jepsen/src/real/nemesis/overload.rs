//! The faults `overload` and `stall-under-load`: open-loop load beyond the cluster's capacity, or through a pause of
//! all nodes. Both first measure the best rate, and do all their work in `start`.
//!
//! **Invariant.** Overload leaves half of the best rate and no unknown outcome. Ten seconds after either fault, a
//! moderate load is served again, and waits in no backlog.

use super::{Cluster, Nemesis, Observation, Outcome, count, details};
use crate::{
    history::Value,
    real::{
        administrator::Administrator,
        cluster::{SPREAD, SPREAD_SHARDS},
    },
    workload::open_loop::{LOADED_AP, LOADED_CP, OpenLoop, Pace, Tally, Traffic},
};
use anyhow::Result;
use futures::future::BoxFuture;
use rustix::thread::{CpuSet, sched_getaffinity};
use std::time::Duration;
use tokio::time::sleep;

/// The best rate is that of one of these closed loops.
const CALLERS: [usize; 3] = [64, 512, 2_048];

/// Loads, as multiples of the best rate.
const MODERATE: f64 = 0.4;
const EXCESSIVE: f64 = 3.0;

/// The share of a moderate load that must succeed.
const NORMAL_SHARE: f64 = 0.9;

/// A request has waited in a backlog if it takes this many times as long as with the fewest callers, and the minimum.
const BACKLOG_FACTOR: u32 = 3;
const BACKLOG_LATENCY_MIN: Duration = Duration::from_secs(1);

const WARM_UP: Duration = Duration::from_secs(1);
const SAMPLE: Duration = Duration::from_secs(4);
const STALL: Duration = Duration::from_secs(5);
const RECOVERY: Duration = Duration::from_secs(10);

/// Each half of an overload. The rate is that of the second, when the queues are full.
const HALF_OVERLOAD: Duration = Duration::from_secs(8);

pub struct Overload {
    target: String,
    is_stall: bool,
}

fn per_second(tally: &Tally, time: Duration) -> f64 {
    tally.succeeded.len() as f64 / time.as_secs_f64()
}

fn rounded(rate: f64) -> Value {
    count(rate as u64)
}

impl Overload {
    pub fn new(target: &str) -> Self {
        Overload { target: target.to_owned(), is_stall: false }
    }

    pub fn by_stall(target: &str) -> Self {
        Overload { is_stall: true, ..Overload::new(target) }
    }

    async fn start_load(&self, cluster: &Cluster) -> Result<OpenLoop> {
        let administrator = Administrator::of(cluster)?;
        let (traffic, keyspace, mode) = match self.target.as_str() {
            "puts" => (Traffic::Puts, LOADED_CP, "cp"),
            "ap-writes" => (Traffic::ApWrites, LOADED_AP, "ap"),
            "locks" => (Traffic::Locks, LOADED_CP, "cp"),
            "scripts" => (Traffic::Scripts, SPREAD, "cp"),
            _ => (Traffic::Transactions, LOADED_CP, "cp"),
        };
        administrator.ensure_keyspace_in(mode, keyspace, SPREAD_SHARDS).await?;
        administrator.client.keyspace(keyspace).aggregate("count()").await?;
        let security = cluster.secure.as_ref().map(|secure| secure.admin.clone()).unwrap_or_default();
        Ok(OpenLoop::start(traffic, cluster.endpoints(), security, cluster.adapters()?))
    }

    fn fail(&self, cluster: &mut Cluster, what: &str, tally: &Tally) {
        let fault = if self.is_stall { "stall-under-load" } else { "overload" };
        let example = if tally.example.is_empty() { String::new() } else { format!("; one error: {}", tally.example) };
        cluster.pending_ops.failures.push(format!("{fault} {}: {what}{example}", self.target));
    }

    /// For an overload the nodes share one CPU. Otherwise the thread that sends the load would reach its own capacity
    /// before theirs.
    async fn run_confined(&self, cluster: &mut Cluster) -> Result<Outcome> {
        if self.is_stall {
            return self.run(cluster).await;
        }
        let all = sched_getaffinity(None)?;
        let mut one = CpuSet::new();
        one.set((0..CpuSet::MAX_CPU).find(|cpu| all.is_set(*cpu)).unwrap_or_default());
        confine(cluster, &one)?;
        let outcome = self.run(cluster).await;
        confine(cluster, &all)?;
        outcome
    }

    async fn run(&self, cluster: &mut Cluster) -> Result<Outcome> {
        let mut load = self.start_load(cluster).await?;
        let mut best = 0.0_f64;
        let mut normal_latency = None;
        let mut error = String::new();
        for callers in CALLERS {
            load.set_pace(Pace::Closed(callers));
            sleep(WARM_UP).await;
            let tally = load.measure(SAMPLE).await?;
            best = best.max(per_second(&tally, SAMPLE));
            let total: Duration = tally.succeeded.iter().sum();
            normal_latency.get_or_insert(total / tally.succeeded.len().max(1) as u32);
            error = tally.example;
        }
        if best < 10.0 {
            return Ok(Outcome::Indeterminate(format!("only {best:.0} requests a second succeed before it: {error}")));
        }
        let offered = best * MODERATE;
        let mut seen = vec![("best_per_s", rounded(best)), ("moderate_per_s", rounded(offered))];
        if self.is_stall {
            load.set_pace(Pace::Open(offered));
            sleep(SAMPLE).await;
            stall(cluster).await?;
            sleep(RECOVERY).await;
        } else {
            seen.extend(self.overload(cluster, &mut load, best).await?);
        }
        let tally = load.measure(SAMPLE).await?;
        let prompt = BACKLOG_LATENCY_MIN.max(normal_latency.unwrap_or_default() * BACKLOG_FACTOR);
        let after = tally.succeeded.iter().filter(|latency| **latency <= prompt).count() as f64 / SAMPLE.as_secs_f64();
        if after < offered * NORMAL_SHARE {
            let what =
                format!("{RECOVERY:?} later only {after:.0} of {offered:.0} a second succeed within {prompt:.1?}");
            self.fail(cluster, &what, &tally);
        }
        seen.push(("afterwards_per_s", rounded(after)));
        Ok(Outcome::Installed(details(&[], seen)))
    }

    /// Ends after the time for recovery, in which the last requests of the overload get their outcomes.
    async fn overload(
        &self,
        cluster: &mut Cluster,
        load: &mut OpenLoop,
        best: f64,
    ) -> Result<[(&'static str, Value); 3]> {
        load.set_pace(Pace::Open(best * EXCESSIVE));
        let first = load.measure(HALF_OVERLOAD).await?;
        let second = load.measure(HALF_OVERLOAD).await?;
        let rate = per_second(&second, HALF_OVERLOAD);
        if rate < best / 2.0 {
            self.fail(cluster, &format!("the rate fell from {best:.0} to {rate:.0} a second"), &second);
        }
        load.set_pace(Pace::Open(best * MODERATE));
        let tallies = [first, second, load.measure(RECOVERY).await?];
        let unknown: u64 = tallies.iter().map(|tally| tally.unknown).sum();
        if let Some(tally) = tallies.iter().find(|tally| tally.unknown > 0) {
            self.fail(cluster, &format!("{unknown} requests ended with an unknown outcome"), tally);
        }
        let refused = count(tallies.iter().map(|tally| tally.refused).sum::<u64>());
        Ok([("overloaded_per_s", rounded(rate)), ("refused", refused), ("unknown", count(unknown))])
    }
}

fn confine(cluster: &mut Cluster, cpus: &CpuSet) -> Result<()> {
    for node in cluster.members() {
        cluster.node(node).confine(cpus)?;
    }
    Ok(())
}

async fn stall(cluster: &mut Cluster) -> Result<()> {
    let nodes = cluster.members();
    for node in &nodes {
        cluster.node(*node).pause(true)?;
    }
    sleep(STALL).await;
    for node in &nodes {
        cluster.node(*node).pause(false)?;
    }
    Ok(())
}

impl Nemesis for Overload {
    fn start<'a>(&'a mut self, cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.run_confined(cluster))
    }

    fn stop<'a>(&'a mut self, _cluster: &'a mut Cluster) -> BoxFuture<'a, Result<Observation>> {
        Box::pin(async { Ok(Observation::default()) })
    }
}
