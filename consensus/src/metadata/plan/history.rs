//! Plans a change of how much history a keyspace keeps.

use super::{PlanBuilder, keyspace_spec::invalid};
use crate::metadata::{
    HistoryOptions, Row,
    options::{HISTORY_BYTES_MIN, HISTORY_FEATURE_VERSION, HISTORY_KEEP_DAYS_MAX, require_version},
};
use kvorum_api::{AdminError, Mode};

const DAY_MS: u64 = 86_400_000;

impl PlanBuilder<'_> {
    pub(super) fn configure_history(
        &mut self,
        name: &str,
        keep_ms: Option<u64>,
        bytes_max: Option<u64>,
    ) -> Result<(), AdminError> {
        let row = self.existing(name)?;
        if row.mode == Mode::Ap {
            return Err(invalid("history", format!("{name} is an AP keyspace: history needs one with --mode cp")));
        }
        require_version(self.map, HISTORY_FEATURE_VERSION, "history")?;
        let history = HistoryOptions {
            keep_ms: keep_ms.unwrap_or(row.options.history.keep_ms),
            bytes_max: bytes_max.unwrap_or(row.options.history.bytes_max),
        };
        if history.keep_ms > HISTORY_KEEP_DAYS_MAX * DAY_MS {
            let problem = format!("the limit is {HISTORY_KEEP_DAYS_MAX} days: keep older data in backups");
            return Err(invalid("history", problem));
        }
        if (1..HISTORY_BYTES_MIN).contains(&history.bytes_max) {
            let problem =
                format!("{} bytes is too little: give at least 1MiB, or 0 for the default", history.bytes_max);
            return Err(invalid("history_bytes_max", problem));
        }
        self.keyspace = Some(row.id);
        if history != row.options.history {
            let mut row = row.clone();
            row.options.history = history;
            self.put(Row::Keyspace(row));
        }
        Ok(())
    }
}
