//! Tests of the journal on real files: threads, locks and recovery after a kill.

#![expect(clippy::unwrap_used, reason = "the helpers of a test are a test")]

use bytes::Bytes;
use kvorum_api::GroupId;
use kvorum_storage::StorageError;
use kvorum_storage::journal::{Completion, FileJournal, Journal, JournalOptions, LogRecord, MetaRecord};
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::Instant;

fn options() -> JournalOptions {
    JournalOptions { segment_bytes: 64 << 10, bytes_max: 1 << 20, cache_bytes_max: 1024, ..JournalOptions::small() }
}

fn record(index: u64, bytes: usize) -> LogRecord {
    LogRecord { index, term: 1, payload: Bytes::from(vec![index as u8; bytes]) }
}

fn signal() -> (Completion, mpsc::Receiver<Result<(), StorageError>>) {
    let (sender, receiver) = mpsc::channel();
    (Completion::Signal(Box::new(move |result| sender.send(result).unwrap_or_default())), receiver)
}

/// The directory as another process would find it if this one were killed now.
fn killed(dir: &Path) -> TempDir {
    loop {
        let copy = TempDir::new().unwrap();
        let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
        let mut copied = entries.map(|entry| std::fs::copy(entry.path(), copy.path().join(entry.file_name())));
        match copied.find_map(Result::err) {
            None => return copy,
            // A segment was renamed during the copy, so the copy is inconsistent: retry.
            Some(why) => assert_eq!(why.kind(), std::io::ErrorKind::NotFound, "{why}"),
        }
    }
}

#[test]
fn records_acked_to_many_threads_survive_a_kill() {
    let dir = TempDir::new().unwrap();
    let journal = FileJournal::open(dir.path(), options()).unwrap();
    let append = |group| {
        for index in 1..=60 {
            let (done, receiver) = signal();
            journal.append(GroupId(group), vec![record(index, 700)], done).unwrap();
            if index % 20 == 0 {
                receiver.recv().unwrap().unwrap();
            }
        }
    };
    thread::scope(|scope| {
        for group in 1..=4 {
            scope.spawn(move || append(group));
        }
    });
    let copy = killed(dir.path());
    let found = FileJournal::open(copy.path(), options()).unwrap();
    for group in 1..=4 {
        let expected: Vec<_> = (1..=60).map(|index| record(index, 700)).collect();
        assert_eq!(found.entries(GroupId(group), 0..100, usize::MAX).unwrap(), expected);
    }
    assert!(journal.status().syncs < 240, "records that arrive during a sync share the next one");
}

/// An idle journal soon writes a sync marker for its last batch, without another batch or a stop.
#[test]
fn corruption_in_the_last_batch_is_detected_after_a_short_idle() {
    let dir = TempDir::new().unwrap();
    let journal = FileJournal::open(dir.path(), options()).unwrap();
    let (done, receiver) = signal();
    journal.append(GroupId(1), vec![record(7, 200)], done).unwrap();
    receiver.recv().unwrap().unwrap();
    let began = Instant::now();
    loop {
        let copy = killed(dir.path());
        for entry in std::fs::read_dir(copy.path()).unwrap().map(Result::unwrap) {
            let mut bytes = std::fs::read(entry.path()).unwrap();
            if let Some(at) = bytes.windows(200).position(|window| window == [7; 200]) {
                bytes[at + 100] ^= 1;
                std::fs::write(entry.path(), bytes).unwrap();
            }
        }
        match FileJournal::open(copy.path(), options()) {
            Err(StorageError::Corrupt { .. }) => return,
            Err(other) => panic!("{other}"),
            Ok(_) => assert!(began.elapsed() < Duration::from_secs(10), "the corruption still looks like a torn tail"),
        }
    }
}

/// Large payloads take the zero-copy write path.
#[test]
fn large_records_are_read_back() {
    let dir = TempDir::new().unwrap();
    let journal = FileJournal::open(dir.path(), options()).unwrap();
    let expected: Vec<_> = (1..=12).map(|index| record(index, 40 << 10)).collect();
    let (done, receiver) = signal();
    journal.append(GroupId(1), expected.clone(), done).unwrap();
    receiver.recv().unwrap().unwrap();
    assert_eq!(journal.entries(GroupId(1), 0..100, usize::MAX).unwrap(), expected);
    drop(journal);
    let journal = FileJournal::open(dir.path(), options()).unwrap();
    assert_eq!(journal.entries(GroupId(1), 0..100, usize::MAX).unwrap(), expected);
}

/// Segments found on disk keep their size; new ones have the new size.
#[test]
fn changing_the_segment_size_keeps_existing_segments() {
    let dir = TempDir::new().unwrap();
    let journal = FileJournal::open(dir.path(), options()).unwrap();
    journal.append(GroupId(1), (1..=200).map(|index| record(index, 600)).collect(), Completion::None).unwrap();
    drop(journal);
    let smaller = JournalOptions { segment_bytes: 16 << 10, ..options() };
    let journal = FileJournal::open(dir.path(), smaller.clone()).unwrap();
    journal.append(GroupId(1), (201..=300).map(|index| record(index, 600)).collect(), Completion::None).unwrap();
    let (done, receiver) = signal();
    journal.append_meta(GroupId(1), MetaRecord::Purged { index: 250, log_id: Bytes::new() }, done).unwrap();
    receiver.recv().unwrap().unwrap();
    drop(journal);
    let journal = FileJournal::open(dir.path(), smaller).unwrap();
    let expected: Vec<_> = (251..=300).map(|index| record(index, 600)).collect();
    assert_eq!(journal.entries(GroupId(1), 0..999, usize::MAX).unwrap(), expected);
}

/// Unrelated files are left alone, and an invalid size is refused before anything is written.
#[test]
fn foreign_files_are_kept_and_invalid_options_rejected() {
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.path().join("notes.txt"), "mine").unwrap();
    std::fs::write(dir.path().join("segment-xyz"), "mine").unwrap();
    drop(FileJournal::open(dir.path(), options()).unwrap());
    assert_eq!(std::fs::read(dir.path().join("segment-xyz")).unwrap(), b"mine");
    let refused = FileJournal::open(dir.path(), JournalOptions { segment_bytes: 1000, ..options() }).err().unwrap();
    assert!(refused.to_string().contains("segment_bytes 1000"), "{refused}");
    let refused = FileJournal::open(&dir.path().join("notes.txt"), options()).err().unwrap();
    assert!(matches!(refused, StorageError::Io { .. }), "{refused}");
}
