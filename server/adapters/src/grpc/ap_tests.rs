//! Frontend tests for AP keyspaces: what reaches the replica, and what is refused.

use super::{call, kv, stream::tests as stream};
use crate::rpc;
use bytes::Bytes;
use kvorum_api::{
    KeyspaceId, PlacementRange, SessionToken, Sharding, Stamp, WriteAck,
    frame::{Body, Call, Condition, Operation, Outcome, Request, RequestIdSuffix},
    proto::{self, read_level::Kind},
};
use kvorum_server_core::frontend::{
    testing::maps::{add, add_leaderless, map},
    testing::{Fixture, NOW_MS},
};
use tonic::Status;
use tonic_types::StatusExt as _;

/// Keyspaces: `cp` of shard 1, `ap` of shard 2 here, `far` of shard 3 on nodes 2 and 3.
fn fixture() -> Fixture {
    let mut map = map();
    add(&mut map, "cp", Sharding::Range, vec![(PlacementRange::all(), vec![1])]);
    add_leaderless(&mut map, "ap", vec![(PlacementRange::all(), vec![2, 1, 3])]);
    add_leaderless(&mut map, "far", vec![(PlacementRange::all(), vec![3, 2])]);
    Fixture::new(map, "")
}

pub(super) fn call(fixture: &Fixture) -> call::Call {
    let caller = rpc::caller(&fixture.frontend.access, &Default::default());
    call::Call { frontend: fixture.frontend.clone(), caller, metadata: Default::default() }
}

fn header(keyspace: &str, write_ack: &str) -> Option<proto::RequestHeader> {
    let keyspace = keyspace.to_owned();
    let write_ack = write_ack.to_owned();
    Some(proto::RequestHeader { keyspace, write_ack, ..proto::RequestHeader::default() })
}

pub(super) fn put(keyspace: &str, ack: &str, put: proto::Put) -> proto::PutRequest {
    let put = Some(proto::Put { key: "k".into(), value: "v".into(), ..put });
    proto::PutRequest { header: header(keyspace, ack), request_id: None, put }
}

pub(super) fn get(keyspace: &str, ack: &str, kind: Kind) -> proto::GetRequest {
    let level = Some(proto::ReadLevel { kind: kind.into(), staleness_ms_max: 0 });
    proto::GetRequest { header: header(keyspace, ack), key: "k".into(), level, at: None }
}

pub(super) fn refused<T: std::fmt::Debug>(result: Result<T, impl Into<Status>>) -> (String, String) {
    let status: Status = result.expect_err("must be refused").into();
    let info = status.get_details_error_info().unwrap();
    assert_eq!(info.metadata["effect"], "none", "{status:?}");
    (info.reason, status.message().to_owned())
}

#[tokio::test]
async fn write_uses_requested_ack_or_keyspace_default() {
    let fixture = fixture();
    let call = call(&fixture);
    for (requested, expected) in [("", "quorum"), ("one", "one"), ("local_quorum", "local_quorum"), ("all", "all")] {
        let reply = kv::put(&call, put("ap", requested, proto::Put::default())).await.unwrap();
        let receipt = reply.receipt.unwrap();
        assert_eq!((receipt.mode.as_str(), receipt.ack.as_str(), receipt.position), ("ap", expected, None));
        assert_eq!(fixture.shard(2).write_calls.lock().last().unwrap().1.ack.to_string(), expected);
    }
    let reply = kv::put(&call, put("cp", "", proto::Put::default())).await.unwrap();
    assert_eq!(reply.receipt.unwrap().ack, "majority");
    let (reason, message) = refused(kv::put(&call, put("cp", "one", proto::Put::default())).await);
    assert_eq!(reason, "MALFORMED");
    assert!(message.contains("always acknowledges by a majority: leave it out"), "{message}");
    let (_, message) = refused(kv::put(&call, put("ap", "two", proto::Put::default())).await);
    assert!(message.contains("is \"two\", which is unknown: use one, local_quorum, quorum or all"), "{message}");
    let (_, message) = refused(kv::get(&call, get("ap", "one", Kind::Default)).await);
    assert!(message.contains("this is a read"), "{message}");
}

#[tokio::test]
async fn write_follows_the_stamp_of_its_session_token() {
    let fixture = fixture();
    let stamp = Stamp::from_ms(NOW_MS + 400);
    let session_token = SessionToken { stamp, ..SessionToken::new(KeyspaceId(2)) }.encode();
    let mut unary = put("ap", "", proto::Put::default());
    unary.header.as_mut().unwrap().session_token = session_token.clone();
    kv::put(&call(&fixture), unary).await.unwrap();
    let mut client = stream::open(&fixture);
    client.send(Request { session_token, ..stream::request_frame("ap", vec![stream::put(1, "k")]) }).await;
    client.responses(1).await;
    let stamps: Vec<Stamp> = fixture.shard(2).write_calls.lock().iter().map(|(_, context)| context.stamp).collect();
    assert_eq!(stamps, [stamp, stamp]);
}

#[tokio::test(start_paused = true)]
async fn write_with_an_unknown_effect_is_not_to_be_repeated() {
    let fixture = fixture();
    fixture.shard(2).block_writes();
    let error = kv::put(&call(&fixture), put("ap", "", proto::Put::default())).await.unwrap_err();
    assert_eq!(Status::from(error).get_details_error_info().unwrap().metadata["retry"], "never");
    let mut client = stream::open(&fixture);
    client.send(stream::request_frame("ap", vec![stream::put(1, "k")])).await;
    let (responses, _) = client.responses(1).await;
    assert_eq!(stream::failure(&responses[&1]).metadata["retry"], "never");
}

#[tokio::test]
async fn read_levels_depend_on_the_mode() {
    let fixture = fixture();
    let call = call(&fixture);
    for kind in [Kind::Default, Kind::Session, Kind::One, Kind::Quorum, Kind::All] {
        let receipt = kv::get(&call, get("ap", "", kind)).await.unwrap().receipt.unwrap();
        let expected = if kind == Kind::Default { "session".to_owned() } else { format!("{kind:?}").to_lowercase() };
        assert_eq!(receipt.level, expected);
    }
    for (keyspace, kind, supported) in [
        ("ap", Kind::Linearizable, "session, bounded, one, quorum or all"),
        ("ap", Kind::Local, "session, bounded, one, quorum or all"),
        ("cp", Kind::Quorum, "linearizable, session, bounded or local"),
    ] {
        let (reason, message) = refused(kv::get(&call, get(keyspace, "", kind)).await);
        assert!(reason == "LEVEL_NOT_OFFERED" && message.contains(supported), "{message}");
    }
    let (_, message) = refused(kv::get(&call, get("ap", "", Kind::Bounded)).await);
    assert!(message.contains("or use all"), "{message}");
}

/// AP shards have no leader, so the hint names any replica.
#[tokio::test]
async fn node_without_replica_redirects_to_one() {
    let fixture = fixture();
    let call = call(&fixture);
    let mut routed = put("far", "", proto::Put::default());
    routed.header.as_mut().unwrap().epoch = 2;
    let status = Status::from(kv::put(&call, routed).await.unwrap_err());
    let metadata = status.get_details_error_info().unwrap().metadata;
    assert_eq!((metadata["leader"].as_str(), metadata["leader_address"].as_str()), ("3", "127.0.0.1:7103"));
}

/// Writes that depend on the current value are refused before they reach a replica.
#[tokio::test]
async fn writes_that_need_consensus_are_rejected_by_field() {
    let fixture = fixture();
    let plain = |key: &'static str| Operation::Put {
        key: Bytes::from_static(key.as_bytes()),
        value: "v".into(),
        ttl_ms: None,
        condition: Condition::None,
        return_previous: false,
    };
    let single = |operation| Body::Single { request: None, operation };
    let with = |condition, return_previous| single(Operation::Delete { key: "k".into(), condition, return_previous });
    let parts = RequestIdSuffix {
        sequence: 1,
        first_sent: kvorum_api::Stamp::from_ms(kvorum_server_core::frontend::testing::NOW_MS),
    };
    let refusals = [
        (single(Operation::Increment { key: "k".into(), delta: 1, return_previous: false }), "increment"),
        (with(Condition::Absent, false), "condition"),
        (with(Condition::None, true), "return_previous"),
        (Body::Batch { request: None, operations: vec![plain("a"), plain("b")] }, "operations"),
        (Body::Single { request: Some(parts), operation: plain("k") }, "request_id"),
    ];
    let accepted = Body::Batch { request: None, operations: vec![plain("alone")] };
    let mut calls: Vec<Call> = Vec::new();
    for (id, body) in (1..).zip(refusals.iter().map(|(body, _)| body.clone()).chain([accepted])) {
        calls.push(Call { id, deadline_ms: 0, epoch: 0, ack: None, body });
    }
    let mut client = stream::open(&fixture);
    client.send(stream::request_frame("ap", calls)).await;
    let (responses, _) = client.responses(6).await;
    for (id, (_, field)) in (1..).zip(&refusals) {
        let failure = stream::failure(&responses[&id]);
        assert_eq!((failure.reason.as_str(), failure.metadata["field"].as_str()), ("MALFORMED", *field));
        assert!(failure.message.contains("use a cp keyspace"), "{}", failure.message);
    }
    assert!(matches!(&responses[&6], Outcome::Written { applied: true, .. }), "a batch of one operation is accepted");
    assert_eq!(fixture.shard(2).write_calls.lock().len(), 1);
}

#[tokio::test]
async fn writes_of_a_frame_are_grouped_by_ack_level() {
    let fixture = fixture();
    let acks = [None, Some(WriteAck::One), Some(WriteAck::Quorum), Some(WriteAck::One), Some(WriteAck::All)];
    let calls = (1..).zip(acks).map(|(id, ack)| Call { ack, ..stream::put(id, "k") });
    let mut client = stream::open(&fixture);
    client.send(stream::request_frame("ap", calls.collect())).await;
    let (responses, _) = client.responses(5).await;
    for (id, ack) in (1..).zip(acks) {
        let Outcome::Written { delivered: wire_receipt, .. } = &responses[&id] else { panic!("{:?}", responses[&id]) };
        assert_eq!(wire_receipt.receipt.ack, Some(ack.unwrap_or(WriteAck::Quorum)));
    }
    let mut write_calls: Vec<_> =
        fixture.shard(2).write_calls.lock().iter().map(|(count, context)| (context.ack, *count)).collect();
    write_calls.sort_unstable();
    assert_eq!(write_calls, [(WriteAck::One, 2), (WriteAck::Quorum, 2), (WriteAck::All, 1)]);
}
