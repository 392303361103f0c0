//! Round-trip, golden-byte and fuzz tests of the Raft codecs.

use super::{message::*, raft::*, snapshot::*};
use crate::cp::types::{Entry, LogId, Member, Membership, Payload, SnapshotMeta, StoredMembership, Types, Vote};
use bytes::Bytes;
use kvorum_api::{Actor, NodeId, Stamp, StartCount};
use kvorum_storage::{
    command::{Command, Proposal},
    golden::golden,
    journal::LogRecord,
    mutate::raw_and_mutated,
};
use openraft::{
    EntryPayload,
    raft::{AppendEntriesRequest, TransferLeaderError, TransferLeaderRequest, VoteResponse},
};
use proptest::{option, prelude::*};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

fn membership() -> Membership {
    let members: BTreeMap<u64, Member> = (1..=3).map(|id| (id * 10, Member { node: NodeId(id) })).collect();
    Membership::new(vec![BTreeSet::from([10, 20]), BTreeSet::from([20, 30])], members).unwrap()
}

fn proposal() -> Proposal {
    Proposal {
        time_ms: 1,
        stamp: Stamp(2),
        actor: Actor { node: NodeId(3), start: StartCount(4) },
        commands: vec![Command::Maintain { up_to_ms: 5 }],
    }
}

fn entries() -> Vec<Entry> {
    vec![
        Entry { log_id: log_id(2, 7), payload: EntryPayload::Blank },
        Entry { log_id: log_id(2, 8), payload: EntryPayload::Membership(membership()) },
        Entry { log_id: log_id(3, 9), payload: EntryPayload::Normal(encode_proposal(&proposal())) },
    ]
}

fn append() -> AppendEntriesRequest<Types> {
    AppendEntriesRequest {
        vote: Vote::new_committed(3, 20),
        prev_log_id: Some(log_id(1, 6)),
        entries: entries(),
        leader_commit: Some(log_id(2, 7)),
    }
}

fn append_extras() -> AppendExtras {
    AppendExtras {
        quorum_age: Some(Duration::from_micros(1_500)),
        echo: Some(LocalTime { run_id: 9, at_us: 8 }),
        keep_from: 4,
        has_deletes_ahead: false,
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn metadata_records_format_1_golden_bytes() {
    assert_eq!(hex(&encode_log_id(&log_id(2, 7))), "0100000000000000020000000000000007");
    assert_eq!(hex(&encode_vote(&Vote::new(2, 20))), "010000000000000002000000000000001400");
    assert_eq!(hex(&encode_vote(&Vote::new_committed(2, 20))), "010000000000000002000000000000001401");
    let stored = StoredMembership::new(Some(log_id(0, 0)), membership());
    assert_eq!(
        hex(&encode_stored_membership(&stored)),
        "01\
         0100000000000000000000000000000000\
         00000002\
         00000002000000000000000a0000000000000014\
         000000020000000000000014000000000000001e\
         00000003\
         000000000000000a0000000000000001\
         00000000000000140000000000000002\
         000000000000001e0000000000000003"
    );
}

#[test]
fn append_format_2_golden_bytes() {
    let vote = Vote::new_committed(2, 20);
    let request = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let extras = AppendExtras { keep_from: 4, has_deletes_ahead: true, ..AppendExtras::default() };
    assert_eq!(
        hex(&encode_append(&request, &extras)),
        "02\
         0000000000000002000000000000001401\
         00000000\
         0000000000000004\
         00000000"
    );
}

#[test]
fn raft_messages_format_1_golden_bytes() {
    let vote = Vote::new(4, 30);
    let last_log_id = Some(log_id(3, 9));
    let request = AppendEntriesRequest { entries: entries()[..1].to_vec(), ..append() };
    let words = "1  u64:3 u64:20 1  1 u64:1 u64:6  1 u64:2 u64:7  1 u64:1500  1 u64:9 u64:8  u64:4
                 u32:1 u64:7 u64:2 u32:1 129";
    assert_eq!(encode_append(&request, &append_extras()), golden(words));
    let extras =
        ReplyExtras { now: LocalTime { run_id: 5, at_us: 6 }, is_electable: true, is_declining: false, promise: None };
    for (reply, words) in [
        (AppendReply::Success, "1"),
        (AppendReply::PartialSuccess(last_log_id), "2 1 u64:3 u64:9"),
        (AppendReply::Conflict, "3"),
        (AppendReply::HigherVote(vote), "4 u64:4 u64:30 0"),
    ] {
        assert_eq!(encode_append_reply(&reply, &extras), golden(&format!("1 u64:5 u64:6 1 {words}")));
    }
    let promising = ReplyExtras { promise: Some(Duration::from_micros(7)), ..extras };
    assert_eq!(encode_append_reply(&AppendReply::Success, &promising), golden("2 u64:5 u64:6 1 0 1 u64:7 1"));
    let request = RequestVote { vote, last_log_id, is_transfer: true };
    assert_eq!(encode_vote_request(&request), golden("1  u64:4 u64:30 0  1 u64:3 u64:9  1"));
    let reply = VoteResponse { vote, vote_granted: false, last_log_id };
    assert_eq!(encode_vote_reply(&reply), golden("1  u64:4 u64:30 0  0  1 u64:3 u64:9"));
    let request = TransferLeaderRequest::new(vote, 20, last_log_id);
    assert_eq!(encode_transfer(&request), golden("1  u64:4 u64:30 0  u64:20  1 u64:3 u64:9"));
    let changed = TransferLeaderError::VoteChanged { expected: vote, actual: Vote::new(5, 10) };
    let not_flushed = TransferLeaderError::LogNotFlushed { expected: last_log_id, actual: None };
    assert_eq!(encode_transfer_reply(&Ok(())), golden("1 0"));
    assert_eq!(encode_transfer_reply(&Err(changed)), golden("1 1  u64:4 u64:30 0  u64:5 u64:10 0"));
    assert_eq!(encode_transfer_reply(&Err(not_flushed)), golden("1 2  1 u64:3 u64:9  0"));
}

#[test]
fn snapshot_messages_format_1_golden_bytes() {
    let vote = Vote::new(4, 30);
    let meta = SnapshotMeta { last_log_id: Some(log_id(3, 9)), last_membership: StoredMembership::default() };
    let begin = SnapshotBegin { session: 5, vote, meta };
    assert_eq!(begin.encode(), golden("1 u64:5  u64:4 u64:30 0  1 u64:3 u64:9  0 u32:0 u32:0"));
    let chunk = SnapshotChunk { session: 5, number: 2, bytes: Bytes::from_static(&[7, 8]) };
    assert_eq!(chunk.encode(), golden("1 u64:5 u64:2 7 8"));
    assert_eq!(SnapshotFinish { session: 5, chunks: 3 }.encode(), golden("1 u64:5 u64:3"));
    assert_eq!(SnapshotProgress { vote, next: 3 }.encode(), golden("1 u64:4 u64:30 0 u64:3"));
}

#[test]
fn entries_format_1_golden_bytes() {
    let records: Vec<LogRecord> = entries().iter().map(encode_entry).collect();
    assert_eq!(hex(&records[0].payload), "81");
    assert!(hex(&records[1].payload).starts_with("820000000200000002000000000000000a"));
    assert_eq!(
        records[2].payload,
        kvorum_storage::codec::encode_proposal(&proposal()),
        "the payload is the encoded proposal"
    );
    for (record, entry) in records.into_iter().zip(entries()) {
        assert_eq!((record.term, record.index), (entry.log_id.leader_id.term, entry.log_id.index));
        assert_eq!(decode_entry(record).unwrap(), entry);
    }
}

#[test]
fn empty_bytes_decode_as_empty_membership() {
    assert_eq!(decode_stored_membership(Bytes::new()).unwrap(), StoredMembership::default());
    let empty = encode_stored_membership(&StoredMembership::default());
    assert_eq!(decode_stored_membership(empty).unwrap(), StoredMembership::default());
}

#[test]
fn raft_messages_round_trip() {
    let (request, decoded_extras) = decode_append(encode_append(&append(), &append_extras())).unwrap();
    assert_eq!(format!("{request:?}"), format!("{:?}", append()));
    assert_eq!(decoded_extras, append_extras());
    let reply_extras = ReplyExtras {
        now: LocalTime { run_id: 1, at_us: 2 },
        is_electable: true,
        is_declining: true,
        promise: Some(Duration::from_secs(1)),
    };
    for reply in [
        AppendReply::Success,
        AppendReply::PartialSuccess(Some(log_id(2, 7))),
        AppendReply::PartialSuccess(None),
        AppendReply::Conflict,
        AppendReply::HigherVote(Vote::new(4, 30)),
    ] {
        assert_eq!(decode_append_reply(encode_append_reply(&reply, &reply_extras)).unwrap(), (reply, reply_extras));
    }
    let request = RequestVote { vote: Vote::new(4, 30), last_log_id: Some(log_id(3, 9)), is_transfer: true };
    assert_eq!(decode_vote_request(encode_vote_request(&request)).unwrap(), request);
    let reply = VoteResponse { vote: Vote::new(4, 30), vote_granted: true, last_log_id: None };
    assert_eq!(decode_vote_reply(encode_vote_reply(&reply)).unwrap(), reply);
    for reply in [
        Ok(()),
        Err(TransferLeaderError::VoteChanged { expected: Vote::new(1, 10), actual: Vote::new(2, 20) }),
        Err(TransferLeaderError::LogNotFlushed { expected: Some(log_id(1, 2)), actual: None }),
    ] {
        assert_eq!(decode_transfer_reply(encode_transfer_reply(&reply)).unwrap(), reply);
    }
}

#[test]
fn snapshot_messages_round_trip() {
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(3, 9)),
        last_membership: StoredMembership::new(Some(log_id(2, 8)), membership()),
    };
    let begin = SnapshotBegin { session: 5, vote: Vote::new_committed(3, 20), meta };
    assert_eq!(SnapshotBegin::decode(begin.encode()).unwrap(), begin);
    let chunk = SnapshotChunk { session: 5, number: 2, bytes: Bytes::from_static(b"rows") };
    assert_eq!(SnapshotChunk::decode(chunk.encode()).unwrap(), chunk);
    let finish = SnapshotFinish { session: 5, chunks: 3 };
    assert_eq!(SnapshotFinish::decode(finish.encode()).unwrap(), finish);
    let progress = SnapshotProgress { vote: Vote::new(4, 30), next: 3 };
    assert_eq!(SnapshotProgress::decode(progress.encode()).unwrap(), progress);
}

/// openraft assumes that entries are consecutive, and that their terms neither decrease nor exceed the leader's.
#[test]
fn append_with_gap_or_bad_term_is_rejected() {
    let mut hole = append();
    hole.entries.remove(1);
    assert!(decode_append(encode_append(&hole, &append_extras())).is_err());
    let mut future = append();
    future.vote = Vote::new_committed(2, 20);
    assert!(decode_append(encode_append(&future, &append_extras())).is_err());
    let mut backwards = append();
    backwards.entries[2].log_id = log_id(1, 9);
    assert!(decode_append(encode_append(&backwards, &append_extras())).is_err());
}

#[test]
fn truncated_and_trailing_bytes_are_rejected() {
    let encoded_append = encode_append(&append(), &append_extras());
    for length in 0..encoded_append.len() {
        assert!(decode_append(encoded_append.slice(..length)).is_err(), "{length}");
    }
    let mut longer = encoded_append.to_vec();
    longer.push(0);
    assert!(decode_append(longer.into()).is_err());
}

/// One message of every kind.
fn messages() -> Vec<Bytes> {
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(3, 9)),
        last_membership: StoredMembership::new(Some(log_id(2, 8)), membership()),
    };
    let reply_extras = ReplyExtras {
        now: LocalTime { run_id: 1, at_us: 2 },
        is_electable: true,
        is_declining: true,
        promise: Some(Duration::from_secs(1)),
    };
    let vote_request = RequestVote { vote: Vote::new(4, 30), last_log_id: Some(log_id(3, 9)), is_transfer: true };
    let vote_reply = VoteResponse { vote: Vote::new(4, 30), vote_granted: true, last_log_id: Some(log_id(1, 2)) };
    let not_flushed = Err(TransferLeaderError::LogNotFlushed { expected: Some(log_id(1, 2)), actual: None });
    vec![
        encode_log_id(&log_id(2, 7)),
        encode_vote(&Vote::new(2, 20)),
        encode_stored_membership(&meta.last_membership),
        encode_append(&append(), &append_extras()),
        encode_append_reply(&AppendReply::PartialSuccess(Some(log_id(2, 7))), &reply_extras),
        encode_vote_request(&vote_request),
        encode_vote_reply(&vote_reply),
        encode_transfer(&TransferLeaderRequest::new(Vote::new_committed(3, 20), 30, Some(log_id(3, 9)))),
        encode_transfer_reply(&not_flushed),
        SnapshotBegin { session: 5, vote: Vote::new_committed(3, 20), meta }.encode(),
        SnapshotChunk { session: 5, number: 2, bytes: Bytes::from_static(b"rows") }.encode(),
        SnapshotFinish { session: 5, chunks: 3 }.encode(),
        SnapshotProgress { vote: Vote::new(4, 30), next: 3 }.encode(),
        encode_entry(&entries()[1]).payload,
        encode_entry(&entries()[2]).payload,
    ]
}

/// Runs every decoder on `bytes`. Whatever decodes must round-trip.
fn decode_as_everything(bytes: Bytes) {
    if let Ok(log_id) = decode_log_id(bytes.clone()) {
        assert_eq!(encode_log_id(&log_id), bytes);
    }
    if let Ok(vote) = decode_vote(bytes.clone()) {
        assert_eq!(encode_vote(&vote), bytes);
    }
    if let Ok(stored) = decode_stored_membership(bytes.clone()) {
        assert_eq!(decode_stored_membership(encode_stored_membership(&stored)).unwrap(), stored);
    }
    if let Ok((request, decoded_extras)) = decode_append(bytes.clone()) {
        let (again, extras_again) = decode_append(encode_append(&request, &decoded_extras)).unwrap();
        assert_eq!((format!("{again:?}"), extras_again), (format!("{request:?}"), decoded_extras));
    }
    if let Ok((reply, reply_extras)) = decode_append_reply(bytes.clone()) {
        assert_eq!(decode_append_reply(encode_append_reply(&reply, &reply_extras)).unwrap(), (reply, reply_extras));
    }
    if let Ok(request) = decode_vote_request(bytes.clone()) {
        assert_eq!(decode_vote_request(encode_vote_request(&request)).unwrap(), request);
    }
    if let Ok(reply) = decode_vote_reply(bytes.clone()) {
        assert_eq!(decode_vote_reply(encode_vote_reply(&reply)).unwrap(), reply);
    }
    if let Ok(request) = decode_transfer(bytes.clone()) {
        assert_eq!(encode_transfer(&request), bytes);
    }
    if let Ok(reply) = decode_transfer_reply(bytes.clone()) {
        assert_eq!(decode_transfer_reply(encode_transfer_reply(&reply)).unwrap(), reply);
    }
    if let Ok(begin) = SnapshotBegin::decode(bytes.clone()) {
        assert_eq!(SnapshotBegin::decode(begin.encode()).unwrap(), begin);
    }
    if let Ok(chunk) = SnapshotChunk::decode(bytes.clone()) {
        assert_eq!(chunk.encode(), bytes);
    }
    if let Ok(finish) = SnapshotFinish::decode(bytes.clone()) {
        assert_eq!(finish.encode(), bytes);
    }
    if let Ok(progress) = SnapshotProgress::decode(bytes.clone()) {
        assert_eq!(progress.encode(), bytes);
    }
    if let Ok(entry) = decode_entry(LogRecord { index: 7, term: 2, payload: bytes }) {
        assert_eq!(decode_entry(encode_entry(&entry)).unwrap(), entry);
        if let Payload::Normal(encoded) = entry.payload
            && let Ok(proposal) = decode_proposal(&encoded)
        {
            assert_eq!(encode_proposal(&proposal), encoded);
        }
    }
}

#[test]
fn fuzz_decode_rejects_or_round_trips() {
    let valid = messages();
    valid.iter().cloned().for_each(decode_as_everything);
    bolero::check!().with_iterations(1_000).with_max_len(300).for_each(|input: &[u8]| {
        decode_as_everything(Bytes::from([&[1], input].concat()));
        valid.iter().flat_map(|valid| raw_and_mutated(valid, input)).for_each(decode_as_everything);
    });
}

proptest! {
    #[test]
    fn vote_and_log_id_round_trip(term: u64, node: u64, index: u64, committed: bool) {
        let vote = if committed { Vote::new_committed(term, node) } else { Vote::new(term, node) };
        prop_assert_eq!(decode_vote(encode_vote(&vote)).unwrap(), vote);
        prop_assert_eq!(decode_log_id(encode_log_id(&log_id(term, index))).unwrap(), log_id(term, index));
    }

    #[test]
    fn append_extras_round_trip(
        age in option::of(0..u64::MAX / 2),
        echo in option::of((any::<u64>(), any::<u64>())),
        keep_from: u64,
        has_deletes_ahead: bool,
    ) {
        let extras = AppendExtras {
            quorum_age: age.map(Duration::from_micros),
            echo: echo.map(|(run_id, at_us)| LocalTime { run_id, at_us }),
            keep_from,
            has_deletes_ahead,
        };
        prop_assert_eq!(decode_append(encode_append(&append(), &extras)).unwrap().1, extras);
    }
}
