//! Multi-key digest read: finds in one message which of several keys differ on a replica.
//!
//! ```text
//!   request    │ 1 │ epoch 8 │ keys and digests, as in `versions`; an absent key has digest 0 │
//!   response   │ 1 │ reply header │ indexes of the keys that differ, as in `versions` │
//! ```
//!
//! The response carries no values; keys that differ are read individually.
//!
//! **Invariant.** Decoding never panics, and its allocations are bounded by the input length.

use super::{FORMAT, ReplyHeader, decode_indexes, decode_versions, encode_indexes, encode_versions};
use bytes::Bytes;
use kvorum_api::Version;
use kvorum_storage::{
    Entry, EntryDigest,
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field},
    },
    message,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DigestReadRequest {
    /// The sender's epoch. A receiver with an older map waits for it before responding.
    pub(crate) epoch: u64,
    /// Placement keys and the sender's digest for each.
    pub(crate) digests: Vec<(Bytes, EntryDigest)>,
}

/// The keys for which the replica has a different entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DigestReadResponse {
    pub(crate) header: ReplyHeader,
    /// Indexes into the request's key list.
    pub(crate) indexes: Vec<usize>,
}

/// The digest of an entry, or the zero digest for an absent key.
pub(crate) fn digest_of(entry: Option<&Entry>) -> EntryDigest {
    entry.map_or(EntryDigest::plain(Version::default()), Entry::digest)
}

message!(DigestReadRequest, FORMAT, "digest read request");

impl Field for DigestReadRequest {
    fn put(&self, writer: &mut Writer) {
        writer.u64(self.epoch);
        writer.rest(&encode_versions(&self.digests));
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok(DigestReadRequest { epoch: reader.u64()?, digests: decode_versions(reader.rest())? })
    }
}

impl DigestReadResponse {
    pub(crate) fn encode(&self) -> Bytes {
        let indexes = encode_indexes(&self.indexes);
        let mut writer = Writer::new(FORMAT, ReplyHeader::BYTES_MIN + indexes.len());
        self.header.put(&mut writer);
        writer.rest(&indexes);
        writer.finish()
    }

    /// Decodes the response to a request with `key_count` keys.
    pub(crate) fn decode(bytes: Bytes, key_count: usize) -> DecodeResult<Self> {
        let mut reader = Reader::open("digest read response", bytes, FORMAT)?;
        let header = Field::get(&mut reader)?;
        Ok(DigestReadResponse { header, indexes: decode_indexes(reader.rest(), key_count)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Stamp;

    #[test]
    fn digest_read_round_trip_and_golden_bytes() {
        let digest = EntryDigest::plain(Version { stamp: Stamp(7), ..Version::default() });
        let request = DigestReadRequest { epoch: 5, digests: vec![("k".into(), digest)] };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1,  0, 0, 0, 0, 0, 0, 0, 5,  1,  0, 0, 0, 1,  0, 0, 0, 1, b'k',
            0, 0, 0, 0, 0, 0, 0, 7,  0, 0, 0, 0, 0, 0, 0, 0,  0, 0, 0, 0, 0, 0, 0, 0,
        ];
        assert_eq!(request.encode(), fixture);
        assert_eq!(DigestReadRequest::decode(request.encode()), Ok(request));
        let response = DigestReadResponse { header: ReplyHeader { epoch: 5, is_joint: true }, indexes: vec![2] };
        let fixture: &[u8] = &[1, 0, 0, 0, 0, 0, 0, 0, 5, 1, 1, 0, 0, 0, 1, 0, 0, 0, 2];
        assert_eq!(response.encode(), fixture);
        assert_eq!(DigestReadResponse::decode(response.encode(), 3), Ok(response.clone()));
        assert!(DigestReadResponse::decode(response.encode(), 2).is_err(), "index out of range");
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        bolero::check!().with_iterations(2_000).with_max_len(120).for_each(|input: &[u8]| {
            let bytes = Bytes::copy_from_slice(input);
            if let Ok(request) = DigestReadRequest::decode(bytes.clone()) {
                assert_eq!(DigestReadRequest::decode(request.encode()), Ok(request));
            }
            if let Ok(response) = DigestReadResponse::decode(bytes, 9) {
                assert_eq!(DigestReadResponse::decode(response.encode(), 9), Ok(response));
            }
        });
    }
}
