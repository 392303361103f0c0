//! Digest messages of a quorum scan.
//!
//! ```text
//!   request    │ 1 │ epoch 8 │ reverse? │ one range digest, as in `digest` │
//!   response   │ 1 │ reply header │ differs? { start │ end? │ versions, as in `versions` } │
//! ```
//!
//! A replica with the same rows only confirms that. One that differs lists its rows, up to a limit, and the range that
//! the list covers.
//!
//! **Invariant.** Decoding never panics, and its allocations are bounded by the input length.

use super::{RangeDigest, ReplyHeader, decode_range_digests, decode_versions, encode_range_digests, encode_versions};
use crate::codec::{DecodeError, Reader, begin, put_bytes, put_option};
use bytes::{BufMut, Bytes};
use kvorum_api::PlacementRange;
use kvorum_storage::EntryDigest;

/// Checks whether a replica has the same rows in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScanDigestRequest {
    /// The sender's epoch. A receiver with an older map waits for it before responding.
    pub(crate) epoch: u64,
    /// Whether rows are listed from the end of the range if not all fit.
    pub(crate) reverse: bool,
    /// The sender's digest of the range.
    pub(crate) range_digest: RangeDigest,
}

/// A replica's rows in the requested range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScanDigestResponse {
    pub(crate) header: ReplyHeader,
    /// `None` if the rows match. Otherwise a range, and the keys and digests of all rows in it.
    pub(crate) differs: Option<(PlacementRange, Vec<(Bytes, EntryDigest)>)>,
}

impl ScanDigestRequest {
    const WHAT: &'static str = "a scan digest request";

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = begin(9 + 64);
        out.put_u64(self.epoch);
        out.put_u8(u8::from(self.reverse));
        out.put_slice(&encode_range_digests(std::slice::from_ref(&self.range_digest)));
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, Self::WHAT)?;
        let epoch = reader.u64()?;
        let reverse = reader.bool()?;
        match <[RangeDigest; 1]>::try_from(decode_range_digests(reader.rest())?) {
            Ok([range_digest]) => Ok(ScanDigestRequest { epoch, reverse, range_digest }),
            Err(_) => Err(DecodeError::Invalid { what: Self::WHAT, why: "expected exactly one range".to_owned() }),
        }
    }
}

impl ScanDigestResponse {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = begin(ReplyHeader::BYTES + 1);
        self.header.put_into(&mut out);
        put_option(&mut out, self.differs.as_ref(), |out, (range, versions)| {
            put_bytes(out, &range.start);
            put_option(out, range.end.as_ref(), |out, end| put_bytes(out, end));
            put_bytes(out, &encode_versions(versions));
        });
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::open(bytes, "a scan digest response")?;
        let header = ReplyHeader::read(&mut reader)?;
        let differs = reader.option(|reader| {
            let range = PlacementRange { start: reader.bytes()?, end: reader.option(|reader| reader.bytes())? };
            Ok((range, decode_versions(reader.bytes()?)?))
        })?;
        reader.end()?;
        Ok(ScanDigestResponse { header, differs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Version;

    #[test]
    fn scan_digest_round_trip_and_golden_bytes() {
        let range = PlacementRange { start: "b".into(), end: Some("d".into()) };
        let range_digest = RangeDigest { range: range.clone(), rows: 2, digest: 3 };
        let request = ScanDigestRequest { epoch: 5, reverse: true, range_digest };
        #[rustfmt::skip]
        let fixture: &[u8] = &[
            1,  0, 0, 0, 0, 0, 0, 0, 5,  1,
            1,  0, 0, 0, 1,  0, 0, 0, 1, b'b',  1, 0, 0, 0, 1, b'd',  0, 0, 0, 2,  0, 0, 0, 0, 0, 0, 0, 3,
        ];
        assert_eq!(request.encode(), fixture);
        assert_eq!(ScanDigestRequest::decode(request.encode()), Ok(request));
        let header = ReplyHeader { epoch: 5, is_joint: true };
        let same = ScanDigestResponse { header, differs: None };
        assert_eq!(same.encode(), &[1, 0, 0, 0, 0, 0, 0, 0, 5, 1, 0][..]);
        assert_eq!(ScanDigestResponse::decode(same.encode()), Ok(same));
        let versions = vec![(Bytes::from_static(b"c"), EntryDigest { version: Version::default(), context_hash: 7 })];
        let other = ScanDigestResponse { header, differs: Some((range, versions)) };
        assert_eq!(ScanDigestResponse::decode(other.encode()), Ok(other));
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        bolero::check!().with_iterations(2_000).with_max_len(160).for_each(|input: &[u8]| {
            let bytes = Bytes::copy_from_slice(input);
            if let Ok(request) = ScanDigestRequest::decode(bytes.clone()) {
                assert_eq!(ScanDigestRequest::decode(request.encode()), Ok(request));
            }
            if let Ok(response) = ScanDigestResponse::decode(bytes) {
                assert_eq!(ScanDigestResponse::decode(response.encode()), Ok(response));
            }
        });
    }
}
