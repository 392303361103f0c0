//! Bit flips and truncation: corruption is reported with file and offset or is harmless, and never yields an entry that
//! was not written.

use crate::model::{Model, Op, snapshot, tiny};
use kvorum_storage::StorageError;
use kvorum_storage::journal::{Journal, JournalOptions, MemDisk, MemJournal};

/// A cleanly stopped journal whose segments were recycled, and its model.
fn recycled_journal(rounds: u64) -> (MemDisk, Model) {
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), tiny()).unwrap();
    let mut model = Model::new();
    let mut submit = |op| model.submit(&*journal, &op).unwrap();
    submit(Op::Vote { group: 2 });
    for _ in 0..rounds {
        submit(Op::Append { group: 1, count: 3, bytes: 90 });
        submit(Op::Append { group: 2, count: 1, bytes: 20 });
        submit(Op::TruncateAfter { group: 2, back: 1 });
        submit(Op::Purge { group: 1, ahead: 3 });
    }
    for group in 1..3 {
        submit(Op::Append { group, count: 2, bytes: 30 });
    }
    journal.stop();
    (disk, model)
}

fn segments(disk: &MemDisk) -> Vec<String> {
    disk.files().into_iter().filter(|name| name.starts_with("segment")).collect()
}

/// A sync marker follows the last batch, so a later header proves that every byte was synced.
#[test]
fn every_bit_flip_is_reported_with_file_and_offset_or_harmless() {
    let (disk, model) = recycled_journal(6);
    let mut refusals = 0;
    for segment in segments(&disk) {
        for bit in 0..disk.read(&segment).unwrap().len() * 8 {
            let damaged = disk.image();
            damaged.damage(&segment, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
            match MemJournal::open(damaged, tiny()) {
                Ok(journal) => {
                    assert_eq!(model.matching(&snapshot(&*journal)), Some(model.last()), "bit {bit} of {segment}");
                }
                Err(StorageError::Corrupt { file, offset, why }) => {
                    refusals += 1;
                    assert!(file.ends_with(&segment), "bit {bit} of {segment}, not {file}");
                    let distance =
                        (bit as u64 / 8).checked_sub(offset).expect("the reported offset is at or before the flip");
                    assert!(distance < 160, "byte {} of {segment}, not {offset}", bit / 8);
                    assert!(why.contains("kvctl node forget"), "{why}");
                }
                Err(other) => panic!("bit {bit} of {segment}: {other}"),
            }
        }
    }
    assert!(refusals > 4_000, "{refusals}: hardly anything was tried");
}

/// A journal without a limit and with live entries in every segment, so that nothing was copied or recycled.
fn unrecycled_journal() -> (MemDisk, Model) {
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), JournalOptions { bytes_max: u64::MAX, ..tiny() }).unwrap();
    let mut model = Model::new();
    for _ in 0..11 {
        for group in 1..3 {
            model.submit(&*journal, &Op::Vote { group }).unwrap();
            model.submit(&*journal, &Op::Append { group, count: 2, bytes: 40 }).unwrap();
        }
        model.submit(&*journal, &Op::Append { group: 3, count: 2, bytes: 4 }).unwrap();
        // Makes every state of the model distinct.
        model.submit(&*journal, &Op::Vote { group: 3 }).unwrap();
        model.submit(&*journal, &Op::TruncateAfter { group: 3, back: 1 }).unwrap();
    }
    journal.stop();
    (disk, model)
}

/// Truncating the last segment keeps exactly the records before the cut; truncating an older one is an error.
#[test]
fn truncation_at_every_byte_keeps_the_records_before_it() {
    let (disk, model) = unrecycled_journal();
    model.clear_reports();
    let segments = segments(&disk);
    let (last, older) = segments.split_last().unwrap();
    let mut reached = Vec::new();
    for length in 0..=disk.read(last).unwrap().len() {
        let damaged = disk.image();
        damaged.damage(last, |bytes| bytes.truncate(length));
        let journal = MemJournal::open(damaged, tiny()).unwrap_or_else(|error| panic!("cut at {length}: {error}"));
        let now = model.matching(&snapshot(&*journal)).unwrap_or_else(|| panic!("a wrong entry, cut at {length}"));
        reached.push(now);
    }
    assert!(reached.is_sorted(), "more bytes, fewer records");
    reached.dedup();
    assert!(reached.windows(2).all(|pair| pair[1] == pair[0] + 1), "a cut loses only the record it hits: {reached:?}");
    assert_eq!(reached.last(), Some(&model.last()));
    assert!(older.len() > 1 && reached.len() > 10, "{} older segments, {} records", older.len(), reached.len());
    for segment in older {
        for length in (0..1800).step_by(24) {
            let damaged = disk.image();
            damaged.damage(segment, |bytes| bytes.truncate(length));
            let refused = MemJournal::open(damaged, tiny()).err().expect("older segments are proven by younger ones");
            assert!(matches!(&refused, StorageError::Corrupt { file, .. } if file.ends_with(segment)), "{refused}");
        }
    }
}

/// Truncation can lose meta records that were copied forward, but all that remains must have been written.
#[test]
fn truncated_recycled_journal_returns_only_written_entries() {
    let (disk, model) = recycled_journal(12);
    for segment in segments(&disk) {
        for length in (0..2048).step_by(8) {
            let damaged = disk.image();
            damaged.damage(&segment, |bytes| bytes.truncate(length));
            match MemJournal::open(damaged, tiny()) {
                Ok(journal) => {
                    for (group, (_, entries)) in snapshot(&*journal) {
                        assert!(entries.iter().all(|entry| model.was_written(group, entry)), "cut at {length}");
                    }
                }
                Err(error) => assert!(matches!(error, StorageError::Corrupt { .. }), "cut at {length}: {error}"),
            }
        }
    }
}

/// Bytes from a segment's earlier epoch never validate, wherever the current data ends.
#[test]
fn recycled_segments_never_show_old_records() {
    let (disk, model) = recycled_journal(20);
    let spares = disk.files().into_iter().filter(|name| name.starts_with("spare"));
    let mut old = spares.map(|name| disk.read(&name).unwrap());
    let old = old.find(|bytes| bytes.windows(4).any(|bytes| bytes == b"KVJB")).expect("a spare that was a segment");
    let segments = segments(&disk);
    let last = segments.last().unwrap();
    let end = disk.read(last).unwrap().windows(4).rposition(|bytes| bytes == b"KVJB").unwrap() + 48;
    let damaged = disk.image();
    damaged.damage(last, |bytes| bytes[end..].copy_from_slice(&old[end..]));
    let journal = MemJournal::open(damaged, tiny()).unwrap();
    assert_eq!(model.matching(&snapshot(&*journal)), Some(model.last()));
}

/// Without the sync marker this corruption would look like a torn tail.
#[test]
fn corruption_in_the_last_synced_batch_is_detected() {
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), tiny()).unwrap();
    let mut model = Model::new();
    model.submit(&*journal, &Op::Append { group: 1, count: 1, bytes: 10 }).unwrap();
    disk.kill();
    let segment = segments(&disk).pop().unwrap();
    let damaged = disk.image();
    damaged.damage(&segment, |bytes| {
        let position = bytes.windows(3).position(|window| window == b"<1>").unwrap();
        bytes[position] ^= 0x20;
    });
    let refused = MemJournal::open(damaged, tiny()).err().expect("the batch was reported done");
    assert!(matches!(refused, StorageError::Corrupt { .. }), "{refused}");
    assert!(model.matching(&snapshot(&*MemJournal::open(disk, tiny()).unwrap())).is_some());
}

/// The last block holds the last batches and their sync marker.
#[test]
fn loss_of_any_block_is_reported_or_harmless() {
    const BLOCK_BYTES: usize = 4_096;
    let options = || JournalOptions { segment_bytes: 4 * BLOCK_BYTES as u64, ..JournalOptions::small() };
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), options()).unwrap();
    let mut model = Model::new();
    for _ in 0..20 {
        model.submit(&*journal, &Op::Append { group: 1, count: 1, bytes: 150 }).unwrap();
    }
    disk.kill();
    let segment = segments(&disk).pop().unwrap();
    let mut refused = Vec::new();
    for block in 0..4 {
        let damaged = disk.image();
        damaged.damage(&segment, |bytes| bytes[block * BLOCK_BYTES..][..BLOCK_BYTES].fill(0));
        match MemJournal::open(damaged, options()) {
            Ok(journal) => assert_eq!(model.matching(&snapshot(&*journal)), Some(model.last()), "block {block}"),
            Err(StorageError::Corrupt { .. }) => refused.push(block),
            Err(other) => panic!("block {block}: {other}"),
        }
    }
    assert_eq!(refused, [0, 1]);
}
