//! Reads the [stored form](super::codec) of a CRDT state in place.
//!
//! A write passes over its key's state many times on each replica, and only the coordinator needs the items. So an item
//! borrows its byte strings, which costs no reference count, until a caller keeps it.

use super::{
    CrdtState, FIRST_CRDT_WATERMARK,
    codec::{CELL, CELL_OF_SCORE, CELL_SINCE, FORMAT, FORMAT_COLLECTED, FORMAT_TAGGED, RESET, VALUE, number_of},
    counter::{Cell, Rounding, SeenTotal},
    items::{Content, ITEM_OVERHEAD_BYTES, Item, Origin, Slot, Type},
};
use crate::{error::StorageError, planted};
use bytes::Bytes;
use kvorum_api::{Actor, Dot, MergeRule, NodeId, Stamp, StartCount, Version, VersionVector};

/// An encoded state. Opening it reads all but its items.
pub(crate) struct StateReader<'a> {
    bytes: &'a Bytes,
    rule: MergeRule,
    format: u8,
    context: VersionVector,
    item_count: usize,
    items: Cursor<'a>,
    collected_to: Stamp,
}

impl<'a> StateReader<'a> {
    pub(crate) fn open(rule: MergeRule, bytes: &'a Bytes) -> Result<Self, StorageError> {
        let mut cursor = Cursor(&bytes[..]);
        let format = cursor.u8()?;
        if !(FORMAT..=FORMAT_TAGGED).contains(&format) {
            return Err(malformed(format!("format {format}")));
        }
        let mut encoded_context = cursor.bytes()?;
        let context = VersionVector::decode_from(&mut encoded_context);
        let context = context.ok_or_else(|| malformed("a malformed version vector"))?;
        if !encoded_context.is_empty() {
            return Err(malformed("a context length mismatch"));
        }
        let item_count = cursor.u32()? as usize;
        let collected_to = if format == FORMAT { Stamp(0) } else { Stamp(cursor.last_u64()?) };
        if format == FORMAT_COLLECTED && collected_to < FIRST_CRDT_WATERMARK {
            return Err(malformed("a watermark of 0"));
        }
        if item_count > cursor.0.len() / ITEM_OVERHEAD_BYTES {
            return Err(truncated());
        }
        Ok(StateReader { bytes, rule, format, context, item_count, items: cursor, collected_to })
    }

    /// The newest write of each actor in the context.
    pub(crate) fn latest_dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.context.actors().map(|actor| Dot { actor, number: self.context.last_of(actor) })
    }

    /// Whether this state started after the key's state of that version was collected.
    pub(crate) fn succeeds(&self, version: Version) -> bool {
        self.collected_to >= FIRST_CRDT_WATERMARK && version.stamp <= self.collected_to
    }

    /// Whether a [merge](CrdtState::merge) with `other` is known to leave this state as it is. Both must be valid.
    ///
    /// A context that covers the other's lets the merge add nothing. The merge also removes nothing if `other` has
    /// every item of this state that its context has. States of one format list their items in the same order, so one
    /// pass over both finds that out.
    pub(crate) fn includes(&self, other: &StateReader<'_>) -> bool {
        let gains_nothing = self.collected_to >= other.collected_to && self.context.covers(&other.context);
        if !gains_nothing || self.format != other.format || planted!("joined-by-sum") {
            return false;
        }
        let mut ours = self.items;
        let mut theirs = other.items;
        for _ in 0..self.item_count {
            let unread = ours.0;
            let Ok(item) = self.item(&mut ours) else { return false };
            let encoded = &unread[..unread.len() - ours.0.len()];
            while !theirs.skip_prefix(encoded) && other.context.has(item.origin.dot) {
                // This fails after the last item.
                if other.item(&mut theirs).is_err() {
                    return false;
                }
            }
        }
        true
    }

    pub(crate) fn has_values(self) -> Result<bool, StorageError> {
        self.has_item(|item| item.into_item(self.bytes).is_value())
    }

    pub(crate) fn has_resets(self) -> Result<bool, StorageError> {
        self.has_item(|item| matches!(item.content, ContentRef::Reset(_)))
    }

    pub(crate) fn validate(self) -> Result<(), StorageError> {
        self.read_all(drop)
    }

    pub(crate) fn into_state(self) -> Result<CrdtState, StorageError> {
        let items = self.to_items()?.into_iter().collect();
        Ok(CrdtState { context: self.context, items, collected_to: self.collected_to })
    }

    /// The items in their stored order. They share the memory of the state.
    pub(super) fn to_items(&self) -> Result<Vec<Item>, StorageError> {
        let mut items = Vec::with_capacity(self.item_count);
        self.read_all(|item| items.push(item.into_item(self.bytes)))?;
        Ok(items)
    }

    /// Validates each item and passes it on.
    fn read_all(&self, mut on_item: impl FnMut(ItemRef<'a>)) -> Result<(), StorageError> {
        let mut cursor = self.items;
        for _ in 0..self.item_count {
            let item = self.item(&mut cursor)?;
            if !self.context.has(item.origin.dot) {
                return Err(malformed("an item that is not in the context"));
            }
            on_item(item);
        }
        cursor.end()
    }

    fn has_item(&self, is_wanted: impl Fn(ItemRef<'a>) -> bool) -> Result<bool, StorageError> {
        let mut cursor = self.items;
        for _ in 0..self.item_count {
            if is_wanted(self.item(&mut cursor)?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    #[inline]
    fn item(&self, cursor: &mut Cursor<'a>) -> Result<ItemRef<'a>, StorageError> {
        let dot = Dot { actor: cursor.actor()?, number: cursor.u64()? };
        match self.format {
            FORMAT_TAGGED => tagged_item(cursor, dot),
            _ => untagged_item(cursor, dot, self.rule),
        }
    }
}

/// An [`Item`] that borrows from its encoded state.
struct ItemRef<'a> {
    of: Type,
    name: &'a [u8],
    origin: Origin,
    content: ContentRef<'a>,
}

enum ContentRef<'a> {
    Value(&'a [u8]),
    Cell(Cell),
    Reset(Vec<SeenTotal>),
}

impl ItemRef<'_> {
    /// `state` must be the bytes that it was read from.
    #[inline]
    fn into_item(self, state: &Bytes) -> Item {
        let content = match self.content {
            ContentRef::Value(value) => Content::Value(state.slice_ref(value)),
            ContentRef::Cell(cell) => Content::Cell(cell),
            ContentRef::Reset(totals) => Content::Reset(totals),
        };
        Item { slot: Slot { of: self.of, name: state.slice_ref(self.name) }, origin: self.origin, content }
    }
}

#[inline]
fn tagged_item<'a>(cursor: &mut Cursor<'a>, dot: Dot) -> Result<ItemRef<'a>, StorageError> {
    let origin = Origin { dot, stamp: Stamp(cursor.u64()?) };
    let number = cursor.u8()?;
    let types = [Type::String, Type::Hash, Type::Set, Type::SortedSet, Type::Expiry];
    let of = types.into_iter().find(|of| *of as u8 == number);
    let of = of.ok_or_else(|| malformed(format!("type {number}")))?;
    let name = cursor.bytes()?;
    let content = content(cursor)?;
    let is_score = |bits: u64| !f64::from_bits(bits).is_nan();
    let fits = match (of, &content) {
        (Type::String | Type::Expiry, _) if !name.is_empty() => false,
        (Type::SortedSet, ContentRef::Value(value)) => number_of(value).is_some_and(is_score),
        (Type::SortedSet, ContentRef::Cell(cell)) => cell.rounding.is_some_and(|rounding| is_score(rounding.score)),
        (Type::Expiry, ContentRef::Value(value)) => number_of(value).is_some(),
        (Type::Set, ContentRef::Value(value)) => value.is_empty(),
        (Type::Expiry | Type::Set, _) => false,
        (Type::String | Type::Hash | Type::SortedSet, _) => true,
    };
    if fits { Ok(ItemRef { of, name, origin, content }) } else { Err(malformed("an item that its type lacks")) }
}

fn untagged_item<'a>(cursor: &mut Cursor<'a>, dot: Dot, rule: MergeRule) -> Result<ItemRef<'a>, StorageError> {
    let origin = Origin::unstamped(dot);
    let payload = cursor.bytes()?;
    if rule != MergeRule::Counter {
        return Ok(ItemRef { of: Type::Set, name: payload, origin, content: ContentRef::Value(&[]) });
    }
    let mut payload = Cursor(payload);
    match content(&mut payload)? {
        ContentRef::Value(_) => Err(malformed("a string in a counter")),
        content => payload.end().map(|()| ItemRef { of: Type::String, name: &[], origin, content }),
    }
}

#[inline]
fn content<'a>(cursor: &mut Cursor<'a>) -> Result<ContentRef<'a>, StorageError> {
    match cursor.u8()? {
        VALUE => cursor.bytes().map(ContentRef::Value),
        tag @ (CELL | CELL_SINCE | CELL_OF_SCORE) => cell(cursor, tag).map(ContentRef::Cell),
        RESET => seen_totals(cursor).map(ContentRef::Reset),
        other => Err(malformed(format!("content {other}"))),
    }
}

fn cell(cursor: &mut Cursor<'_>, tag: u8) -> Result<Cell, StorageError> {
    let total = cursor.i128()?;
    let since = if tag == CELL { 0 } else { cursor.u64()? };
    let mut rounding = None;
    if tag == CELL_OF_SCORE {
        rounding = Some(Rounding { sum: cursor.u64()?, score: cursor.u64()? });
    }
    Ok(Cell { total, since, rounding })
}

fn seen_totals(cursor: &mut Cursor<'_>) -> Result<Vec<SeenTotal>, StorageError> {
    let mut totals = Vec::new();
    for _ in 0..cursor.u32()? {
        totals.push(SeenTotal { actor: cursor.actor()?, number: cursor.u64()?, total: cursor.i128()? });
    }
    Ok(totals)
}

#[cold]
fn malformed(found: impl Into<String>) -> StorageError {
    StorageError::UnknownFormat { what: "CRDT state", found: found.into() }
}

#[cold]
fn truncated() -> StorageError {
    malformed("a field that is truncated")
}

/// The unread part of an encoded state. Unlike a [`Reader`](crate::codec::Reader), it lends its byte strings.
#[derive(Clone, Copy)]
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    #[inline]
    fn take<const LENGTH: usize>(&mut self) -> Result<[u8; LENGTH], StorageError> {
        let (field, rest) = self.0.split_first_chunk::<LENGTH>().ok_or_else(truncated)?;
        self.0 = rest;
        Ok(*field)
    }

    #[inline]
    fn u8(&mut self) -> Result<u8, StorageError> {
        self.take().map(u8::from_be_bytes)
    }

    #[inline]
    fn u32(&mut self) -> Result<u32, StorageError> {
        self.take().map(u32::from_be_bytes)
    }

    #[inline]
    fn u64(&mut self) -> Result<u64, StorageError> {
        self.take().map(u64::from_be_bytes)
    }

    fn i128(&mut self) -> Result<i128, StorageError> {
        self.take().map(i128::from_be_bytes)
    }

    #[inline]
    fn actor(&mut self) -> Result<Actor, StorageError> {
        Ok(Actor { node: NodeId(self.u64()?), start: StartCount(self.u64()?) })
    }

    /// Reads a length-prefixed byte string.
    #[inline]
    fn bytes(&mut self) -> Result<&'a [u8], StorageError> {
        let length = self.u32()? as usize;
        let (field, rest) = self.0.split_at_checked(length).ok_or_else(truncated)?;
        self.0 = rest;
        Ok(field)
    }

    /// Reads a number from the end.
    fn last_u64(&mut self) -> Result<u64, StorageError> {
        let (rest, field) = self.0.split_last_chunk::<8>().ok_or_else(truncated)?;
        self.0 = rest;
        Ok(u64::from_be_bytes(*field))
    }

    /// Skips `prefix`, and returns whether it was next.
    fn skip_prefix(&mut self, prefix: &[u8]) -> bool {
        let Some(rest) = self.0.strip_prefix(prefix) else { return false };
        self.0 = rest;
        true
    }

    /// Fails if there are trailing bytes.
    fn end(self) -> Result<(), StorageError> {
        if self.0.is_empty() { Ok(()) } else { Err(malformed(format!("{} bytes after the end", self.0.len()))) }
    }
}
