//! A collection of any kind: opening its row, and finishing it for a write.

use crate::{
    Descriptor, Element, Hash, Kind, List, Pages, Result, Set, Sizes, SortedSet, Stored, edit::Write, small::Small,
    store::Store,
};
use bytes::Bytes;
use std::ops::Range;

/// A decoded collection. A clone shares its nodes, costs O(1) and is independent.
#[derive(Clone, Debug)]
pub enum Collection {
    Hash(Hash),
    Set(Set),
    SortedSet(SortedSet),
    List(List),
}

impl Collection {
    /// An empty collection.
    #[must_use]
    pub fn new(kind: Kind) -> Collection {
        Collection::of(Store::new(kind))
    }

    /// Opens a row. It reads no page, and ignores the `value` of a paged collection.
    pub fn open(value: &[u8], descriptor: &Descriptor) -> Result<Collection> {
        Store::open(value, descriptor).map(Collection::of)
    }

    #[must_use]
    pub fn with_sizes(mut self, sizes: Sizes) -> Collection {
        self.store_mut().sizes = sizes;
        self
    }

    #[must_use]
    pub fn kind(&self) -> Kind {
        self.store().kind
    }

    #[must_use]
    pub fn len(&self) -> u64 {
        self.store().count()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[must_use]
    pub fn is_paged(&self) -> bool {
        self.store().is_paged()
    }

    /// The size of its JSON, or of its root and all pages. It reads no page.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.store().bytes()
    }

    /// The generation of the stored pages that it reads; `None` if it reads none.
    #[must_use]
    pub fn generation(&self) -> Option<u64> {
        self.store().generation
    }

    /// Whether it was edited since it was opened. Writing an equal value, or removing nothing, is no edit.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        self.store().changed
    }

    /// What to write in place of the row that was opened; `None` if it is empty, and the row must be deleted.
    ///
    /// Page ids and a new generation are derived from `seed`, so it must be random for each call.
    #[must_use]
    pub fn finish(&self, seed: u64) -> Option<Stored> {
        self.store().finish(seed)
    }

    /// A copy that refers to no stored page, and so can be written under any key. It loads every page, unless
    /// [`Collection::bytes`] is above `bytes_max`.
    pub fn detach(&self, pages: &mut dyn Pages, bytes_max: u64) -> Result<Collection> {
        self.store().detach(pages, bytes_max).map(Collection::of)
    }

    /// The elements at these ranks. Their pages stay in memory until the collection is dropped.
    pub fn elements(&self, pages: &mut dyn Pages, ranks: Range<u64>) -> Result<Vec<Element>> {
        self.store().range(pages, ranks)
    }

    /// All elements in the JSON of a small collection; `None` if that exceeds `bytes_max`, or a field is not UTF-8.
    pub fn json(&self, pages: &mut dyn Pages, bytes_max: usize) -> Result<Option<Bytes>> {
        if self.bytes() > bytes_max as u64 {
            return Ok(None);
        }
        let elements = self.elements(pages, 0..self.len())?;
        Ok(Small::build(self.kind(), elements, bytes_max).map(|small| small.json()))
    }

    /// Appends to a list, or adds and replaces by name, where the last duplicate wins. Returns how many are new.
    pub fn extend(&mut self, pages: &mut dyn Pages, mut elements: Vec<Element>) -> Result<u64> {
        let store = self.store_mut();
        for element in &mut elements {
            if store.kind != Kind::Hash {
                element.value = Bytes::new();
            }
            if store.kind != Kind::SortedSet {
                element.score = 0.0;
            }
        }
        if store.kind != Kind::List {
            return store.put(pages, elements);
        }
        let added = elements.len() as u64;
        store.write(pages, Write { rank: store.count(), replaces: false, elements })?;
        Ok(added)
    }

    fn of(store: Store) -> Collection {
        match store.kind {
            Kind::Hash => Collection::Hash(Hash(store)),
            Kind::Set => Collection::Set(Set(store)),
            Kind::SortedSet => Collection::SortedSet(SortedSet(store)),
            Kind::List => Collection::List(List(store)),
        }
    }

    fn store(&self) -> &Store {
        match self {
            Collection::Hash(Hash(store))
            | Collection::Set(Set(store))
            | Collection::SortedSet(SortedSet(store))
            | Collection::List(List(store)) => store,
        }
    }

    fn store_mut(&mut self) -> &mut Store {
        match self {
            Collection::Hash(Hash(store))
            | Collection::Set(Set(store))
            | Collection::SortedSet(SortedSet(store))
            | Collection::List(List(store)) => store,
        }
    }
}
