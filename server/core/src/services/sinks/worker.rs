//! The worker that delivers one shard's events to a consumer's sink, one batch at a time, as its schedule decides.

use super::{
    Assignments, current_row,
    dead_letter::{CountLimits, DeadLetter, DeadLetters},
    outlet::Outlet,
    schedule::Schedule,
    table_switch,
};
use crate::frontend::Frontend;
use kvorum_api::{
    Retry, ShardId,
    consumer::{Batch, BatchToken, ConsumerId, Event, FetchOptions},
    limits::CONSUMER_WAIT_MS_MAX,
};
use kvorum_consensus::changes::consumer::SinkProblem;
use kvorum_sinks::{Outcome, Report, SinkError, Source};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

/// The limit of an acknowledgement, and of other calls on the local shard.
const SHARD_CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A fetch confirms the leadership, which is trusted for this long.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_millis(10);

/// The pause after a fetch that failed, as that of a lost consumer does.
const FETCH_RETRY_DELAY: Duration = Duration::from_millis(500);

/// How often an idle worker whose events were all rejected checks whether dead letters are left.
const BREAKER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A shorter pause that the receiver asks for is not shown as a problem.
const REPORTED_WAIT_MIN: Duration = Duration::from_secs(1);

/// A receiver that is nearly full fails and recovers many times a second.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

const ALL_REJECTED: &str = "the receiver rejects every event";

/// A consumer and a shard that this node leads. The problem that it has reported is cleared when it is dropped.
pub struct Assignment {
    pub frontend: Arc<Frontend>,
    pub assignments: watch::Receiver<Assignments>,
    pub id: ConsumerId,
    pub shard: ShardId,
    pub source: Source,
    /// The message that was reported last.
    pub problem: Option<String>,
    /// The message that was logged last, and when.
    pub logged: Option<(String, Instant)>,
}

impl Assignment {
    fn is_current(&self) -> bool {
        self.assignments.borrow().contains(&(self.id, self.shard))
    }

    /// Sleeps, but not beyond the end of the assignment.
    async fn pause(&mut self, delay: Duration) {
        let key = (self.id, self.shard);
        let ended = async { drop(self.assignments.wait_for(|assignments| !assignments.contains(&key)).await) };
        _ = timeout(delay, ended).await;
    }

    /// Shows a problem in the consumer's status, and logs it if it is new.
    pub fn report(&mut self, is_stopped: bool, message: String) {
        let is_recent = self.logged.as_ref().is_some_and(|(text, at)| *text == message && at.elapsed() < LOG_INTERVAL);
        if self.problem.as_ref() != Some(&message) && !is_recent {
            tracing::warn!(consumer = self.source.consumer, shard = %self.shard, problem = message, "a sink fails");
            self.logged = Some((message.clone(), Instant::now()));
        }
        self.problem = Some(message.clone());
        self.frontend.node.consumers().report_sink(self.id, self.shard, Some(SinkProblem { is_stopped, message }));
    }

    pub fn clear_problem(&mut self) {
        if self.problem.take().is_some() {
            self.frontend.node.consumers().report_sink(self.id, self.shard, None);
        }
    }
}

impl Drop for Assignment {
    fn drop(&mut self) {
        self.clear_problem();
    }
}

/// Delivers until the assignment ends. Without an outlet, it only reports why there is none.
pub async fn run(mut assignment: Assignment, outlet: Result<Arc<Outlet>, String>) {
    match outlet {
        Ok(outlet) => {
            let schedule = Schedule::new(outlet.config.batch_events_max, outlet.config.backoff_max);
            Box::pin(Worker { assignment, outlet, schedule, fetched: Instant::now() }.run()).await;
        }
        Err(why) => {
            while assignment.is_current() {
                assignment.report(true, format!("node {}: {why}", assignment.frontend.id));
                assignment.pause(FETCH_RETRY_DELAY).await;
            }
        }
    }
}

struct Worker {
    assignment: Assignment,
    outlet: Arc<Outlet>,
    schedule: Schedule,
    /// When the current batch arrived.
    fetched: Instant,
}

impl Worker {
    async fn run(mut self) {
        let node = self.assignment.frontend.node.clone();
        let mut options = FetchOptions::default();
        options.events_max = self.outlet.config.batch_events_max;
        options.lease = self.lease();
        let id = self.assignment.id;
        let mut maps = node.watch_map();
        while self.assignment.is_current() {
            let Some(run) = self.own_run().await else { return };
            if let Err(error) = self.start_run(run).await {
                let pause = self.fail(error.to_string());
                self.assignment.pause(pause).await;
                continue;
            }
            options.wait = if self.schedule.is_all_rejected() {
                BREAKER_CHECK_INTERVAL
            } else {
                Duration::from_millis(CONSUMER_WAIT_MS_MAX)
            };
            let fetch = node.consumers().fetch_local(id, self.assignment.shard, options);
            // A fetch that outlasted a reset would scan before the next run is started.
            let run_ended = async { drop(maps.wait_for(|map| map.has_ended_run(id, run)).await) };
            let fetched = tokio::select! {
                biased;
                () = run_ended => continue,
                fetched = Box::pin(fetch) => fetched,
            };
            let batch = match fetched {
                Ok(Some(batch)) => batch,
                Ok(None) => {
                    self.close_breaker_after_replay().await;
                    continue;
                }
                Err(error) => {
                    tracing::debug!(%error, shard = %self.assignment.shard, "a sink worker cannot fetch");
                    self.assignment.clear_problem();
                    self.assignment.pause(FETCH_RETRY_DELAY).await;
                    continue;
                }
            };
            self.fetched = Instant::now();
            let next_fetch = self.fetched + self.interval_after(&batch);
            // A token that is stale by now has no effect, and its events are fetched again.
            if batch.token.run == run && self.deliver(&batch).await {
                _ = node.consumers().ack(&batch.token, SHARD_CALL_TIMEOUT).await;
                sleep_until(next_fetch).await;
            } else {
                _ = node.consumers().nack(&batch.token, SHARD_CALL_TIMEOUT).await;
                self.assignment.clear_problem();
                sleep(self.outlet.backoff().next_delay()).await;
            }
        }
    }

    /// Waits until this node may deliver the consumer's run, and returns that. `None` if the assignment ends first.
    async fn own_run(&mut self) -> Option<u64> {
        let mut has_failed = false;
        while self.assignment.is_current() {
            match Box::pin(table_switch::check(&self.assignment.frontend, &self.outlet, self.assignment.id)).await {
                Ok(run) => {
                    if has_failed {
                        self.assignment.clear_problem();
                    }
                    return Some(run);
                }
                Err(SinkProblem { is_stopped, message }) => self.assignment.report(is_stopped, message),
            }
            has_failed = true;
            let pause = self.schedule.record_failure();
            self.assignment.pause(pause).await;
        }
        None
    }

    /// Records the run in the sink's table. It precedes the first fetch, which ends an empty scan without a batch.
    async fn start_run(&mut self, run: u64) -> Result<(), SinkError> {
        let Assignment { frontend, id, shard, .. } = &self.assignment;
        if self.outlet.table().is_some() && frontend.node.consumers().is_before_scan(*id, run, *shard) {
            self.assignment.source.run = run;
            self.outlet.turn().await.start_run(&self.assignment.source).await?;
            self.assignment.clear_problem();
        }
        Ok(())
    }

    /// Covers an attempt and the pause after it.
    fn lease(&self) -> Duration {
        self.outlet.config.timeout + self.outlet.config.backoff_max + 2 * SHARD_CALL_TIMEOUT
    }

    /// Changes gather for a while only if the batch has reached the present.
    fn interval_after(&self, batch: &Batch) -> Duration {
        let config = &self.outlet.config;
        let Some(last) = batch.events.last() else { return config.batch_interval };
        let age = Duration::from_millis(self.assignment.frontend.access.now_ms().saturating_sub(last.time_ms));
        if last.is_initial() || batch.events.len() >= config.batch_events_max || age > config.batch_interval {
            return Duration::ZERO;
        }
        config.batch_interval
    }

    /// Without new events to probe with, only a replay shows that the receiver works again.
    async fn close_breaker_after_replay(&mut self) {
        if !self.schedule.is_all_rejected() {
            return;
        }
        let Assignment { frontend, id, .. } = &self.assignment;
        let letters = frontend.node.map().consumers.get(id).and_then(|row| DeadLetters::of(frontend, row));
        let count = match letters {
            Some(letters) => letters.count(CountLimits::FIRST).await,
            None => Some(0),
        };
        if count == Some(0) {
            self.schedule.close_breaker();
            self.assignment.clear_problem();
        } else {
            // A failed fetch, a reset or the check of a table may have cleared the report.
            let message = self.assignment.problem.clone().unwrap_or_else(|| ALL_REJECTED.to_owned());
            self.assignment.report(false, message);
        }
    }

    /// Returns true once every event is in the sink or is a dead letter, and false if the batch was given up.
    ///
    /// It acknowledges the events as they pass. Otherwise a batch that takes longer than the time between two pauses or
    /// leader changes would start again each time, and never end.
    async fn deliver(&mut self, batch: &Batch) -> bool {
        let Some(first) = batch.events.first() else { return true };
        self.assignment.source.run = batch.token.run;
        self.assignment.source.lease = batch.token.lease;
        first.keyspace.as_ref().clone_into(&mut self.assignment.source.keyspace);
        self.schedule.begin(batch.events.iter().map(|event| event.key.clone()).collect());
        while !self.schedule.is_finished() {
            let Some(pause) = Box::pin(self.attempt(batch)).await else { return false };
            if let Some(index) = self.schedule.first_pending().filter(|index| *index > 0) {
                self.assignment.frontend.node.consumers().ack_before(&batch.token, &batch.events[index]);
            }
            if !pause.is_zero() {
                self.assignment.pause(pause).await;
            }
        }
        true
    }

    /// Returns the pause before the next attempt. `None` if the batch is no longer this worker's: its events may be
    /// older than what the sink has by now.
    async fn attempt(&mut self, batch: &Batch) -> Option<Duration> {
        let frontend = self.assignment.frontend.clone();
        let outlet = self.outlet.clone();
        let turn = outlet.turn().await;
        let is_held = self.holds_lease(&batch.token).await;
        if !self.assignment.is_current() || is_held == Some(false) {
            return None;
        }
        if is_held.is_none() {
            return Some(FETCH_RETRY_DELAY);
        }
        let wait = outlet.wait_left();
        if !wait.is_zero() {
            if wait >= REPORTED_WAIT_MIN && self.assignment.problem.is_none() {
                self.assignment.report(false, "the receiver has asked for a pause".to_owned());
            }
            // The lease covers no longer pause.
            return Some(wait.min(outlet.config.backoff_max));
        }
        let sent = self.schedule.next_attempt();
        let mut events: Vec<Event> = sent.iter().map(|index| batch.events[*index].clone()).collect();
        if self.schedule.is_retrying_conflicts() && outlet.wants_current_row() {
            let refreshed = current_row::refresh(&frontend, &self.assignment.source.keyspace, &mut events).await;
            if let Err(error) = refreshed {
                // The error's message may quote a key.
                return Some(self.fail(format!("the rows in conflict cannot be read ({:?})", error.reason())));
            }
        }
        let started = Instant::now();
        let result = turn.deliver(&self.assignment.source, &events, frontend.access.now_ms()).await;
        let is_fast = started.elapsed() < outlet.config.timeout / 3;
        Some(match result {
            Ok(report) => self.record(batch, &sent, report, is_fast).await,
            Err(SinkError::Failed(why)) => self.fail(why),
            Err(SinkError::TimedOut(why)) => {
                self.schedule.halve(sent.len());
                self.fail(why)
            }
            Err(SinkError::Rejected(_)) => {
                self.schedule.halve(sent.len());
                Duration::ZERO
            }
        })
    }

    /// Extends the lease. `None` if the shard did not answer.
    async fn holds_lease(&self, token: &BatchToken) -> Option<bool> {
        if self.fetched.elapsed() <= CONFIRMATION_AGE_MAX {
            return Some(true);
        }
        self.assignment.frontend.node.consumers().extend(token, self.lease(), SHARD_CALL_TIMEOUT).await.ok()
    }

    /// Reports an attempt that failed as a whole, and returns the pause before the next.
    fn fail(&mut self, why: String) -> Duration {
        self.assignment.report(false, why);
        self.schedule.record_failure()
    }

    /// Stores the dead letters of an attempt, updates the status, and returns the pause before the next attempt.
    async fn record(&mut self, batch: &Batch, sent: &[usize], report: Report, is_fast: bool) -> Duration {
        let Report { mut outcomes, mut problem, .. } = report;
        let mut store_problem = None;
        let mut rejection = None;
        for (index, outcome) in sent.iter().zip(&mut outcomes) {
            match outcome.clone() {
                Outcome::Done | Outcome::Retry => {}
                Outcome::Conflict(why) if !self.schedule.are_conflicts_final() => {
                    problem = Some(format!("an event is in conflict, and is tried again: {why}"));
                }
                Outcome::Conflict(why) | Outcome::Rejected(why) => {
                    if store_problem.is_none() {
                        store_problem = self.store_dead_letter(&batch.events[*index], &why).await.err();
                    }
                    *outcome = if store_problem.is_none() { Outcome::Rejected(why.clone()) } else { Outcome::Retry };
                    rejection = Some(why);
                }
            }
        }
        let pause = self.schedule.record(sent, &outcomes, is_fast);
        if let Some(SinkProblem { is_stopped, message }) = store_problem {
            self.assignment.report(is_stopped, message);
        } else if let Some(why) = rejection.filter(|_| self.schedule.is_all_rejected()) {
            self.assignment.report(false, format!("{ALL_REJECTED}: {why}"));
        } else if let Some(message) = problem {
            self.assignment.report(false, message);
        } else {
            self.assignment.clear_problem();
        }
        pause
    }

    async fn store_dead_letter(&self, event: &Event, why: &str) -> Result<(), SinkProblem> {
        let Assignment { frontend, id, shard, source, .. } = &self.assignment;
        // Read at each attempt, so that a shard that has stopped goes on once the consumer is altered.
        let dead_letter = frontend.node.map().consumers.get(id).and_then(|row| row.dead_letter.clone());
        let rejected = format!("the sink rejects event {}: {why}", event.id());
        let Some(keyspace) = &dead_letter else {
            let message = format!(
                "{rejected}. The consumer has no dead-letter keyspace: make the receiver accept the event, or run \
                 `kvctl consumer alter {} --dead-letter KEYSPACE`",
                source.consumer
            );
            return Err(SinkProblem { is_stopped: true, message });
        };
        // The regions of either keyspace may have changed since the consumer was checked.
        let region_problem = {
            let map = frontend.node.map();
            map.consumers.get(id).and_then(|row| map.dead_letter_region_problem(row.keyspace, &event.key, keyspace))
        };
        if let Some(problem) = region_problem {
            return Err(SinkProblem { is_stopped: true, message: format!("{rejected}. The {problem}") });
        }
        let letter =
            DeadLetter { consumer: &source.consumer, consumer_id: *id, sink: &self.outlet.name, error: why, event };
        if let Err(error) = letter.store(frontend, keyspace).await {
            let message = format!("{rejected}. Writing it to the keyspace {keyspace:?} failed: {}", error.message());
            return Err(SinkProblem { is_stopped: error.retry() == Retry::Never, message });
        }
        self.outlet.dead_letters.increment(1);
        frontend.node.consumers().count_dead_letters(*id, *shard, 1);
        Ok(())
    }
}
