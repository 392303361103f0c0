//! Round-trip, golden-byte and fuzz tests of the frame codec.

use super::*;
use crate::{
    ids::{Actor, KeyspaceId, NodeId, ShardId, StartCount},
    level::{Mode, ReadLevel, WriteAck},
    receipt::Receipt,
    version::{LogPosition, Stamp, Version},
    version_vector::VersionVector,
};
use bytes::Bytes;
use proptest::{collection::vec, option, prelude::*};
use std::time::Duration;

const FORMATS: [ReplyFormat; 2] = [ReplyFormat::Whole, ReplyFormat::Brief];

fn bytes(max: usize) -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..max).prop_map(Bytes::from)
}

fn version() -> impl Strategy<Value = Version> {
    (any::<u64>(), any::<u64>(), any::<u64>()).prop_map(|(stamp, node, start)| Version {
        stamp: Stamp(stamp),
        actor: Actor { node: NodeId(node), start: StartCount(start) },
    })
}

fn level() -> impl Strategy<Value = ReadLevel> {
    prop_oneof![
        Just(ReadLevel::Linearizable),
        Just(ReadLevel::Session),
        any::<u32>().prop_map(|ms| ReadLevel::Bounded(Duration::from_millis(ms.into()))),
        Just(ReadLevel::Local),
        Just(ReadLevel::One),
        Just(ReadLevel::Quorum),
        Just(ReadLevel::All),
    ]
}

fn condition() -> impl Strategy<Value = Condition> {
    prop_oneof![
        Just(Condition::None),
        Just(Condition::Absent),
        version().prop_map(Condition::Version),
        bytes(9).prop_map(Condition::Value),
        Just(Condition::Present),
    ]
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        (bytes(9), bytes(30), option::of(any::<u64>()), condition(), any::<bool>()).prop_map(
            |(key, value, ttl_ms, condition, return_previous)| Operation::Put {
                key,
                value,
                ttl_ms,
                condition,
                return_previous
            }
        ),
        (bytes(9), condition(), any::<bool>()).prop_map(|(key, condition, return_previous)| Operation::Delete {
            key,
            condition,
            return_previous
        }),
        (bytes(9), any::<i64>(), any::<bool>()).prop_map(|(key, delta, return_previous)| Operation::Increment {
            key,
            delta,
            return_previous
        }),
        (bytes(9), bytes(9)).prop_map(|(key, element)| Operation::Add { key, element }),
        (bytes(9), bytes(9)).prop_map(|(key, element)| Operation::Remove { key, element }),
        (bytes(9), any::<Option<u64>>(), proptest::option::of(version()))
            .prop_map(|(key, ttl_ms, if_version)| Operation::Touch { key, ttl_ms, if_version }),
        (bytes(9), bytes(9), any::<Option<u64>>()).prop_map(|(key, changes, ttl_ms)| Operation::Edit {
            key,
            changes,
            ttl_ms
        }),
    ]
}

fn call() -> impl Strategy<Value = Call> {
    let parts = || {
        let parts =
            any::<(u64, u64)>().prop_map(|(sequence, first)| RequestIdSuffix { sequence, first_sent: Stamp(first) });
        option::of(parts)
    };
    let body = prop_oneof![
        (bytes(9), option::of(level())).prop_map(|(key, level)| Body::Get { key, level }),
        (parts(), operation()).prop_map(|(request, operation)| Body::Single { request, operation }),
        (parts(), vec(operation(), 0..4)).prop_map(|(request, operations)| Body::Batch { request, operations }),
    ];
    let ack = prop_oneof![Just(None), proptest::sample::select(&WriteAck::ALL[..]).prop_map(Some)];
    (any::<u64>(), any::<u32>(), any::<u64>(), ack, body).prop_map(|(id, deadline_ms, epoch, ack, body)| {
        let ack = if matches!(body, Body::Get { .. }) { None } else { ack };
        Call { id, deadline_ms, epoch, ack, body }
    })
}

fn request() -> impl Strategy<Value = Request> {
    (".{0,9}", any::<u64>(), any::<u128>(), any::<u64>(), ".{0,9}", bytes(20), vec(call(), 0..6)).prop_map(
        |(keyspace, stamp, client, lowest_unanswered, traceparent, session_token, calls)| Request {
            keyspace,
            stamp: Stamp(stamp),
            client,
            lowest_unanswered,
            traceparent,
            session_token,
            calls,
        },
    )
}

fn entry() -> impl Strategy<Value = Entry> {
    (bytes(30), vec(bytes(9), 0..3), version(), option::of(any::<u64>()))
        .prop_map(|(value, values, version, expires_ms)| Entry { value, values, version, expires_ms })
}

/// A receipt in a frame from node 7 at stamp 8.
fn delivered() -> impl Strategy<Value = WireReceipt> {
    let receipt = (
        prop_oneof![Just(Mode::Cp), Just(Mode::Ap)],
        option::of(level()),
        any::<(u64, u64, u32)>(),
        option::of(version()),
        any::<(u64, u64)>(),
        option::of(any::<u32>()),
        any::<u32>(),
    );
    let ack = prop_oneof![Just(None), proptest::sample::select(&WriteAck::ALL[..]).prop_map(Some)];
    let run = (1..9u64, 1..9u64, any::<u32>());
    let seen = proptest::collection::vec(run, 0..4).prop_map(|runs| {
        let mut seen = VersionVector::new();
        for (node, first, more) in runs {
            seen.add_run(Actor { node: NodeId(node), start: StartCount(1) }, first, first + u64::from(more));
        }
        seen
    });
    (any::<u32>(), receipt, ack, seen).prop_map(|(keyspace, receipt, ack, seen)| {
        let (mode, level, place, version, (term, index), staleness, durable) = receipt;
        let receipt = Receipt {
            mode,
            level,
            shard: ShardId(place.0),
            epoch: place.1,
            incarnation: place.2,
            node: NodeId(7),
            version,
            position: LogPosition { term, index },
            staleness: staleness.map(|ms| Duration::from_millis(ms.into())),
            durable_replicas: durable,
            at_risk: staleness.filter(|_| mode == Mode::Ap).map(|ms| Duration::from_millis(ms.into())),
            stamp: Stamp(8),
            ack: if mode == Mode::Ap { ack } else { None },
            seen: if mode == Mode::Ap { seen } else { VersionVector::new() },
        };
        WireReceipt { keyspace: KeyspaceId(keyspace), receipt }
    })
}

fn result() -> impl Strategy<Value = OperationResult> {
    let status = prop_oneof![
        Just(OperationStatus::Applied),
        Just(OperationStatus::ConditionFailed),
        Just(OperationStatus::NotANumber),
        Just(OperationStatus::Overflow),
        Just(OperationStatus::Skipped),
    ];
    let previous =
        prop_oneof![Just(Previous::None), entry().prop_map(Previous::Found), version().prop_map(Previous::Forgotten),];
    (status, previous, option::of(any::<i64>()), option::of(version()))
        .prop_map(|(status, previous, number, version)| OperationResult { status, previous, number, version })
}

fn answer() -> impl Strategy<Value = Response> {
    let failure = (any::<u8>(), ".{0,9}", ".{0,30}", proptest::collection::btree_map(".{0,5}", ".{0,9}", 0..4))
        .prop_map(|(code, reason, message, metadata)| Failure { code, reason, message, metadata });
    let outcome = prop_oneof![
        (delivered(), option::of(entry()), bytes(9)).prop_map(|(delivered, entry, context)| Outcome::Found {
            delivered,
            entry,
            context
        }),
        (delivered(), any::<bool>(), any::<bool>(), vec(result(), 0..4)).prop_map(
            |(delivered, applied, repeated, results)| Outcome::Written { delivered, applied, repeated, results }
        ),
        failure.prop_map(Outcome::Failed),
    ];
    (any::<u64>(), outcome).prop_map(|(id, outcome)| Response { id, outcome })
}

proptest! {
    #[test]
    fn request_round_trips_with_exact_size(request in request()) {
        let frame = request.encode();
        prop_assert_eq!(frame.len(), request.size());
        prop_assert_eq!(Request::decode(frame), Ok(request));
    }

    /// Includes responses that repeat earlier receipts.
    #[test]
    fn reply_round_trips(mut answers in vec(answer(), 0..6), duplicates in vec(any::<(usize, usize)>(), 0..4)) {
        let count = answers.len();
        for (from, to) in duplicates.into_iter().filter(|_| count > 0).map(|(from, to)| (from % count, to % count)) {
            answers[to] = answers[from].clone();
        }
        let reply = ResponseFrame { node: NodeId(7), stamp: Stamp(8), answers };
        let sizes: usize = reply.answers.iter().map(Response::size).sum();
        let [whole, brief] = FORMATS.map(|format| reply.encode(format));
        prop_assert!(whole.len() <= 21 + sizes, "`size` is an upper bound");
        prop_assert!(brief.len() <= whole.len());
        prop_assert_eq!(ResponseFrame::decode(whole), Ok(reply.clone()));
        prop_assert_eq!(ResponseFrame::decode(brief), Ok(reply));
    }

    /// A slightly corrupted frame reaches deeper into the decoder than random bytes.
    #[test]
    fn corrupted_frames_do_not_panic(
        request in request(), answers in vec(answer(), 0..4), at: usize, to: u8, cut: usize
    ) {
        let reply = ResponseFrame { node: NodeId(7), stamp: Stamp(8), answers };
        for frame in [request.encode(), reply.encode(ReplyFormat::Whole), reply.encode(ReplyFormat::Brief)] {
            let mut damaged = frame.to_vec();
            let place = at % damaged.len();
            damaged[place] = to;
            let _ = (Request::decode(damaged.clone().into()), ResponseFrame::decode(damaged.into()));
            let part = frame.slice(..cut % frame.len());
            prop_assert!(Request::decode(part.clone()).is_err() && ResponseFrame::decode(part).is_err());
        }
    }
}

/// Random bytes after a valid version byte. Whatever decodes must round-trip.
#[test]
fn fuzz_decode_rejects_or_round_trips() {
    bolero::check!().with_iterations(2_000).with_max_len(400).for_each(|input: &[u8]| {
        let Some((choice, rest)) = input.split_first() else { return };
        let format = if *choice == 0 { rest.first().copied().unwrap_or_default() } else { 1 + choice % 2 };
        let frame = Bytes::from([&[format], rest].concat());
        if let Ok(request) = Request::decode(frame.clone()) {
            assert_eq!(Request::decode(request.encode()), Ok(request));
        }
        if let Ok(reply) = ResponseFrame::decode(frame) {
            for format in FORMATS {
                assert_eq!(ResponseFrame::decode(reply.encode(format)).as_ref(), Ok(&reply));
            }
        }
    });
}

fn one_of_each() -> Request {
    let version = Version { stamp: Stamp(5), actor: Actor { node: NodeId(1), start: StartCount(2) } };
    let request = Some(RequestIdSuffix { sequence: 3, first_sent: Stamp(4) });
    let key = Bytes::from_static(b"k");
    let put = Operation::Put {
        key: key.clone(),
        value: Bytes::from_static(b"v"),
        ttl_ms: Some(6),
        condition: Condition::Version(version),
        return_previous: true,
    };
    let increment = Operation::Increment { key: key.clone(), delta: -1, return_previous: false };
    let delete = Operation::Delete {
        key: key.clone(),
        condition: Condition::Value(Bytes::from_static(b"w")),
        return_previous: false,
    };
    let bodies = [
        Body::Get { key, level: Some(ReadLevel::Bounded(Duration::from_millis(200))) },
        Body::Single { request, operation: put },
        Body::Batch { request: None, operations: vec![delete, increment] },
    ];
    let calls = bodies.into_iter().zip(1..).map(|(body, id)| Call { id, deadline_ms: 9, epoch: 1, ack: None, body });
    Request {
        keyspace: "orders".into(),
        stamp: Stamp(1),
        client: 2,
        lowest_unanswered: 3,
        traceparent: String::new(),
        session_token: Bytes::from_static(b"t"),
        calls: calls.collect(),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Expands the named parts in a hex fixture and removes whitespace.
fn digits(text: &str, parts: &[(&str, &str)]) -> String {
    let filled = parts.iter().rev().fold(text.to_owned(), |text, (name, digits)| text.replace(name, digits));
    filled.split_whitespace().collect()
}

#[test]
fn request_version_1_golden_bytes() {
    let expected = "
        01 0000000000000001 00000000000000000000000000000002 0000000000000003
        00000006 6f7264657273 00000000 00000001 74 00000003
        01 0000000000000001 00000009 0000000000000001 03 000000c8 KEY
        02 0000000000000002 00000009 0000000000000001 01 0000000000000003 0000000000000004
           03 02 0000000000000005 0000000000000001 0000000000000002 KEY 00000001 76 0000000000000006
        05 0000000000000003 00000009 0000000000000001 00 00000002
           02 00 03 00000001 77 KEY
           03 00 ffffffffffffffff KEY";
    assert_eq!(hex(&one_of_each().encode()), digits(expected, &[("KEY", "00000001 6b")]));
}

fn reply_of_each() -> ResponseFrame {
    let version = Version { stamp: Stamp(5), actor: Actor { node: NodeId(1), start: StartCount(2) } };
    let receipt = Receipt {
        mode: Mode::Cp,
        level: Some(ReadLevel::Session),
        shard: ShardId(3),
        epoch: 4,
        incarnation: 5,
        node: NodeId(7),
        version: Some(version),
        position: LogPosition { term: 6, index: 9 },
        // Rounded up to a whole millisecond.
        staleness: Some(Duration::from_micros(1_001)),
        durable_replicas: 2,
        at_risk: None,
        stamp: Stamp(8),
        ack: None,
        seen: VersionVector::new(),
    };
    let delivered = WireReceipt { keyspace: KeyspaceId(10), receipt };
    let entry = Entry { value: Bytes::from_static(b"v"), values: Vec::new(), version, expires_ms: Some(11) };
    let result = OperationResult {
        status: OperationStatus::ConditionFailed,
        previous: Previous::Found(entry.clone()),
        number: Some(-1),
        version: Some(version),
    };
    let failure = Failure {
        code: 9,
        reason: "R".into(),
        message: "m".into(),
        metadata: [("effect".to_owned(), "none".to_owned())].into(),
    };
    let written =
        Outcome::Written { delivered: delivered.clone(), applied: true, repeated: false, results: vec![result] };
    let outcomes =
        [Outcome::Found { delivered, entry: Some(entry), context: Bytes::new() }, written, Outcome::Failed(failure)];
    let answers = outcomes.into_iter().zip(1..).map(|(outcome, id)| Response { id, outcome });
    ResponseFrame { node: NodeId(7), stamp: Stamp(8), answers: answers.collect() }
}

#[test]
fn reply_version_1_golden_bytes() {
    let expected = "
        01 0000000000000007 0000000000000008 00000003
        0000000000000001 01 DELIVERED 01 ENTRY
        0000000000000002 02 DELIVERED 01 00000001
           01 0d ENTRY ffffffffffffffff VERSION
        0000000000000003 03 09 00000001 52 00000001 6d
           00000001 00000006 656666656374 00000004 6e6f6e65";
    assert_eq!(hex(&reply_of_each().encode(ReplyFormat::Whole)), digits(expected, &PARTS_OF_A_REPLY));
}

const PARTS_OF_A_REPLY: [(&str, &str); 3] = [
    ("VERSION", "0000000000000005 0000000000000001 0000000000000002"),
    ("ENTRY", "01 VERSION 00000001 76 000000000000000b"),
    (
        "DELIVERED",
        "03 0000000a 01 02 0000000000000003 0000000000000004 00000005
         0000000000000006 0000000000000009 00000002 VERSION 0000000000000002",
    ),
];

/// The first entry has its receipt's version, and the second receipt repeats the first.
#[test]
fn reply_version_2_golden_bytes() {
    let expected = "
        02 0000000000000007 0000000000000008 00000003
        0000000000000001 01 DELIVERED 01 05 00000001 76 000000000000000b
        0000000000000002 02 09 VERSION 01 00000001
           01 0d ENTRY ffffffffffffffff VERSION
        0000000000000003 03 09 00000001 52 00000001 6d
           00000001 00000006 656666656374 00000004 6e6f6e65";
    assert_eq!(hex(&reply_of_each().encode(ReplyFormat::Brief)), digits(expected, &PARTS_OF_A_REPLY));
}

#[test]
fn missing_or_invalid_header_negotiates_version_1() {
    let formats = [None, Some("x"), Some("0"), Some("1"), Some("2"), Some("700")].map(ReplyFormat::negotiate);
    let [whole, brief] = FORMATS;
    assert_eq!(formats, [whole, whole, whole, whole, brief, brief]);
    assert_eq!(ReplyFormat::negotiate(Some(&ReplyFormat::header_value())), brief);
}

#[test]
fn reference_to_missing_receipt_is_rejected() {
    let reply = |flags: u8| {
        let answer = [&[0, 0, 0, 0, 0, 0, 0, 1, 1, flags][..], &[0; 25]].concat();
        ResponseFrame::decode([&[2][..], &[0; 16], &[0, 0, 0, 1], &answer].concat().into()).unwrap_err().to_string()
    };
    assert!(reply(8).contains("refers to one before it") && reply(9).contains("refers to one before it"));
    assert!(reply(16).contains("unknown flags"));
}

#[test]
fn oversized_count_is_rejected_before_allocating() {
    let mut frame = Request::default().encode().to_vec();
    let count = frame.len() - 4;
    frame[count..].copy_from_slice(&u32::MAX.to_be_bytes());
    let refused = Request::decode(frame.into()).unwrap_err().to_string();
    assert_eq!(refused, format!("frame: cut off: {} bytes are announced, 0 are left", u64::from(u32::MAX) * 21));
}

#[test]
fn decoding_copies_no_value() {
    let frame = one_of_each().encode();
    let within = frame.as_ptr_range();
    let decoded = Request::decode(frame.clone()).unwrap();
    let Body::Single { operation: Operation::Put { value, .. }, .. } = &decoded.calls[1].body else { unreachable!() };
    assert!(within.contains(&value.as_ptr()));
}

#[test]
fn oversized_frames_are_rejected_by_limit_name() {
    let get = |key: Bytes| Call { id: 1, deadline_ms: 0, epoch: 0, ack: None, body: Body::Get { key, level: None } };
    let many = Request { calls: vec![get(Bytes::new()); CALLS_MAX + 1], ..Request::default() };
    assert!(Request::decode(many.encode()).unwrap_err().to_string().contains("frame_calls_max"));
    let large = get(Bytes::from(vec![0; BYTES_MAX]));
    let two = Request { calls: vec![large.clone(), get(Bytes::new())], ..Request::default() };
    assert!(Request::decode(two.encode()).unwrap_err().to_string().contains("frame_bytes_max"));
    let delete = Operation::Delete { key: Bytes::new(), condition: Condition::None, return_previous: false };
    let operations = vec![delete; OPERATIONS_MAX + 1];
    let batch = Call { id: 1, deadline_ms: 0, epoch: 0, ack: None, body: Body::Batch { request: None, operations } };
    let wide = Request { calls: vec![batch], ..Request::default() };
    assert!(Request::decode(wide.encode()).unwrap_err().to_string().contains("frame_operations_max"));
    let alone = Request { calls: vec![large], ..Request::default() };
    assert!(Request::decode(alone.encode()).is_ok(), "one larger call travels alone");
}

#[test]
fn unknown_version_and_kind_are_rejected() {
    let newer = Request::decode(Bytes::from_static(&[2, 0])).unwrap_err().to_string();
    assert_eq!(newer, "frame: version 2 is not known to this build, which speaks version 1");
    assert!(Request::decode(Bytes::new()).is_err() && ResponseFrame::decode(Bytes::new()).is_err());
    let get = Body::Get { key: Bytes::new(), level: None };
    let call = Call { id: 1, deadline_ms: 0, epoch: 0, ack: None, body: get };
    let frame = Request { calls: vec![call], ..Request::default() }.encode();
    let kind = Request::default().encode().len();
    let mut unknown = frame.to_vec();
    unknown[kind] = 99;
    assert_eq!(Request::decode(unknown.into()).unwrap_err().to_string(), "frame: unknown kind of call 99");
}

#[test]
fn session_token_is_derived_from_the_receipt() {
    let receipt = Receipt {
        mode: Mode::Cp,
        level: None,
        shard: ShardId(3),
        epoch: 1,
        incarnation: 2,
        node: NodeId(1),
        version: None,
        position: LogPosition { term: 4, index: 5 },
        staleness: None,
        durable_replicas: 2,
        at_risk: None,
        stamp: Stamp(9),
        ack: None,
        seen: VersionVector::new(),
    };
    let token = WireReceipt { keyspace: KeyspaceId(6), receipt }.session_token();
    assert_eq!((token.keyspace, token.stamp), (KeyspaceId(6), Stamp(9)));
    assert_eq!(token.shards[&ShardId(3)].position, LogPosition { term: 4, index: 5 });
    assert_eq!(token.shards[&ShardId(3)].incarnation, 2);
}
