//! Wire format of request frames, each carrying many calls.
//!
//! ```text
//!   call       kind (1) │ id (8) │ deadline ms (4) │ epoch (8) │ …
//!   get        1 … level (1 or 5) │ key
//!   put        2 … request │ operation         delete 3, increment 4, add 6, remove 7, touch 8, edit 9
//!   batch      5 … request │ count (4) │ kind (1) operation …
//!   request    flags (1) │ sequence (8), first sent (8)? │ acknowledgement (1)?
//!   operation  put        flags (1) │ condition │ key │ value │ ttl ms (8)?
//!              delete     flags (1) │ condition │ key
//!              increment  flags (1) │ delta (8) │ key
//!              add        0 (1) │ key │ element              remove likewise
//!              touch      flags (1) │ key │ ttl ms (8)? │ version (24)?
//!              edit       flags (1) │ key │ changes │ ttl ms (8)?
//!   condition  0 none │ 1 absent │ 2 version (24) │ 3 value │ 4 present │ 5 context
//! ```
//!
//! These operations resemble the log commands in `storage/src/command.rs` but are deliberately separate: they use
//! client keys rather than placement keys, and the frame format evolves with clients while the log must stay readable
//! forever.

use super::{
    BYTES_MAX, CALLS_MAX, FORMAT, FrameDecodeError, OPERATIONS_MAX, decode_error,
    read::{Read, Reader},
    write::{Writer, flags, size},
};
use crate::{
    level::{ReadLevel, WriteAck},
    version::{Stamp, Version},
};
use bytes::Bytes;

const RETURNS_PREVIOUS: u8 = 1;
const HAS_TTL: u8 = 2;
const HAS_VERSION: u8 = 4;

const HAS_ID: u8 = 1;
const HAS_ACK: u8 = 2;

const CALL_BYTES_MIN: usize = 1 + 8 + 4 + 8;
const OPERATION_BYTES_MIN: usize = 1 + 1 + 1 + 4;

/// One frame of calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// The keyspace of every call in it, by name.
    pub keyspace: String,
    /// The highest stamp this client got, plus the monotonic time since; 0 = none yet.
    pub stamp: Stamp,
    /// The client part of its request ids, chosen once per client instance.
    pub client: u128,
    /// Shards may drop this client's outcomes below this sequence.
    pub lowest_unanswered: u64,
    /// W3C trace context, empty = none.
    pub traceparent: String,
    /// The session token, empty = none. Needed by level `session`.
    pub session_token: Bytes,
    /// At most [`CALLS_MAX`].
    pub calls: Vec<Call>,
}

/// One request within a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// Echoed in the response. Unique among the stream's calls in flight.
    pub id: u64,
    /// How long the caller waits from now on, milliseconds; 0 = the server's default.
    pub deadline_ms: u32,
    /// The shard's epoch as known to the client; 0 = any.
    pub epoch: u64,
    /// The acknowledgement level of an AP write; `None` = the keyspace's default. Not sent for reads.
    pub ack: Option<WriteAck>,
    /// The operation.
    pub body: Body,
}

/// The operation of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Reads one key.
    Get {
        /// The key.
        key: Bytes,
        /// `None` = the keyspace's default.
        level: Option<ReadLevel>,
    },
    /// One change.
    Single {
        /// The request id, which makes retries idempotent.
        request: Option<RequestIdSuffix>,
        /// The change.
        operation: Operation,
    },
    /// Several changes, atomic within one shard.
    Batch {
        /// The request id, which makes retries idempotent.
        request: Option<RequestIdSuffix>,
        /// The changes.
        operations: Vec<Operation>,
    },
}

/// The per-call part of a request id. The rest is in the frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestIdSuffix {
    /// Grows by one per request, starts at 1.
    pub sequence: u64,
    /// The client's stamp when the request was first sent.
    pub first_sent: Stamp,
}

/// What must hold for a change to be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// No condition.
    None,
    /// There is no entry.
    Absent,
    /// The entry has this version.
    Version(Version),
    /// The entry has this value.
    Value(Bytes),
    /// There is an entry.
    Present,
    /// Siblings: replaces the values covered by this causal context, from an earlier read.
    Seen(Bytes),
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Sets a value.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// The minimum time to live in milliseconds; `None` = no expiry.
        ttl_ms: Option<u64>,
        /// The precondition.
        condition: Condition,
        /// Whether to return the previous entry.
        return_previous: bool,
    },
    /// Removes an entry.
    Delete {
        /// The key.
        key: Bytes,
        /// The precondition.
        condition: Condition,
        /// Whether to return the previous entry.
        return_previous: bool,
    },
    /// Adds to a number.
    Increment {
        /// The key.
        key: Bytes,
        /// The amount to add.
        delta: i64,
        /// Whether to return the previous entry.
        return_previous: bool,
    },
    /// Adds an element to a set.
    Add {
        /// The set's key.
        key: Bytes,
        /// The element.
        element: Bytes,
    },
    /// Removes an element from a set.
    Remove {
        /// The set's key.
        key: Bytes,
        /// The element.
        element: Bytes,
    },
    /// Changes the expiry of an entry.
    Touch {
        /// The key.
        key: Bytes,
        /// As a put's.
        ttl_ms: Option<u64>,
        /// An entry with another version counts as absent.
        if_version: Option<Version>,
    },
    /// Changes a key of a keyspace that merges by `typed`.
    Edit {
        /// The key.
        key: Bytes,
        /// An encoded [`Edit`](super::edit::Edit).
        changes: Bytes,
        /// As a put's.
        ttl_ms: Option<u64>,
    },
}

impl Request {
    /// Encodes the frame.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, self.size());
        writer.u64(self.stamp.0);
        writer.u128(self.client);
        writer.u64(self.lowest_unanswered);
        writer.bytes(self.keyspace.as_bytes());
        writer.bytes(self.traceparent.as_bytes());
        writer.bytes(&self.session_token);
        writer.count(self.calls.len());
        self.calls.iter().for_each(|call| call.write(&mut writer));
        writer.finish()
    }

    /// The exact encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let header = 1 + 8 + 16 + 8 + 4;
        let texts = size(self.keyspace.len()) + size(self.traceparent.len()) + size(self.session_token.len());
        header + texts + self.calls.iter().map(Call::size).sum::<usize>()
    }

    /// The inverse of [`Request::encode`].
    ///
    /// # Errors
    /// Malformed input, or more calls, operations or bytes than a frame may have.
    pub fn decode(frame: Bytes) -> Result<Self, FrameDecodeError> {
        let bytes = frame.len();
        let (mut reader, _version) = Reader::open(frame, FORMAT)?;
        let mut request = Request {
            stamp: Stamp(reader.u64()?),
            client: reader.u128()?,
            lowest_unanswered: reader.u64()?,
            keyspace: reader.text()?,
            traceparent: reader.text()?,
            session_token: reader.bytes()?,
            calls: Vec::new(),
        };
        // Check the limits before decoding, since a decoded call is larger than its encoding.
        let calls = reader.count(CALL_BYTES_MIN)?;
        if calls > CALLS_MAX {
            return decode_error(format!("has {calls} calls, the limit frame_calls_max is {CALLS_MAX}: send several"));
        }
        if bytes > BYTES_MAX && calls > 1 {
            return decode_error(format!(
                "has {bytes} bytes in {calls} calls, the limit frame_bytes_max is {BYTES_MAX}: send several, a larger \
                 call alone"
            ));
        }
        let mut operations_left = OPERATIONS_MAX;
        for _ in 0..calls {
            request.calls.push(Call::read(&mut reader, &mut operations_left)?);
        }
        reader.end()?;
        Ok(request)
    }
}

impl Call {
    /// The exact encoded size in bytes, used to split calls into frames.
    #[must_use]
    pub fn size(&self) -> usize {
        CALL_BYTES_MIN
            + match &self.body {
                Body::Get { key, level } => level_size(*level) + size(key.len()),
                Body::Single { request, operation } => parts_size(*request, self.ack) + operation.size(),
                Body::Batch { request, operations } => {
                    let each = operations.iter().map(|operation| 1 + operation.size());
                    parts_size(*request, self.ack) + 4 + each.sum::<usize>()
                }
            }
    }

    fn kind(&self) -> u8 {
        match &self.body {
            Body::Get { .. } => 1,
            // Kind 5 is a batch, so the later operations skip a number.
            Body::Single { operation, .. } if operation.kind() > 3 => 2 + operation.kind(),
            Body::Single { operation, .. } => 1 + operation.kind(),
            Body::Batch { .. } => 5,
        }
    }

    fn write(&self, writer: &mut Writer) {
        writer.u8(self.kind());
        writer.u64(self.id);
        writer.u32(self.deadline_ms);
        writer.u64(self.epoch);
        match &self.body {
            Body::Get { key, level } => {
                writer.level(*level);
                writer.bytes(key);
            }
            Body::Single { request, operation } => {
                write_parts(writer, *request, self.ack);
                operation.write(writer);
            }
            Body::Batch { request, operations } => {
                write_parts(writer, *request, self.ack);
                writer.count(operations.len());
                for operation in operations {
                    writer.u8(operation.kind());
                    operation.write(writer);
                }
            }
        }
    }

    fn read(reader: &mut Reader, operations_left: &mut usize) -> Read<Self> {
        let kind = reader.u8()?;
        let id = reader.u64()?;
        let deadline_ms = reader.u32()?;
        let epoch = reader.u64()?;
        let (ack, body) = match kind {
            1 => {
                let level = reader.level()?;
                (None, Body::Get { key: reader.bytes()?, level })
            }
            2..=4 => {
                let (request, ack) = read_parts(reader)?;
                (ack, Body::Single { request, operation: Operation::read(kind - 1, reader)? })
            }
            5 => {
                let (request, ack) = read_parts(reader)?;
                (ack, Body::Batch { request, operations: read_batch(reader, operations_left)? })
            }
            6..=9 => {
                let (request, ack) = read_parts(reader)?;
                (ack, Body::Single { request, operation: Operation::read(kind - 2, reader)? })
            }
            other => return decode_error(format!("unknown kind of call {other}")),
        };
        Ok(Call { id, deadline_ms, epoch, ack, body })
    }
}

impl Operation {
    /// The operation's key.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match self {
            Operation::Put { key, .. }
            | Operation::Delete { key, .. }
            | Operation::Increment { key, .. }
            | Operation::Add { key, .. }
            | Operation::Remove { key, .. }
            | Operation::Touch { key, .. }
            | Operation::Edit { key, .. } => key,
        }
    }

    fn kind(&self) -> u8 {
        match self {
            Operation::Put { .. } => 1,
            Operation::Delete { .. } => 2,
            Operation::Increment { .. } => 3,
            Operation::Add { .. } => 4,
            Operation::Remove { .. } => 5,
            Operation::Touch { .. } => 6,
            Operation::Edit { .. } => 7,
        }
    }

    fn size(&self) -> usize {
        1 + match self {
            Operation::Put { key, value, ttl_ms, condition, .. } => {
                condition.size() + size(key.len()) + size(value.len()) + ttl_ms.map_or(0, |_| 8)
            }
            Operation::Delete { key, condition, .. } => condition.size() + size(key.len()),
            Operation::Increment { key, .. } => 8 + size(key.len()),
            Operation::Touch { key, ttl_ms, if_version } => {
                size(key.len()) + ttl_ms.map_or(0, |_| 8) + if_version.map_or(0, |_| Version::BYTES)
            }
            Operation::Edit { key, changes, ttl_ms } => size(key.len()) + size(changes.len()) + ttl_ms.map_or(0, |_| 8),
            Operation::Add { key, element } | Operation::Remove { key, element } => {
                size(key.len()) + size(element.len())
            }
        }
    }

    fn write(&self, writer: &mut Writer) {
        match self {
            Operation::Put { key, value, ttl_ms, condition, return_previous } => {
                writer.u8(flags([*return_previous, ttl_ms.is_some()]));
                condition.write(writer);
                writer.bytes(key);
                writer.bytes(value);
                ttl_ms.iter().for_each(|ttl_ms| writer.u64(*ttl_ms));
            }
            Operation::Delete { key, condition, return_previous } => {
                writer.u8(flags([*return_previous]));
                condition.write(writer);
                writer.bytes(key);
            }
            Operation::Increment { key, delta, return_previous } => {
                writer.u8(flags([*return_previous]));
                writer.i64(*delta);
                writer.bytes(key);
            }
            Operation::Add { key, element } | Operation::Remove { key, element } => {
                writer.u8(0);
                writer.bytes(key);
                writer.bytes(element);
            }
            Operation::Touch { key, ttl_ms, if_version } => {
                writer.u8(flags([false, ttl_ms.is_some(), if_version.is_some()]));
                writer.bytes(key);
                if let Some(ttl_ms) = ttl_ms {
                    writer.u64(*ttl_ms);
                }
                if let Some(version) = if_version {
                    writer.version(*version);
                }
            }
            Operation::Edit { key, changes, ttl_ms } => {
                writer.u8(flags([false, ttl_ms.is_some()]));
                writer.bytes(key);
                writer.bytes(changes);
                if let Some(ttl_ms) = ttl_ms {
                    writer.u64(*ttl_ms);
                }
            }
        }
    }

    fn read(kind: u8, reader: &mut Reader) -> Read<Self> {
        let flags = match kind {
            1 => reader.flags(RETURNS_PREVIOUS | HAS_TTL)?,
            2 | 3 => reader.flags(RETURNS_PREVIOUS)?,
            4 | 5 => reader.flags(0)?,
            6 => reader.flags(HAS_TTL | HAS_VERSION)?,
            7 => reader.flags(HAS_TTL)?,
            other => return decode_error(format!("unknown kind of operation {other}")),
        };
        let return_previous = flags & RETURNS_PREVIOUS != 0;
        if kind == 3 {
            let delta = reader.i64()?;
            return Ok(Operation::Increment { key: reader.bytes()?, delta, return_previous });
        }
        if kind == 6 {
            let key = reader.bytes()?;
            let ttl_ms = if flags & HAS_TTL != 0 { Some(reader.u64()?) } else { None };
            let if_version = if flags & HAS_VERSION != 0 { Some(reader.version()?) } else { None };
            return Ok(Operation::Touch { key, ttl_ms, if_version });
        }
        if kind == 7 {
            let key = reader.bytes()?;
            let changes = reader.bytes()?;
            let ttl_ms = if flags & HAS_TTL != 0 { Some(reader.u64()?) } else { None };
            return Ok(Operation::Edit { key, changes, ttl_ms });
        }
        if kind > 3 {
            let key = reader.bytes()?;
            let element = reader.bytes()?;
            return Ok(if kind == 4 { Operation::Add { key, element } } else { Operation::Remove { key, element } });
        }
        let condition = Condition::read(reader)?;
        let key = reader.bytes()?;
        if kind == 2 {
            return Ok(Operation::Delete { key, condition, return_previous });
        }
        let value = reader.bytes()?;
        let ttl_ms = if flags & HAS_TTL != 0 { Some(reader.u64()?) } else { None };
        Ok(Operation::Put { key, value, ttl_ms, condition, return_previous })
    }
}

impl Condition {
    fn size(&self) -> usize {
        1 + match self {
            Condition::None | Condition::Absent | Condition::Present => 0,
            Condition::Version(_) => Version::BYTES,
            Condition::Value(value) | Condition::Seen(value) => size(value.len()),
        }
    }

    fn write(&self, writer: &mut Writer) {
        match self {
            Condition::None => writer.u8(0),
            Condition::Absent => writer.u8(1),
            Condition::Version(version) => {
                writer.u8(2);
                writer.version(*version);
            }
            Condition::Value(value) => {
                writer.u8(3);
                writer.bytes(value);
            }
            Condition::Present => writer.u8(4),
            Condition::Seen(context) => {
                writer.u8(5);
                writer.bytes(context);
            }
        }
    }

    fn read(reader: &mut Reader) -> Read<Self> {
        Ok(match reader.u8()? {
            0 => Condition::None,
            1 => Condition::Absent,
            2 => Condition::Version(reader.version()?),
            3 => Condition::Value(reader.bytes()?),
            4 => Condition::Present,
            5 => Condition::Seen(reader.bytes()?),
            other => return decode_error(format!("unknown condition {other}")),
        })
    }
}

fn level_size(level: Option<ReadLevel>) -> usize {
    if matches!(level, Some(ReadLevel::Bounded(_))) { 5 } else { 1 }
}

fn parts_size(parts: Option<RequestIdSuffix>, ack: Option<WriteAck>) -> usize {
    1 + parts.map_or(0, |_| 16) + ack.map_or(0, |_| 1)
}

fn read_batch(reader: &mut Reader, operations_left: &mut usize) -> Read<Vec<Operation>> {
    let count = reader.count(OPERATION_BYTES_MIN)?;
    let Some(left) = operations_left.checked_sub(count) else {
        return decode_error(format!("has more operations than the limit frame_operations_max of {OPERATIONS_MAX}"));
    };
    *operations_left = left;
    let mut operations = Vec::with_capacity(count);
    for _ in 0..count {
        let kind = reader.u8()?;
        operations.push(Operation::read(kind, reader)?);
    }
    Ok(operations)
}

fn write_parts(writer: &mut Writer, parts: Option<RequestIdSuffix>, ack: Option<WriteAck>) {
    writer.u8(flags([parts.is_some(), ack.is_some()]));
    if let Some(parts) = parts {
        writer.u64(parts.sequence);
        writer.u64(parts.first_sent.0);
    }
    if ack.is_some() {
        writer.ack(ack);
    }
}

fn read_parts(reader: &mut Reader) -> Read<(Option<RequestIdSuffix>, Option<WriteAck>)> {
    let flags = reader.flags(HAS_ID | HAS_ACK)?;
    let has_id = flags & HAS_ID != 0;
    let parts =
        if has_id { Some(RequestIdSuffix { sequence: reader.u64()?, first_sent: Stamp(reader.u64()?) }) } else { None };
    let ack = if flags & HAS_ACK != 0 { reader.ack()? } else { None };
    Ok((parts, ack))
}
