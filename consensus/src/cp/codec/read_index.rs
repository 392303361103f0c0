//! Follower ReadIndex messages, sent to the leader before a `bounded` read.

use super::FORMAT;
use bytes::Bytes;
use kvorum_storage::codec::field::{DecodeResult, decode, encode};

/// Encodes a request for the index a follower must apply to see every write acknowledged before the request.
#[must_use]
pub fn encode_read_index_request() -> Bytes {
    encode(FORMAT, &())
}

/// The inverse of [`encode_read_index_request`].
///
/// # Errors
/// Malformed input.
pub fn decode_read_index_request(bytes: Bytes) -> DecodeResult<()> {
    decode("read index request", bytes, FORMAT)
}

/// Encodes the leader's read index.
#[must_use]
pub fn encode_read_index_reply(index: u64) -> Bytes {
    encode(FORMAT, &index)
}

/// The inverse of [`encode_read_index_reply`].
///
/// # Errors
/// Malformed input.
pub fn decode_read_index_reply(bytes: Bytes) -> DecodeResult<u64> {
    decode("read index reply", bytes, FORMAT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;
    use proptest::prelude::*;

    #[test]
    fn version_1_golden_bytes() {
        assert_eq!(encode_read_index_request(), [1_u8].as_slice());
        assert_eq!(encode_read_index_reply(0x0102), [1_u8, 0, 0, 0, 0, 0, 0, 1, 2].as_slice());
    }

    proptest! {
        #[test]
        fn request_and_reply_round_trip(index: u64) {
            prop_assert_eq!(decode_read_index_reply(encode_read_index_reply(index)), Ok(index));
            prop_assert_eq!(decode_read_index_request(encode_read_index_request()), Ok(()));
        }
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = encode_read_index_reply(0x0102);
        bolero::check!().with_iterations(1_000).with_max_len(20).for_each(|input: &[u8]| {
            for bytes in raw_and_mutated(&valid, input) {
                if decode_read_index_request(bytes.clone()).is_ok() {
                    assert_eq!(encode_read_index_request(), bytes);
                }
                if let Ok(index) = decode_read_index_reply(bytes.clone()) {
                    assert_eq!(encode_read_index_reply(index), bytes);
                }
            }
        });
    }
}
