//! What a server answers to one call.
//!
//! ```text
//!   answer     id (8) │ kind (1) │ …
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
//! Keys do not travel back: the call that is answered names them. Node and stamp of every receipt are the frame's.
//!
//! Answers of one shard that are ready together nearly always say the same in their receipts. Version 2 says it once:
//!
//! ```text
//!   receipt    flags with 8: as the last one before it in this frame │ version (24)?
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
    vector::VersionVector,
    version::{LogPosition, Version},
};
use bytes::Bytes;
use std::{collections::BTreeMap, time::Duration};

pub(super) const RESPONSE_BYTES_MIN: usize = 8 + 1 + 1 + 1;
/// Of a receipt: it says what the last one before it says.
const SAME_AS_PREVIOUS: u8 = 8;
const RESULT_BYTES_MIN: usize = 1 + 1;
const PAIR_BYTES_MIN: usize = 4 + 4;

/// One answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// Of the call it answers.
    pub id: u64,
    /// What came of it.
    pub outcome: Outcome,
}

/// What came of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Of a get.
    Found {
        /// What is guaranteed.
        delivered: WireReceipt,
        /// The entry, if there is one.
        entry: Option<Entry>,
        /// Siblings: what the asker has read, for the write that is to replace it. Else empty.
        context: Bytes,
    },
    /// Of a write.
    Written {
        /// What is guaranteed.
        delivered: WireReceipt,
        /// False: a condition did not hold or a value was not a number; nothing happened.
        applied: bool,
        /// This request id had been applied before; this is its first outcome.
        repeated: bool,
        /// One per operation, in order.
        results: Vec<OperationResult>,
    },
    /// Not answered.
    Failed(Failure),
}

/// What an answer guarantees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireReceipt {
    /// The keyspace, by number: a token says it.
    pub keyspace: KeyspaceId,
    /// Everything else. Its node and stamp travel once, as those of the frame.
    pub receipt: Receipt,
}

/// What is stored under a key the asker named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its value; empty if there are several.
    pub value: Bytes,
    /// All values of a keyspace that keeps several under a key: siblings, or the elements of a set. Else empty.
    pub values: Vec<Bytes>,
    /// Who won.
    pub version: Version,
    /// Unix milliseconds of the shard's logged time; a minimum.
    pub expires_ms: Option<u64>,
}

/// What came of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationResult {
    /// Whether it happened.
    pub status: OperationStatus,
    /// What was there before.
    pub previous: Previous,
    /// Increments: the new value.
    pub number: Option<i64>,
    /// Of what was written.
    pub version: Option<Version>,
}

/// Whether an operation happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationStatus {
    /// It did.
    Applied,
    /// Its condition did not hold; `previous` is what is there.
    ConditionFailed,
    /// The value is no decimal 64-bit number.
    NotANumber,
    /// The number would leave 64 bits.
    Overflow,
    /// Another operation of the batch failed.
    Skipped,
}

/// What was there before an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// Nothing, or nobody asked.
    None,
    /// This.
    Found(Entry),
    /// Something of this version; its value was too large to remember for a repeated request.
    Forgotten(Version),
}

/// What a `google.rpc.ErrorInfo` of a unary call says, in the same words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The gRPC code.
    pub code: u8,
    /// Which error.
    pub reason: String,
    /// One sentence for people.
    pub message: String,
    /// `effect`, `retry` and whatever else applies.
    pub metadata: BTreeMap<String, String>,
}

impl WireReceipt {
    /// What a session has seen with this answer.
    #[must_use]
    pub fn session_token(&self) -> SessionToken {
        SessionToken::of(self.keyspace, &self.receipt)
    }

    fn size(&self) -> usize {
        const FIXED_BYTES_MAX: usize = 1 + 4 + 1 + 5 + 8 + 8 + 4 + 16 + 4 + 24 + 8 + 8 + 1;
        FIXED_BYTES_MAX + self.receipt.seen.encoded_bytes()
    }

    /// Whether the other one of the same frame says the same, the version aside.
    pub(super) fn eq_ignoring_version(&self, other: &WireReceipt) -> bool {
        self.keyspace == other.keyspace && self.receipt.eq_ignoring_version(&other.receipt)
    }

    /// `repeats`: the last one before it in its frame, which the reader knows.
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
                return decode_error("a receipt refers to one before it, and there is none, or says more");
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

/// Rounded up: what is answered is no older than this.
fn ceil_ms(staleness: Duration) -> u64 {
    u64::try_from(staleness.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

impl Response {
    /// Bytes of its encoding, at most.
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

    /// What it guarantees, if it is answered.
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
            other => return decode_error(format!("unknown kind of answer {other}")),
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

    /// `known`: the version that its answer has said already, if the format refers to it.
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
