//! Hashes, sets, sorted sets, lists and streams, and how they are stored in a row and its pages. Pure.
//!
//! A small collection is JSON in its row. A large one is a counted B+ tree of immutable pages, whose root is in the
//! row. The caller [opens](Collection::open) a row, edits it, and [finishes](Collection::finish) it for a write.
//!
//! Every operation is atomic. If it needs pages that its [`Pages`] lacks, it asks for all that it can already name,
//! changes nothing and returns [`Error::Missing`]. The caller fetches them and repeats the operation.

mod collection;
mod edit;
mod kinds;
mod load;
mod page;
mod small;
mod store;
mod stream;
#[cfg(test)]
mod tests;
mod tree;

pub use collection::Collection;
pub use kinds::{End, Hash, List, Set, SortedSet};
pub use kvorum_api::collection::{Descriptor, Kind, PageEdits, PageId, Paging};
pub use stream::{
    Consumer, Group, GroupInfo, PendingEntry, Stream, StreamEntry, StreamHeader, StreamId, StreamRecord, Trim,
};

use bytes::Bytes;

/// The stored pages of one generation of one collection.
pub trait Pages {
    /// `None` if the page is not fetched yet; the source then notes the id. An id may be asked for repeatedly.
    fn page(&mut self, id: PageId) -> Option<Bytes>;
}

impl<F: FnMut(PageId) -> Option<Bytes>> Pages for F {
    fn page(&mut self, id: PageId) -> Option<Bytes> {
        self(id)
    }
}

/// The source for a collection that has no stored pages: a small, new or detached one.
#[derive(Clone, Copy, Debug)]
pub struct NoPages;

impl Pages for NoPages {
    fn page(&mut self, _: PageId) -> Option<Bytes> {
        None
    }
}

/// Why an operation failed. After `Corrupt` the collection must be discarded; after the others it is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("a page of the collection is not fetched yet; fetch it and repeat the operation")]
    Missing,
    #[error("the stored collection is corrupt ({0}); delete the key or restore it from a backup")]
    Corrupt(&'static str),
    #[error("a score is not a number")]
    NotANumber,
    #[error("the collection has {bytes} bytes, and one command may copy {bytes_max}; copy its elements in parts")]
    TooLarge { bytes: u64, bytes_max: u64 },
    /// A limit or a rule of streams.
    #[error("{0}")]
    Refused(&'static str),
}

pub type Result<T> = std::result::Result<T, Error>;

/// The sizes that writes aim at. They are not part of the format: any sizes can read what others wrote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The most JSON in a small collection.
    pub small_bytes_max: usize,
    /// A larger page is split, if it can be. A row's roots together stay within it too.
    pub page_bytes: usize,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes { small_bytes_max: 16 << 10, page_bytes: 4 << 10 }
    }
}

/// What to write for a collection: its row, and the edits to the pages of the row's generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    pub value: Bytes,
    pub descriptor: Descriptor,
    pub edits: PageEdits,
}

/// An element of any kind of collection. A stream's is an encoded [`StreamRecord`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Element {
    /// The field, member or list element.
    pub name: Bytes,
    /// Empty except in a hash or a stream.
    pub value: Bytes,
    /// Zero except in a sorted set.
    pub score: f64,
}

/// What an operation has done to an element with a unique name.
#[derive(Clone, Debug, PartialEq)]
pub enum ElementChange {
    Put(Element),
    Removed(Bytes),
}

impl Element {
    fn named(name: Bytes) -> Element {
        Element { name, ..Element::default() }
    }
}
