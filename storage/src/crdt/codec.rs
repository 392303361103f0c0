//! The stored form of a CRDT state.
//!
//! ```text
//!   │ 1 │ context with its length │ count │ per item: actor (16), number (8), payload │
//!   │ 2 │ the same │ collected to (8) │
//!   │ 3 │ context with its length │ count │ per item: actor, number, stamp (8), type, name, content │ collected to │
//!
//!   payload  a sibling or a member; in a counter, a content with the tag 1, 2 or 3
//!   content  0 value │ 1 total (16) │ 2 count, and per actor: actor, number, total │ 3 total, since (8)
//!            │ 4 total, since, sum (8), score (8)
//! ```
//!
//! Format 3 needs feature version 7, and is written only for the rule `typed` and for a state with an expiry item.
//!
//! **Invariant.** An item decodes alike from every format. A merge would drop two forms of it under one dot.

use super::{
    CrdtState, FIRST_CRDT_WATERMARK,
    counter::{Cell, Rounding, SeenTotal},
    items::{Content, ITEM_OVERHEAD_BYTES, Item, Origin, Slot, Type},
};
use crate::{
    codec::{Reader, Writer},
    error::StorageError,
};
use bytes::Bytes;
use kvorum_api::{Dot, MergeRule, Stamp, VersionVector};
use xxhash_rust::xxh3::xxh3_64;

const FORMAT: u8 = 1;
/// The format of a state in a shard that collects CRDT values (feature version 5).
const FORMAT_COLLECTED: u8 = 2;
const FORMAT_TAGGED: u8 = 3;

const VALUE: u8 = 0;
const CELL: u8 = 1;
const RESET: u8 = 2;
/// A cell that names its first write (feature version 5).
const CELL_SINCE: u8 = 3;
const CELL_OF_SCORE: u8 = 4;

/// What an item of format 3 takes beyond its [size](super::Size).
const TAG_BYTES: usize = 8 + 1 + 1 + 4;

pub(super) fn encode(state: &CrdtState, rule: MergeRule) -> Bytes {
    let CrdtState { context, items, collected_to } = state;
    let has_expiry = items.iter().next_back().is_some_and(|item| item.slot.of == Type::Expiry);
    let format = match rule {
        MergeRule::Typed => FORMAT_TAGGED,
        _ if has_expiry => FORMAT_TAGGED,
        _ if state.is_collectable() => FORMAT_COLLECTED,
        _ => FORMAT,
    };
    let count = items.iter().len();
    let mut writer = Writer::new(format, 64 + context.encoded_bytes() + items.size().total() + count * TAG_BYTES);
    writer.count(context.encoded_bytes());
    writer.vector(context);
    writer.count(count);
    if format == FORMAT_TAGGED {
        for Item { slot, origin, content } in items.iter() {
            put_dot(&mut writer, origin.dot);
            writer.u64(origin.stamp.0);
            writer.u8(slot.of as u8);
            writer.bytes(&slot.name);
            put_content(&mut writer, content);
        }
    } else {
        let mut payloads: Vec<(Dot, Bytes)> = items.iter().map(|item| (item.origin.dot, payload_of(item))).collect();
        payloads.sort_unstable();
        for (dot, payload) in payloads {
            put_dot(&mut writer, dot);
            writer.bytes(&payload);
        }
    }
    if format != FORMAT {
        writer.u64(collected_to.0);
    }
    writer.finish()
}

fn put_dot(writer: &mut Writer, dot: Dot) {
    writer.actor(dot.actor);
    writer.u64(dot.number);
}

fn payload_of(item: &Item) -> Bytes {
    if let Content::Value(_) = item.content {
        return item.slot.name.clone();
    }
    let mut writer = Writer::with_capacity(32);
    put_content(&mut writer, &item.content);
    writer.finish()
}

fn put_content(writer: &mut Writer, content: &Content) {
    match content {
        Content::Value(value) => {
            writer.u8(VALUE);
            writer.bytes(value);
        }
        Content::Cell(Cell { total, since, rounding }) => {
            let tag = match rounding {
                Some(_) => CELL_OF_SCORE,
                None if *since > 0 => CELL_SINCE,
                None => CELL,
            };
            writer.u8(tag);
            writer.u128(total.cast_unsigned());
            if tag != CELL {
                writer.u64(*since);
            }
            if let Some(Rounding { sum, score }) = rounding {
                writer.u64(*sum);
                writer.u64(*score);
            }
        }
        Content::Reset(totals) => {
            writer.u8(RESET);
            writer.count(totals.len());
            for SeenTotal { actor, number, total } in totals {
                writer.actor(*actor);
                writer.u64(*number);
                writer.u128(total.cast_unsigned());
            }
        }
    }
}

fn content(reader: &mut Reader) -> Result<Content, StorageError> {
    match reader.u8()? {
        VALUE => Ok(Content::Value(reader.bytes()?)),
        tag @ (CELL | CELL_SINCE | CELL_OF_SCORE) => {
            let total = reader.u128()?.cast_signed();
            let since = if tag == CELL { 0 } else { reader.u64()? };
            let mut rounding = None;
            if tag == CELL_OF_SCORE {
                rounding = Some(Rounding { sum: reader.u64()?, score: reader.u64()? });
            }
            Ok(Content::Cell(Cell { total, since, rounding }))
        }
        RESET => {
            let mut totals = Vec::new();
            for _ in 0..reader.count(SeenTotal::BYTES)? {
                let actor = reader.actor()?;
                totals.push(SeenTotal { actor, number: reader.u64()?, total: reader.u128()?.cast_signed() });
            }
            Ok(Content::Reset(totals))
        }
        other => Err(reader.format_error(format!("content {other}"))),
    }
}

fn tagged_item(reader: &mut Reader, dot: Dot) -> Result<Item, StorageError> {
    let origin = Origin { dot, stamp: reader.stamp()? };
    let number = reader.u8()?;
    let types = [Type::String, Type::Hash, Type::Set, Type::SortedSet, Type::Expiry];
    let of = types.into_iter().find(|of| *of as u8 == number);
    let of = of.ok_or_else(|| reader.format_error(format!("type {number}")))?;
    let slot = Slot { of, name: reader.bytes()? };
    let content = content(reader)?;
    let is_score = |bits: u64| !f64::from_bits(bits).is_nan();
    let fits = match (of, &content) {
        (Type::String | Type::Expiry, _) if !slot.name.is_empty() => false,
        (Type::SortedSet, Content::Value(value)) => number_of(value).is_some_and(is_score),
        (Type::SortedSet, Content::Cell(cell)) => cell.rounding.is_some_and(|rounding| is_score(rounding.score)),
        (Type::Expiry, Content::Value(value)) => number_of(value).is_some(),
        (Type::Set, Content::Value(value)) => value.is_empty(),
        (Type::Expiry | Type::Set, _) => false,
        (Type::String | Type::Hash | Type::SortedSet, _) => true,
    };
    if fits { Ok(Item { slot, origin, content }) } else { Err(reader.format_error("an item that its type lacks")) }
}

/// The bits of a score, or a time of expiry.
pub(super) fn number_of(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_be_bytes)
}

pub(super) fn number_value(number: u64) -> Content {
    Content::Value(Bytes::copy_from_slice(&number.to_be_bytes()))
}

fn untagged_item(reader: &mut Reader, dot: Dot, rule: MergeRule) -> Result<Item, StorageError> {
    let origin = Origin::unstamped(dot);
    let payload = reader.bytes()?;
    if rule != MergeRule::Counter {
        return Ok(Item { slot: Slot::member(payload), origin, content: Content::Value(Bytes::new()) });
    }
    let mut reader = Reader::without_format("counter", payload);
    match content(&mut reader)? {
        Content::Value(_) => Err(reader.format_error("a string")),
        content => reader.end().map(|()| Item { slot: Slot::STRING, origin, content }),
    }
}

/// Reads an encoded state from its start, and no further than its caller asks. Items share the memory of the state.
pub(crate) struct StateReader {
    reader: Reader,
    rule: MergeRule,
    format: u8,
    context: VersionVector,
    item_count: usize,
}

impl StateReader {
    pub(crate) fn open(rule: MergeRule, bytes: Bytes) -> Result<StateReader, StorageError> {
        let (mut reader, format) = Reader::open_up_to("CRDT state", bytes, FORMAT_TAGGED)?;
        let length = reader.count(1)?;
        let context = reader.vector()?;
        if length != context.encoded_bytes() {
            return Err(reader.format_error("a context length mismatch"));
        }
        let item_count = reader.count(ITEM_OVERHEAD_BYTES)?;
        Ok(StateReader { reader, rule, format, context, item_count })
    }

    /// The newest write of each actor in the context.
    pub(crate) fn latest_dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.context.actors().map(|actor| Dot { actor, number: self.context.last_of(actor) })
    }

    pub(crate) fn has_values(self) -> Result<bool, StorageError> {
        self.has_item(Item::is_value)
    }

    pub(crate) fn has_resets(self) -> Result<bool, StorageError> {
        self.has_item(Item::is_reset)
    }

    pub(crate) fn validate(self) -> Result<(), StorageError> {
        self.read_all(drop).map(drop)
    }

    /// Passes on each item, and returns the context and `collected_to`.
    pub(super) fn read_all(mut self, mut on_item: impl FnMut(Item)) -> Result<(VersionVector, Stamp), StorageError> {
        for _ in 0..self.item_count {
            on_item(self.item()?);
        }
        let StateReader { mut reader, format, context, .. } = self;
        let collected_to = if format == FORMAT { Stamp(0) } else { reader.stamp()? };
        if format == FORMAT_COLLECTED && collected_to < FIRST_CRDT_WATERMARK {
            return Err(reader.format_error("a watermark of 0"));
        }
        reader.end()?;
        Ok((context, collected_to))
    }

    fn has_item(mut self, is_wanted: fn(&Item) -> bool) -> Result<bool, StorageError> {
        for _ in 0..self.item_count {
            if is_wanted(&self.item()?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn item(&mut self) -> Result<Item, StorageError> {
        let dot = Dot { actor: self.reader.actor()?, number: self.reader.u64()? };
        if !self.context.has(dot) {
            return Err(self.reader.format_error("an item that is not in the context"));
        }
        match self.format {
            FORMAT_TAGGED => tagged_item(&mut self.reader, dot),
            _ => untagged_item(&mut self.reader, dot, self.rule),
        }
    }
}

/// Hashes the causal context of an encoded state, which identifies the state among those of its key.
pub(crate) fn context_hash(stored: &[u8]) -> u64 {
    let length = stored.get(1..5).and_then(|length| length.try_into().ok()).map_or(0, u32::from_be_bytes);
    // 0 is reserved for entries without a context.
    stored.get(5..5 + length as usize).map_or(0, |context| xxh3_64(context).max(1))
}
