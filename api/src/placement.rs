//! Key placement: maps a key to its shard, by range or by hash.
//!
//! ```text
//!   range         placement key = the key
//!   hash          placement key = 2 bytes of the key's hash, then the key
//!   partitioned   placement key = 2 bytes of the partition key's hash, then the key
//! ```
//!
//! Every shard is a contiguous range of placement keys, whatever the sharding, so that a split or a merge rewrites no
//! data.
//!
//! **Invariant.** The mapping is on disk and in every client: it never changes for a sharding that exists.

use crate::{partition::Delimiter, proto};
use bytes::{BufMut, Bytes, BytesMut};
use std::fmt;
use xxhash_rust::xxh3::xxh3_64;

/// Bytes of hash in front of the key.
pub const HASH_BYTES: usize = 2;

/// Shards of one keyspace, at most.
pub const SHARDS_MAX: u32 = 4_096;

/// How keys become placement keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Sharding {
    /// The key itself: adjacent keys stay together, and range scans are cheap.
    Range,
    /// A hash prefix: load spreads evenly, but a key range spans all shards.
    Hash,
    /// As `Hash`, but only the partition key is hashed. The keys of a partition are in one shard, in key order.
    Partitioned(Delimiter),
}

fn hash_prefix(hashed: &[u8]) -> [u8; HASH_BYTES] {
    ((xxh3_64(hashed) >> 48) as u16).to_be_bytes()
}

impl Sharding {
    /// The word used on the wire, in configuration and on the command line.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Sharding::Range => "range",
            Sharding::Hash | Sharding::Partitioned(_) => "hash",
        }
    }

    /// The reverse of [`Sharding::as_str`], which leaves out the delimiter. See [`Sharding::keeping_together`].
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        [Sharding::Range, Sharding::Hash].into_iter().find(|sharding| sharding.as_str() == word)
    }

    /// The sharding of a described keyspace.
    #[must_use]
    pub fn of_spec(spec: &proto::KeyspaceSpec) -> Self {
        let sharding = Sharding::parse(&spec.shard_by).unwrap_or(Sharding::Range);
        sharding.keeping_together(spec.keep_together.as_deref().unwrap_or_default())
    }

    /// The sharding of a keyspace in a handshake.
    #[must_use]
    pub fn of_handshake(keyspace: &proto::Keyspace) -> Self {
        Sharding::parse(&keyspace.shard_by).unwrap_or(Sharding::Range).keeping_together(&keyspace.keep_together)
    }

    /// This kind of sharding with the delimiter of `--keep-together`, which is empty for none. A delimiter does not
    /// change the placement keys of ranges.
    #[must_use]
    pub fn keeping_together(self, delimiter: &[u8]) -> Self {
        if self.is_hashed() { Delimiter::new(delimiter).map_or(Sharding::Hash, Sharding::Partitioned) } else { self }
    }

    /// The delimiter of its partition keys, if it has them.
    #[must_use]
    pub fn delimiter(self) -> Option<Bytes> {
        match self {
            Sharding::Range | Sharding::Hash => None,
            Sharding::Partitioned(delimiter) => Some(Bytes::copy_from_slice(delimiter.as_bytes())),
        }
    }

    /// Whether its placement keys begin with a hash.
    #[must_use]
    pub const fn is_hashed(self) -> bool {
        !matches!(self, Sharding::Range)
    }

    /// The bytes that a placement key has in front of the key.
    #[must_use]
    pub const fn prefix_bytes(self) -> usize {
        if self.is_hashed() { HASH_BYTES } else { 0 }
    }

    fn hash_of(self, key: &[u8]) -> [u8; HASH_BYTES] {
        match self {
            Sharding::Partitioned(delimiter) if let Some(partition) = delimiter.partition_of(key) => {
                hash_prefix(partition.hashed)
            }
            _ => hash_prefix(key),
        }
    }

    /// The placement keys of a range of keys, if they are contiguous and in key order. That holds for every range with
    /// range sharding, and for a range within one partition. Otherwise every shard may have some of the keys.
    ///
    /// ```
    /// use kvorum_api::{PlacementRange, Sharding};
    ///
    /// let sharding = Sharding::Hash.keeping_together(b"/");
    /// assert!(sharding.ordered_range(&PlacementRange::of_prefix(b"ann/2026")).is_some());
    /// assert!(sharding.ordered_range(&PlacementRange::of_prefix(b"ann")).is_none());
    /// ```
    #[must_use]
    pub fn ordered_range(self, keys: &PlacementRange) -> Option<PlacementRange> {
        let partition = match self {
            Sharding::Range => return Some(keys.clone()),
            Sharding::Hash => return None,
            Sharding::Partitioned(delimiter) => delimiter.partition_of(&keys.start)?,
        };
        if let Some(limit) = prefix_end(partition.prefix)
            && keys.end.as_ref().is_none_or(|end| end[..] > limit[..])
        {
            return None;
        }
        let hash = hash_prefix(partition.hashed);
        let placed = |key: &[u8]| Bytes::from([&hash[..], key].concat());
        let end = match &keys.end {
            Some(end) => Some(placed(end)),
            None => prefix_end(&hash).map(Bytes::from),
        };
        Some(PlacementRange { start: placed(&keys.start), end })
    }

    /// The placement key of a key.
    #[must_use]
    pub fn placement_key(self, key: &Bytes) -> Bytes {
        match self {
            Sharding::Range => key.clone(),
            Sharding::Hash | Sharding::Partitioned(_) => {
                let mut placement = BytesMut::with_capacity(HASH_BYTES + key.len());
                placement.put_slice(&self.hash_of(key));
                placement.put_slice(key);
                placement.freeze()
            }
        }
    }

    /// Calls `read` with the placement key of a key, which needs no allocation unless the key is long.
    #[doc(hidden)]
    pub fn with_placement_key<T>(self, key: &Bytes, read: impl FnOnce(&[u8]) -> T) -> T {
        if self == Sharding::Range {
            return read(key);
        }
        let mut buffer = [0_u8; 128];
        let Some(placement) = buffer.get_mut(..HASH_BYTES + key.len()) else { return read(&self.placement_key(key)) };
        placement[..HASH_BYTES].copy_from_slice(&self.hash_of(key));
        placement[HASH_BYTES..].copy_from_slice(key);
        read(placement)
    }

    /// The key of a placement key. Shares its memory.
    ///
    /// # Panics
    /// If `placement` is shorter than what [`Sharding::placement_key`] gives.
    #[must_use]
    pub fn key(self, placement: &Bytes) -> Bytes {
        match self {
            Sharding::Range => placement.clone(),
            Sharding::Hash | Sharding::Partitioned(_) => placement.slice(HASH_BYTES..),
        }
    }
}

impl fmt::Display for Sharding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A contiguous range of placement keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PlacementRange {
    /// Inclusive; empty = from the first key.
    pub start: Bytes,
    /// Exclusive; `None` = to the last key.
    pub end: Option<Bytes>,
}

impl PlacementRange {
    /// Every placement key there is.
    #[must_use]
    pub fn all() -> Self {
        PlacementRange::default()
    }

    /// The keys that begin with `prefix`.
    #[must_use]
    pub fn of_prefix(prefix: &[u8]) -> Self {
        PlacementRange { start: Bytes::copy_from_slice(prefix), end: prefix_end(prefix).map(Bytes::from) }
    }

    /// Whether a placement key lies in it.
    #[must_use]
    pub fn contains(&self, placement: &[u8]) -> bool {
        placement >= self.start.as_ref() && self.end.as_ref().is_none_or(|end| placement < end.as_ref())
    }

    /// The overlap of two ranges, which may contain no key.
    #[must_use]
    pub fn intersection(&self, other: &PlacementRange) -> Self {
        let end = match (&self.end, &other.end) {
            (Some(left), Some(right)) => Some(left.min(right).clone()),
            (end, None) | (None, end) => end.clone(),
        };
        PlacementRange { start: self.start.clone().max(other.start.clone()), end }
    }

    /// The ranges of a keyspace that is cut at `points`: one more than there are points.
    ///
    /// # Panics
    /// If the points are empty keys, or not in ascending order.
    #[must_use]
    pub fn cut(points: &[Bytes]) -> Vec<Self> {
        assert!(points.iter().all(|point| !point.is_empty()), "a split point is a key");
        assert!(points.is_sorted_by(|left, right| left < right), "split points ascend");
        let starts = std::iter::once(Bytes::new()).chain(points.iter().cloned());
        let ends = points.iter().cloned().map(Some).chain(std::iter::once(None));
        starts.zip(ends).map(|(start, end)| PlacementRange { start, end }).collect()
    }

    /// Splits the hash space into `shards` equal ranges.
    ///
    /// # Panics
    /// If `shards` is 0 or above [`SHARDS_MAX`].
    #[must_use]
    pub fn of_hashes(shards: u32) -> Vec<Self> {
        assert!((1..=SHARDS_MAX).contains(&shards), "1 to {SHARDS_MAX} shards");
        let points = (1..shards).map(|part| {
            let first = u64::from(part) * (1 << 16) / u64::from(shards);
            Bytes::copy_from_slice(&(first as u16).to_be_bytes())
        });
        PlacementRange::cut(&points.collect::<Vec<_>>())
    }
}

/// The smallest key above every key that begins with `prefix`: the exclusive end of a prefix scan. `None` if there is
/// no such key, because the prefix is empty or all `0xff`.
///
/// ```
/// assert_eq!(kvorum_api::prefix_end(b"user/"), Some(b"user0".to_vec()));
/// assert_eq!(kvorum_api::prefix_end(b"a\xff"), Some(b"b".to_vec()));
/// assert_eq!(kvorum_api::prefix_end(b""), None);
/// ```
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

/// Parses replica counts by zone, such as `eu=3,us=3`, and orders them by zone.
///
/// # Errors
/// What is wrong with the text.
#[doc(hidden)]
pub fn zone_counts(text: &str) -> Result<Vec<(String, u32)>, &'static str> {
    const FORM: &str = "write each zone with a count from 1 to 255, such as eu=3,us=3";
    let mut counts = std::collections::BTreeMap::new();
    for part in text.split(',') {
        let (zone, count) = part.rsplit_once('=').ok_or(FORM)?;
        let zone = zone.trim();
        let count: u8 = count.trim().parse().map_err(|_| FORM)?;
        if zone.is_empty() || count == 0 {
            return Err(FORM);
        }
        if counts.insert(zone.to_owned(), u32::from(count)).is_some() {
            return Err("a zone is named twice: give each one count");
        }
    }
    Ok(counts.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The hash prefixes stored keys, so it must never change.
    #[test]
    fn hash_prefix_is_stable() {
        let key = Bytes::from_static(b"order-1001");
        let expected = ((xxh3_64(b"order-1001") >> 48) as u16).to_be_bytes();
        assert_eq!(Sharding::Hash.placement_key(&key)[..2], expected);
        assert_eq!(xxh3_64(b""), 0x2d06_8005_38d3_94c2, "xxh3 as published");
    }

    /// The values are the first two bytes of XXH3 as its reference implementation computes it.
    #[test]
    fn partitioned_placement_keys_are_stable() {
        for (delimiter, key, hash) in [
            ("/", "ann/", 0x0dbd_u16),
            ("/", "ann/2026/1", 0x0dbd),
            ("/", "ann", 0x482c),
            ("::", "a::b::c", 0x544e),
            ("{}", "{user1000}.following", 0xb03c),
            ("{}", "cart:{user1000}", 0xb03c),
            ("{}", "user1000", 0xb03c),
            ("{}", "foo{}{bar}", 0xc183),
        ] {
            let placement = Sharding::Hash.keeping_together(delimiter.as_bytes()).placement_key(&key.into());
            assert_eq!(placement, [&hash.to_be_bytes(), key.as_bytes()].concat(), "{key}");
        }
    }

    #[test]
    fn only_a_range_within_one_partition_is_ordered() {
        for (delimiter, start, end, is_ordered) in [
            ("/", "ann/", Some("ann0"), true),
            ("/", "ann/3", Some("ann/5"), true),
            ("/", "ann/3", Some("ann1"), false),
            ("/", "ann/3", None, false),
            ("/", "ann", Some("ann0"), false),
            ("{}", "cart:{ann}", Some("cart:{ann~"), true),
            ("{}", "cart:{ann", Some("cart:{ano"), false),
        ] {
            let keys = PlacementRange { start: start.into(), end: end.map(Bytes::from) };
            let placed = Sharding::Hash.keeping_together(delimiter.as_bytes()).ordered_range(&keys);
            assert_eq!(placed.is_some(), is_ordered, "{keys:?}");
        }
    }

    /// Short keys over few bytes, so that they often have a delimiter and share it.
    fn delimited_key() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(proptest::sample::select(&b"a/{}\xff"[..]), 0..4)
    }

    fn any_range() -> impl Strategy<Value = PlacementRange> {
        let key = || proptest::collection::vec(0..3u8, 0..3).prop_map(Bytes::from);
        (key(), proptest::option::of(key())).prop_map(|(start, end)| PlacementRange { start, end })
    }

    proptest! {
        #[test]
        fn ordered_range_has_exactly_the_placements_of_its_keys(
            (delimiter, prefix) in proptest::sample::select(
                vec![(&b"/"[..], &b"a/"[..]), (&b"{}"[..], &b"{a}"[..]), (&b"\xff"[..], &b"\xff"[..])]
            ),
            start in delimited_key(),
            end in proptest::option::of(delimited_key()),
            key in delimited_key(),
            has_prefix: bool,
        ) {
            let sharding = Sharding::Hash.keeping_together(delimiter);
            let prefixed = |rest: Vec<u8>| Bytes::from([prefix, &rest].concat());
            let end = end.map(prefixed).or(PlacementRange::of_prefix(prefix).end);
            let keys = PlacementRange { start: prefixed(start), end };
            let key = if has_prefix { prefixed(key) } else { key.into() };
            let placed = sharding.ordered_range(&keys).unwrap();
            prop_assert_eq!(placed.contains(&sharding.placement_key(&key)), keys.contains(&key));
        }

        #[test]
        fn intersection_contains_keys_of_both(
            left in any_range(), right in any_range(), key in proptest::collection::vec(0..3u8, 0..4)
        ) {
            let both = left.contains(&key) && right.contains(&key);
            prop_assert_eq!(left.intersection(&right).contains(&key), both);
        }

        #[test]
        fn key_round_trips_through_placement_key(key in proptest::collection::vec(any::<u8>(), 1..40)) {
            let key = Bytes::from(key);
            for sharding in [Sharding::Range, Sharding::Hash] {
                prop_assert_eq!(sharding.key(&sharding.placement_key(&key)), key.clone());
            }
        }

        #[test]
        fn every_placement_lies_in_exactly_one_shard(
            key in proptest::collection::vec(any::<u8>(), 1..40),
            shards in 1..300_u32,
        ) {
            let placement = Sharding::Hash.placement_key(&Bytes::from(key));
            let ranges = PlacementRange::of_hashes(shards);
            prop_assert_eq!(ranges.len(), shards as usize);
            prop_assert_eq!(ranges.iter().filter(|range| range.contains(&placement)).count(), 1);
        }
    }

    #[test]
    fn borrowed_placement_key_equals_the_owned_one() {
        for sharding in [Sharding::Range, Sharding::Hash, Sharding::Hash.keeping_together(b"/")] {
            for length in 0..200_u8 {
                let key: Bytes = (0..length).collect();
                assert_eq!(sharding.with_placement_key(&key, Bytes::copy_from_slice), sharding.placement_key(&key));
            }
        }
    }
}
