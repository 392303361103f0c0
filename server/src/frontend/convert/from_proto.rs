//! Converts protobuf requests into frame types. Only structure is checked here; limits are checked later.

use super::malformed;
use kvorum_api::{
    Actor, NodeId, ReadLevel, Refused, Stamp, StartCount, Version, WriteAck,
    frame::{Condition, Operation, RequestIdSuffix},
    limits,
    proto::{self, condition, operation, read_level::Kind},
};
use std::time::Duration;

/// A complete request id: the per-frame fields plus the per-call suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FullRequestId {
    /// The client's id.
    pub client: u128,
    /// The client no longer waits for sequence numbers below this.
    pub ack_watermark: u64,
    /// The per-call part.
    pub parts: RequestIdSuffix,
}

/// Converts a request id.
///
/// # Errors
/// The client id has the wrong length.
pub fn request_id(id: &proto::RequestId) -> Result<FullRequestId, Refused> {
    let client: [u8; limits::REQUEST_CLIENT_BYTES] = id.client.as_ref().try_into().map_err(|_| {
        let problem = format!("has {} bytes: write exactly {}", id.client.len(), limits::REQUEST_CLIENT_BYTES);
        malformed("request_id.client", problem)
    })?;
    Ok(FullRequestId {
        client: u128::from_be_bytes(client),
        ack_watermark: id.lowest_unanswered,
        parts: RequestIdSuffix { sequence: id.sequence, first_sent: Stamp(id.first_sent) },
    })
}

/// Converts an operation.
///
/// # Errors
/// The operation or its condition has no kind.
pub fn operation(operation: proto::Operation) -> Result<Operation, Refused> {
    match operation.kind {
        None => {
            Err(malformed("operations", "has an operation without a kind: use put, delete, increment, add or remove"))
        }
        Some(operation::Kind::Put(put)) => Ok(Operation::Put {
            key: put.key,
            value: put.value,
            ttl_ms: put.ttl_ms,
            condition: condition(put.condition)?,
            return_previous: put.return_previous,
        }),
        Some(operation::Kind::Delete(delete)) => Ok(Operation::Delete {
            key: delete.key,
            condition: condition(delete.condition)?,
            return_previous: delete.return_previous,
        }),
        Some(operation::Kind::Increment(increment)) => Ok(Operation::Increment {
            key: increment.key,
            delta: increment.delta,
            return_previous: increment.return_previous,
        }),
        Some(operation::Kind::Add(add)) => Ok(Operation::Add { key: add.key, element: add.element }),
        Some(operation::Kind::Remove(remove)) => Ok(Operation::Remove { key: remove.key, element: remove.element }),
    }
}

pub(super) fn condition(condition: Option<proto::Condition>) -> Result<Condition, Refused> {
    let Some(condition) = condition else { return Ok(Condition::None) };
    match condition.kind {
        None => {
            let problem = "has no kind: leave it out, or use absent, present, version, value or context";
            Err(malformed("condition", problem))
        }
        Some(condition::Kind::Absent(_)) => Ok(Condition::Absent),
        Some(condition::Kind::Present(_)) => Ok(Condition::Present),
        Some(condition::Kind::Version(wanted)) => Ok(Condition::Version(version(&wanted))),
        Some(condition::Kind::Value(wanted)) => Ok(Condition::Value(wanted)),
        Some(condition::Kind::Context(seen)) => Ok(Condition::Seen(seen)),
    }
}

#[must_use]
pub fn version(version: &proto::Version) -> Version {
    let actor = Actor { node: NodeId(version.node), start: StartCount(version.start) };
    Version { stamp: Stamp(version.stamp), actor }
}

/// Parses an acknowledgement level; `None` means the keyspace's default.
///
/// # Errors
/// The level is unknown.
pub fn write_ack(word: &str) -> Result<Option<WriteAck>, Refused> {
    match word {
        "" => Ok(None),
        word => WriteAck::parse(word).map(Some).ok_or_else(|| {
            let shown: String = word.chars().take(32).collect();
            let problem = format!("is {shown:?}, which is unknown: use one, local_quorum, quorum or all");
            malformed("header.write_ack", problem)
        }),
    }
}

/// Converts a read level; `None` means the keyspace's default.
///
/// # Errors
/// The level is unknown.
pub fn read_level(level: Option<proto::ReadLevel>) -> Result<Option<ReadLevel>, Refused> {
    let level = level.unwrap_or_default();
    let kind = Kind::try_from(level.kind)
        .map_err(|_| malformed("level.kind", format!("is {}, which this build does not know", level.kind)))?;
    Ok(Some(match kind {
        Kind::Default => return Ok(None),
        Kind::Linearizable => ReadLevel::Linearizable,
        Kind::Session => ReadLevel::Session,
        Kind::Bounded => ReadLevel::Bounded(Duration::from_millis(level.staleness_ms_max.into())),
        Kind::Local => ReadLevel::Local,
        Kind::One => ReadLevel::One,
        Kind::Quorum => ReadLevel::Quorum,
        Kind::All => ReadLevel::All,
    }))
}
