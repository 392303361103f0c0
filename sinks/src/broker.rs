//! Delivery to a message broker, whose acknowledgements may arrive after the call's time limit.
//!
//! A broker stores what it was sent, however late it answers. So each attempt runs in a task that outlives its call:
//! once the call has ended, the task sends nothing more, but still records the answers to what it has sent. The shard's
//! next call waits for that task, and sends only the events that are still without an outcome.
//!
//! **Invariant.** A consumer has at most one attempt for each shard, so no event overtakes an earlier one of its key.

use crate::{Delivery, Outcome, Report, Sink, SinkError, json};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::ShardId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex as AsyncMutex, oneshot, watch},
    task::JoinSet,
    time::{Instant, timeout},
};

/// A connection that is silent for this long is given up, and its unanswered messages are sent again.
pub const SILENCE_MAX: Duration = Duration::from_secs(40);

/// How long an outcome is kept if no call collects it, as after a change of leader. It exceeds every `backoff_max`.
const OUTCOME_AGE_MAX: Duration = Duration::from_secs(3600);

/// The outcomes that no call has reported yet, by consumer and event id.
type Outcomes = BTreeMap<(String, String), (Outcome, Instant)>;

/// By consumer and shard. An attempt's task holds the lock.
type ShardLocks = BTreeMap<(String, ShardId), Arc<AsyncMutex<()>>>;

/// The client of one kind of broker.
pub trait Producer: Send + Sync + 'static {
    /// What to check if the broker does not answer in time.
    const TIMEOUT_ADVICE: &'static str;

    /// Sends the messages, those of each key in order, and records their outcomes. An error says why some have none.
    fn send<'a>(&'a self, messages: &'a [Message], attempt: &'a Attempt) -> BoxFuture<'a, Result<(), SinkError>>;
}

/// An encoded event.
pub struct Message {
    pub id: String,
    pub key: Bytes,
    pub body: Vec<u8>,
}

/// The state that a call shares with its task.
pub struct Attempt {
    /// In Unix milliseconds.
    pub now_ms: u64,
    consumer: String,
    outcomes: Arc<Mutex<Outcomes>>,
    throttled_until: Mutex<Instant>,
    /// Closed when the call ends.
    call: watch::Sender<()>,
}

impl Attempt {
    pub fn record(&self, id: &str, outcome: Outcome) {
        self.outcomes.lock().insert((self.consumer.clone(), id.to_owned()), (outcome, Instant::now()));
    }

    pub fn throttle(&self, until: Instant) {
        let mut latest = self.throttled_until.lock();
        *latest = until.max(*latest);
    }

    pub fn is_cancelled(&self) -> bool {
        self.call.is_closed()
    }

    /// Runs a step that sends no message, unless the call ends first.
    pub async fn cancellable<T>(&self, step: impl Future<Output = T>) -> Result<T, SinkError> {
        tokio::select! {
            biased;
            () = self.call.closed() => Err(SinkError::failed("the attempt was cancelled")),
            output = step => Ok(output),
        }
    }
}

pub struct BrokerSink<P> {
    producer: Arc<P>,
    outcomes: Arc<Mutex<Outcomes>>,
    shard_locks: Mutex<ShardLocks>,
    tasks: Mutex<JoinSet<()>>,
}

impl<P: Producer> BrokerSink<P> {
    pub fn new(producer: P) -> Self {
        let producer = Arc::new(producer);
        BrokerSink { producer, outcomes: Arc::default(), shard_locks: Mutex::default(), tasks: Mutex::default() }
    }

    async fn call(&self, delivery: Delivery<'_>) -> Result<Report, SinkError> {
        let (call, _until_return) = watch::channel(());
        let attempt = Arc::new(Attempt {
            now_ms: delivery.now_ms,
            consumer: delivery.source.consumer.clone(),
            outcomes: self.outcomes.clone(),
            throttled_until: Mutex::new(Instant::now()),
            call,
        });
        let ended = timeout(delivery.timeout, self.run(delivery, attempt.clone())).await;
        let mut report = Report::new(self.take_outcomes(delivery));
        report.wait = attempt.throttled_until.lock().saturating_duration_since(Instant::now());
        let error = match ended {
            Ok(Ok(())) => return Ok(report),
            Ok(Err(error)) => error,
            Err(_) => SinkError::TimedOut(format!("no answer within {:?}: {}", delivery.timeout, P::TIMEOUT_ADVICE)),
        };
        if report.wait.is_zero() && report.outcomes.iter().all(|outcome| *outcome == Outcome::Retry) {
            return Err(error);
        }
        if report.outcomes.contains(&Outcome::Retry) {
            report.problem = Some(error.to_string());
        }
        Ok(report)
    }

    async fn run(&self, delivery: Delivery<'_>, attempt: Arc<Attempt>) -> Result<(), SinkError> {
        let guard = self.shard_lock(delivery).lock_owned().await;
        let messages = self.unanswered(delivery);
        if messages.is_empty() {
            return Ok(());
        }
        let producer = self.producer.clone();
        let (sender, result) = oneshot::channel();
        self.spawn(async move {
            let sent = producer.send(&messages, &attempt).await;
            drop(guard);
            _ = sender.send(sent);
        });
        result.await.map_err(|_| SinkError::failed("the sink's client library failed: see the node's log"))?
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    fn shard_lock(&self, delivery: Delivery<'_>) -> Arc<AsyncMutex<()>> {
        let mut locks = self.shard_locks.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        locks.entry((delivery.source.consumer.clone(), delivery.events[0].shard)).or_default().clone()
    }

    fn unanswered(&self, delivery: Delivery<'_>) -> Vec<Message> {
        let mut messages = Vec::new();
        for event in delivery.events {
            let id = event.id();
            if !self.outcomes.lock().contains_key(&(delivery.source.consumer.clone(), id.clone())) {
                messages.push(Message { id, key: event.key.clone(), body: json::event_line(event) });
            }
        }
        messages
    }

    fn take_outcomes(&self, delivery: Delivery<'_>) -> Vec<Outcome> {
        let mut recorded = self.outcomes.lock();
        let mut outcomes = Vec::new();
        for event in delivery.events {
            let entry = recorded.remove(&(delivery.source.consumer.clone(), event.id()));
            outcomes.push(entry.map_or(Outcome::Retry, |(outcome, _)| outcome));
        }
        let now = Instant::now();
        recorded.retain(|_, (_, at)| now < *at + OUTCOME_AGE_MAX);
        outcomes
    }
}

impl<P: Producer> Sink for BrokerSink<P> {
    fn deliver<'a>(&'a self, delivery: Delivery<'a>) -> BoxFuture<'a, Result<Report, SinkError>> {
        Box::pin(self.call(delivery))
    }
}
