//! The conformance suite of the [`Journal`] trait, run against a [`Fixture`].
//!
//! A case uses only the trait and the fixture's file corruption. Power loss is tested elsewhere, since only the
//! simulated disk supports it.

use super::{BatchNumber, Completion, GroupState, Journal, JournalOptions, LogRecord, MetaRecord, NODE_GROUP};
use crate::error::StorageError;
use bytes::Bytes;
use kvorum_api::GroupId;
use std::sync::{Arc, mpsc};

/// A directory, initially empty, on which journals are opened one after another.
pub trait Fixture {
    /// Opens the journal.
    ///
    /// # Errors
    /// As the implementation's constructor.
    fn open(&self, options: JournalOptions) -> Result<Arc<dyn Journal>, StorageError>;

    /// Names of the files.
    fn files(&self) -> Vec<String>;

    /// Changes the bytes of a file while no journal is open.
    fn damage(&self, file: &str, change: &dyn Fn(&mut Vec<u8>));
}

/// Name and body of a case.
pub type Case = (&'static str, fn(&dyn Fixture));

/// All cases. Each needs a fresh fixture.
pub const CASES: &[Case] = &[
    ("an entry is readable as soon as append returns", an_entry_is_readable_as_soon_as_append_returns),
    ("durable records survive restart", durable_records_survive_restart),
    ("reads respect the byte limit but return at least one entry", reads_respect_the_byte_limit_but_return_one_entry),
    ("latest meta record of each kind wins", latest_meta_record_of_each_kind_wins),
    ("commit position without a completion shares the next sync", commit_without_completion_shares_the_next_sync),
    ("a truncated entry never comes back", a_truncated_entry_never_comes_back),
    ("log continues after a purge beyond its end", after_a_purge_beyond_the_end_the_log_continues),
    ("late lower purge is ignored", late_lower_purge_is_ignored),
    ("a removed replica leaves nothing", a_removed_replica_leaves_nothing),
    ("an install stays open until it is done", an_install_stays_open_until_it_is_done),
    ("append with a gap panics", append_with_a_gap_panics),
    ("when_durable returns the batch of the entry", when_durable_returns_the_batch_of_the_entry),
    ("batch numbers resume above all that was found", batch_numbers_resume_above_all_that_was_found),
    ("entries are read back from the file once the cache is full", entries_are_read_back_from_the_file),
    (
        "purged segments are recycled and meta records copied forward",
        purged_segments_are_recycled_and_meta_copied_forward,
    ),
    ("few live entries are copied forward over the byte limit", few_live_entries_are_copied_forward),
    ("an idle group that fills the oldest segment does not pin it", full_idle_segment_is_copied_forward),
    ("the holder of the oldest segment is named", the_holder_of_the_oldest_segment_is_named),
    ("a record larger than a segment is refused by its limit", a_record_larger_than_a_segment_is_refused),
    ("a large append fits even if several segments are needed", a_large_append_fits),
    ("a second journal is refused while the first is open", a_second_journal_is_refused),
    ("corruption is reported with file and offset", corruption_is_reported_with_file_and_offset),
    ("a lost segment is noticed", a_lost_segment_is_noticed),
    ("a stopped journal refuses records", a_stopped_journal_refuses_records),
    ("a completion may call the journal again", a_completion_may_call_the_journal_again),
];

const GROUP: GroupId = GroupId(1);

fn tiny() -> JournalOptions {
    JournalOptions { segment_bytes: 4096, bytes_max: 16 << 10, cache_bytes_max: 256, ..JournalOptions::small() }
}

fn open(fixture: &dyn Fixture) -> Arc<dyn Journal> {
    fixture.open(tiny()).expect("an intact directory opens")
}

fn record(index: u64) -> LogRecord {
    LogRecord { index, term: index / 10, payload: Bytes::from(format!("payload of entry {index}").repeat(4)) }
}

fn records(range: std::ops::RangeInclusive<u64>) -> Vec<LogRecord> {
    range.map(record).collect()
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// A completion and the receiver of its result.
fn signal() -> (Completion, mpsc::Receiver<Result<(), StorageError>>) {
    let (sender, receiver) = mpsc::channel();
    (Completion::Signal(Box::new(move |result| sender.send(result).unwrap_or_default())), receiver)
}

fn append(journal: &dyn Journal, group: GroupId, entries: Vec<LogRecord>) {
    let (done, receiver) = signal();
    journal.append(group, entries, done).expect("a healthy journal accepts");
    receiver.recv().expect("told").expect("completion runs");
}

fn append_meta(journal: &dyn Journal, group: GroupId, meta: MetaRecord) {
    let (done, receiver) = signal();
    journal.append_meta(group, meta, done).expect("a healthy journal accepts");
    receiver.recv().expect("told").expect("completion runs");
}

fn purge(journal: &dyn Journal, group: GroupId, index: u64) {
    append_meta(journal, group, MetaRecord::Purged { index, log_id: bytes(&format!("log id {index}")) });
}

fn all(journal: &dyn Journal, group: GroupId) -> Vec<LogRecord> {
    journal.entries(group, 0..u64::MAX, usize::MAX).expect("readable")
}

fn restart(fixture: &dyn Fixture, journal: Arc<dyn Journal>) -> Arc<dyn Journal> {
    journal.stop();
    drop(journal);
    open(fixture)
}

fn an_entry_is_readable_as_soon_as_append_returns(fixture: &dyn Fixture) {
    let journal = open(fixture);
    journal.append(GROUP, records(1..=3), Completion::None).expect("accepted");
    assert_eq!(all(&*journal, GROUP), records(1..=3));
    assert_eq!(journal.group(GROUP).entries, Some((1, 3)));
    assert_eq!(journal.groups(), [GROUP]);
}

fn durable_records_survive_restart(fixture: &dyn Fixture) {
    let mut journal = open(fixture);
    for index in 1..=20 {
        append(&*journal, GROUP, records(index..=index));
        append_meta(&*journal, GroupId(2), MetaRecord::Vote(bytes(&format!("vote {index}"))));
    }
    for _ in 0..3 {
        journal = restart(fixture, journal);
        assert_eq!(all(&*journal, GROUP), records(1..=20));
        assert_eq!(journal.group(GroupId(2)).vote, Some(bytes("vote 20")));
        assert_eq!(journal.groups(), [GROUP, GroupId(2)]);
    }
}

fn reads_respect_the_byte_limit_but_return_one_entry(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(5..=9));
    let two = record(6).payload.len() * 2;
    assert_eq!(journal.entries(GROUP, 6..100, two).expect("readable"), records(6..=7));
    assert_eq!(journal.entries(GROUP, 6..100, 1).expect("readable"), records(6..=6));
    assert_eq!(journal.entries(GROUP, 0..6, usize::MAX).expect("readable"), records(5..=5));
    assert_eq!(journal.entries(GROUP, 10..100, 1).expect("readable"), []);
    assert_eq!(journal.entries(GroupId(9), 0..100, 1).expect("readable"), []);
}

fn latest_meta_record_of_each_kind_wins(fixture: &dyn Fixture) {
    let journal = open(fixture);
    for round in 1..=3 {
        append_meta(&*journal, GROUP, MetaRecord::Vote(bytes(&format!("vote {round}"))));
        append_meta(&*journal, GROUP, MetaRecord::Committed(bytes(&format!("committed {round}"))));
        append_meta(&*journal, NODE_GROUP, MetaRecord::NodeState(bytes(&format!("note {round}"))));
        append_meta(&*journal, GROUP, MetaRecord::Replica(round));
    }
    let journal = restart(fixture, journal);
    let expected = GroupState {
        vote: Some(bytes("vote 3")),
        committed: Some(bytes("committed 3")),
        replica: Some(3),
        ..GroupState::default()
    };
    assert_eq!(journal.group(GROUP), expected);
    assert_eq!(journal.group(NODE_GROUP).node_state, Some(bytes("note 3")));
    assert_eq!(journal.group(GroupId(77)), GroupState::default());
}

fn commit_without_completion_shares_the_next_sync(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(1..=1));
    let syncs = journal.status().syncs;
    for round in 1..=5 {
        let committed = MetaRecord::Committed(bytes(&format!("committed {round}")));
        journal.append_meta(GROUP, committed, Completion::None).expect("a healthy journal accepts");
    }
    assert_eq!(journal.group(GROUP).committed, Some(bytes("committed 5")), "its effect on reads is immediate");
    append(&*journal, GROUP, records(2..=2));
    assert_eq!(journal.status().syncs, syncs + 1, "five marks and an append share one sync");
    let committed = MetaRecord::Committed(bytes("the last one"));
    journal.append_meta(GROUP, committed, Completion::None).expect("a healthy journal accepts");
    let (sender, receiver) = mpsc::channel();
    journal.when_durable(GROUP, 9, Box::new(move |result| sender.send(result.is_ok()).unwrap_or_default()));
    assert!(receiver.recv().expect("told"), "waiting for the whole group triggers a sync");
    let journal = restart(fixture, journal);
    assert_eq!(journal.group(GROUP).committed, Some(bytes("the last one")));
}

fn a_truncated_entry_never_comes_back(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(1..=9));
    append_meta(&*journal, GROUP, MetaRecord::TruncatedAfter(Some(4)));
    assert_eq!(all(&*journal, GROUP), records(1..=4));
    let other = LogRecord { index: 5, term: 99, payload: bytes("another fifth") };
    append(&*journal, GROUP, vec![other.clone()]);
    let journal = restart(fixture, journal);
    assert_eq!(all(&*journal, GROUP)[4..], [other]);
    append_meta(&*journal, GROUP, MetaRecord::TruncatedAfter(None));
    let journal = restart(fixture, journal);
    assert_eq!(all(&*journal, GROUP), []);
    assert_eq!(journal.group(GROUP).entries, None);
}

/// An installed snapshot can be beyond the end of the log.
fn after_a_purge_beyond_the_end_the_log_continues(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(1..=9));
    purge(&*journal, GROUP, 4);
    assert_eq!(all(&*journal, GROUP), records(5..=9));
    purge(&*journal, GROUP, 100);
    append(&*journal, GROUP, records(101..=102));
    let journal = restart(fixture, journal);
    assert_eq!(all(&*journal, GROUP), records(101..=102));
    assert_eq!(journal.group(GROUP).purged, Some((100, bytes("log id 100"))));
}

fn late_lower_purge_is_ignored(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(1..=9));
    purge(&*journal, GROUP, 6);
    purge(&*journal, GROUP, 3);
    assert_eq!(journal.group(GROUP).purged, Some((6, bytes("log id 6"))));
    let journal = restart(fixture, journal);
    assert_eq!(journal.group(GROUP).purged, Some((6, bytes("log id 6"))));
    assert_eq!(all(&*journal, GROUP), records(7..=9));
}

fn a_removed_replica_leaves_nothing(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(1..=9));
    append_meta(&*journal, GROUP, MetaRecord::InstallBegin(bytes("install")));
    append_meta(&*journal, GROUP, MetaRecord::ReplicaRemoved);
    assert_eq!(journal.group(GROUP), GroupState::default());
    let journal = restart(fixture, journal);
    assert_eq!(journal.group(GROUP), GroupState::default());
    assert_eq!(journal.groups(), []);
    append(&*journal, GROUP, records(40..=41));
    let journal = restart(fixture, journal);
    assert_eq!(all(&*journal, GROUP), records(40..=41));
}

/// Recovery repeats an install that has a begin record but no done record.
fn an_install_stays_open_until_it_is_done(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append_meta(&*journal, GROUP, MetaRecord::InstallBegin(bytes("files and checksums")));
    let journal = restart(fixture, journal);
    assert_eq!(journal.group(GROUP).installing, Some(bytes("files and checksums")));
    append_meta(&*journal, GROUP, MetaRecord::InstallDone);
    let journal = restart(fixture, journal);
    assert_eq!(journal.group(GROUP).installing, None);
}

fn append_with_a_gap_panics(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(1..=2));
    let gap = || journal.append(GROUP, records(4..=4), Completion::None);
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(gap));
    assert!(panicked.is_err(), "a gap is a bug in the caller");
    append(&*journal, GROUP, records(3..=3));
}

fn when_durable_returns_the_batch_of_the_entry(fixture: &dyn Fixture) {
    let journal = open(fixture);
    let durable = |index| {
        let (sender, receiver) = mpsc::channel();
        journal.when_durable(GROUP, index, Box::new(move |result| sender.send(result).unwrap_or_default()));
        receiver
    };
    journal.append(GROUP, records(1..=2), Completion::None).expect("accepted");
    let first = durable(2).recv().expect("callback runs").expect("durable");
    append(&*journal, GROUP, records(3..=3));
    let second = durable(3).recv().expect("callback runs").expect("durable");
    assert!(first < second);
    assert!(journal.last_synced() >= second);
    assert_eq!(durable(1).recv().expect("callback runs"), Ok(first), "an old entry keeps its batch");
    purge(&*journal, GROUP, 3);
    assert!(durable(2).recv().expect("callback runs").expect("durable") >= second, "a purged entry is durable");
    assert!(durable(9).recv().expect("callback runs").is_ok(), "nothing queued is missing");
}

fn batch_numbers_resume_above_all_that_was_found(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(1..=1));
    let before = journal.last_synced();
    let journal = restart(fixture, journal);
    assert!(journal.last_synced() > before);
    journal.stop();
    drop(journal);
    let resumed = fixture.open(JournalOptions { resume_above: BatchNumber(1000), ..tiny() }).expect("opens");
    assert!(resumed.last_synced() > BatchNumber(1000));
    let resumed = restart(fixture, resumed);
    assert!(resumed.last_synced() > BatchNumber(1000), "the number itself is durable");
    assert_eq!(all(&*resumed, GROUP), records(1..=1));
}

fn entries_are_read_back_from_the_file(fixture: &dyn Fixture) {
    let journal = fixture.open(JournalOptions { cache_bytes_max: 0, ..tiny() }).expect("opens");
    for index in 1..=30 {
        append(&*journal, GROUP, records(index..=index));
        append(&*journal, GroupId(2), records(index..=index));
    }
    assert_eq!(all(&*journal, GROUP), records(1..=30));
    assert_eq!(journal.entries(GROUP, 7..9, usize::MAX).expect("readable"), records(7..=8));
}

/// A segment is reused only after every group's latest meta records are in a newer one.
fn purged_segments_are_recycled_and_meta_copied_forward(fixture: &dyn Fixture) {
    let journal = open(fixture);
    let quiet = GroupId(2);
    append_meta(&*journal, quiet, MetaRecord::Vote(bytes("an old vote")));
    append_meta(&*journal, quiet, MetaRecord::Committed(bytes("an old commit")));
    append_meta(&*journal, quiet, MetaRecord::InstallBegin(bytes("an open install")));
    append_meta(&*journal, NODE_GROUP, MetaRecord::NodeState(bytes("an old note")));
    purge(&*journal, GroupId(3), 12);
    for index in (10..=400).step_by(10) {
        append(&*journal, GROUP, records(index - 9..=index));
        purge(&*journal, GROUP, index);
    }
    assert!(journal.status().segments <= 3, "{:?}", journal.status());
    assert!(fixture.files().len() <= 9, "{:?}", fixture.files());
    let expected: Vec<_> = journal.groups().into_iter().map(|group| (group, journal.group(group))).collect();
    let journal = restart(fixture, journal);
    let found: Vec<_> = journal.groups().into_iter().map(|group| (group, journal.group(group))).collect();
    assert_eq!(found, expected);
    assert_eq!(journal.group(quiet).vote, Some(bytes("an old vote")));
    assert_eq!(journal.group(quiet).installing, Some(bytes("an open install")));
    assert_eq!(journal.group(NODE_GROUP).node_state, Some(bytes("an old note")));
    assert_eq!(journal.group(GroupId(3)).purged, Some((12, bytes("log id 12"))));
}

/// The journal copies an idle group's entries forward by itself.
fn few_live_entries_are_copied_forward(fixture: &dyn Fixture) {
    let journal = open(fixture);
    let quiet = GroupId(2);
    append(&*journal, quiet, records(1..=6));
    append_meta(&*journal, quiet, MetaRecord::TruncatedAfter(Some(4)));
    for index in (10..=600).step_by(10) {
        append(&*journal, GROUP, records(index - 9..=index));
        purge(&*journal, GROUP, index);
    }
    let status = journal.status();
    assert!(status.bytes <= tiny().bytes_max + 2 * tiny().segment_bytes, "{status:?}");
    assert_eq!(all(&*journal, quiet), records(1..=4));
    let journal = restart(fixture, journal);
    assert_eq!(all(&*journal, quiet), records(1..=4), "a copy never brings a truncated entry back");
    append(&*journal, quiet, records(5..=5));
    assert_eq!(all(&*restart(fixture, journal), quiet), records(1..=5));
}

/// A hibernated group purges nothing, and segments are recycled oldest first.
fn full_idle_segment_is_copied_forward(fixture: &dyn Fixture) {
    let journal = open(fixture);
    let idle = GroupId(2);
    append(&*journal, idle, records(1..=40));
    for index in (10..=1_000).step_by(10) {
        append(&*journal, GROUP, records(index - 9..=index));
        purge(&*journal, GROUP, index);
    }
    let status = journal.status();
    assert!(status.bytes <= 2 * tiny().bytes_max, "{status:?}");
    assert_eq!(all(&*restart(fixture, journal), idle), records(1..=40));
}

fn the_holder_of_the_oldest_segment_is_named(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GroupId(2), records(1..=20));
    for index in 1..=60 {
        append(&*journal, GROUP, records(index..=index));
    }
    assert_eq!(journal.oldest_held_by(), Some((GroupId(2), 20)));
    let segments = journal.status().segments;
    purge(&*journal, GroupId(2), 20);
    let (group, index) = journal.oldest_held_by().expect("still more than one segment");
    assert_eq!(group, GROUP);
    purge(&*journal, GROUP, index);
    append(&*journal, GROUP, records(61..=61));
    append(&*journal, GROUP, records(62..=62));
    assert!(journal.status().segments < segments);
}

fn a_record_larger_than_a_segment_is_refused(fixture: &dyn Fixture) {
    let journal = open(fixture);
    let payload = Bytes::from(vec![1; 4096]);
    let refused = journal.append(GROUP, vec![LogRecord { index: 1, term: 1, payload }], Completion::None);
    assert!(refused.expect_err("too large").to_string().contains("record_bytes_max"));
    append(&*journal, GROUP, records(1..=1));
}

fn a_large_append_fits(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(1..=500));
    let large = |index| LogRecord { index, term: 60, payload: Bytes::from(vec![index as u8; 3000]) };
    append(&*journal, GROUP, (501..=520).map(large).collect());
    let journal = restart(fixture, journal);
    assert_eq!(all(&*journal, GROUP)[..500], records(1..=500));
    assert_eq!(all(&*journal, GROUP)[519], large(520));
}

fn a_second_journal_is_refused(fixture: &dyn Fixture) {
    let journal = open(fixture);
    let refused = fixture.open(tiny()).err().expect("the directory is in use");
    assert!(refused.to_string().contains("has it open"), "{refused}");
    let journal = restart(fixture, journal);
    append(&*journal, GROUP, records(1..=1));
}

/// Corrupts a batch that a later header records as synced.
fn corruption_is_reported_with_file_and_offset(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(1..=3));
    journal.stop();
    drop(journal);
    let file = fixture.files().into_iter().find(|name| name.starts_with("segment")).expect("a segment");
    // The payload may be encrypted, so it is found by the kind, index and term before it.
    let head = [&[1][..], &2_u64.to_be_bytes(), &record(2).term.to_be_bytes()].concat();
    let at = |bytes: &[u8]| bytes.windows(17).position(|window| window == head).expect("the entry is there") + 17;
    fixture.damage(&file, &|bytes| {
        let position = at(bytes);
        bytes[position] ^= 1;
    });
    let refused = fixture.open(tiny()).err().expect("corruption is detected");
    let StorageError::Corrupt { file: named, offset, why } = &refused else { panic!("{refused}") };
    assert!(named.ends_with(&file), "{refused}");
    assert!(why.contains("kvctl node forget"), "{refused}");
    let offset = *offset;
    fixture.damage(&file, &|bytes| {
        let position = at(bytes);
        assert!((offset as usize) < position && position - (offset as usize) < 128, "{offset} is the record's start");
        bytes[position] ^= 1;
    });
    assert_eq!(all(&*open(fixture), GROUP), records(1..=3), "a failed open changes nothing");
}

fn a_lost_segment_is_noticed(fixture: &dyn Fixture) {
    let journal = open(fixture);
    append(&*journal, GROUP, records(1..=200));
    journal.stop();
    drop(journal);
    let segments: Vec<_> = fixture.files().into_iter().filter(|name| name.starts_with("segment")).collect();
    assert!(segments.len() >= 3);
    fixture.damage(&segments[1], &|bytes| bytes.clear());
    let refused = fixture.open(tiny()).err().expect("a hole is refused");
    assert!(matches!(&refused, StorageError::Corrupt { file, .. } if file.ends_with(&segments[1])), "{refused}");
}

fn a_stopped_journal_refuses_records(fixture: &dyn Fixture) {
    let journal = open(fixture);
    let (done, receiver) = signal();
    journal.append(GROUP, records(1..=2), done).expect("accepted");
    journal.stop();
    assert_eq!(receiver.recv().expect("completion runs"), Ok(()), "what was queued is synced");
    assert_eq!(journal.append(GROUP, records(3..=3), Completion::None), Err(StorageError::Stopped));
    assert_eq!(journal.append_meta(GROUP, MetaRecord::InstallDone, Completion::None), Err(StorageError::Stopped));
    journal.stop();
    drop(journal);
    assert_eq!(all(&*open(fixture), GROUP), records(1..=2));
}

fn a_completion_may_call_the_journal_again(fixture: &dyn Fixture) {
    let journal = open(fixture);
    let again = journal.clone();
    let (done, receiver) = signal();
    let chain = Completion::Signal(Box::new(move |_| {
        again.append(GROUP, records(2..=2), done).expect("accepted");
    }));
    journal.append(GROUP, records(1..=1), chain).expect("accepted");
    receiver.recv().expect("completion runs").expect("durable");
    assert_eq!(all(&*restart(fixture, journal), GROUP), records(1..=2));
}

#[cfg(test)]
mod tests {
    use super::super::{FileJournal, MemDisk, MemJournal};
    use super::*;
    use crate::cipher::tests::Runs;
    use tempfile::TempDir;

    /// Encrypted if it has keys.
    struct MemFixture(MemDisk, Option<Runs>);

    impl Fixture for MemFixture {
        fn open(&self, options: JournalOptions) -> Result<Arc<dyn Journal>, StorageError> {
            Ok(MemJournal::open_with(self.0.clone(), options, self.1.as_ref().map(Runs::start))?)
        }

        fn files(&self) -> Vec<String> {
            self.0.files()
        }

        fn damage(&self, file: &str, change: &dyn Fn(&mut Vec<u8>)) {
            self.0.damage(file, change);
        }
    }

    struct FileFixture(TempDir);

    impl Fixture for FileFixture {
        fn open(&self, options: JournalOptions) -> Result<Arc<dyn Journal>, StorageError> {
            Ok(FileJournal::open(self.0.path(), options)?)
        }

        fn files(&self) -> Vec<String> {
            let entries = std::fs::read_dir(self.0.path()).unwrap();
            let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            names.sort();
            names
        }

        fn damage(&self, file: &str, change: &dyn Fn(&mut Vec<u8>)) {
            let path = self.0.path().join(file);
            let mut bytes = std::fs::read(&path).unwrap();
            change(&mut bytes);
            std::fs::write(&path, bytes).unwrap();
        }
    }

    #[test]
    fn mem_journal_passes_the_suite() {
        for (name, case) in CASES {
            println!("{name}");
            case(&MemFixture(MemDisk::new(), None));
        }
    }

    #[test]
    fn encrypted_journal_passes_the_suite() {
        for (name, case) in CASES {
            println!("{name}");
            case(&MemFixture(MemDisk::new(), Some(Runs::default())));
        }
    }

    #[test]
    fn file_journal_passes_the_suite() {
        for (name, case) in CASES {
            println!("{name}");
            case(&FileFixture(TempDir::new().unwrap()));
        }
    }
}
