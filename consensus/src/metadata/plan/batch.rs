//! Plans several commands as one change.

use super::{PlanBuilder, plan};
use crate::metadata::{MetadataCommand, Row, RowEdit, RowKey, model::Counters};
use kvorum_api::{AdminError, NodeId};
use std::collections::BTreeSet;

impl PlanBuilder<'_> {
    /// Plans each command on the map that the earlier ones leave, and keeps the last edit of each row.
    pub(super) fn batch(
        &mut self,
        commands: &[MetadataCommand],
        now_ms: u64,
        lost: &BTreeSet<NodeId>,
    ) -> Result<(), AdminError> {
        let mut map = self.map.clone();
        for command in commands {
            let step = plan(&map, command, now_ms, lost)?;
            self.keyspace = step.keyspace.or(self.keyspace);
            for edit in step.edits {
                map.apply(edit.clone());
                let key = key_of(&edit);
                match self.edits.iter_mut().find(|earlier| key_of(earlier) == key) {
                    Some(earlier) => *earlier = edit,
                    None if matches!(edit, RowEdit::Put(Row::Counters(_))) => {}
                    None => self.edits.push(edit),
                }
            }
        }
        self.counters = Counters { serial: self.counters.serial, ..map.counters };
        Ok(())
    }
}

fn key_of(edit: &RowEdit) -> RowKey {
    match edit {
        RowEdit::Put(row) => row.key(),
        RowEdit::Remove(key) => *key,
    }
}
