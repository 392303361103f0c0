//! The records of a stream, and their bytes as elements of a tree. Export and import copy the same elements.
//!
//! ```text
//!   record   │ name                    │ value
//!   header   │ 0                       │ entries added (8), last id, greatest deleted id
//!   entry    │ 1, id                   │ fields and values, each a string
//!   group    │ 2, name                 │ last delivered id, entries read (8) if known
//!   consumer │ 3, group, name          │ seen (8), active (8) if ever
//!   pending  │ 4, group, id            │ delivered (8), deliveries (8), consumer
//!   owner    │ 5, group, consumer, id  │
//! ```
//!
//! A name that other fields follow has its length in front. Owner records index the pending entries by consumer.

use super::{ENTRY_BYTES_MAX, LARGE_ENTRY};
use crate::{
    Element, Error, Result,
    page::{put_string, take_string},
};
use bytes::{Buf as _, BufMut as _, Bytes};
use std::{fmt, str::FromStr};

const HEADER: u8 = 0;
pub const ENTRY: u8 = 1;
pub const GROUP: u8 = 2;
pub const CONSUMER: u8 = 3;
pub const PENDING: u8 = 4;
pub const OWNER: u8 = 5;
const ID_BYTES: usize = 16;
pub const MALFORMED: Error = Error::Corrupt("a stream's record is malformed");

/// The id of a stream's entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    pub ms: u64,
    pub seq: u64,
}

impl StreamId {
    pub const MIN: StreamId = StreamId { ms: 0, seq: 0 };
    pub const MAX: StreamId = StreamId { ms: u64::MAX, seq: u64::MAX };

    #[must_use]
    pub fn next(self) -> Option<StreamId> {
        self.number().checked_add(1).map(StreamId::from_number)
    }

    #[must_use]
    pub fn previous(self) -> Option<StreamId> {
        self.number().checked_sub(1).map(StreamId::from_number)
    }

    fn number(self) -> u128 {
        (u128::from(self.ms) << 64) | u128::from(self.seq)
    }

    fn from_number(number: u128) -> StreamId {
        StreamId { ms: (number >> 64) as u64, seq: number as u64 }
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

impl FromStr for StreamId {
    type Err = Error;

    fn from_str(text: &str) -> Result<StreamId> {
        const INVALID: Error = Error::Refused("a stream id is two numbers, as in 1700000000000-0");
        let (ms, seq) = text.split_once('-').ok_or(INVALID)?;
        Ok(StreamId { ms: ms.parse().map_err(|_| INVALID)?, seq: seq.parse().map_err(|_| INVALID)? })
    }
}

/// What a stream keeps even when it has no entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamHeader {
    pub last_id: StreamId,
    /// Trimming does not raise it.
    pub max_deleted_id: StreamId,
    pub entries_added: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamEntry {
    pub id: StreamId,
    /// Fields and values in turn.
    pub fields: Vec<Bytes>,
}

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub name: Bytes,
    pub last_delivered_id: StreamId,
    pub entries_read: Option<u64>,
}

/// A member of a group. Its times are Unix milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    pub name: Bytes,
    pub seen_ms: i64,
    pub active_ms: Option<i64>,
}

/// An entry that was delivered to a group and is not acknowledged. The entry itself may be gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingEntry {
    pub id: StreamId,
    pub consumer: Bytes,
    /// Unix milliseconds.
    pub delivered_ms: i64,
    pub deliveries: u64,
}

/// A part of a stream's state. A record refers only to those of earlier variants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamRecord {
    Header(StreamHeader),
    Entry(StreamEntry),
    Group(Group),
    Consumer { group: Bytes, consumer: Consumer },
    Pending { group: Bytes, entry: PendingEntry },
}

impl StreamRecord {
    #[must_use]
    pub fn encode(&self) -> Element {
        match self {
            StreamRecord::Header(header) => element(Prefix::new(HEADER, &[]).named(&[]), header.encode()),
            StreamRecord::Entry(entry) => entry.encode(),
            StreamRecord::Group(group) => group.encode(),
            StreamRecord::Consumer { group, consumer } => consumer.encode(group),
            StreamRecord::Pending { group, entry } => entry.encode(group),
        }
    }

    /// Accepts only what [`StreamRecord::encode`] can produce.
    pub fn decode(element: &Element) -> Result<StreamRecord> {
        // Each empty field would take 32 bytes once it is decoded.
        if element.value.len() > ENTRY_BYTES_MAX {
            return Err(LARGE_ENTRY);
        }
        let mut name = element.name.clone();
        let record = match name.try_get_u8().map_err(|_| MALFORMED)? {
            HEADER => StreamRecord::Header(StreamHeader::take(&mut element.value.clone())?),
            ENTRY => StreamRecord::Entry(StreamEntry::decode(element)?),
            GROUP => StreamRecord::Group(Group::decode(element)?),
            CONSUMER => StreamRecord::Consumer { group: take_string(&mut name)?, consumer: Consumer::decode(element)? },
            PENDING => StreamRecord::Pending { group: take_string(&mut name)?, entry: PendingEntry::decode(element)? },
            _ => return Err(MALFORMED),
        };
        if record.encode() == *element { Ok(record) } else { Err(MALFORMED) }
    }
}

impl StreamHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut value = Vec::new();
        value.put_u64(self.entries_added);
        value.put_u128(self.last_id.number());
        value.put_u128(self.max_deleted_id.number());
        value
    }

    pub(super) fn take(bytes: &mut Bytes) -> Result<StreamHeader> {
        Ok(StreamHeader { entries_added: take_u64(bytes)?, last_id: take_id(bytes)?, max_deleted_id: take_id(bytes)? })
    }
}

impl StreamEntry {
    pub(super) fn encode(&self) -> Element {
        let mut value = Vec::new();
        for field in &self.fields {
            put_string(&mut value, field);
        }
        element(entry_name(self.id), value)
    }

    pub(super) fn decode(element: &Element) -> Result<StreamEntry> {
        let mut value = element.value.clone();
        let mut fields = Vec::new();
        while !value.is_empty() {
            fields.push(take_string(&mut value)?);
            fields.push(take_string(&mut value)?);
        }
        Ok(StreamEntry { id: id_of(element)?, fields })
    }
}

impl Group {
    pub(super) fn encode(&self) -> Element {
        let mut value = Vec::new();
        value.put_u128(self.last_delivered_id.number());
        if let Some(entries_read) = self.entries_read {
            value.put_u64(entries_read);
        }
        element(Prefix::new(GROUP, &[]).named(&self.name), value)
    }

    pub(super) fn decode(element: &Element) -> Result<Group> {
        let mut value = element.value.clone();
        let last_delivered_id = take_id(&mut value)?;
        Ok(Group { name: without_tag(element)?, last_delivered_id, entries_read: value.try_get_u64().ok() })
    }
}

impl Consumer {
    pub(super) fn encode(&self, group: &[u8]) -> Element {
        let mut value = Vec::new();
        value.put_i64(self.seen_ms);
        if let Some(active_ms) = self.active_ms {
            value.put_i64(active_ms);
        }
        element(Prefix::new(CONSUMER, &[group]).named(&self.name), value)
    }

    pub(super) fn decode(element: &Element) -> Result<Consumer> {
        let mut name = without_tag(element)?;
        take_string(&mut name)?;
        let mut value = element.value.clone();
        let seen_ms = take_u64(&mut value)?.cast_signed();
        Ok(Consumer { name, seen_ms, active_ms: value.try_get_i64().ok() })
    }
}

impl PendingEntry {
    pub(super) fn encode(&self, group: &[u8]) -> Element {
        let mut value = Vec::new();
        value.put_i64(self.delivered_ms);
        value.put_u64(self.deliveries);
        value.put_slice(&self.consumer);
        element(Prefix::new(PENDING, &[group]).with_id(self.id), value)
    }

    pub(super) fn decode(element: &Element) -> Result<PendingEntry> {
        let mut value = element.value.clone();
        let delivered_ms = take_u64(&mut value)?.cast_signed();
        let deliveries = take_u64(&mut value)?;
        Ok(PendingEntry { id: id_of(element)?, consumer: value, delivered_ms, deliveries })
    }

    pub(super) fn owner_name(&self, group: &[u8]) -> Bytes {
        Prefix::new(OWNER, &[group, &self.consumer]).with_id(self.id)
    }
}

/// The names from `start` up to, but without, `end`.
pub struct Span {
    pub start: Bytes,
    pub end: Bytes,
}

/// The start of some records' names: a tag, and the group and consumer that they belong to.
pub struct Prefix(Vec<u8>);

impl Prefix {
    pub fn new(tag: u8, parents: &[&[u8]]) -> Prefix {
        let mut prefix = vec![tag];
        for parent in parents {
            put_string(&mut prefix, parent);
        }
        Prefix(prefix)
    }

    pub fn named(&self, rest: &[u8]) -> Bytes {
        [&self.0, rest].concat().into()
    }

    pub fn with_id(&self, id: StreamId) -> Bytes {
        self.named(&id.number().to_be_bytes())
    }

    pub fn all(&self) -> Span {
        let last = self.0.iter().rposition(|byte| *byte < u8::MAX).expect("a tag is below 255");
        let mut end = self.0[..=last].to_vec();
        end[last] += 1;
        Span { start: self.named(&[]), end: end.into() }
    }

    pub fn between(&self, first: StreamId, last: StreamId) -> Span {
        Span { start: self.with_id(first), end: [&self.with_id(last)[..], &[0]].concat().into() }
    }
}

pub fn entry_name(id: StreamId) -> Bytes {
    Prefix::new(ENTRY, &[]).with_id(id)
}

/// The id with which a record's name ends.
pub fn id_of(element: &Element) -> Result<StreamId> {
    let bytes = element.name.last_chunk::<ID_BYTES>().ok_or(MALFORMED)?;
    Ok(StreamId::from_number(u128::from_be_bytes(*bytes)))
}

pub fn take_u64(bytes: &mut Bytes) -> Result<u64> {
    bytes.try_get_u64().map_err(|_| MALFORMED)
}

fn take_id(bytes: &mut Bytes) -> Result<StreamId> {
    bytes.try_get_u128().map(StreamId::from_number).map_err(|_| MALFORMED)
}

fn without_tag(element: &Element) -> Result<Bytes> {
    if element.name.is_empty() { Err(MALFORMED) } else { Ok(element.name.slice(1..)) }
}

fn element(name: Bytes, value: Vec<u8>) -> Element {
    Element { name, value: value.into(), score: 0.0 }
}
