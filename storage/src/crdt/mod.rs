//! State-based CRDTs: multi-value register (siblings), observed-remove set, counter, and the Redis types.
//!
//! ```text
//!            items                    context: the key's writes merged so far
//!   local    1:5 milk                 node 1 up to 7                 an item on both sides stays
//!   remote   1:5 milk   2:4 eggs      node 1 up to 5, node 2 to 4    an item on one side stays, unless the other
//!   merged   1:5 milk   2:4 eggs      node 1 up to 7, node 2 to 4    context has its dot: then it was removed
//! ```
//!
//! Each item is tagged with the [`Dot`] of the write that created it. The merge rules differ in how a write changes the
//! items ([`CrdtOp`]) and how they are read; they share one merge.
//!
//! **Invariant.** Two states of a key with the same causal context are equal. This holds because a coordinator builds
//! each write on all of its own earlier writes to the key, and replicates the whole state.
//!
//! **Expiry.** The expiry is an item too. Of concurrent ones the later counts, and *never* beats all. A write to an
//! absent or expired key removes all that it has seen, and stores an expiry, so that an older one cannot end it.
//!
//! **Collection.** A state without visible values is dropped once the shard's CRDT watermark passes it, and an expired
//! one once that passes its expiry too, by each replica at its own pace. A state that starts afterwards lacks the old
//! context, and names that watermark instead.
//!
//! Versions, keys and size limits are handled by the entry and the coordinator.

mod codec;
#[cfg(test)]
mod collection_tests;
mod counter;
mod items;
#[cfg(test)]
mod proptests;
mod reader;
mod rows;
mod typed;
#[cfg(test)]
mod typed_tests;

pub(crate) use codec::context_hash;
pub use items::{ITEM_OVERHEAD_BYTES, Size};
pub(crate) use reader::StateReader;
pub use rows::UnfitRow;
pub use typed::TypedValue;

use crate::{error::StorageError, planted};
use bytes::Bytes;
use counter::{Cell, Counter};
use items::{Content, Item, Items, Origin, Slot};
use kvorum_api::{Dot, MergeRule, Stamp, VersionVector, frame::edit::Edit};
use thiserror::Error;

/// The first CRDT watermark of a shard. It is below every write, and switches the shard to collectable states.
pub const FIRST_CRDT_WATERMARK: Stamp = Stamp(1);

/// The time of expiry of a key that has none.
const NEVER_MS: u64 = u64::MAX;

/// The state of a CRDT value: dotted items and their causal context.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrdtState {
    context: VersionVector,
    items: Items,
    /// Every write of the key up to this stamp was removed on all replicas. 0 in a shard that does not collect.
    collected_to: Stamp,
}

/// An operation on a CRDT value.
#[derive(Clone, Debug, PartialEq)]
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
    /// Counter and typed: adds a delta.
    Increment(i64),
    /// Typed: changes a string, or fields or members.
    Edit(Edit),
    /// Removes all that was observed.
    Clear,
    /// Changes only the expiry of a present key.
    Touch,
    /// Takes over the visible values of a state from elsewhere. Only for a key that no client has written.
    Assign(CrdtState),
}

/// What a write does to its key's expiry. A time is in Unix milliseconds, and `None` is never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExpiryChange {
    /// It stores none. Any other change needs feature version 7.
    #[default]
    None,
    /// It stores this one if it starts the key.
    AtStart(Option<u64>),
    Set(Option<u64>),
}

/// What a coordinator adds to an operation.
#[derive(Clone, Copy, Debug)]
pub struct CrdtWrite {
    pub rule: MergeRule,
    /// Must be its actor's newest.
    pub dot: Dot,
    /// Must be above the stamps of all writes in the state.
    pub stamp: Stamp,
    /// A state that expires by this Unix time starts afresh. It must not be below the replica's GC fence, or the write
    /// could prolong a state that another replica drops.
    pub time_ms: u64,
    pub expiry: ExpiryChange,
    /// The replica's, read before its row.
    pub crdt_watermark: Stamp,
}

impl CrdtWrite {
    /// A write for which time does not matter.
    #[must_use]
    pub fn timeless(rule: MergeRule, dot: Dot) -> CrdtWrite {
        CrdtWrite { rule, dot, stamp: Stamp(0), time_ms: 0, expiry: ExpiryChange::None, crdt_watermark: Stamp(0) }
    }
}

/// Why an operation has left its state unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum CrdtFailure {
    #[error("{0} does not fit into 64 bits")]
    Overflow(i128),
    #[error("the value is not a 64-bit integer")]
    NotANumber,
    #[error("the key holds a value of another type")]
    WrongType,
    #[error("the key is absent")]
    Absent,
}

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

    fn is_collectable(&self) -> bool {
        self.collected_to >= FIRST_CRDT_WATERMARK
    }

    /// The causal context: the key's writes that this state includes.
    #[must_use]
    pub fn context(&self) -> &VersionVector {
        &self.context
    }

    /// Applies an operation. Returns the new value for an increment.
    ///
    /// # Errors
    /// The state is then unchanged.
    pub fn change(&mut self, write: CrdtWrite, operation: CrdtOp) -> Result<Option<i64>, CrdtFailure> {
        let is_typed = write.rule == MergeRule::Typed;
        let origin = Origin { dot: write.dot, stamp: if is_typed { write.stamp } else { Stamp(0) } };
        let starts = self.is_deleted() || self.expires_ms().is_some_and(|expires_ms| expires_ms <= write.time_ms);
        let number = self.check(write.rule, &operation, starts)?;
        if starts && !planted!("expired-value-kept") {
            counter::clear_slots(&mut self.items, origin, |_| true);
        }
        // At `one`, the writer of an edit may have read a value that this replica lacks.
        let may_expire_unseen = matches!(operation, CrdtOp::Edit(_));
        self.apply(write.rule, origin, operation);
        let expiry = match write.expiry {
            ExpiryChange::Set(expires_ms) if may_expire_unseen || !self.is_deleted() => Some(expires_ms),
            ExpiryChange::AtStart(expires_ms) if starts && !self.is_deleted() => Some(expires_ms),
            ExpiryChange::None | ExpiryChange::AtStart(_) | ExpiryChange::Set(_) => None,
        };
        if let Some(expires_ms) = expiry {
            self.items.remove(&Slot::EXPIRY, |_| true);
            self.items.insert(Slot::EXPIRY, origin, codec::number_value(expires_ms.unwrap_or(NEVER_MS)));
        }
        if is_typed {
            counter::prune_resets(&mut self.items, write.crdt_watermark);
        }
        // The context has no gaps: the actor's earlier writes are either included or were to other keys.
        self.context.add_run(write.dot.actor, 1, write.dot.number);
        Ok(number)
    }

    /// Refuses an operation that does not fit the value, and returns the sum of an increment.
    fn check(&self, rule: MergeRule, operation: &CrdtOp, starts: bool) -> Result<Option<i64>, CrdtFailure> {
        match operation {
            CrdtOp::Touch if starts => Err(CrdtFailure::Absent),
            CrdtOp::Increment(delta) if starts => Ok(Some(*delta)),
            CrdtOp::Increment(delta) if rule == MergeRule::Typed => typed::incremented(&self.items, *delta).map(Some),
            CrdtOp::Increment(delta) => {
                let sum = self.counter().sum().unwrap_or(0).saturating_add(i128::from(*delta));
                i64::try_from(sum).map(Some).map_err(|_| CrdtFailure::Overflow(sum))
            }
            CrdtOp::Edit(edit) if !starts => typed::check_type(&self.items, edit).map(|()| None),
            _ => Ok(None),
        }
    }

    fn apply(&mut self, rule: MergeRule, origin: Origin, operation: CrdtOp) {
        let is_typed = rule == MergeRule::Typed;
        match operation {
            CrdtOp::Replace { seen, value } => {
                self.items.retain(|item| !seen.has(item.origin.dot));
                self.context.join(&seen);
                if let Some(value) = value {
                    self.items.insert(Slot::member(value), origin, Content::Value(Bytes::new()));
                }
            }
            CrdtOp::Add(element) => self.add_members(origin, [element]),
            CrdtOp::AddAll(values) => self.add_members(origin, values),
            CrdtOp::Remove(element) => self.items.remove(&Slot::member(element), |_| true),
            CrdtOp::Increment(delta) if is_typed => typed::apply(&mut self.items, origin, typed::increment(delta)),
            CrdtOp::Increment(delta) => {
                let cell = self.counter().cell_after(origin, delta.into(), self.is_collectable());
                counter::put_cell(&mut self.items, Slot::STRING, origin, cell);
            }
            CrdtOp::Edit(edit) => typed::apply(&mut self.items, origin, edit),
            CrdtOp::Clear => counter::clear_slots(&mut self.items, origin, |_| true),
            CrdtOp::Touch if is_typed => typed::apply(&mut self.items, origin, Edit::default()),
            CrdtOp::Touch => {}
            CrdtOp::Assign(source) => self.assign(rule, origin, &source),
        }
    }

    fn add_members(&mut self, origin: Origin, members: impl IntoIterator<Item = Bytes>) {
        for slot in members.into_iter().map(Slot::member) {
            self.items.remove(&slot, |_| true);
            self.items.insert(slot, origin, Content::Value(Bytes::new()));
        }
    }

    fn assign(&mut self, rule: MergeRule, origin: Origin, source: &CrdtState) {
        self.items = Items::default();
        match rule {
            MergeRule::Counter => {
                let since = if self.is_collectable() { origin.dot.number } else { 0 };
                if let Some(total) = source.counter().sum() {
                    self.items.insert(Slot::STRING, origin, Content::Cell(Cell { total, since, rounding: None }));
                }
            }
            MergeRule::Typed => {
                if let Some(value) = source.typed_value() {
                    typed::apply(&mut self.items, origin, value.into_edit());
                }
            }
            MergeRule::Lww | MergeRule::Siblings | MergeRule::Set => {
                self.add_members(origin, source.visible_values(rule));
            }
        }
    }

    fn counter(&self) -> Counter {
        Counter::of(&self.items.of(&Slot::STRING))
    }

    /// Merges two states. Commutative, associative and idempotent.
    #[must_use]
    pub fn merge(self, other: CrdtState) -> CrdtState {
        let keeps_all = planted!("joined-by-sum");
        let mut context = self.context;
        let mut merged = Vec::with_capacity(self.items.iter().len().max(other.items.iter().len()));
        let mut theirs = other.items.into_iter().peekable();
        let is_new = |item: &Item, to: &VersionVector| keeps_all || !to.has(item.origin.dot);
        for item in self.items {
            while let Some(only_theirs) = theirs.next_if(|next| *next < item) {
                if is_new(&only_theirs, &context) {
                    merged.push(only_theirs);
                }
            }
            if theirs.next_if_eq(&item).is_some() || is_new(&item, &other.context) {
                merged.push(item);
            }
        }
        merged.extend(theirs.filter(|item| is_new(item, &context)));
        context.join(&other.context);
        let collected_to = self.collected_to.max(other.collected_to);
        CrdtState { context, items: merged.into_iter().collect(), collected_to }
    }

    /// The values that a read returns, sorted and deduplicated: the siblings, the set's elements, the counter as
    /// decimal text, or the value of a typed key as its [row](crate::Entry::into_shown) has it. Empty if the key is
    /// absent. The caller checks the expiry.
    #[must_use]
    pub fn visible_values(&self, rule: MergeRule) -> Vec<Bytes> {
        match rule {
            MergeRule::Counter => self.counter().sum().map(|sum| sum.to_string().into()).into_iter().collect(),
            MergeRule::Typed => self.typed_value().map(|value| value.into_row().0).into_iter().collect(),
            MergeRule::Lww | MergeRule::Siblings | MergeRule::Set => {
                let mut values: Vec<Bytes> = self.items.values().map(|item| item.slot.name.clone()).collect();
                values.dedup();
                values
            }
        }
    }

    /// What a read of a typed key finds. The caller checks the expiry.
    #[must_use]
    pub fn typed_value(&self) -> Option<TypedValue> {
        typed::read(self.items.iter())
    }

    /// Whether a read of a typed key finds a hash, a set or a sorted set.
    #[must_use]
    pub fn holds_collection(&self) -> bool {
        typed::visible_type(&self.items).is_some_and(|of| of != items::Type::String)
    }

    /// When the key expires, in Unix milliseconds. `None` also if it is absent.
    #[must_use]
    pub fn expires_ms(&self) -> Option<u64> {
        let times = self.items.of(&Slot::EXPIRY).into_iter().filter_map(|item| match &item.content {
            Content::Value(value) => codec::number_of(value),
            Content::Cell(_) | Content::Reset(_) => None,
        });
        times.max().filter(|latest| *latest != NEVER_MS && !self.is_deleted())
    }

    fn is_deleted(&self) -> bool {
        self.items.values().next().is_none()
    }

    #[must_use]
    pub fn size(&self) -> Size {
        self.items.size()
    }

    /// The number of values, with those that concurrent writes have stored twice.
    #[must_use]
    pub fn value_count(&self) -> usize {
        self.items.values().count()
    }

    #[must_use]
    pub fn encode(&self, rule: MergeRule) -> Bytes {
        codec::encode(self, rule)
    }

    /// The reverse of [`CrdtState::encode`]. Values share the memory of `bytes`.
    ///
    /// # Errors
    /// Unknown format or malformed bytes.
    pub fn decode(rule: MergeRule, bytes: Bytes) -> Result<Self, StorageError> {
        StateReader::open(rule, &bytes)?.into_state()
    }
}
