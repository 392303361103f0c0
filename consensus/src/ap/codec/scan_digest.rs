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

use super::{
    Ap, FORMAT, RangeDigest, ReplyHeader, decode_range_digests, decode_versions, encode_range_digests, encode_versions,
};
use bytes::Bytes;
use kvorum_api::PlacementRange;
use kvorum_storage::{
    EntryDigest,
    codec::{
        Reader, Writer,
        field::{DecodeResult, Field},
    },
    message, record,
};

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
    pub(crate) differs: Option<RangeRows>,
}

type RangeRows = (PlacementRange, Vec<(Bytes, EntryDigest)>);

message!(ScanDigestRequest, FORMAT, "scan digest request");
message!(ScanDigestResponse, FORMAT, "scan digest response");

record!(ScanDigestResponse { header, differs as Ap });

impl Field for ScanDigestRequest {
    fn put(&self, writer: &mut Writer) {
        self.epoch.put(writer);
        self.reverse.put(writer);
        writer.rest(&encode_range_digests(std::slice::from_ref(&self.range_digest)));
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        let epoch = Field::get(reader)?;
        let reverse = Field::get(reader)?;
        match <[RangeDigest; 1]>::try_from(decode_range_digests(reader.rest())?) {
            Ok([range_digest]) => Ok(ScanDigestRequest { epoch, reverse, range_digest }),
            Err(ranges) => Err(reader.format_error(format!("{} ranges instead of one", ranges.len()))),
        }
    }
}

impl Field<Ap> for RangeRows {
    fn put(&self, writer: &mut Writer) {
        Field::<Ap>::put(&self.0, writer);
        writer.bytes(&encode_versions(&self.1));
    }

    fn get(reader: &mut Reader) -> DecodeResult<Self> {
        Ok((Field::<Ap>::get(reader)?, decode_versions(reader.bytes()?)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::Version;
    use kvorum_storage::golden::golden;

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
        let digest = EntryDigest { version: Version::default(), context_hash: 7, touch: None };
        let versions = vec![(Bytes::from_static(b"c"), digest)];
        let other = ScanDigestResponse { header, differs: Some((range, versions)) };
        let words = "1 u64:5 1  1 text:b 1 text:d  u32:42 1 u32:1 text:c u64:0 u64:0 u64:0 u64:7";
        assert_eq!(other.encode(), golden(words));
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
