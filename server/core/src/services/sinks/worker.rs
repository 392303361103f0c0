//! The worker that delivers one shard's events to a consumer's sink, in order and one batch at a time.

use super::{Assignments, dead_letter::DeadLetter, outlet::Outlet};
use crate::frontend::Frontend;
use kvorum_api::{
    Retry, ShardId,
    consumer::{Batch, BatchToken, ConsumerId, Event, FetchOptions},
    limits::CONSUMER_WAIT_MS_MAX,
};
use kvorum_consensus::consumer::SinkProblem;
use kvorum_sinks::{Delivery, SinkError, Source};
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

/// A consumer and a shard that this node leads. The problem that it has reported is cleared when it is dropped.
pub struct Assignment {
    pub frontend: Arc<Frontend>,
    pub assignments: watch::Receiver<Assignments>,
    pub id: ConsumerId,
    pub shard: ShardId,
    pub source: Source,
    /// The message that was reported last.
    pub problem: Option<String>,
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
        if self.problem.as_ref() != Some(&message) {
            tracing::warn!(consumer = self.source.consumer, shard = %self.shard, problem = message, "a sink fails");
            self.problem = Some(message.clone());
        }
        self.frontend.node.consumers().report_sink(self.id, self.shard, Some(SinkProblem { is_stopped, message }));
    }

    fn clear_problem(&mut self) {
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
        Ok(outlet) => Worker { assignment, outlet, fetched: Instant::now() }.run().await,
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
    /// When the current batch arrived.
    fetched: Instant,
}

/// How the attempts at some events of a batch ended.
enum Outcome {
    /// They are in the sink or in the dead-letter keyspace.
    Settled,
    /// The sink rejects at least one of several.
    Rejected,
    /// The batch is no longer this worker's.
    Abandoned,
}

impl Worker {
    async fn run(mut self) {
        let node = self.assignment.frontend.node.clone();
        let mut options = FetchOptions::default();
        options.events_max = self.outlet.config.batch_events_max;
        options.wait = Duration::from_millis(CONSUMER_WAIT_MS_MAX);
        options.lease = self.lease();
        while self.assignment.is_current() {
            let fetch = node.consumers().fetch_local(self.assignment.id, self.assignment.shard, options);
            let batch = match Box::pin(fetch).await {
                Ok(Some(batch)) => batch,
                Ok(None) => continue,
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
            if self.deliver(&batch).await {
                _ = node.consumers().ack(&batch.token, SHARD_CALL_TIMEOUT).await;
                sleep_until(next_fetch).await;
            } else {
                _ = node.consumers().nack(&batch.token, SHARD_CALL_TIMEOUT).await;
                self.assignment.clear_problem();
                sleep(self.outlet.backoff().next_delay()).await;
            }
        }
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

    /// Whether every event is settled. Rejected events are isolated by halving, and the order is kept.
    async fn deliver(&mut self, batch: &Batch) -> bool {
        let Some(first) = batch.events.first() else { return true };
        self.assignment.source.run = batch.token.run;
        first.keyspace.as_ref().clone_into(&mut self.assignment.source.keyspace);
        let mut parts = vec![batch.events.as_slice()];
        while let Some(events) = parts.pop() {
            match self.settle(&batch.token, events).await {
                Outcome::Settled => self.assignment.clear_problem(),
                Outcome::Abandoned => return false,
                Outcome::Rejected => {
                    let (earlier, later) = events.split_at(events.len() / 2);
                    parts.push(later);
                    parts.push(earlier);
                }
            }
        }
        true
    }

    async fn settle(&mut self, token: &BatchToken, events: &[Event]) -> Outcome {
        let mut backoff = self.outlet.backoff();
        loop {
            let Some(attempt) = self.attempt(token, events).await else { return Outcome::Abandoned };
            match (attempt, events) {
                (Ok(()), _) => return Outcome::Settled,
                (Err(SinkError::Failed(why)), _) => self.assignment.report(false, why),
                (Err(SinkError::Rejected(why)), [event]) => match self.store_dead_letter(event, &why).await {
                    Ok(()) => return Outcome::Settled,
                    Err(problem) => self.assignment.report(problem.is_stopped, problem.message),
                },
                (Err(SinkError::Rejected(_)), _) => return Outcome::Rejected,
            }
            self.assignment.pause(backoff.next_delay()).await;
        }
    }

    /// `None` if the batch is no longer this worker's: its events may be older than what the sink has by now.
    async fn attempt(&self, token: &BatchToken, events: &[Event]) -> Option<Result<(), SinkError>> {
        let frontend = &self.assignment.frontend;
        let turn = self.outlet.turn().await;
        if self.fetched.elapsed() > CONFIRMATION_AGE_MAX {
            let is_held = frontend.node.consumers().extend(token, self.lease(), SHARD_CALL_TIMEOUT).await;
            if !matches!(is_held, Ok(true)) {
                return None;
            }
        }
        if !self.assignment.is_current() {
            return None;
        }
        let delivery = Delivery { source: &self.assignment.source, events, now_ms: frontend.access.now_ms() };
        Some(turn.deliver(delivery).await)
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
        let letter = DeadLetter { consumer: &source.consumer, sink: &self.outlet.name, error: why, event };
        if let Err(error) = letter.store(frontend, keyspace).await {
            let message = format!("{rejected}. Writing it to the keyspace {keyspace:?} failed: {}", error.message());
            return Err(SinkProblem { is_stopped: error.retry() == Retry::Never, message });
        }
        self.outlet.dead_letters.increment(1);
        frontend.node.consumers().count_dead_letters(*id, *shard, 1);
        Ok(())
    }
}
