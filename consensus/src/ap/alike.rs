//! Alike: whether replicas have the same under several keys, asked and said at once.
//!
//! ```text
//!   alike      │ 1 │ epoch 8 │ keys and imprints, as in `versions`; the imprint of nothing is 0 │
//!   answer     │ 1 │ word │ the places of those that differ, as in `versions` │
//! ```
//!
//! **Invariant.** Decoding never panics and never allocates more than the input announces with bytes of its own.
//!
//! **Deliberately absent.** What another replica has instead: that is asked key by key.

use super::{
    message::{ReplyHeader, decode_indexes, decode_versions, encode_indexes, encode_versions},
    replica::ApReplica,
};
use crate::cp::codec::{DecodeError, Reader, begin};
use bytes::{BufMut, Bytes};
use kvorum_api::Version;
use kvorum_storage::{Entry, EntryDigest};

/// Have you got the same under these keys?
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DigestReadRequest {
    /// The asker's epoch: who is behind it waits for its map before it answers.
    pub(super) epoch: u64,
    /// Placement keys, and what the asker has there.
    pub(super) digests: Vec<(Bytes, EntryDigest)>,
}

/// Where a replica has something else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DigestReadResponse {
    pub(super) header: ReplyHeader,
    /// Places in the list of the question.
    pub(super) indexes: Vec<usize>,
}

/// What tells an entry from every other one, and from none.
pub(super) fn digest_of(entry: Option<&Entry>) -> EntryDigest {
    entry.map_or(EntryDigest { version: Version::default(), context_hash: 0 }, Entry::digest)
}

impl DigestReadRequest {
    pub(super) fn encode(&self) -> Bytes {
        let versions = encode_versions(&self.digests);
        let mut out = begin(8 + versions.len());
        out.put_u64(self.epoch);
        out.put_slice(&versions);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "a question for several keys")?;
        Ok(DigestReadRequest { epoch: reader.u64()?, digests: decode_versions(reader.rest())? })
    }
}

impl DigestReadResponse {
    pub(super) fn encode(&self) -> Bytes {
        let indexes = encode_indexes(&self.indexes);
        let mut out = begin(ReplyHeader::BYTES + indexes.len());
        self.header.put_into(&mut out);
        out.put_slice(&indexes);
        out.freeze()
    }

    /// Of an answer to a question for so many keys.
    pub(super) fn decode(bytes: Bytes, key_count: usize) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "where a replica differs")?;
        let header = ReplyHeader::read(&mut reader)?;
        Ok(DigestReadResponse { header, indexes: decode_indexes(reader.rest(), key_count)? })
    }
}

impl ApReplica {
    /// Says under which keys this copy has something else.
    pub(super) async fn handle_digest_read(&self, payload: Bytes) -> Result<Bytes, String> {
        let DigestReadRequest { epoch, digests } =
            DigestReadRequest::decode(payload).map_err(|error| error.to_string())?;
        if !self.is_ready() {
            return Err(format!("replica {} is still being made", self.id()));
        }
        let (keys, theirs): (Vec<Bytes>, Vec<EntryDigest>) = digests.into_iter().unzip();
        let entries = self.look_up_all(keys).await.map_err(|error| error.to_string())?;
        let pairs = entries.iter().zip(theirs).enumerate();
        let differing = pairs.filter(|(_, (entry, theirs))| digest_of(entry.as_ref()) != *theirs);
        let indexes = differing.map(|(index, _)| index).collect();
        Ok(DigestReadResponse { header: self.reply_header(epoch).await, indexes }.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Stamp;

    #[test]
    fn digest_read_round_trip_and_golden_bytes() {
        let digest = EntryDigest { version: Version { stamp: Stamp(7), ..Version::default() }, context_hash: 0 };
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
        assert!(DigestReadResponse::decode(response.encode(), 2).is_err(), "a place beyond the list");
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
