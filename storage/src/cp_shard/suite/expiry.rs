//! CP suite cases for TTL expiry, which depends only on the logged time.

use super::{
    Case, Fixture,
    fixture::{TestReplica, delete, increment, put, put_if, put_ttl},
};
use crate::{
    changelog::ChangeKind,
    command::{Command, Condition, Outcome, Previous},
    cp_shard::{EXPIRED_PER_COMMAND_MAX, ScanRange},
};

pub(super) const CASES: &[Case] = &[
    ("entry expires by logged time", entry_expires_by_logged_time),
    ("overwriting an expired entry records both changes", overwriting_an_expired_entry_records_both_changes),
    ("expire removes what is due and nothing else", expire_removes_what_is_due_and_nothing_else),
    ("expire does a bounded amount and says whether to repeat", expire_is_bounded),
    ("the next expiry is known exactly", the_next_expiry_is_known_exactly),
    ("expire sees writes of the same batch", expire_sees_writes_of_the_same_batch),
];

fn expire(replica: &mut TestReplica<'_>, up_to_ms: u64) -> (u32, bool) {
    match replica.apply(vec![Command::Maintain { up_to_ms }]).remove(0) {
        Outcome::Maintained { removed, more } => (removed, more),
        other => panic!("{other:?}"),
    }
}

/// Reads, conditions and apply use the shard's logged time, which every log entry advances.
fn entry_expires_by_logged_time(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let due_ms = replica.time_ms + 100;
    replica.write_ok(vec![put_ttl("a", "1", 100)]);
    replica.time_ms = due_ms - 1;
    replica.write_ok(vec![put("other", "")]);
    assert_eq!(replica.value("a").as_deref(), Some("1"), "a time to live is a minimum");
    replica.time_ms = due_ms;
    assert_eq!(replica.value("a").as_deref(), Some("1"), "the wall clock is not used");
    replica.write_ok(vec![put("other", "")]);
    assert_eq!(replica.value("a"), None, "expired, though still stored");
    let rows = replica.shard.scan(ScanRange::default()).unwrap().next(usize::MAX, usize::MAX).unwrap();
    assert_eq!(rows.len(), 1);
    let refused = replica.write(vec![put_if("a", "2", Condition::Present)]);
    let Outcome::Written { applied: false, results, .. } = refused else { panic!("{refused:?}") };
    assert_eq!(results[0].previous, Previous::Absent);
    assert_eq!(replica.write_ok(vec![delete("a")])[0].previous, Previous::Absent);
    assert_eq!(replica.write_ok(vec![increment("a", 1)])[0].number, Some(1), "counts from nothing");
    assert_eq!(replica.shard.get(b"a").unwrap().entry.unwrap().expires_ms, None);
}

fn overwriting_an_expired_entry_records_both_changes(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let expired = replica.write_ok(vec![put_ttl("a", "1", 100)])[0].version.unwrap();
    let seq = replica.state().change_next_seq;
    replica.time_ms += 100;
    let written = replica.write_ok(vec![put_if("a", "2", Condition::Absent)])[0].version.unwrap();
    let changes = replica.changes(seq);
    let actual: Vec<_> = changes.iter().map(|change| (change.kind, change.version, change.is_last_of_batch)).collect();
    assert_eq!(actual, [(ChangeKind::Expire, expired, false), (ChangeKind::Insert, written, true)]);
    assert_eq!(changes[0].old.as_ref().unwrap().version, expired);
    assert_eq!((&changes[1].old, changes[1].new.as_ref().unwrap().version), (&None, written));
    assert_eq!(replica.state().next_expiry_ms, None);
    assert_eq!(expire(&mut replica, u64::MAX / 2), (0, false), "the expiry is recorded only once");
}

fn expire_removes_what_is_due_and_nothing_else(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put_ttl("late", "", 300), put_ttl("b", "", 200), put_ttl("a", "", 200), put("never", "")]);
    let begin_ms = replica.time_ms;
    let seq = replica.state().change_next_seq;
    assert_eq!(expire(&mut replica, begin_ms + 199), (0, false));
    assert_eq!(expire(&mut replica, begin_ms + 200), (2, false));
    assert_eq!(replica.state().logged_time_ms, begin_ms + 200);
    let actual: Vec<_> =
        replica.changes(seq).iter().map(|change| (change.kind, change.key.clone(), change.is_last_of_batch)).collect();
    assert_eq!(actual, [(ChangeKind::Expire, "a".into(), true), (ChangeKind::Expire, "b".into(), true)]);
    assert_eq!(replica.state().next_expiry_ms, Some(begin_ms + 300));
    assert!(replica.value("late").is_some() && replica.value("never").is_some());
    assert_eq!(expire(&mut replica, begin_ms), (0, false), "time does not go back");
    assert_eq!(replica.state().logged_time_ms, begin_ms + 200);
}

fn expire_is_bounded(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let count = EXPIRED_PER_COMMAND_MAX + 1;
    for number in 0..count {
        replica.write_ok(vec![put_ttl(&format!("k{number:05}"), "", 10)]);
    }
    let due_ms = replica.time_ms + 10;
    assert_eq!(expire(&mut replica, due_ms), (EXPIRED_PER_COMMAND_MAX, true));
    assert_eq!(replica.state().next_expiry_ms, Some(due_ms), "something is still due");
    assert_eq!(
        replica.value(&format!("k{:05}", count - 1)),
        None,
        "expired entries are invisible before they are removed"
    );
    assert_eq!(expire(&mut replica, due_ms), (1, false));
    assert_eq!(replica.state().next_expiry_ms, None);
}

/// The next expiry is known exactly and without I/O, also after a restart.
fn the_next_expiry_is_known_exactly(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    let begin_ms = replica.time_ms;
    let after = |replica: &TestReplica<'_>| replica.state().next_expiry_ms.map(|next_ms| next_ms - begin_ms);
    assert_eq!(after(&replica), None);
    replica.write_ok(vec![put_ttl("a", "", 300)]);
    assert_eq!(after(&replica), Some(300));
    replica.write_ok(vec![put_ttl("b", "", 100), put_ttl("c", "", 200)]);
    assert_eq!(after(&replica), Some(100));
    replica.write_ok(vec![put_ttl("b", "", 400)]);
    assert_eq!(after(&replica), Some(200), "the head was moved");
    replica.write_ok(vec![delete("c")]);
    assert_eq!(after(&replica), Some(300), "the head was deleted");
    replica.write_ok(vec![put_ttl("d", "", 50), delete("d")]);
    assert_eq!(after(&replica), Some(300), "the head came and went in one command");
    replica.engine.flush().unwrap();
    replica.lose_power();
    assert_eq!(after(&replica), Some(300));
    expire(&mut replica, begin_ms + 300);
    assert_eq!(after(&replica), Some(400));
    replica.write_ok(vec![put("b", "")]);
    assert_eq!(after(&replica), None);
}

fn expire_sees_writes_of_the_same_batch(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put_ttl("stored", "", 10), put_ttl("kept", "", 10)]);
    let begin_ms = replica.time_ms;
    let write = |operations| Command::Write(crate::WriteCommand { request: None, principal: None, operations });
    let entries = [
        replica.log(vec![write(vec![put_ttl("fresh", "", 5), put_ttl("kept", "", 90)])]),
        replica.log(vec![Command::Maintain { up_to_ms: begin_ms + 20 }, write(vec![put_ttl("fresh", "", 70)])]),
        replica.log(vec![Command::Maintain { up_to_ms: begin_ms + 89 }]),
    ];
    let outcomes = replica.shard.apply(&entries).unwrap();
    assert_eq!(outcomes[1][0], Outcome::Maintained { removed: 2, more: false });
    assert_eq!(
        outcomes[2][0],
        Outcome::Maintained { removed: 0, more: false },
        "the new TTL counts from the logged time"
    );
    assert_eq!(replica.shard.get(b"fresh").unwrap().entry.unwrap().expires_ms, Some(begin_ms + 90));
    assert_eq!(replica.state().next_expiry_ms, Some(begin_ms + 90));
    assert_eq!((replica.value("stored"), replica.value("kept").as_deref()), (None, Some("")));
}
