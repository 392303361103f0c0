//! Several appends to one follower under way at once.
//!
//! ```text
//!   openraft's requests ──▶ at most APPENDS_MAX under way, started in order ──▶ results, in order ──▶ openraft
//! ```
//!
//! A follower syncs what arrives together, so entries need not wait for the round trip of those before them. The news
//! that something was committed has no entries of its own. Where entries follow each other closely it waits for the
//! next ones and rides along, which halves the messages of a busy shard; where they do not, it is sent at once. While a
//! spare follower rests (`thrift`) nothing is taken from openraft, which then puts all new entries into one request.
//! While the node's entries leave in convoys (`convoy`), every follower hears of commits once a leg, and so applies
//! several entries at once.
//!
//! **Invariant.** A peer that cannot be reached costs one request taken from openraft's stream (rule G7): its pause
//! between attempts happens before it hands over the next one. So a link takes one request at first and the next ones
//! only once the peer has answered; after a failure it starts over. A failure ends the stream, and what was sent after
//! it is forgotten: openraft sends it again from what is known to match.
//!
//! A lane keeps the order of what travels on it, but a lane that broke and came back may deliver the last of the old
//! connection after the first of the new one. The follower then finds a gap that is none, and says *conflict* about a
//! log id that it has confirmed meanwhile. Openraft would take that for a log that was lost: it is told of a failed
//! call.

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

/// Appends under way to one follower.
pub(crate) const APPENDS_MAX: usize = 8;

/// How long the news of a commit may wait for entries to ride along with. Followers of a busy shard answer reads that
/// name a position, or an age, later by at most this much.
const COMMIT_HELD_MAX: Duration = Duration::from_millis(20);

/// Entries that a spare follower lets gather, about: more would save little more.
const LAZY_ENTRIES: u32 = 12;

/// Bytes of an append from which on it is worth its message, and no rest follows.
const LAZY_BYTES_MAX: usize = 64 << 10;

/// What became of one append.
type AppendResult = Result<AppendEntriesResponse<Types>, RPCError<Types>>;

/// One append under way, and what it carries.
struct CompletedAppend {
    prev: Option<LogId>,
    last: Option<LogId>,
    result: AppendResult,
}

/// The answer speaks of a moment before the answers to earlier requests.
#[derive(Debug, Error)]
#[error("an append was overtaken by the ones after it")]
struct StaleResponse;

/// The answer cannot be one to this request.
#[derive(Debug, Error)]
#[error("the peer finds a conflict before the first entry")]
struct InvalidResponse;

/// A stream of appends to one follower.
pub(crate) struct Pipeline<'s, S, F> {
    input: Option<S>,
    send: F,
    in_flight: FuturesOrdered<BoxFuture<'static, CompletedAppend>>,
    /// Whether the peer answered last: kept by the link from one stream to the next.
    is_responsive: &'s mut bool,
    /// What this stream knows to match.
    matching: Option<LogId>,
    /// Up to where this stream has sent entries; `None` = nothing was sent yet.
    sent: Option<Option<LogId>>,
    /// How closely entries follow each other.
    rate: EntryRate,
    /// The newest commit that the follower was not told of, and until when it is held back.
    held: Option<(AppendEntriesRequest<Types>, Instant)>,
    /// `None` = it never rests.
    lazy_stream: Option<LazyStream>,
    delayed_until: Option<Instant>,
    /// `None` = the last entries left outside of convoys.
    announced: Option<AnnouncedCommit>,
}

/// What the first entries of a leg told the follower.
#[derive(Clone, Copy)]
struct AnnouncedCommit {
    generation: u64,
    commit: Option<LogId>,
    /// From then on nothing is kept from it, whether or not the leg is over.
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

    /// Lets it rest whenever `lazy_stream` says that its follower is spare.
    pub(crate) fn with_lazy_stream(self, lazy_stream: Option<LazyStream>) -> Self {
        Pipeline { lazy_stream, ..self }
    }

    /// Its results, as openraft wants them.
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
                // Answers first: looking for them is what starts the requests taken so far, in their order.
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

    /// Holds back what brings nothing but a commit index to a follower that was sent everything before, if entries can
    /// be expected soon. What takes its place tells the same, and its answer is all that openraft waits for.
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
        // A later request knows of every commit an earlier one knew of, or is followed by one that does.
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

    /// Within a leg, what its first entries told. Only entries that are not committed yet keep a commit back: the news
    /// of their own follows in any case.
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

    /// Until when nothing follows `request`. Only a spare follower that has caught up rests, and only if small entries
    /// can be expected meanwhile.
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
            // What follows the part that was taken cannot be taken either.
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

/// The next request; never asked once the input is gone.
async fn next_of<S: futures::Stream + Unpin>(input: &mut Option<S>) -> Option<S::Item> {
    match input {
        Some(input) => input.next().await,
        None => None,
    }
}

/// Until a rest is over; `None` if there is none.
async fn wait_for_delay(
    lazy_stream: Option<&LazyStream>,
    until: Option<Instant>,
    generation: Option<u64>,
) -> Option<()> {
    lazy_stream?.delay(until?, generation).await;
    Some(())
}

/// How closely entries follow each other on one stream, smoothed.
#[derive(Default)]
struct EntryRate {
    last: Option<Instant>,
    gap: Option<Duration>,
}

impl EntryRate {
    fn record_send(&mut self, count: usize) {
        let now = Instant::now();
        if let Some(last) = self.last.replace(now) {
            // One long rest is forgotten after a few quick entries.
            let gap = (now.duration_since(last) / count as u32).min(2 * COMMIT_HELD_MAX);
            self.gap = Some(self.gap.map_or(gap, |smoothed| (3 * smoothed + gap) / 4));
        }
    }

    /// How long to wait for the next entries; `None` = they are not expected soon.
    fn hold_time(&self) -> Option<Duration> {
        self.gap.filter(|gap| *gap <= COMMIT_HELD_MAX).map(|gap| (2 * gap).min(COMMIT_HELD_MAX))
    }
}

/// Until a held request has waited long enough; for ever if there is none.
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
