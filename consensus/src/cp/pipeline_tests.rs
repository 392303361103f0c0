//! Tests of append pipelining against a scripted follower.

use super::*;
use crate::{
    IdleProbe,
    config::Timing,
    cp::{
        convoy::CrossShardBatcher,
        thrift::LazyFollowers,
        types::{Entry, Vote},
    },
};
use futures::FutureExt as _;
use openraft::raft::StreamAppendError;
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
fn input(count: u64) -> (impl futures::Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin, Arc<AtomicUsize>) {
    let taken = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&taken);
    let requests = futures::stream::iter(1..=count).map(move |index| {
        counter.fetch_add(1, Ordering::SeqCst);
        request(index)
    });
    (requests, taken)
}

/// Runs a stream to its end against a peer that responds after one round trip. Returns the results, the requests taken
/// and the most in flight.
async fn run(
    count: u64,
    is_responsive: &mut bool,
    respond: impl Fn(u64) -> AppendResult + Send + Sync + 'static,
) -> (Vec<Result<StreamAppendResult<Types>, RPCError<Types>>>, usize, usize) {
    let (input, taken) = input(count);
    let (in_flight, max_in_flight) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let (highest, respond) = (Arc::clone(&max_in_flight), Arc::new(respond));
    let send = move |request: AppendEntriesRequest<Types>| {
        let (in_flight, highest, respond) = (Arc::clone(&in_flight), Arc::clone(&highest), Arc::clone(&respond));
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
    let (results, taken, max_in_flight) = run(80, &mut true, |_| Ok(AppendEntriesResponse::Success)).await;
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
    let (_, _, max_in_flight) = run(80, &mut is_responsive, |_| Ok(AppendEntriesResponse::Success)).await;
    assert_eq!(max_in_flight, APPENDS_MAX, "pipelining resumes");
}

#[tokio::test(start_paused = true)]
async fn failure_ends_stream_and_discards_later_appends() {
    let requested = Arc::new(Mutex::new(Vec::new()));
    let (recorder, received) = (Arc::clone(&requested), Arc::clone(&requested));
    let mut is_responsive = true;
    let (results, _, _) = run(80, &mut is_responsive, move |index| {
        recorder.lock().push(index);
        if index == 5 { Err(unreachable_error()) } else { Ok(AppendEntriesResponse::Success) }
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
            0 => Ok(AppendEntriesResponse::Conflict),
            _ => Ok(AppendEntriesResponse::Success),
        }
    })
    .await;
    // The seventh request completes first. Its conflict is beyond the matched index, so it is real.
    let last = results.last().unwrap();
    assert!(matches!(last, Ok(Err(StreamAppendError::Conflict(found))) if found.index == 7), "{results:?}");

    let (input, _) = input(0);
    let send = |_| -> BoxFuture<'static, AppendResult> { std::future::pending().boxed() };
    let mut is_responsive = true;
    let mut pipeline = Pipeline::new(input, &mut is_responsive, send);
    let sent = |index, response| CompletedAppend {
        prev: Some(log_id(index)),
        last: Some(log_id(index)),
        result: Ok(response),
    };
    assert!(pipeline.handle_response(sent(7, AppendEntriesResponse::Success)).is_ok());
    let handled = pipeline.handle_response(sent(7, AppendEntriesResponse::Conflict));
    assert!(matches!(handled, Err(RPCError::Network(_))), "{handled:?}");
}

#[tokio::test(start_paused = true)]
async fn real_conflict_is_reported_and_ends_the_stream() {
    let (results, _, _) = run(80, &mut true, |_| Ok(AppendEntriesResponse::Conflict)).await;
    assert!(matches!(&results[..], [Ok(Err(StreamAppendError::Conflict(found)))] if found.index == 1));
}

#[tokio::test(start_paused = true)]
async fn conflict_before_first_entry_is_invalid() {
    let (input, _) = input(0);
    let send = |_| -> BoxFuture<'static, AppendResult> { std::future::pending().boxed() };
    let mut is_responsive = true;
    let mut pipeline = Pipeline::new(input, &mut is_responsive, send);
    let sent = CompletedAppend { prev: None, last: None, result: Ok(AppendEntriesResponse::Conflict) };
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
        async { Ok(AppendEntriesResponse::Success) }.boxed()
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
    lazy_followers.record_ack(2, 0, (1, &[[1, 2, 3].into()]));
    lazy_followers.stream(2, Duration::from_millis(40), batcher)
}

/// The delay is measured from the first entries of the generation.
#[tokio::test(start_paused = true)]
async fn batching_holds_commit_for_at_most_one_delay() {
    let alone = vec![(0, entry(1, 0)), (30, entry(2, 1)), (1, commit_only(2, 2)), (100, entry(3, 2))];
    assert_eq!(sent_with(Some(batched_stream().await), alone).await, [(0, 1, 0), (30, 1, 0), (40, 0, 2), (131, 1, 2)]);
    let piggybacked = vec![(0, entry(1, 0)), (30, entry(2, 1)), (15, entry(3, 2))];
    assert_eq!(sent_with(Some(batched_stream().await), piggybacked).await, [(0, 1, 0), (30, 1, 0), (45, 1, 2)]);
}
