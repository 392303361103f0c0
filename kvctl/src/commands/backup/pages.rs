//! Picks the pages of the collections that a replay restores, and checks that none is missing.
//!
//! A replay runs backwards, so it meets a collection's row before its pages, and a page's removal before the page. A
//! collection is *open* from its row until the scan that has its pages, or lacks its key.
//!
//! **Invariant.** A page is picked at most once, after its row, and only if that row's generation still had it.

use super::manifest::{DataFile, FileKind};
use crate::output::escaped;
use kvorum_api::{
    collection::{PageId, Paging},
    proto::BackupRecord,
};
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;

/// A collection cannot be restored. Reads as the end of a sentence about a file.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum CollectionError {
    #[error("is damaged: the description of the collection {0} cannot be read")]
    Descriptor(String),
    #[error("and the later files of its shard hold {found} bytes of the collection {key}, which has {expected}")]
    Pages { key: String, found: u64, expected: u64 },
}

/// Holds keys as their hashes.
#[derive(Default)]
pub struct PagePicker {
    open: BTreeMap<u128, OpenCollection>,
    /// The last collection that a scan opened. Its pages precede the scan's next row.
    scanned: Option<u128>,
    /// Pages whose addition has been passed. Only a scan that overlaps that change can name them again.
    added: Vec<(u128, PageId)>,
    /// Of the current file.
    after_ms: u64,
}

struct OpenCollection {
    /// For an error.
    key: String,
    generation: u64,
    expected_bytes: u64,
    found_bytes: u64,
    /// The pages that changes have removed or added.
    decided: BTreeSet<PageId>,
    /// Whether the current scan leaves it to older files.
    is_unchanged: bool,
}

impl OpenCollection {
    fn check(self) -> Result<(), CollectionError> {
        if self.found_bytes == self.expected_bytes {
            return Ok(());
        }
        Err(CollectionError::Pages { key: self.key, found: self.found_bytes, expected: self.expected_bytes })
    }
}

impl PagePicker {
    pub fn begin_file(&mut self, file: &DataFile) {
        // A time was resolved between the two files, and no scan overlaps the changes after that.
        if file.after_ms < self.after_ms {
            for (key, id) in self.added.drain(..) {
                if let Some(open) = self.open.get_mut(&key) {
                    open.decided.remove(&id);
                }
            }
        }
        self.after_ms = file.after_ms;
    }

    /// Starts looking for the pages of a row that is restored.
    pub fn open(
        &mut self,
        key: u128,
        row: &BackupRecord,
        paging: &Paging,
        file: &DataFile,
    ) -> Result<(), CollectionError> {
        if file.kind != FileKind::Changes
            && let Some(previous) = self.scanned.replace(key)
            && let Some(previous) = self.open.remove(&previous)
        {
            previous.check()?;
        }
        let open = OpenCollection {
            key: escaped(&row.key),
            generation: paging.generation,
            expected_bytes: paging.page_bytes,
            found_bytes: 0,
            decided: BTreeSet::new(),
            is_unchanged: false,
        };
        self.open.insert(key, open);
        Ok(())
    }

    pub fn note_unchanged(&mut self, key: u128) {
        if let Some(open) = self.open.get_mut(&key) {
            open.is_unchanged = true;
        }
    }

    pub fn note_removed(&mut self, key: u128, record: &BackupRecord) {
        if let Some(open) = self.open.get_mut(&key).filter(|open| open.generation == record.generation) {
            open.decided.extend(&record.removed);
        }
    }

    /// Whether the page is to be restored.
    pub fn pick(&mut self, key: u128, page: &BackupRecord, file: &DataFile) -> bool {
        let Some(open) = self.open.get_mut(&key).filter(|open| open.generation == page.generation) else {
            return false;
        };
        let is_decided = open.decided.contains(&page.page);
        if file.kind == FileKind::Changes {
            open.decided.insert(page.page);
            self.added.push((key, page.page));
        }
        match page.values.first() {
            Some(bytes) if !is_decided => {
                open.found_bytes += bytes.len() as u64;
                true
            }
            _ => false,
        }
    }

    /// Closes the collections that the scan did not leave to older files.
    pub fn end_scan(&mut self) -> Result<(), CollectionError> {
        self.scanned = None;
        for (key, mut open) in std::mem::take(&mut self.open) {
            if std::mem::take(&mut open.is_unchanged) {
                self.open.insert(key, open);
            } else {
                open.check()?;
            }
        }
        Ok(())
    }

    /// Closes all collections.
    pub fn finish(self) -> Result<(), CollectionError> {
        self.open.into_values().try_for_each(OpenCollection::check)
    }
}
