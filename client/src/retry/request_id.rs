//! Request ids: idempotency keys that make a write safe to retry.
//!
//! ```text
//!   9f86d081884c7d659a2feaa0c55ad015.42.116139213283328000
//!   └ client, 16 random bytes ─────┘ │  └ first sent: the client's stamp
//!                                    └ sequence, from 1
//! ```
//!
//! An id identifies one write. [`RequestId::from_str`] parses the printed form, so that a user can retry a write with
//! an unknown outcome by hand.

use bytes::Bytes;
use kvorum_api::{Stamp, proto};
use std::{fmt, str::FromStr};
use thiserror::Error;

/// Bytes of a client id.
pub(crate) const CLIENT_BYTES: usize = 16;

/// Identifies one write. The shard stores it with the write's outcome, to deduplicate retries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// Chosen once per client instance.
    pub client: [u8; CLIENT_BYTES],
    /// Increases by one per request, starting at 1.
    pub sequence: u64,
    /// The client's stamp at the first send. The shard derives the id's age from it.
    pub first_sent: Stamp,
}

impl RequestId {
    /// The wire form. The shard may evict outcomes below `lowest_unanswered`.
    pub(crate) fn to_proto(self, lowest_unanswered: u64) -> proto::RequestId {
        proto::RequestId {
            client: Bytes::copy_from_slice(&self.client),
            sequence: self.sequence,
            first_sent: self.first_sent.0,
            lowest_unanswered,
        }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.client {
            write!(f, "{byte:02x}")?;
        }
        write!(f, ".{}.{}", self.sequence, self.first_sent.0)
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RequestId({self})")
    }
}

/// The text is not a request id.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("request id {0:?} is not <32 hexadecimal digits>.<sequence>.<first sent>: use the id as it was printed")]
pub struct ParseRequestIdError(String);

impl FromStr for RequestId {
    type Err = ParseRequestIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse(text).ok_or_else(|| ParseRequestIdError(text.to_owned()))
    }
}

fn parse(text: &str) -> Option<RequestId> {
    let (client, rest) = text.split_once('.')?;
    let (sequence, first_sent) = rest.split_once('.')?;
    let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if !digits(sequence) || !digits(first_sent) {
        return None;
    }
    // A client id is written like a cluster id: 16 bytes, 32 hexadecimal digits.
    let client = kvorum_api::ClusterId::parse(client)?.0;
    let sequence = sequence.parse().ok().filter(|sequence| *sequence > 0)?;
    Some(RequestId { client, sequence, first_sent: Stamp(first_sent.parse().ok()?) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn id_round_trips_through_text(client: [u8; 16], sequence in 1_u64.., first_sent: u64) {
            let id = RequestId { client, sequence, first_sent: Stamp(first_sent) };
            prop_assert_eq!(id.to_string().parse::<RequestId>(), Ok(id));
        }

        #[test]
        fn parser_never_panics(text in ".*") {
            let _ = text.parse::<RequestId>();
        }
    }

    #[test]
    fn truncated_or_altered_id_is_rejected() {
        let good = "00112233445566778899aabbccddeeff.1.5";
        assert!(good.parse::<RequestId>().is_ok());
        for bad in ["", "1", "00112233445566778899aabbccddeeff.1", "0011.1.5", &good.replace(".1.", ".0."), "x.+1.5"] {
            assert!(bad.parse::<RequestId>().is_err(), "{bad:?} was accepted");
        }
    }
}
