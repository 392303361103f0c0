//! The buffer's memtables: hash maps of the most recent writes.
//!
//! **Invariant.** A key that is put as new and deleted within one memtable leaves no row. Every other edit leaves a row
//! or a tombstone, which hides older values.

use crate::engine::{ColumnFamily, Edit, RowRef, prefetch};
use bytes::Bytes;
use hashbrown::{HashMap, hash_map::Entry};
use std::{hash::BuildHasher as _, hint::black_box, sync::Arc};

/// Memory overhead per row.
pub(super) const ROW_OVERHEAD_BYTES: usize = 96;

/// A multi-get copies values up to this size: sharing one costs a cache miss on its reference count, and those misses
/// do not overlap.
const COPIED_BYTES_MAX: usize = 512;

/// The latest edit of a key.
struct Row {
    /// `None` = removed.
    value: Option<Bytes>,
    /// The key is in neither an older memtable nor the engine.
    is_new: bool,
}

/// The last edit of each key, by column family. Rows are sorted before they go to the engine.
#[derive(Default)]
pub(super) struct Memtable {
    rows: [HashMap<Bytes, Row>; ColumnFamily::ALL.len()],
    bytes: usize,
}

impl Memtable {
    /// Applies a point edit. Panics on a range delete.
    pub(super) fn apply(&mut self, edit: Edit) {
        match edit {
            Edit::Put(column, key, value) => self.put(column, key, value, false),
            Edit::PutNew(column, key, value) => self.put(column, key, value, true),
            Edit::Delete(column, key) => self.delete(column, key),
            Edit::DeleteRange(..) => unreachable!("range removals are written through"),
        }
    }

    fn put(&mut self, column: ColumnFamily, key: Bytes, value: Bytes, is_new: bool) {
        let rows = &mut self.rows[column.slot()];
        self.bytes += value.len();
        match rows.entry(key) {
            Entry::Occupied(mut row) => {
                let before = row.get_mut().value.replace(value);
                self.bytes -= before.map_or(0, |value| value.len());
            }
            Entry::Vacant(vacant) => {
                self.bytes += vacant.key().len() + ROW_OVERHEAD_BYTES;
                vacant.insert(Row { value: Some(value), is_new });
            }
        }
    }

    fn delete(&mut self, column: ColumnFamily, key: Bytes) {
        let rows = &mut self.rows[column.slot()];
        match rows.entry(key) {
            Entry::Occupied(mut row) => {
                self.bytes -= row.get_mut().value.take().map_or(0, |value| value.len());
                if row.get().is_new {
                    self.bytes -= row.key().len() + ROW_OVERHEAD_BYTES;
                    row.remove();
                }
            }
            Entry::Vacant(vacant) => {
                self.bytes += vacant.key().len() + ROW_OVERHEAD_BYTES;
                vacant.insert(Row { value: None, is_new: false });
            }
        }
    }

    /// `None` if the key is not here, `Some(None)` if it is deleted.
    fn get(&self, column: ColumnFamily, key: &[u8]) -> Option<&Option<Bytes>> {
        self.rows[column.slot()].get(key).map(|row| &row.value)
    }

    /// Looks up the `keys` whose slot in `results` is still empty.
    fn get_all<'a>(&'a self, column: ColumnFamily, keys: &[&[u8]], results: &mut [Option<&'a Option<Bytes>>]) {
        let rows = &self.rows[column.slot()];
        // Probe for all keys before comparing any, so that the cache misses overlap.
        let mut candidates = Vec::with_capacity(keys.len());
        for (key, results) in keys.iter().zip(results).filter(|(_, results)| results.is_none()) {
            let found = rows.raw_entry().from_hash(rows.hasher().hash_one(key), |_| true);
            candidates.extend(found.map(|(found, row)| (*key, results, found, row)));
        }
        for (_, _, found, row) in &candidates {
            black_box(found.last().copied());
            if let Some(value) = &row.value {
                prefetch(value);
            }
        }
        for (key, results, found, row) in candidates {
            *results = if found == key { Some(&row.value) } else { self.get(column, key) };
        }
    }

    /// Approximate memory use.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.iter().all(HashMap::is_empty)
    }

    /// An empty memtable with room for as many rows. More would slow down the small write-backs that views cause.
    fn empty_like(&self) -> Memtable {
        let with_room = |rows: &HashMap<_, _>| HashMap::with_capacity(rows.len());
        Memtable { rows: self.rows.each_ref().map(with_room), bytes: 0 }
    }

    /// All rows, sorted by column family and key: the order in which an engine inserts them fastest.
    pub(super) fn sorted_rows(&self) -> Vec<RowRef<'_>> {
        let mut all = Vec::with_capacity(self.rows.iter().map(HashMap::len).sum());
        for column in ColumnFamily::ALL {
            let shared = common_prefix_len(self.rows(column).map(|(key, _)| key));
            let mut rows: Vec<_> =
                self.rows(column).map(|(key, value)| (sort_prefix(key, shared), key, value)).collect();
            rows.sort_unstable_by(|one, other| (one.0, one.1).cmp(&(other.0, other.1)));
            all.extend(rows.into_iter().map(|(_, key, value)| (column, key, value)));
        }
        all
    }

    /// The rows of one column family, unordered.
    pub(super) fn rows(&self, column: ColumnFamily) -> impl Iterator<Item = (&Bytes, Option<&Bytes>)> {
        self.rows[column.slot()].iter().map(|(key, row)| (key, row.value.as_ref()))
    }
}

/// The length of the keys' common prefix.
fn common_prefix_len<'a>(mut keys: impl Iterator<Item = &'a Bytes>) -> usize {
    let Some(first) = keys.next() else { return 0 };
    let shared = |key: &Bytes, of: usize| first[..of].iter().zip(key).take_while(|(one, other)| one == other).count();
    keys.fold(first.len(), |bytes, key| shared(key, bytes))
}

/// Eight bytes of `key` from offset `at`, as a sort prefix. It decides most comparisons without a cache miss on the
/// key.
fn sort_prefix(key: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.iter_mut().zip(&key[at..]).for_each(|(to, from)| *to = *from);
    u64::from_be_bytes(word)
}

/// The active memtable and the frozen one before it.
#[derive(Default)]
pub(super) struct Memtables {
    pub(super) active: Memtable,
    frozen: Option<Arc<Memtable>>,
    /// Whether the frozen memtable is in the engine.
    pub(super) is_written_back: bool,
    /// Whether a batch is on its way to the engine past the memtables. No read fills the row cache meanwhile.
    pub(super) is_writing_through: bool,
    /// How many batches are being ingested. No read caches an absence meanwhile.
    pub(super) ingestions: u32,
    /// Incremented whenever the frozen memtable is replaced or dropped, and after a run is ingested.
    pub(super) generation: u64,
}

impl Memtables {
    /// Looks a key up, newest memtable first.
    pub(super) fn get(&self, column: ColumnFamily, key: &[u8]) -> Option<Option<Bytes>> {
        self.active.get(column, key).or_else(|| self.frozen.as_ref()?.get(column, key)).cloned()
    }

    /// [`Memtables::get`] for several keys, with overlapping cache misses.
    pub(super) fn get_all(&self, column: ColumnFamily, keys: &[&[u8]]) -> Vec<Option<Option<Bytes>>> {
        let mut results = vec![None; keys.len()];
        for memtable in [&self.active].into_iter().chain(self.frozen.as_deref()) {
            memtable.get_all(column, keys, &mut results);
        }
        let is_small = |value: &Bytes| value.len() <= COPIED_BYTES_MAX;
        let small = || results.iter().filter_map(|results| (*results)?.as_ref().filter(|value| is_small(value)));
        let mut copies = Vec::with_capacity(small().map(Bytes::len).sum());
        small().for_each(|value| copies.extend_from_slice(value));
        let mut copies = Bytes::from(copies);
        let mut own = |value: &Bytes| if is_small(value) { copies.split_to(value.len()) } else { value.clone() };
        results.iter().map(|results| results.map(|value| value.as_ref().map(&mut own))).collect()
    }

    /// The frozen memtable, if it is not written back yet.
    pub(super) fn pending_writeback(&self) -> Option<Arc<Memtable>> {
        self.frozen.clone().filter(|_| !self.is_written_back)
    }

    /// Freezes the active memtable unless it is empty. Returns the previous frozen one, which must be written back
    /// already.
    pub(super) fn freeze(&mut self) -> Option<Arc<Memtable>> {
        if self.active.is_empty() {
            return None;
        }
        self.is_written_back = false;
        self.generation += 1;
        let next = self.active.empty_like();
        self.frozen.replace(Arc::new(std::mem::replace(&mut self.active, next)))
    }

    pub(super) fn frozen(&self) -> Option<Arc<Memtable>> {
        self.frozen.clone()
    }

    pub(super) fn drop_frozen(&mut self) {
        self.frozen = None;
        self.generation += 1;
    }

    pub(super) fn dirty_bytes(&self) -> usize {
        self.active.bytes + self.pending_writeback().map_or(0, |frozen| frozen.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With this many keys, some probes first hit a different key with the same hash tag.
    #[test]
    fn multi_get_matches_single_gets() {
        let keys: Vec<Bytes> = (0..6_000).map(|number| Bytes::from(format!("{number}"))).collect();
        let mut memtables = Memtables::default();
        for step in [2, 3] {
            memtables.freeze();
            for (number, key) in keys.iter().cloned().enumerate().step_by(step) {
                let value = vec![(number + step) as u8; number % (2 * COPIED_BYTES_MAX)];
                memtables.active.apply(match (number + step) % 7 {
                    0 => Edit::Delete(ColumnFamily::Data, key),
                    _ => Edit::Put(ColumnFamily::Data, key, value.into()),
                });
            }
        }
        for some in keys.chunks(32) {
            let some: Vec<&[u8]> = some.iter().map(|key| &key[..]).collect();
            let each: Vec<_> = some.iter().map(|key| memtables.get(ColumnFamily::Data, key)).collect();
            assert_eq!(memtables.get_all(ColumnFamily::Data, &some), each);
        }
    }
}
