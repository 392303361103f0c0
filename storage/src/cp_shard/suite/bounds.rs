//! CP suite cases for bounds: the byte count, the default time to live, locks, eviction and refusals.

use super::{
    Case, Fixture,
    collections::{audit, commit, paged, put_ok, small, step, stored_rows},
    fixture::{TestReplica, bytes, delete, increment, put, put_if, put_ttl, settings},
    history::{HOUR_MS, keeping, last, pass, read},
    transactions::{get, id, prepare, run, write},
};
use crate::{
    bounds::{BoundSettings, EXISTING_LOCK_MS_MAX, LOCK_TOKEN_BYTES_MAX, ROW_OVERHEAD_BYTES},
    changelog::ChangeKind,
    command::{Command, Condition, Operation, Outcome, Settings, WriteCommand},
    cp_shard::{BOUND_STEP_ROWS_MAX, apply::bounds::SKIPPED_PER_ENTRY_MAX},
    entry::Entry,
    pages::{CollectionPut, PageCounts},
    txn::{Cause, Key, Step, Table, TxnCommand, TxnOutcome},
};

pub(super) const CASES: &[Case] = &[
    ("default_time_to_live_is_for_strings", default_time_to_live_is_for_strings),
    ("rows_that_expire_soonest_are_evicted", rows_that_expire_soonest_are_evicted),
    ("write_without_room_is_refused_and_evicts_nothing", write_without_room_is_refused_and_evicts_nothing),
    ("lock_keeps_its_flag_through_conditional_writes", lock_keeps_its_flag_through_conditional_writes),
    ("lock_without_a_timeout_is_known_by_its_size", lock_without_a_timeout_is_known_by_its_size),
    ("locks_from_before_the_bound_are_not_evicted", locks_from_before_the_bound_are_not_evicted),
    ("prepared_part_keeps_its_rows_and_its_room", prepared_part_keeps_its_rows_and_its_room),
    ("full_shard_evicts_and_drains_collections", full_shard_evicts_and_drains_collections),
    ("existing_rows_are_counted_and_shrunk_in_steps", existing_rows_are_counted_and_shrunk_in_steps),
    ("eviction_passes_each_lock_once", eviction_passes_each_lock_once),
];

/// The size of a row whose key and value have one byte each.
const ROW: u64 = ROW_OVERHEAD_BYTES + 2;

fn bounded(bytes_max: u64) -> Settings {
    Settings {
        bounds: BoundSettings { bytes_max, default_ttl_ms: 0, changed_ms: 1, ..Default::default() },
        ..settings()
    }
}

/// A bound to which `Maintain` shrinks the shard, as it does until feature version 6.
fn released(bytes_max: u64) -> Settings {
    Settings { feature_version: 5, ..bounded(bytes_max) }
}

/// A put with a condition and a time to live.
pub(crate) fn put_ttl_if(key: &str, value: &str, ttl_ms: u64, condition: Condition) -> Operation {
    Operation::Put { key: bytes(key), value: bytes(value), ttl_ms: Some(ttl_ms), condition, return_previous: false }
}

fn lock(key: &str, ttl_ms: u64) -> Operation {
    put_ttl_if(key, "1", ttl_ms, Condition::Absent)
}

/// The stored keys, joined.
fn keys(replica: &TestReplica<'_>) -> String {
    audit(&replica.shard);
    stored_rows(&replica.shard).iter().map(|row| String::from_utf8_lossy(&row.key)).collect()
}

fn entry(replica: &TestReplica<'_>, key: &str) -> Entry {
    replica.shard.get(key.as_bytes()).unwrap().entry.unwrap()
}

fn default_time_to_live_is_for_strings(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("old", "1")]);
    let bounds = BoundSettings { bytes_max: 0, default_ttl_ms: 50, changed_ms: 2, ..Default::default() };
    // The second is from a leader with an outdated map.
    replica.apply(vec![Command::Configure(Settings { bounds, ..settings() }), Command::Configure(bounded(1))]);
    assert_eq!(replica.state().usage, None);
    replica.write_ok(vec![put("a", "1"), increment("b", 1), lock("own", 7), increment("old", 1)]);
    let lease_row = Step::Write(Table::Leases, put("x-row-of-leases", ""));
    commit(&mut replica, vec![write(put("c", "1")), write(increment("d", 1)), step(small("hash", "{}")), lease_row])
        .unwrap();
    let ttl_ms = |key| entry(&replica, key).expires_ms.map(|expires_ms| expires_ms - replica.time_ms);
    assert_eq!(["a", "b", "c", "d"].map(ttl_ms), [Some(50); 4]);
    assert_eq!(["own", "old", "hash"].map(ttl_ms), [Some(7), None, None]);
    assert!(!entry(&replica, "own").is_protected, "only a bound makes the flag useful");
    pass(&mut replica, 50);
    commit(&mut replica, vec![Step::Touch(Key(Table::Leases, bytes("x-row-of-leases")))]).unwrap();
}

fn rows_that_expire_soonest_are_evicted(fixture: &mut dyn Fixture) {
    let settings = Settings { history: keeping(HOUR_MS).history, ..bounded(4 * ROW) };
    let mut replica = TestReplica::with_settings(fixture, settings);
    replica.write_ok(vec![put_ttl("a", "1", 30), put_ttl("b", "1", 10), put_ttl("c", "1", 20), put("d", "1")]);
    let before = last(&replica);
    let seq = replica.state().change_next_seq;
    let entry = replica.log(vec![Command::Write(WriteCommand {
        request: None,
        principal: None,
        operations: vec![put_ttl("e", "1", 1)],
    })]);
    assert!(!replica.shard.can_apply_inline(std::slice::from_ref(&entry)));
    replica.shard.apply(&[entry]).unwrap();
    assert_eq!(keys(&replica), "ade", "one row for room and one to spare, but not the write itself");
    assert_eq!(replica.state().usage.unwrap().evicted_rows, 2);
    assert_eq!(replica.state().logged_time_ms, replica.time_ms);
    let changes = replica.changes(seq);
    assert_eq!(changes.len(), 3);
    for (change, key) in changes[1..].iter().zip(["b", "c"]) {
        assert_eq!((change.kind, &change.key, change.is_last_of_batch), (ChangeKind::Expire, &bytes(key), true));
        assert!(change.evicted.unwrap() > changes[0].version.stamp);
    }
    assert_eq!(read(&replica.shard, before, None).unwrap(), "a=1 b=1 c=1 d=1");
    assert_eq!(read(&replica.shard, last(&replica), None).unwrap(), "a=1 d=1 e=1");
    // A row does not make room for its own growth.
    replica.write_ok(vec![put_ttl("e", &"v".repeat(ROW as usize + 2), 1)]);
    assert_eq!(keys(&replica), "de");
}

fn write_without_room_is_refused_and_evicts_nothing(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, bounded(3 * ROW));
    replica.write_ok(vec![put("a", "1"), lock("b", 10), put_ttl("c", "1", 20)]);
    let before = stored_rows(&replica.shard);
    let request = replica.id(1, 1, 1);
    assert_eq!(replica.request(request, vec![put("x", "1"), put("y", "1")]), Outcome::OutOfMemory);
    let failure = commit(&mut replica, vec![get("c"), write(put("x", "1"))]).unwrap_err();
    assert_eq!((failure.at, failure.cause), (1, Cause::OutOfMemory));
    assert_eq!(stored_rows(&replica.shard), before);
    replica.write_ok(vec![put("x", "1")]);
    assert_eq!(keys(&replica), "abx");

    replica.apply(vec![Command::Configure(released(1))]);
    assert_eq!(replica.state().next_due_ms(), Some(replica.time_ms + 10), "nothing can be evicted");
    assert_eq!(replica.write(vec![put("a", "12")]), Outcome::OutOfMemory);
    replica.write_ok(vec![put("a", "2")]);
    replica.write_ok(vec![put("a", "")]);
    replica.write_ok(vec![delete("x"), put("y", "1")]);
    replica.apply(vec![Command::Configure(bounded(0))]);
    assert_eq!(replica.request(request, vec![put("x", "1"), put("y", "1")]), Outcome::OutOfMemory, "it is final");
    replica.write_ok(vec![put("x", "1")]);
}

fn lock_keeps_its_flag_through_conditional_writes(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, bounded(2 * ROW));
    replica.write_ok(vec![lock("l", 10), put("p", "1")]);
    let renewal = put_ttl_if("l", "2", 20, Condition::Value(bytes("1")));
    replica.write_ok(vec![renewal, increment("l", 1)]);
    let renewal = write(put_ttl_if("l", "4", 30, Condition::Present));
    commit(&mut replica, vec![renewal, Step::Touch(Key(Table::Data, bytes("l")))]).unwrap();
    assert_eq!(replica.write(vec![put("x", "1")]), Outcome::OutOfMemory);
    replica.write_ok(vec![put_ttl("l", "5", 30)]);
    replica.write_ok(vec![put("x", "1")]);
    assert_eq!(keys(&replica), "px");
}

fn lock_without_a_timeout_is_known_by_its_size(fixture: &mut dyn Fixture) {
    let bounds = BoundSettings { bytes_max: 1_000, default_ttl_ms: HOUR_MS, changed_ms: 1, ..Default::default() };
    let mut replica = TestReplica::with_settings(fixture, Settings { bounds, ..settings() });
    let token = "t".repeat(LOCK_TOKEN_BYTES_MAX);
    let large = "v".repeat(LOCK_TOKEN_BYTES_MAX + 1);
    replica.write_ok(vec![put_if("l", &token, Condition::Absent), put_ttl_if("m", &large, 10, Condition::Absent)]);
    replica.write_ok(vec![put_if("x", &large, Condition::Absent), put("y", &token)]);
    replica.apply(vec![Command::Configure(released(1))]);
    pass(&mut replica, 0);
    assert_eq!(keys(&replica), "lm");
}

fn locks_from_before_the_bound_are_not_evicted(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![lock("l", 10), lock("m", EXISTING_LOCK_MS_MAX), lock("n", EXISTING_LOCK_MS_MAX + 1)]);
    assert!(!entry(&replica, "l").is_protected);
    replica.apply(vec![Command::Configure(released(1))]);
    replica.write_ok(vec![put_ttl_if("l", "1", HOUR_MS, Condition::Present)]);
    pass(&mut replica, 0);
    assert_eq!(keys(&replica), "lm");
    assert!(!replica.state().has_cleanup());
}

fn prepared_part_keeps_its_rows_and_its_room(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, bounded(2 * ROW));
    replica.write_ok(vec![put_ttl("a", "1", 10), put_ttl("b", "1", 20)]);
    let txn = id(&replica, 100);
    let outcome = prepare(&mut replica, txn, vec![get("a"), write(put("c", "1"))]);
    assert!(matches!(outcome, TxnOutcome::Prepared { verdict: Ok(_), .. }), "{outcome:?}");
    assert_eq!(keys(&replica), "a");
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(replica.write(vec![put("x", "1")]), Outcome::OutOfMemory);
    let second = id(&replica, 101);
    let outcome = prepare(&mut replica, second, vec![write(put("x", "1"))]);
    assert!(
        matches!(outcome, TxnOutcome::Prepared { verdict: Err(failure), .. } if failure.cause == Cause::OutOfMemory)
    );
    assert_eq!(replica.shard.pending_transactions().len(), 1);

    replica.apply(vec![Command::Configure(released(1))]);
    assert_eq!(pass(&mut replica, 0), Outcome::Maintained { removed: 0, more: false });
    run(&mut replica, TxnCommand::Resolve { id: txn, commit: Some(txn.0) });
    assert_eq!(keys(&replica), "ac");
    pass(&mut replica, 0);
    assert_eq!(keys(&replica), "c");
}

fn full_shard_evicts_and_drains_collections(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::with_settings(fixture, bounded(500));
    put_ok(&mut replica, CollectionPut { ttl_ms: Some(10), ..paged("a", 5, &[], &[1, 2, 3]) });
    put_ok(&mut replica, paged("q", 5, &[], &[1, 2, 3]));
    put_ok(&mut replica, paged("q", 5, &[1, 2, 3], &[1, 2, 3, 4]));
    assert_eq!(keys(&replica), "q");
    assert_eq!(audit(&replica.shard), PageCounts { pages: 7, marks: 1 });
    let growth = step(paged("q", 5, &[1, 2, 3, 4], &Vec::from_iter(1..10)));
    assert_eq!(commit(&mut replica, vec![growth]).unwrap_err().cause, Cause::OutOfMemory);
    // It loses elements, though its JSON is larger than its pages were.
    put_ok(&mut replica, small("q", &"v".repeat(600)));
    pass(&mut replica, 0);
    assert_eq!(audit(&replica.shard), PageCounts::default());
}

fn existing_rows_are_counted_and_shrunk_in_steps(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let rows = BOUND_STEP_ROWS_MAX as u64 + 200;
    replica.write_ok((0..rows).map(|number| put_ttl(&format!("{number:04}"), "", HOUR_MS + number)).collect());
    let row = ROW_OVERHEAD_BYTES + 4;
    replica.apply(vec![Command::Configure(released(10 * row))]);
    assert!(replica.state().usage.unwrap().is_counting() && replica.state().has_cleanup());
    // On both sides of the count's position.
    replica.write_ok(vec![delete("0001"), put("000a", ""), delete("4200"), put("420a", "")]);
    assert_eq!(pass(&mut replica, 0), Outcome::Maintained { removed: 0, more: true });
    assert_eq!(replica.state().usage.unwrap().bytes, rows * row);
    replica.write_ok(vec![put("zzzz", "")]);
    assert_eq!(replica.state().usage.unwrap().evicted_rows, 2, "a write frees little more than it adds");
    assert_eq!(pass(&mut replica, 0), Outcome::Maintained { removed: 0, more: true });
    assert_eq!(pass(&mut replica, 0), Outcome::Maintained { removed: 0, more: false });
    assert_eq!(keys(&replica), "000a420a4289429042914292429342944295zzzz");
    assert!(!replica.state().has_cleanup());
}

fn eviction_passes_each_lock_once(fixture: &mut dyn Fixture) {
    let locks = SKIPPED_PER_ENTRY_MAX as u64 + 10;
    let mut replica = TestReplica::with_settings(fixture, bounded(locks * (ROW + 3) + ROW));
    // All expire in one millisecond, and the only row that can be evicted comes last.
    replica.write_ok((0..locks).map(|number| lock(&format!("{number:04}"), 10)).collect());
    replica.write_ok(vec![put_ttl("a", "1", 10)]);
    let write =
        Command::Write(WriteCommand { request: None, principal: None, operations: vec![put_ttl("b", "1", 20)] });
    let outcomes = replica.apply(vec![write.clone(), write]);
    assert_eq!(outcomes[0], Outcome::OutOfMemory, "its work is bounded");
    assert!(matches!(outcomes[1], Outcome::Written { applied: true, .. }), "the next continues from there");
    for key in ["c", "d"] {
        replica.write_ok(vec![put_ttl(key, "1", 20)]);
    }
    assert_eq!(stored_rows(&replica.shard).len() as u64, locks + 1);
}
