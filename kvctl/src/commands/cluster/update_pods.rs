//! `kvctl cluster update-pods`: replaces the outdated pods of a StatefulSet, for the Helm chart's hook.
//!
//! Kubernetes' own rolling update deletes the highest outdated pod without looking at the lower ones, so the chart
//! switches it off. `update_plan` chooses each step.
//!
//! **Invariant.** After a pod was replaced, nothing else is touched until it is ready and has stayed so.

use super::{
    health::HealthSnapshot,
    kubernetes::{ApiError, Kubernetes, Pod, PodState, StatefulSet},
    update_plan::{NodeHealth, Step, next_step},
};
use crate::{
    TIMEOUT_DEFAULT,
    args::{Globals, OutputFormat, UpdatePods},
    client,
    exit::{Incomplete, NotFound, RolledBack, Usage, print_stderr},
    output::Output,
};
use kvorum_client::admin::Admin;
use reqwest::StatusCode;
use serde_json::json;
use std::{process::ExitCode, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A rolling update in progress.
struct Update {
    args: UpdatePods,
    kubernetes: Kubernetes,
    admin: Admin,
    /// The pods that were deleted or evicted, as they were before.
    replaced: Vec<Pod>,
    /// Since when all their successors have been ready.
    ready_since: Option<Instant>,
}

pub async fn run(globals: &Globals, output: &Output, args: UpdatePods) -> anyhow::Result<ExitCode> {
    let kubernetes = Kubernetes::in_cluster()?;
    let admin = client(globals, TIMEOUT_DEFAULT)?.admin();
    let wait_max = args.wait_max.saturating_add(args.min_ready);
    let mut update = Update { args, kubernetes, admin, replaced: Vec::new(), ready_since: None };
    let mut last_replacement = Instant::now();
    let mut last_line = String::new();
    loop {
        let count_before = update.replaced.len();
        let Some(why) = update.advance().await? else { break };
        if update.replaced.len() > count_before {
            last_replacement = Instant::now();
        }
        if last_replacement.elapsed() > wait_max {
            return Err(update.failure(&why));
        }
        if !output.quiet && why != last_line {
            print_stderr(&why);
        }
        last_line = why;
        sleep(POLL_INTERVAL).await;
    }
    let names = names(&update.replaced);
    match output.format {
        OutputFormat::Json => output.json(&json!({ "replaced": names }))?,
        OutputFormat::Table | OutputFormat::Raw => {
            output.line(&format!("all pods have the newest template; {} replaced", names.len()))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

impl Update {
    /// Takes one step if it can. Returns what is going on, or `None` once the update is complete.
    async fn advance(&mut self) -> anyhow::Result<Option<String>> {
        // First, so that the slow part does not lie between reading the pods and acting on them.
        let health = self.health().await;
        let set = match self.kubernetes.stateful_set(&self.args.stateful_set).await {
            Ok(set) => set,
            Err(error @ ApiError::Refused { status: StatusCode::NOT_FOUND, .. }) => {
                return Err(NotFound(error.to_string()).into());
            }
            Err(error) => return Ok(Some(format!("waiting: {error}"))),
        };
        if !set.is_on_delete {
            let why = format!("Kubernetes updates {} by itself: set its updateStrategy to OnDelete", set.name);
            return Err(Usage(why).into());
        }
        if let Some(why) = self.unsettled(&set) {
            return Ok(Some(format!("waiting: {why}")));
        }
        let pods = match next_step(&set, &health) {
            Step::Done => return Ok(None),
            Step::Wait(why) => return Ok(Some(format!("waiting: {why}"))),
            Step::Replace(pods) => pods,
        };
        for pod in &pods {
            // The disruption budget counts an unready pod as down already, and could refuse its eviction.
            let removed = if pod.state == PodState::Ready {
                self.kubernetes.evict(pod).await
            } else {
                self.kubernetes.delete(pod).await
            };
            if let Err(error) = removed {
                return Ok(Some(format!("waiting: cannot replace {}: {error}", pod.name)));
            }
            self.replaced.push(pod.clone());
            self.ready_since = None;
        }
        Ok(Some(format!("replacing {}", names(&pods).join(", "))))
    }

    async fn health(&self) -> NodeHealth {
        if self.args.pods_only {
            return NodeHealth::assumed();
        }
        let snapshot = HealthSnapshot::collect(&self.admin).await;
        NodeHealth {
            problem: snapshot.problem(),
            troubled: snapshot.troubled_peer_addresses(),
            shard_problem: snapshot.shard_problem_with_all_present(),
        }
    }

    /// Why the last step is not over yet.
    fn unsettled(&mut self, set: &StatefulSet) -> Option<String> {
        if !set.is_observed {
            return Some("the StatefulSet controller has not seen the new template yet".to_owned());
        }
        let last = self.replaced.last()?;
        for old in self.replaced.iter().filter(|old| old.ordinal < set.replicas) {
            let is_successor = |pod: &Pod| pod.name == old.name && pod.uid != old.uid && pod.state == PodState::Ready;
            if !set.pods.iter().any(is_successor) {
                self.ready_since = None;
                return Some(format!("{} was replaced and is not ready", old.name));
            }
        }
        let ready_for = self.ready_since.get_or_insert_with(Instant::now).elapsed();
        if ready_for < self.args.min_ready {
            return Some(format!("{} has to stay ready for {:?}", last.name, self.args.min_ready));
        }
        None
    }

    fn failure(&self, why: &str) -> anyhow::Error {
        let why = format!("no progress for {:?}, {why}", self.args.wait_max);
        if self.replaced.is_empty() {
            return RolledBack(format!("{why}. No pod was touched: fix that and upgrade again")).into();
        }
        let replaced = names(&self.replaced).join(", ");
        Incomplete(format!("{why}. Replaced so far: {replaced}. Roll back, or fix that and upgrade again")).into()
    }
}

fn names(pods: &[Pod]) -> Vec<&str> {
    pods.iter().map(|pod| pod.name.as_str()).collect()
}
