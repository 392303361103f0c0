//! The description of a stored hash, set, sorted set, list or stream, and how it travels with an entry.
//!
//! A collection's entry has JSON as its value: all elements if it is small, otherwise a summary. In a reply, its
//! `values` hold one encoded [`Descriptor`].
//!
//! ```text
//!   descriptor │ 0 │ 1 │ kind │ count (8) │ and if it is paged: generation (8) │ page bytes (8) │ root … │
//! ```

use crate::{frame, proto};
use bytes::{Buf as _, BufMut as _, Bytes};
use std::fmt;

/// No JSON starts with a zero, so a descriptor never equals its entry's value, as a lone sibling does.
const PREFIX: [u8; 2] = [0, 1];

/// The type of a collection. The numbers are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    Hash = 1,
    Set = 2,
    SortedSet = 3,
    List = 4,
    Stream = 5,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Kind; 5] = [Kind::Hash, Kind::Set, Kind::SortedSet, Kind::List, Kind::Stream];

    /// The name that Redis's `TYPE` gives it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Kind::Hash => "hash",
            Kind::Set => "set",
            Kind::SortedSet => "zset",
            Kind::List => "list",
            Kind::Stream => "stream",
        }
    }

    /// The kind with this [name](Kind::name).
    #[must_use]
    pub fn from_name(name: &str) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Names a page within a generation. It is random, and a page never changes: an edit writes a page with a new id.
#[doc(hidden)]
pub type PageId = u64;

/// Where the elements of a large collection are.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Paging {
    /// Random. It tells these pages from those of earlier collections under the same key.
    pub generation: u64,
    /// The size of all its pages.
    pub page_bytes: u64,
    /// The top of its tree. A stream's starts with the number of entries that were ever added, in 8 bytes.
    pub root: Bytes,
}

/// What one write does to the pages of the generation that it leaves in place.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageEdits {
    pub added: Vec<(PageId, Bytes)>,
    pub removed: Vec<PageId>,
}

impl PageEdits {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty()
    }

    /// Their size in a log entry.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let added: usize = self.added.iter().map(|(_, page)| size_of::<PageId>() + size_of::<u32>() + page.len()).sum();
        added + self.removed.len() * size_of::<PageId>()
    }
}

/// What an entry that holds a collection has besides its value.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Descriptor {
    pub kind: Kind,
    /// The number of elements. Only a stream can have none.
    pub count: u64,
    /// `None` if the value holds every element.
    pub paging: Option<Paging>,
}

impl Descriptor {
    #[must_use]
    pub fn is_stream(&self) -> bool {
        self.kind == Kind::Stream
    }

    /// Whether it is a later state of the stream `earlier`, to which no entry has been added.
    #[must_use]
    pub fn only_consumes(&self, earlier: &Descriptor) -> bool {
        let (Some(new), Some(old)) = (&self.paging, &earlier.paging) else { return false };
        self.is_stream()
            && self.count <= earlier.count
            && new.generation == old.generation
            && new.root.first_chunk::<8>() == old.root.first_chunk::<8>()
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.encoded_bytes());
        bytes.put_slice(&PREFIX);
        bytes.put_u8(self.kind as u8);
        bytes.put_u64(self.count);
        if let Some(paging) = &self.paging {
            bytes.put_u64(paging.generation);
            bytes.put_u64(paging.page_bytes);
            bytes.put_slice(&paging.root);
        }
        bytes.into()
    }

    /// The size of [`Descriptor::encode`]'s output.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        PREFIX.len() + 1 + 8 + self.paging.as_ref().map_or(0, |paging| 16 + paging.root.len())
    }

    /// `None` if the bytes are not a descriptor.
    #[must_use]
    pub fn decode(mut bytes: Bytes) -> Option<Descriptor> {
        if !bytes.starts_with(&PREFIX) {
            return None;
        }
        bytes.advance(PREFIX.len());
        let number = bytes.try_get_u8().ok()?;
        let kind = Kind::ALL.into_iter().find(|kind| *kind as u8 == number)?;
        let count = bytes.try_get_u64().ok()?;
        if bytes.is_empty() {
            return Some(Descriptor { kind, count, paging: None });
        }
        let generation = bytes.try_get_u64().ok()?;
        let page_bytes = bytes.try_get_u64().ok()?;
        Some(Descriptor { kind, count, paging: Some(Paging { generation, page_bytes, root: bytes }) })
    }

    /// The descriptor of a reply's entry with this `value` and these `values`; `None` if it is no collection.
    #[must_use]
    #[inline]
    pub fn of(value: &[u8], values: &[Bytes]) -> Option<Descriptor> {
        // Sets and several siblings have an empty value, and a lone sibling is its own value.
        match values {
            [only] if !value.is_empty() && only != value => Descriptor::decode(only.clone()),
            _ => None,
        }
    }
}

#[doc(hidden)]
impl frame::Entry {
    /// `None` if it is no collection.
    #[must_use]
    #[inline]
    pub fn descriptor(&self) -> Option<Descriptor> {
        Descriptor::of(&self.value, &self.values)
    }
}

#[doc(hidden)]
impl proto::Entry {
    /// `None` if it is no collection.
    #[must_use]
    pub fn descriptor(&self) -> Option<Descriptor> {
        Descriptor::of(&self.value, &self.values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paged() -> Descriptor {
        let paging = Paging { generation: 2, page_bytes: 3, root: Bytes::from_static(b"root") };
        Descriptor { kind: Kind::List, count: 1, paging: Some(paging) }
    }

    #[test]
    fn descriptors_have_golden_bytes() {
        let small = Descriptor { kind: Kind::Hash, count: 7, paging: None };
        let small_bytes = b"\0\x01\x01\0\0\0\0\0\0\0\x07";
        let paged_bytes = b"\0\x01\x04\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03root";
        for (descriptor, bytes) in [(small, &small_bytes[..]), (paged(), &paged_bytes[..])] {
            assert_eq!(descriptor.encode(), bytes);
            assert_eq!(descriptor.encoded_bytes(), bytes.len());
            assert_eq!(Descriptor::decode(Bytes::from_static(bytes)), Some(descriptor));
        }
    }

    #[test]
    fn sibling_or_set_element_with_the_bytes_of_a_descriptor_is_no_collection() {
        let values = [paged().encode()];
        assert_eq!(Descriptor::of(b"[]", &values), Some(paged()));
        assert_eq!(Descriptor::of(&values[0], &values), None);
        assert_eq!(Descriptor::of(b"", &values), None);
    }

    #[test]
    fn fuzz_descriptor() {
        bolero::check!().for_each(|bytes: &[u8]| {
            let bytes = Bytes::from([&PREFIX, bytes].concat());
            if let Some(descriptor) = Descriptor::decode(bytes.clone()) {
                assert_eq!(descriptor.encode(), bytes);
            }
        });
    }
}
