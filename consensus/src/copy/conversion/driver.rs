//! The driver of a conversion: watches the copiers, and takes the keyspace through the pause to the swap.
//!
//! ```text
//!   Prepare ─▶ Pause ─▶ Close ─▶ Drain ─▶ Seal ─▶ Swap          Pause, Swap and Resume change the map
//!                         └────────┴────────┴─▶ Resume          after a failure, or at the limit of the pause
//! ```
//!
//! The driver acts only on the metadata leader, and keeps no durable state.
//!
//! **Invariant.** A driver swaps only in a pause that it began, after every replica has answered each step of that
//! pause. The map refuses the swap if the source has reopened meanwhile, so a second driver does no harm.

use super::{
    attempt::Attempt,
    calls::{call_each, gather, required_nodes},
    participant::{Participant, time_left},
    wire::{Answer, Call, Failure, Frontier, Report},
};
use crate::metadata::{Conversion, ConversionStep, ConvertCommand, MetadataCommand, ShardStage};
use futures::future::try_join_all;
use kvorum_api::{Mode, NodeId, Stamp};
use kvorum_storage::{fence::FenceLevel, planted};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of `Prepare` starts short, so that a lost message costs little. It doubles each time that it expires, so
/// that a slow disk can finish its flush.
const PREPARE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const PREPARE_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// A pause begins only if the copiers lag by at most the pause's time limit divided by this.
const LAG_DIVISOR: u64 = 3;

const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(16);

/// A conversion is cancelled when it exceeds any of these limits: failed pauses, restarts, and time without progress.
const PAUSES_MAX: u32 = 10;
const RESTARTS_MAX: u32 = 3;
const STALL_MAX: Duration = Duration::from_secs(600);

pub(super) async fn command(node: &Participant, command: ConvertCommand) -> Result<(), Failure> {
    Box::pin(node.metadata.command(MetadataCommand::Convert(command), COMMAND_TIMEOUT)).await?;
    Ok(())
}

/// Runs until it is aborted.
pub(super) async fn run(node: Arc<Participant>, attempt: Arc<Attempt>) {
    loop {
        let now = Instant::now();
        let mut driver = Driver {
            node: &node,
            attempt: &attempt,
            scanners: 0,
            stall: StallTimer::new(now),
            next_try: now,
            prepare_timeout: PREPARE_TIMEOUT_MIN,
        };
        while node.metadata.is_leader() {
            if let Err(why) = Box::pin(driver.run_round()).await {
                tracing::debug!(keyspace = attempt.source.name, %why, "a step of a conversion failed");
            }
            sleep(POLL_INTERVAL).await;
        }
        *attempt.setback.lock() = None;
        sleep(POLL_INTERVAL).await;
    }
}

/// Measures for how long no pass has advanced and no backlog has shrunk.
struct StallTimer {
    since: Instant,
    steps: u64,
    lag_min: u64,
}

impl StallTimer {
    fn new(since: Instant) -> Self {
        StallTimer { since, steps: 0, lag_min: u64::MAX }
    }

    fn observe(&mut self, report: &Report, now: Instant) -> Duration {
        if report.is_paced || report.steps != self.steps || report.lag_changes < self.lag_min {
            *self = StallTimer { since: now, steps: report.steps, lag_min: report.lag_changes };
        }
        now - self.since
    }
}

/// What holds a conversion up, as far as is known.
pub(super) fn waits_for(report: &Report, conversion: &Conversion) -> Option<String> {
    if let Some(obstacle) = &report.obstacle {
        return Some(obstacle.to_string());
    }
    if report.copying + report.comparing == 0 && !is_ready(report, conversion) {
        return Some(format!("the copy is {} ms behind: write less, or raise --pause-max", report.lag_ms));
    }
    report.setback.clone()
}

fn is_ready(report: &Report, conversion: &Conversion) -> bool {
    report.obstacle.is_none()
        && report.copying + report.comparing == 0
        && report.lag_ms <= conversion.pause_ms_max / LAG_DIVISOR
}

struct Driver<'a> {
    node: &'a Participant,
    attempt: &'a Attempt,
    /// The copiers that were in a pass at the last complete poll.
    scanners: u32,
    stall: StallTimer,
    next_try: Instant,
    prepare_timeout: Duration,
}

impl Driver<'_> {
    async fn run_round(&mut self) -> Result<(), Failure> {
        let Err(failure) = self.advance().await else { return Ok(()) };
        let (step, conversion) = self.attempt.state_in(&self.node.metadata.map())?;
        let keyspace = self.attempt.source.name.as_str();
        self.next_try = Instant::now() + BACKOFF_MIN;
        *self.attempt.setback.lock() = Some(failure.to_string());
        let why = match failure {
            Failure::Retry(_) if !step.fence.is_closed() => return Ok(()),
            Failure::Retry(why) if conversion.pauses < PAUSES_MAX => {
                tracing::info!(keyspace, why, "ending the pause of a conversion without a swap");
                let backoff = BACKOFF_MIN * 2_u32.pow(conversion.pauses.saturating_sub(1));
                self.next_try = Instant::now() + backoff.min(BACKOFF_MAX);
                return command(self.node, ConvertCommand::Resume(step)).await;
            }
            Failure::Retry(why) => {
                format!("{PAUSES_MAX} pauses failed, the last because {why}: fix that, or raise --pause-max")
            }
            Failure::Restart(why) if conversion.restarts < RESTARTS_MAX => {
                tracing::warn!(keyspace, why, "restarting the copy of a conversion");
                return command(self.node, ConvertCommand::Restart(step)).await;
            }
            Failure::Restart(why) => format!("the copy was restarted {RESTARTS_MAX} times, and then {why}"),
            Failure::Cancel(why) => why,
        };
        tracing::warn!(keyspace, why, "cancelling a conversion");
        command(self.node, ConvertCommand::Cancel { first_target: conversion.first_target, why }).await
    }

    async fn advance(&mut self) -> Result<(), Failure> {
        let map = self.node.metadata.map();
        let (step, conversion) = self.attempt.state_in(&map)?;
        if step.fence.is_closed() {
            return Err(Failure::retry("the metadata leader changed or did not answer during the pause"));
        }
        let report = gather(self.node, step, self.scanners, STATUS_TIMEOUT).await;
        match &report.obstacle {
            None => self.scanners = report.copying + report.comparing,
            Some(Failure::Retry(_)) => {}
            Some(failure) => return Err(failure.clone()),
        }
        if self.stall.observe(&report, Instant::now()) >= STALL_MAX {
            let why = waits_for(&report, &conversion).unwrap_or_else(|| "see `kvctl doctor`".to_owned());
            return Err(Failure::Cancel(format!("it made no progress for {} min: {why}", STALL_MAX.as_secs() / 60)));
        }
        let is_created = map.shards_of(step.target).iter().all(|row| row.stage == ShardStage::Ready);
        if !is_created || !is_ready(&report, &conversion) || Instant::now() < self.next_try {
            return Ok(());
        }
        self.prepare(&required_nodes(&map), step).await?;
        // `Prepare` flushes the engines, which can take long, so the lag is checked again before the pause.
        if !is_ready(&gather(self.node, step, 0, STATUS_TIMEOUT).await, &conversion) {
            return Err(Failure::retry("the copy fell behind just before the pause"));
        }
        let began = Instant::now();
        command(self.node, ConvertCommand::Pause(step)).await?;
        let step = ConversionStep { fence: step.fence.next(FenceLevel::Closed), ..step };
        let floor = self.cut_over(step, began + Duration::from_millis(conversion.pause_ms_max)).await?;
        let keep_ms = self.node.context.size_limits.drop_retention.as_millis() as u64;
        let pause_ms = began.elapsed().as_millis() as u64;
        tracing::info!(keyspace = self.attempt.source.name, pause_ms, "swapping a keyspace for its converted copy");
        command(self.node, ConvertCommand::Swap { step, floor, keep_ms, pause_ms }).await
    }

    async fn prepare(&mut self, nodes: &BTreeSet<NodeId>, step: ConversionStep) -> Result<(), Failure> {
        let deadline = Instant::now() + self.prepare_timeout;
        let prepared = self.ask(nodes, Call::Prepare(step), deadline).await;
        if prepared.is_ok() {
            self.prepare_timeout = PREPARE_TIMEOUT_MIN;
        } else if time_left(deadline) < POLL_INTERVAL {
            self.prepare_timeout = PREPARE_TIMEOUT_MAX.min(2 * self.prepare_timeout);
        }
        prepared.map(drop)
    }

    /// Makes the target equal to the closed source, and final. Returns the source's floor as a predecessor.
    async fn cut_over(&self, step: ConversionStep, deadline: Instant) -> Result<Stamp, Failure> {
        let sources = self.attempt.map.nodes_of(step.source);
        let mut written = self.ask(&sources, Call::Close(step), deadline).await?;
        if !planted!("drain-skipped") {
            let drained = self.ask(&sources, Call::Drain(step, written.clone()), deadline).await?;
            written.join(drained);
        }
        let stamp = written.stamp;
        let floor = stamp.max(Stamp::from_ms(written.first_sent_ms));
        if planted!("target-not-sealed") {
            return Ok(floor);
        }
        let targets = self.attempt.map.nodes_of(step.target);
        let loaded = self.ask(&targets, Call::Seal(step, Frontier { stamp, ..Frontier::default() }), deadline).await?;
        if self.attempt.target.mode == Mode::Ap {
            self.ask(&targets, Call::Seal(step, Frontier { stamp, ..loaded }), deadline).await?;
        }
        Ok(floor)
    }

    /// Returns the union of the frontiers that the nodes answer with, or the first failure.
    async fn ask(&self, nodes: &BTreeSet<NodeId>, call: Call, deadline: Instant) -> Result<Frontier, Failure> {
        if Instant::now() >= deadline {
            return Err(Failure::retry("the pause reached its limit"));
        }
        let mut union = Frontier::default();
        for answer in try_join_all(call_each(self.node, nodes, &call, time_left(deadline))).await? {
            if let Answer::Frontier(frontier) = answer {
                union.join(frontier);
            }
        }
        Ok(union)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pass_or_a_new_low_of_the_backlog_is_progress() {
        let start = Instant::now();
        let mut timer = StallTimer::new(start);
        let mut observe = |seconds, steps, lag_changes, is_paced| {
            let report = Report { steps, lag_changes, is_paced, ..Report::default() };
            timer.observe(&report, start + Duration::from_secs(seconds)).as_secs()
        };
        assert_eq!(observe(1, 1, 50, false), 0);
        assert_eq!(observe(2, 1, 90, false), 1);
        assert_eq!(observe(3, 1, 60, false), 2);
        assert_eq!(observe(4, 1, 40, false), 0);
        assert_eq!(observe(5, 2, 90, false), 0);
        assert_eq!(observe(6, 2, 90, true), 0);
    }
}
