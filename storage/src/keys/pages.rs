//! The keys of the pages of collections, of their garbage marks and of their undo rows.
//!
//! | column | key | value |
//! |---|---|---|
//! | `locks` | keyspace u32 · 0 · escaped placement key · generation u64 · id u64 | a page |
//! | `locks` | keyspace u32 · 1 · escaped placement key · generation u64 | a garbage mark |
//! | `history` | keyspace u32 · 1 · escaped placement key · generation u64 · id u64 · stamp u64 | a removed page |
//!
//! **Invariant.** Each of the three is in the order of placement keys, so a shard's share of it is one range.

use super::{ESCAPED_END, UNDO_PREFIX_BYTES, escaped_bound, escaped_range, u64_at, unescape};
use crate::{
    engine::{ColumnFamily, KeyRange},
    pages::PageRead,
};
use bytes::Bytes;
use kvorum_api::{KeyspaceId, PlacementRange, Stamp, collection::PageId};

const TAG_PAGE: u8 = 0;
const TAG_MARK: u8 = 1;
const UNDO_TAG_PAGE: u8 = 1;

/// The pages that one key has, or had, under one generation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Generation<'a> {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) key: &'a [u8],
    pub(crate) number: u64,
}

impl<'a> Generation<'a> {
    pub(crate) fn of_read(keyspace: KeyspaceId, read: &'a PageRead) -> Self {
        Generation { keyspace, key: &read.key, number: read.generation }
    }

    pub(crate) fn page_key(&self, id: PageId) -> Bytes {
        self.key_with(TAG_PAGE, &[id]).into()
    }

    /// Its pages with ids from `id` on.
    pub(crate) fn pages_from(&self, id: PageId) -> KeyRange {
        KeyRange { start: self.key_with(TAG_PAGE, &[id]), ..KeyRange::prefix(self.key_with(TAG_PAGE, &[])) }
    }

    pub(crate) fn mark_key(&self) -> Bytes {
        self.key_with(TAG_MARK, &[]).into()
    }

    pub(crate) fn undo_key(&self, id: PageId, stamp: Stamp) -> Bytes {
        self.key_with(UNDO_TAG_PAGE, &[id, stamp.0]).into()
    }

    /// The undo rows of a page whose stamps are above `stamp`.
    pub(crate) fn undo_range_above(&self, id: PageId, stamp: Stamp) -> KeyRange {
        let mut start = self.key_with(UNDO_TAG_PAGE, &[id, stamp.0]);
        // The smallest key above.
        start.push(0);
        KeyRange { start, ..KeyRange::prefix(self.key_with(UNDO_TAG_PAGE, &[id])) }
    }

    fn key_with(&self, tag: u8, numbers: &[u64]) -> Vec<u8> {
        let mut bytes = escaped_bound(self.keyspace, tag, self.key, 8 + 8 * numbers.len());
        bytes.extend_from_slice(&ESCAPED_END);
        bytes.extend_from_slice(&self.number.to_be_bytes());
        for number in numbers {
            bytes.extend_from_slice(&number.to_be_bytes());
        }
        bytes
    }
}

/// The id inside the key of a page.
pub(crate) fn page_id(page_key: &[u8]) -> PageId {
    u64_at(page_key, page_key.len() - 8)
}

/// The placement key and the generation inside the key of a garbage mark; `None` if that is malformed.
pub(crate) fn parse_mark_key(mark_key: &[u8]) -> Option<(Bytes, u64)> {
    Some((unescape(mark_key, 8)?, u64_at(mark_key, mark_key.len() - 8)))
}

/// Whether a key of `history` or `locks` is well-formed. Check keys from other nodes before storing them.
pub(crate) fn is_escaped_key(column: ColumnFamily, key: &[u8]) -> bool {
    let suffix_bytes = match (column, key.get(UNDO_PREFIX_BYTES - 1).copied()) {
        (ColumnFamily::Locks, Some(TAG_PAGE)) => 16,
        (ColumnFamily::History, Some(UNDO_TAG_PAGE)) => 24,
        _ => 8,
    };
    unescape(key, suffix_bytes).is_some()
}

/// The pages of a range of a keyspace, in `locks`.
#[must_use]
pub fn pages_range(keyspace: KeyspaceId, range: &PlacementRange) -> KeyRange {
    escaped_range(keyspace, TAG_PAGE, range)
}

/// The garbage marks of a range of a keyspace, in `locks`.
#[must_use]
pub fn mark_range(keyspace: KeyspaceId, range: &PlacementRange) -> KeyRange {
    escaped_range(keyspace, TAG_MARK, range)
}

/// The undo rows of the pages of a range of a keyspace, in `history`.
#[must_use]
pub fn page_undo_range(keyspace: KeyspaceId, range: &PlacementRange) -> KeyRange {
    escaped_range(keyspace, UNDO_TAG_PAGE, range)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::golden;
    use proptest::prelude::*;

    const KEYSPACE: KeyspaceId = KeyspaceId(7);

    #[test]
    fn keys_have_golden_bytes() {
        let generation = Generation { keyspace: KEYSPACE, key: b"k\0", number: 2 };
        assert_eq!(generation.page_key(3), golden("u32:7 0 107 0 255 0 1 u64:2 u64:3"));
        assert_eq!(generation.mark_key(), golden("u32:7 1 107 0 255 0 1 u64:2"));
        assert_eq!(generation.undo_key(3, Stamp(4)), golden("u32:7 1 107 0 255 0 1 u64:2 u64:3 u64:4"));
    }

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(vec![0u8, 1, 2, 255]), 0..4).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn keys_follow_their_placement_key(
            key in key(),
            start in key(),
            end in prop::option::of(key()),
            number in prop_oneof![Just(0), Just(u64::MAX), any::<u64>()],
            id in prop_oneof![Just(0), Just(u64::MAX), any::<u64>()],
        ) {
            let generation = Generation { keyspace: KEYSPACE, key: &key, number };
            let range = PlacementRange { start, end };
            let page = generation.page_key(id);
            let mark = generation.mark_key();
            let undo = generation.undo_key(id, Stamp(5));
            prop_assert_eq!(pages_range(KEYSPACE, &range).contains(&page), range.contains(&key));
            prop_assert_eq!(mark_range(KEYSPACE, &range).contains(&mark), range.contains(&key));
            prop_assert_eq!(page_undo_range(KEYSPACE, &range).contains(&undo), range.contains(&key));
            prop_assert!(generation.pages_from(id).contains(&page));
            prop_assert!(generation.undo_range_above(id, Stamp(4)).contains(&undo));
            prop_assert!(!generation.undo_range_above(id, Stamp(5)).contains(&undo));
            prop_assert_eq!(page_id(&page), id);
            prop_assert_eq!(parse_mark_key(&mark), Some((key.clone(), number)));
            prop_assert!(is_escaped_key(ColumnFamily::Locks, &page) && is_escaped_key(ColumnFamily::Locks, &mark));
            prop_assert!(is_escaped_key(ColumnFamily::History, &undo));
            prop_assert!(!is_escaped_key(ColumnFamily::Locks, &page[..page.len() - 1]));
        }
    }
}
