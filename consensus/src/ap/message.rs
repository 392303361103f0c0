//! What leaderless replicas say to each other, as bytes.
//!
//! ```text
//!   store      a merge, as the log has it               answer: │ 2 │ word │ count │ (place 4, stamp 8, unseen?) … │
//!   ask        │ 2 │ epoch 8 │ imprint it has? │ key │      answer: │ 2 │ word │ same? │ entry? │ shows? │ covers │
//!   compare    │ 1 │ vector │                                                      answer: the same
//!   turn       │ 1 │ epoch 8 │ do it? │                                              answer: as to compare
//!   promise    │ 1 │ epoch 8 │ stamp 8 │                               answer: │ 1 │ life 8 │ vector │
//!   digest     │ 1 │ count │ (start, end?, rows 4, digest 8) … │                    answer: │ 1 │ count │ place 4 … │
//!   versions   │ 1 │ count │ (key, version 24) … │ marks (8 each)? │                answer: │ 1 │ count │ place 4 … │
//!
//!   imprint?   0: none │ 1: version (24) │ 2: version (24), mark (8)         marks travel where writes are joined
//! ```
//!
//! A word is what an answer counts for: the epoch of who gives it (8), and whether it has turned there (1). An answer
//! to `store` names the writes that were beaten by newer entries. An answer to `ask` has an entry unless the asker can
//! do without it. Places are those of the request's list.
//!
//! **Invariant.** Decoding never panics and never allocates more than the input announces with bytes of its own.

use crate::cp::codec::{DecodeError, Reader, begin, begin_as, put_bytes, put_option};
use bytes::{BufMut, Bytes, BytesMut};
use kvorum_api::{Actor, NodeId, PlacementRange, Stamp, StartCount, Version, VersionVector};
use kvorum_storage::{Entry, EntryDigest, merging::Superseded};
use std::sync::Arc;

/// What an answer counts for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Word {
    /// The epoch of who answers: it counts in no other.
    pub(super) epoch: u64,
    /// Whether it knows that a newcomer is ready: then those to be are asked, too.
    pub(super) has_turned: bool,
}

/// What became of writes that were sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) word: Word,
    /// Those that changed nothing, because a newer entry was there.
    pub(super) beaten: Vec<Superseded>,
}

/// What have you got under this key?
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ask {
    /// The asker's epoch: who is behind it waits for its map before it answers.
    pub(super) epoch: u64,
    /// Which entry the asker has.
    pub(super) has: Option<EntryDigest>,
    /// The placement key.
    pub(super) key: Bytes,
}

/// What a replica has under a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) word: Word,
    /// Its entry, if that says anything that the asker's does not.
    pub(super) newer: Option<Entry>,
    /// Whether it has exactly what the asker has.
    pub(super) is_same: bool,
    /// What it covered before it looked: the entry is at least as new.
    pub(super) covers: Arc<VersionVector>,
    /// What covers the entry: what it covered afterwards.
    pub(super) shows: Arc<VersionVector>,
}

/// A portion of the key space, as one replica sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) range: PlacementRange,
    pub(super) rows: u32,
    pub(super) digest: u64,
}

/// The format of what is said since replicas of leaderless shards can change.
const SINCE_MOVES: u8 = 2;

impl Word {
    pub(super) const BYTES: usize = 9;

    pub(super) fn put_into(self, out: &mut BytesMut) {
        out.put_u64(self.epoch);
        out.put_u8(u8::from(self.has_turned));
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Word { epoch: reader.u64()?, has_turned: reader.bool()? })
    }
}

fn put_version(out: &mut BytesMut, version: &Version) {
    out.put_slice(&version.to_bytes());
}

fn version(reader: &mut Reader) -> Result<Version, DecodeError> {
    let (stamp, node, start) = (Stamp(reader.u64()?), NodeId(reader.u64()?), StartCount(reader.u64()?));
    Ok(Version { stamp, actor: Actor { node, start } })
}

fn put_imprint(out: &mut BytesMut, imprint: Option<&EntryDigest>) {
    let mark = imprint.map(|imprint| imprint.context_hash).filter(|mark| *mark != 0);
    out.put_u8(u8::from(imprint.is_some()) + u8::from(mark.is_some()));
    imprint.iter().for_each(|imprint| put_version(out, &imprint.version));
    mark.iter().for_each(|mark| out.put_u64(*mark));
}

fn imprint(reader: &mut Reader) -> Result<Option<EntryDigest>, DecodeError> {
    match reader.u8()? {
        0 => Ok(None),
        1 => Ok(Some(EntryDigest { version: version(reader)?, context_hash: 0 })),
        2 => Ok(Some(EntryDigest { version: version(reader)?, context_hash: reader.u64()? })),
        other => Err(reader.invalid(format!("an imprint of kind {other}"))),
    }
}

fn vector(reader: Reader, what: &'static str) -> Result<VersionVector, DecodeError> {
    let mut rest = reader.rest();
    let vector = VersionVector::decode_from(&mut rest);
    let invalid = || DecodeError::Invalid { what, why: "its vector is cut off or out of order".to_owned() };
    let vector = vector.ok_or_else(invalid)?;
    if rest.is_empty() { Ok(vector) } else { Err(DecodeError::Trailing { what, bytes: rest.len() }) }
}

impl Ask {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = begin_as(SINCE_MOVES, 8 + 1 + Version::BYTES + 8 + self.key.len());
        out.put_u64(self.epoch);
        put_imprint(&mut out, self.has.as_ref());
        out.put_slice(&self.key);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open_as(SINCE_MOVES, bytes, "a question for an entry")?;
        Ok(Ask { epoch: reader.u64()?, has: imprint(&mut reader)?, key: reader.rest() })
    }
}

impl Answer {
    const WHAT: &'static str = "an answer with an entry";

    pub(super) fn encode(&self) -> Bytes {
        let entry = self.newer.as_ref().map(Entry::encode);
        let more = Some(&self.shows).filter(|shows| **shows != self.covers);
        let vectors = self.covers.encoded_bytes() + more.map_or(0, |more| 4 + more.encoded_bytes());
        let mut out = begin_as(SINCE_MOVES, Word::BYTES + 3 + 4 + entry.as_ref().map_or(0, Bytes::len) + vectors);
        self.word.put_into(&mut out);
        out.put_u8(u8::from(self.is_same));
        put_option(&mut out, entry.as_ref(), |out, entry| put_bytes(out, entry));
        put_option(&mut out, more, |out, more| put_bytes(out, &encode_vector(more)));
        self.covers.encode_into(&mut out);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open_as(SINCE_MOVES, bytes, Self::WHAT)?;
        let word = Word::read(&mut reader)?;
        let is_same = reader.bool()?;
        let entry = reader.option(Reader::bytes)?;
        let newer = entry.map(Entry::decode).transpose().map_err(|error| reader.invalid(error))?;
        let more = reader.option(Reader::bytes)?.map(decode_vector).transpose()?;
        let covers = Arc::new(vector(reader, Self::WHAT)?);
        Ok(Answer { word, newer, is_same, shows: more.map_or_else(|| covers.clone(), Arc::new), covers })
    }
}

pub(super) fn encode_vector(vector: &VersionVector) -> Bytes {
    let mut out = begin(vector.encoded_bytes());
    vector.encode_into(&mut out);
    out.freeze()
}

pub(super) fn decode_vector(bytes: Bytes) -> Result<VersionVector, DecodeError> {
    const WHAT: &str = "what a replica covers";
    vector(Reader::open(bytes, WHAT)?, WHAT)
}

pub(super) fn encode_seen(portions: &[Seen]) -> Bytes {
    let mut out = begin(4 + portions.len() * 64);
    out.put_u32(count(portions.len()));
    for Seen { range, rows, digest } in portions {
        put_bytes(&mut out, &range.start);
        put_option(&mut out, range.end.as_ref(), |out, end| put_bytes(out, end));
        out.put_u32(*rows);
        out.put_u64(*digest);
    }
    out.freeze()
}

pub(super) fn decode_seen(bytes: Bytes) -> Result<Vec<Seen>, DecodeError> {
    let mut reader = Reader::open(bytes, "portions of the key space")?;
    let portions = (0..reader.count(4 + 1 + 4 + 8)?).map(|_| {
        let range = PlacementRange { start: reader.bytes()?, end: reader.option(Reader::bytes)? };
        Ok(Seen { range, rows: reader.u32()?, digest: reader.u64()? })
    });
    let portions = portions.collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(portions)
}

pub(super) fn encode_versions(versions: &[(Bytes, EntryDigest)]) -> Bytes {
    let mut out = begin(4 + versions.iter().map(|(key, _)| 4 + key.len() + Version::BYTES + 8).sum::<usize>());
    out.put_u32(count(versions.len()));
    for (key, imprint) in versions {
        put_bytes(&mut out, key);
        put_version(&mut out, &imprint.version);
    }
    if versions.iter().any(|(_, imprint)| imprint.context_hash != 0) {
        versions.iter().for_each(|(_, imprint)| out.put_u64(imprint.context_hash));
    }
    out.freeze()
}

pub(super) fn decode_versions(bytes: Bytes) -> Result<Vec<(Bytes, EntryDigest)>, DecodeError> {
    let mut reader = Reader::open(bytes, "versions of entries")?;
    let versions = (0..reader.count(4 + Version::BYTES)?).map(|_| {
        let key = reader.bytes()?;
        Ok((key, EntryDigest { version: version(&mut reader)?, context_hash: 0 }))
    });
    let mut versions: Vec<(Bytes, EntryDigest)> = versions.collect::<Result<_, _>>()?;
    if !reader.is_at_end() {
        versions.iter_mut().try_for_each(|(_, imprint)| reader.u64().map(|mark| imprint.context_hash = mark))?;
    }
    reader.end()?;
    Ok(versions)
}

impl Stored {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = begin_as(SINCE_MOVES, Word::BYTES + 4 + self.beaten.len() * 13);
        self.word.put_into(&mut out);
        out.put_u32(count(self.beaten.len()));
        for Superseded { position: place, by, is_concurrent: is_unseen } in &self.beaten {
            out.put_u32(*place);
            out.put_u64(by.0);
            out.put_u8(u8::from(*is_unseen));
        }
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open_as(SINCE_MOVES, bytes, "what became of writes")?;
        let word = Word::read(&mut reader)?;
        let beaten = (0..reader.count(13)?).map(|_| {
            Ok(Superseded { position: reader.u32()?, by: Stamp(reader.u64()?), is_concurrent: reader.bool()? })
        });
        let beaten = beaten.collect::<Result<_, _>>()?;
        reader.end()?;
        Ok(Stored { word, beaten })
    }
}

/// Will you ask those to be as well from now on, in this epoch? With `is_meant` it does, else it says whether it would.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Turn {
    pub(super) epoch: u64,
    pub(super) is_meant: bool,
}

impl Turn {
    pub(super) fn encode(self) -> Bytes {
        let mut out = begin(9);
        out.put_u64(self.epoch);
        out.put_u8(u8::from(self.is_meant));
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "a newcomer's word")?;
        let turn = Turn { epoch: reader.u64()?, is_meant: reader.bool()? };
        reader.end()?;
        Ok(turn)
    }
}

/// Will you take nothing at or below this stamp any more from who coordinates, in this epoch?
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Promise {
    pub(super) epoch: u64,
    pub(super) stamp: Stamp,
}

impl Promise {
    pub(super) fn encode(self) -> Bytes {
        let mut out = begin(16);
        out.put_u64(self.epoch);
        out.put_u64(self.stamp.0);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "a floor")?;
        let promise = Promise { epoch: reader.u64()?, stamp: Stamp(reader.u64()?) };
        reader.end()?;
        Ok(promise)
    }
}

/// What was promised, and what there is below.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Promised {
    /// What is covered since the promise.
    pub(super) covers: Arc<VersionVector>,
    /// All that the node has written in lives before this one is at or below the stamp; 0 = perhaps not.
    pub(super) life: StartCount,
}

impl Promised {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = begin(8 + self.covers.encoded_bytes());
        out.put_u64(self.life.0);
        self.covers.encode_into(&mut out);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "a promise")?;
        let life = StartCount(reader.u64()?);
        Ok(Promised { covers: Arc::new(vector(reader, "what is covered")?), life })
    }
}

pub(super) fn encode_places(places: &[usize]) -> Bytes {
    let mut out = begin(4 + places.len() * 4);
    out.put_u32(count(places.len()));
    places.iter().for_each(|place| out.put_u32(count(*place)));
    out.freeze()
}

/// Places in a list of `length` things.
pub(super) fn decode_places(bytes: Bytes, length: usize) -> Result<Vec<usize>, DecodeError> {
    let mut reader = Reader::open(bytes, "places in a list")?;
    let places = (0..reader.count(4)?).map(|_| match reader.u32()? as usize {
        place if place < length => Ok(place),
        place => Err(reader.invalid(format!("place {place} in a list of {length}"))),
    });
    let places = places.collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(places)
}

fn count(count: usize) -> u32 {
    u32::try_from(count).expect("lists are cut long before four billion")
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::MergeRule;
    use proptest::prelude::*;

    fn a_version(stamp: u64) -> Version {
        Version { stamp: Stamp(stamp), actor: Actor { node: NodeId(2), start: StartCount(3) } }
    }

    fn an_imprint(stamp: u64, mark: u64) -> EntryDigest {
        EntryDigest { version: a_version(stamp), context_hash: mark }
    }

    fn a_vector(last: u64) -> VersionVector {
        let mut vector = VersionVector::new();
        vector.add_run(Actor { node: NodeId(2), start: StartCount(3) }, 1, last);
        vector
    }

    fn short() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(any::<u8>(), 0..6).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn what_is_said_is_heard(
            (key, value) in (short(), proptest::option::of(short())),
            has in proptest::option::of(any::<u64>()),
            (is_same, last) in (any::<bool>(), 0u64..5),
            portions in proptest::collection::vec((short(), proptest::option::of(short()), any::<(u32, u64)>()), 0..4),
            versions in proptest::collection::vec((short(), any::<u64>(), any::<u64>()), 0..4),
            mark in prop_oneof![Just(0), any::<u64>()],
            places in proptest::collection::vec(0usize..9, 0..4),
        ) {
            let word = Word { epoch: last, has_turned: is_same };
            let ask = Ask { epoch: last, has: has.map(|stamp| EntryDigest { version: a_version(stamp), context_hash: mark }), key };
            prop_assert_eq!(Ask::decode(ask.encode()), Ok(ask));
            let (expires_ms, number, rule) = (None, 0, MergeRule::Lww);
            let newer = has.map(|stamp| Entry { version: a_version(stamp), value, expires_ms, number, rule });
            let covers = Arc::new(a_vector(last));
            let answer = Answer { word, newer, is_same, shows: covers.clone(), covers };
            prop_assert_eq!(Answer::decode(answer.encode()), Ok(answer.clone()));
            let answer = Answer { shows: Arc::new(a_vector(last + 1)), ..answer };
            prop_assert_eq!(Answer::decode(answer.encode()), Ok(answer));
            prop_assert_eq!(decode_vector(encode_vector(&a_vector(last))), Ok(a_vector(last)));
            let seen = portions.into_iter().map(|(start, end, (rows, digest))| {
                Seen { range: PlacementRange { start, end }, rows, digest }
            });
            let seen: Vec<Seen> = seen.collect();
            prop_assert_eq!(decode_seen(encode_seen(&seen)), Ok(seen));
            let versions = versions.into_iter().map(|(key, stamp, own)| {
                (key, EntryDigest { version: a_version(stamp), context_hash: mark & own })
            });
            let versions: Vec<(Bytes, EntryDigest)> = versions.collect();
            prop_assert_eq!(decode_versions(encode_versions(&versions)), Ok(versions));
            let beaten = |place: &usize| Superseded { position: *place as u32, by: Stamp(last), is_concurrent: is_same };
            let beaten: Vec<Superseded> = places.iter().map(beaten).collect();
            let stored = Stored { word, beaten };
            prop_assert_eq!(Stored::decode(stored.encode()), Ok(stored));
            let turn = Turn { epoch: last, is_meant: is_same };
            prop_assert_eq!(Turn::decode(turn.encode()), Ok(turn));
            let promise = Promise { epoch: last, stamp: Stamp(last + 1) };
            prop_assert_eq!(Promise::decode(promise.encode()), Ok(promise));
            let promised = Promised { covers: Arc::new(a_vector(last.max(1))), life: StartCount(last) };
            prop_assert_eq!(Promised::decode(promised.encode()), Ok(promised));
            prop_assert_eq!(decode_places(encode_places(&places), 9), Ok(places));
        }
    }

    #[test]
    fn a_place_beyond_the_list_is_refused() {
        assert!(decode_places(encode_places(&[1, 2]), 2).is_err());
    }

    #[test]
    fn the_bytes_are_what_they_were() {
        let ask = Ask { epoch: 5, has: Some(an_imprint(1, 0)), key: Bytes::from_static(b"k") };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            2,  0, 0, 0, 0, 0, 0, 0, 5,  1,
            0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  b'k',
        ];
        assert_eq!(ask.encode(), fixture);
        let ask = Ask { has: Some(an_imprint(1, 4)), ..ask };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            2,  0, 0, 0, 0, 0, 0, 0, 5,  2,
            0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 4,  b'k',
        ];
        assert_eq!(ask.encode(), fixture);
        let range = PlacementRange { start: Bytes::from_static(b"a"), end: Some(Bytes::from_static(b"b")) };
        let seen = encode_seen(&[Seen { range, rows: 2, digest: 3 }]);
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1,  0, 0, 0, 1,  0, 0, 0, 1, b'a',  1, 0, 0, 0, 1, b'b',  0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
        ];
        assert_eq!(seen, fixture);
        let versions = |mark| encode_versions(&[(Bytes::from_static(b"k"), an_imprint(1, mark))]);
        assert_eq!((versions(0).len(), versions(1).len()), (1 + 4 + 5 + 24, 1 + 4 + 5 + 24 + 8));
        let word = Word { epoch: 5, has_turned: true };
        let stored = Stored { word, beaten: vec![Superseded { position: 7, by: Stamp(8), is_concurrent: true }] };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            2,  0, 0, 0, 0, 0, 0, 0, 5, 1,  0, 0, 0, 1,  0, 0, 0, 7,  0, 0, 0, 0, 0, 0, 0, 8,  1,
        ];
        assert_eq!(stored.encode(), fixture);
        assert_eq!(encode_places(&[7]), &[1, 0, 0, 0, 1, 0, 0, 0, 7][..]);
        assert_eq!(encode_vector(&VersionVector::new()), &[1, 0, 0][..]);
        let answer = Answer { word, newer: None, is_same: true, covers: Arc::default(), shows: Arc::default() };
        assert_eq!(answer.encode(), &[2, 0, 0, 0, 0, 0, 0, 0, 5, 1, 1, 0, 0, 0, 0][..]);
        assert_eq!(Turn { epoch: 5, is_meant: true }.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 5, 1][..]);
        let promise = Promise { epoch: 5, stamp: Stamp(6) };
        assert_eq!(promise.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6][..]);
        let promised = Promised { covers: Arc::default(), life: StartCount(7) };
        assert_eq!(promised.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0][..]);
    }

    #[test]
    fn fuzz_no_bytes_make_decoding_panic() {
        let (covers, shows) = (Arc::new(a_vector(4)), Arc::new(a_vector(5)));
        let sound = [
            Answer { word: Word::default(), newer: None, is_same: true, covers, shows }.encode(),
            encode_versions(&[(Bytes::from_static(b"k"), an_imprint(1, 1))]),
        ];
        bolero::check!().with_iterations(2_000).with_max_len(90).for_each(|input: &[u8]| {
            let spoiled = sound.iter().map(|sound| {
                let kept = input.first().map_or(0, |at| usize::from(*at) % (sound.len() + 1));
                Bytes::from([&sound[..kept], input.get(1..).unwrap_or_default()].concat())
            });
            for bytes in spoiled.chain([Bytes::copy_from_slice(input)]) {
                let _ = (Ask::decode(bytes.clone()), Answer::decode(bytes.clone()), decode_vector(bytes.clone()));
                let _ = (decode_seen(bytes.clone()), decode_versions(bytes.clone()), decode_places(bytes.clone(), 9));
                let _ = (Stored::decode(bytes.clone()), Turn::decode(bytes.clone()), Promise::decode(bytes.clone()));
                let _ = Promised::decode(bytes);
            }
        });
    }
}
