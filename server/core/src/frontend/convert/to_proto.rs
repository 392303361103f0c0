//! Converts to protobuf: replies, and requests that go on to another node.

use super::response;
use crate::frontend::{RequestHeader, ScanRequest, WriteReply};
use bytes::Bytes;
use kvorum_api::{
    LogPosition, Mode, ReadLevel, Sharding, Version,
    frame::{Condition, Entry, Operation, OperationResult, OperationStatus, Previous, WireReceipt},
    proto::{self, condition, operation, operation_result::Status, read_level},
};
use kvorum_storage::{RequestId, cp_shard::Row};

#[must_use]
pub fn version(version: Version) -> proto::Version {
    proto::Version { stamp: version.stamp.0, node: version.actor.node.0, start: version.actor.start.0 }
}

fn position(position: LogPosition) -> proto::Position {
    proto::Position { term: position.term, index: position.index }
}

/// Converts a receipt and adds its session token. Reads have no acknowledgement, and AP receipts no position.
#[must_use]
pub fn receipt(wire_receipt: &WireReceipt) -> proto::Receipt {
    let receipt = &wire_receipt.receipt;
    proto::Receipt {
        mode: receipt.mode.to_string(),
        level: receipt.level.map(|level| level.to_string()).unwrap_or_default(),
        ack: match (receipt.level, receipt.ack) {
            _ if receipt.is_across_shards() => "majority".to_owned(),
            (Some(_), _) => String::new(),
            (None, Some(ack)) => ack.to_string(),
            (None, None) => "majority".to_owned(),
        },
        shard: receipt.shard.0,
        epoch: receipt.epoch,
        version: receipt.version.map(version),
        position: if receipt.mode == Mode::Cp { Some(position(receipt.position)) } else { None },
        // Round up, because this is an upper bound.
        staleness_ms: receipt.staleness.map(|staleness| staleness.as_nanos().div_ceil(1_000_000) as u64),
        session_token: wire_receipt.session_token().encode(),
        durable_replicas: receipt.durable_replicas,
        at_risk_ms: receipt.at_risk.map(|at_risk| at_risk.as_millis() as u64),
        stamp: receipt.stamp.0,
        node: receipt.node.0,
        incarnation: receipt.incarnation,
    }
}

#[must_use]
pub fn entry(key: Bytes, entry: Entry) -> proto::Entry {
    let Entry { value, values, expires_ms, .. } = entry;
    proto::Entry { key, value, values, version: Some(version(entry.version)), expires_ms }
}

/// Converts a scanned row, mapping its placement key back to the user's key.
#[must_use]
pub fn row(row: Row, sharding: Sharding) -> proto::Entry {
    entry(sharding.key(&row.key), response::entry(row.entry))
}

#[must_use]
pub fn write_reply(reply: WriteReply) -> proto::WriteReply {
    let keys = reply.operations.iter().map(Operation::key).cloned();
    proto::WriteReply {
        receipt: Some(receipt(&reply.delivered)),
        applied: reply.applied,
        results: keys.zip(reply.results).map(|(key, outcome)| result(key, outcome)).collect(),
        repeated_request: reply.repeated,
    }
}

#[must_use]
pub fn status(status: OperationStatus) -> Status {
    match status {
        OperationStatus::Applied => Status::Applied,
        OperationStatus::ConditionFailed => Status::ConditionFailed,
        OperationStatus::NotANumber => Status::NotANumber,
        OperationStatus::Overflow => Status::Overflow,
        OperationStatus::Skipped => Status::Skipped,
    }
}

/// Converts the result of the operation on `key`.
#[must_use]
pub fn result(key: Bytes, result: OperationResult) -> proto::OperationResult {
    let (previous, previous_forgotten) = match result.previous {
        Previous::None => (None, false),
        Previous::Found(found) => (Some(entry(key, found)), false),
        Previous::Forgotten(seen) => {
            (Some(proto::Entry { key, version: Some(version(seen)), ..proto::Entry::default() }), true)
        }
    };
    proto::OperationResult {
        status: status(result.status).into(),
        previous,
        number: result.number,
        version: result.version.map(version),
        previous_forgotten,
    }
}

#[must_use]
pub fn request_id(id: RequestId) -> proto::RequestId {
    proto::RequestId {
        client: Bytes::copy_from_slice(&id.client.to_be_bytes()),
        sequence: id.sequence,
        first_sent: id.first_sent.0,
        lowest_unanswered: id.lowest_unanswered,
    }
}

#[must_use]
pub fn operation(operation: Operation) -> proto::Operation {
    use operation::Kind;
    let kind = match operation {
        Operation::Put { key, value, ttl_ms, condition: expected, return_previous } => {
            Kind::Put(proto::Put { key, value, ttl_ms, condition: condition(expected), return_previous })
        }
        Operation::Delete { key, condition: expected, return_previous } => {
            Kind::Delete(proto::Delete { key, condition: condition(expected), return_previous })
        }
        Operation::Increment { key, delta, return_previous } => {
            Kind::Increment(proto::Increment { key, delta, return_previous })
        }
        Operation::Touch { key, ttl_ms, if_version } => {
            Kind::Touch(proto::Touch { key, ttl_ms, if_version: if_version.map(version) })
        }
        Operation::Edit { key, changes, ttl_ms } => Kind::Edit(proto::Edit { key, changes, ttl_ms }),
        Operation::Add { key, element } => Kind::Add(proto::Add { key, element }),
        Operation::Remove { key, element } => Kind::Remove(proto::Remove { key, element }),
    };
    proto::Operation { kind: Some(kind) }
}

#[must_use]
pub fn condition(condition: Condition) -> Option<proto::Condition> {
    use condition::Kind;
    let kind = match condition {
        Condition::None => return None,
        Condition::Absent => Kind::Absent(condition::Absent {}),
        Condition::Present => Kind::Present(condition::Present {}),
        Condition::Version(expected) => Kind::Version(version(expected)),
        Condition::Value(expected) => Kind::Value(expected),
        Condition::Seen(context) => Kind::Context(context),
    };
    Some(proto::Condition { kind: Some(kind) })
}

#[must_use]
pub fn read_header(header: &RequestHeader) -> proto::RequestHeader {
    proto::RequestHeader {
        keyspace: header.keyspace.clone(),
        stamp: header.stamp.0,
        traceparent: header.trace.clone(),
        epoch: header.epoch,
        session_token: header.session.as_ref().map(|token| token.encode()).unwrap_or_default(),
        write_ack: String::new(),
        is_inspection: header.is_inspection,
    }
}

#[must_use]
pub fn read_level(level: ReadLevel) -> proto::ReadLevel {
    use read_level::Kind;
    let (kind, staleness_ms_max) = match level {
        ReadLevel::Linearizable => (Kind::Linearizable, 0),
        ReadLevel::Session => (Kind::Session, 0),
        ReadLevel::Bounded(bound) => (Kind::Bounded, u32::try_from(bound.as_millis()).unwrap_or(u32::MAX)),
        ReadLevel::Local => (Kind::Local, 0),
        ReadLevel::One => (Kind::One, 0),
        ReadLevel::Quorum => (Kind::Quorum, 0),
        ReadLevel::All => (Kind::All, 0),
    };
    proto::ReadLevel { kind: kind.into(), staleness_ms_max }
}

/// Converts a scan request, except for its timeout and `skips_leased`, which are sent as metadata.
#[must_use]
pub fn scan(request: &ScanRequest) -> proto::ScanRequest {
    proto::ScanRequest {
        header: Some(read_header(&request.header)),
        start: request.range.start.clone(),
        end: request.range.end.clone(),
        after: request.after.clone(),
        limit: request.limit,
        level: request.level.map(read_level),
        keys_only: request.keys_only,
        reverse: request.reverse,
        full_scan: request.full_scan,
        shard: request.shard.map_or(0, |shard| shard.0),
        at: None,
        per_shard: request.per_shard,
        after_keyspace: request.after_keyspace.map_or(0, |keyspace| keyspace.0),
    }
}
