//! The pages of large collections, as commands, reads and changes name them.
//!
//! ```text
//!   data    key ──────────────────▶ entry with a descriptor: the root, and its generation
//!   locks   key · generation · id ▶ a page, which never changes
//!           key · generation ─────▶ a garbage mark: these pages have no root, and are swept
//! ```
//!
//! This crate parses no page. `docs/internals/collections.md` has the rules.
//!
//! **Invariant.** Every stored page belongs to the generation of its key's row, or to one that has a garbage mark.

use crate::{command::Condition, error::StorageError};
use bytes::Bytes;
use kvorum_api::{
    Stamp,
    collection::{Descriptor, PageEdits, PageId},
};
use std::{collections::BTreeSet, sync::Arc};

/// The most ids that one [`PageRead`] answers.
pub const READ_IDS_MAX: usize = 4_096;

/// A conditional put of a collection's row, with the edits of its pages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectionPut {
    /// The placement key.
    pub key: Bytes,
    pub value: Bytes,
    pub descriptor: Arc<Descriptor>,
    /// If the row keeps its generation, the transaction must check the row's version. Otherwise these are all pages of
    /// a generation that the key never had.
    pub edits: Arc<PageEdits>,
    /// An encoded [`kvorum_api::Expiry`]. A collection gets no default time to live.
    pub ttl_ms: Option<u64>,
    pub condition: Condition,
}

impl CollectionPut {
    /// The size of its key, value, descriptor and edits.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + self.descriptor.encoded_bytes() + self.edits.bytes()
    }
}

/// A read of some pages of one generation.
///
/// Its answer has a page, or `None`, for each of the first ids: at least one, and then as many as `bytes_max` and
/// [`READ_IDS_MAX`] allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageRead {
    /// The placement key.
    pub key: Bytes,
    pub generation: u64,
    pub ids: Vec<PageId>,
    pub bytes_max: u32,
}

impl PageRead {
    /// Builds the answer from the pages that `find` returns.
    pub(crate) fn answer(
        &self,
        find: impl Fn(PageId) -> Result<Option<Bytes>, StorageError>,
    ) -> Result<Vec<Option<Bytes>>, StorageError> {
        let mut pages = Vec::new();
        let mut bytes = 0;
        for id in self.ids.iter().take(READ_IDS_MAX) {
            let page = find(*id)?;
            bytes += page.as_ref().map_or(0, Bytes::len);
            if bytes > self.bytes_max as usize && !pages.is_empty() {
                break;
            }
            pages.push(page);
        }
        Ok(pages)
    }
}

/// What one change did to the pages of its row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageChange {
    pub generation: u64,
    /// The stored changelog keeps only ids, so the added pages of a change that was read from it are empty.
    pub edits: Arc<PageEdits>,
}

/// A page that a restore loads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredPage {
    /// The placement key of its row.
    pub key: Bytes,
    pub generation: u64,
    pub id: PageId,
    pub bytes: Bytes,
}

/// How many pages and garbage marks a shard has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PageCounts {
    /// Including those that wait for a sweep.
    pub pages: u64,
    pub marks: u64,
}

/// The value of a garbage mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GarbageMark {
    /// No moment from this stamp on has the root.
    pub(crate) stamp: Stamp,
    /// Where the sweep continues, so that it does not pass its own tombstones.
    pub(crate) next_id: PageId,
}

/// The edits that have the effect of `earlier` and then `later`.
pub(crate) fn merge_edits(earlier: &PageEdits, later: &PageEdits) -> PageEdits {
    let mut removed: BTreeSet<PageId> = later.removed.iter().copied().collect();
    let mut merged = earlier.clone();
    // A page that is added and then removed is never stored.
    merged.added.retain(|(id, _)| !removed.remove(id));
    merged.added.extend_from_slice(&later.added);
    merged.removed.extend(removed);
    merged
}
