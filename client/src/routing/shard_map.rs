//! The shard map of one keyspace: each key's shard, replicas and leader. Pure.
//!
//! ```text
//!   key ── sharding ──▶ placement key ── binary search over range starts ──▶ shard ──▶ leader, replicas, epoch
//! ```
//!
//! The map of a caller with grants on only some prefixes has gaps: it has only the parts of shards that those cover.
//!
//! **Invariant.** An older revision never replaces a newer one, and a shard never replaces those that it was split
//! into. If a response names no leader, the last known leader is kept.

use super::zones::LocalDefaults;
use bytes::Bytes;
use kvorum_api::{
    KeyspaceId, Mode, PlacementRange, ReadLevel, Receipt, ShardId, Sharding, WriteAck, proto, zone::LOCAL_QUORUM_LEVEL,
};
use std::{collections::BTreeMap, mem::discriminant, sync::Arc, time::Duration};

/// How long the default levels of an AP keyspace in use are believed.
const LOCAL_DEFAULTS_AGE_MS_MAX: u64 = 10_000;

/// An address, `host:port`.
pub(crate) type Address = Arc<str>;

/// Cached routing information for one keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyspaceMap {
    pub(crate) id: KeyspaceId,
    pub(crate) mode: Mode,
    /// The merge rule; empty in CP.
    pub(crate) merge: String,
    pub(crate) value_bytes_max: u64,
    pub(crate) sharding: Sharding,
    /// The default read level.
    pub(crate) read_level: Option<ReadLevel>,
    pub(crate) local_defaults: LocalDefaults,
    /// The cluster's time, in milliseconds, at which `local_defaults` are due to be fetched again; 0 if not yet set.
    defaults_due_ms: u64,
    pub(crate) revision: u64,
    /// The revision that the shards are from. A handshake for another keyspace raises only `revision`.
    pub(crate) shards_revision: u64,
    /// In placement order.
    shards: Vec<ShardEntry>,
}

/// Cached routing information for one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ShardEntry {
    pub(crate) id: ShardId,
    pub(crate) range: PlacementRange,
    pub(crate) epoch: u64,
    pub(crate) incarnation: u32,
    pub(crate) replicas: Arc<[Address]>,
    pub(crate) leader: Option<Address>,
}

impl KeyspaceMap {
    /// Builds the map from a handshake response. `known` is the previous map, if any.
    pub(crate) fn from_handshake(keyspace: &proto::Keyspace, revision: u64, known: Option<&KeyspaceMap>) -> Self {
        let id = KeyspaceId(keyspace.id);
        let known = known.filter(|known| known.id == id);
        // A handshake for another keyspace lists this one without its shards.
        let keeps = known.is_some_and(|known| keyspace.shards.is_empty() || revision < known.revision);
        let shards = match known {
            Some(known) if keeps => known.shards.clone(),
            _ => {
                let leaders: BTreeMap<ShardId, &Address> =
                    known.iter().flat_map(|known| &known.shards).filter_map(ShardEntry::named_leader).collect();
                let last_leader = |shard: &proto::Shard| leaders.get(&ShardId(shard.id)).copied().cloned();
                let entries = keyspace.shards.iter().map(|shard| ShardEntry::read(shard, last_leader(shard)));
                let mut shards: Vec<ShardEntry> = entries.collect();
                shards.sort_by(|left, right| left.range.start.cmp(&right.range.start));
                match known {
                    Some(known) => known.keep_splits(shards),
                    None => shards,
                }
            }
        };
        KeyspaceMap {
            id,
            mode: Mode::parse(&keyspace.mode).unwrap_or(Mode::Cp),
            merge: keyspace.merge.clone(),
            value_bytes_max: keyspace.value_bytes_max,
            sharding: Sharding::of_handshake(keyspace),
            read_level: parse_level(&keyspace.read_level),
            local_defaults: LocalDefaults {
                reads: keyspace.read_level == LOCAL_QUORUM_LEVEL,
                writes: WriteAck::parse(&keyspace.write_ack) == Some(WriteAck::LocalQuorum),
            },
            defaults_due_ms: 0,
            revision: known.map_or(revision, |known| known.revision.max(revision)),
            shards_revision: match known {
                Some(known) if keeps => known.shards_revision,
                _ => revision,
            },
            shards,
        }
    }

    /// Replaces each of `shards` that this map knows to be split. A node may learn of a newer revision before it learns
    /// of a seal.
    fn keep_splits(&self, shards: Vec<ShardEntry>) -> Vec<ShardEntry> {
        let mut kept = Vec::with_capacity(shards.len());
        for shard in shards {
            let known: Vec<&ShardEntry> = self.shards_in(&shard.range).collect();
            let is_inside = |entry: &&ShardEntry| entry.range.intersection(&shard.range) == entry.range;
            // The grants of a caller may lie within one child.
            let is_split = known.first().is_some_and(|entry| entry.id != shard.id);
            if is_split && known.iter().all(|entry| entry.epoch > shard.epoch && is_inside(entry)) {
                kept.extend(known.into_iter().cloned());
            } else {
                kept.push(shard);
            }
        }
        kept
    }

    /// Adopts the level of a read that named none, so that a handle sends its token once the default is `session`.
    /// Returns `false` if the map should be fetched again. In a frame `local_quorum` reads as `quorum`, so the map of
    /// an AP keyspace also ages.
    pub(crate) fn check_defaults(&mut self, receipt: &Receipt) -> bool {
        if receipt.mode != self.mode {
            return true;
        }
        if let Some(level) = receipt.level
            && self.read_level.is_none_or(|cached| discriminant(&cached) != discriminant(&level))
        {
            self.read_level = Some(level);
            return false;
        }
        if self.mode == Mode::Cp {
            return true;
        }
        if receipt.ack.is_some_and(|ack| (ack == WriteAck::LocalQuorum) != self.local_defaults.writes) {
            return false;
        }
        let now_ms = receipt.stamp.ms();
        if now_ms < self.defaults_due_ms {
            return true;
        }
        std::mem::replace(&mut self.defaults_due_ms, now_ms + LOCAL_DEFAULTS_AGE_MS_MAX) == 0
    }

    /// Whether `other` sends every key to the same shard.
    pub(crate) fn routes_like(&self, other: &KeyspaceMap) -> bool {
        let same = |(left, right): (&ShardEntry, &ShardEntry)| left.id == right.id && left.range == right.range;
        self.id == other.id
            && self.sharding == other.sharding
            && self.shards.len() == other.shards.len()
            && self.shards.iter().zip(&other.shards).all(same)
    }

    /// The shard that contains a placement key.
    pub(crate) fn shard_of(&self, placement: &[u8]) -> Option<&ShardEntry> {
        self.index_of(placement).map(|index| &self.shards[index])
    }

    /// The shard of a target, or at a gap in the map the next one after it.
    pub(crate) fn shard_from(&self, target: &Target) -> Option<&ShardEntry> {
        let start = target.with_placement(self.sharding, Bytes::copy_from_slice);
        self.shards.iter().find(|shard| shard.range.end.as_ref().is_none_or(|end| start < *end))
    }

    /// The shards that overlap a range, in placement order.
    pub(crate) fn shards_in(&self, range: &PlacementRange) -> impl Iterator<Item = &ShardEntry> {
        let ends_before = |shard: &ShardEntry| shard.range.end.as_ref().is_some_and(|end| *end <= range.start);
        let first = self.shards.partition_point(ends_before);
        self.shards[first..].iter().take_while(|shard| range.end.as_ref().is_none_or(|end| shard.range.start < *end))
    }

    /// Whether the map has the shard of every placement key in `range`.
    pub(crate) fn covers(&self, range: &PlacementRange) -> bool {
        let mut next = &range.start;
        while let Some(shard) = self.shard_of(next) {
            match &shard.range.end {
                Some(end) if range.end.as_ref().is_none_or(|last| end < last) => next = end,
                Some(_) | None => return true,
            }
        }
        false
    }

    /// The shard of a target, for updating the leader.
    pub(crate) fn shard_of_mut(&mut self, target: &Target) -> Option<&mut ShardEntry> {
        let index = target.with_placement(self.sharding, |placement| self.index_of(placement))?;
        Some(&mut self.shards[index])
    }

    /// The shard with the last placement keys below `end`, or of all keys with `None`. A gap there has no shard.
    pub(crate) fn shard_below(&self, end: Option<&[u8]>) -> Option<&ShardEntry> {
        let Some(end) = end else { return self.shards.last().filter(|entry| entry.range.end.is_none()) };
        let entry = self.shards.iter().rev().find(|entry| entry.range.start.as_ref() < end)?;
        if entry.range.end.as_deref().is_none_or(|own| end <= own) { Some(entry) } else { None }
    }

    /// Replaces one shard's entry, except its range, which never changes. Returns `false` if the shard is unknown: the
    /// whole map is stale.
    pub(crate) fn replace(&mut self, shard: &proto::Shard) -> bool {
        let Some(index) = self.shards.iter().position(|entry| entry.id == ShardId(shard.id)) else { return false };
        let known = &mut self.shards[index];
        *known = ShardEntry { range: known.range.clone(), ..ShardEntry::read(shard, known.leader.clone()) };
        true
    }

    /// The addresses of all replicas.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.shards.iter().flat_map(|entry| entry.replicas.iter())
    }

    pub(crate) fn shard_count(&self) -> usize {
        self.shards.len()
    }

    pub(crate) fn has_shards(&self) -> bool {
        !self.shards.is_empty()
    }

    fn index_of(&self, placement: &[u8]) -> Option<usize> {
        let after = self.shards.partition_point(|entry| entry.range.start.as_ref() <= placement);
        after.checked_sub(1).filter(|index| self.shards[*index].range.contains(placement))
    }
}

impl ShardEntry {
    fn named_leader(&self) -> Option<(ShardId, &Address)> {
        self.leader.as_ref().map(|leader| (self.id, leader))
    }

    fn read(shard: &proto::Shard, last_leader: Option<Address>) -> Self {
        let named = shard.replicas.iter().filter(|replica| !replica.address.is_empty());
        let leader = named.clone().find(|replica| shard.leader == Some(replica.node));
        ShardEntry {
            id: ShardId(shard.id),
            range: PlacementRange { start: shard.start.clone(), end: shard.end.clone() },
            epoch: shard.epoch,
            incarnation: shard.incarnation,
            replicas: named.map(|replica| Address::from(replica.address.as_str())).collect(),
            leader: leader.map(|replica| Address::from(replica.address.as_str())).or(last_leader),
        }
    }
}

/// Selects the shard that serves a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The shard of this key.
    Key(Bytes),
    /// The shard of this placement key.
    Placement(Bytes),
}

impl Target {
    pub(crate) fn with_placement<T>(&self, sharding: Sharding, read: impl FnOnce(&[u8]) -> T) -> T {
        match self {
            Target::Key(key) => sharding.with_placement_key(key, read),
            Target::Placement(placement) => read(placement),
        }
    }
}

/// Parses a read level as written in configuration and receipts, such as `local` or `bounded(200ms)`.
pub(crate) fn parse_level(text: &str) -> Option<ReadLevel> {
    let plain = [ReadLevel::Linearizable, ReadLevel::Session, ReadLevel::Local, ReadLevel::One, ReadLevel::Quorum];
    if let Some(level) = plain.into_iter().chain([ReadLevel::All]).find(|level| level.as_str() == text) {
        return Some(level);
    }
    let bound = text.strip_prefix("bounded")?;
    let ms = bound.strip_prefix('(').and_then(|rest| rest.strip_suffix("ms)")).unwrap_or("0");
    Some(ReadLevel::Bounded(Duration::from_millis(ms.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn replica(node: u64) -> proto::Replica {
        proto::Replica { id: node, node, address: format!("n{node}:1") }
    }

    fn keyspace(ranges: &[PlacementRange], leader: Option<u64>) -> proto::Keyspace {
        let shards = ranges.iter().zip(1..).map(|(range, id)| proto::Shard {
            id,
            epoch: 1,
            leader,
            replicas: vec![replica(1), replica(2)],
            start: range.start.clone(),
            end: range.end.clone(),
            incarnation: 0,
        });
        let shards = shards.collect();
        proto::Keyspace { name: "k".into(), id: 7, shard_by: "hash".into(), shards, ..Default::default() }
    }

    fn leader_at<'a>(map: &'a KeyspaceMap, placement: &[u8]) -> Option<&'a str> {
        map.shard_of(placement).and_then(|entry| entry.leader.as_deref())
    }

    #[test]
    fn handshake_without_leader_keeps_last_known_leader() {
        let all = [PlacementRange::all()];
        let map = KeyspaceMap::from_handshake(&keyspace(&all, Some(2)), 4, None);
        assert_eq!(leader_at(&map, b"x"), Some("n2:1"));
        let map = KeyspaceMap::from_handshake(&keyspace(&all, None), 4, Some(&map));
        assert_eq!(leader_at(&map, b"x"), Some("n2:1"));
        let again = proto::Keyspace { id: 8, ..keyspace(&all, None) };
        let map = KeyspaceMap::from_handshake(&again, 5, Some(&map));
        assert_eq!(leader_at(&map, b"x"), None, "another keyspace of the same name");
    }

    #[test]
    fn older_or_empty_map_does_not_replace_shards() {
        let halves = PlacementRange::of_hashes(2);
        let map = KeyspaceMap::from_handshake(&keyspace(&halves, Some(1)), 9, None);
        let older = KeyspaceMap::from_handshake(&keyspace(&[PlacementRange::all()], Some(1)), 8, Some(&map));
        assert!(older.routes_like(&map) && older.revision == 9);
        let empty = KeyspaceMap::from_handshake(&keyspace(&[], None), 10, Some(&map));
        assert!(empty.routes_like(&map) && empty.has_shards());
    }

    #[test]
    fn replacing_one_shard_leaves_others_unchanged() {
        let mut map = KeyspaceMap::from_handshake(&keyspace(&PlacementRange::of_hashes(4), Some(1)), 9, None);
        let before = map.clone();
        let update = proto::Shard { id: 3, epoch: 2, replicas: vec![replica(5)], ..Default::default() };
        assert!(map.replace(&update));
        assert_eq!((map.shards[2].epoch, map.shards[2].leader.as_deref()), (2, Some("n1:1")));
        assert_eq!((&map.shards[..2], &map.shards[3]), (&before.shards[..2], &before.shards[3]));
        assert!(map.routes_like(&before));
        assert!(!map.replace(&proto::Shard { id: 99, ..Default::default() }));
    }

    #[test]
    fn gap_in_the_map_belongs_to_no_shard() {
        let range = |start: &'static str, end: &'static str| PlacementRange {
            start: Bytes::from(start),
            end: Some(Bytes::from(end)),
        };
        let map =
            KeyspaceMap::from_handshake(&keyspace(&[range("b", "c"), range("c", "d"), range("f", "g")], None), 1, None);
        assert!(map.covers(&range("b", "d")) && map.covers(&range("fa", "fb")));
        for partly_known in [range("a", "c"), range("c", "e"), range("b", "g"), PlacementRange::all()] {
            assert!(!map.covers(&partly_known), "{partly_known:?}");
        }
        assert_eq!(Vec::from_iter(map.shards_in(&range("e", "z")).map(|entry| entry.id)), [ShardId(3)]);
        let below = |end: Option<&str>| map.shard_below(end.map(str::as_bytes)).map(|entry| entry.id);
        assert_eq!(below(Some("d")), Some(ShardId(2)));
        assert_eq!(below(Some("f")), None);
        assert_eq!(below(None), None);
    }

    #[test]
    fn default_level_is_parsed_with_its_bound() {
        let described = proto::Keyspace { read_level: "bounded(200ms)".into(), ..keyspace(&[], None) };
        let level = KeyspaceMap::from_handshake(&described, 1, None).read_level;
        assert_eq!(level, Some(ReadLevel::Bounded(Duration::from_millis(200))));
    }

    #[test]
    fn newer_revision_that_lacks_a_seal_does_not_bring_the_parent_back() {
        let parent = keyspace(&PlacementRange::of_hashes(1), None);
        let mut children = keyspace(&PlacementRange::of_hashes(2), None);
        for shard in &mut children.shards {
            shard.id += 1;
            shard.epoch += 1;
        }
        let split = KeyspaceMap::from_handshake(&children, 5, None);
        assert!(KeyspaceMap::from_handshake(&parent, 7, Some(&split)).routes_like(&split));
    }

    proptest! {
        #[test]
        fn every_key_maps_to_the_shard_that_contains_it(
            key in prop::collection::vec(any::<u8>(), 1..20), shards in 1..1_200_u32,
        ) {
            let map = KeyspaceMap::from_handshake(&keyspace(&PlacementRange::of_hashes(shards), Some(1)), 1, None);
            let placement = Target::Key(key.into()).with_placement(map.sharding, Bytes::copy_from_slice);
            let entry = map.shard_of(&placement).expect("the ranges cover everything");
            prop_assert!(entry.range.contains(&placement));
        }
    }
}
