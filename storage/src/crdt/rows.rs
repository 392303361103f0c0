//! Converts between CRDT entries and the plain rows that readers, backups and CP shards have.

use super::{CrdtOp, CrdtState, CrdtWrite, ExpiryChange, TypedValue, typed};
use crate::entry::Entry;
use bytes::Bytes;
use kvorum_api::{
    Actor, Dot, MergeRule,
    collection::{Descriptor, Kind, PageId},
    frame::edit::Edit,
};
use kvorum_collections::{Collection, Element, NoPages, Stored};
use std::{collections::BTreeMap, sync::Arc};
use thiserror::Error;

/// Why a merge rule cannot hold a row. The text follows "it has".
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum UnfitRow {
    #[error("values that are not plain 64-bit integers, as counters are")]
    NotAnInteger,
    #[error("a {0}, which needs consensus")]
    NeedsConsensus(Kind),
    #[error("a collection that cannot be read: {0}")]
    Unreadable(kvorum_collections::Error),
}

impl TypedValue {
    /// The value of a row, and the descriptor of a collection. The row has every element, however many there are.
    pub(super) fn into_row(mut self) -> (Bytes, Option<Descriptor>) {
        let Some(kind) = self.kind else { return (self.elements.swap_remove(0).value, None) };
        let Stored { value, descriptor, .. } = Stored::whole(kind, self.elements);
        (value, Some(descriptor))
    }

    fn of_row(value: Bytes, descriptor: Option<&Descriptor>) -> Result<TypedValue, UnfitRow> {
        let Some(descriptor) = descriptor else {
            return Ok(TypedValue { kind: None, elements: vec![Element { value, ..Element::default() }] });
        };
        if !Edit::KINDS.contains(&descriptor.kind) {
            return Err(UnfitRow::NeedsConsensus(descriptor.kind));
        }
        let elements = Collection::open(&value, descriptor).and_then(|it| it.elements(&mut NoPages, 0..it.len()));
        Ok(TypedValue { kind: Some(descriptor.kind), elements: elements.map_err(UnfitRow::Unreadable)? })
    }
}

impl Entry {
    /// A typed entry as a CP shard would have it: a string, a collection or a tombstone. Any other stays as it is.
    #[inline]
    #[must_use]
    pub fn into_shown(self) -> Entry {
        if self.rule != MergeRule::Typed {
            return self;
        }
        let mut items = self.inspect_state(|state| state.to_items()).unwrap_or_default();
        // Validation does not check the order. Sorting takes one pass if the items are in order.
        items.sort_unstable();
        let (value, descriptor) = typed::read(items.iter()).map(TypedValue::into_row).unzip();
        Entry { collection: descriptor.flatten().map(Arc::new), ..Entry::plain(self.version, value, self.expires_ms) }
    }

    /// A paged collection as a [whole](Stored::whole) row. It stays as it is if `pages` are incomplete or damaged,
    /// which [`Entry::to_state`] then reports.
    #[must_use]
    pub fn into_whole(self, pages: &BTreeMap<PageId, Bytes>) -> Entry {
        let Some(descriptor) = self.collection.as_deref() else { return self };
        let opened = Collection::open(self.value.as_deref().unwrap_or_default(), descriptor);
        let Ok(elements) = opened.and_then(|it| it.elements(&mut |id| pages.get(&id).cloned(), 0..it.len())) else {
            return self;
        };
        let Stored { value, descriptor, .. } = Stored::whole(descriptor.kind, elements);
        Entry { value: Some(value), collection: Some(Arc::new(descriptor)), ..self }
    }

    /// The state with the value and the expiry of a plain row, under the rule `counter` or `typed`. A collection must
    /// be [whole](Stored::whole). The state is only good for [`CrdtOp::Assign`].
    ///
    /// # Errors
    /// The rule cannot hold the row.
    pub fn to_state(&self, rule: MergeRule) -> Result<CrdtState, UnfitRow> {
        let value = self.value.clone().unwrap_or_default();
        let operation = if rule == MergeRule::Counter {
            let text = str::from_utf8(&value).unwrap_or_default();
            // A counter would read `007` as `7`, and a copy changes no value.
            let number = text.parse::<i64>().ok().filter(|number| number.to_string() == text);
            CrdtOp::Increment(number.ok_or(UnfitRow::NotAnInteger)?)
        } else {
            CrdtOp::Edit(TypedValue::of_row(value, self.collection.as_deref())?.into_edit())
        };
        let mut write = CrdtWrite::timeless(rule, Dot { actor: Actor::default(), number: 1 });
        if self.expires_ms.is_some() {
            write.expiry = ExpiryChange::Set(self.expires_ms);
        }
        let mut state = CrdtState::default();
        state.change(write, operation).expect("any operation fits an empty state");
        Ok(state)
    }
}
