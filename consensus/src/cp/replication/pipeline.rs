//! Append pipelining: keeps several appends to one follower in flight.
//!
//! ```text
//!   openraft's requests ──▶ at most APPENDS_MAX in flight, started in order ──▶ results, in order ──▶ openraft
//! ```
//!
//! A follower syncs appends that arrive together, so entries need not wait for the round trip of earlier ones. A commit
//! notification has no entries. When entries are frequent it waits to piggyback on the next ones, which halves the
//! messages of a busy shard; otherwise it is sent at once. While a lazy follower is delayed, no requests are taken from
//! openraft, which then puts all new entries into one. During cross-shard batching every follower learns of commits
//! once per generation, and so applies several entries at a time.
//!
//! **Invariant.** An attempt to reach an unreachable peer consumes one request from openraft's stream, because openraft
//! backs off before yielding the next. A link therefore takes one request at first, more only after the peer responds,
//! and starts over after a failure. A failure ends the stream and discards later appends; openraft resends from the
//! matched index.
//!
//! A lane preserves order, but after a reconnect the last messages of the old connection may arrive after the first of
//! the new one. The follower then sees a false gap and reports a *conflict* at a log id that it has since acknowledged.
//! openraft would take that for a lost log, so it is reported as a failed call instead.

use super::lazy_follower::LazyStream;
use crate::cp::{
    codec::message::AppendReply,
    types::{LogId, Payload, Types},
};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesOrdered};
use openraft::{
    errors::{NetworkError, RPCError, Unreachable},
    raft::{AppendEntriesRequest, AppendError, AppendResult},
};
use std::{collections::VecDeque, time::Duration};
use thiserror::Error;
use tokio::time::{Instant, sleep_until};

/// Maximum appends in flight to one follower, besides as many commit notifications.
pub(crate) const APPENDS_MAX: usize = 8;

/// How long a commit notification may wait to piggyback on entries. It bounds the extra delay of `session` and
/// `bounded` reads on the followers of a busy shard.
const COMMIT_HELD_MAX: Duration = Duration::from_millis(20);

/// Roughly how many entries accumulate for a lazy follower. More would save little.
const LAZY_ENTRIES: u32 = 12;

/// An append of at least this size is worth a message of its own, so no delay follows it.
const LAZY_BYTES_MAX: usize = 64 << 10;

type CallResult = Result<AppendReply, RPCError<Types>>;

/// The log range of one append and its result.
struct CompletedAppend {
    prev: Option<LogId>,
    last: Option<LogId>,
    result: CallResult,
}

/// The response describes an older state than the responses to earlier requests.
#[derive(Debug, Error)]
#[error("an append arrived out of order")]
struct StaleResponse;

/// The response is impossible for this request.
#[derive(Debug, Error)]
#[error("the peer reported a conflict before the first entry")]
struct InvalidResponse;

/// A stream of appends to one follower.
pub(crate) struct Pipeline<'s, S, F> {
    input: Option<S>,
    send: F,
    in_flight: FuturesOrdered<BoxFuture<'static, CompletedAppend>>,
    /// For each append in flight, whether it is a commit notification.
    are_notifications: VecDeque<bool>,
    /// Whether the last append got a response. The link keeps this across streams.
    is_responsive: &'s mut bool,
    /// The last log id known to match.
    matching: Option<LogId>,
    /// The last log id sent; `None` = nothing sent yet.
    sent: Option<Option<LogId>>,
    rate: EntryRate,
    /// The latest commit notification being held back, and its deadline.
    held: Option<(AppendEntriesRequest<Types>, Instant)>,
    /// `None` = this stream is never delayed.
    lazy_stream: Option<LazyStream>,
    delayed_until: Option<Instant>,
    /// `None` = the last entries were sent outside cross-shard batching.
    announced: Option<AnnouncedCommit>,
}

/// The commit index that was sent to a follower with the first entries of one cross-shard batch. Each such batch has
/// a number, its generation.
#[derive(Clone, Copy)]
struct AnnouncedCommit {
    generation: u64,
    commit: Option<LogId>,
    /// After this time commits are no longer held back, even within the generation.
    until: Instant,
}

impl<'s, S, F> Pipeline<'s, S, F>
where
    S: futures::Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 's,
    F: Fn(AppendEntriesRequest<Types>) -> BoxFuture<'static, CallResult> + Send + 's,
{
    pub(crate) fn new(input: S, is_responsive: &'s mut bool, send: F) -> Self {
        Pipeline {
            input: Some(input),
            send,
            in_flight: FuturesOrdered::new(),
            are_notifications: VecDeque::new(),
            is_responsive,
            matching: None,
            sent: None,
            rate: EntryRate::default(),
            held: None,
            lazy_stream: None,
            delayed_until: None,
            announced: None,
        }
    }

    /// Delays the stream whenever `lazy_stream` reports its follower as lazy.
    pub(crate) fn with_lazy_stream(self, lazy_stream: Option<LazyStream>) -> Self {
        Pipeline { lazy_stream, ..self }
    }

    /// The stream of results for openraft.
    pub(crate) fn results(
        self,
    ) -> impl futures::Stream<Item = Result<AppendResult<Types>, RPCError<Types>>> + Send + 's {
        futures::stream::unfold(self, |mut pipeline| async move {
            let result = pipeline.next().await?;
            Some((result, pipeline))
        })
    }

    async fn next(&mut self) -> Option<Result<AppendResult<Types>, RPCError<Types>>> {
        loop {
            let notifications = self.are_notifications.iter().filter(|it| **it).count();
            let room = if *self.is_responsive { APPENDS_MAX + notifications.min(APPENDS_MAX) } else { 1 };
            let has_room = self.in_flight.len() < room && self.delayed_until.is_none();
            let lazy_stream = self.lazy_stream.as_ref();
            let generation = self.announced.map(|announced| announced.generation);
            let batched_stream = lazy_stream.filter(|_| generation.is_some());
            tokio::select! {
                // Responses first: polling them is what starts the queued requests, in order.
                biased;
                Some(sent) = self.in_flight.next() => return Some(self.handle_response(sent)),
                Some(()) = wait_for_delay(lazy_stream, self.delayed_until, generation) => self.delayed_until = None,
                request = next_of(&mut self.input), if has_room && self.input.is_some() => match request {
                    Some(request) => self.start_or_hold(request),
                    None => {
                        self.input = None;
                        self.release();
                    }
                },
                () = wait_for_hold(self.held.as_ref(), batched_stream),
                    if has_room && self.held.is_some() => self.release(),
                else => return None,
            }
        }
    }

    /// Holds back a commit-only request to a follower that was sent all entries, if more entries are expected soon. The
    /// append that replaces it carries the same commit index, and openraft only needs that append's response.
    fn start_or_hold(&mut self, request: AppendEntriesRequest<Types>) {
        let is_commit_only = request.entries.is_empty() && self.sent == Some(request.prev_log_id);
        let held_until = self.held.as_ref().map(|(_, until)| *until);
        let soon = || self.rate.hold_time().map(|hold_time| held_until.unwrap_or_else(|| Instant::now() + hold_time));
        match self.announced.map(|announced| announced.until).or_else(soon) {
            Some(until) if is_commit_only => self.held = Some((request, until)),
            Some(_) | None => self.start(request),
        }
    }

    fn release(&mut self) {
        if let Some((request, _)) = self.held.take() {
            self.start(request);
        }
    }

    fn start(&mut self, mut request: AppendEntriesRequest<Types>) {
        // A later request carries at least the held commit index, or is followed by one that does.
        self.held = None;
        if !request.entries.is_empty() {
            self.rate.record_send(request.entries.len());
            if let Some(stream) = &self.lazy_stream {
                stream.on_send();
            }
            request.leader_commit = self.commit_to_announce(&request);
            self.delayed_until = self.delay_after(&request);
        }
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        self.are_notifications.push_back(self.sent == Some(last));
        self.sent = Some(last);
        let result = (self.send)(request);
        self.in_flight.push_back(Box::pin(async move { CompletedAppend { prev, last, result: result.await } }));
    }

    /// The commit index to send: within a generation, the one sent with its first entries. Only uncommitted entries
    /// hold a commit back, because their own commit notification always follows.
    fn commit_to_announce(&mut self, request: &AppendEntriesRequest<Types>) -> Option<LogId> {
        let now = Instant::now();
        let commit = request.leader_commit;
        let fresh = |lazy_stream: &LazyStream| {
            Some(AnnouncedCommit { generation: lazy_stream.generation()?, commit, until: now + lazy_stream.delay_max })
        };
        let has_uncommitted = request.entries.last().map(|entry| entry.log_id) > commit;
        self.announced = match (self.announced, self.lazy_stream.as_ref().and_then(fresh)) {
            (Some(announced), Some(fresh))
                if has_uncommitted && announced.generation == fresh.generation && now < announced.until =>
            {
                Some(announced)
            }
            (_, fresh) => fresh,
        };
        self.announced.map_or(commit, |announced| announced.commit)
    }

    /// Until when to delay appends after `request`. Only a lazy follower that has caught up is delayed, and only if
    /// more small entries are expected meanwhile.
    fn delay_after(&self, request: &AppendEntriesRequest<Types>) -> Option<Instant> {
        let delay_max = self.lazy_stream.as_ref().filter(|lazy_stream| lazy_stream.is_lazy())?.delay_max;
        let gap = self.rate.gap.filter(|gap| *gap < delay_max.min(COMMIT_HELD_MAX));
        let by_rate = || gap.map(|gap| Instant::now() + (LAZY_ENTRIES * gap).min(delay_max));
        let until = self.announced.map(|announced| announced.until).or_else(by_rate)?;
        let has_caught_up = request.entries.last().map(|entry| entry.log_id) >= request.leader_commit;
        let bytes = request.entries.iter().map(|entry| match &entry.payload {
            Payload::Normal(encoded) => encoded.bytes.len(),
            Payload::Blank | Payload::Membership(_) => 0,
        });
        let is_small = bytes.sum::<usize>() < LAZY_BYTES_MAX;
        (has_caught_up && is_small).then_some(until)
    }

    fn handle_response(&mut self, sent: CompletedAppend) -> Result<AppendResult<Types>, RPCError<Types>> {
        self.are_notifications.pop_front();
        let result = match sent.result {
            Ok(AppendReply::Conflict) if sent.prev.is_some() && sent.prev <= self.matching => {
                Err(RPCError::Network(NetworkError::new(&StaleResponse)))
            }
            result => result.and_then(|reply| to_append_result(reply, sent.prev, sent.last)),
        };
        *self.is_responsive = result.is_ok();
        match result {
            Ok(Ok(matched)) if matched == sent.last => self.matching = self.matching.max(matched),
            // Later appends cannot follow one that was not accepted whole.
            Ok(_) | Err(_) => self.end(),
        }
        result
    }

    fn end(&mut self) {
        self.input = None;
        self.held = None;
        self.lazy_stream = None;
        self.delayed_until = None;
        self.in_flight.clear();
        self.are_notifications.clear();
    }
}

/// What `reply` means for an append of the entries after `prev` up to `last`.
pub(super) fn to_append_result(
    reply: AppendReply,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<Types>, RPCError<Types>> {
    match (reply, prev) {
        (AppendReply::Success, _) => Ok(Ok(last)),
        (AppendReply::PartialSuccess(matched), _) => Ok(Ok(matched)),
        (AppendReply::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
        (AppendReply::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
        (AppendReply::Conflict, None) => Err(RPCError::Unreachable(Unreachable::new(&InvalidResponse))),
    }
}

/// The next request, or `None` once the input is closed.
async fn next_of<S: futures::Stream + Unpin>(input: &mut Option<S>) -> Option<S::Item> {
    match input {
        Some(input) => input.next().await,
        None => None,
    }
}

/// Waits until the delay ends. Returns `None` if there is no delay.
async fn wait_for_delay(
    lazy_stream: Option<&LazyStream>,
    until: Option<Instant>,
    generation: Option<u64>,
) -> Option<()> {
    lazy_stream?.delay(until?, generation).await;
    Some(())
}

/// Moving average of the gap between entries on one stream.
#[derive(Default)]
struct EntryRate {
    last: Option<Instant>,
    gap: Option<Duration>,
}

impl EntryRate {
    fn record_send(&mut self, count: usize) {
        let now = Instant::now();
        if let Some(last) = self.last.replace(now) {
            // The gap is capped, so that a few quick entries outweigh one long pause in the average.
            let gap = (now.duration_since(last) / count as u32).min(2 * COMMIT_HELD_MAX);
            self.gap = Some(self.gap.map_or(gap, |smoothed| (3 * smoothed + gap) / 4));
        }
    }

    /// How long to wait for the next entries; `None` = they are not expected soon.
    fn hold_time(&self) -> Option<Duration> {
        self.gap.filter(|gap| *gap <= COMMIT_HELD_MAX).map(|gap| (2 * gap).min(COMMIT_HELD_MAX))
    }
}

/// Waits until the held request is due, or forever if there is none.
async fn wait_for_hold(held: Option<&(AppendEntriesRequest<Types>, Instant)>, batched_stream: Option<&LazyStream>) {
    match (held, batched_stream) {
        (Some((_, until)), Some(lazy_stream)) => lazy_stream.hold(*until).await,
        (Some((_, until)), None) => sleep_until(*until).await,
        (None, _) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        IdleProbe,
        cp::{
            replication::lazy_follower::LazyFollowers,
            types::{Entry, Vote},
            write::cross_shard_batch::CrossShardBatcher,
        },
        shared::config::Timing,
    };
    use futures::FutureExt as _;
    use parking_lot::Mutex;
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };
    use tokio::time::sleep;

    const ROUND_TRIP: Duration = Duration::from_millis(50);

    fn log_id(index: u64) -> LogId {
        LogId::new_term_index(1, index)
    }

    /// An empty append that probes the follower's log at `index`.
    fn request(index: u64) -> AppendEntriesRequest<Types> {
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(index)),
            entries: Vec::new(),
            leader_commit: None,
        }
    }

    fn unreachable_error() -> RPCError<Types> {
        RPCError::Unreachable(Unreachable::new(&InvalidResponse))
    }

    /// Requests 1 to `count`, and how many of them were taken.
    fn input(
        count: u64,
    ) -> (impl futures::Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin, Arc<AtomicUsize>) {
        let taken = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&taken);
        let requests = futures::stream::iter(1..=count).map(move |index| {
            counter.fetch_add(1, Ordering::SeqCst);
            request(index)
        });
        (requests, taken)
    }

    /// Runs a stream to its end against a peer that responds after one round trip. Returns the results, the requests
    /// taken and the most in flight.
    async fn run(
        count: u64,
        is_responsive: &mut bool,
        respond: impl Fn(u64) -> CallResult + Send + Sync + 'static,
    ) -> (Vec<Result<AppendResult<Types>, RPCError<Types>>>, usize, usize) {
        let (input, taken) = input(count);
        let in_flight = Arc::new(AtomicUsize::new(0));
        let max_in_flight = Arc::new(AtomicUsize::new(0));
        let highest = Arc::clone(&max_in_flight);
        let respond = Arc::new(respond);
        let send = move |request: AppendEntriesRequest<Types>| {
            let in_flight = Arc::clone(&in_flight);
            let highest = Arc::clone(&highest);
            let respond = Arc::clone(&respond);
            async move {
                highest.fetch_max(1 + in_flight.fetch_add(1, Ordering::SeqCst), Ordering::SeqCst);
                let index = request.prev_log_id.map_or(0, |log_id| log_id.index);
                // Later requests complete first.
                sleep(ROUND_TRIP - Duration::from_millis(index % 8)).await;
                in_flight.fetch_sub(1, Ordering::SeqCst);
                respond(index)
            }
            .boxed()
        };
        let results: Vec<_> = Pipeline::new(input, is_responsive, send).results().collect().await;
        (results, taken.load(Ordering::SeqCst), max_in_flight.load(Ordering::SeqCst))
    }

    #[tokio::test(start_paused = true)]
    async fn appends_are_pipelined_and_results_stay_ordered() {
        let start = tokio::time::Instant::now();
        let (results, taken, max_in_flight) = run(80, &mut true, |_| Ok(AppendReply::Success)).await;
        let confirmed: Vec<_> = results.into_iter().map(|result| result.unwrap().unwrap().unwrap().index).collect();
        assert_eq!(confirmed, (1..=80).collect::<Vec<_>>());
        assert_eq!((taken, max_in_flight), (80, APPENDS_MAX));
        assert!(start.elapsed() <= ROUND_TRIP * 11, "80 took {:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_peer_consumes_one_request() {
        let mut is_responsive = false;
        for _ in 0..3 {
            let (results, taken, _) = run(80, &mut is_responsive, |_| Err(unreachable_error())).await;
            assert!(matches!(results[..], [Err(RPCError::Unreachable(_))]));
            assert_eq!(taken, 1);
        }
        let (_, _, max_in_flight) = run(80, &mut is_responsive, |_| Ok(AppendReply::Success)).await;
        assert_eq!(max_in_flight, APPENDS_MAX, "pipelining resumes");
    }

    #[tokio::test(start_paused = true)]
    async fn failure_ends_stream_and_discards_later_appends() {
        let requested = Arc::new(Mutex::new(Vec::new()));
        let recorder = Arc::clone(&requested);
        let received = Arc::clone(&requested);
        let mut is_responsive = true;
        let (results, _, _) = run(80, &mut is_responsive, move |index| {
            recorder.lock().push(index);
            if index == 5 { Err(unreachable_error()) } else { Ok(AppendReply::Success) }
        })
        .await;
        assert_eq!(results.len(), 5);
        assert!(results[..4].iter().all(Result::is_ok) && results[4].is_err());
        assert!(!is_responsive);
        assert!(received.lock().len() < 20, "the rest is not sent");
    }

    /// openraft would take a conflict at an acknowledged log id for a lost log.
    #[tokio::test(start_paused = true)]
    async fn reordered_append_is_a_failed_call_not_a_conflict() {
        let overtaken = Arc::new(AtomicUsize::new(0));
        let (results, _, _) = run(8, &mut true, move |_| {
            // Only the first response is a conflict.
            match overtaken.fetch_add(1, Ordering::SeqCst) {
                0 => Ok(AppendReply::Conflict),
                _ => Ok(AppendReply::Success),
            }
        })
        .await;
        // The seventh request completes first. Its conflict is beyond the matched index, so it is real.
        let last = results.last().unwrap();
        assert!(
            matches!(last, Ok(Err(AppendError::Conflict { log_id: found, .. })) if found.index == 7),
            "{results:?}"
        );

        let (input, _) = input(0);
        let send = |_| -> BoxFuture<'static, CallResult> { std::future::pending().boxed() };
        let mut is_responsive = true;
        let mut pipeline = Pipeline::new(input, &mut is_responsive, send);
        let sent = |index, response| CompletedAppend {
            prev: Some(log_id(index)),
            last: Some(log_id(index)),
            result: Ok(response),
        };
        assert!(pipeline.handle_response(sent(7, AppendReply::Success)).is_ok());
        let handled = pipeline.handle_response(sent(7, AppendReply::Conflict));
        assert!(matches!(handled, Err(RPCError::Network(_))), "{handled:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn real_conflict_is_reported_and_ends_the_stream() {
        let (results, _, _) = run(80, &mut true, |_| Ok(AppendReply::Conflict)).await;
        assert!(matches!(&results[..], [Ok(Err(AppendError::Conflict { log_id: found, .. }))] if found.index == 1));
    }

    #[tokio::test(start_paused = true)]
    async fn conflict_before_first_entry_is_invalid() {
        let (input, _) = input(0);
        let send = |_| -> BoxFuture<'static, CallResult> { std::future::pending().boxed() };
        let mut is_responsive = true;
        let mut pipeline = Pipeline::new(input, &mut is_responsive, send);
        let sent = CompletedAppend { prev: None, last: None, result: Ok(AppendReply::Conflict) };
        assert!(matches!(pipeline.handle_response(sent), Err(RPCError::Unreachable(_))));
    }

    /// One entry at `index`, with a commit index.
    fn entry(index: u64, commit: u64) -> AppendEntriesRequest<Types> {
        let entries = vec![Entry { log_id: log_id(index), payload: openraft::EntryPayload::Blank }];
        AppendEntriesRequest { entries, ..commit_only(index - 1, commit) }
    }

    /// A commit notification after entries up to `index`.
    fn commit_only(index: u64, commit: u64) -> AppendEntriesRequest<Types> {
        AppendEntriesRequest { leader_commit: Some(log_id(commit)), ..request(index) }
    }

    /// Feeds each request after its pause in milliseconds. Returns (time, entries, commit index) of each append sent.
    async fn sent(requests: Vec<(u64, AppendEntriesRequest<Types>)>) -> Vec<(u64, usize, u64)> {
        sent_with(None, requests).await
    }

    async fn sent_with(
        lazy_stream: Option<LazyStream>,
        requests: Vec<(u64, AppendEntriesRequest<Types>)>,
    ) -> Vec<(u64, usize, u64)> {
        let start = Instant::now();
        let input = futures::stream::iter(requests).then(|(pause, request)| async move {
            sleep(Duration::from_millis(pause)).await;
            request
        });
        let appends = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&appends);
        let send = move |request: AppendEntriesRequest<Types>| {
            let commit = request.leader_commit.map_or(0, |commit| commit.index);
            log.lock().push((start.elapsed().as_millis() as u64, request.entries.len(), commit));
            async { Ok(AppendReply::Success) }.boxed()
        };
        let mut is_responsive = true;
        let results = Pipeline::new(Box::pin(input), &mut is_responsive, send).with_lazy_stream(lazy_stream).results();
        assert!(results.collect::<Vec<_>>().await.iter().all(Result::is_ok));
        std::mem::take(&mut *appends.lock())
    }

    #[tokio::test(start_paused = true)]
    async fn commit_piggybacks_on_closely_following_entries() {
        let appends = sent(vec![
            (0, entry(1, 0)),
            (4, entry(2, 0)),
            (1, commit_only(2, 1)),
            (3, entry(3, 1)),
            (1, commit_only(3, 2)),
        ])
        .await;
        assert_eq!(
            appends,
            [(0, 1, 0), (4, 1, 0), (8, 1, 1), (9, 0, 2)],
            "the last notification is sent when the input ends"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn commit_notification_is_held_only_briefly() {
        let commit_only =
            vec![(0, entry(1, 0)), (4, entry(2, 0)), (1, commit_only(2, 1)), (6, commit_only(2, 2)), (90, entry(3, 2))];
        assert_eq!(sent(commit_only).await, [(0, 1, 0), (4, 1, 0), (13, 0, 2), (101, 1, 2)], "counted from the first");
    }

    #[tokio::test(start_paused = true)]
    async fn commit_of_quiet_shard_is_sent_at_once() {
        let mut requests = vec![(0, entry(1, 0)), (1, commit_only(1, 1)), (500, entry(2, 1)), (1, commit_only(2, 2))];
        let appends = sent(requests.clone()).await;
        assert_eq!(appends, [(0, 1, 0), (1, 0, 1), (501, 1, 1), (502, 0, 2)]);
        // A few entries make the shard busy again.
        requests.extend((3..=6).map(|index| (2, entry(index, 2))));
        requests.extend([(1, commit_only(6, 6)), (2, entry(7, 6))]);
        assert_eq!(sent(requests).await[8..], [(513, 1, 6)]);
    }

    /// A follower whose log is unknown is probed at once.
    #[tokio::test(start_paused = true)]
    async fn probe_is_not_held_back() {
        let appends = sent(vec![(0, commit_only(5, 3)), (50, commit_only(4, 3))]).await;
        assert_eq!(appends, [(0, 0, 3), (50, 0, 3)]);
    }

    /// A stream to a follower in the quorum, during a batching generation that never ends.
    async fn batched_stream() -> LazyStream {
        let timing = Timing { cross_shard_batch_delay_max: Duration::from_secs(1), ..Timing::default() };
        let batcher = CrossShardBatcher::new(IdleProbe::new(|wait| Box::pin(sleep(wait))), &timing);
        let _busy = batcher.mark_busy();
        batcher.wait_for_batch().await;
        let lazy_followers = Arc::new(LazyFollowers::default());
        lazy_followers.record_ack(2, 0, 1, &[[1, 2, 3].into()]);
        lazy_followers.stream(2, Duration::from_millis(40), batcher)
    }

    /// The delay is measured from the first entries of the generation.
    #[tokio::test(start_paused = true)]
    async fn batching_holds_commit_for_at_most_one_delay() {
        let alone = vec![(0, entry(1, 0)), (30, entry(2, 1)), (1, commit_only(2, 2)), (100, entry(3, 2))];
        assert_eq!(
            sent_with(Some(batched_stream().await), alone).await,
            [(0, 1, 0), (30, 1, 0), (40, 0, 2), (131, 1, 2)]
        );
        let piggybacked = vec![(0, entry(1, 0)), (30, entry(2, 1)), (15, entry(3, 2))];
        assert_eq!(sent_with(Some(batched_stream().await), piggybacked).await, [(0, 1, 0), (30, 1, 0), (45, 1, 2)]);
    }
}
