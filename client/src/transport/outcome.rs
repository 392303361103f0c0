//! Converts the reply of a unary call to the outcome that a frame would have carried, so that a node which forwards a
//! request handles one form of reply.

use crate::{
    failure::Failure,
    kv::reply::{meta_from, version_from},
};
use kvorum_api::{
    KeyspaceId, ReadLevel,
    frame::{Entry, OperationResult, OperationStatus, Outcome, Previous, WireReceipt},
    proto::{self, operation_result::Status},
    zone::LOCAL_QUORUM_LEVEL,
};

/// `keyspace` is the one that the request was for, and `node` the one that answered.
pub(crate) fn of_write(reply: proto::WriteReply, keyspace: KeyspaceId, node: &str) -> Result<Outcome, Failure> {
    Ok(Outcome::Written {
        delivered: receipt(reply.receipt, keyspace, node)?,
        applied: reply.applied,
        repeated: reply.repeated_request,
        results: reply.results.into_iter().map(result).collect(),
    })
}

/// As [`of_write`], for a get.
pub(crate) fn of_get(reply: proto::GetReply, keyspace: KeyspaceId, node: &str) -> Result<Outcome, Failure> {
    let is_local_quorum = reply.receipt.as_ref().is_some_and(|receipt| receipt.level == LOCAL_QUORUM_LEVEL);
    let mut delivered = receipt(reply.receipt, keyspace, node).map_err(Failure::without_effect)?;
    if is_local_quorum {
        // `ReadLevel` has no such level. The forwarding node labels its own reply, as it does that of a local shard.
        delivered.receipt.level = Some(ReadLevel::Quorum);
    }
    Ok(Outcome::Found { delivered, entry: reply.entry.map(entry), context: reply.context })
}

fn receipt(receipt: Option<proto::Receipt>, keyspace: KeyspaceId, node: &str) -> Result<WireReceipt, Failure> {
    let meta = meta_from(receipt, node)?;
    // The keyspace that answered differs from the requested one if a conversion has replaced that meanwhile.
    Ok(WireReceipt { keyspace: meta.keyspace.unwrap_or(keyspace), receipt: meta.receipt })
}

fn entry(entry: proto::Entry) -> Entry {
    let proto::Entry { value, values, version, expires_ms, .. } = entry;
    Entry { value, values, version: version_from(version), expires_ms }
}

fn result(result: proto::OperationResult) -> OperationResult {
    let status = match result.status() {
        Status::Applied => OperationStatus::Applied,
        Status::ConditionFailed => OperationStatus::ConditionFailed,
        Status::NotANumber => OperationStatus::NotANumber,
        Status::Overflow => OperationStatus::Overflow,
        Status::Skipped => OperationStatus::Skipped,
    };
    let previous = match result.previous {
        None => Previous::None,
        Some(previous) if result.previous_forgotten => Previous::Forgotten(version_from(previous.version)),
        Some(previous) => Previous::Found(entry(previous)),
    };
    let version = result.version.map(|version| version_from(Some(version)));
    OperationResult { status, previous, number: result.number, version }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{SessionToken, Stamp};

    fn receipt_of(keyspace: KeyspaceId, level: &str) -> proto::Receipt {
        let session_token = SessionToken::new(keyspace).encode();
        proto::Receipt { mode: "ap".to_owned(), level: level.to_owned(), session_token, ..Default::default() }
    }

    #[test]
    fn read_at_local_quorum_keeps_a_level_and_the_keyspace_that_answered() {
        let reply =
            proto::GetReply { receipt: Some(receipt_of(KeyspaceId(2), LOCAL_QUORUM_LEVEL)), ..Default::default() };
        let Ok(Outcome::Found { delivered, .. }) = of_get(reply, KeyspaceId(1), "n1") else { panic!("no entry") };
        assert_eq!((delivered.keyspace, delivered.receipt.level), (KeyspaceId(2), Some(ReadLevel::Quorum)));
    }

    #[test]
    fn forgotten_previous_entry_keeps_only_its_version() {
        let version = Some(proto::Version { stamp: 7, ..Default::default() });
        let previous = Some(proto::Entry { version, ..Default::default() });
        let converted = result(proto::OperationResult { previous, previous_forgotten: true, ..Default::default() });
        assert!(matches!(converted.previous, Previous::Forgotten(version) if version.stamp == Stamp(7)));
    }
}
