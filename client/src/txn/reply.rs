//! The outcome of a transaction, and its conversion from protobuf.

use super::NotCommitted;
use crate::{
    Entry, ReadScope, RequestId,
    kv::reply::{entry_from, status_from, version_from},
};
use kvorum_api::{Version, proto};

/// The response to a transaction that committed.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Committed {
    /// The transaction's id, as [`crate::watch::Change::transaction`] shows it.
    pub id: String,
    /// The version of everything that it wrote.
    pub version: Option<Version>,
    /// One result per operation, in order.
    pub results: Vec<TxnResult>,
    /// The request id had been used before, and this is the original outcome.
    pub repeated: bool,
    /// `None` for a read-only transaction, and for one sent without an id.
    pub request_id: Option<RequestId>,
    /// The snapshot that it read, after [`super::Transaction::at`].
    pub scope: Option<ReadScope>,
}

/// What one operation of a transaction returned.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TxnResult {
    /// Gets and updates: the entry. Other writes: the previous entry, on request.
    pub entry: Option<Entry>,
    /// `entry` has only its version: the request was a duplicate and the value was too large to keep, or the value is
    /// a summary that the client did not [ask for](crate::Client::with_collections).
    pub value_forgotten: bool,
    /// Increments, and updates that leave a 64-bit integer: the new value.
    pub number: Option<i64>,
    /// Scans: the entries, in key order.
    pub entries: Vec<Entry>,
    pub(super) range_check: Option<proto::TxnRangeCheck>,
}

pub(super) fn outcome_from(
    reply: proto::TransactReply,
    request_id: Option<RequestId>,
    scope: Option<ReadScope>,
) -> Result<Committed, Box<NotCommitted>> {
    let repeated = reply.repeated_request;
    if !reply.committed {
        let failure = reply.failure.unwrap_or_default();
        return Err(Box::new(NotCommitted {
            operation: failure.operation as usize,
            status: status_from(failure.status()),
            current: failure.current.map(entry_from),
            value_forgotten: failure.value_forgotten,
            repeated,
            request_id,
        }));
    }
    let result_from = |result: proto::TxnResult| TxnResult {
        entry: result.entry.map(entry_from),
        value_forgotten: result.value_forgotten,
        number: result.number,
        entries: result.entries.into_iter().map(entry_from).collect(),
        range_check: result.range_check,
    };
    Ok(Committed {
        id: reply.transaction,
        version: reply.version.map(|version| version_from(Some(version))),
        results: reply.results.into_iter().map(result_from).collect(),
        repeated,
        request_id,
        scope,
    })
}
