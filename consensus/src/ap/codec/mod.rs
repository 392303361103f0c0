//! Wire format of the messages between AP replicas.
//!
//! - replicate: a record as in the log; response `2, header, count, (index 4, stamp 8, unseen?)…`
//! - read: `2, epoch 8, digest?, key`; response `2, header, same?, entry?, shows?, covers`
//! - get vector: `1, vector`; response: the same
//! - enter joint: `1, epoch 8, commit?`; response: as for get vector
//! - GC fence: `1, epoch 8, stamp 8`; response `1, boot 8, vector`
//! - unclean restart: `1, boot 8`; response: empty
//! - digest: `1, count, (start, end?, rows 4, digest 8)…`; response `1, count, index 4…`
//! - versions: `1, count, (key, version 24)…, marks (8 each)?`; response `1, count, index 4…`
//!
//! `digest?` is `0` (none), `1, version 24` or `2, version 24, mark 8`. Marks are sent only for CRDT entries.
//!
//! The header holds the responder's epoch (8) and whether it is in the joint state (1). A replicate response lists the
//! writes superseded by newer entries. A read response carries an entry only if the sender needs it. Indexes refer to
//! the request's list.
//!
//! **Invariant.** Decoding never panics, and its allocations are bounded by the input length.

pub(crate) mod digest_read;
pub(crate) mod scan_digest;

use crate::codec::{DecodeError, Reader, begin, begin_as, put_bytes, put_option};
use bytes::{BufMut, Bytes, BytesMut};
use kvorum_api::{Actor, NodeId, PlacementRange, Stamp, StartCount, Version, VersionVector};
use kvorum_storage::{Entry, EntryDigest, ap_shard::Superseded};
use std::sync::Arc;

/// Decides which quorum a response counts towards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplyHeader {
    /// The responder's epoch; the response counts in no other.
    pub(super) epoch: u64,
    /// Whether the responder is in the joint state, which also requires a quorum of the new replica set.
    pub(super) is_joint: bool,
}

/// The result of replicating a record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplicateResponse {
    pub(super) header: ReplyHeader,
    /// Writes that had no effect because a newer entry exists.
    pub(super) superseded: Vec<Superseded>,
}

/// Requests a replica's entry for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReadRequest {
    /// The sender's epoch. A receiver with an older map waits for it before responding.
    pub(super) epoch: u64,
    /// Digest of the sender's own entry.
    pub(super) known_digest: Option<EntryDigest>,
    /// The placement key.
    pub(super) key: Bytes,
}

/// A replica's state for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReadResponse {
    pub(super) header: ReplyHeader,
    /// Its entry, if that adds anything to the sender's.
    pub(super) newer: Option<Entry>,
    /// Whether its entry equals the sender's.
    pub(super) is_same: bool,
    /// Its version vector before the read; the entry is at least as new.
    pub(super) covers: Arc<VersionVector>,
    /// Its version vector after the read, which covers the entry.
    pub(super) shows: Arc<VersionVector>,
}

/// Row count and digest of a key range on one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RangeDigest {
    pub(super) range: PlacementRange,
    pub(super) rows: u32,
    pub(super) digest: u64,
}

/// Format version of the messages that carry an epoch or a reply header.
const FORMAT_V2: u8 = 2;

impl ReplyHeader {
    pub(super) const BYTES: usize = 9;

    pub(super) fn put_into(self, out: &mut BytesMut) {
        out.put_u64(self.epoch);
        out.put_u8(u8::from(self.is_joint));
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(ReplyHeader { epoch: reader.u64()?, is_joint: reader.bool()? })
    }
}

fn put_version(out: &mut BytesMut, version: &Version) {
    out.put_slice(&version.to_bytes());
}

fn version(reader: &mut Reader) -> Result<Version, DecodeError> {
    let stamp = Stamp(reader.u64()?);
    let node = NodeId(reader.u64()?);
    let start = StartCount(reader.u64()?);
    Ok(Version { stamp, actor: Actor { node, start } })
}

fn put_entry_digest(out: &mut BytesMut, entry_digest: Option<&EntryDigest>) {
    let mark = entry_digest.map(|entry_digest| entry_digest.context_hash).filter(|mark| *mark != 0);
    out.put_u8(u8::from(entry_digest.is_some()) + u8::from(mark.is_some()));
    entry_digest.iter().for_each(|entry_digest| put_version(out, &entry_digest.version));
    mark.iter().for_each(|mark| out.put_u64(*mark));
}

fn entry_digest(reader: &mut Reader) -> Result<Option<EntryDigest>, DecodeError> {
    match reader.u8()? {
        0 => Ok(None),
        1 => Ok(Some(EntryDigest { version: version(reader)?, context_hash: 0 })),
        2 => Ok(Some(EntryDigest { version: version(reader)?, context_hash: reader.u64()? })),
        other => Err(reader.invalid(format!("an entry digest of kind {other}"))),
    }
}

fn vector(mut reader: Reader, what: &'static str) -> Result<VersionVector, DecodeError> {
    let mut rest = reader.rest();
    let vector = VersionVector::decode_from(&mut rest);
    let invalid = || DecodeError::Invalid { what, why: "its vector is cut off or out of order".to_owned() };
    let vector = vector.ok_or_else(invalid)?;
    if rest.is_empty() { Ok(vector) } else { Err(DecodeError::Trailing { what, bytes: rest.len() }) }
}

impl ReadRequest {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = begin_as(FORMAT_V2, 8 + 1 + Version::BYTES + 8 + self.key.len());
        out.put_u64(self.epoch);
        put_entry_digest(&mut out, self.known_digest.as_ref());
        out.put_slice(&self.key);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open_as(FORMAT_V2, bytes, "a read request")?;
        Ok(ReadRequest { epoch: reader.u64()?, known_digest: entry_digest(&mut reader)?, key: reader.rest() })
    }
}

impl ReadResponse {
    const WHAT: &'static str = "a read response";

    pub(super) fn encode(&self) -> Bytes {
        let entry = self.newer.as_ref().map(Entry::encode);
        let more = Some(&self.shows).filter(|shows| **shows != self.covers);
        let vectors = self.covers.encoded_bytes() + more.map_or(0, |more| 4 + more.encoded_bytes());
        let mut out = begin_as(FORMAT_V2, ReplyHeader::BYTES + 3 + 4 + entry.as_ref().map_or(0, Bytes::len) + vectors);
        self.header.put_into(&mut out);
        out.put_u8(u8::from(self.is_same));
        put_option(&mut out, entry.as_ref(), |out, entry| put_bytes(out, entry));
        put_option(&mut out, more, |out, more| put_bytes(out, &encode_vector(more)));
        self.covers.encode_into(&mut out);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open_as(FORMAT_V2, bytes, Self::WHAT)?;
        let header = ReplyHeader::read(&mut reader)?;
        let is_same = reader.bool()?;
        let entry = reader.option(|reader| reader.bytes())?;
        let newer = entry.map(Entry::decode).transpose().map_err(|error| reader.invalid(error))?;
        let more = reader.option(|reader| reader.bytes())?.map(decode_vector).transpose()?;
        let covers = Arc::new(vector(reader, Self::WHAT)?);
        Ok(ReadResponse { header, newer, is_same, shows: more.map_or_else(|| covers.clone(), Arc::new), covers })
    }
}

pub(super) fn encode_vector(vector: &VersionVector) -> Bytes {
    let mut out = begin(vector.encoded_bytes());
    vector.encode_into(&mut out);
    out.freeze()
}

pub(super) fn decode_vector(bytes: Bytes) -> Result<VersionVector, DecodeError> {
    const WHAT: &str = "a version vector";
    vector(Reader::open(bytes, WHAT)?, WHAT)
}

pub(super) fn encode_boot(boot: u64) -> Bytes {
    let mut out = begin(8);
    out.put_u64(boot);
    out.freeze()
}

pub(super) fn decode_boot(bytes: Bytes) -> Result<u64, DecodeError> {
    let mut reader = Reader::open(bytes, "an unclean restart notice")?;
    let boot = reader.u64()?;
    reader.end()?;
    Ok(boot)
}

pub(super) fn encode_range_digests(ranges: &[RangeDigest]) -> Bytes {
    let mut out = begin(4 + ranges.len() * 64);
    out.put_u32(count(ranges.len()));
    for RangeDigest { range, rows, digest } in ranges {
        put_bytes(&mut out, &range.start);
        put_option(&mut out, range.end.as_ref(), |out, end| put_bytes(out, end));
        out.put_u32(*rows);
        out.put_u64(*digest);
    }
    out.freeze()
}

pub(super) fn decode_range_digests(bytes: Bytes) -> Result<Vec<RangeDigest>, DecodeError> {
    let mut reader = Reader::open(bytes, "range digests")?;
    let ranges = (0..reader.count(4 + 1 + 4 + 8)?).map(|_| {
        let range = PlacementRange { start: reader.bytes()?, end: reader.option(|reader| reader.bytes())? };
        Ok(RangeDigest { range, rows: reader.u32()?, digest: reader.u64()? })
    });
    let ranges = ranges.collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(ranges)
}

pub(super) fn encode_versions(versions: &[(Bytes, EntryDigest)]) -> Bytes {
    let mut out = begin(4 + versions.iter().map(|(key, _)| 4 + key.len() + Version::BYTES + 8).sum::<usize>());
    out.put_u32(count(versions.len()));
    for (key, entry_digest) in versions {
        put_bytes(&mut out, key);
        put_version(&mut out, &entry_digest.version);
    }
    if versions.iter().any(|(_, entry_digest)| entry_digest.context_hash != 0) {
        versions.iter().for_each(|(_, entry_digest)| out.put_u64(entry_digest.context_hash));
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
        versions
            .iter_mut()
            .try_for_each(|(_, entry_digest)| reader.u64().map(|mark| entry_digest.context_hash = mark))?;
    }
    reader.end()?;
    Ok(versions)
}

impl ReplicateResponse {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = begin_as(FORMAT_V2, ReplyHeader::BYTES + 4 + self.superseded.len() * 13);
        self.header.put_into(&mut out);
        out.put_u32(count(self.superseded.len()));
        for Superseded { position: index, by, is_concurrent: is_unseen } in &self.superseded {
            out.put_u32(*index);
            out.put_u64(by.0);
            out.put_u8(u8::from(*is_unseen));
        }
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open_as(FORMAT_V2, bytes, "a replicate response")?;
        let header = ReplyHeader::read(&mut reader)?;
        let superseded = (0..reader.count(13)?).map(|_| {
            Ok(Superseded { position: reader.u32()?, by: Stamp(reader.u64()?), is_concurrent: reader.bool()? })
        });
        let superseded = superseded.collect::<Result<_, _>>()?;
        reader.end()?;
        Ok(ReplicateResponse { header, superseded })
    }
}

/// Requests that a replica enter the joint quorum in `epoch`. Without `commit` it only reports whether it could.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EnterJoint {
    pub(super) epoch: u64,
    pub(super) commit: bool,
}

impl EnterJoint {
    pub(super) fn encode(self) -> Bytes {
        let mut out = begin(9);
        out.put_u64(self.epoch);
        out.put_u8(u8::from(self.commit));
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "a request to enter the joint quorum")?;
        let enter_joint = EnterJoint { epoch: reader.u64()?, commit: reader.bool()? };
        reader.end()?;
        Ok(enter_joint)
    }
}

/// Requests that a replica reject newly coordinated writes at or below `stamp`. Valid only in `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GcFenceRequest {
    pub(super) epoch: u64,
    pub(super) stamp: Stamp,
}

impl GcFenceRequest {
    pub(super) fn encode(self) -> Bytes {
        let mut out = begin(16);
        out.put_u64(self.epoch);
        out.put_u64(self.stamp.0);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "a GC fence request")?;
        let fence = GcFenceRequest { epoch: reader.u64()?, stamp: Stamp(reader.u64()?) };
        reader.end()?;
        Ok(fence)
    }
}

/// Confirms a GC fence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GcFenceResponse {
    /// The replica's version vector after it set the fence.
    pub(super) covers: Arc<VersionVector>,
    /// All writes of the node's boots before this one are at or below the stamp; 0 if that is not certain.
    pub(super) boot: StartCount,
}

impl GcFenceResponse {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = begin(8 + self.covers.encoded_bytes());
        out.put_u64(self.boot.0);
        self.covers.encode_into(&mut out);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "a GC fence response")?;
        let boot = StartCount(reader.u64()?);
        Ok(GcFenceResponse { covers: Arc::new(vector(reader, "a version vector")?), boot })
    }
}

pub(super) fn encode_indexes(indexes: &[usize]) -> Bytes {
    let mut out = begin(4 + indexes.len() * 4);
    out.put_u32(count(indexes.len()));
    indexes.iter().for_each(|index| out.put_u32(count(*index)));
    out.freeze()
}

/// Decodes indexes into a list of `length` items.
pub(super) fn decode_indexes(bytes: Bytes, length: usize) -> Result<Vec<usize>, DecodeError> {
    let mut reader = Reader::open(bytes, "list indexes")?;
    let indexes = (0..reader.count(4)?).map(|_| match reader.u32()? as usize {
        index if index < length => Ok(index),
        index => Err(reader.invalid(format!("index {index} in a list of {length}"))),
    });
    let indexes = indexes.collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(indexes)
}

fn count(count: usize) -> u32 {
    u32::try_from(count).expect("list lengths are limited far below u32::MAX")
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::MergeRule;
    use proptest::prelude::*;

    fn a_version(stamp: u64) -> Version {
        Version { stamp: Stamp(stamp), actor: Actor { node: NodeId(2), start: StartCount(3) } }
    }

    fn a_digest(stamp: u64, mark: u64) -> EntryDigest {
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
        fn messages_round_trip(
            (key, value) in (short(), proptest::option::of(short())),
            known_digest in proptest::option::of(any::<u64>()),
            (is_same, last) in (any::<bool>(), 0u64..5),
            ranges in proptest::collection::vec((short(), proptest::option::of(short()), any::<(u32, u64)>()), 0..4),
            versions in proptest::collection::vec((short(), any::<u64>(), any::<u64>()), 0..4),
            mark in prop_oneof![Just(0), any::<u64>()],
            indexes in proptest::collection::vec(0usize..9, 0..4),
        ) {
            let header = ReplyHeader { epoch: last, is_joint: is_same };
            let digest = known_digest.map(|stamp| EntryDigest { version: a_version(stamp), context_hash: mark });
            let request = ReadRequest { epoch: last, known_digest: digest, key };
            prop_assert_eq!(ReadRequest::decode(request.encode()), Ok(request));
            let expires_ms = None;
            let number = 0;
            let rule = MergeRule::Lww;
            let newer = known_digest.map(|stamp| Entry { version: a_version(stamp), value, expires_ms, number, rule });
            let covers = Arc::new(a_vector(last));
            let response = ReadResponse { header, newer, is_same, shows: covers.clone(), covers };
            prop_assert_eq!(ReadResponse::decode(response.encode()), Ok(response.clone()));
            let response = ReadResponse { shows: Arc::new(a_vector(last + 1)), ..response };
            prop_assert_eq!(ReadResponse::decode(response.encode()), Ok(response));
            prop_assert_eq!(decode_vector(encode_vector(&a_vector(last))), Ok(a_vector(last)));
            let range_digests = ranges.into_iter().map(|(start, end, (rows, digest))| {
                RangeDigest { range: PlacementRange { start, end }, rows, digest }
            });
            let range_digests: Vec<RangeDigest> = range_digests.collect();
            prop_assert_eq!(decode_range_digests(encode_range_digests(&range_digests)), Ok(range_digests));
            let versions = versions.into_iter().map(|(key, stamp, own)| {
                (key, EntryDigest { version: a_version(stamp), context_hash: mark & own })
            });
            let versions: Vec<(Bytes, EntryDigest)> = versions.collect();
            prop_assert_eq!(decode_versions(encode_versions(&versions)), Ok(versions));
            let superseded =
                |index: &usize| Superseded { position: *index as u32, by: Stamp(last), is_concurrent: is_same };
            let superseded: Vec<Superseded> = indexes.iter().map(superseded).collect();
            let replicated = ReplicateResponse { header, superseded };
            prop_assert_eq!(ReplicateResponse::decode(replicated.encode()), Ok(replicated));
            let enter_joint = EnterJoint { epoch: last, commit: is_same };
            prop_assert_eq!(EnterJoint::decode(enter_joint.encode()), Ok(enter_joint));
            let fence = GcFenceRequest { epoch: last, stamp: Stamp(last + 1) };
            prop_assert_eq!(GcFenceRequest::decode(fence.encode()), Ok(fence));
            let fence_response = GcFenceResponse { covers: Arc::new(a_vector(last.max(1))), boot: StartCount(last) };
            prop_assert_eq!(GcFenceResponse::decode(fence_response.encode()), Ok(fence_response));
            prop_assert_eq!(decode_indexes(encode_indexes(&indexes), 9), Ok(indexes));
        }
    }

    #[test]
    fn out_of_range_index_is_rejected() {
        assert!(decode_indexes(encode_indexes(&[1, 2]), 2).is_err());
    }

    #[test]
    fn golden_bytes() {
        let request = ReadRequest { epoch: 5, known_digest: Some(a_digest(1, 0)), key: Bytes::from_static(b"k") };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            2,  0, 0, 0, 0, 0, 0, 0, 5,  1,
            0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,  b'k',
        ];
        assert_eq!(request.encode(), fixture);
        let request = ReadRequest { known_digest: Some(a_digest(1, 4)), ..request };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            2,  0, 0, 0, 0, 0, 0, 0, 5,  2,
            0, 0, 0, 0, 0, 0, 0, 1,  0, 0, 0, 0, 0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
            0, 0, 0, 0, 0, 0, 0, 4,  b'k',
        ];
        assert_eq!(request.encode(), fixture);
        let range = PlacementRange { start: Bytes::from_static(b"a"), end: Some(Bytes::from_static(b"b")) };
        let range_digests = encode_range_digests(&[RangeDigest { range, rows: 2, digest: 3 }]);
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1,  0, 0, 0, 1,  0, 0, 0, 1, b'a',  1, 0, 0, 0, 1, b'b',  0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
        ];
        assert_eq!(range_digests, fixture);
        let versions = |mark| encode_versions(&[(Bytes::from_static(b"k"), a_digest(1, mark))]);
        assert_eq!((versions(0).len(), versions(1).len()), (1 + 4 + 5 + 24, 1 + 4 + 5 + 24 + 8));
        let header = ReplyHeader { epoch: 5, is_joint: true };
        let replicated = ReplicateResponse {
            header,
            superseded: vec![Superseded { position: 7, by: Stamp(8), is_concurrent: true }],
        };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            2,  0, 0, 0, 0, 0, 0, 0, 5, 1,  0, 0, 0, 1,  0, 0, 0, 7,  0, 0, 0, 0, 0, 0, 0, 8,  1,
        ];
        assert_eq!(replicated.encode(), fixture);
        assert_eq!(encode_indexes(&[7]), &[1, 0, 0, 0, 1, 0, 0, 0, 7][..]);
        assert_eq!(encode_vector(&VersionVector::new()), &[1, 0, 0][..]);
        let response =
            ReadResponse { header, newer: None, is_same: true, covers: Arc::default(), shows: Arc::default() };
        assert_eq!(response.encode(), &[2, 0, 0, 0, 0, 0, 0, 0, 5, 1, 1, 0, 0, 0, 0][..]);
        assert_eq!(EnterJoint { epoch: 5, commit: true }.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 5, 1][..]);
        let fence = GcFenceRequest { epoch: 5, stamp: Stamp(6) };
        assert_eq!(fence.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6][..]);
        let fence_response = GcFenceResponse { covers: Arc::default(), boot: StartCount(7) };
        assert_eq!(fence_response.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0][..]);
    }

    #[test]
    fn fuzz_decode_never_panics() {
        let covers = Arc::new(a_vector(4));
        let shows = Arc::new(a_vector(5));
        let valid = [
            ReadResponse { header: ReplyHeader::default(), newer: None, is_same: true, covers, shows }.encode(),
            encode_versions(&[(Bytes::from_static(b"k"), a_digest(1, 1))]),
        ];
        bolero::check!().with_iterations(2_000).with_max_len(90).for_each(|input: &[u8]| {
            let corrupted = valid.iter().map(|valid| {
                let kept = input.first().map_or(0, |at| usize::from(*at) % (valid.len() + 1));
                Bytes::from([&valid[..kept], input.get(1..).unwrap_or_default()].concat())
            });
            for bytes in corrupted.chain([Bytes::copy_from_slice(input)]) {
                let _ = (
                    ReadRequest::decode(bytes.clone()),
                    ReadResponse::decode(bytes.clone()),
                    decode_vector(bytes.clone()),
                );
                let _ = (
                    decode_range_digests(bytes.clone()),
                    decode_versions(bytes.clone()),
                    decode_indexes(bytes.clone(), 9),
                );
                let _ = (
                    ReplicateResponse::decode(bytes.clone()),
                    EnterJoint::decode(bytes.clone()),
                    GcFenceRequest::decode(bytes.clone()),
                );
                let _ = GcFenceResponse::decode(bytes);
            }
        });
    }
}
