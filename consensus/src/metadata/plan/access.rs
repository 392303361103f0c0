//! Plans changes to the access control rows: users, roles, tokens and quotas. The server gives them their meaning.
//!
//! **Invariant.** A change commits only onto the map that it was computed from.

use super::PlanBuilder;
use crate::metadata::{Row, RowEdit, RowKey};
use bytes::Bytes;
use kvorum_api::AdminError;

/// Edits of access control rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessChange {
    /// The serial of the map that the edits were computed from. If there is a newer one, the error is `Exists`.
    pub serial: u64,
    /// `None` removes the row.
    pub edits: Vec<(u128, Option<Bytes>)>,
}

impl PlanBuilder<'_> {
    pub(super) fn change_access(&mut self, change: &AccessChange) -> Result<(), AdminError> {
        if change.serial != self.map.counters.serial {
            return Err(AdminError::Exists { what: "a newer cluster map".to_owned() });
        }
        self.edits.extend(change.edits.iter().map(|(id, value)| match value {
            Some(value) => RowEdit::Put(Row::Access(*id, value.clone())),
            None => RowEdit::Remove(RowKey::Access(*id)),
        }));
        Ok(())
    }
}
