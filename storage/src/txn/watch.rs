//! Watch markers: rows that prove that an absent key has not been written since. An absent key has no version to
//! compare, so a key that was created and deleted again would look unchanged.
//!
//! A marker is an empty row of the lease table, under `w` · hash of the placement key u128 · watch id u64.
//!
//! **Invariant.** Every write of a key removes its markers. A marker may also go for lack of room, so a missing one
//! means only that the key may have changed.

use super::{Key, Table};
use bytes::Bytes;
use kvorum_api::Version;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_128;

/// The first feature version with watch markers.
pub const FEATURE_VERSION_MIN: u32 = 5;

/// Markers of one shard. Beyond this the oldest goes, which is how abandoned ones are removed.
const MARKERS_MAX: usize = 10_000;

const MARKER: u8 = b'w';

/// Tells apart the watchers of one key; chosen at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchId(pub u64);

impl WatchId {
    /// Its marker for a placement key.
    #[must_use]
    pub fn row(self, key: &[u8]) -> Key {
        Key(Table::Leases, [&prefix(key)[..], &self.0.to_be_bytes()].concat().into())
    }
}

fn prefix(key: &[u8]) -> Bytes {
    [&[MARKER][..], &xxh3_128(key).to_be_bytes()].concat().into()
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

    /// The rows of the markers of a placement key.
    pub(crate) fn of_key(&self, key: &[u8]) -> Vec<Bytes> {
        let prefix = prefix(key);
        let rows = self.versions.range(prefix.clone()..).map(|(row, _)| row);
        rows.take_while(|row| row.starts_with(&prefix)).cloned().collect()
    }

    /// The rows of the oldest markers, as far as there are too many.
    pub(crate) fn excess(&self) -> Vec<Bytes> {
        let count = self.versions.len().saturating_sub(MARKERS_MAX);
        self.by_age.iter().take(count).map(|(_, row)| row.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Stamp;

    #[test]
    fn oldest_marker_is_the_excess() {
        let mut markers = Markers::default();
        let row = |number: u64| WatchId(!number).row(b"key").1;
        for number in 0..=MARKERS_MAX as u64 {
            assert!(markers.excess().is_empty());
            markers.set(row(number), Some(Version { stamp: Stamp(number), ..Version::default() }));
        }
        assert_eq!(markers.excess(), [row(0)]);
    }
}
