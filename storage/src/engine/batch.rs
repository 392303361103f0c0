//! An atomic write batch with read-your-writes lookups.
//!
//! ```text
//!   edits     put a 1 │ put b 2 │ delete range [a, b) │ put a 3      (the order in which they were made)
//!   newest    a ▸ edit 3      b ▸ edit 1                             (per column and key, the index of its last edit)
//!   ranges    edit 2
//!   ordered   like newest, in key order; built on a column's first range read
//! ```
//!
//! A read looks the key up in `newest` and then checks whether a later range delete covers it, so its cost does not
//! grow with the number of point edits.
//!
//! **Invariant.** [`Batch::get`] returns what the engine would return after the batch is written.
//!
//! Edits cannot be undone: a caller that may fail evaluates first and edits last.

use super::{ColumnFamily, KeyRange};
use bytes::Bytes;
use hashbrown::{DefaultHashBuilder, HashTable, hash_table::Entry};
use std::{collections::BTreeMap, hash::BuildHasher, ops::Bound};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Sets a key.
    Put(ColumnFamily, Bytes, Bytes),
    /// Sets a key that is not in the engine. If it is deleted while still buffered, nothing needs to be written.
    PutNew(ColumnFamily, Bytes, Bytes),
    /// Removes a key.
    Delete(ColumnFamily, Bytes),
    /// Removes every key from the first (inclusive) to the second (exclusive).
    DeleteRange(ColumnFamily, Bytes, Bytes),
}

impl Edit {
    #[must_use]
    pub fn column(&self) -> ColumnFamily {
        self.column_and_key().0
    }

    /// The column family and the key (the start key for a range delete).
    fn column_and_key(&self) -> (ColumnFamily, &[u8]) {
        match self {
            Edit::Put(column, key, _)
            | Edit::PutNew(column, key, _)
            | Edit::Delete(column, key)
            | Edit::DeleteRange(column, key, _) => (*column, key),
        }
    }

    /// The new value; `None` for a delete.
    fn value(&self) -> Option<&Bytes> {
        match self {
            Edit::Put(_, _, value) | Edit::PutNew(_, _, value) => Some(value),
            Edit::Delete(..) | Edit::DeleteRange(..) => None,
        }
    }

    /// Bytes of keys and value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Edit::Put(_, key, value) | Edit::PutNew(_, key, value) => key.len() + value.len(),
            Edit::Delete(_, key) => key.len(),
            Edit::DeleteRange(_, start, end) => start.len() + end.len(),
        }
    }
}

/// Edits in the order in which they were made.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    edits: Vec<Edit>,
    /// Indexes into `edits`, hashed by column family and key. The iteration order is random and must not affect
    /// results.
    newest: HashTable<usize>,
    ordered: [Option<BTreeMap<Bytes, usize>>; ColumnFamily::ALL.len()],
    ranges: Vec<usize>,
    bytes: usize,
    hasher: DefaultHashBuilder,
}

impl Batch {
    #[must_use]
    pub fn new() -> Self {
        Batch::default()
    }

    /// Makes room for `additional` point edits.
    pub(crate) fn reserve(&mut self, additional: usize) {
        self.edits.reserve(additional);
        self.newest.reserve(additional, |edit| self.hasher.hash_one(self.edits[*edit].column_and_key()));
    }

    pub fn put(&mut self, column: ColumnFamily, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.add(Edit::Put(column, key.into(), value.into()));
    }

    /// Sets a key that the caller knows to be absent from both the engine and this batch.
    pub fn put_new(&mut self, column: ColumnFamily, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.add(Edit::PutNew(column, key.into(), value.into()));
    }

    /// Removes a key, whether it is there or not.
    pub fn delete(&mut self, column: ColumnFamily, key: impl Into<Bytes>) {
        self.add(Edit::Delete(column, key.into()));
    }

    /// Adds a point edit.
    fn add(&mut self, edit: Edit) {
        let edits = &self.edits;
        let hasher = &self.hasher;
        let index = self.edits.len();
        let (column, key) = edit.column_and_key();
        let is_same = |other: &usize| edits[*other].column_and_key() == (column, key);
        match self
            .newest
            .entry(hasher.hash_one((column, key)), is_same, |other| hasher.hash_one(edits[*other].column_and_key()))
        {
            Entry::Occupied(mut newest) => *newest.get_mut() = index,
            Entry::Vacant(newest) => drop(newest.insert(index)),
        }
        if let Some(ordered) = &mut self.ordered[column.slot()] {
            ordered.insert(Bytes::copy_from_slice(key), index);
        }
        self.bytes += edit.bytes();
        self.edits.push(edit);
    }

    /// Removes every key from `start` (inclusive) to `end` (exclusive), including those put earlier in this batch. An
    /// empty range is ignored.
    pub fn delete_range(&mut self, column: ColumnFamily, start: impl Into<Bytes>, end: impl Into<Bytes>) {
        let start = start.into();
        let end = end.into();
        if start >= end {
            return;
        }
        self.bytes += start.len() + end.len();
        self.ranges.push(self.edits.len());
        self.edits.push(Edit::DeleteRange(column, start, end));
    }

    /// Looks up a key: `None` if the batch does not touch it, `Some(None)` if deleted, `Some(Some(value))` if set.
    #[must_use]
    pub fn get(&self, column: ColumnFamily, key: &[u8]) -> Option<Option<&Bytes>> {
        let hash = self.hasher.hash_one((column, key));
        let point_edit = self.newest.find(hash, |edit| self.edits[*edit].column_and_key() == (column, key)).copied();
        match (point_edit, last_covering_range(&self.edits, &self.ranges, column, key)) {
            (Some(edit), Some(range)) if range > edit => Some(None),
            (Some(edit), _) => Some(self.edits[edit].value()),
            (None, Some(_)) => Some(None),
            (None, None) => None,
        }
    }

    /// The keys in `range` that have a point edit, ascending, with their resulting values. The first call for a column
    /// family builds its sorted index, which later edits maintain.
    pub fn point_edits(
        &mut self,
        column: ColumnFamily,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, Option<&Bytes>)> {
        let Batch { edits, newest, ordered, .. } = self;
        let ordered = ordered[column.slot()].get_or_insert_with(|| {
            let keys = newest
                .iter()
                .map(|edit| (edits[*edit].column_and_key(), *edit))
                .filter(|((edit_column, _), _)| *edit_column == column);
            keys.map(|((_, key), edit)| (Bytes::copy_from_slice(key), edit)).collect()
        });
        let end = match range.end.as_deref() {
            _ if range.is_empty() => Bound::Excluded(range.start.as_slice()),
            Some(end) => Bound::Excluded(end),
            None => Bound::Unbounded,
        };
        let edits = &self.edits;
        let ranges = &self.ranges;
        ordered.range::<[u8], _>((Bound::Included(range.start.as_slice()), end)).map(move |(key, edit)| {
            let is_removed = last_covering_range(edits, ranges, column, key).is_some_and(|range| range > *edit);
            (key, if is_removed { None } else { edits[*edit].value() })
        })
    }

    /// The keys and values that it puts into `data`, if they are a *run*: at least two, in ascending order, and without
    /// a delete.
    #[must_use]
    pub fn run(&self) -> Option<Vec<(&Bytes, &Bytes)>> {
        let mut rows: Vec<(&Bytes, &Bytes)> = Vec::with_capacity(self.edits.len());
        for edit in self.edits.iter().filter(|edit| edit.column() == ColumnFamily::Data) {
            let (Edit::Put(_, key, value) | Edit::PutNew(_, key, value)) = edit else { return None };
            if rows.last().is_some_and(|(last, _)| *last >= key) {
                return None;
            }
            rows.push((key, value));
        }
        if rows.len() < 2 { None } else { Some(rows) }
    }

    #[must_use]
    pub fn edits(&self) -> &[Edit] {
        &self.edits
    }

    #[must_use]
    pub fn into_edits(self) -> Vec<Edit> {
        self.edits
    }

    /// Bytes of keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.edits.is_empty()
    }
}

/// The index of the last range delete that covers `key`.
fn last_covering_range(edits: &[Edit], ranges: &[usize], column: ColumnFamily, key: &[u8]) -> Option<usize> {
    ranges.iter().rev().copied().find(|edit| match &edits[*edit] {
        Edit::DeleteRange(edit_column, start, end) => {
            *edit_column == column && start.as_ref() <= key && key < end.as_ref()
        }
        Edit::Put(..) | Edit::PutNew(..) | Edit::Delete(..) => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn get_returns_the_newest_edit_and_size_is_tracked() {
        let mut batch = Batch::new();
        assert!(batch.is_empty());
        batch.put(ColumnFamily::Data, "a", "1");
        batch.put(ColumnFamily::Data, "b", "2");
        batch.delete_range(ColumnFamily::Data, "a", "b");
        assert_eq!(batch.get(ColumnFamily::Data, b"a"), Some(None), "the range removal came later");
        assert_eq!(batch.get(ColumnFamily::Data, b"b"), Some(Some(&Bytes::from("2"))), "the end is exclusive");
        assert_eq!(batch.get(ColumnFamily::Data, b"c"), None);
        assert_eq!(batch.get(ColumnFamily::Meta, b"a"), None, "column families are independent");
        batch.put(ColumnFamily::Data, "a", "33");
        batch.delete(ColumnFamily::Data, "b");
        assert_eq!(batch.get(ColumnFamily::Data, b"a"), Some(Some(&Bytes::from("33"))));
        assert_eq!(batch.get(ColumnFamily::Data, b"b"), Some(None));
        assert_eq!(batch.bytes(), 2 + 2 + 2 + 3 + 1);
        assert_eq!(batch.edits().len(), 5);
    }

    #[test]
    fn empty_range_delete_is_ignored() {
        let mut batch = Batch::new();
        batch.delete_range(ColumnFamily::Data, "b", "b");
        batch.delete_range(ColumnFamily::Data, "c", "b");
        assert!(batch.is_empty());
        assert_eq!(batch.point_edits(ColumnFamily::Data, &KeyRange::new("c", Some("b"))).count(), 0);
    }

    /// A small batch over few keys, so that edits collide.
    fn edits() -> impl Strategy<Value = Vec<(u8, u8, u8)>> {
        proptest::collection::vec((0u8..3, 0u8..8, 0u8..8), 0..24)
    }

    proptest! {
        #[test]
        fn a_batch_reads_as_if_it_had_been_written(edits in edits()) {
            let mut batch = Batch::new();
            let mut model: BTreeMap<u8, Option<u8>> = BTreeMap::new();
            for (kind, first, second) in edits {
                match kind {
                    0 => {
                        batch.put(ColumnFamily::Data, vec![first], vec![second]);
                        model.insert(first, Some(second));
                    }
                    1 => {
                        batch.delete(ColumnFamily::Data, vec![first]);
                        model.insert(first, None);
                    }
                    _ => {
                        batch.delete_range(ColumnFamily::Data, vec![first], vec![second]);
                        for key in first..second {
                            model.insert(key, None);
                        }
                    }
                }
            }
            for key in 0u8..8 {
                let actual = batch.get(ColumnFamily::Data, &[key]).map(|value| value.map(|bytes| bytes[0]));
                prop_assert_eq!(actual, model.get(&key).copied());
            }
            for (key, value) in batch.point_edits(ColumnFamily::Data, &KeyRange::all()) {
                prop_assert_eq!(value.map(|bytes| bytes[0]), model[&key[0]]);
            }
        }
    }
}
