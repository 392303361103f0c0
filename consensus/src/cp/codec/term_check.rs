//! Term checks: the message with which a node confirms the leadership of many groups at once.
//!
//! ```text
//!   request   format = 1 (1) │ count (4) │ per check: group, replica, term (8 each)
//!   reply     format = 1 (1) │ count (4) │ per check: 1 if the replica is in that term, else 0 (1)
//! ```

use super::FORMAT;
use bytes::Bytes;
use kvorum_api::{GroupId, ReplicaId};
use kvorum_storage::{
    codec::field::{DecodeResult, decode, encode_list},
    record,
};

/// Asks whether a replica on the receiving node is in `term`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermCheck {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub term: u64,
}

record!(TermCheck { group, replica, term });

#[must_use]
pub fn encode_term_checks(checks: &[TermCheck]) -> Bytes {
    encode_list(FORMAT, checks)
}

/// The inverse of [`encode_term_checks`].
///
/// # Errors
/// Malformed input.
pub fn decode_term_checks(bytes: Bytes) -> DecodeResult<Vec<TermCheck>> {
    decode("term checks", bytes, FORMAT)
}

/// Encodes the answers, in the order of the checks.
#[must_use]
pub fn encode_confirmations(confirmations: &[bool]) -> Bytes {
    encode_list(FORMAT, confirmations)
}

/// The inverse of [`encode_confirmations`].
///
/// # Errors
/// Malformed input.
pub fn decode_confirmations(bytes: Bytes) -> DecodeResult<Vec<bool>> {
    decode("answers to term checks", bytes, FORMAT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;

    const CHECK: TermCheck = TermCheck { group: GroupId(7), replica: ReplicaId(8), term: 0x0102 };

    #[test]
    fn version_1_golden_bytes() {
        let request = [&[1, 0, 0, 0, 1][..], &7_u64.to_be_bytes(), &8_u64.to_be_bytes(), &[0, 0, 0, 0, 0, 0, 1, 2]];
        assert_eq!(encode_term_checks(&[CHECK]), request.concat());
        assert_eq!(decode_term_checks(request.concat().into()), Ok(vec![CHECK]));
        let reply = Bytes::from_static(&[1, 0, 0, 0, 2, 1, 0]);
        assert_eq!(encode_confirmations(&[true, false]), reply);
        assert_eq!(decode_confirmations(reply), Ok(vec![true, false]));
    }

    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = [encode_term_checks(&[CHECK; 2]), encode_confirmations(&[true, false])];
        bolero::check!().with_iterations(1_000).with_max_len(60).for_each(|input: &[u8]| {
            for bytes in valid.iter().flat_map(|valid| raw_and_mutated(valid, input)) {
                if let Ok(checks) = decode_term_checks(bytes.clone()) {
                    assert_eq!(encode_term_checks(&checks), bytes);
                }
                if let Ok(confirmations) = decode_confirmations(bytes.clone()) {
                    assert_eq!(encode_confirmations(&confirmations), bytes);
                }
            }
        });
    }
}
