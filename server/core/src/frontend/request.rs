//! The typed requests into which every protocol adapter converts what it has parsed.

use super::Locality;
use crate::observability::metrics::Op;
use bytes::Bytes;
use kvorum_api::{
    KeyspaceId, ReadLevel, SessionToken, ShardId, Stamp, WriteAck,
    frame::{Condition, Operation},
    prefix_end,
};
use kvorum_storage::RequestId;
use std::{sync::Arc, time::Duration};

/// What the requests to one keyspace have in common.
#[derive(Clone, Debug, Default)]
pub struct RequestHeader {
    pub keyspace: String,
    /// The highest stamp that the caller has seen.
    pub stamp: Stamp,
    /// W3C trace context; empty if none.
    pub trace: String,
    pub session: Option<Arc<SessionToken>>,
    /// The shard's epoch as a caller that routes by itself knows it. With 0 the request is forwarded, not redirected.
    pub epoch: u64,
    /// How long the caller waits; `None` selects the configured default. The configured maximum applies in any case.
    pub timeout: Option<Duration>,
    pub locality: Locality,
    /// Whether a get does not count as a use of its key when a bounded keyspace chooses what to evict.
    pub is_inspection: bool,
}

impl RequestHeader {
    pub fn of(keyspace: impl Into<String>) -> Self {
        RequestHeader { keyspace: keyspace.into(), ..RequestHeader::default() }
    }

    /// Raises the stamp to that of the session, so that a write gets a higher version than anything that the session
    /// has seen. Reads skip this step, so that a token issued while clocks were wrong does not make them fail the clock
    /// check.
    pub(super) fn include_session_stamp(&mut self) {
        if let Some(token) = &self.session {
            self.stamp = self.stamp.max(token.stamp);
        }
    }

    /// The header's size in bytes, for admission.
    pub fn bytes(&self) -> usize {
        self.keyspace.len() + self.trace.len() + self.session.as_ref().map_or(0, |token| token.encode().len())
    }
}

/// The keys from `start` up to, but not including, `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    pub start: Bytes,
    /// Empty if there is no upper bound.
    pub end: Bytes,
}

impl KeyRange {
    pub fn of_prefix(prefix: Bytes) -> Self {
        KeyRange { end: prefix_end(&prefix).map(Bytes::from).unwrap_or_default(), start: prefix }
    }

    pub fn upper_bound(&self) -> Option<Bytes> {
        if self.end.is_empty() { None } else { Some(self.end.clone()) }
    }
}

#[derive(Clone, Debug)]
pub struct GetRequest {
    pub header: RequestHeader,
    pub key: Bytes,
    /// `None` selects the keyspace's default.
    pub level: Option<ReadLevel>,
}

#[derive(Clone, Debug)]
pub struct MultiGetRequest<'a> {
    /// The header. A session token of another keyspace is ignored, not refused.
    pub header: RequestHeader,
    pub keys: &'a [Bytes],
    pub level: Option<ReadLevel>,
}

/// Operations on one shard that are applied together.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    pub header: RequestHeader,
    pub operations: Vec<Operation>,
    /// Makes retries idempotent (CP).
    pub id: Option<RequestId>,
    /// How many replicas must acknowledge the write (AP); `None` selects the keyspace's default.
    pub ack: Option<WriteAck>,
    /// The write's label in metrics and traces.
    pub op: Op,
}

impl WriteRequest {
    pub fn new(header: RequestHeader, operations: Vec<Operation>) -> Self {
        let op = match &operations[..] {
            [only] => op_of(only),
            _ => Op::Batch,
        };
        WriteRequest { header, operations, id: None, ack: None, op }
    }

    /// The size of the operations in bytes, for admission and for the default timeout.
    pub fn bytes(&self) -> usize {
        self.operations.iter().map(operation_bytes).sum::<usize>()
            + kvorum_api::limits::large_txn_overhead_bytes(self.operations.len())
    }
}

#[derive(Clone, Debug, Default)]
pub struct ScanRequest {
    pub header: RequestHeader,
    pub range: KeyRange,
    /// The last key of an earlier scan that this one continues; empty if none.
    pub after: Bytes,
    /// 0 for all rows.
    pub limit: u64,
    pub level: Option<ReadLevel>,
    pub keys_only: bool,
    pub reverse: bool,
    /// Allows bounds on a hash-sharded keyspace, where they do not narrow the scan.
    pub full_scan: bool,
    /// `None` for all shards within the bounds.
    pub shard: Option<ShardId>,
    /// Whether keys that are attached to a lease are left out.
    pub skips_leased: bool,
    /// Whether a linearizable scan may read each shard at its own moment.
    pub per_shard: bool,
    /// The keyspace in whose order the caller has got `after`; id 0 if it does not say. `None` if the adapter ties its
    /// cursors to the keyspace itself.
    pub after_keyspace: Option<KeyspaceId>,
}

/// The label of a write of one operation.
pub(super) fn op_of(operation: &Operation) -> Op {
    match operation {
        Operation::Put { .. } => Op::Put,
        Operation::Delete { .. } => Op::Delete,
        Operation::Increment { .. } => Op::Increment,
        Operation::Touch { .. } => Op::Touch,
        Operation::Add { .. } | Operation::Remove { .. } | Operation::Edit { .. } => Op::Batch,
    }
}

/// The bytes of an operation's key, value and condition.
pub fn operation_bytes(operation: &Operation) -> usize {
    let condition_bytes = |condition: &Condition| match condition {
        Condition::Value(bytes) | Condition::Seen(bytes) => bytes.len(),
        Condition::None | Condition::Absent | Condition::Present | Condition::Version(_) => 0,
    };
    match operation {
        Operation::Put { key, value, condition, .. } => key.len() + value.len() + condition_bytes(condition),
        Operation::Delete { key, condition, .. } => key.len() + condition_bytes(condition),
        Operation::Increment { key, .. } | Operation::Touch { key, .. } => key.len(),
        Operation::Edit { key, changes, .. } => key.len() + changes.len(),
        Operation::Add { key, element } | Operation::Remove { key, element } => key.len() + element.len(),
    }
}
