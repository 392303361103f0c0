//! State-based CRDTs: multi-value register (siblings), observed-remove set and counter.
//!
//! ```text
//!            items                    context: the key's writes merged so far
//!   local    1:5 milk                 node 1 up to 7                 an item on both sides stays
//!   remote   1:5 milk   2:4 eggs      node 1 up to 5, node 2 to 4    an item on one side stays, unless the other
//!   merged   1:5 milk   2:4 eggs      node 1 up to 7, node 2 to 4    context has its dot: then it was removed
//!
//!   │ 1 │ context with its length │ count │ per item: actor (16), number (8), payload │
//!   │ 2 │ the same │ collected to (8) │
//! ```
//!
//! Each item is tagged with the [`Dot`] of the write that created it. The three types differ in how a write changes the
//! items ([`CrdtOp`]) and how they are read ([`CrdtState::visible_values`]); they share one merge.
//!
//! **Invariant.** Two states of a key with the same causal context are equal. This holds because a coordinator builds
//! each write on all of its own earlier writes to the key, and replicates the whole state.
//!
//! **Collection.** A state without visible values is dropped once the shard's CRDT watermark passes it, by each replica
//! at its own pace. A state that starts afterwards lacks the old context, and names that watermark instead.
//!
//! Versions, keys and size limits are handled by the entry and the coordinator.

#[cfg(test)]
mod collection_tests;
mod counter;
#[cfg(test)]
mod proptests;

use crate::{
    codec::{Reader, Writer},
    error::StorageError,
    planted,
};
use bytes::Bytes;
use kvorum_api::{Dot, MergeRule, Stamp, Version, VersionVector};
use std::collections::BTreeSet;
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64;

const FORMAT: u8 = 1;
/// The format of a state in a shard that collects CRDT values (feature version 5).
const FORMAT_COLLECTED: u8 = 2;

/// The first CRDT watermark of a shard. It is below every write, and switches the shard to collectable states.
pub const FIRST_CRDT_WATERMARK: Stamp = Stamp(1);

/// Bytes of an item without its payload.
const ITEM_OVERHEAD_BYTES: usize = 16 + 8 + 4;

/// The state of a CRDT value: dotted items and their causal context.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrdtState {
    context: VersionVector,
    items: BTreeSet<(Dot, Bytes)>,
    /// Every write of the key up to this stamp was removed on all replicas. 0 in a shard that does not collect.
    collected_to: Stamp,
}

/// An operation on a CRDT value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrdtOp {
    /// Siblings: replaces the values that the writer has seen.
    Replace {
        /// The causal context of the writer's read.
        seen: VersionVector,
        /// The new value; `None` deletes.
        value: Option<Bytes>,
    },
    /// Set: adds an element.
    Add(Bytes),
    /// Siblings and set: adds restored values.
    AddAll(Vec<Bytes>),
    /// Set: removes the observed additions of an element.
    Remove(Bytes),
    /// Counter: adds a delta.
    Increment(i64),
    /// Set: removes all observed elements.
    Clear,
    /// Counter: cancels all observed increments.
    Reset,
    /// Takes over the visible values of a state from another shard. Only for a key that no other actor has written.
    Assign(MergeRule, CrdtState),
}

/// A counter would leave the range of 64 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("{0} does not fit into 64 bits")]
pub struct Overflow(pub i128);

impl CrdtState {
    /// The state that a write builds on: `stored`, or an empty one. Read the replica's `crdt_watermark` after the row,
    /// so that it covers a row that was just collected.
    #[must_use]
    pub fn for_write(stored: Option<CrdtState>, crdt_watermark: Stamp) -> CrdtState {
        let Some(mut state) = stored else {
            return CrdtState { collected_to: crdt_watermark, ..CrdtState::default() };
        };
        state.collected_to = state.collected_to.max(crdt_watermark.min(FIRST_CRDT_WATERMARK));
        state
    }

    /// Whether this state started after the key's state of that version was collected.
    pub(crate) fn succeeds(&self, version: Version) -> bool {
        self.is_collectable() && version.stamp <= self.collected_to
    }

    fn is_collectable(&self) -> bool {
        self.collected_to >= FIRST_CRDT_WATERMARK
    }

    /// The causal context: the key's writes that this state includes.
    #[must_use]
    pub fn context(&self) -> &VersionVector {
        &self.context
    }

    /// The newest write of each actor in it.
    pub fn latest_dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.context.actors().map(|actor| Dot { actor, number: self.context.last_of(actor) })
    }

    /// Applies an operation under `dot`, which must be its actor's newest. Returns the counter's new value for an
    /// increment.
    ///
    /// # Errors
    /// [`Overflow`]; the state is unchanged.
    pub fn change(&mut self, dot: Dot, change: CrdtOp) -> Result<Option<i64>, Overflow> {
        let mut number = None;
        match change {
            CrdtOp::Replace { seen, value } => {
                self.items.retain(|(dot, _)| !seen.has(*dot));
                self.context.join(&seen);
                self.items.extend(value.map(|value| (dot, value)));
            }
            CrdtOp::Add(element) => {
                self.items.retain(|(_, present)| *present != element);
                self.items.insert((dot, element));
            }
            CrdtOp::AddAll(values) => {
                let values: BTreeSet<Bytes> = values.into_iter().collect();
                self.items.retain(|(_, present)| !values.contains(present));
                self.items.extend(values.into_iter().map(|value| (dot, value)));
            }
            CrdtOp::Remove(element) => self.items.retain(|(_, present)| *present != element),
            CrdtOp::Increment(delta) => {
                let restarts = self.is_collectable();
                number = Some(counter::increment(&mut self.items, dot, delta, restarts)?);
            }
            CrdtOp::Clear => self.items.clear(),
            CrdtOp::Reset => counter::reset(&mut self.items, dot),
            CrdtOp::Assign(MergeRule::Counter, source) => {
                let since = if self.is_collectable() { dot.number } else { 0 };
                let cell = counter::value(&source.items).map(|total| (dot, counter::encode_cell(total, since)));
                self.items = cell.into_iter().collect();
            }
            CrdtOp::Assign(_, source) => self.items = source.items.into_iter().map(|(_, value)| (dot, value)).collect(),
        }
        // The context has no gaps: the actor's earlier writes are either included or were to other keys.
        self.context.add_run(dot.actor, 1, dot.number);
        Ok(number)
    }

    /// Merges two states. Commutative, associative and idempotent.
    #[must_use]
    pub fn merge(mut self, other: CrdtState) -> CrdtState {
        let keeps_all = planted!("joined-by-sum");
        self.items.retain(|item| keeps_all || other.items.contains(item) || !other.context.has(item.0));
        self.items.extend(other.items.into_iter().filter(|item| keeps_all || !self.context.has(item.0)));
        self.context.join(&other.context);
        self.collected_to = self.collected_to.max(other.collected_to);
        self
    }

    /// The values that a read returns, sorted and deduplicated: the siblings, the set's elements, or the counter as
    /// decimal text. Empty if the key is absent.
    #[must_use]
    pub fn visible_values(&self, rule: MergeRule) -> Vec<Bytes> {
        if rule == MergeRule::Counter {
            return counter::value(&self.items).map(|sum| sum.to_string().into()).into_iter().collect();
        }
        let values: BTreeSet<&Bytes> = self.items.iter().map(|(_, value)| value).collect();
        values.into_iter().cloned().collect()
    }

    /// Whether a read finds nothing.
    pub(crate) fn is_deleted(&self, rule: MergeRule) -> bool {
        match rule {
            MergeRule::Counter => !counter::has_cells(&self.items),
            MergeRule::Lww | MergeRule::Siblings | MergeRule::Set => self.items.is_empty(),
        }
    }

    /// The encoded size of the items.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.items.iter().map(|(_, payload)| ITEM_OVERHEAD_BYTES + payload.len()).sum()
    }

    /// The number of items.
    #[must_use]
    pub fn items(&self) -> usize {
        self.items.len()
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let format = if self.is_collectable() { FORMAT_COLLECTED } else { FORMAT };
        let mut writer = Writer::new(format, 16 + self.context.encoded_bytes() + self.bytes());
        writer.count(self.context.encoded_bytes());
        writer.vector(&self.context);
        writer.count(self.items.len());
        for (dot, payload) in &self.items {
            writer.actor(dot.actor);
            writer.u64(dot.number);
            writer.bytes(payload);
        }
        if self.is_collectable() {
            writer.u64(self.collected_to.0);
        }
        writer.finish()
    }

    /// The reverse of [`CrdtState::encode`]. Payloads share the memory of `bytes`.
    ///
    /// # Errors
    /// Unknown format or malformed bytes.
    pub fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        const WHAT: &str = "CRDT state";
        let (mut reader, format) = Reader::open_up_to(WHAT, bytes, FORMAT_COLLECTED)?;
        let length = reader.count(1)?;
        let context = reader.vector()?;
        if length != context.encoded_bytes() {
            return Err(reader.format_error("a context length mismatch"));
        }
        let mut items = BTreeSet::new();
        for _ in 0..reader.count(ITEM_OVERHEAD_BYTES)? {
            let item = (Dot { actor: reader.actor()?, number: reader.u64()? }, reader.bytes()?);
            if !context.has(item.0) || items.last().is_some_and(|before| *before >= item) {
                return Err(reader.format_error("an item that is out of order or not in the context"));
            }
            items.insert(item);
        }
        let collected_to = if format == FORMAT_COLLECTED { reader.stamp()? } else { Stamp(0) };
        if format == FORMAT_COLLECTED && collected_to < FIRST_CRDT_WATERMARK {
            return Err(reader.format_error("a watermark of 0"));
        }
        reader.end()?;
        Ok(CrdtState { context, items, collected_to })
    }

    /// Hashes the causal context of an encoded state, which identifies the state among those of its key.
    pub(crate) fn context_hash(stored: &[u8]) -> u64 {
        let length = stored.get(1..5).and_then(|length| length.try_into().ok()).map_or(0, u32::from_be_bytes);
        // 0 is reserved for entries without a context.
        stored.get(5..5 + length as usize).map_or(0, |context| xxh3_64(context).max(1))
    }
}
