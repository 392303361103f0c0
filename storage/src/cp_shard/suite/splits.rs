//! CP suite cases for splits: the seal, what the children inherit and rebuild, claims, and split points.

use super::{
    Case, Fixture,
    collections::{commit, commit_command, ids_of, paged, put_ok, rotation, step, stored_rows},
    failpoint::FaultyEngine,
    fixture::{SPEC, TestReplica, apply_next, bytes, contents_of, delete, increment, put, put_ttl, settings},
    history::{HOUR_MS, keeping, last, read, transfer},
    ranges::everything,
    transactions::{get, id, part, prepare, run, write},
};
use crate::{
    backup::BackupCommand,
    bounds::{BoundSettings, ROW_OVERHEAD_BYTES},
    changelog::{ChangeSource, RingBudget},
    command::{Command, Condition, Operation, Outcome, Settings, WriteCommand},
    cp_shard::{
        BOUND_STEP_ROWS_MAX, CpShard, ScanRange, ShardSpec,
        claims::{self, Claim},
        kept_rows::RangePart,
        orphans::Orphans,
    },
    engine::{Batch, ColumnFamily, mem::MemDisk},
    error::StorageError,
    history::{HistoryCommand, HoldName, Moment},
    keys::{self, MetaKind},
    pages::{PageCounts, PageRead},
    split::{ChildPlan, SplitCommand, SplitPlan, SplitRefusal},
    txn::{Commit, Footprint, Hold, Step, TxnCommand, TxnOutcome, lease::LeaseId, watch::marker},
};
use bytes::Bytes;
use kvorum_api::{LogPosition, OperatorId, PlacementRange, ShardId};
use std::{ops::Range, sync::Arc};

pub(super) const CASES: &[Case] = &[
    ("children_take_over_at_the_seal_across_a_crash", children_take_over_at_the_seal_across_a_crash),
    ("sealed_shard_only_finishes_transactions", sealed_shard_only_finishes_transactions),
    ("seal_and_cancel_exclude_each_other", seal_and_cancel_exclude_each_other),
    ("read_that_races_the_seal_fails", read_that_races_the_seal_fails),
    ("both_children_answer_a_repeated_request", both_children_answer_a_repeated_request),
    ("leases_go_to_the_first_child_and_markers_to_both", leases_go_to_the_first_child_and_markers_to_both),
    ("expiry_is_rebuilt_across_a_crash_and_another_split", expiry_is_rebuilt_across_a_crash_and_another_split),
    ("full_cache_takes_writes_while_it_is_counted", full_cache_takes_writes_while_it_is_counted),
    ("full_cache_stays_near_its_bound_across_a_split", full_cache_stays_near_its_bound_across_a_split),
    ("pages_and_marks_are_counted_again", pages_and_marks_are_counted_again),
    ("splice_that_is_retried_in_a_child_applies_once", splice_that_is_retried_in_a_child_applies_once),
    ("inherited_history_is_kept_and_then_swept", inherited_history_is_kept_and_then_swept),
    ("sealed_parent_never_touches_the_rows", sealed_parent_never_touches_the_rows),
    ("sealed_snapshot_keeps_the_rows_of_a_late_replica", sealed_snapshot_keeps_the_rows_of_a_late_replica),
    ("split_point_halves_the_bytes_at_an_allowed_key", split_point_halves_the_bytes_at_an_allowed_key),
];

const LOW: u64 = 20;
const HIGH: u64 = 21;

const REFUSED: Outcome = Outcome::OutOfRange { epoch: LOW };

/// A split at `key` into the shards `first` and `first` + 1. Its operator and their epoch are `first` too.
pub(crate) fn plan(key: &str, first: u64) -> SplitPlan {
    let position = LogPosition { term: 1, index: 5 };
    let child = |shard| ChildPlan { shard: ShardId(shard), epoch: first, position, membership: bytes("members") };
    SplitPlan { operator: OperatorId(first), key: bytes(key), children: [child(first), child(first + 1)] }
}

/// The command that splits a shard at `key` into the shards `first` and `first` + 1.
#[must_use]
pub fn seal(key: &str, first: u64) -> Command {
    Command::Split(SplitCommand::Seal(plan(key, first)).into())
}

fn open(replica: &TestReplica<'_>, shard: u64) -> Arc<CpShard> {
    CpShard::open(replica.engine.clone(), ShardSpec { shard: ShardId(shard), ..SPEC }).unwrap()
}

/// Splits the test shard at `m`, and opens its children.
fn split(replica: &mut TestReplica<'_>) -> [Arc<CpShard>; 2] {
    let outcome = run(replica, Command::Split(SplitCommand::Seal(plan("m", LOW)).into()));
    assert!(matches!(outcome, TxnOutcome::Sealed(_)), "{outcome:?}");
    [open(replica, LOW), open(replica, HIGH)]
}

fn plain(operations: Vec<Operation>) -> Command {
    Command::Write(WriteCommand { request: None, principal: None, operations })
}

fn apply_one(shard: &CpShard, time_ms: u64, command: Command) -> Outcome {
    apply_next(shard, time_ms, vec![command]).remove(0)
}

fn write_ok(shard: &CpShard, time_ms: u64, operations: Vec<Operation>) {
    let outcome = apply_one(shard, time_ms, plain(operations));
    assert!(matches!(outcome, Outcome::Written { applied: true, .. }), "{outcome:?}");
}

/// Applies `Maintain`, and shrinks by expiry, until nothing is due.
fn settle(shard: &CpShard, time_ms: u64) {
    while shard.state().next_due_ms().is_some_and(|due_ms| due_ms <= time_ms) {
        apply_next(shard, time_ms, vec![Command::Maintain { up_to_ms: time_ms }, Command::Evict(Vec::new())]);
    }
}

fn keys_of(shard: &CpShard) -> Vec<Bytes> {
    let rows = shard.scan(ScanRange::default()).unwrap().next(usize::MAX, usize::MAX).unwrap();
    rows.into_iter().map(|row| row.key).collect()
}

fn rows_in(replica: &TestReplica<'_>, column: ColumnFamily) -> usize {
    everything(replica).iter().filter(|row| row.0 == column).count()
}

fn meta_rows(replica: &TestReplica<'_>, kind: MetaKind, shard: ShardId) -> usize {
    let range = keys::meta_range(kind, shard);
    everything(replica).iter().filter(|(column, key, _)| *column == ColumnFamily::Meta && range.contains(key)).count()
}

fn is_refused<T>(result: Result<T, StorageError>) -> bool {
    matches!(result, Err(StorageError::OutOfRange { epoch: LOW }))
}

fn children_take_over_at_the_seal_across_a_crash(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put("a", "1"), put_ttl("z", "1", 500)]);
    run(&mut replica, TxnCommand::SetDropEpoch { epoch: 2 });
    replica.engine.flush().unwrap();
    let outcomes = replica.apply(vec![plain(vec![put("m", "1")]), seal("m", LOW), plain(vec![put("b", "late")])]);
    let sealed = replica.shard.sealed().unwrap();
    assert_eq!(outcomes[1..], [Outcome::Txn(Box::new(TxnOutcome::Sealed(sealed.clone()))), REFUSED]);
    assert_eq!((sealed.index, sealed.last_seq), (4, 3));
    replica.apply(vec![Command::Maintain { up_to_ms: replica.time_ms }]);
    let written = everything(&replica);

    replica.lose_power();
    replica.replay(10);
    assert_eq!(everything(&replica), written);
    let parent = replica.state();
    assert_eq!((parent.range(), parent.next_due_ms()), (None, None));
    assert_eq!(replica.changes(1).len(), 3);
    let low = open(&replica, LOW);
    let high = open(&replica, HIGH);
    assert_eq!(keys_of(&low), ["a"]);
    assert_eq!(keys_of(&high), ["m", "z"]);
    for child in [low.state(), high.state()] {
        assert_eq!(child.applied.position, Some(LogPosition { term: 1, index: 5 }));
        assert_eq!(child.applied.membership, "members");
        assert_eq!((child.last_version, child.drop_epoch), (parent.last_version, 2));
        assert_eq!((child.logged_time_ms, child.request_horizon_ms), (replica.time_ms, parent.request_horizon_ms));
        assert_eq!((child.change_oldest_seq, child.change_next_seq, child.change_bytes), (4, 4, 0));
    }
    assert_eq!(apply_one(&low, replica.time_ms, plain(vec![put("m", "2")])), REFUSED);
    write_ok(&high, replica.time_ms, vec![put("m", "2")]);
    assert!(high.state().last_version > parent.last_version);
}

fn sealed_shard_only_finishes_transactions(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let TxnCommand::Commit(local) = commit_command(&replica, vec![write(put("a", "1"))]) else { unreachable!() };
    let decided = Commit { participants: vec![ShardId(1)], ..local };
    let TxnOutcome::Finished(finished) = run(&mut replica, TxnCommand::Commit(decided.clone())) else { panic!() };
    let reader = replica.shard.attach(&RingBudget::new(1 << 20)).unwrap();
    let [low, _] = split(&mut replica);
    assert!(reader.has_more() && reader.head().is_sealed);
    assert_eq!(replica.shard.current_row(b"a").unwrap(), low.get(b"a").unwrap().entry);

    let rows = stored_rows(&replica.shard);
    let late = id(&replica, 50);
    let refused = [
        TxnCommand::Commit(decided.clone()).into(),
        TxnCommand::Prepare { id: late, primary: ShardId(1), part: part(vec![write(put("b", "1"))]) }.into(),
        TxnCommand::Reserve { id: late, footprint: Footprint::of_steps(&[(0, get("a"))], Hold::Reservation) }.into(),
        Command::Backup(BackupCommand::Barrier.into()),
        Command::Backup(BackupCommand::Load { rows: Vec::new() }.into()),
        Command::History(HistoryCommand::Keep { at: None, keep_ms: 1_000, name: None }),
    ];
    for command in refused {
        assert_eq!(replica.apply(vec![command]), [REFUSED]);
    }
    assert_eq!(
        replica.apply(vec![Command::Configure(Settings { epoch: 30, ..keeping(HOUR_MS) })]),
        [Outcome::Configured]
    );
    assert_eq!((replica.state().range(), replica.state().history), (None, None));
    assert_eq!(replica.write(vec![put("a", "2")]), REFUSED);
    assert_eq!(stored_rows(&replica.shard), rows);

    assert_eq!(low.pending_transactions(), []);
    assert_eq!(run(&mut replica, TxnCommand::Abort { id: decided.id }), TxnOutcome::Decided(finished.version));
    assert_eq!(run(&mut replica, TxnCommand::Abort { id: late }), TxnOutcome::Decided(None));
    run(&mut replica, TxnCommand::Forget { ids: vec![decided.id] });
    assert!(!replica.shard.needs_leader());
    run(&mut replica, TxnCommand::SetDropEpoch { epoch: 1 });
    assert_eq!(replica.shard.frozen_epoch(), Some(1));
}

fn seal_and_cancel_exclude_each_other(fixture: &mut dyn Fixture) {
    let range = PlacementRange { start: bytes("c"), end: Some(bytes("x")) };
    let mut replica = TestReplica::with_settings(fixture, Settings { range, ..settings() });
    let attempt = |replica: &mut TestReplica<'_>, key, first| {
        run(replica, Command::Split(SplitCommand::Seal(plan(key, first)).into()))
    };
    for key in ["", "c", "x"] {
        assert_eq!(attempt(&mut replica, key, LOW), TxnOutcome::SplitRefused(SplitRefusal::KeyOutside));
    }
    for first in [1, SPEC.shard.0] {
        assert_eq!(attempt(&mut replica, "m", first), TxnOutcome::SplitRefused(SplitRefusal::InvalidChildren));
    }
    let txn = id(&replica, 1);
    prepare(&mut replica, txn, vec![Step::Get(LeaseId(1).live_row())]);
    assert_eq!(replica.shard.blockers(&Footprint::whole_shard(), None).len(), 1);
    assert_eq!(attempt(&mut replica, "m", LOW), TxnOutcome::Locked);
    run(&mut replica, TxnCommand::Resolve { id: txn, commit: None });
    run(&mut replica, TxnCommand::SetDropEpoch { epoch: 1 });
    assert_eq!(attempt(&mut replica, "m", LOW), TxnOutcome::Frozen);
    run(&mut replica, TxnCommand::SetDropEpoch { epoch: 2 });

    for operator in [LOW, 10] {
        assert_eq!(
            run(&mut replica, Command::Split(SplitCommand::CancelSplit { operator: OperatorId(operator) }.into())),
            TxnOutcome::Done
        );
    }
    let other = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
    transfer(&replica.shard, &other);
    let cancelled = TxnOutcome::SplitRefused(SplitRefusal::Cancelled);
    assert_eq!(attempt(&mut replica, "m", LOW), cancelled);
    assert_eq!(apply_one(&other, replica.time_ms, seal("m", LOW)), Outcome::Txn(Box::new(cancelled)));
    assert_eq!(claims::claims(&*replica.engine).unwrap().len(), 1, "no refusal has left a child");

    let sealed = attempt(&mut replica, "m", 30);
    assert_eq!(sealed, TxnOutcome::Sealed(replica.shard.sealed().unwrap()));
    assert_eq!(attempt(&mut replica, "p", 40), sealed);
    assert_eq!(
        run(&mut replica, Command::Split(SplitCommand::CancelSplit { operator: OperatorId(30) }.into())),
        sealed
    );
}

fn read_that_races_the_seal_fails(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, keeping(HOUR_MS));
    replica.write_ok(vec![put("a", "parent")]);
    let moment = Moment { stamp: last(&replica), hold: None };
    let faulty = FaultyEngine::new(replica.engine.clone(), u64::MAX);
    let parent = CpShard::open(faulty.clone(), SPEC).unwrap();
    let mut pinned = parent.scan(ScanRange::default()).unwrap();
    let reader = parent.clone();
    let engine = replica.engine.clone();
    let time_ms = replica.time_ms;
    // The seal is in the engine, and the parent has not published it yet.
    faulty.after_write(move || {
        let child = CpShard::open(engine, ShardSpec { shard: ShardId(LOW), ..SPEC }).unwrap();
        write_ok(&child, time_ms, vec![put("a", "child")]);
        assert!(is_refused(reader.get(b"a")));
        assert!(is_refused(reader.scan(ScanRange::default())));
        assert!(is_refused(reader.read_at(moment)));
    });
    apply_one(&parent, time_ms, seal("m", LOW));
    assert_eq!(open(&replica, LOW).get(b"a").unwrap().entry.unwrap().value.unwrap(), "child");
    assert_eq!(pinned.next(100, 100).unwrap()[0].entry.value, Some(bytes("parent")));
    assert!(is_refused(parent.get_cached(b"a")));
    assert!(is_refused(parent.read_unless_locked(&part(vec![Step::Get(LeaseId(1).live_row())]))));
    assert!(is_refused(parent.read_pages(&PageRead { key: bytes("a"), generation: 1, ids: vec![1], bytes_max: 100 })));
    assert!(is_refused(parent.row_snapshot(&ScanRange::default(), time_ms)));
    assert!(is_refused(parent.split_point(&Bytes::copy_from_slice)));
}

fn both_children_answer_a_repeated_request(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let TxnCommand::Commit(txn) = commit_command(&replica, vec![write(increment("a", 1))]) else { unreachable!() };
    run(&mut replica, TxnCommand::Commit(txn.clone()));
    let operations = vec![increment("a", 1), increment("z", 1)];
    let batch = WriteCommand { request: Some(replica.id(5, 1, 0)), principal: None, operations };
    replica.apply(vec![Command::Write(batch.clone()), seal("m", LOW)]);
    let rows = stored_rows(&replica.shard);
    assert_eq!(replica.apply(vec![Command::Write(batch.clone())]), [REFUSED]);
    let batch_as_commit = TxnCommand::Commit(Commit { request: batch.request, ..txn.clone() });
    let commit_as_batch = WriteCommand { request: txn.request, ..batch.clone() };
    for shard in [LOW, HIGH] {
        let child = open(&replica, shard);
        for retry in [Command::Write(batch.clone()), Command::Txn(batch_as_commit.clone().into())] {
            let outcome = apply_one(&child, replica.time_ms, retry);
            assert!(matches!(outcome, Outcome::Written { applied: true, repeated: true, .. }), "{outcome:?}");
        }
        let outcome = apply_one(&child, replica.time_ms, Command::Write(commit_as_batch.clone()));
        let Outcome::Txn(outcome) = outcome else { panic!("{outcome:?}") };
        assert!(matches!(*outcome, TxnOutcome::Finished(finished) if finished.repeated));
        apply_next(&child, replica.time_ms + HOUR_MS, Vec::new());
    }
    assert_eq!(stored_rows(&replica.shard), rows);
    for shard in [SPEC.shard, ShardId(LOW), ShardId(HIGH)] {
        assert_eq!(meta_rows(&replica, MetaKind::Outcome, shard), 0, "idle clients are evicted");
    }
}

fn leases_go_to_the_first_child_and_markers_to_both(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let rows = [LeaseId(1).live_row(), LeaseId(1).attachment_row(b"z"), marker(b"a"), marker(b"z")];
    commit(&mut replica, rows.into_iter().map(Step::Ensure).collect()).unwrap();
    let version = replica.state().last_version;
    let [low, high] = split(&mut replica);
    assert_eq!([&replica.shard, &low, &high].map(|shard| shard.leases().len()), [0, 1, 0]);
    assert_eq!([SPEC.shard.0, LOW, HIGH].map(|shard| meta_rows(&replica, MetaKind::Lease, ShardId(shard))), [0, 4, 2]);
    for (child, key) in [(low, "a"), (high, "z")] {
        let check = part(vec![Step::Check(marker(key.as_bytes()), Condition::Version(version))]);
        let is_unchanged = || child.read_unless_locked(&check).unwrap().unwrap().0.is_ok();
        assert!(is_unchanged());
        write_ok(&child, replica.time_ms, vec![put(key, "1"), delete(key)]);
        assert!(!is_unchanged());
    }
}

/// Puts for more rows below `m` than one step of a rebuild reads.
fn many_puts(ttl_ms: u64) -> Vec<Operation> {
    (0..BOUND_STEP_ROWS_MAX + 100).map(|number| put_ttl(&format!("k{number:04}"), "1", ttl_ms)).collect()
}

fn expiry_is_rebuilt_across_a_crash_and_another_split(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1"), put_ttl("l", "1", 100), put_ttl("z", "1", 100)]);
    replica.write_ok(many_puts(100));
    let [low, _] = split(&mut replica);
    assert_eq!(meta_rows(&replica, MetaKind::Expiry, SPEC.shard), 0);
    let now_ms = replica.time_ms;
    let expire = Command::Maintain { up_to_ms: now_ms };
    assert_eq!(apply_one(&low, now_ms, expire), Outcome::Maintained { removed: 0, more: true });
    // One key on each side of the cursor loses its expiry.
    write_ok(&low, now_ms, vec![put("k0000", "2"), put("l", "2")]);
    replica.engine.flush().unwrap();
    drop(low);
    replica.lose_power();

    let low = open(&replica, LOW);
    assert!(low.state().is_rebuilding());
    apply_one(&low, now_ms, seal("k0002", 30));
    for shard in [30, 31, HIGH] {
        let child = open(&replica, shard);
        settle(&child, now_ms + 100);
        assert_eq!(child.state().next_due_ms(), None);
    }
    let left: Vec<Bytes> = stored_rows(&replica.shard).into_iter().map(|row| row.key).collect();
    assert_eq!(left, ["a", "k0000", "l"]);
}

fn full_cache_takes_writes_while_it_is_counted(fixture: &mut dyn Fixture) {
    const ROW: u64 = ROW_OVERHEAD_BYTES + 6;
    let bounded =
        |rows| BoundSettings { bytes_max: rows * ROW, default_ttl_ms: 0, changed_ms: 1, ..Default::default() };
    let puts = many_puts(HOUR_MS);
    let mut replica =
        TestReplica::with_settings(fixture, Settings { bounds: bounded(puts.len() as u64), ..settings() });
    replica.write_ok(puts);
    let [low, high] = split(&mut replica);
    let now_ms = replica.time_ms;
    let share = Settings { bounds: bounded(4_000), ..low.state().settings.unwrap() };
    assert_eq!(apply_one(&low, now_ms, Command::Configure(share)), Outcome::Configured);
    let mut steps = 0;
    while low.state().has_cleanup() {
        write_ok(&low, now_ms, vec![put_ttl(&format!("a{steps:04}"), "1", 2 * HOUR_MS)]);
        write_ok(&low, now_ms, vec![put_ttl(&format!("l{steps:04}"), "1", 2 * HOUR_MS)]);
        apply_one(&low, now_ms, Command::Maintain { up_to_ms: now_ms });
        apply_one(&low, now_ms, Command::Evict(Vec::new()));
        steps += 1;
    }
    assert!(steps > 1);
    write_ok(&low, now_ms, vec![put_ttl("b0000", "1", HOUR_MS)]);
    let rows = keys_of(&low).len() as u64;
    assert!((3_900..=4_000).contains(&rows), "{rows}");
    assert_eq!(low.state().usage.unwrap().bytes, rows * ROW);
    settle(&high, now_ms);
    assert_eq!(high.state().usage.unwrap().bytes, 0);
}

/// The lower child inherits every row, and the upper one none.
fn full_cache_stays_near_its_bound_across_a_split(fixture: &mut dyn Fixture) {
    const ROW: u64 = ROW_OVERHEAD_BYTES + 6;
    let puts = many_puts(HOUR_MS);
    let share = puts.len();
    let bounds =
        BoundSettings { bytes_max: share as u64 * ROW, default_ttl_ms: 0, changed_ms: 1, ..Default::default() };
    let mut replica = TestReplica::with_settings(fixture, Settings { bounds, ..settings() });
    replica.write_ok(puts);
    let [low, high] = split(&mut replica);
    let now_ms = replica.time_ms;
    let batch = |prefix: char, numbers: Range<usize>| -> Vec<Operation> {
        numbers.map(|number| put_ttl(&format!("{prefix}{number:04}"), "1", 2 * HOUR_MS)).collect()
    };
    let fill = |shard: &CpShard, prefix: char| {
        for first in (0..600).step_by(100) {
            write_ok(shard, now_ms, batch(prefix, first..first + 100));
        }
        let rows = keys_of(&low).len() + keys_of(&high).len();
        assert!((share..=share + share / 8).contains(&rows), "{rows} rows after those with {prefix}");
    };
    write_ok(&high, now_ms, batch('x', 0..200));
    apply_one(&low, now_ms, Command::Maintain { up_to_ms: now_ms });
    assert!(low.state().usage.unwrap().is_counting());
    // On both sides of the count's position.
    fill(&low, 'a');
    fill(&low, 'l');
    settle(&low, now_ms);
    settle(&high, now_ms);
    assert_eq!(low.state().usage.unwrap().bytes, keys_of(&low).len() as u64 * ROW);
    // Each still has the whole share in its settings.
    fill(&low, 'b');
    fill(&high, 'y');
    write_ok(&high, now_ms, batch('z', 0..1_000));
    assert_eq!(keys_of(&high).len(), 1_000, "a write is taken although too little can be evicted");

    let own = Settings { bounds: BoundSettings { changed_ms: 2, ..bounds }, ..high.state().settings.unwrap() };
    assert_eq!(apply_one(&high, now_ms, Command::Configure(own)), Outcome::Configured);
    write_ok(&high, now_ms, batch('w', 0..1_000));
    assert_eq!(keys_of(&high).len(), 2_000, "a share of its own ends the allowance");
}

fn pages_and_marks_are_counted_again(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let ids: Vec<u64> = (0..BOUND_STEP_ROWS_MAX as u64 + 2).collect();
    put_ok(&mut replica, paged("a", 1, &[], &ids));
    put_ok(&mut replica, paged("y", 2, &[], &[1, 2]));
    put_ok(&mut replica, paged("z", 3, &[], &[1, 2, 3]));
    replica.write_ok(vec![delete("z")]);
    let [low, high] = split(&mut replica);
    let now_ms = replica.time_ms;
    apply_one(&low, now_ms, Command::Maintain { up_to_ms: now_ms });
    assert!(low.state().is_rebuilding());
    // Removes a page that is counted, and adds two that are not.
    let edited = [&ids[1..], &[9_000, 9_001]].concat();
    apply_one(&low, now_ms, Command::Txn(commit_command(&replica, vec![step(paged("a", 1, &ids, &edited))]).into()));
    settle(&low, now_ms);
    settle(&high, now_ms);
    assert_eq!(low.state().pages, PageCounts { pages: edited.len() as u64, marks: 0 });
    assert_eq!(high.state().pages, PageCounts { pages: 2, marks: 0 });
    assert_eq!(replica.state().pages, PageCounts::default());
    assert_eq!(rows_in(&replica, ColumnFamily::Locks), edited.len() + 2);
}

fn splice_that_is_retried_in_a_child_applies_once(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    put_ok(&mut replica, paged("z", 1, &[], &Vec::from_iter(0..100)));
    let early = commit_command(&replica, vec![rotation(&replica.shard, "z")]);
    run(&mut replica, early.clone());
    let late = commit_command(&replica, vec![rotation(&replica.shard, "z")]);
    let [_, high] = split(&mut replica);
    assert_eq!(replica.apply(vec![late.clone().into()]), [REFUSED]);
    // A retry's base is gone, but a failed condition would make the writer run its command again.
    for (command, is_repeated) in [(early, true), (late.clone(), false), (late, true)] {
        let outcome = apply_one(&high, replica.time_ms, command.into());
        let Outcome::Txn(outcome) = outcome else { panic!("{outcome:?}") };
        assert!(matches!(*outcome, TxnOutcome::Finished(it) if it.repeated == is_repeated && it.verdict.is_ok()));
    }
    settle(&high, replica.time_ms);
    assert_eq!(ids_of(&stored_rows(&high)[0].entry), Vec::from_iter(2..102_u64));
    assert_eq!(high.state().pages, PageCounts { pages: 100, marks: 0 });
}

fn inherited_history_is_kept_and_then_swept(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1"), put("z", "1")]);
    let name = Some(HoldName { id: 9, owner: None, keyspaces: Vec::new() });
    run(&mut replica, Command::History(HistoryCommand::Keep { at: None, keep_ms: 60_000, name }));
    let held = last(&replica);
    replica.write_ok(many_puts(HOUR_MS));
    replica.apply(vec![plain(vec![put("a", "2"), delete("z")]), seal("m", LOW)]);
    let now_ms = replica.time_ms;
    apply_one(&open(&replica, HIGH), now_ms, seal("x", 30));
    let undo_rows = rows_in(&replica, ColumnFamily::History);
    let shards = [SPEC.shard.0, LOW, HIGH, 30, 31].map(|shard| open(&replica, shard));
    let counted = |at: usize| shards[at].state().history.unwrap().bytes();
    assert!(counted(1).abs_diff(counted(3) + counted(4)) < 8, "each split halves the count");
    let sweep_all = || {
        for shard in &shards {
            while shard.sweep_history().unwrap() {}
        }
    };
    sweep_all();
    assert_eq!(rows_in(&replica, ColumnFamily::History), undo_rows);
    assert_eq!(read(&shards[1], held, Some(9)).unwrap(), "a=1");
    let moved = CpShard::open(MemDisk::new().open(), shards[4].spec()).unwrap();
    transfer(&shards[4], &moved);
    assert_eq!(read(&moved, held, Some(9)).unwrap(), "z=1");

    for shard in &shards {
        settle(shard, now_ms + 120_000);
    }
    sweep_all();
    assert_eq!(rows_in(&replica, ColumnFamily::History), 0);
    for shard in &shards {
        assert_eq!(meta_rows(&replica, MetaKind::UndoIndex, shard.spec().shard), 0);
        assert_eq!(meta_rows(&replica, MetaKind::Holds, shard.spec().shard), 0);
    }
}

fn sealed_parent_never_touches_the_rows(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1"), put("z", "1")]);
    let unsealed = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
    transfer(&replica.shard, &unsealed);
    let [low, high] = split(&mut replica);
    write_ok(&low, replica.time_ms, vec![put("a", "2")]);
    let contents = [contents_of(&low), contents_of(&high)];
    let claim_of = |shard: &CpShard| Claim {
        shard: shard.spec().shard,
        keyspace: Some(SPEC.keyspace),
        range: shard.state().range().unwrap().clone(),
    };
    assert_eq!(claims::claims(&*replica.engine).unwrap(), [claim_of(&low), claim_of(&high)]);

    let mut snapshot = unsealed.snapshot().unwrap();
    let mut receiver = replica.shard.receive_snapshot(2).unwrap();
    while let Some(chunk) = snapshot.next_chunk(200).unwrap() {
        receiver.put_chunk(&chunk).unwrap();
    }
    let outdated = receiver.finish().unwrap();
    assert!(matches!(replica.shard.install(&outdated), Err(StorageError::Refused(_))));
    transfer(&replica.shard, &unsealed);
    transfer(&unsealed, &replica.shard);
    replica.shard.remove(Some(&outdated), &[1, 2]).unwrap();
    assert_eq!([contents_of(&low), contents_of(&high)], contents);

    let erase = |shard| Orphans { shards: vec![ShardId(shard)], stages: Vec::new() }.erase(&*replica.engine, &[]);
    erase(HIGH).unwrap();
    assert_eq!(claims::claims(&*replica.engine).unwrap(), [claim_of(&low)]);
    assert_eq!(rows_in(&replica, ColumnFamily::Data), 1);
    erase(LOW).unwrap();
    assert_eq!(everything(&replica), []);
}

fn sealed_snapshot_keeps_the_rows_of_a_late_replica(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1"), put_ttl("z", "1", 100)]);
    replica.engine.flush().unwrap();
    let leader = CpShard::open(MemDisk::new().open(), SPEC).unwrap();
    leader.apply(&replica.log).unwrap();
    apply_one(&leader, replica.time_ms, seal("m", LOW));
    let mut snapshot = leader.snapshot().unwrap();
    let mut receiver = replica.shard.receive_snapshot(1).unwrap();
    while let Some(chunk) = snapshot.next_chunk(200).unwrap() {
        receiver.put_chunk(&chunk).unwrap();
    }
    let staged = receiver.finish().unwrap();
    // The power fails after each step, and once more before the journal has recorded the end.
    for steps in (0..5).chain([u64::MAX; 2]) {
        let installed = CpShard::open(FaultyEngine::new(replica.engine.clone(), steps), SPEC).unwrap().install(&staged);
        assert!(installed.is_ok() || steps < u64::MAX, "{installed:?}");
        replica.engine.flush().unwrap();
        replica.lose_power();
        assert_eq!(rows_in(&replica, ColumnFamily::Data), 2, "after {steps} steps");
    }
    assert_eq!(replica.shard.applied_hash(), leader.applied_hash());
    assert_eq!(replica.shard.sealed(), leader.sealed());
    let claimants: Vec<u64> = claims::claims(&*replica.engine).unwrap().iter().map(|claim| claim.shard.0).collect();
    assert_eq!(claimants, [LOW, HIGH]);

    let high = open(&replica, HIGH);
    assert_eq!(high.get(b"z").unwrap().entry, None, "kept rows are not served");
    high.adopt_kept_rows(LogPosition { term: 0, index: 1 }).unwrap();
    assert!(high.get(b"z").unwrap().entry.is_some());
    // A claim that outlived a rollback to an older release touches no replica that has its range by now.
    let mut batch = Batch::new();
    let record = replica.engine.get(ColumnFamily::Meta, &keys::meta_key(MetaKind::State, ShardId(LOW))).unwrap();
    batch.put(ColumnFamily::Meta, keys::meta_key(MetaKind::State, ShardId(99)), record.unwrap());
    replica.engine.write(&batch).unwrap();
    let parts = [None, Some(ShardId(HIGH))].map(|shard| RangePart { range: PlacementRange::all(), shard });
    open(&replica, 99).remove_keeping(&parts, None, &[]).unwrap();
    assert_eq!(open(&replica, HIGH).state(), high.state());
    // A log from the start belongs to a shard that was restarted empty.
    open(&replica, LOW).apply(&replica.log[..1]).unwrap();
    assert_eq!(rows_in(&replica, ColumnFamily::Data), 1);
    for _rebuild_then_expiry in 0..3 {
        apply_one(&high, replica.time_ms + 200, Command::Maintain { up_to_ms: replica.time_ms + 200 });
    }
    assert_eq!(rows_in(&replica, ColumnFamily::Data), 0);
}

fn split_point_halves_the_bytes_at_an_allowed_key(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let anywhere = |replica: &TestReplica<'_>| replica.shard.split_point(&Bytes::copy_from_slice).unwrap();
    let by_tenant = |replica: &TestReplica<'_>| replica.shard.split_point(&|key| key[..2].to_vec().into()).unwrap();
    assert_eq!(anywhere(&replica), None);
    replica.write_ok(vec![put("b/", "1")]);
    assert_eq!(anywhere(&replica), None);
    replica.write_ok(vec![put("b/\0", "1")]);
    assert_eq!(anywhere(&replica), Some(bytes("b/\0")));
    replica.write_ok(vec![delete("b/"), delete("b/\0")]);

    let fill = |replica: &mut TestReplica<'_>, tenant: &str, rows: usize| {
        replica.write_ok((0..rows).map(|number| put(&format!("{tenant}/{number:03}"), "value")).collect());
    };
    fill(&mut replica, "b", 100);
    assert_eq!(anywhere(&replica), Some(bytes("b/050")));
    assert_eq!(by_tenant(&replica), None);
    fill(&mut replica, "a", 2);
    fill(&mut replica, "c", 40);
    replica.engine.flush().unwrap();
    assert_eq!(anywhere(&replica), Some(bytes("b/069")));
    assert_eq!(by_tenant(&replica), Some(bytes("c/")));
    // Its pages outweigh all the rows.
    put_ok(&mut replica, paged("d/list", 1, &[], &(0..200).collect::<Vec<_>>()));
    put_ok(&mut replica, paged("e/list", 2, &[], &(0..300).collect::<Vec<_>>()));
    assert_eq!(anywhere(&replica), Some(bytes("e/list")));
    replica.write_ok(vec![put("e/list", "")]);
    assert_eq!(anywhere(&replica), Some(bytes("e/list")), "pages count until they are swept");
}
