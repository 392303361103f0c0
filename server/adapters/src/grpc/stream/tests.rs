//! Tests of `KvStream` over fake shards.

use super::*;
use bytes::Bytes;
use kvorum_api::{
    PlacementRange, SessionToken, Sharding, Stamp,
    frame::{Body, Call, Condition, Failure, Operation, Outcome, RequestIdSuffix, ResponseFrame},
};
use kvorum_server_core::{
    access::Resource,
    frontend::{
        testing::maps::{add, map},
        testing::{Fixture, NOW_MS},
    },
    services::handshake::handshake,
};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic_types::StatusExt as _;

/// The client's end of a stream.
pub(crate) struct Client {
    frames: Option<mpsc::Sender<Result<StreamFrame, Status>>>,
    replies: mpsc::Receiver<Result<StreamFrame, Status>>,
    server: JoinHandle<()>,
}

/// Keyspaces: `here` of two shards (1 up to `m`, 2 from there), `far` on other nodes, `hashed` of four shards.
fn fixture(limits: &str) -> Fixture {
    let mut map = map();
    let cut = PlacementRange::cut(&[Bytes::from_static(b"m")]);
    add(&mut map, "here", Sharding::Range, cut.into_iter().map(|range| (range, vec![1, 2])).collect());
    add(&mut map, "far", Sharding::Range, vec![(PlacementRange::all(), vec![2, 3])]);
    let hashed = PlacementRange::of_hashes(4).into_iter().map(|range| (range, vec![1]));
    add(&mut map, "hashed", Sharding::Hash, hashed.collect());
    Fixture::new(map, limits)
}

pub(crate) fn open(fixture: &Fixture) -> Client {
    let (frames, received) = mpsc::channel(64);
    let (sender, replies) = mpsc::channel(1);
    let caller = rpc::caller(&fixture.frontend.access, &tonic::Extensions::new());
    let exchange =
        Exchange::new(fixture.frontend.clone(), caller, sender, ReplyFormat::Brief, AcceptedSummaries::None, None);
    let server = fixture.frontend.tasks.spawn(exchange.run(ReceiverStream::new(received)));
    Client { frames: Some(frames), replies, server }
}

impl Client {
    pub(crate) async fn send(&self, request: Request) {
        let frame = StreamFrame { body: request.encode() };
        self.frames.as_ref().unwrap().send(Ok(frame)).await.unwrap();
    }

    async fn reply(&mut self) -> ResponseFrame {
        let frame = self.replies.recv().await.expect("the stream goes on").expect("a frame");
        ResponseFrame::decode(frame.body).unwrap()
    }

    /// Receives `count` responses. Returns them by id, with the number of frames they came in.
    pub(crate) async fn responses(&mut self, count: usize) -> (std::collections::BTreeMap<u64, Outcome>, usize) {
        let mut responses = std::collections::BTreeMap::new();
        let mut frames = 0;
        while responses.len() < count {
            frames += 1;
            for response in self.reply().await.answers {
                assert!(responses.insert(response.id, response.outcome).is_none(), "a call is answered once");
            }
        }
        (responses, frames)
    }
}

pub(crate) fn request_frame(keyspace: &str, calls: Vec<Call>) -> Request {
    Request { keyspace: keyspace.to_owned(), client: 7, lowest_unanswered: 1, calls, ..Request::default() }
}

pub(crate) fn put(id: u64, key: &str) -> Call {
    let operation = Operation::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::from_static(b"value"),
        ttl_ms: None,
        condition: Condition::None,
        return_previous: false,
    };
    Call { id, deadline_ms: 0, epoch: 0, ack: None, body: Body::Single { request: None, operation } }
}

fn get(id: u64, key: &str) -> Call {
    Call {
        id,
        deadline_ms: 0,
        epoch: 0,
        ack: None,
        body: Body::Get { key: Bytes::copy_from_slice(key.as_bytes()), level: None },
    }
}

pub(crate) fn failure(outcome: &Outcome) -> &Failure {
    match outcome {
        Outcome::Failed(failure) => failure,
        other => panic!("expected a failure, got {other:?}"),
    }
}

fn reason(outcome: &Outcome) -> (&str, &str) {
    let failure = failure(outcome);
    (&failure.reason, &failure.metadata["effect"])
}

#[tokio::test]
async fn writes_of_one_frame_and_shard_are_batched() {
    let fixture = fixture("");
    let mut client = open(&fixture);
    client.send(request_frame("here", vec![put(1, "a"), put(2, "z"), put(3, "b"), get(4, "none"), put(5, "c")])).await;
    let (responses, _) = client.responses(5).await;
    for id in [1, 2, 3, 5] {
        assert!(matches!(&responses[&id], Outcome::Written { applied: true, results, .. } if results.len() == 1));
    }
    let Outcome::Found { delivered: wire_receipt, entry: None, .. } = &responses[&4] else {
        panic!("{:?}", responses[&4])
    };
    assert_eq!(wire_receipt.session_token().keyspace.0, 1);
    let write_calls =
        |shard: u64| fixture.shard(shard).write_calls.lock().iter().map(|(count, _)| *count).collect::<Vec<_>>();
    assert_eq!((write_calls(1), write_calls(2)), (vec![3], vec![1]));
}

#[tokio::test]
async fn ready_responses_share_a_frame_and_skip_slow_calls() {
    let fixture = fixture("");
    fixture.shard(1).block_writes();
    let mut client = open(&fixture);
    let mut calls = vec![put(1, "slow")];
    calls[0].body = put(1, "a slow one").body;
    calls.extend((2..=100).map(|id| get(id, "z")));
    client.send(request_frame("here", calls)).await;
    let (fast, frames) = client.responses(99).await;
    assert!(!fast.contains_key(&1), "the slow write does not delay the reads");
    assert!(frames <= 2, "{frames} frames for 99 answers");
    fixture.shard(1).gate.add_permits(1);
    assert!(matches!(client.responses(1).await.0[&1], Outcome::Written { .. }));
}

#[tokio::test]
async fn keys_are_routed_by_hash() {
    let fixture = fixture("");
    let mut client = open(&fixture);
    client.send(request_frame("hashed", (0..40).map(|id| put(id, &format!("key {id}"))).collect())).await;
    client.responses(40).await;
    client.send(request_frame("hashed", (0..40).map(|id| get(id, &format!("key {id}"))).collect())).await;
    let (responses, _) = client.responses(40).await;
    assert!(responses.values().all(|outcome| matches!(outcome, Outcome::Found { entry: Some(_), .. })));
    let used = fixture.shards.values().filter(|shard| !shard.write_calls.lock().is_empty()).count();
    assert_eq!(used, 4, "forty keys lie in all four shards");
}

#[tokio::test]
async fn invalid_calls_are_rejected_individually_with_effect() {
    let fixture = fixture("");
    let mut client = open(&fixture);
    let batch = |operations| Call { body: Body::Batch { request: None, operations }, ..get(5, "") };
    let operation = |key| match put(0, key).body {
        Body::Single { operation, .. } => operation,
        _ => unreachable!(),
    };
    let future = RequestIdSuffix { sequence: 1, first_sent: Stamp::from_ms(NOW_MS + 60_000) };
    let from_the_future =
        Call { id: 6, body: Body::Single { request: Some(future), operation: operation("k") }, ..get(6, "") };
    let quorum = Body::Get { key: "k".into(), level: Some(kvorum_api::ReadLevel::Quorum) };
    let calls = vec![
        put(1, ""),
        Call { id: 2, body: quorum, ..get(2, "") },
        put(3, &"k".repeat(5_000)),
        get(4, "fine"),
        batch(vec![operation("a"), operation("z")]),
        from_the_future,
    ];
    client.send(request_frame("here", calls)).await;
    let (responses, _) = client.responses(6).await;
    assert_eq!(reason(&responses[&1]), ("KEY_EMPTY", "none"));
    assert_eq!(reason(&responses[&2]), ("LEVEL_NOT_OFFERED", "none"));
    assert_eq!(reason(&responses[&3]), ("OVER_LIMIT", "none"));
    assert!(matches!(responses[&4], Outcome::Found { .. }), "the others are served");
    assert_eq!(reason(&responses[&5]), ("MALFORMED", "none"));
    assert_eq!(reason(&responses[&6]), ("STAMP_AHEAD", "none"));
    assert!(fixture.shards.values().all(|shard| shard.write_calls.lock().is_empty()), "nothing was tried");
}

#[tokio::test(start_paused = true)]
async fn frame_for_a_new_keyspace_waits_for_the_map() {
    let mut newer = map();
    newer.revision += 2;
    add(&mut newer, "new", Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
    let fixture = Fixture::with_stale_routes(map(), newer, "");
    let mut client = open(&fixture);
    client.send(request_frame("new", vec![put(1, "k")])).await;
    let (responses, _) = client.responses(1).await;
    assert!(matches!(responses[&1], Outcome::Written { applied: true, .. }), "{responses:?}");
}

/// The fixture has no metadata group.
#[tokio::test(start_paused = true)]
async fn unconfirmed_keyspace_is_retryable_and_delays_no_other_frame() {
    let fixture = fixture("");
    let mut client = open(&fixture);
    client.send(request_frame("nowhere", vec![put(1, "k"), get(2, "k")])).await;
    client.send(request_frame("here", vec![get(3, "k")])).await;
    // A parked frame is answered even after the client has closed its side.
    client.frames = None;
    let (first, _) = client.responses(1).await;
    assert_eq!(first.into_keys().collect::<Vec<_>>(), [3]);
    let (parked, _) = client.responses(2).await;
    for outcome in parked.values() {
        assert_eq!(reason(outcome), ("METADATA_UNAVAILABLE", "none"));
        assert_eq!(failure(outcome).metadata["retry"], "elsewhere");
    }
}

#[tokio::test(start_paused = true)]
async fn handshake_without_metadata_fails_only_if_it_names_no_known_keyspace() {
    let fixture = fixture("");
    let caller = rpc::caller(&fixture.frontend.access, &tonic::Extensions::new());
    let mut request = kvorum_api::proto::HandshakeRequest { stamp: 0, keyspaces: vec!["nowhere".to_owned()] };
    let error = handshake(&fixture.frontend, &caller, &request, None).await.unwrap_err();
    assert!(error.is(&Reason::MetadataUnavailable) && error.message().contains("nowhere"), "{error}");
    request.keyspaces.push("here".to_owned());
    let reply = handshake(&fixture.frontend, &caller, &request, None).await.unwrap();
    assert_eq!(reply.keyspaces.len(), 1);
}

#[tokio::test]
async fn stale_epoch_error_carries_current_shard_entry() {
    use base64::Engine as _;
    use prost::Message as _;
    let fixture = fixture("");
    let mut client = open(&fixture);
    client.send(request_frame("far", vec![Call { epoch: 1, ..put(1, "k") }])).await;
    let (responses, _) = client.responses(1).await;
    let entry = &failure(&responses[&1]).metadata["shard_entry"];
    let bytes = base64::engine::general_purpose::STANDARD.decode(entry).unwrap();
    let shard = kvorum_api::proto::Shard::decode(bytes.as_slice()).unwrap();
    assert_eq!((shard.id, shard.epoch, shard.replicas.len()), (3, 2, 2));
    assert_eq!(shard.replicas[0].address, "127.0.0.1:7102");
}

#[tokio::test]
async fn remote_shard_is_rejected_with_leader_hint() {
    let fixture = fixture("");
    let mut client = open(&fixture);
    client.send(request_frame("far", vec![put(1, "k"), get(2, "k")])).await;
    let (responses, _) = client.responses(2).await;
    for id in [1, 2] {
        assert_eq!(reason(&responses[&id]), ("NOT_LEADER", "none"));
        let metadata = &failure(&responses[&id]).metadata;
        assert_eq!((metadata["leader"].as_str(), metadata["leader_address"].as_str()), ("2", "127.0.0.1:7102"));
        assert_eq!(metadata["retry"], "elsewhere");
    }
}

#[tokio::test]
async fn token_of_other_or_dropped_keyspace_is_rejected() {
    let fixture = fixture("");
    let mut client = open(&fixture);
    let with = |token: Bytes, id| Request { session_token: token, ..request_frame("here", vec![get(id, "k")]) };
    let token = |keyspace| SessionToken::new(kvorum_api::KeyspaceId(keyspace)).encode();
    client.send(with(token(2), 1)).await;
    client.send(with(token(99), 2)).await;
    client.send(with(Bytes::from_static(b"rubbish"), 3)).await;
    client.send(with(token(1), 4)).await;
    let (responses, _) = client.responses(4).await;
    let error_of =
        |id: u64| (failure(&responses[&id]).metadata["field"].as_str(), failure(&responses[&id]).message.as_str());
    assert_eq!(error_of(1).0, "session_token");
    assert!(error_of(1).1.contains("far (number 2)") && error_of(1).1.contains("here (number 1)"), "{}", error_of(1).1);
    assert!(error_of(2).1.contains("was dropped (number 99)"), "{}", error_of(2).1);
    assert_eq!(error_of(3).0, "session_token");
    assert!(matches!(responses[&4], Outcome::Found { .. }));
}

#[tokio::test]
async fn timed_out_call_has_unknown_effect_and_others_continue() {
    let fixture = fixture("");
    fixture.shard(1).block_writes();
    let mut client = open(&fixture);
    let short_timeout = Call { deadline_ms: 100, ..put(1, "a") };
    client.send(request_frame("here", vec![short_timeout, Call { deadline_ms: 60_000, ..put(2, "b") }])).await;
    let (responses, _) = client.responses(1).await;
    assert_eq!(reason(&responses[&1]), ("DEADLINE_EXCEEDED", "unknown"));
    assert_eq!(fixture.frontend.admission.used(Resource::Requests), 1, "its permit is released");
    fixture.shard(1).gate.add_permits(1);
    assert!(matches!(client.responses(1).await.0[&2], Outcome::Written { .. }));
    assert_eq!(fixture.frontend.admission.used(Resource::Requests), 0);
    let (count, context) = fixture.shard(1).write_calls.lock()[0].clone();
    assert_eq!(count, 2);
    assert_eq!(context.timeout, Duration::from_millis(59_950), "the shard gets the longest timeout of the batch");
}

#[tokio::test]
async fn overload_rejects_calls_but_keeps_the_stream() {
    let fixture = fixture("requests_in_flight_max = 2");
    fixture.shard(1).block_writes();
    let mut client = open(&fixture);
    client.send(request_frame("here", (1..=4).map(|id| put(id, "a")).collect())).await;
    let (responses, _) = client.responses(2).await;
    for outcome in responses.values() {
        assert_eq!(reason(outcome), ("OVERLOADED", "none"));
        assert_eq!(failure(outcome).metadata["limit"], "requests_in_flight_max");
    }
    fixture.shard(1).gate.add_permits(1);
    client.responses(2).await;
    client.send(request_frame("here", vec![get(9, "a")])).await;
    assert!(matches!(client.responses(1).await.0[&9], Outcome::Found { entry: Some(_), .. }));
}

/// Backpressure: beyond its bound a stream is not read.
#[tokio::test]
async fn stream_is_not_read_at_the_in_flight_limit() {
    let fixture = fixture("requests_in_flight_max = 100000");
    fixture.shard(1).block_writes();
    let mut client = open(&fixture);
    let frames = CALLS_IN_FLIGHT_MAX / CALLS_MAX + 3;
    for frame in 0..frames as u64 {
        let first = frame * CALLS_MAX as u64;
        client.send(request_frame("here", (first..first + CALLS_MAX as u64).map(|id| put(id, "a")).collect())).await;
    }
    let read = || fixture.shard(1).write_calls.lock().len();
    while read() < CALLS_IN_FLIGHT_MAX / CALLS_MAX {
        tokio::task::yield_now().await;
    }
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert_eq!(read(), CALLS_IN_FLIGHT_MAX / CALLS_MAX, "the rest waits in the client's window");
    fixture.shard(1).gate.add_permits(frames);
    let (responses, _) = client.responses(frames * CALLS_MAX).await;
    assert_eq!(responses.len(), frames * CALLS_MAX);
}

#[tokio::test(start_paused = true)]
async fn slow_reader_is_bounded_in_bytes_and_time() {
    let fixture = fixture("");
    let value = Bytes::from(vec![7; 1 << 20]);
    fixture.shard(2).entries.lock().insert(Bytes::from_static(b"z"), value);
    let mut client = open(&fixture);
    client.send(request_frame("here", (1..=100).map(|id| get(id, "z")).collect())).await;
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
    let waiting = fixture.frontend.admission.used(Resource::Requests);
    // The buffered responses, one frame already queued, and the last batch of gets.
    let answered_max = (((UNSENT_BYTES_MAX + BYTES_MAX) >> 20) + batch::GETS_MAX) as u64;
    assert!(100 - waiting <= answered_max, "{} answers of 1 MiB wait for a client that takes none", 100 - waiting);
    let started = tokio::time::Instant::now();
    client.server.await.unwrap();
    assert!(started.elapsed() >= SLOW_READER_TIMEOUT);
    assert_eq!(fixture.frontend.admission.used(Resource::Requests), 0, "its permits are released");
    let mut taken = 0;
    while let Some(Ok(frame)) = client.replies.recv().await {
        taken += ResponseFrame::decode(frame.body).unwrap().answers.len() as u64;
    }
    assert!(taken < 100);
}

#[tokio::test]
async fn half_closed_stream_gets_all_responses_and_ends_cleanly() {
    let fixture = fixture("");
    let mut client = open(&fixture);
    client.send(request_frame("here", (1..=10).map(|id| put(id, "a")).collect())).await;
    client.frames = None;
    client.responses(10).await;
    assert!(client.replies.recv().await.is_none(), "an end without an error");
    client.server.await.unwrap();
}

#[tokio::test]
async fn malformed_frame_ends_stream_after_earlier_responses() {
    let fixture = fixture("");
    let mut client = open(&fixture);
    client.send(request_frame("here", vec![put(1, "a")])).await;
    let garbage = StreamFrame { body: Bytes::from_static(b"\x07rubbish") };
    client.frames.as_ref().unwrap().send(Ok(garbage)).await.unwrap();
    client.send(request_frame("here", vec![put(2, "b")])).await;
    client.responses(1).await;
    let status = client.replies.recv().await.unwrap().unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(status.message().contains("version 7 is not known"), "{}", status.message());
    let info = status.get_details_error_info().unwrap();
    assert_eq!((info.reason.as_str(), info.metadata["effect"].as_str()), ("MALFORMED", "none"));
    assert!(client.replies.recv().await.is_none());
    assert_eq!(fixture.shard(1).write_calls.lock().len(), 1, "what follows was not tried");
}

#[tokio::test]
async fn draining_node_answers_calls_in_flight_and_ends_stream() {
    let fixture = fixture("");
    fixture.shard(1).block_writes();
    let mut client = open(&fixture);
    client.send(request_frame("here", vec![put(1, "a")])).await;
    while fixture.shard(1).write_calls.lock().is_empty() {
        tokio::task::yield_now().await;
    }
    fixture.frontend.drain();
    client.send(request_frame("here", vec![put(2, "b")])).await;
    fixture.shard(1).gate.add_permits(2);
    assert!(matches!(client.responses(1).await.0[&1], Outcome::Written { .. }));
    let status = client.replies.recv().await.unwrap().unwrap_err();
    assert_eq!(status.get_details_error_info().unwrap().reason, "DRAINING");
    assert_eq!(fixture.shard(1).write_calls.lock().len(), 1, "what was not answered was not tried");
}

#[tokio::test]
async fn client_disconnect_ends_stream_and_releases_permits() {
    let fixture = fixture("");
    fixture.shard(1).block_writes();
    let client = open(&fixture);
    client.send(request_frame("here", vec![put(1, "a")])).await;
    while fixture.shard(1).write_calls.lock().is_empty() {
        tokio::task::yield_now().await;
    }
    drop(client.replies);
    client.server.await.unwrap();
    assert_eq!(fixture.frontend.admission.used(Resource::Requests), 0);
}
