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

use super::{
    thrift::LazyStream,
    types::{LogId, Payload, Types},
};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesOrdered};
use openraft::{
    errors::{NetworkError, RPCError, Unreachable},
    raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult},
};
use std::time::Duration;
use thiserror::Error;
use tokio::time::{Instant, sleep_until};

/// Maximum appends in flight to one follower.
pub(crate) const APPENDS_MAX: usize = 8;

/// How long a commit notification may wait to piggyback on entries. It bounds the extra delay of `session` and
/// `bounded` reads on the followers of a busy shard.
const COMMIT_HELD_MAX: Duration = Duration::from_millis(20);

/// Roughly how many entries accumulate for a lazy follower. More would save little.
const LAZY_ENTRIES: u32 = 12;

/// An append of at least this size is worth a message of its own, so no delay follows it.
const LAZY_BYTES_MAX: usize = 64 << 10;

type AppendResult = Result<AppendEntriesResponse<Types>, RPCError<Types>>;

/// The log range of one append and its result.
struct CompletedAppend {
    prev: Option<LogId>,
    last: Option<LogId>,
    result: AppendResult,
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

/// The commit index announced with the first entries of a generation.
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
    F: Fn(AppendEntriesRequest<Types>) -> BoxFuture<'static, AppendResult> + Send + 's,
{
    pub(crate) fn new(input: S, is_responsive: &'s mut bool, send: F) -> Self {
        Pipeline {
            input: Some(input),
            send,
            in_flight: FuturesOrdered::new(),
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
    ) -> impl futures::Stream<Item = Result<StreamAppendResult<Types>, RPCError<Types>>> + Send + 's {
        futures::stream::unfold(self, |mut pipeline| async move {
            let result = pipeline.next().await?;
            Some((result, pipeline))
        })
    }

    async fn next(&mut self) -> Option<Result<StreamAppendResult<Types>, RPCError<Types>>> {
        loop {
            let room = if *self.is_responsive { APPENDS_MAX } else { 1 };
            let has_room = self.in_flight.len() < room && self.delayed_until.is_none();
            let (lazy_stream, generation) =
                (self.lazy_stream.as_ref(), self.announced.map(|announced| announced.generation));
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
                () = wait_for_hold(self.held.as_ref(), batched_stream), if has_room && self.held.is_some() => self.release(),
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
        match self.announced.map(|announced| announced.until).or_else(soon).filter(|_| is_commit_only) {
            Some(until) => self.held = Some((request, until)),
            None => self.start(request),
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
            self.lazy_stream.iter().for_each(LazyStream::on_send);
            request.leader_commit = self.commit_to_announce(&request);
            self.delayed_until = self.delay_after(&request);
        }
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        self.sent = Some(last);
        let result = (self.send)(request);
        self.in_flight.push_back(Box::pin(async move { CompletedAppend { prev, last, result: result.await } }));
    }

    /// The commit index to send: within a generation, the one sent with its first entries. Only uncommitted entries
    /// hold a commit back, because their own commit notification always follows.
    fn commit_to_announce(&mut self, request: &AppendEntriesRequest<Types>) -> Option<LogId> {
        let (now, commit) = (Instant::now(), request.leader_commit);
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

    fn handle_response(&mut self, sent: CompletedAppend) -> Result<StreamAppendResult<Types>, RPCError<Types>> {
        let result = match sent.result {
            Ok(AppendEntriesResponse::Conflict) if sent.prev.is_none() => {
                Err(RPCError::Unreachable(Unreachable::new(&InvalidResponse)))
            }
            Ok(AppendEntriesResponse::Conflict) if sent.prev <= self.matching => {
                Err(RPCError::Network(NetworkError::new(&StaleResponse)))
            }
            result => result,
        };
        *self.is_responsive = result.is_ok();
        match result {
            Ok(AppendEntriesResponse::Success) => self.matching = self.matching.max(sent.last),
            Ok(AppendEntriesResponse::PartialSuccess(log_id)) if log_id == sent.last => {
                self.matching = self.matching.max(log_id);
            }
            // Later appends cannot follow a partially accepted one.
            Ok(AppendEntriesResponse::PartialSuccess(_)) => self.end(),
            Ok(AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_)) | Err(_) => self.end(),
        }
        result.map(|response| response.into_stream_result(sent.prev, sent.last))
    }

    fn end(&mut self) {
        self.input = None;
        self.held = None;
        (self.lazy_stream, self.delayed_until) = (None, None);
        self.in_flight.clear();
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
            // Capped, so that a few quick entries outweigh one long pause.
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
#[path = "pipeline_tests.rs"]
mod tests;
