//! The stored form of a CRDT state, and its encoder. [`StateReader`](super::StateReader) decodes it.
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
    CrdtState,
    counter::{Cell, Rounding, SeenTotal},
    items::{Content, Item, Type},
};
use crate::codec::Writer;
use bytes::Bytes;
use kvorum_api::{Dot, MergeRule};
use xxhash_rust::xxh3::xxh3_64;

pub(super) const FORMAT: u8 = 1;
/// The format of a state in a shard that collects CRDT values (feature version 5).
pub(super) const FORMAT_COLLECTED: u8 = 2;
pub(super) const FORMAT_TAGGED: u8 = 3;

pub(super) const VALUE: u8 = 0;
pub(super) const CELL: u8 = 1;
pub(super) const RESET: u8 = 2;
/// A cell that names its first write (feature version 5).
pub(super) const CELL_SINCE: u8 = 3;
pub(super) const CELL_OF_SCORE: u8 = 4;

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

/// The bits of a score, or a time of expiry.
pub(super) fn number_of(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_be_bytes)
}

pub(super) fn number_value(number: u64) -> Content {
    Content::Value(Bytes::copy_from_slice(&number.to_be_bytes()))
}

/// Hashes the causal context of an encoded state, which identifies the state among those of its key.
pub(crate) fn context_hash(stored: &[u8]) -> u64 {
    let length = stored.get(1..5).and_then(|length| length.try_into().ok()).map_or(0, u32::from_be_bytes);
    // 0 is reserved for entries without a context.
    stored.get(5..5 + length as usize).map_or(0, |context| xxh3_64(context).max(1))
}
