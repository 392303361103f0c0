//! The scripted cluster lifecycle of the `grow-and-drain` fault.
//!
//! - Start with three nodes and join all waiting machines.
//! - Drain nodes 1 and 2; stop and remove node 1; recommission node 2.
//! - Make node 2 or 3 a leader, kill it permanently and remove it.
//! - Restart the remaining nodes one by one.
//!
//! **Invariant.** Each step starts only once the cluster is settled and healthy. The first step that fails ends the
//! script and is a violation.

use super::{
    count, details,
    members::{STEP_TIMEOUT, join_next, led_by, millis, remove, waiting},
};
use crate::{
    history::Value,
    real::{admin_client, cluster::Cluster, fault_error::FaultError, nemesis::Outcome, node::Readiness},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout of a graceful stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout of one round of leader transfers.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum rounds of leader transfers.
const TRANSFER_ATTEMPTS: usize = 4;

/// The shard that most clients write to: the only one of its keyspace.
const BUSIEST: u64 = 1;

/// Durations and counts of the steps, for the history.
type Steps = Vec<(&'static str, Value)>;

/// Runs the whole script.
pub async fn run_lifecycle(cluster: &mut Cluster) -> Result<Value, FaultError> {
    if waiting(cluster).is_none() {
        return Err(FaultError::LifecycleHasRun);
    }
    let mut steps = Steps::new();
    match run_steps(cluster, &mut steps).await {
        Ok(lost) => Ok(details(&[lost], steps)),
        Err(why) => {
            let done = steps.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
            cluster.pending_ops.failures.push(format!("the lifecycle script failed after {done:?}: {why}"));
            Err(why)
        }
    }
}

async fn run_steps(cluster: &mut Cluster, steps: &mut Steps) -> Result<u64, FaultError> {
    let mut began = Instant::now();
    let mut finish_step = |name: &'static str, steps: &mut Steps| {
        steps.push((name, millis(began)));
        began = Instant::now();
    };
    grow(cluster).await?;
    finish_step("grown_ms", steps);
    for node in [1, 2] {
        admin_client::change_node(cluster, node, "draining", STEP_TIMEOUT).await?;
    }
    for node in [1, 2] {
        admin_client::until_empty(cluster, node, STEP_TIMEOUT).await?;
    }
    finish_step("drained_ms", steps);
    stop(cluster, 1).await?;
    remove(cluster, 1)?;
    admin_client::change_node_with_retry(cluster, 1, "forgotten", STEP_TIMEOUT).await?;
    admin_client::change_node(cluster, 2, "active", STEP_TIMEOUT).await?;
    admin_client::until_settled(cluster, STEP_TIMEOUT).await?;
    finish_step("forgotten_ms", steps);
    let lost = victim(cluster).await?;
    make_lead(cluster, lost).await;
    finish_step("steered_ms", steps);
    remove(cluster, lost)?;
    let led = cluster.pending_ops.losses.last().map_or(0, |loss| loss.shards.len());
    steps.push(("killed_led_shards", count(led as u64)));
    admin_client::change_node_with_retry(cluster, lost, "forgotten", STEP_TIMEOUT).await?;
    admin_client::until_settled(cluster, STEP_TIMEOUT).await?;
    finish_step("replaced_ms", steps);
    let rest = cluster.members();
    for node in &rest {
        restart(cluster, *node).await?;
    }
    finish_step("restarted_ms", steps);
    steps.push(("restarted", count(rest.len() as u64)));
    Ok(lost)
}

/// Joins all waiting machines and checks that every member gets a replica.
async fn grow(cluster: &mut Cluster) -> Result<(), FaultError> {
    while waiting(cluster).is_some() {
        match join_next(cluster, STEP_TIMEOUT).await? {
            Outcome::Installed(_) => {}
            Outcome::Skipped(why) | Outcome::Indeterminate(why) => return Err(FaultError::Join(why)),
        }
    }
    admin_client::until_settled(cluster, STEP_TIMEOUT).await?;
    for node in cluster.members() {
        let held = admin_client::status_of(cluster, node).await.map_or(0, |status| status.replicas.len());
        if held == 0 {
            return Err(FaultError::NoReplicas(node));
        }
    }
    Ok(())
}

/// Of nodes 2 and 3, the one with a voter of the busiest shard; if both have one, the one that leads more shards.
async fn victim(cluster: &Cluster) -> Result<u64, FaultError> {
    let mut candidates = Vec::new();
    for node in [2, 3] {
        let status = admin_client::status_of(cluster, node).await.ok_or(FaultError::Unresponsive(node))?;
        if status.replicas.iter().any(|replica| replica.shard == BUSIEST && replica.role != "learner") {
            candidates.push(node);
        }
    }
    let most = candidates.into_iter().max_by_key(|node| led_by(cluster, *node).len());
    most.ok_or(FaultError::NoVictim { shard: BUSIEST })
}

/// Transfers as many leaderships as possible to a node, above all that of the busiest shard, so that losing it forces
/// elections. Retries, because the balancer may move them away again. The verdict checks what the node led in the end.
async fn make_lead(cluster: &mut Cluster, node: u64) {
    for _ in 0..TRANSFER_ATTEMPTS {
        let led = led_by(cluster, node);
        let mut others: Vec<u64> =
            cluster.observer.leaders().into_keys().filter(|shard| !led.contains(shard)).collect();
        // Transfer the busiest shard last, so that it is least likely to be moved away again.
        others.sort_unstable_by(|one, other| other.cmp(one));
        let mut transfers = Vec::new();
        for shard in others {
            transfers.extend(admin_client::transfer_leader(cluster, shard, node).await);
        }
        let until = Instant::now() + TRANSFER_TIMEOUT;
        while Instant::now() < until {
            let open = admin_client::operators(cluster, Vec::new(), TRANSFER_TIMEOUT).await;
            let are_done = open.is_ok_and(|open| open.iter().all(|operator| !transfers.contains(&operator.id)));
            if are_done && led_by(cluster, node).contains(&BUSIEST) {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Restarts a node gracefully and waits until the cluster is settled.
async fn restart(cluster: &mut Cluster, node: u64) -> Result<(), FaultError> {
    stop(cluster, node).await?;
    cluster.launch(node)?;
    match cluster.node(node).readiness(STEP_TIMEOUT).await {
        Readiness::Ready => Ok(admin_client::until_settled(cluster, STEP_TIMEOUT).await?),
        Readiness::NotReady(why) | Readiness::Exited(why) => Err(FaultError::Node(node, why)),
    }
}

async fn stop(cluster: &mut Cluster, node: u64) -> Result<(), FaultError> {
    match cluster.node(node).stop_gracefully(STOP_TIMEOUT).await? {
        true => Ok(()),
        false => Err(FaultError::StopTimedOut { node, seconds: STOP_TIMEOUT.as_secs() }),
    }
}
