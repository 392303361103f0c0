//! The envelope: the header of every message between two nodes.
//!
//! Version 1, integers big-endian:
//!
//! ```text
//!   at   bytes
//!    0     1    format = 1
//!    1     1    form: 1 request, 2 reply, 3 refusal
//!    2    16    cluster
//!   18     8    from node          26   8   to node
//!   34     8    start count        42   8   boot nonce         50   8   last synced journal batch
//!   58     8    HLC stamp    66   8   physical clock, Unix ms
//!   74     8    group              82   8   from replica       90   8   to replica
//!   98     1    kind (in a refusal: the reason)
//!   99     2    bytes of trace context, then the trace context
//!         4    bytes of payload, then the payload (in a refusal: the error text)
//! ```
//!
//! Until a handshake has verified the sender's boot id, all its other messages are refused with 6 (`NotNow`). Payloads
//! have their own codecs (`cp`, `handshake`).
//!
//! **Invariant.** Decoding never panics and accepts exactly what encoding produces. Numbers are append-only; an unknown
//! format is refused with its number.

use super::fencing::BootId;
use bytes::{BufMut, Bytes, BytesMut};
use kvorum_api::{ClusterId, GroupId, NodeId, ReplicaId, Stamp, StartCount};
use kvorum_storage::journal::BatchNumber;
use thiserror::Error;

/// The format this build writes.
pub const FORMAT: u8 = 1;

/// A trace context longer than this is dropped.
pub const TRACE_BYTES_MAX: usize = 512;

/// Bytes before the trace context.
const HEAD_BYTES: usize = 101;

/// Request, reply or refusal. The numbers are on the wire: append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EnvelopeForm {
    /// Expects a reply or a refusal.
    Request = 1,
    /// A successful response.
    Reply = 2,
    /// An error: the payload is its text, and `kind` is a [`Refusal`].
    Refusal = 3,
}

/// Why a message was refused. The numbers are on the wire: append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Refusal {
    /// Not a valid envelope, or a kind this build does not know.
    Malformed = 1,
    /// Sent from another cluster.
    WrongCluster = 2,
    /// The cluster does not know the sender.
    UnknownNode = 3,
    /// Sent to another node.
    WrongAddressee = 4,
    /// The sender failed the identity check: a wiped, restored, cloned or outdated directory, or a second process.
    Identity = 5,
    /// Temporarily unavailable: the node is starting, stopping, poisoned, or has not reached enough peers.
    NotNow = 6,
    /// The addressed replica is not on this node, or the sending replica is not on the sender.
    UnknownReplica = 7,
    /// The replica refused the message.
    Replica = 8,
    /// The sender was removed from the cluster and is never admitted again.
    Forgotten = 9,
}

impl Refusal {
    /// Decodes a wire number. Unknown numbers, such as those of a newer build, become `Malformed`.
    #[must_use]
    pub fn from_number(number: u8) -> Self {
        match number {
            2 => Refusal::WrongCluster,
            3 => Refusal::UnknownNode,
            4 => Refusal::WrongAddressee,
            5 => Refusal::Identity,
            6 => Refusal::NotNow,
            7 => Refusal::UnknownReplica,
            8 => Refusal::Replica,
            9 => Refusal::Forgotten,
            _ => Refusal::Malformed,
        }
    }
}

/// One message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// Request, reply or refusal.
    pub form: EnvelopeForm,
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The sending node.
    pub from: NodeId,
    /// The receiving node.
    pub to: NodeId,
    /// The sender's boot id.
    pub boot: BootId,
    /// The highest stamp of the sender's hybrid logical clock.
    pub stamp: Stamp,
    /// The sender's physical clock, Unix milliseconds.
    pub physical_ms: u64,
    /// The group, for messages between replicas.
    pub group: GroupId,
    /// The sending replica.
    pub from_replica: ReplicaId,
    /// The replica addressed.
    pub to_replica: ReplicaId,
    /// The number of a `MessageKind` or, in a refusal, of a [`Refusal`].
    pub kind: u8,
    /// W3C trace context, empty = none.
    pub trace: Bytes,
    /// The message body.
    pub payload: Bytes,
}

/// Why bytes could not be decoded as an envelope.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// Too short, or too long.
    #[error("not an envelope: {found} bytes where {expected} were expected")]
    Length {
        /// The actual length.
        found: usize,
        /// The minimum expected length.
        expected: usize,
    },
    /// Written by a build that this one does not understand.
    #[error("envelope of format {0}: this build knows format {FORMAT}")]
    Format(u8),
    /// Neither request, nor reply, nor refusal.
    #[error("envelope of form {0}: this build knows 1, 2 and 3")]
    EnvelopeForm(u8),
}

impl Envelope {
    /// Encodes the envelope.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let trace = if self.trace.len() <= TRACE_BYTES_MAX { &self.trace[..] } else { &[] };
        let length = u32::try_from(self.payload.len()).expect("a payload is bounded far below 4 GiB");
        let mut bytes = BytesMut::with_capacity(HEAD_BYTES + trace.len() + 4 + self.payload.len());
        bytes.put_u8(FORMAT);
        bytes.put_u8(self.form as u8);
        bytes.put_slice(&self.cluster.0);
        bytes.put_u64(self.from.0);
        bytes.put_u64(self.to.0);
        bytes.put_u64(self.boot.start.0);
        bytes.put_u64(self.boot.boot_nonce);
        bytes.put_u64(self.boot.last_synced.0);
        bytes.put_u64(self.stamp.0);
        bytes.put_u64(self.physical_ms);
        bytes.put_u64(self.group.0);
        bytes.put_u64(self.from_replica.0);
        bytes.put_u64(self.to_replica.0);
        bytes.put_u8(self.kind);
        bytes.put_u16(trace.len() as u16);
        bytes.put_slice(trace);
        bytes.put_u32(length);
        bytes.put_slice(&self.payload);
        bytes.freeze()
    }

    /// Decodes an envelope. Payload and trace share the input buffer.
    ///
    /// # Errors
    /// See [`DecodeError`].
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let require = |expected: usize| {
            if bytes.len() < expected { Err(DecodeError::Length { found: bytes.len(), expected }) } else { Ok(()) }
        };
        require(1)?;
        if bytes[0] != FORMAT {
            return Err(DecodeError::Format(bytes[0]));
        }
        require(HEAD_BYTES + 4)?;
        let word = |at: usize| u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let form = match bytes[1] {
            1 => EnvelopeForm::Request,
            2 => EnvelopeForm::Reply,
            3 => EnvelopeForm::Refusal,
            other => return Err(DecodeError::EnvelopeForm(other)),
        };
        let trace_end = HEAD_BYTES + usize::from(u16::from_be_bytes([bytes[99], bytes[100]]));
        require(trace_end + 4)?;
        let length = u32::from_be_bytes(bytes[trace_end..trace_end + 4].try_into().expect("four bytes"));
        let end = (trace_end + 4).saturating_add(length as usize);
        if bytes.len() != end {
            return Err(DecodeError::Length { found: bytes.len(), expected: end });
        }
        Ok(Envelope {
            form,
            cluster: ClusterId(bytes[2..18].try_into().expect("sixteen bytes")),
            from: NodeId(word(18)),
            to: NodeId(word(26)),
            boot: BootId { start: StartCount(word(34)), boot_nonce: word(42), last_synced: BatchNumber(word(50)) },
            stamp: Stamp(word(58)),
            physical_ms: word(66),
            group: GroupId(word(74)),
            from_replica: ReplicaId(word(82)),
            to_replica: ReplicaId(word(90)),
            kind: bytes[98],
            trace: bytes.slice(HEAD_BYTES..trace_end),
            payload: bytes.slice(trace_end + 4..end),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_storage::mutate::raw_and_mutated;
    use proptest::prelude::*;

    fn sample() -> Envelope {
        Envelope {
            form: EnvelopeForm::Request,
            cluster: ClusterId(*b"0123456789abcdef"),
            from: NodeId(1),
            to: NodeId(2),
            boot: BootId { start: StartCount(3), boot_nonce: 4, last_synced: BatchNumber(5) },
            stamp: Stamp(6),
            physical_ms: 7,
            group: GroupId(8),
            from_replica: ReplicaId(9),
            to_replica: ReplicaId(10),
            kind: 11,
            trace: Bytes::from_static(b"00-t"),
            payload: Bytes::from_static(b"hi"),
        }
    }

    #[test]
    fn version_1_golden_bytes() {
        let mut expected = vec![1, 1];
        expected.extend_from_slice(b"0123456789abcdef");
        for word in [1_u64, 2, 3, 4, 5, 6, 7, 8, 9, 10] {
            expected.extend_from_slice(&word.to_be_bytes());
        }
        expected.extend_from_slice(&[11, 0, 4, b'0', b'0', b'-', b't', 0, 0, 0, 2, b'h', b'i']);
        assert_eq!(sample().encode(), expected);
        assert_eq!(Envelope::decode(&Bytes::from(expected)), Ok(sample()));
    }

    #[test]
    fn unknown_format_is_reported_by_number() {
        let mut bytes = sample().encode().to_vec();
        bytes[0] = 9;
        assert_eq!(Envelope::decode(&Bytes::from(bytes)), Err(DecodeError::Format(9)));
    }

    #[test]
    fn oversized_trace_context_is_dropped() {
        let mut envelope = sample();
        envelope.trace = Bytes::from(vec![b'x'; TRACE_BYTES_MAX + 1]);
        let decoded = Envelope::decode(&envelope.encode()).unwrap();
        assert!(decoded.trace.is_empty());
        assert_eq!(decoded.payload, envelope.payload);
    }

    proptest! {
        #[test]
        fn any_envelope_round_trips(
            form in prop_oneof![Just(EnvelopeForm::Request), Just(EnvelopeForm::Reply), Just(EnvelopeForm::Refusal)],
            cluster in any::<[u8; 16]>(),
            words in any::<[u64; 10]>(),
            kind in any::<u8>(),
            trace in proptest::collection::vec(any::<u8>(), 0..TRACE_BYTES_MAX),
            payload in proptest::collection::vec(any::<u8>(), 0..2_000),
        ) {
            let envelope = Envelope {
                form,
                cluster: ClusterId(cluster),
                from: NodeId(words[0]),
                to: NodeId(words[1]),
                boot: BootId {
                    start: StartCount(words[2]),
                    boot_nonce: words[3],
                    last_synced: BatchNumber(words[4]),
                },
                stamp: Stamp(words[5]),
                physical_ms: words[6],
                group: GroupId(words[7]),
                from_replica: ReplicaId(words[8]),
                to_replica: ReplicaId(words[9]),
                kind,
                trace: Bytes::from(trace),
                payload: Bytes::from(payload),
            };
            prop_assert_eq!(Envelope::decode(&envelope.encode()), Ok(envelope));
        }

        #[test]
        fn truncated_envelope_is_rejected(cut in 0_usize..118) {
            let bytes = sample().encode();
            prop_assume!(cut < bytes.len());
            prop_assert!(Envelope::decode(&bytes.slice(..cut)).is_err());
        }
    }
    /// Includes a valid header followed by arbitrary bytes.
    #[test]
    fn fuzz_decode_rejects_or_round_trips() {
        let valid = sample().encode();
        bolero::check!().with_iterations(3_000).with_max_len(400).for_each(|input: &[u8]| {
            let headed = Bytes::from([&valid[..HEAD_BYTES - 2], input].concat());
            for bytes in raw_and_mutated(&valid, input).into_iter().chain([headed]) {
                let Ok(envelope) = Envelope::decode(&bytes) else { continue };
                // Encoding drops an oversized trace context.
                if envelope.trace.len() <= TRACE_BYTES_MAX {
                    assert_eq!(envelope.encode(), bytes);
                }
            }
        });
    }
}
