//! Converts transaction requests from protobuf, with validation, and their replies back.

use super::{from_proto, malformed, response, to_proto, validate};
use bytes::Bytes;
use kvorum_api::{
    PlacementRange, Refused, frame,
    limits::{KEY_BYTES_MAX, TXN_BYTES_MAX, TXN_OPERATIONS_MAX},
    proto::{self, operation, operation_result::Status, reserved_keys, txn_operation::Kind},
};
use kvorum_consensus::{
    metadata::KeyspaceRow,
    txn::{Action, ActionResult, Cause, LeaseId, LeaseInfo, RangeCheck, Reply},
};
use kvorum_storage::command::Previous;

/// An operation whose structure is checked, so that it can be authorized before its keyspace is looked up.
pub enum Requested {
    Write(frame::Operation, Option<LeaseId>),
    Get(Bytes),
    Check(Bytes, frame::Condition),
    Scan(proto::KeyRange, u32),
    CheckRange(proto::KeyRange, Bytes),
}

/// Refuses too many operations.
///
/// # Errors
/// There are more than a transaction takes.
pub fn check_count(count: usize) -> Result<(), Refused> {
    if count <= TXN_OPERATIONS_MAX {
        return Ok(());
    }
    let actual = count as u64;
    let max = TXN_OPERATIONS_MAX as u64;
    Err(Refused::OverLimit {
        field: "operations",
        actual,
        limit: "txn_operations_max",
        max,
        fix: "split the transaction",
    })
}

/// Checks the structure of an operation, and returns it with its keyspace.
///
/// # Errors
/// It has no kind, or a part that does not belong to its kind.
pub fn requested(
    proto::TxnOperation { keyspace, kind, lease }: proto::TxnOperation,
) -> Result<(String, Requested), Refused> {
    let lease = (lease != 0).then_some(LeaseId(lease));
    let write = |kind| Ok(Requested::Write(from_proto::operation(proto::Operation { kind: Some(kind) })?, lease));
    let requested = match kind {
        Some(Kind::Put(put)) => write(operation::Kind::Put(put))?,
        _ if lease.is_some() => return Err(malformed("lease", "is set on an operation that is no put: leave it out")),
        Some(Kind::Delete(delete)) => write(operation::Kind::Delete(delete))?,
        Some(Kind::Increment(increment)) => write(operation::Kind::Increment(increment))?,
        Some(Kind::Get(get)) => Requested::Get(get.key),
        Some(Kind::Check(proto::TxnCheck { condition: None, .. })) => {
            return Err(malformed("condition", "is missing from a check: use absent, present, version or value"));
        }
        Some(Kind::Check(check)) => Requested::Check(check.key, from_proto::condition(check.condition)?),
        Some(Kind::Scan(scan)) => Requested::Scan(scan.range.unwrap_or_default(), scan.limit),
        Some(Kind::RangeCheck(check)) => Requested::CheckRange(check.range.unwrap_or_default(), check.fingerprint),
        None => {
            let problem =
                "has an operation without a kind: use put, delete, increment, get, check, scan or range_check";
            return Err(malformed("operations", problem));
        }
    };
    Ok((keyspace, requested))
}

/// Keys to reserve, as the read of them.
///
/// # Errors
/// They have no kind.
pub fn reserved(keys: proto::ReservedKeys) -> Result<(String, Requested), Refused> {
    match keys.kind {
        Some(reserved_keys::Kind::Key(key)) => Ok((keys.keyspace, Requested::Get(key))),
        Some(reserved_keys::Kind::Range(range)) => Ok((keys.keyspace, Requested::Scan(range, 0))),
        None => Err(malformed("keys", "has an element without a kind: use key or range")),
    }
}

/// Validates an operation against its keyspace, and adds its size to `bytes`.
///
/// # Errors
/// A field, or the transaction so far, is over its limit.
pub fn action(requested: Requested, keyspace: &KeyspaceRow, bytes: &mut usize) -> Result<Action, Refused> {
    let limits = &keyspace.limits;
    let key = |key: Bytes| validate::placement(&key, limits, kvorum_api::Sharding::Range);
    let action = match requested {
        Requested::Write(operation, lease) => Action::Write(validate::unplaced(operation, keyspace)?, lease),
        Requested::Get(wanted) => Action::Get(key(wanted)?),
        Requested::Check(wanted, condition) => Action::Check(key(wanted)?, validate::condition(condition, limits)?),
        Requested::Scan(bounds, limit) => Action::Scan(range(bounds)?, limit),
        Requested::CheckRange(bounds, fingerprint) => {
            Action::CheckRange(RangeCheck { range: range(bounds)?, fingerprint })
        }
    };
    *bytes += match &action {
        Action::Write(operation, _) => validate::operation_bytes(operation),
        Action::Check(key, kvorum_storage::Condition::Value(value)) => key.len() + value.len(),
        Action::Get(key) | Action::Check(key, _) | Action::Watch(key, _) | Action::CheckWatch(key, _) => key.len(),
        Action::Scan(..) | Action::CheckRange(_) => 0,
    };
    if *bytes > TXN_BYTES_MAX {
        let actual = *bytes as u64;
        let max = TXN_BYTES_MAX as u64;
        return Err(Refused::OverLimit {
            field: "operations",
            actual,
            limit: "txn_bytes_max",
            max,
            fix: "split the transaction",
        });
    }
    Ok(action)
}

fn range(proto::KeyRange { start, end }: proto::KeyRange) -> Result<PlacementRange, Refused> {
    // The range after a key of the largest size starts one byte later.
    if start.len().max(end.len()) > KEY_BYTES_MAX + 1 {
        return Err(malformed(
            "range",
            format!("has a bound longer than any key: keys have at most {KEY_BYTES_MAX} bytes"),
        ));
    }
    if !end.is_empty() && end < start {
        return Err(malformed("range", "ends before it starts: swap start and end"));
    }
    Ok(PlacementRange { start, end: (!end.is_empty()).then_some(end) })
}

/// The key of an action; empty for a range.
#[must_use]
pub fn key_of(action: &Action) -> Bytes {
    match action {
        Action::Write(operation, _) => operation.key().clone(),
        Action::Get(key) | Action::Check(key, _) | Action::Watch(key, _) | Action::CheckWatch(key, _) => key.clone(),
        Action::Scan(..) | Action::CheckRange(_) => Bytes::new(),
    }
}

/// An entry, and whether its value was forgotten.
fn found(key: &Bytes, found: Previous) -> (Option<proto::Entry>, bool) {
    match found {
        Previous::NotRequested | Previous::Absent => (None, false),
        Previous::Found(entry) => (Some(to_proto::entry(key.clone(), response::entry(entry))), false),
        Previous::VersionOnly(version) => (
            Some(proto::Entry { key: key.clone(), version: Some(to_proto::version(version)), ..Default::default() }),
            true,
        ),
    }
}

fn result((key, result): (&Bytes, ActionResult)) -> proto::TxnResult {
    let (entry, value_forgotten) = found(key, result.found);
    let entries = result.rows.into_iter().map(|(key, entry)| to_proto::entry(key, response::entry(entry))).collect();
    let range_check = result.range_check.map(|RangeCheck { range, fingerprint }| proto::TxnRangeCheck {
        range: Some(proto::KeyRange { start: range.start, end: range.end.unwrap_or_default() }),
        fingerprint,
    });
    proto::TxnResult { entry, value_forgotten, number: result.number, entries, range_check }
}

/// Converts the reply to the actions on `keys`, except for its stamp and session tokens.
#[must_use]
pub fn reply(keys: &[Bytes], reply: Reply) -> proto::TransactReply {
    let (results, failure) = match reply.results {
        Ok(results) => (keys.iter().zip(results).map(result).collect(), None),
        Err(failure) => {
            let (current, value_forgotten) =
                found(keys.get(failure.at as usize).unwrap_or(&Bytes::new()), failure.found);
            let status = match failure.cause {
                Cause::NotANumber => Status::NotANumber,
                Cause::Overflow => Status::Overflow,
                _ => Status::ConditionFailed,
            };
            (
                Vec::new(),
                Some(proto::TxnFailure { operation: failure.at, status: status.into(), current, value_forgotten }),
            )
        }
    };
    proto::TransactReply {
        committed: failure.is_none(),
        results,
        failure,
        transaction: reply.id.to_string(),
        version: reply.version.map(to_proto::version),
        repeated_request: reply.repeated,
        ..Default::default()
    }
}

#[must_use]
pub fn lease(LeaseInfo { id, lease, renewed }: LeaseInfo) -> proto::Lease {
    let owner = lease.owner.as_deref().unwrap_or_default().to_owned();
    proto::Lease { id: id.0, ttl_ms: lease.ttl_ms, owner, renewed: Some(to_proto::version(renewed)) }
}
