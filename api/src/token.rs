//! Session tokens: per-shard positions or version vectors, for read-your-writes and monotonic reads.
//!
//! ```text
//!   version (1) │ keyspace (4) │ highest stamp (8) │ shards (2)
//!   version 1, CP, per shard: id (8) │ incarnation (4) │ term (8) │ index (8)
//!   version 2, AP, per shard: id (8) │ incarnation (4) │ vector
//! ```
//!
//! Two ids that no shard has carry what splits need:
//!
//! | id | term | index |
//! |---|---|---|
//! | 0 | the [floor](SessionToken::floor) | 0 |
//! | 2⁶⁴ − 1 | the shard that the token was cut for; 0 if it is whole | the session's highest shard id |
//!
//! An AP shard whose versions are ahead of the clocks has a second entry, under its id plus 2⁶³. Its vector has one
//! run, from 1 to the [version floor](SessionToken::version_floor), so that merging keeps the higher one.
//!
//! **Invariant.** Merging two tokens covers what either covers. A token implies nothing about another keyspace, and a
//! shard's position means something only in its incarnation.

use crate::{
    ids::{Actor, KeyspaceId, NodeId, ShardId, StartCount},
    level::Mode,
    receipt::Receipt,
    version::{LogPosition, Stamp},
    version_vector::VersionVector,
};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::{cmp::Ordering, collections::BTreeMap};
use thiserror::Error;

const FORMAT_POSITIONS: u8 = 1;
const FORMAT_VECTORS: u8 = 2;
const HEADER_BYTES: usize = 1 + 4 + 8 + 2;
const SHARD_BYTES: usize = 8 + 4 + 8 + 8;

const FLOOR_ENTRY: ShardId = ShardId(0);
const SCOPE_ENTRY: ShardId = ShardId(u64::MAX);

const FIRST_VERSION_FLOOR_ENTRY: ShardId = ShardId(1 << 63);

/// Stands in the vector of a version floor. No node has this id.
const VERSION_FLOOR_ACTOR: Actor = Actor { node: NodeId(0), start: StartCount(1) };

fn version_floor_entry(shard: ShardId) -> ShardId {
    ShardId(shard.0 | FIRST_VERSION_FLOOR_ENTRY.0)
}

/// A malformed session token.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("session token: {0}")]
pub struct TokenDecodeError(pub String);

/// A session's position in one CP shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardPosition {
    /// The shard's incarnation, which grows when a lost majority is recovered by a new group.
    pub incarnation: u32,
    /// The highest log position seen.
    pub position: LogPosition,
}

/// A session's version vector for one AP shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardVector {
    /// The shard's incarnation.
    pub incarnation: u32,
    /// The writes seen.
    pub writes: VersionVector,
}

/// What a session has seen of one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionToken {
    /// The keyspace id, which is never reused.
    pub keyspace: KeyspaceId,
    /// The highest stamp of any reply.
    pub stamp: Stamp,
    /// Per shard of a CP keyspace.
    pub shards: BTreeMap<ShardId, ShardPosition>,
    /// Per shard of an AP keyspace.
    pub vectors: BTreeMap<ShardId, ShardVector>,
}

impl SessionToken {
    /// An empty token for a keyspace.
    #[must_use]
    pub fn new(keyspace: KeyspaceId) -> Self {
        SessionToken { keyspace, ..SessionToken::default() }
    }

    /// The token that covers one reply from a shard of `keyspace`.
    #[must_use]
    pub fn of(keyspace: KeyspaceId, receipt: &Receipt) -> Self {
        let shard = receipt.shard;
        let incarnation = receipt.incarnation;
        let mut token = SessionToken { stamp: receipt.stamp, ..SessionToken::new(keyspace) };
        match receipt.mode {
            Mode::Cp => drop(token.shards.insert(shard, ShardPosition { incarnation, position: receipt.position })),
            Mode::Ap => {
                token.vectors.insert(shard, ShardVector { incarnation, writes: receipt.seen.clone() });
                if let Some(version) = receipt.version.filter(|version| version.stamp > receipt.stamp) {
                    let mut writes = VersionVector::new();
                    writes.add_run(VERSION_FLOOR_ACTOR, 1, version.stamp.0);
                    token.vectors.insert(version_floor_entry(shard), ShardVector { incarnation, writes });
                }
            }
        }
        if receipt.is_across_shards() {
            token.raise_floor(receipt.version.map_or(receipt.stamp, |version| version.stamp));
        }
        token
    }

    /// The part of the token that concerns one shard.
    #[must_use]
    pub fn of_shard(&self, shard: ShardId) -> Self {
        let entry = |id: ShardId| Some((id, *self.shards.get(&id)?));
        let vector = |id: ShardId| Some((id, self.vectors.get(&id)?.clone()));
        SessionToken {
            keyspace: self.keyspace,
            stamp: self.stamp,
            shards: [FLOOR_ENTRY, shard].into_iter().filter_map(entry).collect(),
            vectors: [shard, version_floor_entry(shard)].into_iter().filter_map(vector).collect(),
        }
    }

    /// The highest version that the session has seen in an AP shard, if that is ahead of the stamps of its replies. A
    /// write must exceed it.
    #[must_use]
    pub fn version_floor(&self, shard: ShardId, incarnation: u32) -> Option<Stamp> {
        let floor = self.vectors.get(&version_floor_entry(shard)).filter(|floor| floor.incarnation == incarnation)?;
        Some(Stamp(floor.writes.last_of(VERSION_FLOOR_ACTOR)))
    }

    /// The part of the token that a write needs: its version floors. `None` if it has none, as is usual.
    #[must_use]
    pub fn for_write(&self) -> Option<Self> {
        let floors = self.vectors.range(FIRST_VERSION_FLOOR_ENTRY..);
        let vectors: BTreeMap<_, _> = floors.map(|(id, floor)| (*id, floor.clone())).collect();
        (!vectors.is_empty()).then(|| SessionToken { stamp: self.stamp, vectors, ..SessionToken::new(self.keyspace) })
    }

    /// As [`SessionToken::of_shard`], for a token that has all that its session has seen. The part names the highest
    /// shard id of the whole, from which a node can tell whether the session knows of a split that the node does not.
    #[must_use]
    pub fn for_read_of(&self, shard: ShardId) -> Self {
        let mut part = self.of_shard(shard);
        if let Some(highest) = self.highest_shard() {
            part.set_entry(SCOPE_ENTRY, LogPosition { term: shard.0, index: highest.0 });
        }
        part
    }

    /// States that the token has all that its session has seen, so that it serves a read of any shard.
    pub fn mark_whole(&mut self) {
        if let Some(highest) = self.highest_shard() {
            self.set_entry(SCOPE_ENTRY, LogPosition { term: 0, index: highest.0 });
        }
    }

    /// The highest shard id that the session has seen; `None` unless the token is known to have all that concerns
    /// `shard`.
    #[must_use]
    pub fn highest_shard_for(&self, shard: ShardId) -> Option<ShardId> {
        let cut_for = self.shards.get(&SCOPE_ENTRY)?.position.term;
        if cut_for == 0 || cut_for == shard.0 { self.highest_shard() } else { None }
    }

    fn highest_shard(&self) -> Option<ShardId> {
        let stated = self.shards.get(&SCOPE_ENTRY).map(|scope| ShardId(scope.position.index));
        self.shards.range(..SCOPE_ENTRY).next_back().map(|(shard, _)| *shard).max(stated)
    }

    /// The CP shards in which the session has a position.
    pub fn shard_ids(&self) -> impl Iterator<Item = ShardId> {
        self.shards.keys().copied().filter(|id| ![FLOOR_ENTRY, SCOPE_ENTRY].contains(id))
    }

    /// A CP replica whose last version is below this stamp must catch up with its leader before a session read. It
    /// covers the writes for which the token has no position.
    #[must_use]
    pub fn floor(&self) -> Stamp {
        self.shards.get(&FLOOR_ENTRY).map_or(Stamp::default(), |floor| Stamp(floor.position.term))
    }

    /// Raises the [floor](SessionToken::floor) of a CP keyspace's token.
    pub fn raise_floor(&mut self, stamp: Stamp) {
        self.set_entry(FLOOR_ENTRY, LogPosition { term: self.floor().max(stamp).0, index: 0 });
    }

    fn set_entry(&mut self, id: ShardId, position: LogPosition) {
        self.shards.insert(id, ShardPosition { incarnation: 0, position });
    }

    /// Merges another token into this one. Returns false, changing nothing, if it is for another keyspace.
    pub fn merge(&mut self, other: &SessionToken) -> bool {
        if self.keyspace != other.keyspace {
            return false;
        }
        self.stamp = self.stamp.max(other.stamp);
        for (shard, seen) in &other.shards {
            let mine = self.shards.entry(*shard).or_insert(*seen);
            *mine = (*mine).max(*seen);
        }
        for (shard, seen) in &other.vectors {
            self.vectors.entry(*shard).or_default().merge(seen);
        }
        let stamp = self.stamp;
        let is_passed = |_: &ShardId, floor: &mut ShardVector| floor.writes.last_of(VERSION_FLOOR_ACTOR) <= stamp.0;
        self.vectors.extract_if(FIRST_VERSION_FLOOR_ENTRY.., is_passed).for_each(drop);
        true
    }

    /// Encodes the token.
    ///
    /// # Panics
    /// If it has shards of both modes, which a keyspace cannot have.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        assert!(self.shards.is_empty() || self.vectors.is_empty(), "a keyspace has one mode");
        let is_ap = !self.vectors.is_empty();
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + self.shards.len() * SHARD_BYTES);
        bytes.put_u8(if is_ap { FORMAT_VECTORS } else { FORMAT_POSITIONS });
        bytes.put_u32(self.keyspace.0);
        bytes.put_u64(self.stamp.0);
        let count = if is_ap { self.vectors.len() } else { self.shards.len() };
        bytes.put_u16(u16::try_from(count).expect("a keyspace has had at most twice 4,096 shards"));
        for (shard, seen) in &self.vectors {
            bytes.put_u64(shard.0);
            bytes.put_u32(seen.incarnation);
            seen.writes.encode_into(&mut bytes);
        }
        for (shard, seen) in &self.shards {
            bytes.put_u64(shard.0);
            bytes.put_u32(seen.incarnation);
            bytes.put_u64(seen.position.term);
            bytes.put_u64(seen.position.index);
        }
        bytes.freeze()
    }

    /// The inverse of [`SessionToken::encode`].
    ///
    /// # Errors
    /// Malformed input.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, TokenDecodeError> {
        let invalid = |why: &str| Err(TokenDecodeError(why.to_owned()));
        if bytes.len() < HEADER_BYTES {
            return invalid("too short: pass the token from a reply unchanged");
        }
        let format = bytes.get_u8();
        if !matches!(format, FORMAT_POSITIONS | FORMAT_VECTORS) {
            return invalid("unknown format version");
        }
        let keyspace = KeyspaceId(bytes.get_u32());
        let stamp = Stamp(bytes.get_u64());
        let count = usize::from(bytes.get_u16());
        let token = SessionToken { stamp, ..SessionToken::new(keyspace) };
        if format == FORMAT_VECTORS {
            let Some(vectors) = decode_vectors(bytes, count) else {
                return invalid("truncated or modified: pass the token from a reply unchanged");
            };
            return Ok(SessionToken { vectors, ..token });
        }
        if bytes.len() != count * SHARD_BYTES {
            return invalid("truncated: pass the token from a reply unchanged");
        }
        let shards = (0..count).map(|_| {
            let shard = ShardId(bytes.get_u64());
            let incarnation = bytes.get_u32();
            (
                shard,
                ShardPosition { incarnation, position: LogPosition { term: bytes.get_u64(), index: bytes.get_u64() } },
            )
        });
        Ok(SessionToken { shards: shards.collect(), ..token })
    }
}

/// An AP token has at least one shard, because an empty token is encoded in the CP format.
fn decode_vectors(mut bytes: &[u8], count: usize) -> Option<BTreeMap<ShardId, ShardVector>> {
    let mut vectors = BTreeMap::new();
    for _ in 0..count {
        let shard = ShardId(bytes.try_get_u64().ok()?);
        let incarnation = bytes.try_get_u32().ok()?;
        vectors.insert(shard, ShardVector { incarnation, writes: VersionVector::decode_from(&mut bytes)? });
    }
    (bytes.is_empty() && count > 0 && vectors.len() == count).then_some(vectors)
}

impl ShardVector {
    /// Of two incarnations only the newer one counts.
    fn merge(&mut self, other: &ShardVector) {
        match other.incarnation.cmp(&self.incarnation) {
            Ordering::Less => {}
            Ordering::Equal => self.writes.join(&other.writes),
            Ordering::Greater => self.clone_from(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Actor, NodeId, StartCount};
    use proptest::prelude::*;

    fn token(shards: &[(u64, u32, u64, u64)]) -> SessionToken {
        let shards = shards.iter().map(|(shard, incarnation, term, index)| {
            (
                ShardId(*shard),
                ShardPosition { incarnation: *incarnation, position: LogPosition { term: *term, index: *index } },
            )
        });
        SessionToken { stamp: Stamp(9), shards: shards.collect(), ..SessionToken::new(KeyspaceId(7)) }
    }

    fn seen(incarnation: u32, first: u64, last: u64) -> ShardVector {
        let mut writes = VersionVector::new();
        writes.add_run(Actor { node: NodeId(2), start: StartCount(1) }, first, last);
        ShardVector { incarnation, writes }
    }

    fn token_of_writes(shards: &[(u64, ShardVector)]) -> SessionToken {
        let vectors = shards.iter().map(|(shard, seen)| (ShardId(*shard), seen.clone())).collect();
        SessionToken { stamp: Stamp(9), vectors, ..SessionToken::new(KeyspaceId(7)) }
    }

    #[test]
    fn version_2_golden_bytes() {
        #[rustfmt::skip]
        let expected = [
            2, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 9, 0, 1, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 1,
            0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 1,
            0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 4,
        ];
        let token = token_of_writes(&[(3, seen(1, 1, 4))]);
        assert_eq!(token.encode(), expected.as_slice());
        assert_eq!(SessionToken::decode(&expected), Ok(token));
        assert!(SessionToken::decode(&expected[..expected.len() - 1]).is_err());
    }

    #[test]
    fn merge_joins_vectors_and_keeps_the_newest_incarnation() {
        let mut token = token_of_writes(&[(1, seen(0, 1, 4)), (2, seen(0, 1, 4))]);
        assert!(token.merge(&token_of_writes(&[(1, seen(0, 5, 9)), (2, seen(1, 7, 7))])));
        assert!(token.merge(&token_of_writes(&[(2, seen(0, 1, 9))])));
        assert_eq!(token, token_of_writes(&[(1, seen(0, 1, 9)), (2, seen(1, 7, 7))]));
    }

    #[test]
    fn version_1_golden_bytes() {
        let expected = [
            1, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 9, 0, 1, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 4, 0,
            0, 0, 0, 0, 0, 0, 5,
        ];
        assert_eq!(token(&[(3, 1, 4, 5)]).encode(), expected.as_slice());
        assert_eq!(SessionToken::decode(&expected), Ok(token(&[(3, 1, 4, 5)])));
    }

    #[test]
    fn merge_covers_both_tokens_and_rejects_another_keyspace() {
        let mut one = token(&[(1, 0, 2, 9), (2, 0, 1, 1)]);
        assert!(one.merge(&token(&[(1, 0, 2, 7), (3, 0, 1, 4)])));
        assert_eq!(one, token(&[(1, 0, 2, 9), (2, 0, 1, 1), (3, 0, 1, 4)]));
        assert!(!one.merge(&SessionToken::new(KeyspaceId(8))));
    }

    #[test]
    fn part_names_the_highest_shard_only_to_the_shard_that_it_was_cut_for() {
        let mut whole = token(&[(1, 0, 2, 9), (6, 1, 1, 4)]);
        let part = SessionToken::decode(&whole.for_read_of(ShardId(1)).encode()).unwrap();
        assert_eq!(part.shard_ids().collect::<Vec<_>>(), [ShardId(1)]);
        assert_eq!(part.highest_shard_for(ShardId(1)), Some(ShardId(6)));
        assert_eq!(part.highest_shard_for(ShardId(5)), None);
        assert_eq!(part.for_read_of(ShardId(1)), part, "forwarding loses nothing");
        assert_eq!(whole.of_shard(ShardId(1)).highest_shard_for(ShardId(1)), None, "a plain part names none");
        whole.mark_whole();
        assert!(whole.merge(&token(&[(8, 1, 1, 1)])));
        assert_eq!(whole.highest_shard_for(ShardId(5)), Some(ShardId(8)));
    }

    #[test]
    fn floor_only_rises_and_is_in_every_part() {
        let mut whole = token(&[(1, 0, 2, 9)]);
        let mut older = whole.clone();
        whole.raise_floor(Stamp(7));
        older.raise_floor(Stamp(5));
        assert!(whole.merge(&older));
        assert_eq!(whole.of_shard(ShardId(2)).floor(), Stamp(7));
    }

    #[test]
    fn token_of_receipt_has_its_shard_and_position() {
        let position = LogPosition { term: 4, index: 5 };
        let receipt = Receipt {
            mode: crate::Mode::Cp,
            level: None,
            shard: ShardId(3),
            epoch: 2,
            incarnation: 1,
            node: crate::NodeId(1),
            version: None,
            position,
            staleness: None,
            durable_replicas: 2,
            at_risk: None,
            stamp: Stamp(9),
            ack: None,
            seen: VersionVector::new(),
        };
        assert_eq!(SessionToken::of(KeyspaceId(7), &receipt), token(&[(3, 1, 4, 5)]));
        let across_shards = Receipt { level: Some(crate::ReadLevel::Linearizable), ..receipt.clone() };
        assert_eq!(SessionToken::of(KeyspaceId(7), &across_shards).floor(), Stamp(9));
        let receipt = Receipt { mode: crate::Mode::Ap, seen: seen(1, 1, 4).writes, ..receipt };
        assert_eq!(SessionToken::of(KeyspaceId(7), &receipt), token_of_writes(&[(3, seen(1, 1, 4))]));
    }

    proptest! {
        #[test]
        fn any_token_round_trips(rows in proptest::collection::vec(any::<(u64, u32, u64, u64)>(), 0..9)) {
            let token = token(&rows);
            prop_assert_eq!(SessionToken::decode(&token.encode()), Ok(token));
        }
    }

    /// Also splices random bytes onto a valid prefix, which random input rarely has.
    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        bolero::check!().with_iterations(2_000).with_max_len(160).for_each(|input: &[u8]| {
            for valid in [token(&[(1, 2, 3, 4), (5, 6, 7, 8)]), token_of_writes(&[(1, seen(2, 3, 4))])] {
                let valid = valid.encode();
                let kept = input.first().map_or(0, |at| usize::from(*at) % (valid.len() + 1));
                let spliced = [&valid[..kept], input.get(1..).unwrap_or_default()].concat();
                for bytes in [input, &spliced[..]] {
                    if let Ok(token) = SessionToken::decode(bytes) {
                        assert_eq!(SessionToken::decode(&token.encode()), Ok(token));
                    }
                }
            }
        });
    }
}
