//! The salvage of an in-memory engine, which knows its holes at once and has nothing to copy.

use super::{Columns, MemDisk};
use crate::{
    engine::integrity::{ColumnRange, Integrity, TableFile},
    error::StorageError,
};
use parking_lot::RwLock;
use std::sync::Arc;

pub(super) const MESSAGE: &str = "a simulated bad block";

pub(super) struct MemIntegrity {
    pub(super) disk: MemDisk,
    pub(super) boot: u64,
    pub(super) live: Arc<RwLock<Columns>>,
}

impl Integrity for MemIntegrity {
    fn damage(&self) -> Option<String> {
        self.live.read().holes.as_ref().map(|_| MESSAGE.to_owned())
    }

    fn table_files(&self) -> Result<Vec<TableFile>, StorageError> {
        Ok(Vec::new())
    }

    fn verify_file(&self, _: &TableFile) -> Result<(), StorageError> {
        Ok(())
    }

    fn salvage_step(&self, _: bool) -> Result<Option<usize>, StorageError> {
        Ok(None)
    }

    fn holes_in(&self, ranges: &[ColumnRange]) -> Vec<ColumnRange> {
        let Some(holes) = &self.live.read().holes else { return Vec::new() };
        ranges.iter().flat_map(|range| holes.within(range)).collect()
    }

    fn finish_salvage(&self, in_use: &[ColumnRange]) -> Result<bool, StorageError> {
        if !self.holes_in(in_use).is_empty() {
            return Ok(false);
        }
        self.disk.with_state(self.boot, |state| {
            state.admit_flush()?;
            let mut live = self.live.write();
            live.holes = None;
            state.flushed = live.clone();
            Ok(true)
        })
    }

    fn delete_retired(&self) -> Result<bool, StorageError> {
        Ok(true)
    }
}
