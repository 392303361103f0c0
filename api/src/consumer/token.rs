//! The token that acknowledges a batch, and its text.
//!
//! ```text
//!   hexadecimal of: 1 │ consumer │ run │ shard │ lease │ next seq │ scanning (1) │ scan key … │ checksum (4)
//! ```
//!
//! The numbers are varints. A token is a name, not a permission: every acknowledgement is authorized on its own.

use super::ConsumerId;
use crate::{Refused, ShardId, limits::KEY_BYTES_MAX};
use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};
use std::{fmt, str::FromStr};
use xxhash_rust::xxh3::xxh3_64;

const FORMAT: u8 = 1;
const TOKEN_CHARS_MAX: usize = 2 * (KEY_BYTES_MAX + 128);

/// How far a consumer has come in one shard.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The seq of the first change that is still to come.
    pub next_seq: u64,
    /// While the initial scan runs: the placement key of its last row so far, empty before the first.
    pub scan_after: Option<Bytes>,
}

/// Names one delivery of a batch. Programs treat it as opaque, and may pass it on as text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchToken {
    /// The consumer.
    pub consumer: ConsumerId,
    /// Its run.
    pub run: u64,
    /// The shard of the batch.
    pub shard: ShardId,
    /// Tells this delivery from others of the same events.
    #[doc(hidden)]
    pub lease: u64,
    /// The position after the batch.
    #[doc(hidden)]
    pub end: Position,
}

impl BatchToken {
    #[doc(hidden)]
    #[must_use]
    pub fn new(consumer: ConsumerId, run: u64, shard: ShardId, lease: u64, end: Position) -> Self {
        BatchToken { consumer, run, shard, lease, end }
    }

    fn decode(text: &str) -> Option<Self> {
        if text.len() > TOKEN_CHARS_MAX {
            return None;
        }
        let mut bytes = Vec::with_capacity(text.len() / 2);
        for at in (0..text.len()).step_by(2) {
            bytes.push(u8::from_str_radix(text.get(at..at + 2)?, 16).ok()?);
        }
        let (body, sum) = bytes.split_last_chunk::<4>()?;
        if *sum != checksum(body) {
            return None;
        }
        let mut rest = body.strip_prefix(&[FORMAT])?;
        let consumer = ConsumerId(decode_varint(&mut rest).ok()?);
        let run = decode_varint(&mut rest).ok()?;
        let shard = ShardId(decode_varint(&mut rest).ok()?);
        let lease = decode_varint(&mut rest).ok()?;
        let next_seq = decode_varint(&mut rest).ok()?;
        let scan_after = match rest {
            [0] => None,
            [1, key @ ..] => Some(Bytes::copy_from_slice(key)),
            _ => return None,
        };
        Some(BatchToken { consumer, run, shard, lease, end: Position { next_seq, scan_after } })
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32).to_be_bytes()
}

impl fmt::Display for BatchToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = vec![FORMAT];
        for number in [self.consumer.0, self.run, self.shard.0, self.lease, self.end.next_seq] {
            encode_varint(number, &mut bytes);
        }
        bytes.push(u8::from(self.end.scan_after.is_some()));
        if let Some(key) = &self.end.scan_after {
            bytes.extend_from_slice(key);
        }
        let sum = checksum(&bytes);
        bytes.iter().chain(&sum).try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for BatchToken {
    type Err = Refused;

    fn from_str(text: &str) -> Result<Self, Refused> {
        let problem = "it is not the token of a batch: send the token that the fetch returned, unchanged";
        BatchToken::decode(text).ok_or_else(|| Refused::Malformed { field: "token", problem: problem.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn token_round_trips_and_a_cut_one_is_refused(numbers: [u64; 5], key: Option<Vec<u8>>, cut in 1usize..20) {
            let end = Position { next_seq: numbers[4], scan_after: key.map(Bytes::from) };
            let token = BatchToken::new(ConsumerId(numbers[0]), numbers[1], ShardId(numbers[2]), numbers[3], end);
            let text = token.to_string();
            prop_assert_eq!(text.parse::<BatchToken>(), Ok(token));
            prop_assert!(text[..text.len() - cut].parse::<BatchToken>().is_err());
        }

        #[test]
        fn other_text_is_no_token(text: String) {
            prop_assert!(text.parse::<BatchToken>().is_err());
        }
    }
}
