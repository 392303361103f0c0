//! A collection of any kind: opening its row, and finishing it for a write.

use crate::{
    Descriptor, Element, ElementChange, Error, Hash, Kind, List, NoPages, PageEdits, Pages, Result, Set, Sizes,
    SortedSet, Stored, Stream, edit::Write, page::Key, small::Small, store::Store,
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
    Stream(Stream),
}

/// Evaluates one expression for the kinds that have a `Store`, and another for a stream.
macro_rules! either {
    ($collection:expr, $store:pat => $of_store:expr, $stream:pat => $of_stream:expr) => {
        match $collection {
            Collection::Hash(Hash($store))
            | Collection::Set(Set($store))
            | Collection::SortedSet(SortedSet($store))
            | Collection::List(List($store)) => $of_store,
            Collection::Stream($stream) => $of_stream,
        }
    };
}

impl Stored {
    /// A row that has all of these elements and no pages, whatever their size. That is JSON, unless a field is not
    /// UTF-8 or the JSON is longer than any value. The elements must have distinct names, and there must be one.
    ///
    /// # Panics
    /// If a score is not a number, or it is a stream.
    #[must_use]
    pub fn whole(kind: Kind, mut elements: Vec<Element>) -> Stored {
        if kind == Kind::SortedSet {
            elements.sort_by(|a, b| Key::by_score(a.score, &a.name).cmp(&Key::by_score(b.score, &b.name)));
        }
        if kind != Kind::Hash || elements.iter().all(|element| str::from_utf8(&element.name).is_ok()) {
            let value = Small::build(kind, elements.clone(), usize::MAX).expect("JSON can hold these elements").json();
            if value.len() <= kvorum_api::limits::VALUE_BYTES_CEILING {
                let descriptor = Descriptor { kind, count: elements.len() as u64, paging: None };
                return Stored { value, descriptor, edits: PageEdits::default() };
            }
        }
        let mut root = Collection::new(kind).with_sizes(Sizes { small_bytes_max: 0, page_bytes: 1 << 40 });
        root.extend(&mut NoPages, elements).expect("a new collection needs no page");
        root.finish(0).expect("it has an element")
    }
}

impl Collection {
    /// An empty collection.
    #[must_use]
    pub fn new(kind: Kind) -> Collection {
        if kind == Kind::Stream { Stream::new().into() } else { Collection::of(Store::new(kind)) }
    }

    /// Opens a row. It reads no page, and ignores the `value` of a paged collection.
    pub fn open(value: &[u8], descriptor: &Descriptor) -> Result<Collection> {
        if descriptor.kind == Kind::Stream {
            return Stream::open(descriptor).map(Collection::Stream);
        }
        Store::open(value, descriptor).map(Collection::of)
    }

    #[must_use]
    pub fn with_sizes(mut self, sizes: Sizes) -> Collection {
        either!(&mut self, store => store.sizes = sizes, stream => stream.set_sizes(sizes));
        self
    }

    #[must_use]
    pub fn kind(&self) -> Kind {
        either!(self, store => store.kind, _ => Kind::Stream)
    }

    #[must_use]
    pub fn len(&self) -> u64 {
        either!(self, store => store.count(), stream => stream.len())
    }

    /// The number of its [elements](Collection::elements): its length, or all records of a stream.
    #[must_use]
    pub fn element_count(&self) -> u64 {
        either!(self, store => store.count(), stream => stream.record_count())
    }

    /// Whether it needs no row. A stream that has lost its entries still needs one.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.element_count() == 0
    }

    #[must_use]
    pub fn is_paged(&self) -> bool {
        either!(self, store => store.is_paged(), _ => true)
    }

    /// The size of its JSON, or of its root and all pages. It reads no page.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        either!(self, store => store.bytes(), stream => stream.bytes())
    }

    /// The generation of the stored pages that it reads; `None` if it reads none.
    #[must_use]
    pub fn generation(&self) -> Option<u64> {
        either!(self, store => store.generation, stream => stream.generation)
    }

    /// Whether it was edited since it was opened. Writing an equal value, or removing nothing, is no edit.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        either!(self, store => store.changed, stream => stream.is_changed())
    }

    /// Has a hash, a set or a sorted set note what is put and removed, until [`Collection::take_changes`].
    pub fn note_changes(&mut self) {
        either!(self, store => store.changes = Some(Vec::new()), _ => ());
    }

    /// What was noted, in order. A put of an equal element is among it.
    pub fn take_changes(&mut self) -> Vec<ElementChange> {
        either!(self, store => store.changes.take().unwrap_or_default(), _ => Vec::new())
    }

    /// What to write in place of the row that was opened; `None` if it is empty, and the row must be deleted.
    ///
    /// Page ids and a new generation are derived from `seed`, so it must be random for each call.
    #[must_use]
    pub fn finish(&self, seed: u64) -> Option<Stored> {
        either!(self, store => store.finish(seed), stream => stream.finish(seed))
    }

    /// A copy that refers to no stored page, and so can be written under any key. It loads every page, unless
    /// [`Collection::bytes`] is above `bytes_max`.
    pub fn detach(&self, pages: &mut dyn Pages, bytes_max: u64) -> Result<Collection> {
        let bytes = self.bytes();
        if bytes > bytes_max {
            return Err(Error::TooLarge { bytes, bytes_max });
        }
        either!(self, store => store.detach(pages).map(Collection::of), stream => Ok(stream.detach(pages)?.into()))
    }

    /// The elements at these ranks. Their pages stay in memory until the collection is dropped.
    pub fn elements(&self, pages: &mut dyn Pages, ranks: Range<u64>) -> Result<Vec<Element>> {
        either!(self, store => store.range(pages, ranks), stream => stream.records(pages, ranks))
    }

    /// All elements in the JSON of a small collection; `None` if that exceeds `bytes_max`, or a field is not UTF-8.
    /// A stream has no such JSON.
    pub fn json(&self, pages: &mut dyn Pages, bytes_max: usize) -> Result<Option<Bytes>> {
        if self.kind() == Kind::Stream || self.bytes() > bytes_max as u64 {
            return Ok(None);
        }
        let elements = self.elements(pages, 0..self.len())?;
        Ok(Small::build(self.kind(), elements, bytes_max).map(|small| small.json()))
    }

    /// Appends to a list, or adds and replaces by name, where the last duplicate wins. Returns how many are new.
    pub fn extend(&mut self, pages: &mut dyn Pages, mut elements: Vec<Element>) -> Result<u64> {
        let store = either!(self, store => store, stream => return stream.extend(pages, &elements));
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
            Kind::Stream => unreachable!("a stream has no store"),
        }
    }
}
