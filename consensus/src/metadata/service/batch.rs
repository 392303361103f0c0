//! Turns the edits of a plan into one conditional batch for the metadata shard.

use crate::metadata::model::{Row, RowEdit};
use kvorum_api::{AdminError, Version, limits::VALUE_BYTES_CEILING};
use kvorum_storage::{Condition, Operation};

/// A batch is one journal record. The smallest segment that a node accepts holds this much, and a record that fits no
/// segment would poison the leader.
const CHANGE_BYTES_MAX: usize = 2 * VALUE_BYTES_CEILING;

/// An upper bound on what the log adds to an operation's key and value.
const OPERATION_OVERHEAD_BYTES: usize = 32;

/// The operations that apply `edits` if the counters still have version `before`.
pub(super) fn operations(edits: Vec<RowEdit>, before: Option<Version>) -> Result<Vec<Operation>, AdminError> {
    let condition = before.map_or(Condition::Absent, Condition::Version);
    let operations: Vec<Operation> = edits.into_iter().map(|edit| operation(edit, &condition)).collect();
    let bytes: usize = operations.iter().map(logged_bytes).sum();
    if bytes > CHANGE_BYTES_MAX {
        let problem = format!(
            "it rewrites {bytes} bytes of the cluster map, and the limit is {CHANGE_BYTES_MAX}: change fewer shards at \
             a time"
        );
        return Err(AdminError::Invalid { field: "change", problem });
    }
    Ok(operations)
}

fn operation(edit: RowEdit, before: &Condition) -> Operation {
    match edit {
        RowEdit::Put(row) => Operation::Put {
            key: row.key().encode(),
            value: row.encode(),
            ttl_ms: None,
            condition: if matches!(row, Row::Counters(_)) { before.clone() } else { Condition::Always },
            return_previous: false,
        },
        RowEdit::Remove(key) => {
            Operation::Delete { key: key.encode(), condition: Condition::Always, return_previous: false }
        }
    }
}

fn logged_bytes(operation: &Operation) -> usize {
    let value_bytes = match operation {
        Operation::Put { value, .. } => value.len(),
        Operation::Delete { .. } | Operation::Increment { .. } | Operation::Touch { .. } | Operation::Edit { .. } => 0,
    };
    OPERATION_OVERHEAD_BYTES + operation.key().len() + value_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::NodeRow;
    use kvorum_api::NodeId;

    #[test]
    fn change_that_fits_no_journal_segment_is_refused() {
        let row = NodeRow::of_this_build(NodeId(1), "c".repeat(250), "p".repeat(250), String::new(), 0);
        let edits = |count| vec![RowEdit::Put(Row::Node(row.clone())); count];
        assert_eq!(operations(edits(40_000), None).unwrap().len(), 40_000);
        let refused = operations(edits(70_000), None).unwrap_err();
        assert!(refused.to_string().contains("the limit is 33554432"), "{refused}");
    }
}
