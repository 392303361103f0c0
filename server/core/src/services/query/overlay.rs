//! The overlay with which a mirror answers at a snapshot: the keys that changed after it are masked in the mirror, and
//! their rows as of the snapshot are read from storage.
//!
//! The mirror tracks the keys itself, because storage orders its undo rows by key and would have to read them all.
//!
//! **Invariant.** For a stamp at or above `complete_from`, the mirror's row of a key that is not tracked above that
//! stamp is its row at the stamp. Tracking too many keys only costs lookups.

use super::shard::{PAGE_BYTES, PAGE_ROWS, is_lock_row, shown_value};
use bytes::Bytes;
use kvorum_analytics::keyspace::{Batch, Plan, View};
use kvorum_api::{ReadError, Sharding, Stamp};
use kvorum_consensus::snapshot::SnapshotReader;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The memory of a tracked key, without its own bytes.
const KEY_OVERHEAD_BYTES: usize = 128;

/// The keys take an eighth of the table's memory, within these bounds. A scan is about as fast as more lookups.
const BYTES_MIN: usize = 256 << 10;
const BYTES_MAX: usize = 4 << 20;

/// The keys that changed most recently, each with a stamp at or above that of its last change.
#[derive(Debug)]
pub(super) struct ChangedKeys {
    stamps: BTreeMap<Bytes, Stamp>,
    by_stamp: BTreeSet<(Stamp, Bytes)>,
    complete_from: Stamp,
    bytes: usize,
}

impl ChangedKeys {
    pub fn new(complete_from: Stamp) -> Self {
        ChangedKeys { stamps: BTreeMap::new(), by_stamp: BTreeSet::new(), complete_from, bytes: 0 }
    }

    pub fn insert(&mut self, key: &[u8], stamp: Stamp) {
        let key = match self.stamps.get_key_value(key) {
            Some((_, known)) if *known >= stamp => return,
            Some((key, known)) => {
                self.by_stamp.remove(&(*known, key.clone()));
                key.clone()
            }
            None => {
                self.bytes += key.len() + KEY_OVERHEAD_BYTES;
                // A copy, so that it does not keep the buffer of a whole log entry.
                Bytes::copy_from_slice(key)
            }
        };
        self.stamps.insert(key.clone(), stamp);
        self.by_stamp.insert((stamp, key));
    }

    /// Notes changes up to `stamp` without their keys.
    pub fn skip(&mut self, stamp: Stamp) {
        self.complete_from = self.complete_from.max(stamp);
    }

    /// Forgets the keys that no snapshot at or above `floor` needs, and the oldest ones beyond the memory bound.
    /// Without a floor the shard has no snapshot.
    pub fn trim(&mut self, floor: Option<Stamp>, table_bytes: u64) {
        let bytes_max = (table_bytes as usize / 8).clamp(BYTES_MIN, BYTES_MAX);
        while let Some((stamp, key)) = self.by_stamp.first().cloned() {
            if self.bytes <= bytes_max && floor.is_some_and(|floor| stamp > floor) {
                break;
            }
            self.by_stamp.pop_first();
            self.stamps.remove(&key);
            self.bytes -= key.len() + KEY_OVERHEAD_BYTES;
            self.skip(stamp);
        }
    }

    /// Every key that changed above `stamp`; `None` if some are forgotten.
    pub fn above(&self, stamp: Stamp) -> Option<Vec<Bytes>> {
        if stamp < self.complete_from {
            return None;
        }
        let newer = self.by_stamp.iter().rev().take_while(|(changed, _)| *changed > stamp);
        Some(newer.map(|(_, key)| key.clone()).collect())
    }

    pub fn bytes(&self) -> u64 {
        self.bytes as u64
    }
}

/// The rows of the masked keys at a snapshot.
pub struct Overlay {
    pub(super) reader: Arc<SnapshotReader>,
    pub(super) sharding: Sharding,
    pub(super) keys: Vec<Bytes>,
}

impl Overlay {
    /// The next rows as one segment with the columns of `plan`; `None` at the end. May wait for the disk.
    ///
    /// # Errors
    /// The engine's.
    pub fn next_view(&mut self, plan: &Plan) -> Result<Option<View>, ReadError> {
        let mut batch = Batch::new(plan);
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && batch.rows() < PAGE_ROWS
            && let Some(key) = self.keys.pop()
        {
            if let Some(entry) = self.reader.get(&self.sharding.placement_key(&key))?
                && !is_lock_row(&entry)
            {
                let (value, kind) = shown_value(&entry);
                bytes += key.len() + value.len();
                batch.push_as(&key, &value, kind);
            }
        }
        Ok(Some(batch.take()).filter(|view| view.rows() > 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn keys_beyond_the_memory_bound_refuse_older_stamps() {
        let mut changed = ChangedKeys::new(Stamp(0));
        for stamp in 1..=10_000_u64 {
            changed.insert(&stamp.to_be_bytes(), Stamp(stamp));
        }
        changed.trim(Some(Stamp(0)), 0);
        assert!(changed.bytes <= BYTES_MIN);
        assert_eq!(changed.above(Stamp(5_000)), None);
        assert_eq!(changed.above(Stamp(9_000)).map(|keys| keys.len()), Some(1_000));
        changed.trim(None, 0);
        assert_eq!((changed.bytes, changed.above(Stamp(10_000))), (0, Some(Vec::new())));
    }

    proptest! {
        #[test]
        fn an_answer_has_each_key_that_changed_above_the_stamp_once(
            changes in prop::collection::vec((0..8_u8, 0..40_u64, prop::option::weighted(0.9, 0..10_u64)), 0..40),
            at in 0..40_u64,
        ) {
            let mut changed = ChangedKeys::new(Stamp(0));
            for (key, stamp, floor) in &changes {
                changed.insert(&[*key], Stamp(*stamp));
                changed.trim(floor.map(Stamp), 0);
            }
            match changed.above(Stamp(at)) {
                Some(keys) => {
                    let mut keys: Vec<u8> = keys.iter().map(|key| key[0]).collect();
                    keys.sort_unstable();
                    let newer: BTreeSet<u8> = changes.iter().filter(|it| it.1 > at).map(|it| it.0).collect();
                    prop_assert_eq!(keys, Vec::from_iter(newer));
                }
                None => prop_assert!(changes.iter().any(|it| it.2.is_none_or(|floor| floor > at))),
            }
        }
    }
}
