//! The dotted items of a CRDT state, ordered so that those of one field or member are adjacent.

use super::counter::{Cell, SeenTotal};
use bytes::Bytes;
use kvorum_api::{Actor, Dot, Stamp, Version};
use std::collections::BTreeSet;

/// What a value counts towards `value_bytes_max`, besides its own bytes.
pub const ITEM_OVERHEAD_BYTES: usize = 28;

const CELL_BYTES: usize = 25;

/// What an item belongs to. The numbers are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum Type {
    /// A string or a counter.
    String = 0,
    Hash = 1,
    /// A set, or siblings.
    Set = 2,
    SortedSet = 3,
    Expiry = 4,
}

/// The place of a value: a field, a member, or with an empty name the key's string or expiry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot {
    pub(super) of: Type,
    pub(super) name: Bytes,
}

impl Slot {
    pub(super) const STRING: Slot = Slot { of: Type::String, name: Bytes::new() };
    pub(super) const EXPIRY: Slot = Slot { of: Type::Expiry, name: Bytes::new() };

    pub(super) fn member(name: Bytes) -> Slot {
        Slot { of: Type::Set, name }
    }
}

/// The write that made an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Origin {
    pub(super) dot: Dot,
    /// 0 unless the merge rule is `typed`, since no other rule orders its items.
    pub(super) stamp: Stamp,
}

impl Origin {
    pub(super) fn unstamped(dot: Dot) -> Origin {
        Origin { dot, stamp: Stamp(0) }
    }

    pub(super) fn version(self) -> Version {
        Version { stamp: self.stamp, actor: self.dot.actor }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Content {
    /// Empty for a member. A score or a time of expiry is 8 bytes, big-endian.
    Value(Bytes),
    Cell(Cell),
    /// The cells that were removed from the slot, by actor.
    Reset(Vec<SeenTotal>),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Item {
    pub(super) slot: Slot,
    pub(super) origin: Origin,
    pub(super) content: Content,
}

impl Item {
    /// Whether it makes its key present.
    pub(super) fn is_value(&self) -> bool {
        self.slot.of != Type::Expiry && !self.is_reset()
    }

    pub(super) fn is_reset(&self) -> bool {
        matches!(self.content, Content::Reset(_))
    }

    /// The lowest item that a slot can have.
    fn first_of(slot: Slot) -> Item {
        let origin = Origin::unstamped(Dot { actor: Actor::default(), number: 0 });
        Item { slot, origin, content: Content::Value(Bytes::new()) }
    }
}

/// About how much space items take. An expiry counts as nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub value_bytes: usize,
    pub reset_bytes: usize,
}

impl Size {
    #[must_use]
    pub fn total(self) -> usize {
        self.value_bytes + self.reset_bytes
    }

    /// The part of the size that an item belongs to, and its bytes.
    fn part_of(&mut self, item: &Item) -> (&mut usize, usize) {
        let bytes = ITEM_OVERHEAD_BYTES + item.slot.name.len();
        match &item.content {
            _ if item.slot.of == Type::Expiry => (&mut self.value_bytes, 0),
            Content::Value(value) => (&mut self.value_bytes, bytes + value.len()),
            Content::Cell(_) => (&mut self.value_bytes, bytes + CELL_BYTES),
            Content::Reset(totals) => (&mut self.reset_bytes, bytes + totals.len() * SeenTotal::BYTES),
        }
    }

    fn add(&mut self, item: &Item) {
        let (part, bytes) = self.part_of(item);
        *part += bytes;
    }

    fn subtract(&mut self, item: &Item) {
        let (part, bytes) = self.part_of(item);
        *part -= bytes;
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Items {
    set: BTreeSet<Item>,
    size: Size,
}

impl Items {
    pub(super) fn size(&self) -> Size {
        self.size
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Item> + ExactSizeIterator + Clone {
        self.set.iter()
    }

    pub(super) fn values(&self) -> impl DoubleEndedIterator<Item = &Item> {
        self.set.iter().filter(|item| item.is_value())
    }

    pub(super) fn of(&self, slot: &Slot) -> Vec<&Item> {
        self.set.range(Item::first_of(slot.clone())..).take_while(|item| item.slot == *slot).collect()
    }

    pub(super) fn insert(&mut self, slot: Slot, origin: Origin, content: Content) {
        let item = Item { slot, origin, content };
        self.size.add(&item);
        if let Some(equal) = self.set.replace(item) {
            self.size.subtract(&equal);
        }
    }

    /// Removes the chosen items of a slot.
    pub(super) fn remove(&mut self, slot: &Slot, is_chosen: impl Fn(&Item) -> bool) {
        let chosen: Vec<Item> = self.of(slot).into_iter().filter(|item| is_chosen(item)).cloned().collect();
        for item in chosen {
            self.set.remove(&item);
            self.size.subtract(&item);
        }
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&Item) -> bool) {
        for item in self.set.extract_if(.., |item| !is_kept(item)) {
            self.size.subtract(&item);
        }
    }
}

impl FromIterator<Item> for Items {
    fn from_iter<I: IntoIterator<Item = Item>>(items: I) -> Items {
        let set: BTreeSet<Item> = items.into_iter().collect();
        let mut size = Size::default();
        for item in &set {
            size.add(item);
        }
        Items { set, size }
    }
}

impl IntoIterator for Items {
    type Item = Item;
    type IntoIter = std::collections::btree_set::IntoIter<Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.set.into_iter()
    }
}
