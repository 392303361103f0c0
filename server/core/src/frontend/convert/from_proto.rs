//! Converts protobuf messages to typed requests. Only structure is checked here; limits are checked later.

use super::malformed;
use crate::frontend::{KeyRange, RequestHeader, ScanRequest};
use bytes::Bytes;
use kvorum_api::{
    Actor, KeyspaceId, NodeId, ReadLevel, Refused, SessionToken, ShardId, Stamp, StartCount, Version, WriteAck,
    frame::{Condition, Entry, Operation},
    limits,
    proto::{self, condition, operation, read_level::Kind},
};
use kvorum_storage::RequestId;
use std::{sync::Arc, time::Duration};

/// Converts the header of a write, and returns it with its acknowledgement level.
///
/// # Errors
/// It is missing, or its level or session token is invalid.
pub fn write_header(header: Option<proto::RequestHeader>) -> Result<(RequestHeader, Option<WriteAck>), Refused> {
    let header = header.ok_or_else(|| malformed("header", "is missing: it names the keyspace"))?;
    let ack = write_ack(&header.write_ack)?;
    let header = RequestHeader {
        keyspace: header.keyspace,
        stamp: Stamp(header.stamp),
        trace: header.traceparent,
        session: session(&header.session_token)?,
        epoch: header.epoch,
        is_inspection: header.is_inspection,
        ..RequestHeader::default()
    };
    Ok((header, ack))
}

/// Converts the header of a read.
///
/// # Errors
/// As [`write_header`], or it has an acknowledgement level.
pub fn read_header(header: Option<proto::RequestHeader>) -> Result<RequestHeader, Refused> {
    match write_header(header)? {
        (header, None) => Ok(header),
        (_, Some(ack)) => {
            Err(malformed("header.write_ack", format!("is {ack}, and this is a read: leave it out, and name a level")))
        }
    }
}

/// Decodes a session token; an empty one is none.
///
/// # Errors
/// It is damaged.
pub fn session(token: &Bytes) -> Result<Option<Arc<SessionToken>>, Refused> {
    if token.is_empty() {
        return Ok(None);
    }
    let token = SessionToken::decode(token).map_err(|error| malformed("session_token", error.0))?;
    Ok(Some(Arc::new(token)))
}

/// Converts a scan.
///
/// # Errors
/// Its header or level is invalid.
pub fn scan(request: proto::ScanRequest) -> Result<ScanRequest, Refused> {
    Ok(ScanRequest {
        header: read_header(request.header)?,
        range: KeyRange { start: request.start, end: request.end },
        after: request.after,
        limit: request.limit,
        level: read_level(request.level)?,
        keys_only: request.keys_only,
        reverse: request.reverse,
        full_scan: request.full_scan,
        shard: if request.shard == 0 { None } else { Some(ShardId(request.shard)) },
        skips_leased: false,
        per_shard: request.per_shard,
        after_keyspace: Some(KeyspaceId(request.after_keyspace)),
    })
}

/// Converts a request id.
///
/// # Errors
/// The client id has the wrong length.
pub fn request_id(id: &proto::RequestId) -> Result<RequestId, Refused> {
    let client: [u8; limits::REQUEST_CLIENT_BYTES] = id.client.as_ref().try_into().map_err(|_| {
        let problem = format!("has {} bytes: write exactly {}", id.client.len(), limits::REQUEST_CLIENT_BYTES);
        malformed("request_id.client", problem)
    })?;
    Ok(RequestId {
        client: u128::from_be_bytes(client),
        sequence: id.sequence,
        first_sent: Stamp(id.first_sent),
        lowest_unanswered: id.lowest_unanswered,
    })
}

/// Converts an operation.
///
/// # Errors
/// The operation or its condition has no kind.
pub fn operation(operation: proto::Operation) -> Result<Operation, Refused> {
    match operation.kind {
        None => Err(malformed(
            "operations",
            "has an operation without a kind: use put, delete, increment, touch, add or remove",
        )),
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
        Some(operation::Kind::Touch(touch)) => Ok(Operation::Touch {
            key: touch.key,
            ttl_ms: touch.ttl_ms,
            if_version: touch.if_version.as_ref().map(version),
        }),
        Some(operation::Kind::Edit(proto::Edit { key, changes, ttl_ms })) => {
            Ok(Operation::Edit { key, changes, ttl_ms })
        }
        Some(operation::Kind::Add(add)) => Ok(Operation::Add { key: add.key, element: add.element }),
        Some(operation::Kind::Remove(remove)) => Ok(Operation::Remove { key: remove.key, element: remove.element }),
    }
}

pub(crate) fn condition(condition: Option<proto::Condition>) -> Result<Condition, Refused> {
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

#[must_use]
pub fn entry(proto::Entry { value, values, version: sent, expires_ms, .. }: proto::Entry) -> Entry {
    Entry { value, values, version: version(&sent.unwrap_or_default()), expires_ms }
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
