//! Turns a shard's changes into the records of a backup. What the changelog did not keep is read from the shard.

use super::{Record, is_leased};
use crate::changes::feed::{Change, ChangeKind, Changes};
use kvorum_api::{Mode, Version};
use kvorum_storage::{
    StorageError,
    changelog::ChangeSource,
    cp_shard::Row,
    pages::{PageChange, PageRead, StoredPage},
};

/// A further change is taken while the records have at most this many bytes.
const RECORDS_BYTES_MAX: usize = 4 << 20;

/// The records of consecutive changes.
#[derive(Default)]
pub(super) struct ChangeRecords {
    pub(super) records: Vec<Record>,
    /// Whether a value or a page was replaced before it could be read.
    pub(super) has_gaps: bool,
    /// The seq that follows them.
    pub(super) next_seq: u64,
    bytes: usize,
}

impl ChangeRecords {
    /// Of some or all of `changes`. May wait for the disk.
    pub(super) fn read(source: &dyn ChangeSource, mode: Mode, changes: &Changes) -> Result<Self, StorageError> {
        let mut read = ChangeRecords { next_seq: changes.end.next_seq, ..ChangeRecords::default() };
        for change in changes.iter() {
            if read.bytes > RECORDS_BYTES_MAX {
                read.next_seq = change.seq;
                break;
            }
            let key = change.key.clone();
            match change.kind {
                ChangeKind::Insert | ChangeKind::Modify => read.add_write(source, mode, change)?,
                ChangeKind::Remove | ChangeKind::RemoveAbsent => {
                    read.records.push(Record::Deleted(key, change.version));
                }
                // The stored row has its expiry, but an eviction comes before that.
                ChangeKind::Expire => {
                    if let Some(stamp) = change.evicted {
                        read.records.push(Record::Deleted(key, Version { stamp, ..change.version }));
                    }
                }
            }
        }
        Ok(read)
    }

    fn add_write(&mut self, source: &dyn ChangeSource, mode: Mode, change: &Change) -> Result<(), StorageError> {
        let mut entry = change.new.clone();
        if let Some(pages) = &change.pages
            && !self.add_pages(source, change, pages)?
        {
            // Its image would be a root without its pages, and no later record follows if it has expired.
            entry = None;
            self.has_gaps = true;
        }
        if entry.is_none() {
            entry = source.current_row(&change.key)?;
            self.has_gaps |= entry.as_ref().is_none_or(|row| !change.has_versions_of(row));
            if entry.as_ref().is_some_and(|row| !change.has_versions_of(row)) {
                return Ok(());
            }
        }
        let key = change.key.clone();
        match entry.filter(|entry| !entry.is_deleted() && !is_leased(mode, entry)) {
            Some(entry) => {
                self.bytes += entry.value_bytes();
                self.records.push(Record::Present(Row { key, entry }));
            }
            None => self.records.push(Record::Deleted(key, change.version)),
        }
        Ok(())
    }

    /// Returns whether every added page was found.
    fn add_pages(
        &mut self,
        source: &dyn ChangeSource,
        change: &Change,
        pages: &PageChange,
    ) -> Result<bool, StorageError> {
        let key = &change.key;
        let version = change.version;
        let generation = pages.generation;
        let mut is_whole = true;
        for (id, bytes) in &pages.edits.added {
            let mut page = StoredPage { key: key.clone(), generation, id: *id, bytes: bytes.clone() };
            if page.bytes.is_empty() {
                let read = PageRead { key: key.clone(), generation, ids: vec![*id], bytes_max: u32::MAX };
                page.bytes = source.read_pages(&read)?.pop().flatten().unwrap_or_default();
                is_whole &= !page.bytes.is_empty();
            }
            self.bytes += key.len() + page.bytes.len();
            self.records.push(Record::Page(page, version));
        }
        if !pages.edits.removed.is_empty() {
            let ids = pages.edits.removed.clone();
            self.bytes += key.len() + size_of_val(&ids[..]);
            self.records.push(Record::RemovedPages { key: key.clone(), version, generation, ids });
        }
        Ok(is_whole)
    }
}
