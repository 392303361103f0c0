//! CP suite cases for writes: conditions, atomicity, versions and settings.

use super::{
    Case, Fixture,
    fixture::{TestReplica, bytes, delete, increment, put, put_if, put_ttl, settings},
};
use crate::{
    command::{Command, Condition, Operation, OperationResult, OperationStatus, Outcome, Previous, Proposal, Settings},
    cp_shard::{LogPayload, LoggedEntry, Lookup, ScanRange},
    entry::Entry,
    error::StorageError,
};
use kvorum_api::{Actor, LogPosition, NodeId, Stamp, StartCount, Version};

pub(super) const CASES: &[Case] = &[
    ("put, get and delete", put_get_and_delete),
    ("a condition decides whether a put happens", a_condition_decides_whether_a_put_happens),
    ("failed condition returns the current entry", failed_condition_returns_the_current_entry),
    ("command is atomic", command_is_atomic),
    ("later operations see earlier ones", later_operations_see_earlier_ones),
    ("an increment counts in decimal", an_increment_counts_in_decimal),
    ("an increment keeps the expiry", an_increment_keeps_the_expiry),
    ("a touch changes only the expiry", a_touch_changes_only_the_expiry),
    ("versions grow though clocks go back", versions_grow_though_clocks_go_back),
    ("previous entry is returned on request", previous_entry_is_returned_on_request),
    ("unknown feature version stops apply", unknown_feature_version_stops_apply),
    ("blank and membership entries move the position", blank_and_membership_entries_move_the_position),
    ("scan is ordered, bounded, reversible and isolated", scan_is_ordered_bounded_reversible_and_isolated),
    ("the position is watched", the_position_is_watched),
];

fn put_get_and_delete(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    assert_eq!(replica.value("a"), None);
    let version = replica.write_ok(vec![put("a", "1")])[0].version.unwrap();
    let entry = Entry::plain(version, Some(bytes("1")), None);
    assert_eq!(replica.shard.get(b"a").unwrap().entry, Some(entry.clone()));
    match replica.shard.get_cached(b"a").unwrap() {
        Lookup::Known(found) => assert_eq!(found.entry, Some(entry)),
        Lookup::WouldBlock => {}
    }
    replica.write_ok(vec![put("a", "")]);
    assert_eq!(replica.value("a").as_deref(), Some(""));
    replica.write_ok(vec![delete("a")]);
    assert_eq!(replica.value("a"), None);
    let nothing = replica.write_ok(vec![delete("a")]);
    assert_eq!((&nothing[0].previous, nothing[0].version), (&Previous::Absent, None), "nothing was written");
}

fn a_condition_decides_whether_a_put_happens(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let version = replica.write_ok(vec![put("there", "v")])[0].version.unwrap();
    let other = Version { stamp: version.stamp.next(), ..version };
    let table = [
        (Condition::Always, true, true),
        (Condition::Absent, false, true),
        (Condition::Present, true, false),
        (Condition::Version(version), true, false),
        (Condition::Version(other), false, false),
        (Condition::Value(bytes("v")), true, false),
        (Condition::Value(bytes("w")), false, false),
    ];
    for (condition, if_there, if_absent) in table {
        for (key, expected) in [("there", if_there), ("absent", if_absent)] {
            // The second operation always fails, so the row stays as it is regardless of the condition.
            let tried = put_if(key, "v", condition.clone());
            let outcome = replica.write(vec![tried, put_if("never", "", Condition::Present)]);
            let Outcome::Written { applied: false, results, .. } = outcome else { panic!("{outcome:?}") };
            let failed_first = results[0].status == OperationStatus::ConditionFailed;
            assert_eq!(!failed_first, expected, "{condition:?} on {key}");
        }
    }
    let removal = |condition| Operation::Delete { key: bytes("there"), condition, return_previous: false };
    let refused = replica.write(vec![removal(Condition::Version(other))]);
    assert!(matches!(refused, Outcome::Written { applied: false, .. }));
    replica.write_ok(vec![removal(Condition::Version(version))]);
    assert_eq!(replica.value("there"), None);
}

fn failed_condition_returns_the_current_entry(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let version = replica.write_ok(vec![put("a", "1")])[0].version.unwrap();
    let found = Previous::Found(Entry::plain(version, Some(bytes("1")), None));
    for (condition, key, expected) in [(Condition::Absent, "a", found), (Condition::Present, "b", Previous::Absent)] {
        let outcome = replica.write(vec![put_if(key, "2", condition)]);
        let Outcome::Written { applied: false, results, .. } = outcome else { panic!("{outcome:?}") };
        assert_eq!(results[0].status, OperationStatus::ConditionFailed);
        assert_eq!(results[0].previous, expected);
        assert_eq!(results[0].version, None);
    }
}

fn command_is_atomic(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1")]);
    let before = replica.state();
    let outcome = replica.write(vec![put("a", "2"), put("b", "2"), put_if("a", "3", Condition::Absent), delete("a")]);
    let Outcome::Written { applied: false, repeated: false, results } = outcome else { panic!("{outcome:?}") };
    let statuses: Vec<_> = results.iter().map(|result| result.status).collect();
    use OperationStatus::{ConditionFailed, Skipped};
    assert_eq!(statuses, [Skipped, Skipped, ConditionFailed, Skipped]);
    assert_eq!((replica.value("a").as_deref(), replica.value("b")), (Some("1"), None));
    let after = replica.state();
    assert_eq!(after.last_version, before.last_version, "no version was used");
    assert_eq!(after.change_next_seq, before.change_next_seq, "no change was recorded");
    let results = replica.write_ok(vec![put("a", "2"), delete("a"), put("b", "3")]);
    assert!(results.iter().all(|result| result.status == OperationStatus::Applied));
    assert_eq!((replica.value("a"), replica.value("b").as_deref()), (None, Some("3")));
}

fn later_operations_see_earlier_ones(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let results = replica.write_ok(vec![
        put_if("a", "5", Condition::Absent),
        put_if("a", "6", Condition::Value(bytes("5"))),
        increment("a", 1),
        delete("a"),
        put_if("a", "7", Condition::Absent),
    ]);
    assert_eq!(results[2].number, Some(7));
    let Previous::Found(seen) = &results[3].previous else { panic!("{results:?}") };
    assert_eq!((seen.value.as_deref(), Some(seen.version)), (Some(&b"7"[..]), results[2].version));
    assert_eq!(replica.value("a").as_deref(), Some("7"));
    let versions: Vec<_> = results.iter().map(|result| result.version.unwrap()).collect();
    assert!(versions.is_sorted_by(|left, right| left < right), "each operation has its own: {versions:?}");
}

fn an_increment_counts_in_decimal(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    assert_eq!(replica.write_ok(vec![increment("n", -3)])[0].number, Some(-3));
    assert_eq!(replica.write_ok(vec![increment("n", 5)])[0].number, Some(2));
    assert_eq!(replica.value("n").as_deref(), Some("2"));
    for text in ["", "x", "+1", " 1", "1.0", "9223372036854775808"] {
        replica.write_ok(vec![put("n", text)]);
        assert_refused(replica.write(vec![increment("n", 1)]), OperationStatus::NotANumber);
        assert_eq!(replica.value("n").as_deref(), Some(text));
    }
    for (number, delta) in [(i64::MAX, 1), (i64::MIN, -1)] {
        replica.write_ok(vec![put("n", &number.to_string())]);
        assert_refused(replica.write(vec![increment("n", delta)]), OperationStatus::Overflow);
        assert_eq!(replica.write_ok(vec![increment("n", 0)])[0].number, Some(number));
    }
}

fn assert_refused(outcome: Outcome, why: OperationStatus) {
    let Outcome::Written { applied: false, results, .. } = outcome else { panic!("{outcome:?}") };
    assert_eq!(results[0].status, why);
    assert!(matches!(results[0].previous, Previous::Found(_)), "the current entry is returned");
}

fn an_increment_keeps_the_expiry(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put_ttl("n", "1", 500)]);
    let expires_ms = replica.shard.get(b"n").unwrap().entry.unwrap().expires_ms;
    assert_eq!(expires_ms, Some(replica.time_ms + 500));
    replica.time_ms += 100;
    replica.write_ok(vec![increment("n", 1)]);
    assert_eq!(replica.shard.get(b"n").unwrap().entry.unwrap().expires_ms, expires_ms);
    replica.write_ok(vec![put("n", "1")]);
    assert_eq!(replica.shard.get(b"n").unwrap().entry.unwrap().expires_ms, None, "a put without one takes it away");
}

fn a_touch_changes_only_the_expiry(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let touch = |ttl_ms| vec![Operation::Touch { key: bytes("k"), ttl_ms, if_version: None }];
    let first = replica.write_ok(vec![put_ttl("k", "v", 500)])[0].version;
    for ttl_ms in [Some(9_000), None, Some(700)] {
        replica.time_ms += 400;
        let version = replica.write_ok(touch(ttl_ms))[0].version.unwrap();
        let expected = Entry::plain(version, Some(bytes("v")), ttl_ms.map(|ttl_ms| replica.time_ms + ttl_ms));
        assert_eq!(replica.shard.get(b"k").unwrap().entry, Some(expected));
    }
    let outdated = vec![Operation::Touch { key: bytes("k"), ttl_ms: None, if_version: first }];
    assert!(matches!(replica.write(outdated), Outcome::Written { applied: false, .. }));
    replica.time_ms += 700;
    assert!(matches!(replica.write(touch(None)), Outcome::Written { applied: false, .. }), "it has expired");
    assert_eq!(replica.value("k"), None);
}

fn versions_grow_though_clocks_go_back(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let first = replica.write_ok(vec![put("a", "1")])[0].version.unwrap();
    assert_eq!(first.stamp, Stamp::from_ms(replica.time_ms), "the proposer's hint, when it is above");
    replica.time_ms -= 1_000;
    let second = replica.write_ok(vec![put("a", "2")])[0].version.unwrap();
    assert_eq!(second.stamp, first.stamp.next());
    let actor = Actor { node: NodeId(9), start: StartCount(9) };
    let commands =
        vec![Command::Write(crate::WriteCommand { request: None, principal: None, operations: vec![put("a", "3")] })];
    let proposal = Proposal { time_ms: 0, stamp: Stamp(0), actor, commands };
    let entry = replica.log_payload(LogPayload::Commands(proposal));
    replica.shard.apply(&[entry]).unwrap();
    let third = replica.shard.get(b"a").unwrap().entry.unwrap().version;
    assert_eq!(third, Version { stamp: second.stamp.next(), actor }, "with the actor of its proposal");
    assert_eq!(replica.state().last_version, third);
    assert_eq!(replica.state().logged_time_ms, replica.time_ms + 1_000, "the highest seen");
}

fn previous_entry_is_returned_on_request(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let put_returning = |value: &str| Operation::Put {
        key: bytes("a"),
        value: bytes(value),
        ttl_ms: None,
        condition: Condition::Always,
        return_previous: true,
    };
    let first = replica.write_ok(vec![put_returning("1")]);
    assert_eq!(first[0].previous, Previous::Absent);
    let second = replica.write_ok(vec![put_returning("2"), put("b", "")]);
    let entry = Entry::plain(first[0].version.unwrap(), Some(bytes("1")), None);
    assert_eq!(second[0].previous, Previous::Found(entry));
    assert_eq!(second[1].previous, Previous::NotRequested);
    let counted = replica.write_ok(vec![Operation::Increment { key: bytes("a"), delta: 1, return_previous: true }]);
    let OperationResult { previous: Previous::Found(entry), number: Some(3), .. } = &counted[0] else {
        panic!("{counted:?}")
    };
    assert_eq!(entry.value, Some(bytes("2")));
}

fn unknown_feature_version_stops_apply(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let before = replica.contents();
    let unknown = Settings { feature_version: 99, ..settings() };
    let entry = replica.log(vec![Command::Configure(unknown)]);
    for _ in 0..2 {
        let refused = replica.shard.apply(std::slice::from_ref(&entry)).unwrap_err();
        let StorageError::UnknownFormat { what: "state machine feature version", found } = refused else {
            panic!("{refused}")
        };
        assert!(found.contains("99"), "{found}");
        assert_eq!(replica.contents(), before);
    }
}

fn blank_and_membership_entries_move_the_position(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::empty(fixture);
    let mut watched = replica.shard.watch_applied();
    assert_eq!(*watched.borrow_and_update(), None);
    let entries =
        [replica.log_payload(LogPayload::Membership(bytes("members"))), replica.log_payload(LogPayload::Blank)];
    assert_eq!(replica.shard.apply(&entries).unwrap(), [vec![], vec![]]);
    let applied = replica.state().applied;
    assert_eq!(applied.position, Some(LogPosition { term: 1, index: 2 }));
    assert_eq!((applied.batch, &applied.membership), (entries[1].batch, &bytes("members")));
    assert_eq!(*watched.borrow_and_update(), applied.position);
    let hash = replica.state().rolling_hash;
    let LoggedEntry { position, .. } = replica.log_payload(LogPayload::Membership(bytes("others")));
    let entry = replica.log[position.index as usize - 1].clone();
    replica.shard.apply(&[entry]).unwrap();
    assert_ne!(replica.state().rolling_hash, hash);
    assert_eq!(replica.shard.apply(&[]).unwrap(), Vec::<Vec<Outcome>>::new());
}

fn scan_is_ordered_bounded_reversible_and_isolated(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let keys: Vec<String> = (0..100).map(|number| format!("k{number:03}")).collect();
    for key in keys.iter().rev() {
        replica.write_ok(vec![put(key, "value")]);
    }
    let range = ScanRange { start: bytes("k010"), end: Some(bytes("k090")), ..ScanRange::default() };
    for reverse in [false, true] {
        let mut scan = replica.shard.scan(ScanRange { reverse, keys_only: reverse, ..range.clone() }).unwrap();
        assert_eq!(scan.position(), replica.state().applied.position);
        replica.write_ok(vec![delete("k050"), put("k0505", "later")]);
        let mut seen = Vec::new();
        loop {
            let rows = scan.next(20, 7).unwrap();
            // A row is 9 bytes with its value and 4 without, so 2 or 5 fit into 20 bytes.
            assert!(rows.len() <= if reverse { 5 } else { 2 });
            if rows.is_empty() {
                break;
            }
            assert!(rows.iter().all(|row| row.entry.value == Some(bytes(if reverse { "" } else { "value" }))));
            seen.extend(rows.into_iter().map(|row| String::from_utf8(row.key.to_vec()).unwrap()));
        }
        let mut expected = keys[10..90].to_vec();
        if reverse {
            expected.reverse();
        }
        assert_eq!(seen, expected);
        replica.write_ok(vec![put("k050", "value"), delete("k0505")]);
    }
    let mut scan = replica.shard.scan(ScanRange::default()).unwrap();
    assert_eq!(scan.next(0, 0).unwrap().len(), 1, "an oversized row is returned alone");
    assert_eq!(scan.next(usize::MAX, 3).unwrap().len(), 3);
}

fn the_position_is_watched(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let watched = replica.shard.watch_applied();
    replica.write_ok(vec![put("a", "1")]);
    assert_eq!(*watched.borrow(), replica.state().applied.position);
}
