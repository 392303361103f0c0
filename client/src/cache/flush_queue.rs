//! The writes that the flush task has to send, in one queue per partition. Pure: the caller passes in the time.
//!
//! The partitions that have writes share `flush_concurrency` evenly, so one that is down delays only its own.

use super::{BackendError, usage::Partition};
use bytes::Bytes;
use kvorum_api::backoff::Backoff;
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// No attempt begins with less time than this, or than a tenth of `flush_timeout` if that is less. It would only make
/// the outcome unknown.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(250);

/// The duty to store the oldest write of a key.
pub(super) struct Job {
    pub(super) key: Bytes,
    pub(super) partition: Partition,
    /// When its batch was started.
    due_at: Instant,
    /// Set when it first leaves the queue.
    deadline: Option<Instant>,
    backoff: Backoff,
    last_error: Option<BackendError>,
}

impl Job {
    pub(super) fn new(key: Bytes, partition: Partition, due_at: Instant) -> Self {
        Job { key, partition, due_at, deadline: None, backoff: BACKOFF, last_error: None }
    }

    pub(super) fn time_left(&self, now: Instant) -> Duration {
        self.deadline.map_or(Duration::ZERO, |deadline| deadline.saturating_duration_since(now))
    }

    /// The pause before the next attempt; `None` if the write has failed for good.
    pub(super) fn pause_after(&mut self, error: &BackendError, timeout: Duration, now: Instant) -> Option<Duration> {
        let spare = self.time_left(now).saturating_sub(attempt_time_min(timeout));
        if !error.is_retryable() || spare.is_zero() {
            return None;
        }
        self.last_error = Some(error.clone());
        Some(spare.min(self.backoff.next_delay()))
    }
}

fn attempt_time_min(timeout: Duration) -> Duration {
    ATTEMPT_TIME_MIN.min(timeout / 10)
}

/// What to do with a job that has left its queue.
pub(super) enum Step {
    Attempt(Job),
    /// Its time has passed in the queue.
    Fail(Job, BackendError),
}

#[derive(Default)]
struct PartitionQueue {
    waiting: VecDeque<Job>,
    running: usize,
    /// When the backend last stored or refused a write.
    last_answer: Option<Instant>,
    /// The latest failure since then.
    outage: Option<BackendError>,
}

impl PartitionQueue {
    /// The time in the queue counts against a write's timeout only while the partition gives no answer.
    fn step(&self, mut job: Job, timeout: Duration, now: Instant) -> Step {
        if let Some(error) = &job.last_error {
            if job.time_left(now).is_zero() {
                let error = error.clone();
                return Step::Fail(job, error);
            }
            return Step::Attempt(job);
        }
        let Some(outage) = &self.outage else {
            job.deadline = Some(now + timeout);
            return Step::Attempt(job);
        };
        job.deadline = Some(self.last_answer.map_or(job.due_at, |answer| answer.max(job.due_at)) + timeout);
        if job.time_left(now) > attempt_time_min(timeout) {
            return Step::Attempt(job);
        }
        Step::Fail(job, BackendError::unavailable(format!("nothing could be stored within flush_timeout: {outage}")))
    }
}

pub(super) struct FlushQueue {
    queues: BTreeMap<Partition, PartitionQueue>,
    concurrency: usize,
    timeout: Duration,
}

impl FlushQueue {
    pub(super) fn new(concurrency: usize, timeout: Duration) -> Self {
        FlushQueue { queues: BTreeMap::new(), concurrency, timeout }
    }

    pub(super) fn push(&mut self, job: Job) {
        self.queue_of(job.partition).waiting.push_back(job);
    }

    /// Takes the jobs that have room now.
    pub(super) fn take_ready(&mut self, now: Instant) -> Vec<Step> {
        self.queues.retain(|_, queue| !queue.waiting.is_empty() || queue.running > 0);
        let share = (self.concurrency / self.queues.len().max(1)).max(1);
        let mut steps = Vec::new();
        for queue in self.queues.values_mut() {
            while queue.running < share
                && let Some(job) = queue.waiting.pop_front()
            {
                let step = queue.step(job, self.timeout, now);
                queue.running += usize::from(matches!(step, Step::Attempt(_)));
                steps.push(step);
            }
        }
        steps
    }

    /// Frees the room of a [`Step::Attempt`]. `outage` is its error, unless the backend stored or refused the write.
    pub(super) fn end_attempt(&mut self, partition: Partition, outage: Option<BackendError>, now: Instant) {
        let queue = self.queue_of(partition);
        queue.running -= 1;
        if outage.is_none() {
            queue.last_answer = Some(now);
        }
        queue.outage = outage;
    }

    fn queue_of(&mut self, partition: Partition) -> &mut PartitionQueue {
        // Writes that are stored strictly in order need one queue.
        let partition = if self.concurrency > 1 { partition } else { None };
        self.queues.entry(partition).or_default()
    }
}
