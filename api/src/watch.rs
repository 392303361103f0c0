//! What a watch selects, and how far it has come in one shard.

use crate::{PlacementRange, Sharding, VersionVector, proto};
use bytes::Bytes;

/// The keys that a watch reports.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyFilter {
    /// The key, or the prefix.
    pub key: Bytes,
    /// Whether longer keys that start with it match too.
    pub is_prefix: bool,
}

impl KeyFilter {
    /// One key, or every key with a prefix.
    #[must_use]
    pub fn new(key: Bytes, is_prefix: bool) -> Self {
        KeyFilter { key, is_prefix }
    }

    /// Whether it selects this key.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        if self.is_prefix { key.starts_with(&self.key) } else { *key == *self.key }
    }

    /// The smallest range of placement keys that holds every match.
    #[must_use]
    pub fn placement_range(&self, sharding: Sharding) -> PlacementRange {
        if !self.is_prefix {
            let start = sharding.placement_key(&self.key);
            return PlacementRange { end: Some([&start[..], &[0]].concat().into()), start };
        }
        sharding.ordered_range(&PlacementRange::of_prefix(&self.key)).unwrap_or_else(PlacementRange::all)
    }
}

/// How far a watch has come in one shard. It is valid on every replica of that shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchPosition {
    /// CP: the seq of the first change that was not delivered.
    pub next_seq: u64,
    /// AP: writes that need not be delivered again.
    pub delivered: VersionVector,
    /// AP: writes that a replica must have before it may continue the watch, or it could deliver an older version of a
    /// key after a newer one.
    pub required: VersionVector,
    /// While the initial snapshot is being delivered: the placement key of its last row so far, empty before the
    /// first. The other fields then speak only of keys up to this one.
    pub snapshot_after: Option<Bytes>,
}

/// Bytes of a position's version vector, far above what replicas produce.
const VECTOR_BYTES_MAX: usize = 256 << 10;

impl WatchPosition {
    /// Where a watch continues in a child with this range, once it has finished the shard that was split. The children
    /// continue their parent's seqs.
    #[must_use]
    pub fn in_child(&self, range: &PlacementRange) -> Self {
        let snapshot_after = match &self.snapshot_after {
            Some(after) if *after < range.start => Some(Bytes::new()),
            Some(after) if range.contains(after) => Some(after.clone()),
            Some(_) | None => None,
        };
        WatchPosition { snapshot_after, ..self.clone() }
    }

    /// Reads the protocol's form; `None` if it is damaged.
    #[must_use]
    pub fn from_proto(position: &proto::ShardPosition) -> Option<Self> {
        let vector = |mut bytes: &[u8]| match bytes.len() {
            0 => Some(VersionVector::new()),
            1..=VECTOR_BYTES_MAX => VersionVector::decode_from(&mut bytes).filter(|_| bytes.is_empty()),
            _ => None,
        };
        Some(WatchPosition {
            next_seq: position.next_seq,
            delivered: vector(&position.delivered)?,
            required: vector(&position.required)?,
            snapshot_after: position.snapshot_after.clone(),
        })
    }
}

impl From<&WatchPosition> for proto::ShardPosition {
    fn from(position: &WatchPosition) -> Self {
        let encode = |vector: &VersionVector| {
            let mut bytes = Vec::new();
            if !vector.is_empty() {
                vector.encode_into(&mut bytes);
            }
            Bytes::from(bytes)
        };
        proto::ShardPosition {
            next_seq: position.next_seq,
            delivered: encode(&position.delivered),
            required: encode(&position.required),
            snapshot_after: position.snapshot_after.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn initial_rows_continue_in_the_child_that_has_the_last_one() {
        let in_children = |after: Option<&'static str>| {
            let parent = WatchPosition { next_seq: 7, snapshot_after: after.map(Bytes::from), ..Default::default() };
            let children = PlacementRange::cut(&["m".into()]);
            children.iter().map(|range| parent.in_child(range).snapshot_after).collect::<Vec<_>>()
        };
        assert_eq!(in_children(None), [None, None]);
        assert_eq!(in_children(Some("")), [Some(Bytes::new()), Some(Bytes::new())]);
        assert_eq!(in_children(Some("c")), [Some("c".into()), Some(Bytes::new())]);
        assert_eq!(in_children(Some("m")), [None, Some("m".into())]);
    }

    proptest! {
        #[test]
        fn placement_range_holds_every_match(
            key in prop::collection::vec(prop::sample::select(vec![0u8, 1, 254, 255]), 0..3),
            other in prop::collection::vec(prop::sample::select(vec![0u8, 1, 254, 255]), 1..4),
            is_prefix: bool,
        ) {
            let filter = KeyFilter::new(key.into(), is_prefix);
            let other = Bytes::from(other);
            prop_assert_eq!(filter.placement_range(Sharding::Range).contains(&other), filter.matches(&other));
            let placed = Sharding::Hash.placement_key(&other);
            prop_assert!(!filter.matches(&other) || filter.placement_range(Sharding::Hash).contains(&placed));
        }
    }
}
