//! Wire format of the response to one call.
//!
//! ```text
//!   response   id (8) │ kind (1) │ …
//!   found      1 … receipt │ flags (1) │ entry? │ context?
//!   written    2 … receipt │ flags (1) │ count (4) │ results
//!   failed     3 … gRPC code (1) │ reason │ message │ count (4) │ name value …
//!   receipt    flags (1) │ keyspace (4) │ mode (1) │ level (1 or 5) │ shard (8) │ epoch (8) │ incarnation (4)
//!              │ term (8) │ index (8) │ durable replicas (4) │ version (24)? │ staleness ms (8)? │ at risk ms (8)?
//!              │ AP: acknowledgement (1) │ vector
//!   entry      flags (1) │ version (24) │ value │ expires ms (8)? │ count (4), values?
//!   result     status (1) │ flags (1) │ previous entry? │ previous version (24)? │ number (8)? │ version (24)?
//! ```
//!
//! Responses omit keys, since the call has them. The node and stamp of every receipt come from the frame header.
//!
//! Responses of one shard that complete together nearly always have the same receipt. Version 2 encodes it once:
//!
//! ```text
//!   receipt    flags with 8: same as the previous receipt in this frame │ version (24)?
//!   entry      flags with 4: its version is the receipt's │ value │ expires ms (8)? │ count (4), values?
//! ```

use super::{
    decode_error,
    read::{Read, Reader},
    reply::{FrameHeader, ReplyFormat},
    write::{Writer, flags},
};
use crate::{
    ids::{KeyspaceId, ShardId},
    level::Mode,
    receipt::Receipt,
    token::SessionToken,
    version::{LogPosition, Version},
    version_vector::VersionVector,
};
use bytes::Bytes;
use std::{collections::BTreeMap, time::Duration};

pub(super) const RESPONSE_BYTES_MIN: usize = 8 + 1 + 1 + 1;
/// Receipt flag: same as the previous receipt, apart from the version.
const SAME_AS_PREVIOUS: u8 = 8;
const RESULT_BYTES_MIN: usize = 1 + 1;
const PAIR_BYTES_MIN: usize = 4 + 4;

/// The response to one call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The id of the call.
    pub id: u64,
    /// The call's outcome.
    pub outcome: Outcome,
}

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The result of a get.
    Found {
        /// The receipt.
        delivered: WireReceipt,
        /// The entry, if there is one.
        entry: Option<Entry>,
        /// Siblings: the causal context to pass to the write that replaces these values. Otherwise empty.
        context: Bytes,
    },
    /// The result of a write.
    Written {
        /// The receipt.
        delivered: WireReceipt,
        /// False: a condition did not hold or a value was not a number; nothing happened.
        applied: bool,
        /// The request is a duplicate, and this is its first outcome.
        repeated: bool,
        /// One per operation, in order.
        results: Vec<OperationResult>,
    },
    /// The call failed.
    Failed(Failure),
}

/// A receipt and its keyspace, as sent on the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireReceipt {
    /// The keyspace id, needed for the session token.
    pub keyspace: KeyspaceId,
    /// The receipt. Its node and stamp are sent once, in the frame header.
    pub receipt: Receipt,
}

/// The entry stored under the requested key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its value; empty if there are several.
    pub value: Bytes,
    /// All siblings or set elements, in a keyspace that has them. Otherwise empty.
    pub values: Vec<Bytes>,
    /// The entry's version.
    pub version: Version,
    /// In the shard's logged time, Unix milliseconds. The entry is kept at least until then.
    pub expires_ms: Option<u64>,
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationResult {
    /// Whether it was applied.
    pub status: OperationStatus,
    /// The previous entry.
    pub previous: Previous,
    /// Increments: the new value.
    pub number: Option<i64>,
    /// The version written.
    pub version: Option<Version>,
}

/// Whether an operation was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationStatus {
    /// It was applied.
    Applied,
    /// Its condition did not hold; `previous` is the current entry.
    ConditionFailed,
    /// The value is not a decimal 64-bit integer.
    NotANumber,
    /// The result would overflow 64 bits.
    Overflow,
    /// Another operation of the batch failed.
    Skipped,
}

/// The entry before an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// There was none, or it was not requested.
    None,
    /// The previous entry.
    Found(Entry),
    /// Only its version is known: the value was too large to keep for a duplicate request.
    Forgotten(Version),
}

/// An error, with the same content as the `google.rpc.ErrorInfo` of a unary call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The gRPC code.
    pub code: u8,
    /// The machine-readable reason.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
    /// `effect`, `retry` and other details.
    pub metadata: BTreeMap<String, String>,
}

impl WireReceipt {
    /// The session token that covers this response.
    #[must_use]
    pub fn session_token(&self) -> SessionToken {
        SessionToken::of(self.keyspace, &self.receipt)
    }

    fn size(&self) -> usize {
        const FIXED_BYTES_MAX: usize = 1 + 4 + 1 + 5 + 8 + 8 + 4 + 16 + 4 + 24 + 8 + 8 + 1;
        FIXED_BYTES_MAX + self.receipt.seen.encoded_bytes()
    }

    /// Whether two receipts of one frame are equal apart from the version.
    pub(super) fn eq_ignoring_version(&self, other: &WireReceipt) -> bool {
        self.keyspace == other.keyspace && self.receipt.eq_ignoring_version(&other.receipt)
    }

    /// With `repeats`, writes only a reference to the frame's previous receipt.
    fn write(&self, writer: &mut Writer, repeats: bool) {
        let receipt = &self.receipt;
        if repeats {
            writer.u8(flags([receipt.version.is_some(), false, false, true]));
            return receipt.version.iter().for_each(|version| writer.version(*version));
        }
        writer.u8(flags([receipt.version.is_some(), receipt.staleness.is_some(), receipt.at_risk.is_some()]));
        writer.u32(self.keyspace.0);
        writer.u8(match receipt.mode {
            Mode::Cp => 1,
            Mode::Ap => 2,
        });
        writer.level(receipt.level);
        writer.u64(receipt.shard.0);
        writer.u64(receipt.epoch);
        writer.u32(receipt.incarnation);
        writer.u64(receipt.position.term);
        writer.u64(receipt.position.index);
        writer.u32(receipt.durable_replicas);
        receipt.version.iter().for_each(|version| writer.version(*version));
        receipt.staleness.iter().for_each(|staleness| writer.u64(ceil_ms(*staleness)));
        receipt.at_risk.iter().for_each(|at_risk| writer.u64(ceil_ms(*at_risk)));
        if receipt.mode == Mode::Ap {
            writer.ack(receipt.ack);
            writer.vector(&receipt.seen);
        }
    }

    fn read(reader: &mut Reader, frame: &FrameHeader, previous_receipt: Option<&WireReceipt>) -> Read<Self> {
        let flags = reader.flags(if frame.format == ReplyFormat::Whole { 7 } else { 15 })?;
        if flags & SAME_AS_PREVIOUS != 0 {
            let Some(WireReceipt { keyspace, receipt }) =
                previous_receipt.filter(|_| flags & !(SAME_AS_PREVIOUS | 1) == 0)
            else {
                return decode_error("a receipt refers to one before it, but there is none or it has extra flags");
            };
            let version = if flags & 1 != 0 { Some(reader.version()?) } else { None };
            return Ok(WireReceipt { keyspace: *keyspace, receipt: Receipt { version, ..receipt.clone() } });
        }
        let keyspace = KeyspaceId(reader.u32()?);
        let mode = match reader.u8()? {
            1 => Mode::Cp,
            2 => Mode::Ap,
            other => return decode_error(format!("unknown mode {other}")),
        };
        let receipt = Receipt {
            mode,
            level: reader.level()?,
            shard: ShardId(reader.u64()?),
            epoch: reader.u64()?,
            incarnation: reader.u32()?,
            position: LogPosition { term: reader.u64()?, index: reader.u64()? },
            durable_replicas: reader.u32()?,
            version: if flags & 1 != 0 { Some(reader.version()?) } else { None },
            staleness: if flags & 2 != 0 { Some(Duration::from_millis(reader.u64()?)) } else { None },
            at_risk: if flags & 4 != 0 { Some(Duration::from_millis(reader.u64()?)) } else { None },
            ack: if mode == Mode::Ap { reader.ack()? } else { None },
            seen: if mode == Mode::Ap { reader.vector()? } else { VersionVector::new() },
            node: frame.node,
            stamp: frame.stamp,
        };
        Ok(WireReceipt { keyspace, receipt })
    }
}

/// Rounds up, so that the result is still an upper bound.
fn ceil_ms(staleness: Duration) -> u64 {
    u64::try_from(staleness.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

impl Response {
    /// An upper bound on the encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        9 + match &self.outcome {
            Outcome::Found { entry, delivered, context } => {
                delivered.size() + 1 + entry.as_ref().map_or(0, Entry::size) + 4 + context.len()
            }
            Outcome::Written { results, delivered, .. } => {
                delivered.size() + 5 + results.iter().map(OperationResult::size).sum::<usize>()
            }
            Outcome::Failed(failure) => {
                let pairs = failure.metadata.iter().map(|(name, value)| PAIR_BYTES_MIN + name.len() + value.len());
                13 + failure.reason.len() + failure.message.len() + pairs.sum::<usize>()
            }
        }
    }

    /// The receipt, unless the call failed.
    pub(super) fn delivered(&self) -> Option<&WireReceipt> {
        match &self.outcome {
            Outcome::Found { delivered, .. } | Outcome::Written { delivered, .. } => Some(delivered),
            Outcome::Failed(_) => None,
        }
    }

    pub(super) fn write(&self, writer: &mut Writer, format: ReplyFormat, repeats: bool) {
        writer.u64(self.id);
        match &self.outcome {
            Outcome::Found { delivered, entry, context } => {
                writer.u8(1);
                delivered.write(writer, repeats);
                writer.u8(flags([entry.is_some(), !context.is_empty()]));
                let known = delivered.receipt.version.filter(|_| format == ReplyFormat::Brief);
                entry.iter().for_each(|entry| entry.write(writer, known));
                if !context.is_empty() {
                    writer.bytes(context);
                }
            }
            Outcome::Written { delivered, applied, repeated, results } => {
                writer.u8(2);
                delivered.write(writer, repeats);
                writer.u8(flags([*applied, *repeated]));
                writer.count(results.len());
                results.iter().for_each(|result| result.write(writer));
            }
            Outcome::Failed(failure) => {
                writer.u8(3);
                failure.write(writer);
            }
        }
    }

    pub(super) fn read(reader: &mut Reader, frame: &FrameHeader, previous_receipt: Option<&WireReceipt>) -> Read<Self> {
        let id = reader.u64()?;
        let outcome = match reader.u8()? {
            1 => {
                let delivered = WireReceipt::read(reader, frame, previous_receipt)?;
                let flags = reader.flags(3)?;
                let known = delivered.receipt.version.filter(|_| frame.format == ReplyFormat::Brief);
                let entry = if flags & 1 != 0 { Some(Entry::read(reader, known)?) } else { None };
                let context = if flags & 2 != 0 { reader.bytes()? } else { Bytes::new() };
                Outcome::Found { delivered, entry, context }
            }
            2 => {
                let delivered = WireReceipt::read(reader, frame, previous_receipt)?;
                let flags = reader.flags(3)?;
                let results = reader.items(RESULT_BYTES_MIN, OperationResult::read)?;
                Outcome::Written { delivered, applied: flags & 1 != 0, repeated: flags & 2 != 0, results }
            }
            3 => Outcome::Failed(Failure::read(reader)?),
            other => return decode_error(format!("unknown kind of response {other}")),
        };
        Ok(Response { id, outcome })
    }
}

impl Failure {
    fn write(&self, writer: &mut Writer) {
        writer.u8(self.code);
        writer.bytes(self.reason.as_bytes());
        writer.bytes(self.message.as_bytes());
        writer.count(self.metadata.len());
        for (name, value) in &self.metadata {
            writer.bytes(name.as_bytes());
            writer.bytes(value.as_bytes());
        }
    }

    fn read(reader: &mut Reader) -> Read<Self> {
        Ok(Failure {
            code: reader.u8()?,
            reason: reader.text()?,
            message: reader.text()?,
            metadata: reader
                .items(PAIR_BYTES_MIN, |reader| Ok((reader.text()?, reader.text()?)))?
                .into_iter()
                .collect(),
        })
    }
}

impl Entry {
    fn size(&self) -> usize {
        let values = self.values.iter().map(|value| 4 + value.len());
        1 + Version::BYTES + 4 + self.value.len() + 8 + 4 + values.sum::<usize>()
    }

    /// `known` is the receipt's version, if the format can refer to it.
    fn write(&self, writer: &mut Writer, known: Option<Version>) {
        let is_known = known == Some(self.version);
        writer.u8(flags([self.expires_ms.is_some(), !self.values.is_empty(), is_known]));
        if !is_known {
            writer.version(self.version);
        }
        writer.bytes(&self.value);
        self.expires_ms.iter().for_each(|expires_ms| writer.u64(*expires_ms));
        if !self.values.is_empty() {
            writer.count(self.values.len());
            self.values.iter().for_each(|value| writer.bytes(value));
        }
    }

    fn read(reader: &mut Reader, known: Option<Version>) -> Read<Self> {
        let flags = reader.flags(if known.is_some() { 7 } else { 3 })?;
        let version = known.filter(|_| flags & 4 != 0).map_or_else(|| reader.version(), Ok)?;
        let value = reader.bytes()?;
        let expires_ms = if flags & 1 != 0 { Some(reader.u64()?) } else { None };
        let values = if flags & 2 != 0 { reader.items(4, Reader::bytes)? } else { Vec::new() };
        Ok(Entry { value, values, version, expires_ms })
    }
}

impl OperationResult {
    fn size(&self) -> usize {
        let previous = match &self.previous {
            Previous::None => 0,
            Previous::Found(entry) => entry.size(),
            Previous::Forgotten(_) => Version::BYTES,
        };
        RESULT_BYTES_MIN + previous + 8 + Version::BYTES
    }

    fn write(&self, writer: &mut Writer) {
        writer.u8(match self.status {
            OperationStatus::Applied => 0,
            OperationStatus::ConditionFailed => 1,
            OperationStatus::NotANumber => 2,
            OperationStatus::Overflow => 3,
            OperationStatus::Skipped => 4,
        });
        let is_found = matches!(self.previous, Previous::Found(_));
        let is_forgotten = matches!(self.previous, Previous::Forgotten(_));
        writer.u8(flags([is_found, is_forgotten, self.number.is_some(), self.version.is_some()]));
        match &self.previous {
            Previous::None => {}
            Previous::Found(entry) => entry.write(writer, None),
            Previous::Forgotten(version) => writer.version(*version),
        }
        self.number.iter().for_each(|number| writer.i64(*number));
        self.version.iter().for_each(|version| writer.version(*version));
    }

    fn read(reader: &mut Reader) -> Read<Self> {
        let status = match reader.u8()? {
            0 => OperationStatus::Applied,
            1 => OperationStatus::ConditionFailed,
            2 => OperationStatus::NotANumber,
            3 => OperationStatus::Overflow,
            4 => OperationStatus::Skipped,
            other => return decode_error(format!("unknown status {other}")),
        };
        let flags = reader.flags(15)?;
        Ok(OperationResult {
            status,
            previous: match flags & 3 {
                0 => Previous::None,
                1 => Previous::Found(Entry::read(reader, None)?),
                2 => Previous::Forgotten(reader.version()?),
                _ => return decode_error("a previous entry is both found and forgotten"),
            },
            number: if flags & 4 != 0 { Some(reader.i64()?) } else { None },
            version: if flags & 8 != 0 { Some(reader.version()?) } else { None },
        })
    }
}
