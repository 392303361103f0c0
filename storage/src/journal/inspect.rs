//! Offline inspection of a journal, for checkers that verify what recovery kept.
//!
//! It reads a private copy of the disk and accepts the same batches as recovery would.

use super::{
    BatchNumber,
    format::segment::{Role, Segment},
    fs::{FileSystem as _, sim::MemDisk},
    recovery::scan::{ScanItem, SegmentScanner},
};
use crate::error::StorageError;
use kvorum_api::GroupId;
use std::collections::BTreeMap;

/// Maps each complete, non-empty batch on the disk to the groups of its records, in order. Recovery preserves batch
/// numbers and a prefix of a torn batch, so comparing the result before and after shows what recovery truncated.
///
/// # Errors
/// The disk cannot be read, or holds a format this build does not know.
///
/// # Panics
/// If a journal has the disk open.
pub fn contents(disk: &MemDisk) -> Result<BTreeMap<BatchNumber, Vec<GroupId>>, StorageError> {
    let fs = disk.try_lock().expect("the disk copy is not open elsewhere");
    let io = |operation, why: std::io::Error| StorageError::io(operation, fs.path("."), &why);
    let mut batches: BTreeMap<BatchNumber, Vec<GroupId>> = BTreeMap::new();
    for name in fs.names().map_err(|why| io("list", why))? {
        let Some((Role::Segment, epoch)) = Role::parse(&name) else { continue };
        let file = fs.open(&name).map_err(|why| io("open", why))?;
        let segment = Segment { epoch, length: file.length().map_err(|why| io("open", why))?, file };
        let mut found: Vec<(BatchNumber, GroupId)> = Vec::new();
        let mut visit = |visit| {
            if let ScanItem::Record { record, location: place } = visit {
                found.push((place.batch, record.group));
            }
            Ok(())
        };
        let scanned = SegmentScanner::new(&segment, &fs.path(&name)).run(None, &mut visit)?;
        for (batch, group) in found.into_iter().filter(|(batch, _)| *batch <= scanned.complete) {
            batches.entry(batch).or_default().push(group);
        }
    }
    Ok(batches)
}

#[cfg(test)]
mod tests {
    use super::super::{Completion, Journal as _, JournalOptions, MemJournal, MetaRecord};
    use super::*;

    #[test]
    fn recovery_preserves_batch_numbers() {
        let disk = MemDisk::new();
        let journal = MemJournal::open(disk.clone(), JournalOptions::small()).unwrap();
        for group in [3, 4, 3] {
            let (done, receiver) = std::sync::mpsc::channel();
            let done = Completion::Signal(Box::new(move |result| done.send(result).unwrap()));
            journal.append_meta(GroupId(group), MetaRecord::Vote("v".into()), done).unwrap();
            assert_eq!(receiver.recv().unwrap(), Ok(()));
        }
        let before = contents(&disk.image()).unwrap();
        let groups: Vec<u64> = before.values().flatten().map(|group| group.0).collect();
        assert_eq!(groups, [3, 4, 3]);
        disk.kill();
        MemJournal::open(disk.clone(), JournalOptions::small()).unwrap();
        assert_eq!(contents(&disk.image()).unwrap(), before);
    }
}
