//! Wire format of the messages between AP replicas.
//!
//! - replicate: a record as in the log; response `2, header, count, (index 4, stamp 8, unseen?)…`
//! - read: `2, epoch 8, digest?, key`; response `2, header, same?, entry?, shows?, covers`
//! - highest stamp: `1, epoch 8`; response `1, header, stamp 8`
//! - get vector: `1, vector`; response: the same
//! - enter joint: `1, epoch 8, commit?`; response: as for get vector
//! - GC fence: `1, epoch 8, stamp 8`; response `1, boot 8, vector`
//! - unclean restart: `1, boot 8`; response: empty
//! - digest: `1, count, (start, end?, rows 4, digest 8)…`; response `1, count, index 4…`
//! - versions: `1, count, (key, version 24)…, marks (8 each)?`; response `1, count, index 4…`
//!
//! `digest?` is `0` (none), `1, version 24`, `2, version 24, mark 8` or `3, version 24, touch 24`. Marks are sent only
//! for CRDT entries. A list of versions that has a touch is `2, count, (key, version 24, touch 24?)…`.
//!
//! The header holds the responder's epoch (8) and whether it is in the joint state (1). A replicate response lists the
//! writes superseded by newer entries. A read response carries an entry only if the sender needs it. Indexes refer to
//! the request's list.
//!
//! **Invariant.** Decoding never panics, and its allocations are bounded by the input length.

pub(crate) mod digest_read;
pub(crate) mod scan_digest;

use bytes::Bytes;
use kvorum_api::{PlacementRange, Stamp, StartCount, Version, VersionVector};
use kvorum_storage::{
    Entry, EntryDigest,
    ap_shard::SupersededWrite,
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field, decode, encode, encode_list, encode_with_capacity},
    },
    message, record,
};
use std::sync::Arc;

/// Decides which quorum a response counts towards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplyHeader {
    /// The responder's epoch. The response counts towards a quorum only in this epoch.
    pub(super) epoch: u64,
    /// Whether the responder is in the joint state, which also requires a quorum of the new replica set.
    pub(super) is_joint: bool,
}

impl ReplyHeader {
    /// The epoch reported by a replica that may have lost acknowledged writes. It matches no real epoch, so the
    /// response counts towards no quorum.
    pub(super) const INELIGIBLE_EPOCH: u64 = 0;

    /// Why the response does not count in the sender's epoch, as the end of a sentence about the responder.
    pub(super) fn why_not_counted(self) -> String {
        match self.epoch {
            Self::INELIGIBLE_EPOCH => "awaits repair after a crash".to_owned(),
            epoch => format!("is in epoch {epoch}"),
        }
    }
}

/// The result of replicating a record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplicateResponse {
    pub(super) header: ReplyHeader,
    /// Writes that had no effect because a newer entry exists.
    pub(super) superseded: Vec<SupersededWrite>,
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
    /// The replica's entry, if that adds anything to the requester's.
    pub(super) newer: Option<Entry>,
    /// Whether the replica's entry equals the requester's.
    pub(super) is_same: bool,
    /// The replica's version vector before the read. The entry reflects at least these writes.
    pub(super) covers: Arc<VersionVector>,
    /// The replica's version vector after the read, which covers the entry.
    pub(super) shows: Arc<VersionVector>,
    /// Whether the replica has rows beyond `covers` that the requester may lack.
    pub(super) has_overflow: bool,
}

/// Requests the highest stamp that a replica stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StampRequest {
    /// As in [`ReadRequest`].
    pub(super) epoch: u64,
}

/// A stamp at or above every entry that the replica has acknowledged or shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StampResponse {
    pub(super) header: ReplyHeader,
    pub(super) highest: Stamp,
}

/// Row count and digest of a key range on one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RangeDigest {
    pub(super) range: PlacementRange,
    pub(super) rows: u32,
    pub(super) digest: u64,
}

/// Requests that a replica enter the joint quorum in `epoch`. Without `commit` it only reports whether it could.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EnterJoint {
    pub(super) epoch: u64,
    pub(super) commit: bool,
}

/// Requests that a replica refuse newly coordinated writes at or below `stamp`. Valid only in `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GcFenceRequest {
    pub(super) epoch: u64,
    pub(super) stamp: Stamp,
}

/// Confirms a GC fence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GcFenceResponse {
    /// The replica's version vector after it set the fence.
    pub(super) covers: Arc<VersionVector>,
    /// The responder's current boot, if all writes of its earlier boots are at or below the fence; 0 if that is not
    /// certain.
    pub(super) boot: StartCount,
}

/// The format of the messages that name no other.
const FORMAT: u8 = 1;

/// The format of the replicate response and of the read messages.
const FORMAT_V2: u8 = 2;

/// The layout of other crates' types in these messages.
enum Ap {}

message!(ReadRequest, FORMAT_V2, "read request");
message!(ReplicateResponse, FORMAT_V2, "replicate response");
message!(StampRequest, FORMAT, "stamp request");
message!(StampResponse, FORMAT, "stamp response");
message!(EnterJoint, FORMAT, "request to enter the joint quorum");
message!(GcFenceRequest, FORMAT, "GC fence request");
message!(GcFenceResponse, FORMAT, "GC fence response");
message!(VersionVector, FORMAT, "version vector", encode_vector, decode_vector);
message!(u64, FORMAT, "notice of an unclean restart", encode_boot, decode_boot);

record!(ReplyHeader { epoch, is_joint });
record!(ReplicateResponse { header, superseded });
record!(SupersededWrite as Ap { position, by, is_concurrent });
record!(RangeDigest { range as Ap, rows, digest });
record!(PlacementRange as Ap { start, end });
record!(StampRequest { epoch });
record!(StampResponse { header, highest });
record!(EnterJoint { epoch, commit });
record!(GcFenceRequest { epoch, stamp });
record!(GcFenceResponse { boot, covers });

impl Field for ReadRequest {
    fn put(&self, writer: &mut Writer) {
        writer.u64(self.epoch);
        match self.known_digest {
            None => writer.u8(0),
            Some(EntryDigest { version, touch: Some(touch), .. }) => {
                writer.u8(3);
                writer.version(version);
                writer.version(touch);
            }
            Some(EntryDigest { version, context_hash: 0, touch: None }) => {
                writer.u8(1);
                writer.version(version);
            }
            Some(EntryDigest { version, context_hash, touch: None }) => {
                writer.u8(2);
                writer.version(version);
                writer.u64(context_hash);
            }
        }
        writer.rest(&self.key);
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let epoch = reader.u64()?;
        let known_digest = match reader.u8()? {
            0 => None,
            1 => Some(EntryDigest::plain(reader.version()?)),
            2 => Some(EntryDigest { version: reader.version()?, context_hash: reader.u64()?, touch: None }),
            3 => Some(EntryDigest { version: reader.version()?, context_hash: 0, touch: Some(reader.version()?) }),
            other => return Err(reader.format_error(format!("an entry digest of kind {other}"))),
        };
        Ok(ReadRequest { epoch, known_digest, key: reader.rest() })
    }
}

impl ReadResponse {
    /// Encodes the response into a buffer that is sized in advance. A buffer that grew to fit a large value would
    /// double again for the few bytes that follow the value.
    pub(super) fn encode(&self) -> Bytes {
        let entry = self.newer.as_ref().map_or(0, Entry::encoded_bytes);
        let vectors = self.covers.encoded_bytes() + self.shows.encoded_bytes();
        encode_with_capacity(FORMAT_V2, 32 + entry + vectors, self)
    }

    pub(super) fn decode(bytes: Bytes) -> DecodeResult<Self> {
        decode("read response", bytes, FORMAT_V2)
    }
}

/// `shows` is sent only if it differs from `covers`, and `has_overflow` only if it is set.
impl Field for ReadResponse {
    fn put(&self, writer: &mut Writer) {
        let shows = (self.shows != self.covers).then(|| encode_vector(&self.shows));
        self.header.put(writer);
        self.is_same.put(writer);
        self.newer.put(writer);
        shows.put(writer);
        self.covers.put(writer);
        if self.has_overflow {
            self.has_overflow.put(writer);
        }
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let header = Field::get(reader)?;
        let is_same = Field::get(reader)?;
        let newer = Field::get(reader)?;
        let shows: Option<Bytes> = Field::get(reader)?;
        let covers: Arc<VersionVector> = Field::get(reader)?;
        let shows = match shows {
            Some(shows) => Arc::new(decode_vector(shows)?),
            None => covers.clone(),
        };
        let has_overflow = !reader.is_at_end() && Field::get(reader)?;
        Ok(ReadResponse { header, newer, is_same, covers, shows, has_overflow })
    }
}

pub(super) fn encode_range_digests(ranges: &[RangeDigest]) -> Bytes {
    encode_list(FORMAT, ranges)
}

pub(super) fn decode_range_digests(bytes: Bytes) -> DecodeResult<Vec<RangeDigest>> {
    decode("range digests", bytes, FORMAT)
}

pub(super) fn encode_versions(versions: &[(Bytes, EntryDigest)]) -> Bytes {
    let bytes: usize = versions.iter().map(|(key, _)| 4 + key.len() + Version::BYTES + 8).sum();
    let has_touches = versions.iter().any(|(_, digest)| digest.touch.is_some());
    let mut writer = Writer::new(if has_touches { FORMAT_V2 } else { FORMAT }, 4 + bytes);
    writer.count(versions.len());
    for (key, digest) in versions {
        writer.bytes(key);
        writer.version(digest.version);
        if has_touches {
            digest.touch.put(&mut writer);
        }
    }
    if versions.iter().any(|(_, digest)| digest.context_hash != 0) {
        for (_, digest) in versions {
            writer.u64(digest.context_hash);
        }
    }
    writer.finish()
}

pub(super) fn decode_versions(bytes: Bytes) -> DecodeResult<Vec<(Bytes, EntryDigest)>> {
    let (mut reader, format) = Reader::open_up_to("versions of entries", bytes, FORMAT_V2)?;
    let count = reader.count(4 + Version::BYTES)?;
    let mut digests = Vec::with_capacity(count);
    for _ in 0..count {
        let key = reader.bytes()?;
        let version = reader.version()?;
        let touch = if format == FORMAT_V2 { Field::get(&mut reader)? } else { None };
        digests.push((key, EntryDigest { version, context_hash: 0, touch }));
    }
    if !reader.is_at_end() {
        for (_, digest) in &mut digests {
            digest.context_hash = reader.u64()?;
        }
    }
    reader.end()?;
    Ok(digests)
}

pub(super) fn encode_indexes(indexes: &[usize]) -> Bytes {
    let narrow = |index: &usize| u32::try_from(*index).expect("list lengths are limited far below u32::MAX");
    encode(FORMAT, &indexes.iter().map(narrow).collect::<Vec<_>>())
}

/// Decodes indexes into a list of `length` items.
pub(super) fn decode_indexes(bytes: Bytes, length: usize) -> DecodeResult<Vec<usize>> {
    let mut reader = Reader::open("list indexes", bytes, FORMAT)?;
    let indexes: Vec<u32> = Field::get(&mut reader)?;
    reader.end()?;
    let check = |index: u32| match index as usize {
        index if index < length => Ok(index),
        index => Err(reader.format_error(format!("index {index} in a list of {length}"))),
    };
    indexes.into_iter().map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{Actor, MergeRule, NodeId};
    use kvorum_storage::golden::golden;
    use proptest::prelude::*;

    fn a_version(stamp: u64) -> Version {
        Version { stamp: Stamp(stamp), actor: Actor { node: NodeId(2), start: StartCount(3) } }
    }

    fn a_digest(stamp: u64, mark: u64) -> EntryDigest {
        EntryDigest { version: a_version(stamp), context_hash: mark, touch: None }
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
            let digest_at = |stamp| EntryDigest { version: a_version(stamp), context_hash: mark, touch: None };
            let digest = known_digest.map(digest_at);
            let request = ReadRequest { epoch: last, known_digest: digest, key };
            prop_assert_eq!(ReadRequest::decode(request.encode()), Ok(request));
            let expires_ms = None;
            let number = 0;
            let rule = MergeRule::Lww;
            let plain = |stamp| Entry::plain(a_version(stamp), value, expires_ms);
            let newer = known_digest.map(|stamp| Entry { number, rule, ..plain(stamp) });
            let covers = Arc::new(a_vector(last));
            let response = ReadResponse { header, newer, is_same, shows: covers.clone(), covers, has_overflow: false };
            prop_assert_eq!(ReadResponse::decode(response.encode()), Ok(response.clone()));
            let response = ReadResponse { shows: Arc::new(a_vector(last + 1)), has_overflow: true, ..response };
            prop_assert_eq!(ReadResponse::decode(response.encode()), Ok(response));
            prop_assert_eq!(decode_vector(encode_vector(&a_vector(last))), Ok(a_vector(last)));
            let range_digests = ranges.into_iter().map(|(start, end, (rows, digest))| {
                RangeDigest { range: PlacementRange { start, end }, rows, digest }
            });
            let range_digests: Vec<RangeDigest> = range_digests.collect();
            prop_assert_eq!(decode_range_digests(encode_range_digests(&range_digests)), Ok(range_digests));
            let versions = versions.into_iter().map(|(key, stamp, own)| {
                (key, EntryDigest { version: a_version(stamp), context_hash: mark & own, touch: None })
            });
            let versions: Vec<(Bytes, EntryDigest)> = versions.collect();
            prop_assert_eq!(decode_versions(encode_versions(&versions)), Ok(versions));
            let superseded =
                |index: &usize| SupersededWrite { position: *index as u32, by: Stamp(last), is_concurrent: is_same };
            let superseded: Vec<SupersededWrite> = indexes.iter().map(superseded).collect();
            let replicated = ReplicateResponse { header, superseded };
            prop_assert_eq!(ReplicateResponse::decode(replicated.encode()), Ok(replicated));
            let request = StampRequest { epoch: last };
            prop_assert_eq!(StampRequest::decode(request.encode()), Ok(request));
            let response = StampResponse { header, highest: Stamp(mark) };
            prop_assert_eq!(StampResponse::decode(response.encode()), Ok(response));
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
    fn touched_digest_golden_bytes() {
        let digest = EntryDigest { touch: Some(a_version(4)), ..a_digest(1, 0) };
        let [version, touch] = [1, 4].map(|stamp| a_version(stamp).to_bytes());
        let request = ReadRequest { epoch: 5, known_digest: Some(digest), key: Bytes::from_static(b"k") };
        assert_eq!(request.encode(), [&[2, 0, 0, 0, 0, 0, 0, 0, 5, 3][..], &version, &touch, b"k"].concat());
        assert_eq!(ReadRequest::decode(request.encode()), Ok(request));
        let versions = vec![(Bytes::from_static(b"a"), digest), (Bytes::from_static(b"b"), a_digest(1, 0))];
        let first = [&[2, 0, 0, 0, 2, 0, 0, 0, 1, b'a'][..], &version, &[1], &touch].concat();
        assert_eq!(encode_versions(&versions), [&first[..], &[0, 0, 0, 1, b'b'], &version, &[0]].concat());
        assert_eq!(decode_versions(encode_versions(&versions)), Ok(versions));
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
            superseded: vec![SupersededWrite { position: 7, by: Stamp(8), is_concurrent: true }],
        };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            2,  0, 0, 0, 0, 0, 0, 0, 5, 1,  0, 0, 0, 1,  0, 0, 0, 7,  0, 0, 0, 0, 0, 0, 0, 8,  1,
        ];
        assert_eq!(replicated.encode(), fixture);
        assert_eq!(StampRequest { epoch: 5 }.encode(), golden("1 u64:5"));
        assert_eq!(StampResponse { header, highest: Stamp(6) }.encode(), golden("1 u64:5 1 u64:6"));
        assert_eq!(encode_indexes(&[7]), &[1, 0, 0, 0, 1, 0, 0, 0, 7][..]);
        assert_eq!(encode_vector(&VersionVector::new()), &[1, 0, 0][..]);
        let response = ReadResponse {
            header,
            newer: None,
            is_same: true,
            covers: Arc::default(),
            shows: Arc::default(),
            has_overflow: false,
        };
        assert_eq!(response.encode(), &[2, 0, 0, 0, 0, 0, 0, 0, 5, 1, 1, 0, 0, 0, 0][..]);
        assert_eq!(EnterJoint { epoch: 5, commit: true }.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 5, 1][..]);
        let fence = GcFenceRequest { epoch: 5, stamp: Stamp(6) };
        assert_eq!(fence.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6][..]);
        let fence_response = GcFenceResponse { covers: Arc::default(), boot: StartCount(7) };
        assert_eq!(fence_response.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0][..]);
    }

    #[test]
    fn optional_parts_golden_bytes() {
        let request = ReadRequest { epoch: 5, known_digest: None, key: Bytes::from_static(&[7]) };
        assert_eq!(request.encode(), golden("2 u64:5 0 7"));
        let entry = Entry::plain(a_version(1), Some("v".into()), None);
        let response = ReadResponse {
            header: ReplyHeader { epoch: 5, is_joint: true },
            newer: Some(entry),
            is_same: false,
            covers: Arc::default(),
            shows: Arc::new(a_vector(4)),
            has_overflow: false,
        };
        let entry = "u32:27 1 1 u64:1 u64:2 u64:3 118";
        let shows = "u32:37 1 0 1 u64:2 u64:3 0 1 u64:1 u64:4";
        assert_eq!(response.encode(), golden(&format!("2 u64:5 1  0  1 {entry}  1 {shows}  0 0")));
        let response = ReadResponse { has_overflow: true, ..response };
        assert_eq!(response.encode(), golden(&format!("2 u64:5 1  0  1 {entry}  1 {shows}  0 0  1")));
        let versions = [("a".into(), a_digest(1, 0)), ("b".into(), a_digest(4, 9))];
        let words = "1 u32:2  text:a u64:1 u64:2 u64:3  text:b u64:4 u64:2 u64:3  u64:0 u64:9";
        assert_eq!(encode_versions(&versions), golden(words));
        assert_eq!(encode_boot(&7), golden("1 u64:7"));
    }

    #[test]
    fn fuzz_decode_never_panics() {
        let covers = Arc::new(a_vector(4));
        let shows = Arc::new(a_vector(5));
        let valid = [
            ReadResponse {
                header: ReplyHeader::default(),
                newer: None,
                is_same: true,
                covers,
                shows,
                has_overflow: true,
            }
            .encode(),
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
                let _ = (StampRequest::decode(bytes.clone()), StampResponse::decode(bytes.clone()));
                let _ = GcFenceResponse::decode(bytes);
            }
        });
    }
}
