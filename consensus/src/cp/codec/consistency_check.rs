//! Messages of the replica consistency check, in which a leader compares apply hashes with its followers.

use super::FORMAT;
use bytes::Bytes;
use kvorum_storage::{
    codec::field::{DecodeResult, decode, encode_list},
    message, tagged,
};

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

tagged!(HashCheckResult { 0 => Unknown {}, 1 => Match {}, 2 => Differs { 0: index } });
message!(HashCheckResult, FORMAT, "hash check result");

/// Encodes a request to compare the given hashes.
#[must_use]
pub fn encode_hash_check_request(hashes: &[AppliedHash]) -> Bytes {
    encode_list(FORMAT, hashes)
}

/// The inverse of [`encode_hash_check_request`].
///
/// # Errors
/// Malformed input.
pub fn decode_hash_check_request(bytes: Bytes) -> DecodeResult<Vec<AppliedHash>> {
    decode("hash check request", bytes, FORMAT)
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
        assert_eq!(HashCheckResult::Unknown.encode(), [1_u8, 0].as_slice());
        assert_eq!(HashCheckResult::Match.encode(), [1_u8, 1].as_slice());
        assert_eq!(HashCheckResult::Differs(7).encode(), [1_u8, 2, 0, 0, 0, 0, 0, 0, 0, 7].as_slice());
    }

    proptest! {
        #[test]
        fn request_round_trips(hashes in proptest::collection::vec(any::<AppliedHash>(), 0..9)) {
            prop_assert_eq!(decode_hash_check_request(encode_hash_check_request(&hashes)), Ok(hashes));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = [encode_hash_check_request(&[(5, 6), (7, 8)]), HashCheckResult::Differs(7).encode()];
        bolero::check!().with_iterations(1_000).with_max_len(60).for_each(|input: &[u8]| {
            for bytes in valid.iter().flat_map(|valid| raw_and_mutated(valid, input)) {
                if let Ok(hashes) = decode_hash_check_request(bytes.clone()) {
                    assert_eq!(encode_hash_check_request(&hashes), bytes);
                }
                if let Ok(result) = HashCheckResult::decode(bytes.clone()) {
                    assert_eq!(result.encode(), bytes);
                }
            }
        });
    }
}
