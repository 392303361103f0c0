//! Cases for transaction commands: locks, decisions, and what survives a restart or a snapshot.

use super::{
    Case, Fixture,
    fixture::{SPEC, TestReplica, bytes, delete, increment, put, put_ttl},
};
use crate::{
    backup::BackupCommand,
    command::{Command, Condition, Operation, Outcome, Previous, RequestId},
    cp_shard::{Row, ScanRange},
    entry::Entry,
    txn::{
        Cause, Commit, FinalOutcome, Footprint, Hold, Key, Note, Part, Span, Step, Table, TxnCommand, TxnId,
        TxnOutcome, fingerprint, watch::marker,
    },
};
use kvorum_api::{Actor, Expiry, PlacementRange, ShardId, Stamp, Version};

pub(super) const CASES: &[Case] = &[
    ("locks_block_writers_until_resolved_across_a_restart", locks_block_writers_until_resolved_across_a_restart),
    ("range_lock_blocks_phantoms", range_lock_blocks_phantoms),
    ("commit_and_abort_exclude_each_other", commit_and_abort_exclude_each_other),
    ("repeated_commit_returns_the_first_outcome", repeated_commit_returns_the_first_outcome),
    ("first_note_of_a_request_id_excludes_all_others", first_note_of_a_request_id_excludes_all_others),
    ("frozen_shard_only_finishes_transactions", frozen_shard_only_finishes_transactions),
    ("locked_entry_does_not_expire", locked_entry_does_not_expire),
    ("only_a_time_to_live_starts_again_at_the_commit", only_a_time_to_live_starts_again_at_the_commit),
    ("every_write_removes_the_watch_marker_of_its_key", every_write_removes_the_watch_marker_of_its_key),
    ("reservation_admits_only_its_holder", reservation_admits_only_its_holder),
    ("snapshot_carries_locks_and_decisions", snapshot_carries_locks_and_decisions),
    ("large_part_locks_its_keys_and_keeps_a_bounded_outcome", large_part_locks_its_keys_and_keeps_a_bounded_outcome),
    ("barrier_is_below_every_later_version", barrier_is_below_every_later_version),
    ("load_keeps_versions_and_replaces_nothing", load_keeps_versions_and_replaces_nothing),
];

pub(super) fn id(replica: &TestReplica<'_>, number: u64) -> TxnId {
    TxnId(Version { stamp: Stamp(Stamp::from_ms(replica.time_ms).0 + number), actor: Actor::default() })
}

pub(super) fn write(operation: Operation) -> Step {
    Step::Write(Table::Data, operation)
}

pub(super) fn get(key: &str) -> Step {
    Step::Get(Key(Table::Data, bytes(key)))
}

pub(super) fn part(steps: Vec<Step>) -> Part {
    Part { steps: (0..).zip(steps).collect(), ..Part::default() }
}

pub(super) fn run(replica: &mut TestReplica<'_>, command: impl Into<Command>) -> TxnOutcome {
    match replica.apply(vec![command.into()]).remove(0) {
        Outcome::Txn(outcome) => *outcome,
        other => panic!("{other:?}"),
    }
}

pub(super) fn prepare(replica: &mut TestReplica<'_>, id: TxnId, steps: Vec<Step>) -> TxnOutcome {
    run(replica, TxnCommand::Prepare { id, primary: ShardId(99), part: part(steps) })
}

fn commit(replica: &mut TestReplica<'_>, id: TxnId, request: RequestId, part: Part) -> TxnOutcome {
    let participants = vec![ShardId(1)];
    let after = Stamp::from_ms(replica.time_ms + 5);
    let others = Ok(Vec::new());
    run(replica, TxnCommand::Commit(Commit { id, request: Some(request), part, participants, after, others }))
}

fn finished(outcome: TxnOutcome) -> FinalOutcome {
    let TxnOutcome::Finished(finished) = outcome else { panic!("{outcome:?}") };
    finished
}

fn first_note_of_a_request_id_excludes_all_others(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let first_sent = Stamp::from_ms(replica.time_ms);
    let request = |client, sequence| RequestId { client, sequence, first_sent, lowest_unanswered: sequence };
    let note = |client, sequence, body: &str| {
        Step::Note(Note { key: bytes("k"), request: request(client, sequence), body: bytes(body) }.into())
    };
    let is_absent = || Step::Check(Key(Table::Data, bytes("k")), Condition::Absent);
    let mut count = 0;
    // The number of the step that failed, and the value that it found.
    let mut failure_of = |steps| {
        count += 1;
        let id = id(&replica, count);
        let failure = finished(commit(&mut replica, id, request(9, count), part(steps))).verdict.err()?;
        Some((failure.at, if let Previous::Found(entry) = failure.found { entry.value } else { None }))
    };
    assert_eq!(failure_of(vec![note(1, 1, "")]), None);
    assert_eq!(failure_of(vec![write(put("k", "late")), note(2, 1, "b"), note(1, 1, "a")]), Some((2, Some(bytes("")))));
    assert_eq!(failure_of(vec![is_absent(), write(put("k", "v")), note(2, 1, "b"), note(1, 2, "c")]), None);
    assert_eq!(failure_of(vec![note(2, 1, "")]), Some((0, Some(bytes("b")))));
    assert_eq!(failure_of(vec![note(1, 1, "below the watermark")]), Some((0, None)));
    assert_eq!(failure_of(vec![note(3, 1, "d"), note(3, 1, "d")]), Some((1, None)));
    // A commit that fails stores no note.
    assert_eq!(failure_of(vec![is_absent(), note(3, 1, "d")]), Some((0, Some(bytes("v")))));
    assert_eq!(failure_of(vec![note(3, 1, "")]), None);
}

fn large_part_locks_its_keys_and_keeps_a_bounded_outcome(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let names: Vec<String> = (0..1_100).map(|number| format!("key{number}")).collect();
    let value = "v".repeat(4_096);
    let writer = id(&replica, 1);
    prepare(&mut replica, writer, names.iter().map(|name| write(put(name, &value))).collect());
    assert!(is_locked(&mut replica, "key1099") && !is_locked(&mut replica, "key1100"));
    run(&mut replica, TxnCommand::Resolve { id: writer, commit: Some(writer.0) });

    let mut steps: Vec<Step> = names.iter().map(|name| get(name)).collect();
    steps.extend(["key7", "key7"].map(|name| Step::Remove(Key(Table::Data, bytes(name)))));
    let txn = id(&replica, 2);
    let request = replica.id(1, 1, 1);
    for expected_values in [1_100, 1_000] {
        let results = finished(commit(&mut replica, txn, request, part(steps.clone()))).verdict.unwrap();
        let values = results.iter().filter(|result| matches!(result.found, Previous::Found(_)));
        assert_eq!(values.count(), expected_values);
        assert_eq!(results[1_100].found, Previous::VersionOnly(writer.0));
        assert_eq!(results[1_101].found, Previous::Absent);
    }

    replica.write_ok(vec![put("wide", &"v".repeat(200_000))]);
    let check = Step::Check(Key(Table::Data, bytes("wide")), Condition::Present);
    let txn = id(&replica, 3);
    let request = replica.id(1, 2, 2);
    let failure = finished(commit(&mut replica, txn, request, part(vec![check; 1_100]))).verdict.unwrap_err();
    assert_eq!((failure.at, failure.cause), (1_000, Cause::TooManyStoredBytes));
}

fn is_locked(replica: &mut TestReplica<'_>, key: &str) -> bool {
    matches!(replica.write(vec![put(key, "plain")]), Outcome::Locked(_))
}

fn locks_block_writers_until_resolved_across_a_restart(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1"), put("b", "1")]);
    let first = id(&replica, 1);
    let second = id(&replica, 2);
    let steps = vec![get("b"), write(delete("a")), write(put("a", "5")), write(increment("a", 1))];
    let TxnOutcome::Prepared { stamp, verdict: Ok(_) } = prepare(&mut replica, first, steps) else { panic!() };
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert!(is_locked(&mut replica, "a") && is_locked(&mut replica, "b") && !is_locked(&mut replica, "c"));
    assert_eq!(prepare(&mut replica, second, vec![get("a")]), TxnOutcome::Locked);
    assert!(matches!(prepare(&mut replica, second, vec![get("b")]), TxnOutcome::Prepared { .. }), "reads share");
    let all = Footprint::of_scan(kvorum_api::PlacementRange::all());
    assert!(replica.shard.scan_unless_locked(ScanRange::default(), &all).unwrap().is_none());
    assert_eq!(replica.value("a").unwrap(), "1");

    let version = Version { stamp: Stamp(stamp.0 + 99), ..first.0 };
    let seq = replica.state().change_next_seq;
    for _ in 0..2 {
        run(&mut replica, TxnCommand::Resolve { id: first, commit: Some(version) });
    }
    run(&mut replica, TxnCommand::Resolve { id: second, commit: None });
    assert_eq!(replica.value("a").unwrap(), "6");
    let changes: Vec<_> = replica.changes(seq).iter().map(|change| (change.version, change.transaction)).collect();
    assert_eq!(changes, [(version, Some(first))]);
    assert!(!replica.shard.has_locks() && !replica.shard.needs_leader());
    assert!(replica.write_ok(vec![put("a", "7")])[0].version > Some(version));
}

fn range_lock_blocks_phantoms(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("b", "1"), put("z", "1")]);
    let span = Span::of(Table::Data, PlacementRange { start: bytes("a"), end: Some(bytes("m")) });
    let (read, _) = replica.shard.read_unless_locked(&part(vec![Step::Scan(span.clone(), 0)])).unwrap().unwrap();
    let check = Step::CheckSpan(span, fingerprint(&read.unwrap()[0].rows));
    let txn = id(&replica, 1);
    assert!(matches!(prepare(&mut replica, txn, vec![check.clone()]), TxnOutcome::Prepared { verdict: Ok(_), .. }));
    assert!(is_locked(&mut replica, "c") && !is_locked(&mut replica, "m"));
    run(&mut replica, TxnCommand::Resolve { id: txn, commit: None });
    replica.write_ok(vec![put("c", "phantom")]);
    let TxnOutcome::Prepared { verdict: Err(failure), .. } = prepare(&mut replica, txn, vec![check]) else { panic!() };
    assert_eq!((failure.cause, replica.shard.has_locks()), (Cause::Condition, false));
}

fn commit_and_abort_exclude_each_other(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let aborted = id(&replica, 1);
    let committed = id(&replica, 2);
    let request = replica.id(1, 1, 1);
    let part = part(vec![write(increment("n", 1))]);
    assert_eq!(run(&mut replica, TxnCommand::Abort { id: aborted }), TxnOutcome::Decided(None));
    assert_eq!(commit(&mut replica, aborted, request, part.clone()), TxnOutcome::Aborted);
    let version = finished(commit(&mut replica, committed, request, part.clone())).version;
    assert!(version.unwrap().stamp > Stamp::from_ms(replica.time_ms + 5), "above every prepare stamp");

    // The abort record goes once its id is too old anyway; the commit record stays.
    replica.time_ms += 3_600_000;
    let request = replica.id(2, 1, 1);
    assert_eq!(commit(&mut replica, aborted, request, part), TxnOutcome::Aborted);
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert!(replica.shard.txns.read().aborts.is_empty());
    assert_eq!(run(&mut replica, TxnCommand::Abort { id: committed }), TxnOutcome::Decided(version));
    run(&mut replica, TxnCommand::Forget { ids: vec![committed] });
    assert_eq!((replica.value("n").unwrap().as_str(), replica.shard.needs_leader()), ("1", false));
}

fn frozen_shard_only_finishes_transactions(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let early = id(&replica, 1);
    let late = id(&replica, 2);
    let request = replica.id(1, 1, 1);
    prepare(&mut replica, early, vec![write(put("a", "1"))]);
    run(&mut replica, TxnCommand::SetDropEpoch { epoch: 1 });
    replica.engine.flush().unwrap();
    replica.lose_power();
    let steps = || vec![write(put("b", "2"))];
    assert_eq!(prepare(&mut replica, late, steps()), TxnOutcome::Frozen);
    assert_eq!(commit(&mut replica, late, request, part(steps())), TxnOutcome::Frozen);
    run(&mut replica, TxnCommand::Resolve { id: early, commit: Some(early.0) });
    assert_eq!(replica.value("a").unwrap().as_str(), "1");

    run(&mut replica, TxnCommand::SetDropEpoch { epoch: 2 });
    // A freeze that arrives after its own end.
    run(&mut replica, TxnCommand::SetDropEpoch { epoch: 1 });
    assert!(finished(commit(&mut replica, late, request, part(steps()))).version.is_some());
}

fn repeated_commit_returns_the_first_outcome(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("large", &"x".repeat(5_000))]);
    let steps =
        vec![Step::Check(Key(Table::Data, bytes("n")), Condition::Absent), write(increment("n", 1)), get("large")];
    let first = id(&replica, 1);
    let second = id(&replica, 2);
    let request = replica.id(1, 1, 1);
    let original = finished(commit(&mut replica, first, request, part(steps.clone())));
    let repeat = finished(commit(&mut replica, second, request, part(steps)));
    assert_eq!((repeat.id, repeat.version, repeat.repeated), (first, original.version, true));
    assert!(matches!(original.verdict.unwrap()[1].found, Previous::Found(_)));
    assert!(matches!(repeat.verdict.unwrap()[1].found, Previous::VersionOnly(_)));
    assert_eq!(replica.value("n").unwrap(), "1");
}

fn locked_entry_does_not_expire(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put_ttl("a", "1", 100)]);
    let first = id(&replica, 1);
    let second = id(&replica, 2);
    prepare(&mut replica, first, vec![get("a"), write(put_ttl("b", "1", 100))]);
    replica.time_ms += 200;
    let expire = || vec![Command::Maintain { up_to_ms: super::BEGIN_MS + 200 }];
    assert_eq!(replica.apply(expire()), [Outcome::Maintained { removed: 0, more: false }]);
    assert_eq!(replica.value("a").unwrap(), "1");
    assert_eq!(prepare(&mut replica, second, vec![get("a")]), TxnOutcome::Locked);
    run(&mut replica, TxnCommand::Resolve { id: first, commit: Some(second.0) });
    assert_eq!(replica.apply(expire()), [Outcome::Maintained { removed: 1, more: false }]);
    assert_eq!((replica.value("a"), replica.value("b")), (None, Some("1".to_owned())), "its ttl starts at the commit");
}

fn only_a_time_to_live_starts_again_at_the_commit(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let txn = id(&replica, 1);
    let due_ms = replica.time_ms + 100;
    let steps = vec![write(put_ttl("after", "1", 100)), write(put_ttl("at", "1", Expiry::At(due_ms).ttl_ms()))];
    prepare(&mut replica, txn, steps);
    replica.time_ms += 50;
    run(&mut replica, TxnCommand::Resolve { id: txn, commit: Some(txn.0) });
    replica.time_ms = due_ms - 1;
    replica.write_ok(vec![put("other", "")]);
    assert!(replica.value("at").is_some());
    replica.time_ms = due_ms;
    replica.write_ok(vec![put("other", "")]);
    assert!(replica.value("at").is_none() && replica.value("after").is_some());
}

fn every_write_removes_the_watch_marker_of_its_key(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let mut sequence = 0;
    let mut transact = |replica: &mut TestReplica<'_>, steps: Vec<Step>| {
        sequence += 1;
        let txn = id(replica, sequence);
        let request = replica.id(1, sequence, sequence);
        let outcome = finished(commit(replica, txn, request, part(steps)));
        outcome.verdict.map(|_| outcome.version.unwrap()).map_err(|failure| failure.cause)
    };
    let ensure = |key: &str| Step::Ensure(marker(key.as_bytes()));
    let first = transact(&mut replica, vec![ensure("plain"), ensure("transient"), ensure("quiet")]).unwrap();
    replica.engine.flush().unwrap();
    replica.lose_power();
    replica.write_ok(vec![put("plain", "1"), delete("plain"), delete("quiet"), put("other", "1")]);
    transact(&mut replica, vec![write(put("transient", "1")), write(delete("transient"))]).unwrap();
    // A later watcher shares the marker that is left, and does not restore the others for the first.
    transact(&mut replica, vec![ensure("plain"), ensure("quiet")]).unwrap();
    let check = |key: &str| vec![Step::Check(marker(key.as_bytes()), Condition::Version(first))];
    assert_eq!(transact(&mut replica, check("plain")), Err(Cause::Condition));
    assert_eq!(transact(&mut replica, check("transient")), Err(Cause::Condition));
    assert!(transact(&mut replica, check("quiet")).is_ok());
}

fn reservation_admits_only_its_holder(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let reservation = id(&replica, 1);
    let txn = id(&replica, 2);
    let request = replica.id(1, 1, 1);
    let footprint = Footprint::of_steps(&[(0, get("a"))], Hold::Reservation);
    run(&mut replica, TxnCommand::Reserve { id: reservation, footprint });
    assert!(is_locked(&mut replica, "a") && replica.shard.blockers(&Footprint::of_get(bytes("a")), None).is_empty());
    assert_eq!(prepare(&mut replica, txn, vec![get("a")]), TxnOutcome::Locked);
    let own = Part { reservation: Some(reservation), ..part(vec![write(put("a", "1"))]) };
    assert!(finished(commit(&mut replica, txn, request, own.clone())).verdict.is_ok());
    run(&mut replica, TxnCommand::Release { id: reservation });

    // A token that names a prepared transaction neither passes nor releases it.
    prepare(&mut replica, reservation, vec![write(put("a", "2"))]);
    run(&mut replica, TxnCommand::Release { id: reservation });
    let txn = id(&replica, 3);
    let request = replica.id(1, 2, 2);
    assert_eq!(commit(&mut replica, txn, request, own), TxnOutcome::Locked);
}

fn snapshot_carries_locks_and_decisions(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let prepared = id(&replica, 1);
    let committed = id(&replica, 2);
    let request = replica.id(1, 1, 1);
    prepare(&mut replica, prepared, vec![write(put("a", "1"))]);
    commit(&mut replica, committed, request, part(vec![write(put("b", "1"))]));
    let follower = crate::CpShard::open(crate::engine::mem::MemEngine::fresh(), SPEC).unwrap();
    let mut snapshot = replica.shard.snapshot().unwrap();
    let mut receiver = follower.receive_snapshot(1).unwrap();
    while let Some(chunk) = snapshot.next_chunk(1 << 10).unwrap() {
        receiver.put_chunk(&chunk).unwrap();
    }
    follower.install(&receiver.finish().unwrap()).unwrap();
    assert_eq!(follower.pending_transactions().len(), 2);
    assert_eq!(follower.pending_transactions(), replica.shard.pending_transactions());
}

fn barrier_is_below_every_later_version(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let before = replica.write_ok(vec![put("a", "1")])[0].version;
    let TxnOutcome::Prepared { stamp: barrier, .. } = run(&mut replica, Command::Backup(BackupCommand::Barrier.into()))
    else {
        panic!()
    };
    assert!(before.is_some_and(|version| version.stamp <= barrier));
    // A new leader's clock may be behind.
    replica.time_ms -= 100;
    let txn = id(&replica, 1);
    let prepared = prepare(&mut replica, txn, vec![write(put("b", "1"))]);
    assert!(matches!(prepared, TxnOutcome::Prepared { stamp, .. } if stamp.next().ms() > barrier.ms()));
    let after = replica.write_ok(vec![put("a", "2")])[0].version;
    assert!(after.is_some_and(|version| version.stamp.ms() > barrier.ms()));
}

fn load_keeps_versions_and_replaces_nothing(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let version = id(&replica, 1 << 30).0;
    let now_ms = replica.time_ms;
    let load = |value, expires_ms| {
        let entry = Entry::plain(version, Some(bytes(value)), expires_ms);
        Command::Backup(BackupCommand::Load { rows: vec![Row { key: bytes("a"), entry }] }.into())
    };
    run(&mut replica, load("1", Some(now_ms + 100)));
    run(&mut replica, load("2", None));
    assert_eq!((replica.value("a"), replica.changes(1)[0].version), (Some("1".to_owned()), version));
    assert!(replica.write_ok(vec![put("b", "1")])[0].version > Some(version));
    let expired = replica.apply(vec![Command::Maintain { up_to_ms: now_ms + 100 }]);
    assert_eq!(expired, [Outcome::Maintained { removed: 1, more: false }]);
}
