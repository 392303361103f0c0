//! Joined: what lies under a key whose writes do not simply replace each other.
//!
//! ```text
//!            items                    context: which writes of the key are in here
//!   here     1:5 milk                 node 1 up to 7                 both have it: it stays
//!   there    1:5 milk   2:4 eggs      node 1 up to 5, node 2 to 4    one has it: it stays unless the other one
//!   joined   1:5 milk   2:4 eggs      node 1 up to 7, node 2 to 4    knows the write, and so has seen it go
//!
//!   │ 1 │ context with its length │ count │ per item: actor (16), number (8), payload │
//! ```
//!
//! An item is called by the [`Dot`] of the write that left it. Siblings, counters and sets differ in what a write makes
//! of the items ([`CrdtOp`]) and in what a reader is shown ([`CrdtState::visible_values`]); joining is the same for all of them.
//!
//! **Invariant.** The context says everything: two states with the same context are the same. It holds because whoever
//! coordinates a write builds on all that it has coordinated for the key before, and ships the whole state.
//!
//! **Deliberately absent.** Versions, keys, limits: those are the entry's and the coordinator's.

mod counter;
#[cfg(test)]
mod properties;

use crate::{
    codec::{Reader, Writer},
    error::StorageError,
    planted,
};
use bytes::Bytes;
use kvorum_api::{Dot, MergeRule, VersionVector};
use std::collections::BTreeSet;
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64;

/// The format of joined states this build writes.
const FORMAT: u8 = 1;

/// Bytes of an item without its payload.
const ITEM_OVERHEAD_BYTES: usize = 16 + 8 + 4;

/// What lies under a key whose writes do not simply replace each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrdtState {
    context: VersionVector,
    items: BTreeSet<(Dot, Bytes)>,
}

/// What one write does to what lies under its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrdtOp {
    /// Siblings: replaces what its writer had seen, by a value or by nothing.
    Replace {
        /// What the writer had read.
        seen: VersionVector,
        /// The value.
        value: Option<Bytes>,
    },
    /// Set: an element is in.
    Add(Bytes),
    /// Set: an element is out, as far as it is seen.
    Remove(Bytes),
    /// Counter: counts on.
    Increment(i64),
    /// Set: whatever is seen is out.
    Clear,
    /// Counter: whatever is seen of it counts no more.
    Reset,
}

/// A counter would leave the range of 64 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("{0} does not fit into 64 bits")]
pub struct Overflow(pub i128);

impl CrdtState {
    /// Which writes of the key are in it.
    #[must_use]
    pub fn context(&self) -> &VersionVector {
        &self.context
    }

    /// The newest write of each actor in it.
    pub fn latest_dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.context.actors().map(|actor| Dot { actor, number: self.context.last_of(actor) })
    }

    /// Makes a change whose write has this dot, the newest of its actor; gives what a counter says then.
    ///
    /// # Errors
    /// [`Overflow`]: nothing was changed.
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
            CrdtOp::Remove(element) => self.items.retain(|(_, present)| *present != element),
            CrdtOp::Increment(delta) => number = Some(counter::increment(&mut self.items, dot, delta)?),
            CrdtOp::Clear => self.items.clear(),
            CrdtOp::Reset => counter::reset(&mut self.items, dot),
        }
        // A context has no gaps: what the actor did before is in here, too, or was of other keys.
        self.context.add_run(dot.actor, 1, dot.number);
        Ok(number)
    }

    /// What both together know: commutative, associative, idempotent.
    #[must_use]
    pub fn merge(mut self, other: CrdtState) -> CrdtState {
        let keeps_all = planted!("bug-joined-by-sum");
        self.items.retain(|item| keeps_all || other.items.contains(item) || !other.context.has(item.0));
        self.items.extend(other.items.into_iter().filter(|item| keeps_all || !self.context.has(item.0)));
        self.context.join(&other.context);
        self
    }

    /// What a reader is shown, in order and each once: siblings, the elements of a set, the number of a counter as
    /// decimal text. Empty = nothing is there.
    #[must_use]
    pub fn visible_values(&self, rule: MergeRule) -> Vec<Bytes> {
        if rule == MergeRule::Counter {
            return counter::value(&self.items).map(|sum| sum.to_string().into()).into_iter().collect();
        }
        let values: BTreeSet<&Bytes> = self.items.iter().map(|(_, value)| value).collect();
        values.into_iter().cloned().collect()
    }

    /// Bytes of its items as stored.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.items.iter().map(|(_, payload)| ITEM_OVERHEAD_BYTES + payload.len()).sum()
    }

    /// How many items there are.
    #[must_use]
    pub fn items(&self) -> usize {
        self.items.len()
    }

    /// As stored.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT, 8 + self.context.encoded_bytes() + self.bytes());
        writer.count(self.context.encoded_bytes());
        writer.vector(&self.context);
        writer.count(self.items.len());
        for (dot, payload) in &self.items {
            writer.actor(dot.actor);
            writer.u64(dot.number);
            writer.bytes(payload);
        }
        writer.finish()
    }

    /// The reverse of [`CrdtState::encode`]. Payloads share the memory of `bytes`.
    ///
    /// # Errors
    /// A format this build does not know, or bytes that are none.
    pub fn decode(bytes: Bytes) -> Result<Self, StorageError> {
        const WHAT: &str = "joined state";
        let mut reader = Reader::open(WHAT, bytes, FORMAT)?;
        let length = reader.count(1)?;
        let context = reader.vector()?;
        if length != context.encoded_bytes() {
            return Err(reader.format_error("a context of another length"));
        }
        let mut items = BTreeSet::new();
        for _ in 0..reader.count(ITEM_OVERHEAD_BYTES)? {
            let item = (Dot { actor: reader.actor()?, number: reader.u64()? }, reader.bytes()?);
            if !context.has(item.0) || items.last().is_some_and(|before| *before >= item) {
                return Err(reader.format_error("an item that cannot be"));
            }
            items.insert(item);
        }
        reader.end()?;
        Ok(CrdtState { context, items })
    }

    /// A hash of the context of a state as stored: it tells the states of a key apart.
    pub(crate) fn context_hash(stored: &[u8]) -> u64 {
        let length = stored.get(1..5).and_then(|length| length.try_into().ok()).map_or(0, u32::from_be_bytes);
        // 0 is the mark of what has no context.
        stored.get(5..5 + length as usize).map_or(0, |context| xxh3_64(context).max(1))
    }
}
