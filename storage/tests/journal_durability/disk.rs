//! Journal tests with disks that stall, fail and fill up.

use bytes::Bytes;
use kvorum_api::GroupId;
use kvorum_storage::StorageError;
use kvorum_storage::journal::{Completion, Journal, JournalOptions, LogRecord, MemDisk, MemJournal, MetaRecord, Step};
use parking_lot::Mutex;
use std::sync::Arc;

const GROUP: GroupId = GroupId(1);

fn tiny() -> JournalOptions {
    JournalOptions { segment_bytes: 4096, bytes_max: 16 << 10, ..JournalOptions::small() }
}

fn record(index: u64) -> LogRecord {
    LogRecord { index, term: 1, payload: Bytes::from(vec![index as u8; 200]) }
}

type Completions = Arc<Mutex<Vec<(&'static str, Result<(), StorageError>)>>>;

fn watermark(completed: &Completions, name: &'static str) -> Completion {
    let completed = completed.clone();
    Completion::Watermark(Box::new(move |result| completed.lock().push((name, result))))
}

fn signal(completed: &Completions, name: &'static str) -> Completion {
    let completed = completed.clone();
    Completion::Signal(Box::new(move |result| completed.lock().push((name, result))))
}

fn names(completed: &Completions) -> Vec<&'static str> {
    completed.lock().iter().map(|(name, _)| *name).collect()
}

/// Of a group's watermark completions only the newest runs; signals always run, oldest first.
#[test]
fn only_the_newest_watermark_of_each_group_completes() {
    let journal = MemJournal::open_stepped(MemDisk::new(), tiny()).unwrap();
    let completed = Completions::default();
    journal.append(GROUP, vec![record(1)], watermark(&completed, "old")).unwrap();
    journal.append_meta(GROUP, MetaRecord::Vote(Bytes::new()), signal(&completed, "vote")).unwrap();
    journal.append(GroupId(2), vec![record(1)], watermark(&completed, "other")).unwrap();
    journal.append(GROUP, vec![record(2)], watermark(&completed, "new")).unwrap();
    assert_eq!(journal.step(), Step::Written);
    assert_eq!(names(&completed), [] as [&str; 0], "written is not durable");
    assert_eq!(journal.step(), Step::Synced);
    assert_eq!(names(&completed), ["vote", "other", "new"]);
}

/// After a failed sync every pending completion fails, reads still work, and no record is accepted.
#[test]
fn failed_sync_poisons_and_fails_all_completions() {
    let disk = MemDisk::new();
    let journal = MemJournal::open_stepped(disk.clone(), tiny()).unwrap();
    let completed = Completions::default();
    journal.append(GROUP, vec![record(1)], watermark(&completed, "in the batch")).unwrap();
    journal.append(GROUP, vec![record(2)], watermark(&completed, "in the batch, newer")).unwrap();
    assert_eq!(journal.step(), Step::Written);
    journal.append(GROUP, vec![record(3)], signal(&completed, "queued")).unwrap();
    let waiter = completed.clone();
    journal.when_durable(GROUP, 3, Box::new(move |result| waiter.lock().push(("waiting", result.map(|_| ())))));
    disk.fail_next_sync();
    assert_eq!(journal.step(), Step::Idle);
    assert_eq!(names(&completed), ["in the batch", "in the batch, newer", "queued", "waiting"]);
    assert!(completed.lock().iter().all(|(_, result)| matches!(result, Err(StorageError::Poisoned(_)))));
    assert_eq!(journal.step(), Step::Idle);
    let refused = journal.append(GROUP, vec![record(4)], Completion::None);
    assert!(matches!(refused, Err(StorageError::Poisoned(_))));
    assert!(matches!(
        journal.append_meta(GROUP, MetaRecord::InstallDone, Completion::None),
        Err(StorageError::Poisoned(_))
    ));
    assert_eq!(journal.entries(GROUP, 0..9, usize::MAX).unwrap(), [record(1), record(2), record(3)]);
    let status = journal.status();
    assert!(status.poisoned.unwrap().contains("sync"), "it says why");
    assert_eq!(status.sync_pending_us, 0);
}

#[test]
fn a_failed_write_poisons_too() {
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), tiny()).unwrap();
    let completed = Completions::default();
    disk.fail_next_write();
    journal.append(GROUP, vec![record(1)], signal(&completed, "first")).unwrap();
    assert!(matches!(completed.lock()[0].1, Err(StorageError::Poisoned(_))));
    let completed_later = Completions::default();
    let waiter = completed_later.clone();
    journal.when_durable(GROUP, 1, Box::new(move |result| waiter.lock().push(("late", result.map(|_| ())))));
    assert!(matches!(completed_later.lock()[0].1, Err(StorageError::Poisoned(_))));
}

/// A stalled sync shows in the status and completes nothing; a power loss drops its records.
#[test]
fn stalled_sync_is_visible_and_completes_nothing() {
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), tiny()).unwrap();
    let completed = Completions::default();
    journal.append(GROUP, vec![record(1)], signal(&completed, "before")).unwrap();
    let synced = journal.status().last_synced;
    disk.stall(true);
    journal.append(GROUP, vec![record(2)], signal(&completed, "stalled")).unwrap();
    assert_eq!(names(&completed), ["before"]);
    assert!(journal.status().sync_pending_us > 0);
    assert_eq!(journal.status().last_synced, synced);
    assert_eq!(journal.group(GROUP).entries, Some((1, 2)), "readable all the same");
    let lost = disk.image();
    disk.stall(false);
    journal.run();
    assert_eq!(names(&completed), ["before", "stalled"]);
    assert_eq!(journal.status().sync_pending_us, 0);
    assert!(MemJournal::open(lost, tiny()).is_ok());
    disk.stall(true);
    journal.append(GROUP, vec![record(3)], Completion::None).unwrap();
    disk.lose_power(|_| false);
    let journal = MemJournal::open(disk, tiny()).unwrap();
    assert_eq!(journal.group(GROUP).entries, Some((1, 2)));
}

/// A full disk refuses entries without poisoning the journal. Meta records, including a purge, still fit, and appends
/// then resume.
#[test]
fn full_disk_rejects_entries_but_accepts_meta_records() {
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), tiny()).unwrap();
    disk.set_capacity_bytes(Some(disk.used_bytes()));
    let completed = Completions::default();
    let full =
        (1..).find(|index| journal.append(GROUP, vec![record(*index)], signal(&completed, "entry")).is_err()).unwrap();
    let refused = journal.append(GROUP, vec![record(full)], signal(&completed, "refused")).unwrap_err();
    assert!(matches!(&refused, StorageError::DiskFull(why) if why.contains("segment")), "{refused}");
    assert_eq!(journal.group(GROUP).entries, Some((1, full - 1)), "nothing was queued");
    assert!(!names(&completed).contains(&"refused"));
    assert!(completed.lock().iter().all(|(_, result)| result.is_ok()));
    assert_eq!(journal.status().poisoned, None);
    for _ in 0..20 {
        journal
            .append_meta(GROUP, MetaRecord::Vote(Bytes::from_static(b"a vote")), signal(&completed, "vote"))
            .unwrap();
    }
    assert_eq!(names(&completed).iter().filter(|name| **name == "vote").count(), 20);
    let refused = journal.append(GROUP, vec![record(full)], Completion::None);
    assert!(matches!(refused, Err(StorageError::DiskFull(_))));
    journal
        .append_meta(GROUP, MetaRecord::Purged { index: full - 1, log_id: Bytes::new() }, signal(&completed, "purge"))
        .unwrap();
    journal.append(GROUP, vec![record(full)], signal(&completed, "after the purge")).unwrap();
    assert!(names(&completed).ends_with(&["purge", "after the purge"]));
    let reopened = {
        journal.stop();
        drop(journal);
        MemJournal::open(disk, tiny()).unwrap()
    };
    assert_eq!(reopened.group(GROUP).entries, Some((full, full)));
    assert_eq!(reopened.group(GROUP).vote, Some(Bytes::from_static(b"a vote")));
}

/// A restart needs no full segment. Without a spare or the space for one it uses a shorter segment, and the replaced
/// one becomes the spare.
#[test]
fn journal_starts_on_a_full_disk_if_its_last_segment_fits() {
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), tiny()).unwrap();
    disk.set_capacity_bytes(Some(disk.used_bytes()));
    let full = (1..).find(|index| journal.append(GROUP, vec![record(*index)], Completion::None).is_err()).unwrap();
    while disk.files().iter().any(|name| name.starts_with("spare-")) {
        journal.append_meta(GROUP, MetaRecord::Vote(Bytes::from_static(b"a vote")), Completion::None).unwrap();
    }
    disk.kill();
    disk.set_capacity_bytes(Some(disk.used_bytes()));
    let refused = MemJournal::open(disk.clone(), tiny()).err().unwrap().to_string();
    assert!(refused.starts_with("disk_full: startup needs ") && refused.contains("in memory: "), "{refused}");
    let needed: u64 = refused.split(' ').find_map(|word| word.parse().ok()).unwrap();
    assert!(needed < tiny().segment_bytes / 2, "{needed}");
    disk.kill();
    // Add some slack, because each restart adds a vote.
    disk.set_capacity_bytes(Some(disk.used_bytes() + needed + 1024));
    let check = |journal: &MemJournal| {
        assert_eq!(journal.group(GROUP).entries, Some((1, full - 1)));
        assert_eq!(journal.group(GROUP).vote, Some(Bytes::from_static(b"a vote")));
        assert_eq!(journal.entries(GROUP, 1..full, 1 << 20).unwrap().len() as u64, full - 1);
    };
    // Repeated restarts need no more space.
    for _ in 0..3 {
        let journal = MemJournal::open(disk.clone(), tiny()).unwrap();
        check(&journal);
        let completed = Completions::default();
        journal
            .append_meta(GROUP, MetaRecord::Vote(Bytes::from_static(b"a vote")), signal(&completed, "vote"))
            .unwrap();
        assert_eq!(names(&completed), ["vote"]);
        disk.lose_power(|_| false);
    }
    // With space available again, the journal works normally.
    disk.set_capacity_bytes(None);
    let journal = MemJournal::open(disk, tiny()).unwrap();
    check(&journal);
    for index in full..full + 40 {
        journal.append(GROUP, vec![record(index)], Completion::None).unwrap();
    }
    assert_eq!(journal.entries(GROUP, 1..full + 40, 1 << 20).unwrap().len() as u64, full + 39);
}

#[test]
fn appends_resume_when_disk_space_returns() {
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), tiny()).unwrap();
    disk.set_capacity_bytes(Some(disk.used_bytes()));
    let full = (1..).find(|index| journal.append(GROUP, vec![record(*index)], Completion::None).is_err()).unwrap();
    disk.set_capacity_bytes(None);
    journal.append(GROUP, vec![record(full)], Completion::None).unwrap();
}

/// A backup of a running node has a lower last batch than its peers have seen, which lets them detect a restore.
#[test]
fn an_older_copy_of_the_disk_shows_a_lower_batch() {
    let disk = MemDisk::new();
    let journal = MemJournal::open(disk.clone(), tiny()).unwrap();
    journal.append(GROUP, vec![record(1)], Completion::None).unwrap();
    let copy = disk.image();
    for index in 2..9 {
        journal.append(GROUP, vec![record(index)], Completion::None).unwrap();
    }
    let seen = journal.status().last_synced;
    assert!(MemJournal::open(copy, tiny()).unwrap().status().last_synced < seen);
    journal.stop();
    drop(journal);
    assert!(MemJournal::open(disk, tiny()).unwrap().status().last_synced > seen);
}

/// A segment is not reused while a reader holds it, even if its entries are purged meanwhile.
#[test]
fn entries_stay_readable_while_another_group_recycles() {
    let journal = MemJournal::open(MemDisk::new(), JournalOptions { cache_bytes_max: 0, ..tiny() }).unwrap();
    journal.append(GroupId(2), (1..=5).map(record).collect(), Completion::None).unwrap();
    for index in 1..200 {
        journal.append(GROUP, vec![record(index)], Completion::None).unwrap();
        journal.append_meta(GROUP, MetaRecord::Purged { index, log_id: Bytes::new() }, Completion::None).unwrap();
        let expected: Vec<_> = (1..=5).map(record).collect();
        assert_eq!(journal.entries(GroupId(2), 0..9, usize::MAX).unwrap(), expected);
    }
    assert!(journal.status().segments < 8, "{:?}", journal.status());
}
