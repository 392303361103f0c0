//! Converts shard results into response frame types.

use super::causal_context;
use bytes::Bytes;
use kvorum_api::{
    MergeRule, Receipt, Refused, ShardId, WriteError,
    frame::{self, WireReceipt},
};
use kvorum_consensus::{WriteResult, metadata::KeyspaceRow, replicator::ReadResult};
use kvorum_storage::{
    Entry, OperationResult, Outcome,
    command::{OperationStatus, Previous, RequestExpiry},
};

/// Converts the result of a read of the placement key `key`.
#[must_use]
pub fn found(found: ReadResult, key: &[u8], keyspace: &KeyspaceRow) -> frame::Outcome {
    let ReadResult { entry: stored, receipt } = found;
    let context = match keyspace.merge {
        MergeRule::Siblings => {
            let state = stored.as_ref().and_then(Entry::crdt).unwrap_or_default();
            causal_context::encode(keyspace.id, key, state.context())
        }
        MergeRule::Lww | MergeRule::Counter | MergeRule::Set | MergeRule::Typed => Bytes::new(),
    };
    let entry = live_entry(stored);
    frame::Outcome::Found { delivered: WireReceipt { keyspace: keyspace.id, receipt }, entry, context }
}

/// Converts the result of a write.
///
/// # Errors
/// The write was not attempted: its request id has expired, or a key is outside the shard. Or it increments a
/// collection, for which an operation's result has no status.
pub fn written(written: WriteResult, keyspace: kvorum_api::KeyspaceId) -> Result<frame::Outcome, WriteError> {
    let WriteResult { outcome, receipt } = written;
    match outcome {
        Outcome::Written { applied, repeated, results } => {
            if !applied {
                check_types(&results)?;
            }
            Ok(frame::Outcome::Written {
                results: results.into_iter().map(result).collect(),
                applied,
                repeated,
                delivered: WireReceipt { keyspace, receipt },
            })
        }
        other => Err(not_attempted_error(other, receipt.shard)),
    }
}

#[cold]
fn check_types(results: &[OperationResult]) -> Result<(), Refused> {
    let Some(index) = results.iter().position(|result| result.status == OperationStatus::WrongType) else {
        return Ok(());
    };
    let key = if results.len() == 1 { "the key".to_owned() } else { format!("the key of operation {}", index + 1) };
    let descriptor = match &results[index].previous {
        Previous::Found(entry) => entry.collection.as_ref(),
        _ => None,
    };
    let kind = descriptor.map_or("collection", |descriptor| descriptor.kind.name());
    let problem = format!("{key} holds a {kind}, not a number: delete it first, or use Redis commands");
    Err(Refused::WrongType { problem })
}

fn not_attempted_error(outcome: Outcome, shard: ShardId) -> WriteError {
    match outcome {
        Outcome::RequestIdExpired { why } => WriteError::RequestIdExpired { why: expiry_reason(why).to_owned() },
        Outcome::OutOfRange { epoch } => {
            WriteError::StaleEpoch { shard, epoch, why: "a key lies outside the shard's range".to_owned() }
        }
        Outcome::OutOfMemory => Refused::OutOfMemory { shard }.into(),
        Outcome::Fenced(fence) => fence.write_error(shard).expect("an open fence refuses nothing"),
        Outcome::Written { .. }
        | Outcome::Maintained { .. }
        | Outcome::Configured
        | Outcome::ConfigureRefused { .. }
        | Outcome::Locked(_)
        | Outcome::Txn(_) => {
            unreachable!("apply returns a write outcome for a client write")
        }
    }
}

fn expiry_reason(why: RequestExpiry) -> &'static str {
    match why {
        RequestExpiry::TooOld => "it was first sent too long ago for its outcome to be remembered",
        RequestExpiry::BelowWatermark => {
            "its sequence number is below the range that the shard retains for this client"
        }
    }
}

/// Converts what a get found; `None` also for a tombstone.
#[must_use]
#[inline]
pub fn live_entry(stored: Option<Entry>) -> Option<frame::Entry> {
    stored.filter(|stored| !stored.is_deleted()).map(entry)
}

/// Converts a stored entry. The caller filters out tombstones, which have no value.
#[must_use]
pub fn entry(entry: Entry) -> frame::Entry {
    let entry = entry.into_shown();
    let version = entry.version;
    let expires_ms = entry.own_expires_ms();
    let Some(state) = entry.crdt() else {
        let value = entry.value.unwrap_or_default();
        let values = match entry.collection {
            // A keys-only scan has emptied the value. The descriptor is then left out, because a client would mistake
            // it for an element of a set.
            Some(descriptor) if !value.is_empty() => vec![descriptor.encode()],
            _ => Vec::new(),
        };
        return frame::Entry { value, values, version, expires_ms };
    };
    let mut values = state.visible_values(entry.rule);
    let value = match entry.rule {
        MergeRule::Counter => values.pop(),
        MergeRule::Siblings if values.len() == 1 => values.first().cloned(),
        MergeRule::Siblings | MergeRule::Set | MergeRule::Lww | MergeRule::Typed => None,
    };
    frame::Entry { value: value.unwrap_or_default(), values, version, expires_ms }
}

fn result(result: OperationResult) -> frame::OperationResult {
    frame::OperationResult {
        status: match result.status {
            OperationStatus::Applied => frame::OperationStatus::Applied,
            OperationStatus::ConditionFailed => frame::OperationStatus::ConditionFailed,
            OperationStatus::NotANumber | OperationStatus::WrongType => frame::OperationStatus::NotANumber,
            OperationStatus::Overflow => frame::OperationStatus::Overflow,
            OperationStatus::Skipped => frame::OperationStatus::Skipped,
        },
        previous: match result.previous {
            Previous::NotRequested | Previous::Absent => frame::Previous::None,
            Previous::Found(found) => frame::Previous::Found(entry(found)),
            Previous::VersionOnly(version) => frame::Previous::Forgotten(version),
        },
        number: result.number,
        version: result.version,
    }
}

/// Attaches the keyspace id to a receipt.
#[must_use]
pub fn wire_receipt(receipt: &Receipt, keyspace: kvorum_api::KeyspaceId) -> WireReceipt {
    WireReceipt { keyspace, receipt: receipt.clone() }
}
