//! A stream of appends against a follower that answers as it is told to.

use super::*;
use crate::{
    Processor,
    config::Timing,
    cp::{
        convoy::Convoys,
        thrift::Thrift,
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

/// Asks whether the follower has everything up to `index`.
fn request(index: u64) -> AppendEntriesRequest<Types> {
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: Some(log_id(index)),
        entries: Vec::new(),
        leader_commit: None,
    }
}

fn lost() -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&Impossible))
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

/// Runs a stream to its end against a peer that answers each request after a round trip.
async fn run(
    count: u64,
    is_answering: &mut bool,
    answer: impl Fn(u64) -> Answer + Send + Sync + 'static,
) -> (Vec<Result<StreamAppendResult<Types>, RPCError<Types>>>, usize, usize) {
    let (input, taken) = input(count);
    let (under_way, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let (highest, answer) = (Arc::clone(&most), Arc::new(answer));
    let send = move |request: AppendEntriesRequest<Types>| {
        let (under_way, highest, answer) = (Arc::clone(&under_way), Arc::clone(&highest), Arc::clone(&answer));
        async move {
            highest.fetch_max(1 + under_way.fetch_add(1, Ordering::SeqCst), Ordering::SeqCst);
            let index = request.prev_log_id.map_or(0, |log_id| log_id.index);
            // Later ones are answered first.
            sleep(ROUND_TRIP - Duration::from_millis(index % 8)).await;
            under_way.fetch_sub(1, Ordering::SeqCst);
            answer(index)
        }
        .boxed()
    };
    let results: Vec<_> = Pipeline::new(input, is_answering, send).results().collect().await;
    (results, taken.load(Ordering::SeqCst), most.load(Ordering::SeqCst))
}

#[tokio::test(start_paused = true)]
async fn several_are_under_way_and_their_results_keep_the_order() {
    let began = tokio::time::Instant::now();
    let (results, taken, most) = run(80, &mut true, |_| Ok(AppendEntriesResponse::Success)).await;
    let confirmed: Vec<_> = results.into_iter().map(|result| result.unwrap().unwrap().unwrap().index).collect();
    assert_eq!(confirmed, (1..=80).collect::<Vec<_>>());
    assert_eq!((taken, most), (80, APPENDS_MAX));
    assert!(began.elapsed() <= ROUND_TRIP * 11, "80 took {:?}", began.elapsed());
}

/// Rule G7.
#[tokio::test(start_paused = true)]
async fn a_peer_that_cannot_be_reached_costs_one_request() {
    let mut is_answering = false;
    for _ in 0..3 {
        let (results, taken, _) = run(80, &mut is_answering, |_| Err(lost())).await;
        assert!(matches!(results[..], [Err(RPCError::Unreachable(_))]));
        assert_eq!(taken, 1);
    }
    let (_, _, most) = run(80, &mut is_answering, |_| Ok(AppendEntriesResponse::Success)).await;
    assert_eq!(most, APPENDS_MAX, "it is back");
}

#[tokio::test(start_paused = true)]
async fn a_failure_ends_the_stream_and_what_was_sent_after_it_is_forgotten() {
    let asked = Arc::new(Mutex::new(Vec::new()));
    let (answer, heard) = (Arc::clone(&asked), Arc::clone(&asked));
    let mut is_answering = true;
    let (results, _, _) = run(80, &mut is_answering, move |index| {
        answer.lock().push(index);
        if index == 5 { Err(lost()) } else { Ok(AppendEntriesResponse::Success) }
    })
    .await;
    assert_eq!(results.len(), 5);
    assert!(results[..4].iter().all(Result::is_ok) && results[4].is_err());
    assert!(!is_answering);
    assert!(heard.lock().len() < 20, "the rest is not sent");
}

/// Openraft takes a conflict about what is confirmed for a log that was lost.
#[tokio::test(start_paused = true)]
async fn an_overtaken_append_is_a_failed_call_and_no_conflict() {
    let overtaken = Arc::new(AtomicUsize::new(0));
    let (results, _, _) = run(8, &mut true, move |_| {
        // Everything is asked about what the first one has confirmed.
        match overtaken.fetch_add(1, Ordering::SeqCst) {
            0 => Ok(AppendEntriesResponse::Conflict),
            _ => Ok(AppendEntriesResponse::Success),
        }
    })
    .await;
    // The answer to the seventh, which comes first, is a conflict about more than is confirmed: a real one.
    let last = results.last().unwrap();
    assert!(matches!(last, Ok(Err(StreamAppendError::Conflict(found))) if found.index == 7), "{results:?}");

    let (input, _) = input(0);
    let send = |_| -> BoxFuture<'static, Answer> { std::future::pending().boxed() };
    let mut is_answering = true;
    let mut pipeline = Pipeline::new(input, &mut is_answering, send);
    let sent = |index, answer| Sent { prev: Some(log_id(index)), last: Some(log_id(index)), answer: Ok(answer) };
    assert!(pipeline.judge(sent(7, AppendEntriesResponse::Success)).is_ok());
    let judged = pipeline.judge(sent(7, AppendEntriesResponse::Conflict));
    assert!(matches!(judged, Err(RPCError::Network(_))), "{judged:?}");
}

#[tokio::test(start_paused = true)]
async fn a_real_conflict_is_reported_and_ends_the_stream() {
    let (results, _, _) = run(80, &mut true, |_| Ok(AppendEntriesResponse::Conflict)).await;
    assert!(matches!(&results[..], [Ok(Err(StreamAppendError::Conflict(found)))] if found.index == 1));
}

#[tokio::test(start_paused = true)]
async fn a_conflict_before_the_first_entry_is_nonsense() {
    let (input, _) = input(0);
    let send = |_| -> BoxFuture<'static, Answer> { std::future::pending().boxed() };
    let mut is_answering = true;
    let mut pipeline = Pipeline::new(input, &mut is_answering, send);
    let sent = Sent { prev: None, last: None, answer: Ok(AppendEntriesResponse::Conflict) };
    assert!(matches!(pipeline.judge(sent), Err(RPCError::Unreachable(_))));
}

/// One entry at `index`, with a commit index.
fn entry(index: u64, commit: u64) -> AppendEntriesRequest<Types> {
    let entries = vec![Entry { log_id: log_id(index), payload: openraft::EntryPayload::Blank }];
    AppendEntriesRequest { entries, ..news(index - 1, commit) }
}

/// Nothing but a commit index, after entries up to `index`.
fn news(index: u64, commit: u64) -> AppendEntriesRequest<Types> {
    AppendEntriesRequest { leader_commit: Some(log_id(commit)), ..request(index) }
}

/// What is sent, and when, if requests come after these pauses in milliseconds.
async fn sent(requests: Vec<(u64, AppendEntriesRequest<Types>)>) -> Vec<(u64, usize, u64)> {
    sent_during(None, requests).await
}

async fn sent_during(
    shift: Option<Shift>,
    requests: Vec<(u64, AppendEntriesRequest<Types>)>,
) -> Vec<(u64, usize, u64)> {
    let began = Instant::now();
    let input = futures::stream::iter(requests).then(|(pause, request)| async move {
        sleep(Duration::from_millis(pause)).await;
        request
    });
    let told = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&told);
    let send = move |request: AppendEntriesRequest<Types>| {
        let commit = request.leader_commit.map_or(0, |commit| commit.index);
        log.lock().push((began.elapsed().as_millis() as u64, request.entries.len(), commit));
        async { Ok(AppendEntriesResponse::Success) }.boxed()
    };
    let mut is_answering = true;
    let results = Pipeline::new(Box::pin(input), &mut is_answering, send).during(shift).results();
    assert!(results.collect::<Vec<_>>().await.iter().all(Result::is_ok));
    std::mem::take(&mut *told.lock())
}

#[tokio::test(start_paused = true)]
async fn the_news_of_a_commit_rides_with_entries_that_follow_closely() {
    let told = sent(vec![(0, entry(1, 0)), (4, entry(2, 0)), (1, news(2, 1)), (3, entry(3, 1)), (1, news(3, 2))]).await;
    assert_eq!(told, [(0, 1, 0), (4, 1, 0), (8, 1, 1), (9, 0, 2)], "the last one goes when nothing can follow");
}

#[tokio::test(start_paused = true)]
async fn the_news_of_a_commit_waits_only_a_moment() {
    let news = vec![(0, entry(1, 0)), (4, entry(2, 0)), (1, news(2, 1)), (6, news(2, 2)), (90, entry(3, 2))];
    assert_eq!(sent(news).await, [(0, 1, 0), (4, 1, 0), (13, 0, 2), (101, 1, 2)], "counted from the first");
}

#[tokio::test(start_paused = true)]
async fn the_news_of_a_commit_of_a_quiet_shard_is_told_at_once() {
    let mut requests = vec![(0, entry(1, 0)), (1, news(1, 1)), (500, entry(2, 1)), (1, news(2, 2))];
    let told = sent(requests.clone()).await;
    assert_eq!(told, [(0, 1, 0), (1, 0, 1), (501, 1, 1), (502, 0, 2)]);
    // It is busy again after a few entries.
    requests.extend((3..=6).map(|index| (2, entry(index, 2))));
    requests.extend([(1, news(6, 6)), (2, entry(7, 6))]);
    assert_eq!(sent(requests).await[8..], [(513, 1, 6)]);
}

/// A follower whose log is not known yet is asked at once.
#[tokio::test(start_paused = true)]
async fn a_question_is_not_held_back() {
    let told = sent(vec![(0, news(5, 3)), (50, news(4, 3))]).await;
    assert_eq!(told, [(0, 0, 3), (50, 0, 3)]);
}

/// For a follower that the majority needs, while convoys run in a leg that does not end.
async fn in_one_leg() -> Shift {
    let timing = Timing { convoy_wait_max: Duration::from_secs(1), ..Timing::default() };
    let convoys = Convoys::new(Processor::new(|patience| Box::pin(sleep(patience))), &timing);
    let _busy = convoys.busy();
    convoys.board().await;
    let thrift = Arc::new(Thrift::default());
    thrift.confirmed(2, 0, (1, &[[1, 2, 3].into()]));
    thrift.shift(2, Duration::from_millis(40), convoys)
}

/// Rule G23: counted from the first entries of the leg, whatever follows them.
#[tokio::test(start_paused = true)]
async fn under_convoys_a_commit_is_kept_back_for_one_rest_at_most() {
    let alone = vec![(0, entry(1, 0)), (30, entry(2, 1)), (1, news(2, 2)), (100, entry(3, 2))];
    assert_eq!(sent_during(Some(in_one_leg().await), alone).await, [(0, 1, 0), (30, 1, 0), (40, 0, 2), (131, 1, 2)]);
    let riding = vec![(0, entry(1, 0)), (30, entry(2, 1)), (15, entry(3, 2))];
    assert_eq!(sent_during(Some(in_one_leg().await), riding).await, [(0, 1, 0), (30, 1, 0), (45, 1, 2)]);
}
