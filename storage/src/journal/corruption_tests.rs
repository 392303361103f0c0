//! Fuzz tests of journal recovery on corrupted files.
//!
//! The journal must either fail to open or serve only what was written. One flipped bit loses at most the last batch.

use super::{Completion, Journal, JournalOptions, LogRecord, MemDisk, MemJournal, MetaRecord};
use crate::{error::StorageError, mutate::mutate};
use bytes::Bytes;
use kvorum_api::GroupId;
use std::{panic::AssertUnwindSafe, sync::Arc};

const GROUPS: [GroupId; 2] = [GroupId(1), GroupId(2)];
const ENTRIES: u64 = 40;
/// The second group is purged up to here.
const PURGED: u64 = 30;

fn options() -> JournalOptions {
    JournalOptions { segment_bytes: 2048, bytes_max: 64 << 10, cache_bytes_max: 256, ..JournalOptions::small() }
}

fn record(group: GroupId, index: u64) -> LogRecord {
    let payload = format!("entry {index} of group {group}, {}", "x".repeat(index as usize * 3 % 50));
    LogRecord { index, term: index / 10, payload: Bytes::from(payload) }
}

/// A directory of several segments, as a killed process leaves it. Each entry is a batch.
fn directory() -> MemDisk {
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), options()).unwrap();
    for index in 1..=ENTRIES {
        for group in GROUPS {
            journal.append(group, vec![record(group, index)], Completion::None).unwrap();
        }
        if index == PURGED {
            let meta = MetaRecord::Purged { index, log_id: Bytes::from_static(b"log id") };
            journal.append_meta(GROUPS[1], meta, Completion::None).unwrap();
            journal.append_meta(GROUPS[0], MetaRecord::Vote(Bytes::from_static(b"vote")), Completion::None).unwrap();
        }
        journal.run();
    }
    let image = disk.image();
    journal.stop();
    image
}

fn segments(disk: &MemDisk) -> Vec<String> {
    disk.files().into_iter().filter(|name| name.starts_with("segment-")).collect()
}

/// Opens the journal; `None` if it reports corruption.
fn try_open(disk: &MemDisk) -> Option<Arc<MemJournal>> {
    match MemJournal::open(disk.clone(), options()) {
        Ok(journal) => Some(journal),
        Err(StorageError::Corrupt { .. } | StorageError::UnknownFormat { .. }) => None,
        Err(other) => panic!("expected a corruption error, got {other}"),
    }
}

/// Checks that every readable entry is as written, and returns their number.
fn verify_entries(journal: &MemJournal) -> usize {
    let mut count = 0;
    for group in GROUPS {
        let found = match journal.entries(group, 0..u64::MAX, usize::MAX) {
            Ok(found) => found,
            Err(StorageError::Corrupt { .. }) => continue,
            Err(other) => panic!("expected a corruption error, got {other}"),
        };
        count += found.len();
        let first = found.first().map_or(1, |first| first.index);
        for (expected, found) in (first..).zip(found) {
            assert_eq!(found, record(group, expected));
        }
    }
    count
}

/// A flipped bit is detected, is harmless, or loses only the last batch.
#[test]
fn fuzz_bit_flip_loses_at_most_the_last_batch() {
    let disk = AssertUnwindSafe(directory());
    let total = verify_entries(&try_open(&disk.image()).unwrap());
    assert_eq!(total as u64, ENTRIES + ENTRIES - PURGED);
    let files = segments(&disk);
    assert!(files.len() > 3, "{files:?}");
    bolero::check!().with_iterations(400).with_type::<(u8, u16, u8)>().for_each(|(file, offset, bit)| {
        let disk = disk.image();
        disk.damage(&files[usize::from(*file) % files.len()], |bytes| {
            let at = usize::from(*offset) % bytes.len();
            bytes[at] ^= 1 << (bit % 8);
        });
        if let Some(journal) = try_open(&disk) {
            assert!(verify_entries(&journal) + 1 >= total, "{} of {total} entries", verify_entries(&journal));
        }
    });
}

/// Corrupts files both before and after opening the journal.
#[test]
fn fuzz_corrupt_files_are_rejected_or_serve_written_data() {
    let disk = AssertUnwindSafe(directory());
    let files = segments(&disk);
    bolero::check!().with_iterations(400).with_max_len(40).for_each(|input: &[u8]| {
        let [first, second, script @ ..] = input else { return };
        let (before, after) = script.split_at(script.len() / 8 * 4);
        let disk = disk.image();
        disk.damage(&files[usize::from(*first) % files.len()], |bytes| *bytes = mutate(bytes, before));
        let Some(journal) = try_open(&disk) else { return };
        verify_entries(&journal);
        let files = segments(&disk);
        disk.damage(&files[usize::from(*second) % files.len()], |bytes| *bytes = mutate(bytes, after));
        verify_entries(&journal);
    });
}
