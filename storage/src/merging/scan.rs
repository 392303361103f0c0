//! Scan: living rows in placement order, and the vector of the view they are read from.
//!
//! **Invariant.** All rows are of one moment, and the vector covers exactly what was merged until then.
//!
//! **Deliberately absent.** A deadline, as in [`crate::shard::Scan`]: who holds a scan is the one who ends it.

use super::{ApShard, state};
use crate::{
    engine::ColumnFamily,
    error::StorageError,
    keys::{self, MetaKind},
    shard::{Row, RowPager, ScanRange},
};
use kvorum_api::{PlacementRange, VersionVector};
use std::sync::Arc;

/// A scan over one unmoving view.
pub struct ApScan {
    rows: RowPager,
    vector: Arc<VersionVector>,
}

impl ApScan {
    /// What the rows cover.
    #[must_use]
    pub fn vector(&self) -> &Arc<VersionVector> {
        &self.vector
    }

    /// The next rows, at least one unless at the end, then until `bytes_max` or `rows_max`. Empty = end. May wait for
    /// the disk.
    ///
    /// # Errors
    /// The engine's.
    pub fn next(&mut self, bytes_max: usize, rows_max: usize) -> Result<Vec<Row>, StorageError> {
        self.rows.next(bytes_max, rows_max)
    }
}

impl ApShard {
    /// A scan over one unmoving view, of what is neither deleted nor expired at `now_ms`; of what is asked for, the
    /// part that is the shard's own.
    ///
    /// # Errors
    /// The engine's, or `Installing`.
    pub fn scan(&self, range: ScanRange, now_ms: u64) -> Result<ApScan, StorageError> {
        let view = self.view()?;
        let requested = PlacementRange { start: range.start.clone(), end: range.end.clone() };
        let row = view.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::ApState, self.spec.shard))?;
        let vector = row.map(|row| state::decode(self.spec.shard, row)).transpose()?;
        Ok(ApScan {
            rows: RowPager::over(&*view, self.rows(&requested), &range, now_ms),
            vector: vector.map(|(_, state)| state.vector).unwrap_or_default(),
        })
    }
}
