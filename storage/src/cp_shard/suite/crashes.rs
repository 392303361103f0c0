//! CP suite cases for crash recovery and for reads that race with a writer.

use super::{
    Case, Fixture,
    failpoint::FaultyEngine,
    fixture::{SPEC, TestReplica, delete, increment, put, put_ttl},
};
use crate::{
    command::Command,
    cp_shard::{AppliedState, CpShard, GetResult, Lookup, ScanRange},
    error::StorageError,
};

pub(super) const CASES: &[Case] = &[
    ("crash restores all state to the last flush", crash_restores_all_state_to_the_last_flush),
    ("replay reaches the same state", replay_reaches_the_same_state),
    ("failed engine write applies nothing", failed_engine_write_applies_nothing),
    ("crash before the first flush loses all applied state", crash_before_the_first_flush_loses_applied_state),
    ("read racing with apply sees a committed state", read_racing_with_apply_sees_a_committed_state),
    ("read result matches its position", read_result_matches_its_position),
    ("read racing with an install is rejected", read_racing_with_an_install_is_rejected),
];

/// Applies one entry with a mix of commands.
fn apply_mixed_entry(replica: &mut TestReplica<'_>, number: u64) {
    replica.time_ms += 7;
    let id = replica.id(u128::from(number % 3), number, number.saturating_sub(2));
    let operations = vec![
        put(&format!("k{}", number % 11), &number.to_string()),
        put_ttl(&format!("t{}", number % 5), "", 20),
        increment("n", 1),
        delete(&format!("k{}", (number + 4) % 11)),
    ];
    let write = Command::Write(crate::WriteCommand { request: Some(id), principal: None, operations });
    let up_to_ms = replica.time_ms;
    replica.apply(vec![write.clone(), Command::Maintain { up_to_ms }, write]);
}

fn crash_restores_all_state_to_the_last_flush(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    (0..50).for_each(|number| apply_mixed_entry(&mut replica, number));
    replica.engine.flush().unwrap();
    let kept = replica.contents();
    let state = replica.state();
    let changes = replica.changes(1);
    assert_eq!(replica.shard.flushed().unwrap(), state.applied);
    (50..80).for_each(|number| apply_mixed_entry(&mut replica, number));
    assert_eq!(replica.shard.flushed().unwrap(), state.applied, "what comes later is only in memory");
    replica.lose_power();
    assert_eq!((replica.contents(), replica.state(), replica.changes(1)), (kept, state, changes));
}

fn replay_reaches_the_same_state(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    (0..20).for_each(|number| apply_mixed_entry(&mut replica, number));
    replica.engine.flush().unwrap();
    (20..60).for_each(|number| apply_mixed_entry(&mut replica, number));
    let reached = (replica.contents(), replica.state(), replica.changes(1));
    for batch_size in [1, 7, 1_000] {
        replica.lose_power();
        assert_ne!(replica.contents(), reached.0);
        replica.replay(batch_size);
        assert_eq!((replica.contents(), replica.state(), replica.changes(1)), reached, "in batches of {batch_size}");
    }
}

fn failed_engine_write_applies_nothing(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    (0..5).for_each(|number| apply_mixed_entry(&mut replica, number));
    let before = replica.contents();
    let healthy = replica.shard.clone();
    replica.shard = CpShard::open(FaultyEngine::new(replica.engine.clone(), 0), SPEC).unwrap();
    let id = replica.id(1, 100, 0);
    let write = crate::WriteCommand { request: Some(id), principal: None, operations: vec![increment("n", 1)] };
    let entry = replica.log(vec![Command::Write(write)]);
    for _ in 0..2 {
        assert_eq!(replica.shard.apply(std::slice::from_ref(&entry)), Err(StorageError::Stopped));
        assert_eq!(replica.contents(), before);
    }
    replica.shard = healthy;
    let outcomes = replica.shard.apply(&[entry]).unwrap();
    assert!(matches!(outcomes[0][0], crate::Outcome::Written { applied: true, repeated: false, .. }));
}

fn crash_before_the_first_flush_loses_applied_state(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1")]);
    assert_eq!(replica.shard.flushed().unwrap(), AppliedState::default());
    replica.lose_power();
    assert_eq!(replica.state().applied, AppliedState::default());
    assert_eq!(replica.value("a"), None);
    replica.replay(1);
    assert_eq!(replica.value("a").as_deref(), Some("1"));
}

/// An expiring key that is rewritten by the same entry that advances the time is never absent.
fn read_racing_with_apply_sees_a_committed_state(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put_ttl("a", "1", 10)]);
    let faulty = FaultyEngine::new(replica.engine.clone(), u64::MAX);
    replica.shard = CpShard::open(faulty.clone(), SPEC).unwrap();
    for reading in 0..3 {
        replica.time_ms += 10;
        let write = crate::WriteCommand { request: None, principal: None, operations: vec![put_ttl("a", "2", 10)] };
        let writer = replica.shard.clone();
        let entry = replica.log(vec![Command::Write(write)]);
        faulty.after_read(move || drop(writer.apply(&[entry]).unwrap()));
        let is_there = match reading {
            0 => replica.shard.get(b"a").unwrap().entry.is_some(),
            1 => !matches!(replica.shard.get_cached(b"a").unwrap(), Lookup::Known(GetResult { entry: None, .. })),
            _ => replica.shard.scan(ScanRange::default()).unwrap().next(1, 1).unwrap().len() == 1,
        };
        assert!(is_there, "read a state between expiry and rewrite");
        assert_eq!(replica.state().logged_time_ms, replica.time_ms, "the write ran during the read");
    }
}

/// A batch is visible in the engine shortly before its position is published. A read in between must not report the old
/// position, or a session's token would be below what it saw.
fn read_result_matches_its_position(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "0")]);
    let faulty = FaultyEngine::new(replica.engine.clone(), u64::MAX);
    replica.shard = CpShard::open(faulty.clone(), SPEC).unwrap();
    let rewrite = |replica: &mut TestReplica<'_>, value: &str| {
        let write = crate::WriteCommand { request: None, principal: None, operations: vec![put("a", value)] };
        replica.log(vec![Command::Write(write)])
    };
    let value_of = |result: &GetResult| result.entry.clone().unwrap().value.unwrap();

    // A read between the engine write and publishing gets the new row with the new position.
    let entry = rewrite(&mut replica, "1");
    let shard = replica.shard.clone();
    let position = entry.position;
    faulty.after_write(move || {
        let result = shard.get(b"a").unwrap();
        assert_eq!((value_of(&result).as_ref(), result.position), (&b"1"[..], Some(position)));
        assert_eq!(shard.get_cached(b"a").unwrap(), Lookup::WouldBlock, "the row's position is not known yet");
    });
    replica.shard.apply(&[entry]).unwrap();

    // A write in the middle of a read: row and position are both old or both new.
    let entry = rewrite(&mut replica, "2");
    let writer = replica.shard.clone();
    let after = entry.position;
    faulty.after_read(move || drop(writer.apply(&[entry]).unwrap()));
    let result = replica.shard.get(b"a").unwrap();
    let expected = if value_of(&result) == "2" { after } else { position };
    assert_eq!(result.position, Some(expected));
    assert_eq!(replica.state().applied.position, Some(after), "the write ran during the read");
}

fn read_racing_with_an_install_is_rejected(fixture: &mut dyn Fixture) {
    let mut replica = TestReplica::new(fixture);
    replica.write_ok(vec![put("a", "1")]);
    let mut receiver = replica.shard.receive_snapshot(1).unwrap();
    let mut snapshot = replica.shard.snapshot().unwrap();
    while let Some(chunk) = snapshot.next_chunk(1_000).unwrap() {
        receiver.put_chunk(&chunk).unwrap();
    }
    let staged = receiver.finish().unwrap();
    let faulty = FaultyEngine::new(replica.engine.clone(), u64::MAX);
    replica.shard = CpShard::open(faulty.clone(), SPEC).unwrap();
    for reading in 0..5 {
        // An install empties the changelog: add a change so that there is something to trim.
        replica.write_ok(vec![put("a", "1")]);
        let installer = replica.shard.clone();
        let staged = staged.clone();
        faulty.after_read(move || installer.install(&staged).unwrap());
        let refused = match reading {
            0 => replica.shard.get(b"a").err(),
            1 => replica.shard.get_cached(b"a").err(),
            2 => replica.shard.scan(ScanRange::default()).err(),
            3 => replica.shard.snapshot().err(),
            _ => replica.shard.trim_changelog(0, 0).err(),
        };
        assert_eq!(refused, Some(StorageError::Installing), "reading {reading}");
        assert_eq!(replica.value("a").as_deref(), Some("1"), "reads work after the install");
    }
}
