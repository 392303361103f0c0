//! Converts frame types to protobuf, for unary calls and scans.

use super::response;
use bytes::Bytes;
use kvorum_api::{
    LogPosition, Mode, Sharding, Version,
    frame::{Entry, OperationResult, OperationStatus, Previous, WireReceipt},
    proto,
};
use kvorum_storage::cp_shard::Row;

#[must_use]
pub fn version(version: Version) -> proto::Version {
    proto::Version { stamp: version.stamp.0, node: version.actor.node.0, start: version.actor.start.0 }
}

fn position(position: LogPosition) -> proto::Position {
    proto::Position { term: position.term, index: position.index }
}

/// Converts a receipt and adds its session token. Writes have no level, reads no acknowledgement, and AP receipts no
/// position.
#[must_use]
pub fn receipt(wire_receipt: &WireReceipt) -> proto::Receipt {
    let receipt = &wire_receipt.receipt;
    proto::Receipt {
        mode: receipt.mode.to_string(),
        level: receipt.level.map(|level| level.to_string()).unwrap_or_default(),
        ack: match (receipt.level, receipt.ack) {
            (Some(_), _) => String::new(),
            (None, Some(ack)) => ack.to_string(),
            (None, None) => "majority".to_owned(),
        },
        shard: receipt.shard.0,
        epoch: receipt.epoch,
        version: receipt.version.map(version),
        position: (receipt.mode == Mode::Cp).then(|| position(receipt.position)),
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

/// Converts the result of the operation on `key`.
#[must_use]
pub fn result(key: Bytes, result: OperationResult) -> proto::OperationResult {
    use proto::operation_result::Status;
    let status = match result.status {
        OperationStatus::Applied => Status::Applied,
        OperationStatus::ConditionFailed => Status::ConditionFailed,
        OperationStatus::NotANumber => Status::NotANumber,
        OperationStatus::Overflow => Status::Overflow,
        OperationStatus::Skipped => Status::Skipped,
    };
    let (previous, previous_forgotten) = match result.previous {
        Previous::None => (None, false),
        Previous::Found(found) => (Some(entry(key, found)), false),
        Previous::Forgotten(seen) => {
            (Some(proto::Entry { key, version: Some(version(seen)), ..proto::Entry::default() }), true)
        }
    };
    proto::OperationResult {
        status: status.into(),
        previous,
        number: result.number,
        version: result.version.map(version),
        previous_forgotten,
    }
}
