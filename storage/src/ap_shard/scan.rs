//! Scans of an AP shard: live rows in placement order, with the version vector of their view.
//!
//! **Invariant.** All rows come from one snapshot, and the vector covers exactly what was merged at that point.
//!
//! As with [`crate::cp_shard::Scan`], there is no deadline: the holder bounds a scan's lifetime.

use super::{ApShard, state};
use crate::{
    cp_shard::{Row, RowPager, ScanRange},
    engine::ColumnFamily,
    error::StorageError,
    keys::{self, MetaKind},
};
use kvorum_api::{PlacementRange, VersionVector};
use std::sync::Arc;

/// A scan over one engine snapshot.
pub struct ApScan {
    rows: RowPager,
    vector: Arc<VersionVector>,
}

impl ApScan {
    /// The version vector of the scanned snapshot.
    #[must_use]
    pub fn vector(&self) -> &Arc<VersionVector> {
        &self.vector
    }

    /// The next rows, up to `bytes_max` and `rows_max` but at least one; empty at the end. May block on disk I/O.
    ///
    /// # Errors
    /// An engine error.
    pub fn next(&mut self, bytes_max: usize, rows_max: usize) -> Result<Vec<Row>, StorageError> {
        self.rows.next(bytes_max, rows_max)
    }
}

impl ApShard {
    /// Scans the part of `range` that the shard owns, skipping tombstones and entries expired at `now_ms`.
    ///
    /// # Errors
    /// An engine error, or `Installing`.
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
