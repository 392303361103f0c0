//! Tests of request validation and conversion.

use super::{from_proto, response, to_proto, validate};
use crate::frontend::testing::maps::keyspace;
use bytes::Bytes;
use kvorum_api::{
    KeyspaceId, Limits, LogPosition, NodeId, ReadLevel, Receipt, Refused, SessionToken, ShardId, Stamp, Version,
    VersionVector, WriteError,
    frame::{self, WireReceipt},
    limits,
    proto::{self, operation, read_level::Kind},
};
use kvorum_consensus::{WriteResult, metadata::KeyspaceRow};
use kvorum_storage::{
    Condition, Operation, OperationResult, Outcome, WriteCommand,
    command::{OperationStatus, Previous, RequestExpiry},
};
use proptest::prelude::*;
use std::time::Duration;

const LIMITS: Limits = Limits { key_bytes_max: 16, value_bytes_max: 32, batch_operations_max: 3, batch_bytes_max: 64 };

fn row() -> KeyspaceRow {
    KeyspaceRow { limits: LIMITS, ..keyspace().row.clone() }
}

fn put(key: usize, value: usize) -> proto::Operation {
    let put = proto::Put { key: vec![b'k'; key].into(), value: vec![b'v'; value].into(), ..proto::Put::default() };
    proto::Operation { kind: Some(operation::Kind::Put(put)) }
}

fn id() -> proto::RequestId {
    proto::RequestId { client: vec![1; 16].into(), sequence: 5, first_sent: 77, lowest_unanswered: 4 }
}

fn batch(id: Option<proto::RequestId>, operations: Vec<proto::Operation>) -> Result<WriteCommand, Refused> {
    let id = id.as_ref().map(from_proto::request_id).transpose()?;
    let operations = operations.into_iter().map(from_proto::operation).collect::<Result<_, _>>()?;
    validate::batch(id, operations, &row())
}

fn rejection(id: Option<proto::RequestId>, operations: Vec<proto::Operation>) -> Refused {
    batch(id, operations).expect_err("must be refused")
}

fn limit(refused: &Refused) -> &'static str {
    match refused {
        Refused::OverLimit { limit, .. } => limit,
        other => panic!("expected a limit, got {other}"),
    }
}

fn field(refused: &Refused) -> &'static str {
    match refused {
        Refused::Malformed { field, .. } => field,
        other => panic!("expected a field, got {other}"),
    }
}

#[test]
fn write_within_limits_is_accepted() {
    let command = batch(Some(id()), vec![put(16, 32)]).unwrap();
    assert_eq!(command.request.unwrap().client, u128::from_be_bytes([1; 16]));
    assert!(matches!(&command.operations[0], Operation::Put { condition: Condition::Always, ttl_ms: None, .. }));
}

#[test]
fn each_exceeded_limit_is_named() {
    assert_eq!(rejection(None, vec![put(0, 1)]), Refused::KeyEmpty);
    assert_eq!(limit(&rejection(None, vec![put(17, 1)])), "key_bytes_max");
    assert_eq!(limit(&rejection(None, vec![put(1, 33)])), "value_bytes_max");
    let mut mixed = vec![put(1, 1); 3];
    let increment = proto::Increment { key: "k".into(), delta: 1, ..proto::Increment::default() };
    mixed.push(proto::Operation { kind: Some(operation::Kind::Increment(increment)) });
    assert_eq!(limit(&rejection(None, mixed)), "batch_operations_max");
    assert!(batch(None, vec![put(1, 1); 4]).is_ok(), "plain puts have a limit of their own");
    assert_eq!(limit(&rejection(None, vec![put(1, 1); 8_193])), "batch_operations_max");
    assert_eq!(limit(&rejection(None, vec![put(1, 31), put(2, 31)])), "batch_bytes_max");
    let mut long_lived = put(1, 1);
    if let Some(operation::Kind::Put(put)) = &mut long_lived.kind {
        put.ttl_ms = Some(limits::TTL_MS_MAX + 1);
    }
    assert_eq!(limit(&rejection(None, vec![long_lived])), "ttl_ms_max");
    let message = rejection(None, vec![put(1, 33)]).to_string();
    assert!(message.contains("value has 33") && message.contains("is 32") && message.contains("raise"), "{message}");
}

/// The size of a batch's response is bounded before the batch runs.
#[test]
fn previous_values_of_batch_are_bounded_by_max_value_size() {
    let limits = Limits { value_bytes_max: 16 << 20, ..LIMITS };
    let wide = KeyspaceRow { limits, ..row() };
    let delete = |key: u8| frame::Operation::Delete {
        key: Bytes::from(vec![key]),
        condition: frame::Condition::None,
        return_previous: true,
    };
    assert!(validate::batch(None, (1..=3).map(delete).collect(), &wide).is_ok(), "three times 16 MiB fit");
    let limits = Limits { batch_operations_max: 4, ..limits };
    let wide = KeyspaceRow { limits, ..row() };
    let refused = validate::batch(None, (1..=4).map(delete).collect(), &wide).unwrap_err();
    assert_eq!(limit(&refused), "batch_previous_bytes_max");
}

#[test]
fn condition_value_is_size_limited() {
    let mut guarded = put(1, 1);
    if let Some(operation::Kind::Put(put)) = &mut guarded.kind {
        let kind = Some(proto::condition::Kind::Value(vec![0; 33].into()));
        put.condition = Some(proto::Condition { kind });
    }
    assert!(matches!(rejection(None, vec![guarded]), Refused::OverLimit { field: "condition.value", .. }));
}

#[test]
fn malformed_request_error_names_the_field() {
    assert_eq!(field(&rejection(None, vec![])), "operations");
    assert_eq!(field(&rejection(None, vec![proto::Operation { kind: None }])), "operations");
    let with = |change: fn(&mut proto::RequestId)| {
        let mut id = id();
        change(&mut id);
        field(&rejection(Some(id), vec![put(1, 1)]))
    };
    assert_eq!(with(|id| id.client = vec![1; 15].into()), "request_id.client");
    assert_eq!(with(|id| id.sequence = 0), "request_id.sequence");
    assert_eq!(with(|id| id.lowest_unanswered = 6), "request_id.lowest_unanswered");
    assert_eq!(with(|id| id.first_sent = 0), "request_id.first_sent");
}

#[test]
fn unsupported_read_levels_are_rejected() {
    let level_of = |kind: Kind, staleness_ms_max: u32| {
        let level = from_proto::read_level(Some(proto::ReadLevel { kind: kind.into(), staleness_ms_max }))?;
        validate::read_level(level, &row())
    };
    assert_eq!(level_of(Kind::Default, 0), Ok(ReadLevel::Linearizable));
    assert_eq!(level_of(Kind::Local, 0), Ok(ReadLevel::Local));
    assert_eq!(level_of(Kind::Session, 0), Ok(ReadLevel::Session));
    assert_eq!(level_of(Kind::Bounded, 5), Ok(ReadLevel::Bounded(Duration::from_millis(5))));
    assert_eq!(field(&level_of(Kind::Bounded, 0).unwrap_err()), "level.staleness_ms_max");
    for kind in [Kind::One, Kind::Quorum, Kind::All] {
        let refused = level_of(kind, 0).unwrap_err();
        let Refused::LevelNotOffered { offered, .. } = refused else { panic!("{refused}") };
        assert_eq!(offered, "linearizable, session, bounded or local");
    }
    let unknown = proto::ReadLevel { kind: 99, staleness_ms_max: 0 };
    assert_eq!(field(&from_proto::read_level(Some(unknown)).unwrap_err()), "level.kind");
}

fn receipt() -> Receipt {
    Receipt {
        mode: kvorum_api::Mode::Cp,
        level: None,
        shard: ShardId(1),
        incarnation: 5,
        epoch: 1,
        node: NodeId(2),
        version: None,
        position: LogPosition { term: 3, index: 4 },
        staleness: None,
        durable_replicas: 2,
        at_risk: None,
        stamp: Stamp(9),
        ack: None,
        seen: VersionVector::new(),
    }
}

fn wire_receipt(receipt: Receipt) -> WireReceipt {
    WireReceipt { keyspace: KeyspaceId(6), receipt }
}

#[test]
fn write_receipt_has_ack_and_read_receipt_has_level() {
    let written = to_proto::receipt(&wire_receipt(receipt()));
    assert_eq!((written.ack.as_str(), written.level.as_str(), written.durable_replicas), ("majority", "", 2));
    let staleness = Some(Duration::from_micros(1_001));
    let read = Receipt { level: Some(ReadLevel::Local), durable_replicas: 0, staleness, ..receipt() };
    let read = to_proto::receipt(&wire_receipt(read));
    assert_eq!((read.ack.as_str(), read.level.as_str()), ("", "local"));
    assert_eq!(read.staleness_ms, Some(2), "a staleness is rounded up");
}

#[test]
fn receipt_carries_session_token() {
    let token = SessionToken::decode(&to_proto::receipt(&wire_receipt(receipt())).session_token).unwrap();
    assert_eq!((token.keyspace, token.stamp), (KeyspaceId(6), Stamp(9)));
    let seen = token.shards[&ShardId(1)];
    assert_eq!((seen.incarnation, seen.position), (5, LogPosition { term: 3, index: 4 }));
}

fn outcome(outcome: Outcome) -> Result<frame::Outcome, WriteError> {
    response::written(WriteResult { outcome, receipt: receipt() }, KeyspaceId(6))
}

#[test]
fn expired_id_has_unknown_effect_and_out_of_range_key_has_none() {
    let expired = outcome(Outcome::RequestIdExpired { why: RequestExpiry::TooOld }).unwrap_err();
    assert_eq!(expired.effect(), kvorum_api::Effect::Unknown);
    let out_of_range = outcome(Outcome::OutOfRange { epoch: 3 }).unwrap_err();
    assert!(matches!(out_of_range, WriteError::StaleEpoch { epoch: 3, .. }));
    assert_eq!(out_of_range.effect(), kvorum_api::Effect::None);
}

#[test]
fn forgotten_previous_value_is_flagged() {
    let result = OperationResult {
        status: OperationStatus::Applied,
        previous: Previous::VersionOnly(Version::default()),
        number: None,
        version: None,
    };
    let written = outcome(Outcome::Written { applied: true, repeated: true, results: vec![result] }).unwrap();
    let frame::Outcome::Written { repeated, results, .. } = written else { panic!("a write") };
    let result = to_proto::result(Bytes::from_static(b"k"), results[0].clone());
    assert!(repeated && result.previous_forgotten);
    assert_eq!(result.previous.as_ref().unwrap().key, "k");
}

proptest! {
    #[test]
    fn versions_round_trip(stamp in any::<u64>(), node in any::<u64>(), start in any::<u64>()) {
        let wire = proto::Version { stamp, node, start };
        prop_assert_eq!(to_proto::version(from_proto::version(&wire)), wire);
    }
}
