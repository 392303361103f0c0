//! Converts transactions from and to protobuf.

use super::{Step, TxnOperation};
use crate::frontend::{
    KeyRange,
    convert::{from_proto, malformed, response, to_proto},
};
use bytes::Bytes;
use kvorum_api::{
    Refused,
    proto::{self, operation, operation_result::Status, reserved_keys, txn_operation::Kind},
};
use kvorum_consensus::txn::{ActionResult, Cause, LeaseInfo, RangeCheck, Reply};
use kvorum_storage::command::Previous;
use prost::Message as _;

fn key_range(range: Option<proto::KeyRange>) -> KeyRange {
    let proto::KeyRange { start, end } = range.unwrap_or_default();
    KeyRange { start, end }
}

impl TryFrom<proto::TxnOperation> for TxnOperation {
    type Error = Refused;

    fn try_from(proto::TxnOperation { keyspace, kind, lease }: proto::TxnOperation) -> Result<Self, Refused> {
        let lease = if lease == 0 { None } else { Some(lease) };
        let write =
            |kind| Ok(Step::Write { operation: from_proto::operation(proto::Operation { kind: Some(kind) })?, lease });
        let step = match kind {
            Some(Kind::Put(put)) => write(operation::Kind::Put(put))?,
            _ if lease.is_some() => {
                return Err(malformed("lease", "is set on an operation that is no put: leave it out"));
            }
            Some(Kind::Delete(delete)) => write(operation::Kind::Delete(delete))?,
            Some(Kind::Increment(increment)) => write(operation::Kind::Increment(increment))?,
            Some(Kind::Touch(touch)) => write(operation::Kind::Touch(touch))?,
            Some(Kind::Update(update)) => Step::Update(Box::new(update)),
            Some(Kind::Get(get)) => Step::Get(get.key),
            Some(Kind::Check(proto::TxnCheck { condition: None, .. })) => {
                return Err(malformed("condition", "is missing from a check: use absent, present, version or value"));
            }
            Some(Kind::Check(check)) => {
                Step::Check { key: check.key, condition: from_proto::condition(check.condition)? }
            }
            Some(Kind::Scan(scan)) => Step::Scan { range: key_range(scan.range), limit: scan.limit },
            Some(Kind::RangeCheck(check)) => {
                Step::CheckRange { range: key_range(check.range), fingerprint: check.fingerprint }
            }
            None => {
                let problem = "has an operation without a kind: use put, delete, increment, touch, update, get, check, \
                    scan or range_check";
                return Err(malformed("operations", problem));
            }
        };
        Ok(TxnOperation { keyspace, step })
    }
}

/// Keys to reserve, as the read of them.
impl TryFrom<proto::ReservedKeys> for TxnOperation {
    type Error = Refused;

    fn try_from(keys: proto::ReservedKeys) -> Result<Self, Refused> {
        let step = match keys.kind {
            Some(reserved_keys::Kind::Key(key)) => Step::Get(key),
            Some(reserved_keys::Kind::Range(range)) => Step::Scan { range: key_range(Some(range)), limit: 0 },
            None => return Err(malformed("keys", "has an element without a kind: use key or range")),
        };
        Ok(TxnOperation { keyspace: keys.keyspace, step })
    }
}

/// The bytes of a `TransactRequest` with these operations. HTTP hashes them to a request id, which must be the same
/// in every build so that a retry is recognized across an upgrade.
pub fn encode(operations: &[TxnOperation]) -> Vec<u8> {
    let operations = operations.iter().cloned().map(operation_to_proto).collect();
    proto::TransactRequest { operations, ..Default::default() }.encode_to_vec()
}

fn operation_to_proto(TxnOperation { keyspace, step }: TxnOperation) -> proto::TxnOperation {
    let bounds = |KeyRange { start, end }| Some(proto::KeyRange { start, end });
    let lease = step.lease().unwrap_or(0);
    let kind = match step {
        Step::Write { operation, .. } => match to_proto::operation(operation).kind {
            Some(operation::Kind::Put(put)) => Some(Kind::Put(put)),
            Some(operation::Kind::Delete(delete)) => Some(Kind::Delete(delete)),
            Some(operation::Kind::Increment(increment)) => Some(Kind::Increment(increment)),
            Some(operation::Kind::Touch(touch)) => Some(Kind::Touch(touch)),
            // These exist only in AP keyspaces, which have no transactions.
            Some(operation::Kind::Add(_) | operation::Kind::Remove(_) | operation::Kind::Edit(_)) | None => None,
        },
        Step::Update(update) => Some(Kind::Update(*update)),
        // Only the Redis protocol has them.
        Step::Watch(_) | Step::BreakWatches(_) | Step::CheckWatch { .. } => None,
        // No request has one.
        Step::PutCollection(_) | Step::Note(_) | Step::Head(_) => None,
        Step::Get(key) => Some(Kind::Get(proto::TxnGet { key })),
        Step::Check { key, condition } => {
            Some(Kind::Check(proto::TxnCheck { key, condition: to_proto::condition(condition) }))
        }
        Step::Scan { range, limit } => Some(Kind::Scan(proto::TxnScan { range: bounds(range), limit })),
        Step::CheckRange { range, fingerprint } => {
            Some(Kind::RangeCheck(proto::TxnRangeCheck { range: bounds(range), fingerprint }))
        }
    };
    proto::TxnOperation { keyspace, kind, lease }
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

fn result(key: &Bytes, result: ActionResult) -> proto::TxnResult {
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
        Ok(results) => (keys.iter().zip(results).map(|(key, it)| result(key, it)).collect(), None),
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
