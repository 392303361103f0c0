//! Checks the order of staged rows: ascending keys within a column family, one column family after another.
//!
//! Both engines use it, so they refuse the same sequences and the simulator catches ordering bugs.

use super::ColumnFamily;
use crate::error::StorageError;
use bytes::BytesMut;

#[derive(Debug, Default)]
pub(super) struct RowOrder {
    started: Vec<ColumnFamily>,
    last_key: BytesMut,
}

/// The position of an accepted row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowPosition {
    /// The first row of its column family; the previous one is complete.
    FirstOfColumn,
    /// A later row of the same column family.
    Following,
}

impl RowOrder {
    /// Accepts the next row, or fails if it is out of order.
    pub(super) fn check_next(&mut self, column: ColumnFamily, key: &[u8]) -> Result<RowPosition, StorageError> {
        let is_current = self.started.last() == Some(&column);
        if !is_current && self.started.contains(&column) {
            return Err(StorageError::Engine(format!("stage: column {} is already complete", column.name())));
        }
        if is_current && key <= self.last_key.as_ref() {
            // The text can reach a node's status, which shows no keys.
            return Err(StorageError::Engine(format!("stage: a key of column {} is out of order", column.name())));
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        if is_current {
            return Ok(RowPosition::Following);
        }
        self.started.push(column);
        Ok(RowPosition::FirstOfColumn)
    }
}
