//! A node's periodic background tasks. The names are those shown by `kvctl workers`.
//!
//! ```text
//!   note         250 ms   persists the HLC bound and the peers' boot ids
//!   hello        250 ms   handshakes with new peers, then with each every 500 ms (liveness, clocks)
//!   liveness     100 ms   reacts to peers going down or coming back
//!   `founding`   250 ms   the first initial member bootstraps a new group
//!   watch        100 ms   checks leader eligibility: poison, clock skew, overdue sync; and degradation
//!   fitness      100 ms   enables elections or transfers leadership accordingly
//!   expiry       250 ms   leaders propose the expiry of due keys
//!   transactions 250 ms   leaders resolve abandoned transactions and end overdue leases
//!   retention    1 s      flushes, purges logs, trims the changelog, sweeps history
//!   closing      500 ms   hibernates idle groups
//!   records      1 s      wakes groups with work due, proposes settings, reports bootstrapped shards
//!   moving       2 s      transfers leadership to the preferred leader
//!   together     250 ms   anti-entropy and tombstone GC of AP shards
//!   map          always   keeps the local map current
//!   reconcile    always   creates and destroys local replicas to match the map
//!   metadata     250 ms   bootstraps the map, publishes this node's row, raises an outdated feature version
//!   operators    250 ms   runs the next operator step of the shards led here
//!   balancer     1 s      on the metadata leader: collects shard sizes, runs the balancer
//!   drops        500 ms   counts down to the purge of dropped keyspaces
//!   indexes      1 s      builds new indexes, removes dropped ones
//!   load         1 s      frees old request samples; on the metadata leader: splits shards, places leaders by load
//!   sizes        1 s      counts the rows of growing shards in keyspaces that split automatically
//!   splits       1 s      reports seals, purges the logs of retired shards and has them removed
//!   consumers    1 s      leaders open and close consumers' rows, mark them lost, release the children of splits
//!   shares       500 ms   moves shares of bounds and history limits to the shards that request room
//!   conversions  250 ms   starts and ends the copiers and drivers of conversions
//!   salvage      250 ms   reports a damaged table file, finds the unreadable rows, and copies the others
//!   rebuild      250 ms   replaces unreadable rows with those of other replicas
//!   scrub        1 s      verifies the table files when a pass is due
//! ```
//!
//! Groups are handled concurrently, so that one without a majority does not delay the others.
//!
//! Below the minimum feature version a node of an older release may still run. The tasks that would store something
//! that it misreads wait for the raise: those that log settings, end leases, move shares and collect tombstones. All
//! others run, because a dead node blocks the raise until its replicas are replaced.

use super::{
    Node,
    handshakes::{bootstrap_groups, run_handshakes},
    shares,
};
use crate::{
    metadata::{MetadataCommand, MetadataService},
    replicas::{ReadyReport, operator::run_operators, split::run_splits},
    shared::worker::{StepResult, join_failures},
};
use futures::future::join_all;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::sync::Notify;

/// Timeout for reporting ready shards; the report is then retried.
const READY_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Shards per ready report.
const READY_SHARDS_MAX: usize = 1_024;

/// Starts all periodic tasks. They end when the node is dropped or its workers stop.
pub(super) fn start_all(node: &Arc<Node>) {
    start_woken(node, "note", 250, node.hard_state.wake(), |node| async move {
        let persisted = node.hard_state.persist_if_due(&node.context.hlc, &node.context.peers).await;
        Ok(persisted?)
    });
    start(node, "watch", 100, |node| async move {
        node.clock.check();
        node.eligibility.check(&node.clock);
        let report = node.health_report();
        *node.context.sync_time.lock() = Some(report.sync_time);
        node.degradation.check(&node.context, report);
        Ok(())
    });
    start(node, "fitness", 100, |node| async move {
        node.eligibility.apply(&node.replicas).await;
        if node.context.health.is_degraded() {
            node.replicas.shed_leaderships().await;
        }
        Ok(())
    });
    start(node, "hello", 250, run_handshakes);
    start(node, "founding", 250, bootstrap_groups);
    start(node, "expiry", 250, expire);
    start(node, "transactions", 250, |node| async move { node.transactions.maintain() });
    start(node, "retention", 1_000, run_retention);
    let exits = Arc::new(Notify::new());
    node.context.peers.watch_exits(exits.clone());
    start_woken(node, "liveness", 100, exits, |node| async move {
        node.replicas.liveness_round();
        Ok(())
    });
    start(node, "closing", 500, |node| async move {
        node.replicas.hibernation_round(node.context.timing.hibernate_after).await
    });
    let settings_work = node.context.demands.settings_work.clone();
    start_woken(node, "records", 1_000, settings_work, |node| async move { node.replicas.maintenance_round().await });
    start(node, "moving", 2_000, |node| async move {
        if node.eligibility.is_eligible() {
            node.replicas.leader_placement_round().await;
        }
        Ok(())
    });
    start(node, "together", 250, run_ap_repair);
    node.set_ready_report(ready_report(Arc::downgrade(&node.metadata)));
    start(node, "map", 0, |node| {
        // The step long-polls, so it must not keep the node alive.
        let metadata = Arc::clone(&node.metadata);
        async move { Ok(metadata.sync_step().await?) }
    });
    start(node, "reconcile", 0, |node| async move { node.reconciler.reconcile_next().await });
    start(node, "metadata", 250, |node| async move {
        node.metadata.bootstrap_if_needed().await?;
        node.metadata.announce().await?;
        Ok(node.metadata.raise_to_minimum_version().await?)
    });
    start(node, "operators", 250, |node| async move {
        run_operators(&node.replicas, &node.metadata);
        Ok(())
    });
    start(node, "balancer", 1_000, |node| async move {
        let health = node.context.health.causes();
        node.metadata.balance(node.context.size_limits.balance, node.load.placed_shards(), health).await
    });
    start(node, "drops", 500, |node| async move { node.metadata.run_drop_timers(&node.context.health.causes()).await });
    let index_work = node.replicas.index_work.clone();
    start_woken(node, "indexes", 1_000, index_work, |node| async move { node.replicas.index_round().await });
    start(node, "load", 1_000, |node| async move { node.load.run_policy().await });
    start(node, "sizes", 1_000, |node| async move { node.load.check_sizes().await });
    let split_work = node.replicas.splits.work.clone();
    start_woken(
        node,
        "splits",
        1_000,
        split_work,
        |node| async move { run_splits(&node.replicas, &node.metadata).await },
    );
    start_woken(node, "consumers", 1_000, node.consumers.work(), |node| async move { node.consumers.maintain().await });
    shares::report::serve(node);
    start_woken(node, "shares", 500, node.context.demands.division_work.clone(), |node| async move {
        shares::run_round(&node).await;
        Ok(())
    });
    start(node, "conversions", 250, |node| async move { node.conversions.maintain().await });
    start_integrity_tasks(node);
}

fn start_integrity_tasks(node: &Arc<Node>) {
    start(node, "salvage", 250, |node| async move {
        let Some(damage) = &node.damage else { return Ok(()) };
        damage.salvage(&node).await
    });
    start(node, "rebuild", 250, |node| async move {
        let Some(damage) = &node.damage else { return Ok(()) };
        damage.rebuild(&node).await
    });
    start(node, "scrub", 1_000, |node| async move {
        let Some(scrubber) = &node.scrubber else { return Ok(()) };
        scrubber.run(&node.context.env.blocking).await
    });
}

fn start<F: Future<Output = StepResult> + Send + 'static>(
    node: &Arc<Node>,
    name: &'static str,
    interval_ms: u64,
    step: fn(Arc<Node>) -> F,
) {
    start_woken(node, name, interval_ms, Arc::default(), step);
}

/// Like [`start`], and `wake` runs the next step at once.
fn start_woken<F: Future<Output = StepResult> + Send + 'static>(
    node: &Arc<Node>,
    name: &'static str,
    interval_ms: u64,
    wake: Arc<Notify>,
    step: fn(Arc<Node>) -> F,
) {
    let weak = Arc::downgrade(node);
    node.workers.start(name, Duration::from_millis(interval_ms), wake, move || Some(Box::pin(step(weak.upgrade()?))));
}

/// Reports initialized shards to the metadata service.
fn ready_report(metadata: Weak<MetadataService>) -> ReadyReport {
    Arc::new(move |shards| {
        let metadata = metadata.upgrade();
        Box::pin(async move {
            let Some(metadata) = metadata else { return Ok(()) };
            let shards = shards.into_iter().take(READY_SHARDS_MAX).collect();
            let result = metadata.command(MetadataCommand::ShardsReady { shards }, READY_REPORT_TIMEOUT).await;
            result.map(drop)
        })
    })
}

async fn expire(node: Arc<Node>) -> StepResult {
    let active = node.replicas.active();
    join_all(active.iter().map(|replica| replica.run_if_active(async |group| group.expire_due().await))).await;
    Ok(())
}

async fn run_retention(node: Arc<Node>) -> StepResult {
    node.row_source.sweep();
    let active = node.replicas.active();
    join_all(active.iter().map(|replica| replica.run_if_active(async |group| group.run_retention().await))).await;
    let mut failures = node.replicas.sweep_history().await;
    failures.extend(node.replicas.trim_backlogs().await);
    for replica in node.replicas.held_ap_replicas() {
        failures.extend(replica.run_retention().await.err().map(|error| error.to_string()));
    }
    join_failures(failures)
}

/// Runs anti-entropy and tombstone GC for all AP replicas, and the hand-over of departed ones.
async fn run_ap_repair(node: Arc<Node>) -> StepResult {
    if node.context.health.is_poisoned() {
        return Ok(());
    }
    let replicas = node.replicas.held_ap_replicas();
    for replica in &replicas {
        if replica.is_departed() {
            replica.hand_over(&node.metadata);
        } else {
            replica.run_repair_round(&node.metadata);
            replica.advance_gc_watermark();
        }
    }
    let failures: Vec<String> = replicas.iter().flat_map(|replica| replica.repair_errors()).collect();
    join_failures(failures)
}
