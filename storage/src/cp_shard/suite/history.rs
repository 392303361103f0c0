//! CP suite cases for undo rows: reads in the past, the sweep, and what carries or clears them.

use super::{
    Case, Fixture,
    fixture::{SPEC, TestReplica, bytes, delete, put, put_ttl, settings},
    ranges::everything,
    transactions::{get, id, part, prepare, run, write},
};
use crate::{
    backup::BackupCommand,
    command::{Command, Outcome, Previous, Settings},
    cp_shard::{CpShard, PastView, Row, ScanRange, VersionsPage},
    engine::{ColumnFamily, mem::MemDisk},
    error::StorageError,
    history::{FloorCause, HistoryCommand, HistoryRefusal, HistorySettings, Moment},
    keys::MetaKind,
    txn::{Footprint, Span, Step, Table, TxnCommand, TxnId, TxnOutcome},
};
use kvorum_api::{PlacementRange, Stamp, Version};

pub(super) const CASES: &[Case] = &[
    ("shard_without_history_stores_none", shard_without_history_stores_none),
    ("read_shows_each_moment_and_no_part_of_a_batch", read_shows_each_moment_and_no_part_of_a_batch),
    ("scan_skips_the_versions_of_hot_keys", scan_skips_the_versions_of_hot_keys),
    ("page_ends_among_keys_that_did_not_exist", page_ends_among_keys_that_did_not_exist),
    ("expiry_changes_no_moment", expiry_changes_no_moment),
    ("large_undo_rows_end_commands_and_batches", large_undo_rows_end_commands_and_batches),
    ("late_resolve_takes_its_place_among_the_stamps", late_resolve_takes_its_place_among_the_stamps),
    ("expiry_does_not_overtake_a_transaction", expiry_does_not_overtake_a_transaction),
    ("read_only_part_is_evaluated_in_the_past", read_only_part_is_evaluated_in_the_past),
    ("versions_of_a_key_come_in_pages", versions_of_a_key_come_in_pages),
    ("load_raises_the_floor", load_raises_the_floor),
    ("idle_shard_frees_its_history", idle_shard_frees_its_history),
    ("raft_snapshot_replaces_the_history", raft_snapshot_replaces_the_history),
];

pub(super) const HOUR_MS: u64 = 3_600_000;

/// The test settings with a history of `keep_ms`.
pub(crate) fn keeping(keep_ms: u64) -> Settings {
    Settings { history: HistorySettings { keep_ms, ..HistorySettings::default() }, ..settings() }
}

/// The rows of a scan, read in pages of `rows_max`.
pub(crate) fn scan_all(past: &PastView, range: &ScanRange, rows_max: usize) -> Vec<Row> {
    let mut scan = past.scan(range);
    std::iter::from_fn(|| scan.next(20, rows_max).unwrap()).flatten().collect()
}

/// Installs a Raft snapshot of `from` in `to`.
pub(crate) fn transfer(from: &CpShard, to: &CpShard) {
    let mut snapshot = from.snapshot().unwrap();
    let mut receiver = to.receive_snapshot(1).unwrap();
    while let Some(chunk) = snapshot.next_chunk(200).unwrap() {
        receiver.put_chunk(&chunk).unwrap();
    }
    to.install(&receiver.finish().unwrap()).unwrap();
}

pub(super) fn last(replica: &TestReplica<'_>) -> Stamp {
    replica.state().last_version.stamp
}

fn text_of(rows: &[Row]) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pair = |row: &Row| format!("{}={}", text(&row.key), text(row.entry.value.as_ref().unwrap()));
    rows.iter().map(pair).collect::<Vec<_>>().join(" ")
}

/// The rows at a moment as `key=value` words, on which gets and both directions of a scan agree.
pub(super) fn read(shard: &CpShard, stamp: Stamp, hold: Option<u64>) -> Result<String, HistoryRefusal> {
    let past = shard.read_at(Moment { stamp, hold }).unwrap()?;
    let rows = scan_all(&past, &ScanRange::default(), 2);
    let mut reversed = scan_all(&past, &ScanRange { reverse: true, ..ScanRange::default() }, 3);
    reversed.reverse();
    assert_eq!(rows, reversed);
    for row in &rows {
        assert_eq!(past.get(&row.key).unwrap().as_ref(), Some(&row.entry));
    }
    Ok(text_of(&rows))
}

fn rows_at(replica: &TestReplica<'_>, stamp: Stamp) -> String {
    read(&replica.shard, stamp, None).unwrap()
}

/// Moves the clock and the logged time forward, and removes what has expired.
pub(super) fn pass(replica: &mut TestReplica<'_>, ms: u64) -> Outcome {
    replica.time_ms += ms;
    replica.apply(vec![Command::Maintain { up_to_ms: replica.time_ms }]).remove(0)
}

/// Sweeps all that can be, and returns how many undo rows, index rows and rows of holds are left.
pub(super) fn sweep(replica: &TestReplica<'_>) -> usize {
    while replica.shard.sweep_history().unwrap() {}
    assert!(!replica.shard.needs_history_sweep());
    let is_history = |column, kind| match column {
        ColumnFamily::Meta => kind == MetaKind::UndoIndex as u8 || kind == MetaKind::Holds as u8,
        other => other == ColumnFamily::History,
    };
    everything(replica).iter().filter(|(column, key, _)| is_history(*column, key[0])).count()
}

/// Prepares a transaction, and returns it with the lowest stamp at which it can commit.
fn prepared(replica: &mut TestReplica<'_>, steps: Vec<Step>) -> (TxnId, Stamp) {
    let id = id(replica, replica.log.len() as u64);
    let TxnOutcome::Prepared { stamp, verdict: Ok(_) } = prepare(replica, id, steps) else { panic!("not prepared") };
    (id, stamp.next())
}

fn resolve(replica: &mut TestReplica<'_>, id: TxnId, stamp: Stamp) {
    run(replica, TxnCommand::Resolve { id, commit: Some(Version { stamp, ..id.0 }) });
    assert!(replica.log.last().unwrap().has_cross_shard_commit());
}

fn shard_without_history_stores_none(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1"), put_ttl("a", "2", 5)]);
    let stamp = last(&replica);
    assert!(!replica.log.last().unwrap().has_cross_shard_commit());
    pass(&mut replica, 5);
    assert_eq!(last(&replica), stamp, "an expiry has no version");
    assert_eq!(read(&replica.shard, stamp, None), Err(HistoryRefusal::NotRecorded));
    assert_eq!((replica.state().next_due_ms(), replica.shard.needs_history_sweep()), (None, false));
    assert_eq!(sweep(&replica), 0);
}

fn read_shows_each_moment_and_no_part_of_a_batch(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "0"), put("a\0", "0")]);
    let unrecorded = last(&replica);
    replica.apply(vec![Command::Configure(keeping(HOUR_MS))]);
    let floor = last(&replica);
    replica.write_ok(vec![put("a", "1"), put("b", "1"), put("a", "2"), delete("a\0")]);
    let batch = last(&replica);
    replica.write_ok(vec![delete("b"), put("a\0", "3")]);
    replica.engine.flush().unwrap();
    replica.lose_power();
    for stamp in floor.0..batch.0 {
        assert_eq!(rows_at(&replica, Stamp(stamp)), "a=0 a\0=0");
    }
    assert_eq!(rows_at(&replica, batch), "a=2 b=1");
    assert_eq!(rows_at(&replica, last(&replica)), "a=2 a\0=3");
    let below = HistoryRefusal::BelowFloor { floor, cause: FloorCause::Start };
    assert_eq!(read(&replica.shard, unrecorded, None), Err(below));
    assert_eq!(read(&replica.shard, last(&replica).next(), None), Err(HistoryRefusal::NotReached));
    let past = replica.shard.read_at(Moment { stamp: floor, hold: None }).unwrap().unwrap();
    assert_eq!(past.get(b"b").unwrap(), None);
    let range = ScanRange { start: bytes("a\0"), end: Some(bytes("b")), reverse: true, keys_only: true };
    assert_eq!(text_of(&scan_all(&past, &range, 9)), "a\0=");
}

fn scan_skips_the_versions_of_hot_keys(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put("b", "cold")]);
    let mut stamps = Vec::new();
    for round in 0..20 {
        let value = round.to_string();
        replica.write_ok(vec![put("a", &value), put("c", &value), put("d", &value)]);
        stamps.push(last(&replica));
    }
    replica.write_ok(vec![delete("c")]);
    for (round, stamp) in stamps.into_iter().enumerate() {
        assert_eq!(rows_at(&replica, stamp), format!("a={round} b=cold c={round} d={round}"));
    }
}

fn page_ends_among_keys_that_did_not_exist(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put("z", "1")]);
    let stamp = last(&replica);
    let large = "v".repeat(1 << 20);
    replica.write_ok((0..9).map(|number| put(&format!("k{number}"), &large)).collect());
    let mut scan = replica.shard.read_at(Moment { stamp, hold: None }).unwrap().unwrap().scan(&ScanRange::default());
    let pages = std::iter::from_fn(|| scan.next(usize::MAX, usize::MAX).unwrap());
    assert_eq!(pages.map(|rows| text_of(&rows)).collect::<Vec<_>>(), ["", "z=1"]);
}

fn expiry_changes_no_moment(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put_ttl("a", "1", 100), put_ttl("b", "1", 100)]);
    let written = last(&replica);
    let expiry = Stamp::from_ms(replica.time_ms + 100);
    replica.time_ms += 150;
    replica.write_ok(vec![put("b", "2")]);
    for removed in [1, 0] {
        assert_eq!(rows_at(&replica, written), "a=1 b=1");
        assert_eq!(rows_at(&replica, Stamp(expiry.0 - 1)), "a=1 b=1");
        assert_eq!(rows_at(&replica, expiry), "");
        assert_eq!(pass(&mut replica, 1), Outcome::Maintained { removed, more: false });
    }
}

fn large_undo_rows_end_commands_and_batches(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    let large = "v".repeat(1 << 20);
    replica.write_ok((0..18).map(|number| put_ttl(&number.to_string(), &large, 10)).collect());
    let stamp = last(&replica);
    let expire = Command::Maintain { up_to_ms: replica.time_ms + 10 };
    let entries: Vec<_> = (0..5).map(|_| replica.log(vec![expire.clone()])).collect();
    let mut expected = vec![Outcome::Maintained { removed: 4, more: true }; 4];
    expected.push(Outcome::Maintained { removed: 2, more: false });
    assert_eq!(replica.shard.apply(&entries).unwrap().concat(), expected);
    let past = replica.shard.read_at(Moment { stamp, hold: None }).unwrap().unwrap();
    assert_eq!(scan_all(&past, &ScanRange { keys_only: true, ..ScanRange::default() }, 99).len(), 18);
}

fn late_resolve_takes_its_place_among_the_stamps(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put("a", "0"), put("b", "0")]);
    let before = last(&replica);
    let (id, commit) = prepared(&mut replica, vec![write(put("a", "1")), write(delete("b")), get("c")]);
    replica.time_ms += 10;
    replica.write_ok(vec![put("d", "2")]);
    let blockers = |key, stamp| replica.shard.blockers_at(&Footprint::of_get(bytes(key)), stamp).len();
    assert_eq!([blockers("a", before), blockers("a", commit), blockers("c", commit)], [0, 1, 0]);
    resolve(&mut replica, id, commit);
    assert_eq!(rows_at(&replica, before), "a=0 b=0");
    assert_eq!(rows_at(&replica, commit), "a=1");
    assert_eq!(rows_at(&replica, last(&replica)), "a=1 d=2");
    pass(&mut replica, 2 * HOUR_MS);
    assert_eq!(sweep(&replica), 0);
}

fn expiry_does_not_overtake_a_transaction(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put_ttl("a", "0", 10), put_ttl("b", "0", 100)]);
    replica.time_ms += 20;
    let (id, commit) = prepared(&mut replica, vec![write(put("a", "1")), write(delete("b"))]);
    assert_eq!(pass(&mut replica, 200), Outcome::Maintained { removed: 0, more: false });
    resolve(&mut replica, id, commit);
    assert_eq!(rows_at(&replica, Stamp(commit.0 - 1)), "b=0");
    assert_eq!(rows_at(&replica, commit), "a=1");
}

fn read_only_part_is_evaluated_in_the_past(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put("a", "1"), put_ttl("b", "1", 10)]);
    let stamp = last(&replica);
    let reads = part(vec![get("a"), get("c"), Step::Scan(Span::of(Table::Data, PlacementRange::all()), 0)]);
    let (then, _) = replica.shard.read_unless_locked(&reads).unwrap().unwrap();
    replica.write_ok(vec![delete("a"), put("c", "2")]);
    pass(&mut replica, 10);
    let past = replica.shard.read_at(Moment { stamp, hold: None }).unwrap().unwrap();
    assert_eq!(past.evaluate(&reads).unwrap(), then);
    let results = then.unwrap();
    assert_eq!((&results[1].found, text_of(&results[2].rows).as_str()), (&Previous::Absent, "a=1 b=1"));
    for step in [write(put("a", "3")), Step::Scan(Span::of(Table::Leases, PlacementRange::all()), 0)] {
        assert!(matches!(past.evaluate(&part(vec![step])), Err(StorageError::Refused(_))));
    }
}

fn versions_of_a_key_come_in_pages(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "0")]);
    replica.apply(vec![Command::Configure(keeping(HOUR_MS))]);
    let mut stamps = Vec::new();
    for operation in [put("a", "1"), delete("a"), put("a", "3")] {
        replica.write_ok(vec![put("aa", "other"), operation]);
        stamps.push(Some(last(&replica)));
    }
    let list = |replica: &TestReplica<'_>, versions_max, bytes_max| {
        let mut found = Vec::new();
        let mut before = None;
        loop {
            let page = replica.shard.key_versions(b"a", VersionsPage { before, versions_max, bytes_max }).unwrap();
            assert!((1..=versions_max).contains(&page.versions.len()));
            found.extend(
                page.versions.into_iter().map(|it| (it.entry.and_then(|entry| entry.value), it.from, it.until)),
            );
            before = page.next;
            if before.is_none() {
                return found;
            }
        }
    };
    let expected = [
        (Some(bytes("3")), stamps[2], None),
        (None, stamps[1], stamps[2]),
        (Some(bytes("1")), stamps[0], stamps[1]),
        (Some(bytes("0")), None, stamps[0]),
    ];
    for (versions_max, bytes_max) in [(1, 99), (3, 99), (99, 0), (99, 99)] {
        assert_eq!(list(&replica, versions_max, bytes_max), expected);
    }
    replica.apply(vec![Command::Configure(settings())]);
    assert_eq!(list(&replica, 9, 99), [(Some(bytes("3")), None, None)], "before the sweep too");
}

fn load_raises_the_floor(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put("a", "1")]);
    let stamp = last(&replica);
    let entry = replica.shard.get(b"a").unwrap().entry.unwrap();
    run(&mut replica, Command::Backup(BackupCommand::Load { rows: vec![Row { key: bytes("b"), entry }] }.into()));
    let floor = last(&replica);
    assert_eq!(read(&replica.shard, stamp, None), Err(HistoryRefusal::BelowFloor { floor, cause: FloorCause::Load }));
    assert_eq!(rows_at(&replica, floor), "a=1 b=1");
}

fn idle_shard_frees_its_history(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    for _ in 0..3 {
        replica.write_ok((0..2_100).map(|number| put(&number.to_string(), "")).collect());
    }
    replica.time_ms += HOUR_MS / 2;
    replica.write_ok(vec![put("0", "newer")]);
    assert!(!replica.shard.needs_history_sweep() && !replica.shard.needs_leader());
    replica.time_ms = replica.state().next_due_ms().unwrap();
    pass(&mut replica, 0);
    assert!(replica.shard.sweep_history().unwrap(), "one step is bounded");
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(sweep(&replica), 2, "the newer undo row and its index");
    replica.time_ms = replica.state().next_due_ms().unwrap();
    pass(&mut replica, 0);
    assert_eq!((sweep(&replica), replica.state().history.unwrap().bytes()), (0, 0));
    assert_eq!(replica.state().next_due_ms(), None);
}

fn raft_snapshot_replaces_the_history(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put("a", "1")]);
    let stamp = last(&replica);
    run(&mut replica, Command::History(HistoryCommand::Keep { at: Some(stamp), keep_ms: 9, name: None }));
    replica.write_ok(vec![delete("a"), put("b", "2")]);
    let elsewhere = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
    transfer(&replica.shard, &elsewhere);
    let contents = replica.contents();
    replica.write_ok(vec![put("c", "undone by the install")]);
    transfer(&elsewhere, &replica.shard);
    replica.lose_power();
    assert_eq!(replica.contents(), contents);
    assert_eq!(rows_at(&replica, stamp), "a=1");
    assert_eq!(sweep(&replica), 3 + 2 + 1, "undo rows, index rows and the holds");
    replica.shard.remove(None, &[1]).unwrap();
    assert_eq!(everything(&replica), []);
}
