//! The operations of hashes, sets, sorted sets and lists.
//!
//! Pass all of a command's elements in one call, so that their pages are asked for together. Ranges are clamped, and an
//! inverted one is empty.

use crate::{Collection, Element, Error, Kind, Pages, Result, edit::Write, page::Key, store::Store};
use bytes::Bytes;
use std::ops::{Bound, Range, RangeBounds};

/// Defines a kind's type, with the methods that all kinds have. `$item` turns an element into what reads return.
macro_rules! kind {
    ($(#[$doc:meta])* $name:ident, $output:ty, $item:expr) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        pub struct $name(pub(crate) Store);

        impl $name {
            #[must_use]
            pub fn new() -> $name {
                $name(Store::new(Kind::$name))
            }

            #[must_use]
            pub fn len(&self) -> u64 {
                self.0.count()
            }

            #[must_use]
            pub fn is_empty(&self) -> bool {
                self.len() == 0
            }

            /// See [`Collection::bytes`].
            #[must_use]
            pub fn bytes(&self) -> u64 {
                self.0.bytes()
            }

            /// The elements at these ranks, in ascending order.
            pub fn range(&self, pages: &mut dyn Pages, ranks: Range<u64>) -> Result<Vec<$output>> {
                self.0.range(pages, ranks).map($name::items)
            }

            /// The elements at these ranks, in the order given. Ranks may repeat; those past the end are skipped.
            pub fn pick(&self, pages: &mut dyn Pages, ranks: &[u64]) -> Result<Vec<$output>> {
                self.0.pick(pages, ranks).map($name::items)
            }

            fn items(elements: Vec<Element>) -> Vec<$output> {
                elements.into_iter().map($item).collect()
            }
        }

        impl Default for $name {
            fn default() -> $name {
                $name::new()
            }
        }

        impl From<$name> for Collection {
            fn from(collection: $name) -> Collection {
                Collection::$name(collection)
            }
        }
    };
}

/// Defines the methods of the kinds whose elements have unique names.
macro_rules! named_kind {
    ($name:ident, $output:ty) => {
        impl $name {
            /// Returns how many of the names were present.
            pub fn remove(&mut self, pages: &mut dyn Pages, names: &[Bytes]) -> Result<u64> {
                self.0.delete(pages, names)
            }

            /// The next cursor, and about `count` elements; all of a small collection. A scan starts and ends with
            /// cursor 0, and returns every element that is present throughout.
            pub fn scan(&self, pages: &mut dyn Pages, cursor: u64, count: u64) -> Result<(u64, Vec<$output>)> {
                let (next, elements) = self.0.scan(pages, cursor, count)?;
                Ok((next, $name::items(elements)))
            }
        }
    };
}

kind! {
    /// Fields with values. A small one keeps the order of insertion.
    Hash, (Bytes, Bytes), |element| (element.name, element.value)
}
kind! {
    /// Unique members. A small one keeps the order of insertion, or ascending order while all are integers.
    Set, Bytes, |element| element.name
}
kind! {
    /// Unique members with scores, ranked by score and then by member.
    SortedSet, (Bytes, f64), |element| (element.name, element.score)
}
kind! {
    /// A sequence.
    List, Bytes, |element| element.name
}
named_kind!(Hash, (Bytes, Bytes));
named_kind!(Set, Bytes);
named_kind!(SortedSet, (Bytes, f64));

impl Hash {
    pub fn get(&self, pages: &mut dyn Pages, field: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.0.find(pages, field)?.map(|element| element.value))
    }

    pub fn get_many(&self, pages: &mut dyn Pages, fields: &[Bytes]) -> Result<Vec<Option<Bytes>>> {
        Ok(self.0.find_many(pages, fields)?.into_iter().map(|found| Some(found?.value)).collect())
    }

    /// Returns how many fields are new. The last duplicate wins.
    pub fn insert(&mut self, pages: &mut dyn Pages, entries: &[(Bytes, Bytes)]) -> Result<u64> {
        let elements = entries.iter().cloned().map(|(name, value)| Element { name, value, score: 0.0 });
        self.0.put(pages, elements.collect())
    }
}

impl Set {
    pub fn contains(&self, pages: &mut dyn Pages, member: &[u8]) -> Result<bool> {
        Ok(self.0.find(pages, member)?.is_some())
    }

    pub fn contains_many(&self, pages: &mut dyn Pages, members: &[Bytes]) -> Result<Vec<bool>> {
        Ok(self.0.find_many(pages, members)?.iter().map(Option::is_some).collect())
    }

    /// Returns how many members are new.
    pub fn insert(&mut self, pages: &mut dyn Pages, members: &[Bytes]) -> Result<u64> {
        self.0.put(pages, members.iter().cloned().map(Element::named).collect())
    }
}

impl SortedSet {
    pub fn score(&self, pages: &mut dyn Pages, member: &[u8]) -> Result<Option<f64>> {
        Ok(self.0.find(pages, member)?.map(|element| element.score))
    }

    pub fn scores(&self, pages: &mut dyn Pages, members: &[Bytes]) -> Result<Vec<Option<f64>>> {
        Ok(self.0.find_many(pages, members)?.into_iter().map(|found| Some(found?.score)).collect())
    }

    /// The member's rank and score.
    pub fn rank(&self, pages: &mut dyn Pages, member: &[u8]) -> Result<Option<(u64, f64)>> {
        let Some(score) = self.score(pages, member)? else { return Ok(None) };
        let ranks = self.0.seek(pages, &[Key::by_score(score, member)])?;
        Ok(Some((ranks[0], score)))
    }

    /// Returns how many members are new. The last duplicate wins, and -0 is stored as 0.
    pub fn insert(&mut self, pages: &mut dyn Pages, entries: &[(Bytes, f64)]) -> Result<u64> {
        let elements = entries.iter().cloned().map(|(name, score)| Element { score, ..Element::named(name) });
        self.0.put(pages, elements.collect())
    }

    /// Returns the removed elements in ascending order.
    pub fn remove_range(&mut self, pages: &mut dyn Pages, ranks: Range<u64>) -> Result<Vec<(Bytes, f64)>> {
        self.0.take(pages, ranks).map(SortedSet::items)
    }

    /// The ranks of the scores within the bounds. The range is never inverted.
    pub fn ranks_by_score(&self, pages: &mut dyn Pages, min: Bound<f64>, max: Bound<f64>) -> Result<Range<u64>> {
        for bound in [min, max] {
            if matches!(bound, Bound::Included(score) | Bound::Excluded(score) if score.is_nan()) {
                return Err(Error::NotANumber);
            }
        }
        let at = |score: f64| Key::by_score(score, &[]);
        let after = |score: f64| Key { order: at(score).order + 1, name: &[] };
        let start = match min {
            Bound::Included(score) => Some(at(score)),
            Bound::Excluded(score) => Some(after(score)),
            Bound::Unbounded => None,
        };
        let end = match max {
            Bound::Included(score) => Some(after(score)),
            Bound::Excluded(score) => Some(at(score)),
            Bound::Unbounded => None,
        };
        self.ranks_between(pages, start, end)
    }

    /// The ranks of the members within the bounds. The range is never inverted.
    ///
    /// If the scores differ, the members may be in any order. It then reads them all, and returns the first run of
    /// members that are within the bounds.
    pub fn ranks_by_member(&self, pages: &mut dyn Pages, min: Bound<&[u8]>, max: Bound<&[u8]>) -> Result<Range<u64>> {
        let Some(first) = self.0.range(pages, 0..1)?.pop() else { return Ok(0..0) };
        let last = self.0.range(pages, self.len() - 1..self.len())?;
        let is_bounded = min != Bound::Unbounded || max != Bound::Unbounded;
        if is_bounded && last.iter().any(|last| last.score != first.score) {
            let all = self.0.range(pages, 0..self.len())?;
            let is_within = |element: &Element| RangeBounds::<[u8]>::contains(&(min, max), &element.name[..]);
            let start = all.iter().position(is_within).unwrap_or(all.len());
            let count = all[start..].iter().take_while(|element| is_within(element)).count();
            return Ok(start as u64..(start + count) as u64);
        }
        let after = |member: &[u8]| [member, &[0]].concat();
        let start = match min {
            Bound::Included(member) => Some(member.to_vec()),
            Bound::Excluded(member) => Some(after(member)),
            Bound::Unbounded => None,
        };
        let end = match max {
            Bound::Included(member) => Some(after(member)),
            Bound::Excluded(member) => Some(member.to_vec()),
            Bound::Unbounded => None,
        };
        let key = |member| Key::by_score(first.score, member);
        self.ranks_between(pages, start.as_deref().map(key), end.as_deref().map(key))
    }

    fn ranks_between(&self, pages: &mut dyn Pages, start: Option<Key>, end: Option<Key>) -> Result<Range<u64>> {
        let keys: Vec<Key> = start.into_iter().chain(end).collect();
        let ranks = self.0.seek(pages, &keys)?;
        let first = if start.is_some() { ranks[0] } else { 0 };
        let last = if end.is_some() { ranks[ranks.len() - 1] } else { self.len() };
        Ok(first..last.max(first))
    }
}

/// An end of a list. The front has index 0, and Redis calls it left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Front,
    Back,
}

impl List {
    pub fn get(&self, pages: &mut dyn Pages, index: u64) -> Result<Option<Bytes>> {
        Ok(self.pick(pages, &[index])?.pop())
    }

    /// Pushes one element after another, so at the front they end up reversed.
    pub fn push(&mut self, pages: &mut dyn Pages, end: End, elements: &[Bytes]) -> Result<()> {
        let elements = elements.iter().cloned().map(Element::named);
        let write = match end {
            End::Front => Write { rank: 0, replaces: false, elements: elements.rev().collect() },
            End::Back => Write { rank: self.len(), replaces: false, elements: elements.collect() },
        };
        self.0.write(pages, write)
    }

    /// Returns up to `count` elements, in the order in which they are popped.
    pub fn pop(&mut self, pages: &mut dyn Pages, end: End, count: u64) -> Result<Vec<Bytes>> {
        if end == End::Front {
            return self.0.take(pages, 0..count).map(List::items);
        }
        let mut elements = self.0.take(pages, self.len().saturating_sub(count)..self.len())?;
        elements.reverse();
        Ok(List::items(elements))
    }

    /// Returns false if `index` is past the end.
    pub fn set(&mut self, pages: &mut dyn Pages, index: u64, element: Bytes) -> Result<bool> {
        if index >= self.len() {
            return Ok(false);
        }
        self.0.write(pages, Write { rank: index, replaces: true, elements: vec![Element::named(element)] })?;
        Ok(true)
    }

    /// Inserts before `index`, or appends if that is past the end.
    pub fn insert(&mut self, pages: &mut dyn Pages, index: u64, element: Bytes) -> Result<()> {
        let rank = index.min(self.len());
        self.0.write(pages, Write { rank, replaces: false, elements: vec![Element::named(element)] })
    }

    /// Removes the elements at these indexes, which may have any order, and returns how many there were.
    pub fn remove(&mut self, pages: &mut dyn Pages, indexes: &[u64]) -> Result<u64> {
        let mut indexes = indexes.to_vec();
        indexes.sort_unstable();
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for index in indexes {
            let end = index.saturating_add(1);
            match ranges.last_mut() {
                Some(last) if index <= last.end => last.end = end,
                _ => ranges.push(index..end),
            }
        }
        self.0.remove(pages, &ranges)
    }

    /// Removes everything outside `keep`. Leaves that are dropped whole are not loaded.
    pub fn trim(&mut self, pages: &mut dyn Pages, keep: Range<u64>) -> Result<()> {
        let keep = if keep.is_empty() { 0..0 } else { keep };
        self.0.remove(pages, &[0..keep.start, keep.end..u64::MAX])?;
        Ok(())
    }
}
