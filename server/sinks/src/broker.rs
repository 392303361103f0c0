//! Delivery to a message broker, whose acknowledgements may arrive after the call's time limit.
//!
//! A broker stores what it was sent, however late it answers. So each attempt runs in a task that outlives its call:
//! once the call has ended, the task sends nothing more, but still records the answers to what it has sent. The shard's
//! next call waits for that task, and sends only the events that are still without an outcome. An answer counts only
//! under its own lease: between two leases, another leader may have repeated an earlier event of the key.
//!
//! **Invariant.** On one node, a consumer has at most one attempt for each shard, so no event overtakes an earlier one
//! of its key in that shard.

use crate::{Delivery, Outcome, Report, Sink, SinkError, Source, json};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_api::ShardId;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Mutex as AsyncMutex, oneshot, watch},
    task::JoinSet,
    time::{Instant, timeout},
};

/// A connection that is silent for this long is given up, and its unanswered messages are sent again.
pub const SILENCE_MAX: Duration = Duration::from_secs(40);

/// How long an outcome is kept if no call collects it, as after a change of leader. It exceeds every `backoff_max`.
const OUTCOME_AGE_MAX: Duration = Duration::from_secs(3600);

/// The outcomes that no call has reported yet, by consumer, lease and event id.
type Outcomes = BTreeMap<(String, u64, String), Answer>;

struct Answer {
    outcome: Outcome,
    key: Bytes,
    at: Instant,
}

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
    lease: u64,
    /// By event id.
    keys: BTreeMap<String, Bytes>,
    outcomes: Arc<Mutex<Outcomes>>,
    throttled_until: Mutex<Instant>,
    /// Closed when the call ends.
    call: watch::Sender<()>,
}

impl Attempt {
    pub fn record(&self, id: &str, outcome: Outcome) {
        let answer = Answer { outcome, key: self.keys[id].clone(), at: Instant::now() };
        self.outcomes.lock().insert((self.consumer.clone(), self.lease, id.to_owned()), answer);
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
            lease: delivery.source.lease,
            keys: delivery.events.iter().map(|event| (event.id(), event.key.clone())).collect(),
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
            // Not `TimedOut`: late answers count, so a smaller batch would only add round trips.
            Err(_) => SinkError::Failed(format!("no answer within {:?}: {}", delivery.timeout, P::TIMEOUT_ADVICE)),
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

    /// If an event is sent again, the later events of its key must follow again, or the broker would end with an old
    /// value. So their outcomes are forgotten.
    fn unanswered(&self, delivery: Delivery<'_>) -> Vec<Message> {
        let Source { consumer, lease, .. } = delivery.source;
        let mut messages = Vec::new();
        let mut keys: BTreeSet<&[u8]> = BTreeSet::new();
        let mut answered = BTreeSet::new();
        for event in delivery.events {
            let id = event.id();
            let has_answer = self.outcomes.lock().contains_key(&(consumer.clone(), *lease, id.clone()));
            if has_answer && !keys.contains(&event.key[..]) {
                answered.insert(id);
            } else {
                keys.insert(&event.key[..]);
                messages.push(Message { id, key: event.key.clone(), body: json::event_line(event) });
            }
        }
        let mut recorded = self.outcomes.lock();
        recorded.retain(|(name, _, id), answer| {
            name != consumer || answered.contains(id) || !keys.contains(&answer.key[..])
        });
        messages
    }

    fn take_outcomes(&self, delivery: Delivery<'_>) -> Vec<Outcome> {
        let mut recorded = self.outcomes.lock();
        let mut outcomes = Vec::new();
        for event in delivery.events {
            let entry = recorded.remove(&(delivery.source.consumer.clone(), delivery.source.lease, event.id()));
            outcomes.push(entry.map_or(Outcome::Retry, |answer| answer.outcome));
        }
        let now = Instant::now();
        recorded.retain(|_, answer| now < answer.at + OUTCOME_AGE_MAX);
        outcomes
    }
}

impl<P: Producer> Sink for BrokerSink<P> {
    fn deliver<'a>(&'a self, delivery: Delivery<'a>) -> BoxFuture<'a, Result<Report, SinkError>> {
        Box::pin(self.call(delivery))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::consumer::Event;

    /// Answers its second attempt only after the call has ended.
    #[derive(Default)]
    struct LateProducer {
        stored: Mutex<Vec<String>>,
    }

    impl Producer for LateProducer {
        const TIMEOUT_ADVICE: &'static str = "wait";

        fn send<'a>(&'a self, messages: &'a [Message], attempt: &'a Attempt) -> BoxFuture<'a, Result<(), SinkError>> {
            Box::pin(async move {
                let is_late = self.stored.lock().len() == 1;
                if is_late {
                    attempt.call.closed().await;
                }
                for message in messages {
                    self.stored.lock().push(message.id.rsplit('-').next().unwrap().to_owned());
                    attempt.record(&message.id, Outcome::Done);
                }
                Ok(())
            })
        }
    }

    async fn deliver(sink: &dyn Sink, lease: u64, seqs: &[u64], timeout: Duration) -> Result<Report, SinkError> {
        let mut events = vec![Event::default(); seqs.len()];
        for (event, seq) in events.iter_mut().zip(seqs) {
            event.seq = Some(*seq);
        }
        let source = Source { lease, ..Source::default() };
        sink.deliver(Delivery { source: &source, events: &events, now_ms: 0, timeout }).await
    }

    /// What the broker has of one key if lease 1 has event 1 done and event 2 answered late, and these calls follow.
    async fn stored_after(lease: u64, calls: &[&[u64]]) -> String {
        let sink = BrokerSink::new(LateProducer::default());
        assert_eq!(deliver(&sink, 1, &[1], SILENCE_MAX).await, Ok(Report::done(1)));
        assert!(matches!(deliver(&sink, 1, &[2], Duration::from_millis(1)).await, Err(SinkError::Failed(_))));
        for seqs in calls {
            assert_eq!(deliver(&sink, lease, seqs, SILENCE_MAX).await, Ok(Report::done(seqs.len())));
        }
        sink.producer.stored.lock().join(" ")
    }

    #[tokio::test]
    async fn late_answer_counts_unless_an_earlier_event_of_its_key_is_repeated() {
        assert_eq!(stored_after(1, &[&[2, 3]]).await, "1 2 3");
        assert_eq!(stored_after(1, &[&[1, 2]]).await, "1 2 1 2");
        assert_eq!(stored_after(1, &[&[1], &[2]]).await, "1 2 1 2");
    }

    #[tokio::test]
    async fn late_answer_does_not_count_under_another_lease() {
        assert_eq!(stored_after(2, &[&[2, 3]]).await, "1 2 2 3");
    }
}
