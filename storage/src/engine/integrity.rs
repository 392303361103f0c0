//! The interface by which a node finds damaged table files, and gets rid of them.
//!
//! A *hole* is a range of keys that cannot be read. Deleting the range closes it, so a replica closes its holes by
//! replacing its rows with those of a peer.

use super::{ColumnFamily, KeyRange};
use crate::error::StorageError;

/// A range of one column family.
pub type ColumnRange = (ColumnFamily, KeyRange);

/// A file of rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableFile {
    pub name: String,
    pub bytes: u64,
}

/// All calls but [`Integrity::damage`] may block on disk I/O.
pub trait Integrity: Send + Sync {
    /// The first damage that a read, a compaction or a scrub has met, until a salvage has finished.
    fn damage(&self) -> Option<String>;

    /// The files that a scrub must verify.
    fn table_files(&self) -> Result<Vec<TableFile>, StorageError>;

    /// Verifies every block of a file on the disk, past all caches. A file that no longer exists passes.
    ///
    /// # Errors
    /// `Damaged`, or why the file could not be checked.
    fn verify_file(&self, file: &TableFile) -> Result<(), StorageError>;

    /// Searches the next rows of a damaged engine for holes, and copies them if `may_copy`. Returns the bytes read, or
    /// `None` if there is nothing to do for now.
    fn salvage_step(&self, may_copy: bool) -> Result<Option<usize>, StorageError>;

    /// The parts of `ranges` that are known to be holes.
    fn holes_in(&self, ranges: &[ColumnRange]) -> Vec<ColumnRange>;

    /// Durably replaces the engine's files with the copy, if that is complete and no hole touches `in_use`. Returns
    /// whether it did. The keys of the other holes are then absent.
    ///
    /// # Errors
    /// `DiskFull` if there is no space for a copy.
    fn finish_salvage(&self, in_use: &[ColumnRange]) -> Result<bool, StorageError>;

    /// Deletes the files that a salvage has left, unless a view still needs them. Returns whether all are gone.
    fn delete_retired(&self) -> Result<bool, StorageError>;
}

/// Disjoint ranges, none of them empty.
#[derive(Clone, Debug, Default)]
pub struct RangeSet(pub Vec<ColumnRange>);

impl RangeSet {
    /// The parts that lie in `range`.
    #[must_use]
    pub fn within(&self, (column, range): &ColumnRange) -> Vec<ColumnRange> {
        let candidates = self.0.iter().filter(|(own, _)| own == column);
        candidates.map(|(_, own)| (*column, own.intersection(range))).filter(|(_, part)| !part.is_empty()).collect()
    }

    /// Removes the keys of `range`. The rest keeps its order.
    pub fn remove(&mut self, (column, range): &ColumnRange) {
        let mut kept = Vec::new();
        for (own_column, own) in self.0.drain(..) {
            if own_column != *column || own.intersection(range).is_empty() {
                kept.push((own_column, own));
                continue;
            }
            kept.push((own_column, KeyRange { start: own.start, end: Some(range.start.clone()) }));
            if let Some(end) = &range.end {
                kept.push((own_column, KeyRange { start: end.clone(), end: own.end }));
            }
        }
        kept.retain(|(_, part)| !part.is_empty());
        self.0 = kept;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn set_keeps_exactly_the_keys_that_were_not_removed(
            removed in proptest::collection::vec((0..12u8, proptest::option::of(0..12u8)), 0..5),
        ) {
            let removed: Vec<KeyRange> =
                removed.into_iter().map(|(start, end)| KeyRange::new([start], end.map(|end| [end]))).collect();
            let mut set = RangeSet(vec![(ColumnFamily::Data, KeyRange::all()), (ColumnFamily::Meta, KeyRange::all())]);
            for range in &removed {
                set.remove(&(ColumnFamily::Data, range.clone()));
            }
            for key in 0..12 {
                let is_kept = !removed.iter().any(|range| range.contains(&[key]));
                prop_assert_eq!(set.within(&(ColumnFamily::Data, KeyRange::prefix([key]))).len(), usize::from(is_kept));
                prop_assert_eq!(set.within(&(ColumnFamily::Meta, KeyRange::prefix([key]))).len(), 1);
            }
        }
    }
}
