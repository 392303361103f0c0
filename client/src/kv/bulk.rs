//! The scheduler of a bulk call: runs its requests within the client's in-flight limits, in one queue per shard.
//!
//! The shards that have requests left share the call's window evenly, so a shard that is down delays only its own. A
//! window can be too small for all shards, so they take turns. If the whole call stalls, every shard that has not
//! failed gets one request beyond the window: trying them one by one would take a timeout for each.
//! Their shares shrink to what the links carry: see `send_window`.
//!
//! **Invariant.** The writes of one key are sent one after another. None is sent after one whose outcome is unknown,
//! because that one could still be applied later.

use super::get::ReadContext;
use crate::{
    error::ClientError,
    failure::{Failure, FailureKind, OVERLOADED},
    options::Options,
    routing::shard_map::Target,
    transport::send_window::SendWindow,
};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use kvorum_api::{Effect, Retry, ShardId, backoff::Backoff};
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound::{Excluded, Included, Unbounded},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

const WINDOW_REQUESTS_MAX: usize = 512;
const WINDOW_BYTES_MAX: usize = 8 << 20;

/// Requests in flight until the shard map is known. They fetch it.
const UNROUTED_REQUESTS_MAX: usize = 16;

/// How often the call looks for the map meanwhile, since all of those requests may wait for one dead shard.
const MAP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Between the tries of a request for which the client's other calls leave no room.
const ROOM_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(50));

/// The pause after a node's refusal, once the retry budget is spent.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(500);

/// One request of a bulk call.
pub(super) trait BulkRequest: Sync {
    type Reply: Send;
    const IS_WRITE: bool;

    fn key(&self) -> Bytes;
    /// The bytes that it counts against the in-flight limit.
    fn bytes(&self) -> usize;
    fn send(&self, timeout: Duration) -> BoxFuture<'static, Result<Self::Reply, ClientError>>;
}

/// An amount of requests in flight.
#[derive(Clone, Copy, Default)]
pub(super) struct Window {
    pub(super) requests: usize,
    pub(super) bytes: usize,
}

impl Window {
    /// What one call may have in flight: at most half of the limits, which leaves room for the client's other calls.
    pub(super) fn of_call(options: &Options) -> Self {
        Window {
            requests: WINDOW_REQUESTS_MAX.min(options.in_flight_operations_max / 2),
            bytes: WINDOW_BYTES_MAX.min(options.in_flight_bytes_max / 2),
        }
    }

    /// An empty window takes any request.
    fn has_room(&self, bytes: usize, max: Window) -> bool {
        self.requests == 0 || self.requests < max.requests && self.bytes + bytes <= max.bytes
    }

    fn add(&mut self, bytes: usize) {
        self.requests += 1;
        self.bytes += bytes;
    }

    fn remove(&mut self, bytes: usize) {
        self.requests -= 1;
        self.bytes -= bytes;
    }
}

/// Whether a shard, or the cluster, still answers.
#[derive(Default)]
struct Progress {
    last_answer: Option<Instant>,
    /// Since when no request was answered, and the first failure since then.
    stall: Option<(Instant, Failure)>,
}

impl Progress {
    fn record(&mut self, started: Instant, error: Option<&ClientError>) {
        if matches!(error, Some(ClientError::Refused(_))) {
            return;
        }
        match error.and_then(ClientError::failure).filter(|failure| is_transient(failure)) {
            Some(failure) => {
                let since = self.last_answer.map_or(started, |answer| answer.max(started));
                self.stall.get_or_insert_with(|| (since, failure.clone()));
            }
            None => {
                self.last_answer = Some(Instant::now());
                self.stall = None;
            }
        }
    }

    fn has_stalled_for(&self, time: Duration) -> bool {
        self.stall.as_ref().is_some_and(|(since, _)| since.elapsed() >= time)
    }

    /// The timeout of the next request, or the failure with which it ends unsent. After a timeout without an answer,
    /// the next requests get half of another, so that an outage slightly longer than the timeout does not fail them.
    fn time_limit(&self, timeout: Duration) -> Result<Duration, Failure> {
        let Some((since, failure)) = &self.stall else { return Ok(timeout) };
        let left = (timeout + timeout / 2).saturating_sub(since.elapsed());
        // With less time, sending would only make the outcome unknown.
        if left > timeout / 4 {
            return Ok(left.min(timeout));
        }
        let message = format!("not sent, because earlier requests of this call got no answer: {}", failure.message);
        Err(Failure { message, effect: Effect::None, retry: Retry::Elsewhere, ..failure.clone() })
    }
}

fn is_transient(failure: &Failure) -> bool {
    if failure.effect == Effect::Unknown {
        return true;
    }
    matches!(failure.kind, FailureKind::Unavailable | FailureKind::Throttled) && !failure.is_size_quota()
}

/// The requests of one shard.
#[derive(Default)]
struct ShardQueue {
    waiting: VecDeque<usize>,
    in_flight: Window,
    progress: Progress,
}

/// A request that was taken from its queue.
struct ActiveRequest {
    index: usize,
    shard: Option<ShardId>,
    at: Instant,
    time_limit: Duration,
}

struct Scheduler<'a, R: BulkRequest> {
    context: &'a ReadContext,
    requests: &'a [R],
    /// For each write, the next one of its key. That enters a queue when this one has ended.
    successors: Vec<Option<usize>>,
    /// The queue `None` is for requests whose shard is not known.
    queues: BTreeMap<Option<ShardId>, ShardQueue>,
    /// The queue that started a request last. The next turn begins after it.
    last_served: Option<ShardId>,
    is_routed: bool,
    send_window: SendWindow,
    in_flight: Window,
    progress: Progress,
    results: Vec<Option<Result<R::Reply, ClientError>>>,
}

/// Runs the requests, and returns their results in order.
pub(super) async fn run<R: BulkRequest>(context: &ReadContext, requests: &[R]) -> Vec<Result<R::Reply, ClientError>> {
    let mut scheduler = Scheduler::new(context, requests);
    let mut running = FuturesUnordered::new();
    loop {
        for started in scheduler.start_requests() {
            running.push(send(&requests[started.index], started));
        }
        let ended = if scheduler.is_routed {
            running.next().await
        } else {
            let Ok(ended) = timeout(MAP_POLL_INTERVAL, running.next()).await else { continue };
            ended
        };
        match ended {
            Some((started, result)) => scheduler.finish(&started, result),
            None if scheduler.queues.is_empty() => break,
            None => {}
        }
    }
    scheduler.results.into_iter().map(|result| result.expect("every request has ended")).collect()
}

/// Sends a request, and waits for room if the client or the node is at a limit.
async fn send<R: BulkRequest>(request: &R, started: ActiveRequest) -> (ActiveRequest, Result<R::Reply, ClientError>) {
    let mut backoff = ROOM_BACKOFF;
    let mut left = started.time_limit;
    loop {
        let result = request.send(left).await;
        let is_refused = result.as_ref().is_err_and(|error| error.failure().is_some_and(|it| it.is(OVERLOADED)));
        let pause = if is_refused { OVERLOAD_PAUSE } else { backoff.next_delay() };
        if !result.as_ref().is_err_and(found_no_room) {
            return (started, result);
        }
        left = started.time_limit.saturating_sub(started.at.elapsed() + pause);
        if left <= started.time_limit / 4 {
            return (started, result);
        }
        sleep(pause).await;
    }
}

/// Whether a request had no effect because the client is at an in-flight limit, or the node at one of its own.
pub(super) fn found_no_room(error: &ClientError) -> bool {
    error.effect() == Effect::None && error.failure().is_some_and(|it| it.is_in_flight_limit() || it.is(OVERLOADED))
}

impl<'a, R: BulkRequest> Scheduler<'a, R> {
    fn new(context: &'a ReadContext, requests: &'a [R]) -> Self {
        let mut successors = vec![None; requests.len()];
        let mut last_of_key = BTreeMap::new();
        let mut unrouted = ShardQueue::default();
        for (index, request) in requests.iter().enumerate() {
            let predecessor = if R::IS_WRITE { last_of_key.insert(request.key(), index) } else { None };
            match predecessor {
                Some(predecessor) => successors[predecessor] = Some(index),
                None => unrouted.waiting.push_back(index),
            }
        }
        Scheduler {
            context,
            requests,
            successors,
            queues: BTreeMap::from([(None, unrouted)]),
            last_served: None,
            is_routed: false,
            send_window: SendWindow::default(),
            in_flight: Window::default(),
            progress: Progress::default(),
            results: requests.iter().map(|_| None).collect(),
        }
    }

    fn route_once_known(&mut self) {
        let maps = &self.context.inner.pool.cache;
        if self.is_routed || !maps.can_route(&self.context.keyspace) {
            return;
        }
        self.is_routed = true;
        for index in std::mem::take(&mut self.queues.entry(None).or_default().waiting) {
            let route = maps.route(&self.context.keyspace, &Target::Key(self.requests[index].key()));
            self.queues.entry(route.map(|route| route.shard)).or_default().waiting.push_back(index);
        }
    }

    /// Takes the requests that have room now, and fails those whose shard has stalled for too long.
    fn start_requests(&mut self) -> Vec<ActiveRequest> {
        self.route_once_known();
        self.queues.retain(|_, queue| !queue.waiting.is_empty() || queue.in_flight.requests > 0);
        let window = Window::of_call(&self.context.inner.options);
        let shards = self.queues.len().max(1);
        let mut share =
            Window { requests: window.requests / shards, bytes: window.bytes.min(self.send_window.bytes()) / shards };
        if !self.is_routed {
            share.requests = share.requests.min(UNROUTED_REQUESTS_MAX);
        }
        let timeout = self.context.timeout;
        let is_call_stalled = self.progress.has_stalled_for(timeout / 2);
        let mut started = Vec::new();
        let mut unsent = Vec::new();
        for range in [(Excluded(self.last_served), Unbounded), (Unbounded, Included(self.last_served))] {
            for (shard, queue) in self.queues.range_mut(range) {
                while let Some(&index) = queue.waiting.front() {
                    let bytes = self.requests[index].bytes();
                    let has_failed = queue.progress.stall.is_some();
                    let is_probe = is_call_stalled && !has_failed && queue.in_flight.requests == 0;
                    let has_room = queue.in_flight.has_room(bytes, share) && self.in_flight.has_room(bytes, window);
                    if !has_room && !is_probe {
                        break;
                    }
                    let time_limit = match (queue.progress.time_limit(timeout), self.progress.time_limit(timeout)) {
                        (Ok(of_shard), Ok(of_call)) => of_shard.min(of_call),
                        (Ok(_), Err(_)) if is_probe => timeout / 2,
                        // Its requests in flight will show whether this shard answers.
                        (Ok(_), Err(_)) if !has_failed => break,
                        (Err(failure), _) | (_, Err(failure)) => {
                            queue.waiting.pop_front();
                            unsent.push((index, failure));
                            continue;
                        }
                    };
                    queue.waiting.pop_front();
                    queue.in_flight.add(bytes);
                    self.in_flight.add(bytes);
                    self.last_served = *shard;
                    started.push(ActiveRequest { index, shard: *shard, at: Instant::now(), time_limit });
                }
            }
        }
        for (index, failure) in unsent {
            self.fail_key_from(Some(index), &failure);
        }
        started
    }

    fn finish(&mut self, started: &ActiveRequest, result: Result<R::Reply, ClientError>) {
        let bytes = self.requests[started.index].bytes();
        let error = result.as_ref().err();
        if error.is_none() {
            self.send_window.record(bytes, started.at, self.in_flight.bytes);
        }
        self.in_flight.remove(bytes);
        self.progress.record(started.at, error);
        let queue = self.queues.entry(started.shard).or_default();
        queue.in_flight.remove(bytes);
        queue.progress.record(started.at, error);
        if let Some(successor) = self.successors[started.index] {
            if error.is_some_and(|error| error.effect() == Effect::Unknown) {
                let message = "not sent, because an earlier write of this key in the call has an unknown outcome: \
                               resolve that one first";
                self.fail_key_from(Some(successor), &Failure::not_sent("UNAVAILABLE", message.to_owned(), None));
            } else {
                queue.waiting.push_front(successor);
            }
        }
        self.results[started.index] = Some(result);
    }

    /// Fails a request and the later writes of its key.
    fn fail_key_from(&mut self, mut next: Option<usize>, failure: &Failure) {
        while let Some(index) = next {
            self.results[index] = Some(Err(failure.clone().into()));
            next = self.successors[index];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_is_no_progress_whatever_its_kind() {
        let stalls = |effect| {
            let failure = Failure::not_sent("LEADERSHIP_LOST", String::new(), None);
            let error = ClientError::from(Failure { kind: FailureKind::Conflict, effect, ..failure });
            let mut progress = Progress::default();
            progress.record(Instant::now(), Some(&error));
            progress.has_stalled_for(Duration::ZERO)
        };
        assert!(stalls(Effect::Unknown));
        assert!(!stalls(Effect::None));
    }
}
