//! The step of a transaction that writes a collection, and its validation.

use crate::frontend::{
    convert::{malformed, validate},
    operation_bytes,
};
use bytes::Bytes;
use kvorum_api::{
    Refused,
    collection::{Descriptor, PageEdits},
    frame::{Condition, Operation},
};
use kvorum_collections::Stored;
use kvorum_consensus::{
    metadata::KeyspaceRow,
    txn::{Action, CollectionPut},
};
use kvorum_storage::splice::{CollectionSplice, SpliceBase};
use std::sync::Arc;

/// A put of a collection's row, with the edits of its pages.
#[derive(Clone, Debug)]
pub struct CollectionWrite {
    /// A put. Edits of a stored generation need a condition on the version.
    pub operation: Operation,
    pub descriptor: Arc<Descriptor>,
    pub edits: Arc<PageEdits>,
    /// The size of the longest field, value or member that it adds.
    pub element_bytes: usize,
    /// Whether it frees room, so that a full quota does not refuse it.
    pub is_shrinking: bool,
    /// The version that its condition names. With it, the write may be logged as a splice.
    pub base: Option<SpliceBase>,
}

impl CollectionWrite {
    #[must_use]
    pub fn new(key: Bytes, stored: Stored, ttl_ms: Option<u64>, condition: Condition) -> Self {
        let Stored { value, descriptor, edits } = stored;
        CollectionWrite {
            operation: Operation::Put { key, value, ttl_ms, condition, return_previous: false },
            descriptor: Arc::new(descriptor),
            edits: Arc::new(edits),
            element_bytes: 0,
            is_shrinking: false,
            base: None,
        }
    }

    /// Its size in a log entry, if it is logged whole.
    pub(super) fn bytes(&self) -> usize {
        operation_bytes(&self.operation) + self.descriptor.encoded_bytes() + self.edits.bytes()
    }

    /// The keyspace's limit on values applies to each element, not to the row that holds several.
    pub(super) fn validate(self, keyspace: &KeyspaceRow) -> Result<Action, Refused> {
        let CollectionWrite { mut operation, descriptor, edits, element_bytes, base, .. } = self;
        if element_bytes > keyspace.limits.value_bytes_max {
            return Err(Refused::OverLimit {
                field: "element",
                actual: element_bytes as u64,
                limit: "value_bytes_max",
                max: keyspace.limits.value_bytes_max as u64,
                fix: "split the element, or raise keyspaces.value_bytes_max",
            });
        }
        let mut row = Bytes::new();
        if let Operation::Put { value, .. } = &mut operation {
            row = std::mem::take(value);
        }
        match validate::unplaced(operation, keyspace)? {
            kvorum_storage::Operation::Put { key, ttl_ms, condition, .. } => {
                let put = CollectionPut { key, value: row, descriptor, edits, ttl_ms, condition };
                match base.and_then(|base| CollectionSplice::of(&put, &base)) {
                    Some(splice) => Ok(Action::SpliceCollection(splice)),
                    None => Ok(Action::PutCollection(put)),
                }
            }
            _ => Err(malformed("operations", "has a write of a collection that is no put")),
        }
    }
}
