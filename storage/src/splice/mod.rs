//! Splices: puts of collections that are logged as a delta against the bytes that they replace.
//!
//! ```text
//!   base     the old row's value │ its descriptor │ some of its pages
//!   target   the new value, descriptor and page edits, encoded as in a put
//! ```
//!
//! A splice knows no kind of collection. Apply expands it first, so everything after that sees an ordinary put.
//!
//! **Invariant.** A splice expands to exactly the put that it was made from, or fails as a condition does.

pub(crate) mod delta;

use crate::{
    codec::{Reader, Writer, field::Field},
    command::Condition,
    entry::Entry,
    error::StorageError,
    pages::{CollectionPut, PageRead, READ_IDS_MAX},
};
use bytes::Bytes;
use delta::Piece;
use kvorum_api::{
    Version,
    collection::{Descriptor, PageId},
    limits::TXN_BYTES_MAX,
};
use xxhash_rust::xxh3::xxh3_64;

/// A smaller base saves too little.
const BASE_BYTES_MIN: usize = 256;
/// The most bytes in a target, and in the pages of a base. Apply depends on it.
const BYTES_MAX: usize = 1 << 20;
/// The most that the splices of one part expand to. A valid transaction stays below it, with all its framing.
pub(crate) const PART_BYTES_MAX: usize = 2 * TXN_BYTES_MAX;

/// What the writer has read of the collection that it replaces.
#[derive(Clone, Debug)]
pub struct SpliceBase {
    pub value: Bytes,
    pub descriptor: Descriptor,
    pub pages: Vec<(PageId, Bytes)>,
}

/// A [`CollectionPut`] on condition of a version, as a delta against that version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectionSplice {
    /// The placement key.
    pub key: Bytes,
    pub(crate) version: Version,
    pub(crate) ttl_ms: Option<u64>,
    /// The generation of `base_pages`; 0 for a row without pages.
    pub(crate) generation: u64,
    pub(crate) base_pages: Vec<PageId>,
    pub(crate) pieces: Vec<Piece>,
    /// XXH3-64 of the target.
    pub(crate) checksum: u64,
}

impl CollectionSplice {
    /// `None` if the put has no condition on the version, is too large, or would not become much smaller.
    #[must_use]
    pub fn of(put: &CollectionPut, base: &SpliceBase) -> Option<Self> {
        let Condition::Version(version) = put.condition else { return None };
        let page_bytes: usize = base.pages.iter().map(|(_, page)| page.len()).sum();
        let base_bytes = base.value.len() + base.descriptor.encoded_bytes() + page_bytes;
        let is_too_small = base_bytes < BASE_BYTES_MIN.max(put.bytes() / 4);
        if is_too_small || base_bytes > BYTES_MAX || base.pages.len() > READ_IDS_MAX {
            return None;
        }
        let mut writer = Writer::with_capacity(put.bytes() + 4 * size_of::<u32>());
        put.value.put(&mut writer);
        put.descriptor.put(&mut writer);
        put.edits.put(&mut writer);
        let target = writer.as_slice();
        if target.len() > BYTES_MAX {
            return None;
        }
        let joined = join(&base.value, &base.descriptor, base.pages.iter().map(|(_, page)| page));
        let pieces = delta::diff(&joined, target);
        let piece_bytes: usize = pieces.iter().map(|piece| 3 * size_of::<u32>() + piece.literal.len()).sum();
        if piece_bytes + base.pages.len() * size_of::<PageId>() > target.len() / 4 * 3 {
            return None;
        }
        Some(CollectionSplice {
            key: put.key.clone(),
            version,
            ttl_ms: put.ttl_ms,
            generation: base.descriptor.paging.as_ref().map_or(0, |paging| paging.generation),
            base_pages: base.pages.iter().map(|(id, _)| *id).collect(),
            pieces,
            checksum: xxh3_64(target),
        })
    }

    /// At least the [`CollectionPut::bytes`] of its put.
    #[must_use]
    pub fn expanded_bytes(&self) -> usize {
        self.key.len() + delta::expanded_bytes(&self.pieces)
    }

    /// The put that it stands for; `None` unless `found` and its pages are its base.
    pub(crate) fn expand(
        &self,
        found: Option<&Entry>,
        read_pages: impl FnOnce(&PageRead) -> Result<Vec<Option<Bytes>>, StorageError>,
    ) -> Result<Option<CollectionPut>, StorageError> {
        let Some(entry) = found.filter(|entry| entry.version == self.version) else { return Ok(None) };
        let ids = self.base_pages.clone();
        let read = PageRead { key: self.key.clone(), generation: self.generation, ids, bytes_max: BYTES_MAX as u32 };
        let pages: Vec<Bytes> = read_pages(&read)?.into_iter().flatten().collect();
        Ok(self.expand_against(entry, &pages))
    }

    fn expand_against(&self, entry: &Entry, pages: &[Bytes]) -> Option<CollectionPut> {
        if pages.len() != self.base_pages.len() || delta::expanded_bytes(&self.pieces) > BYTES_MAX {
            return None;
        }
        let base = join(entry.value.as_deref()?, entry.collection.as_deref()?, pages.iter());
        let target = delta::expand(&base, &self.pieces).filter(|target| xxh3_64(target) == self.checksum)?;
        let mut reader = Reader::without_format("splice", target.into());
        Some(CollectionPut {
            key: self.key.clone(),
            value: Field::get(&mut reader).ok()?,
            descriptor: Field::get(&mut reader).ok()?,
            edits: reader.last_field().ok()?,
            ttl_ms: self.ttl_ms,
            condition: Condition::Version(self.version),
        })
    }
}

/// The bytes of a base.
fn join<'a>(value: &[u8], descriptor: &Descriptor, pages: impl Iterator<Item = &'a Bytes>) -> Vec<u8> {
    let descriptor = descriptor.encode();
    let mut parts = vec![value, &descriptor[..]];
    for page in pages {
        parts.push(&page[..]);
    }
    parts.concat()
}
