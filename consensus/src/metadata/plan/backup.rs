//! Plans what backups and restores change in the map: the time of a keyspace's last backup, and the end of a restore.

use super::{PlanBuilder, conversion::check_not_converting, keyspace_spec};
use crate::metadata::Row;
use kvorum_api::{AdminError, Feature, KeyspaceId};

impl PlanBuilder<'_> {
    /// Skips keyspaces that were dropped.
    pub(super) fn record_backup(&mut self, times: &[(KeyspaceId, u64)], is_continuous: bool) {
        for (id, time_ms) in times {
            if let Some(mut row) = self.map.keyspaces.get(id).filter(|it| it.options.backup_ms < *time_ms).cloned() {
                row.options.backup_ms = *time_ms;
                row.options.is_backup_continuous = is_continuous && self.map.has(Feature::ContinuousBackups);
                self.put(Row::Keyspace(row));
            }
        }
    }

    pub(super) fn finish_restore(&mut self, id: KeyspaceId, name: &str) -> Result<(), AdminError> {
        keyspace_spec::check_name(name)?;
        self.keyspace = Some(id);
        match self.map.keyspace(name) {
            Some(row) if row.id == id => return Ok(()),
            Some(_) => return Err(AdminError::Exists { what: format!("keyspace {name:?}") }),
            None => {}
        }
        let Some(mut row) = self.map.keyspaces.get(&id).filter(|row| row.options.is_restoring).cloned() else {
            return Err(AdminError::NotFound { what: format!("restore into keyspace number {id}") });
        };
        check_not_converting(self.map, &row, "name")?;
        row.name = name.to_owned();
        row.options.is_restoring = false;
        self.take_name(name, id, &[]);
        self.put(Row::Keyspace(row));
        Ok(())
    }
}
