//! Plans a change of how much history a keyspace keeps.

use super::PlanBuilder;
use crate::{
    metadata::{HistoryOptions, Row, check_history, shares::SharedLimit},
    shared::demand::Limit,
};
use kvorum_api::AdminError;

impl PlanBuilder<'_> {
    pub(super) fn configure_history(
        &mut self,
        name: &str,
        keep_ms: Option<u64>,
        bytes_max: Option<u64>,
        now_ms: u64,
    ) -> Result<(), AdminError> {
        let row = self.existing(name)?;
        let before = row.options.history;
        let history = HistoryOptions {
            keep_ms: keep_ms.unwrap_or(before.keep_ms),
            bytes_max: bytes_max.unwrap_or(before.bytes_max),
            ..before
        };
        check_history(row.mode, history)?;
        self.keyspace = Some(row.id);
        if history != before {
            let shares = SharedLimit::of(self.map, row, Limit::History).resized(history.shared_bytes(), now_ms);
            let mut row = row.clone();
            row.options.history_shares = shares;
            row.options.history = HistoryOptions { changed_ms: now_ms.max(before.changed_ms + 1), ..history };
            self.put(Row::Keyspace(row));
        }
        Ok(())
    }
}
