//! Watch markers: rows that prove that an absent key has not been written since. An absent key has no version to
//! compare, so its watchers compare that of its marker.
//!
//! A marker is an empty row of the lease table, under `w` · hash of the placement key u128.
//!
//! **Invariant.** Every write of a key removes its marker. A marker may also go for its age or for lack of room, so a
//! missing or newer one means only that the key may have changed.

use super::{Key, Table};
use bytes::Bytes;
use kvorum_api::{Version, limits::LARGE_TXN_OPERATIONS_MAX};
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_128;

/// Markers of one shard. Beyond this the oldest goes, so the largest watch must leave room for others.
const MARKERS_MAX: usize = LARGE_TXN_OPERATIONS_MAX + 10_000;
/// Watchers do not remove markers, and a shard that has any pays for them in every write.
const AGE_MS_MAX: u64 = 3_600_000;
/// Old markers that one log entry removes, which keeps applying it short.
const OLD_PER_ENTRY_MAX: usize = 16;

const MARKER: u8 = b'w';

/// The marker of a placement key.
#[must_use]
pub fn marker(key: &[u8]) -> Key {
    Key(Table::Leases, [&[MARKER][..], &xxh3_128(key).to_be_bytes()].concat().into())
}

/// Whether a row of the lease table is a marker.
pub(crate) fn is_marker(row: &[u8]) -> bool {
    row.first() == Some(&MARKER)
}

/// A shard's markers, mirrored in memory from their rows.
#[derive(Debug, Default)]
pub(crate) struct Markers {
    versions: BTreeMap<Bytes, Version>,
    by_age: BTreeSet<(Version, Bytes)>,
}

impl Markers {
    pub(crate) fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    pub(crate) fn contains(&self, row: &Bytes) -> bool {
        self.versions.contains_key(row)
    }

    /// `None` removes the marker.
    pub(crate) fn set(&mut self, row: Bytes, version: Option<Version>) {
        if let Some(earlier) = self.versions.remove(&row) {
            self.by_age.remove(&(earlier, row.clone()));
        }
        if let Some(version) = version {
            self.versions.insert(row.clone(), version);
            self.by_age.insert((version, row));
        }
    }

    /// The rows of the oldest markers, as far as there are too many or they are too old at `time_ms`.
    pub(crate) fn due(&self, time_ms: u64) -> Vec<Bytes> {
        let is_old = |(version, _): &&(Version, Bytes)| version.stamp.ms() + AGE_MS_MAX <= time_ms;
        let old = self.by_age.iter().take(OLD_PER_ENTRY_MAX).take_while(is_old).count();
        let excess = self.versions.len().saturating_sub(MARKERS_MAX);
        self.by_age.iter().take(old.max(excess)).map(|(_, row)| row.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Stamp;

    #[test]
    fn oldest_markers_are_due_by_count_and_by_age() {
        let mut markers = Markers::default();
        let row = |number: u64| marker(&number.to_be_bytes()).1;
        for number in 0..=MARKERS_MAX as u64 {
            assert!(number < MARKERS_MAX as u64 || markers.due(0).is_empty());
            markers.set(row(number), Some(Version { stamp: Stamp::from_ms(number), ..Version::default() }));
        }
        assert_eq!(markers.due(0), [row(0)]);
        assert_eq!(markers.due(AGE_MS_MAX + 1), [row(0), row(1)]);
        assert_eq!(markers.due(2 * AGE_MS_MAX).len(), OLD_PER_ENTRY_MAX);
    }
}
