//! Messages of the replica consistency check, in which a leader compares apply hashes with its followers.

use crate::codec::{DecodeError, Reader, begin};
use bytes::{BufMut, Bytes};

/// A log index and the rolling hash of a replica after applying up to it.
pub type AppliedHash = (u64, u128);

/// The result of comparing hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashCheckResult {
    /// The follower has no hash for any of these indexes, no longer or not yet.
    Unknown,
    /// The hashes match at every index known to both.
    Match,
    /// The hashes differ at this index and all later ones.
    Differs(u64),
}

/// Encodes a request to compare the given hashes.
#[must_use]
pub fn encode_hash_check_request(hashes: &[AppliedHash]) -> Bytes {
    let mut out = begin(4 + 24 * hashes.len());
    out.put_u32(hashes.len() as u32);
    for (index, hash) in hashes {
        out.put_u64(*index);
        out.put_u128(*hash);
    }
    out.freeze()
}

/// The inverse of [`encode_hash_check_request`].
///
/// # Errors
/// Malformed input.
pub fn decode_hash_check_request(bytes: Bytes) -> Result<Vec<AppliedHash>, DecodeError> {
    let mut reader = Reader::open(bytes, "hash check request")?;
    let count = reader.count(24)?;
    let hashes = (0..count).map(|_| {
        let index = reader.u64()?;
        let high = reader.u64()?;
        let low = reader.u64()?;
        Ok((index, u128::from(high) << 64 | u128::from(low)))
    });
    let hashes = hashes.collect::<Result<Vec<_>, _>>()?;
    reader.end()?;
    Ok(hashes)
}

/// Encodes the follower's result.
#[must_use]
pub fn encode_hash_check_result(result: HashCheckResult) -> Bytes {
    let mut out = begin(9);
    match result {
        HashCheckResult::Unknown => out.put_u8(0),
        HashCheckResult::Match => out.put_u8(1),
        HashCheckResult::Differs(index) => {
            out.put_u8(2);
            out.put_u64(index);
        }
    }
    out.freeze()
}

/// The inverse of [`encode_hash_check_result`].
///
/// # Errors
/// Malformed input.
pub fn decode_hash_check_result(bytes: Bytes) -> Result<HashCheckResult, DecodeError> {
    let what = "hash check result";
    let mut reader = Reader::open(bytes, what)?;
    let result = match reader.u8()? {
        0 => HashCheckResult::Unknown,
        1 => HashCheckResult::Match,
        2 => HashCheckResult::Differs(reader.u64()?),
        found => return Err(DecodeError::Unknown { what, found: u64::from(found) }),
    };
    reader.end()?;
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;
    use proptest::prelude::*;

    #[test]
    fn version_1_golden_bytes() {
        let request = [&[1, 0, 0, 0, 1][..], &[0, 0, 0, 0, 0, 0, 0, 5], &[0; 15], &[6]].concat();
        assert_eq!(encode_hash_check_request(&[(5, 6)]), request);
        assert_eq!(encode_hash_check_result(HashCheckResult::Unknown), [1_u8, 0].as_slice());
        assert_eq!(encode_hash_check_result(HashCheckResult::Match), [1_u8, 1].as_slice());
        assert_eq!(encode_hash_check_result(HashCheckResult::Differs(7)), [1_u8, 2, 0, 0, 0, 0, 0, 0, 0, 7].as_slice());
    }

    proptest! {
        #[test]
        fn request_round_trips(hashes in proptest::collection::vec(any::<AppliedHash>(), 0..9)) {
            prop_assert_eq!(decode_hash_check_request(encode_hash_check_request(&hashes)), Ok(hashes));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid =
            [encode_hash_check_request(&[(5, 6), (7, 8)]), encode_hash_check_result(HashCheckResult::Differs(7))];
        bolero::check!().with_iterations(1_000).with_max_len(60).for_each(|input: &[u8]| {
            for bytes in valid.iter().flat_map(|valid| raw_and_mutated(valid, input)) {
                if let Ok(hashes) = decode_hash_check_request(bytes.clone()) {
                    assert_eq!(encode_hash_check_request(&hashes), bytes);
                }
                if let Ok(result) = decode_hash_check_result(bytes.clone()) {
                    assert_eq!(encode_hash_check_result(result), bytes);
                }
            }
        });
    }
}
